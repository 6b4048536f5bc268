"""The failure model against a Monte Carlo simulation, and its place in `trainingkit plan`."""

from __future__ import annotations

import heapq
import json
import random

import pytest

from trainingkit import cli
from trainingkit.core.errors import ConfigError
from trainingkit.planner import plan
from trainingkit.planner.failures import MAX_HOSTS, Recovery, with_best_interval

DAY_S = 86400.0


def simulate(hosts: int, mtbf_s: float, costs: Recovery, failures: int = 40_000) -> float:
    """Return the goodput of a job in which each host has its own lifetime, and returns some time after failing."""
    draw = random.Random(0)
    events = [(draw.expovariate(1 / mtbf_s), "fail") for _ in range(hosts)]
    heapq.heapify(events)
    now_s = paused_until_s = unsaved_s = kept_s = 0.0
    while failures:
        now_s, kind = heapq.heappop(events)
        segments, unsaved_s = divmod(unsaved_s + max(0.0, now_s - paused_until_s), costs.work_s + costs.save_s)
        kept_s += segments * costs.work_s
        if kind == "fail":
            failures, unsaved_s = failures - 1, 0.0
            paused_until_s = max(paused_until_s, now_s + costs.downtime_s)
            heapq.heappush(events, (now_s + draw.expovariate(1 / mtbf_s), "fail"))
            heapq.heappush(events, (now_s + costs.downtime_s + draw.uniform(0, 100 * mtbf_s / hosts), "return"))
        else:
            paused_until_s = max(paused_until_s, now_s + costs.join_s)
    return kept_s / now_s


@pytest.mark.parametrize(
    ("hosts", "mtbf_s", "costs"),
    [
        (3, 180.0, Recovery(1.0, 1.0, join_s=2.0)),
        (1000, 30 * DAY_S, Recovery(400.0, 600.0, save_s=20.0)),
        (10_000, 30 * DAY_S, Recovery(110.0, 5.0, join_s=55.0)),
        (10_000, 30 * DAY_S, Recovery(350.0, 60.0, save_s=10.0)),
    ],
)
def test_goodput_matches_a_simulation(hosts: int, mtbf_s: float, costs: Recovery) -> None:
    assert costs.goodput(hosts / mtbf_s) == pytest.approx(simulate(hosts, mtbf_s, costs), abs=0.01)


@pytest.mark.parametrize("between_s", [3.0, 600.0, 20_000.0])
def test_chosen_snapshot_interval_maximizes_goodput(between_s: float) -> None:
    best = max(Recovery(40.0, 2.0 * steps, 5.0).goodput(1 / between_s) for steps in range(1, 2000))
    assert with_best_interval(40.0, 2.0, 5.0, 1 / between_s).goodput(1 / between_s) == best


def test_goodput_falls_with_host_count_and_model_parallel_recovery_needs_a_restart() -> None:
    estimates = plan("gpt2", "rtx4090:4x1", link="10gbit", fix="tp=1,pp=1,shard=0").failures(30 * DAY_S)
    by_kind: dict[tuple[str, str], list[float]] = {}
    for each in estimates:
        by_kind.setdefault((each.method, each.failure), []).append(each.goodput)
    assert sorted({each.hosts for each in estimates}) == [4, 10, 100, 1000, MAX_HOSTS] and len(by_kind) == 4
    assert all(found == sorted(found, reverse=True) and 0 < found[-1] < found[0] < 1 for found in by_kind.values())
    assert {each.method for each in plan("gpt2", "h100:2x2", fix="tp=2").failures(DAY_S)} == {"restart"}


def test_extreme_rates_give_numbers_or_a_clear_error() -> None:
    answer = plan("gpt2", "h100:2x1")
    assert {each.goodput for each in answer.failures(1e-3)} == {0.0}
    assert all(0.999 < each.goodput <= 1 for each in answer.failures(1e15))
    with pytest.raises(ConfigError, match="above zero"):
        answer.failures(0.0)


def test_plan_labels_failure_estimates_as_modeled_rather_than_measured(capsys: pytest.CaptureFixture[str]) -> None:
    def run_plan(*more: str) -> str:
        with pytest.raises(SystemExit) as ended:
            cli.main(["plan", "--model", "gpt2", "--cluster", "h100:2x1", "--mtbf", "7d", *more])
        assert not ended.value.code
        return capsys.readouterr().out

    text, table = run_plan(), json.loads(run_plan("--json"))["failure_model"]
    assert "This is a model, not a measurement" in text and table["note"] in text and "10,000" in text
    assert table["mtbf_s"] == 7 * DAY_S and table["estimates"][0]["between_failures_s"] == pytest.approx(3.5 * DAY_S)
