"""The scaled job of `bench scale`, its checks, and how it keeps results."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from ranks.cli import run_cli
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.extra_steps import typical_extra_steps
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS
from trainingkit_lab.bench.result import read, write
from trainingkit_lab.bench.suite.scale.job import MESSAGE_BYTES, WEAK_HOSTS, Job
from trainingkit_lab.bench.suite.scale.pace_jobs import Row
from trainingkit_lab.bench.suite.scale.pace_runs import find_longest_pause
from trainingkit_lab.bench.suite.scale.stand_in import LEARNING_RATE, StandIn
from trainingkit_lab.bench.suite.scale.summary import summarize_runs

HIDDEN_INT4 = {"codec": "all|int4(block=64)", "hidden": True}


def stage(hosts: int, step_s: float, added: int | str = 1, **more: Any) -> dict[str, Any]:
    """Return the measurements of one size of a run."""
    counts = {"regroupings": 1, "join_per_state": 1.1}
    return {"hosts": hosts, "added": added, "level": HIDDEN_INT4, "step_s": step_s, **counts, **more}


def speed_run(part: str, *stages: dict[str, Any]) -> dict[str, Any]:
    """Return a run on the network with a fast hub, in which one host computes for 16 s."""
    work = {"part": part, "network": "fast-hub", "work_s": 16.0}
    return {part: (work, {str(each["hosts"]): each for each in stages})}


def failed_checks(runs: dict[str, Any]) -> dict[str, float]:
    """Return the value of each check that does not hold."""
    return {check.name: check.value for check in summarize_runs(runs).checks if not check.holds}


@pytest.mark.parametrize("work_s", [1.0, 16.0])
def test_bound_equals_that_of_the_full_job_at_any_scale(work_s: float) -> None:
    home_s, fast_s = 11.2e6 * 8 / 20e6, 11.2e6 * 8 / 1e9
    assert Job("lan", work_s, 64).bound(64) == pytest.approx(64)
    assert Job("fast-hub", work_s, 16).bound(16) == pytest.approx(16)
    assert Job("fast-hub", work_s, 64).bound(64) == pytest.approx(105 / (63 * fast_s))
    assert Job("home-hub", work_s, 64).bound(64) == pytest.approx(105 / home_s)


def test_lab_has_scaled_links_and_only_the_hub_and_fast_hosts_are_reachable() -> None:
    spec = Job("home-hub", 16.0, 4, WEAK_HOSTS).lab_spec()
    full_seconds = [8 * MESSAGE_BYTES / (rate or 0) * 105 / 16 for rate in spec.upload_bps]
    assert full_seconds == pytest.approx([4.48, 0.0896, 0.0896, 4.48, 4.48, 44.8], rel=0.01)
    assert (spec.nat, [port.host for port in spec.ports], spec.delay_s) == ((0, 1, 2, 3, 4, 5), [0, 1, 2], 0.02)


def test_the_worst_size_decides_the_checks_of_a_fixed_codec() -> None:
    assert failed_checks(speed_run("fixed", stage(2, 8.1), stage(16, 1.1, 8, regroupings=2))) == {}
    failed = failed_checks(speed_run("fixed", stage(2, 8.1, join_per_state=2), stage(16, 1.25, 8, regroupings=3)))
    expected = {"of_bound": 0.8, "prediction_error": 0.2, "join_per_state": 2, "regroupings": 3}
    assert failed == pytest.approx({f"{name}@fixed-fast-hub": value for name, value in expected.items()})


def test_weak_hosts_are_compared_with_the_fastest_smaller_run() -> None:
    stages = stage(16, 1.0), stage(17, 1.04, "slow-host"), stage(18, 1.08, "slow-link")
    assert failed_checks(speed_run("defaults", *stages[:2])) == {}
    assert failed_checks(speed_run("defaults", *stages)) == pytest.approx({"slowdown@defaults-fast-hub": 1.08})


def test_runs_at_different_time_scales_are_compared_by_their_speed() -> None:
    large = {"part": "defaults", "network": "fast-hub", "work_s": 40.0}, {"8": stage(8, 12.5)}
    failed = failed_checks(speed_run("defaults", stage(4, 4.0)) | {"large": large})
    assert failed["slowdown@defaults-fast-hub"] == pytest.approx(1.25)


def test_losses_are_compared_with_one_host_and_the_victim_must_be_an_owner() -> None:
    stages = {"one-host": {"loss": 2.0}, "none": {"loss": 2.002}, "auto": {"loss": 2.002, "victim_upload_per_home": 1}}
    expected = {"loss_error@none": 0.001, "victim_upload_per_home": 1}
    assert failed_checks({"loss": ({"part": "loss"}, stages)}) == pytest.approx(expected)


def test_homes_count_extra_steps_and_are_compared_with_fewer_hosts_on_the_same_route() -> None:
    level = LOCAL_STEP_LEVELS[3]

    def homes(route: str, hosts: int, gain: float, **more: Any) -> dict[str, Any]:
        pace = gain * (1 + typical_extra_steps(level, hosts))
        run = {"route": route, "hosts": hosts, "members": hosts, "level": str(level)}
        return {**run, "pace": pace, "advised": 3.3, **more}

    stages = {
        "eight": homes("hub", 8, 3.0),
        "four": homes("hub", 4, 3.5, silent_lost_s=2.5, silent_members=3, slow_lost_s=1.0, slow_members=2),
        "relayed": homes("relay", 2, 2.0),
    }
    expected = {
        "of_fewer_hosts@eight": 3 / 3.5,
        "silent_lost@four": 2.5,
        "slow_members@four": 2,
        "advised_error@relayed": 0.65,
    }
    assert failed_checks({"homes": ({"part": "homes"}, stages)}) == pytest.approx(expected)


@pytest.mark.parametrize(("hosts", "delay_share"), [(8, 1.0), (16, 0.25)])
def test_slowed_down_homes_keep_the_bytes_of_a_step_and_its_delay_up_to_a_limit(hosts: int, delay_share: float) -> None:
    slowed = Row(f"qlora8b-recipe-relay{hosts}")
    usual = Row(f"qlora8b-recipe-relay{hosts}", is_dilated=False)

    def per_step(row: Row) -> tuple[float, float]:
        spec = row.lab_spec()
        return spec.upload_bps[0] * row.job.step_s * row.job.shrink, spec.delay_s / row.job.step_s

    bits, delay = per_step(usual)
    assert slowed.job.step_s > usual.job.step_s == 1.7
    assert per_step(slowed) == pytest.approx((bits, delay_share * delay), rel=1e-3)


@pytest.mark.slow
@pytest.mark.usefixtures("can_lab")
def test_a_run_that_exceeds_the_limit_is_reported_beside_the_stored_runs(tmp_path: Path) -> None:
    write(summarize_runs(speed_run("fixed", stage(2, 8.1))), tmp_path / "scale.json")
    options = "--parts fixed --networks lan --hosts 2 --limit 0.1 --json scale.json"
    ended = run_cli(["bench", "scale", *options.split()], cwd=tmp_path, deadline_s=300)
    result = read(tmp_path / "scale.json")
    assert ended.code == 1 and [check.name for check in result.checks if not check.holds] == ["failed_runs"]
    assert [row["step_s"] for row in result.rows] == [8.1]
    assert result.notes[0].startswith("fixed-lan-small failed at 2: no join of all 2 hosts within")


def test_pace_rows_are_compared_with_the_measured_single_host() -> None:
    def timed(job_s: float, printed: float | None = None, **more: Any) -> dict[str, Any]:
        return {"job_s": job_s, "printed": printed, "advised": printed, "stayed_out": False, **more}

    stages = {
        "qlora8b-recipe-alone": timed(360),
        "qlora8b-recipe-equal": timed(240, 1.5, end_s=12),
        "rank16-recipe-varied+late": timed(180, 1.0, advised=2.0),
        "qlora8b-recipe-2and2+alone": timed(180),
        "qlora8b-recipe-2and1": timed(120, 1.5, advised=1.8),
        "bert-trainer-alone": timed(90),
        "bert-trainer-late": timed(100, stayed_out=True),
        "sdxl-launch-alone4": {"step_s": 1.0},  # An earlier release stored this.
    }
    assert failed_checks({"pace": ({"part": "pace"}, stages)}) == pytest.approx(
        {
            "speedup@qlora8b-recipe-equal": 1.5,
            "end_share@qlora8b-recipe-equal": 0.05,
            "printed_error@rank16-recipe-varied+late": 0.5,
            "advised_error@qlora8b-recipe-2and1": 0.2,
            "speedup@bert-trainer-late": 0.9,
            "advised_error@bert-trainer-late": 1 / 9,
        }
    )


def test_a_slowed_down_whole_job_is_compared_with_an_equally_slow_single_host() -> None:
    row = Row("qlora8b-recipe-relay8+whole")
    assert (row.steps, Row(row.baseline).steps, row.job.step_s / Row(row.baseline).job.step_s) == (400, 400, 4)
    timed = {"job_s": 560, "printed": 5.0, "advised": 5.0, "stayed_out": False, "own_work_s": 0.06}
    stages = {row.baseline: {"job_s": 700}, row.name: timed}
    assert failed_checks({"pace": ({"part": "pace"}, stages)}) == pytest.approx({f"gain@{row.name}": 5.0})


def test_a_first_run_is_checked_for_its_pause_and_against_its_warm_twin() -> None:
    passes = [(0, 1), (1.5, 1), (8.5, 1), (20, 1)]
    pause_s = find_longest_pause(passes, evaluations=[(10, 5)])
    shared = {"printed": 1.7, "advised": 1.7, "stayed_out": False, "longest_pause_s": pause_s}
    stages = {
        "qlora8b-recipe-alone": {"job_s": 360},
        "rank16-recipe-late": {"job_s": 220, "is_cold": True, **shared},
        "rank16-recipe-late+warm": {"job_s": 198, "is_cold": False, **shared},
    }
    expected = {"join_pause@rank16-recipe-late": 6, "cold_loss@rank16-recipe-late": 0.1}
    assert failed_checks({"pace": ({"part": "pace"}, stages)}) == pytest.approx(expected)


def test_sharded_hosts_are_compared_with_whole_replicas() -> None:
    timed = {"printed": None, "advised": 1.5, "stayed_out": False}
    stages = {
        "full500m-recipe-2and2+alone": timed | {"job_s": 160},
        "full500m-recipe-2and2": timed | {"job_s": 100, "printed": 1.6},
        "full500m-recipe-sharded+alone": timed | {"job_s": 210},
        "full500m-recipe-sharded": timed | {"job_s": 150},
    }
    failed = failed_checks({"pace": ({"part": "pace"}, stages)})
    assert failed == pytest.approx({"of_whole@full500m-recipe-sharded": 1.4 / 1.6})


@pytest.mark.parametrize("name", ["qlora8b", "qlora8b-recipe-late+vaired", "sdxl-launch-late", "bert-trainer-sharded"])
def test_an_impossible_row_is_refused(name: str) -> None:
    with pytest.raises(ConfigError, match="--rows"):
        Row(name)


def test_the_stand_in_learns_from_noisy_gradients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    model = StandIn(Row("lora1b-recipe-equal"), host=0)
    optimizer = torch.optim.AdamW(model.parameters(), LEARNING_RATE)
    held_out = torch.arange(9000, 9064)
    before = model(held_out).item()
    gradients = []
    for batch in torch.randperm(8000, generator=torch.Generator().manual_seed(0))[:320].split(16):
        optimizer.zero_grad()
        model(batch).backward()
        gradients.append(model.matrices[0].grad.flatten())
        optimizer.step()
    assert model(held_out).item() < before
    assert 0 < torch.corrcoef(torch.stack(gradients))[0, 1:].mean() < 0.5


def test_only_steps_on_several_hosts_are_charged_our_work_at_full_size(tmp_path, monkeypatch) -> None:
    monkeypatch.setattr("time.sleep", lambda _: None)
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: True)

    def time_steps(name: str, ranks: int) -> float:
        monkeypatch.setattr("torch.distributed.get_world_size", lambda: ranks)
        passes = tmp_path / f"{name}-{ranks}"
        model = StandIn(Row(name), host=0, passes=passes)
        optimizer = torch.optim.SGD(model.parameters(), 0.0)
        for _step in range(3):
            for samples in torch.arange(4).split(2):
                model(samples)
            optimizer.step()
        return sum(float(line.split()[1]) for line in passes.read_text().splitlines())

    alone_s = time_steps("lora1b-trainer-alone", ranks=1)
    assert time_steps("lora1b-trainer-equal", ranks=1) == alone_s
    assert time_steps("lora1b-trainer-2and2", ranks=2) == time_steps("lora1b-trainer-2and2+alone", ranks=2)
    charged_s = time_steps("lora1b-trainer-equal", ranks=2) - alone_s
    assert charged_s == pytest.approx(3 * Row("lora1b-trainer-equal").own_work_s)
    assert Row("full500m-trainer-equal").own_work_s > Row("nanogpt-launch-equal").own_work_s > charged_s / 3 > 0


@pytest.mark.long
@pytest.mark.usefixtures("can_lab")
@pytest.mark.parametrize("setup", ["equal+warm", pytest.param("equal", marks=pytest.mark.slow)])
def test_a_pace_row_is_measured_beside_its_single_host(tmp_path: Path, setup: str) -> None:
    options = f"--parts pace --rows lora1b-launch-{setup} --job-steps 120 --json pace.json"  # enough to repay a join
    run_cli(["bench", "scale", *options.split()], cwd=tmp_path, deadline_s=600)
    (row,) = read(tmp_path / "pace.json").rows
    assert row["speedup"] > 0 and row["advised"] > 1 and row["level"] and not row["stayed_out"]
    assert row["is_cold"] == ("warm" not in setup)
