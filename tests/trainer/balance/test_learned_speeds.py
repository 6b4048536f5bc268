"""Fitting step times, splitting batches by them, and caching them for later runs, on simulated hosts."""

from __future__ import annotations

import json
import random
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from trainingkit.trainer.balance.batch_split import Speed, SpeedEstimate, StepTiming, Work, ideal_shares
from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.balance.global_loader import GlobalLoader
from trainingkit.trainer.balance.history import KEPT_RUNS, RunRecord, SpeedHistory, WorkerFile, Workload

SMALL, LARGE = Workload(1e9, 40, 10**6), Workload(3e10, 200, 10**7)


@pytest.fixture(autouse=True)
def _own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


class Chats:
    """Mimics a dataset with log-normal sample lengths. A sample holds only its index."""

    def __init__(self, spread: float) -> None:
        self._tokens = np.random.default_rng(0).lognormal(5, spread, 500).astype(int).tolist()

    def __len__(self) -> int:
        return len(self._tokens)

    def sample(self, index: int) -> dict[str, np.ndarray]:
        return {"index": np.array(index)}

    def sample_size(self, index: int) -> tuple[int, int]:
        return self._tokens[index], self._tokens[index]


class Hosts:
    """Simulates ranks, each with a `Dealer` and a loader. `sample_s(rank, step)` is the time per mean sample."""

    def __init__(self, ranks: int, sample_s: Callable[[int, int], float], samples: int = 16, spread: float = 0.6):
        self.dealers = [Dealer("auto", rank=rank, ranks=ranks, may_idle=range(ranks)) for rank in range(ranks)]
        options = {"samples": samples, "cost_model": CostModel(), "limit": MicroBatchLimit(), "seed": 0, "threads": 0}
        self.loaders = [GlobalLoader(Chats(spread), rank=rank, world_size=ranks, **options) for rank in range(ranks)]
        self.messages: list[str] = []
        self.stragglers: list[Any] = []
        self.ends_s: list[float] = []
        self._sample_s, self._random, self._clocks = sample_s, random.Random(1), [0.0] * ranks
        for dealer, loader in zip(self.dealers, self.loaders, strict=True):
            dealer.wrap_loader(loader)

    def run(self, steps: int, *, noise: float = 0.0, update: float = 0.05, exchange_s: float | None = None) -> Hosts:
        """Simulate steps. With `exchange_s`, each gradient exchange takes that long and overlaps the next step."""
        for step in range(len(self.ends_s) + 1, len(self.ends_s) + steps + 1):
            batches: list[Any] = [next(loader) for loader in self.loaders]
            dealt = [each for batch in batches for part in batch.micro_batches if part for each in part["index"]]
            assert len(set(map(int, dealt))) >= len(dealt) - 2 and len(dealt) == self.loaders[0].global_batch
            sums = np.sum([dealer.control_values() for dealer in self.dealers], axis=0).tolist()
            arrived_s = max(self._clocks) + (exchange_s or 0.0)
            for rank, (dealer, batch) in enumerate(zip(self.dealers, batches, strict=True)):
                sample_s = self._sample_s(rank, step) * self._random.lognormvariate(0, noise)
                pass_s = sample_s * (batch.work.samples + 0.1) if batch.work else 0.0
                begin_s = self.ends_s[-1] if exchange_s is None and self.ends_s else self._clocks[rank]
                self._clocks[rank] = max(begin_s + pass_s, arrived_s) + update * sample_s
                if exchange_s is not None:
                    dealer.record_hidden_exchange([("wire", 0.0, exchange_s)])
                change = dealer.record_step(step, {"backward": pass_s, "update": update * sample_s}, sums, left=None)
            self.messages += [change.message] if change and change.message else []
            self.stragglers += filter(None, [self.dealers[0].straggler])
            self.ends_s.append(max(self._clocks))
            assert len({dealer.speeds for dealer in self.dealers}) == 1
        return self


def test_speed_estimate_recovers_cost_coefficients_despite_outliers_and_a_slowdown() -> None:
    draw, estimate = random.Random(0), SpeedEstimate()
    for step in range(120):
        samples = draw.uniform(2, 8)
        attention = samples * draw.uniform(-0.15, 0.15)
        seconds = (0.1 if step < 80 else 0.3) * (1.5 + samples + 2 * attention) * draw.lognormvariate(0, 0.02)
        estimate.add(StepTiming(step, 1, (seconds * (4 if step % 17 == 0 else 1),), 0.2, Work(samples, 0, attention)))
    speed = estimate.speed(15)
    assert speed is not None and speed.label == 0
    assert (speed.sample_s, speed.pass_s, speed.attention) == pytest.approx((0.3, 0.45, 2), rel=0.15)
    assert speed.seconds(5) == pytest.approx(0.2 + 0.3 * 6.5, rel=0.02)


@pytest.mark.parametrize(("ranks", "noise"), [(2, 0.1), (4, 0.05), (4, 0.2)])
def test_equal_hosts_keep_equal_batch_shares_under_timing_noise(ranks: int, noise: float) -> None:
    hosts = Hosts(ranks, lambda rank, step: 0.5).run(50, noise=noise, exchange_s=0.1)
    assert hosts.messages == [] and len(set(hosts.dealers[0].speeds)) == 1


def test_batch_shares_adapt_to_a_slowdown_and_to_recovery() -> None:
    hosts = Hosts(2, lambda rank, step: 1.5 if rank and step <= 30 else 0.5).run(30, noise=0.03)
    assert ideal_shares(16, hosts.dealers[0].speeds) == pytest.approx([12.1, 3.9], abs=0.3)
    assert len(set(hosts.run(30, noise=0.03).dealers[0].speeds)) == 1 and "equally fast" in hosts.messages[-1]


def test_overlapped_exchange_balances_fractional_batch_shares_across_steps() -> None:
    """No split of 8 equal samples is faster than 3 + 3 + 2 + 0, but the ranks can take turns."""

    def mean_step_seconds(exchange_s: float | None) -> float:
        ends_s = Hosts(4, lambda rank, step: 4.0 if rank == 3 else 1.0, 8, 0.0).run(40, exchange_s=exchange_s).ends_s
        return (ends_s[-1] - ends_s[-17]) / 16

    synchronous_s = mean_step_seconds(None)
    assert synchronous_s > 3.1 and mean_step_seconds(0.1) < 0.9 * synchronous_s
    assert mean_step_seconds(3.0) < 1.02 * synchronous_s, "an exchange that fills the step leaves no slack"


@pytest.mark.parametrize("slow_steps", [1, 100], ids=["warming-up", "slow"])
def test_far_slower_joiner_is_relieved_after_two_steps_and_measured_again(slow_steps: int) -> None:
    hosts = Hosts(4, lambda rank, step: 10.0 if rank == 3 and step <= slow_steps else 1.0, 100, 0.0)
    for dealer in hosts.dealers:
        dealer.take_over(Dealer("auto", rank=0, ranks=3))
    seconds = np.diff(hosts.run(20).ends_s)
    assert max(seconds[1:]) < 1.05 * 100 / 3, "three hosts alone would be faster"
    assert (seconds[-1] < 1.05 * 100 / 4) == (slow_steps == 1)


@pytest.mark.parametrize("slow_steps", [1, 100], ids=["warming-up", "slow"])
def test_moderately_slower_joiner_is_relieved_once_a_second_step_confirms_it(slow_steps: int) -> None:
    hosts = Hosts(2, lambda rank, step: 2.5 if rank == 1 and step <= slow_steps else 1.0, 100, 0.0)
    for dealer in hosts.dealers:
        dealer.take_over(Dealer("auto", rank=0, ranks=1))
    seconds = np.diff(hosts.run(20).ends_s)
    ideal_s = 100 / 2 if slow_steps == 1 else 100 / (1 + 1 / 2.5)
    assert max(seconds[2:]) < 1.05 * ideal_s


def test_joiner_that_warms_up_for_two_steps_gets_its_share_back() -> None:
    hosts = Hosts(2, lambda rank, step: 2.5 if rank == 1 and step <= 2 else 1.0, 100, 0.0)
    for dealer in hosts.dealers:
        dealer.take_over(Dealer("auto", rank=0, ranks=1))
    seconds = np.diff(hosts.run(20).ends_s)
    assert max(seconds[1:]) < 100, "one host alone would be faster"
    assert max(seconds[8:]) < 1.05 * 100 / 2


def test_batch_splits_under_overlapped_exchange_are_reproduced_after_resume() -> None:
    hosts = Hosts(3, lambda rank, step: 4.0 if rank == 2 else 1.0, 5).run(21, exchange_s=0.1)
    resumed, loader = Dealer("auto", rank=0, ranks=3, may_idle=range(3)), Hosts(3, lambda *_: 1.0, 5).loaders[0]
    state = json.loads(json.dumps(hosts.dealers[0].state_dict()))
    assert state["deal_slack_s"] > 0
    resumed.load(state)
    resumed.wrap_loader(loader)
    loader.load_state_dict(hosts.loaders[0].state_dict())
    assert [next(loader).work for _ in range(20)] == [next(hosts.loaders[0]).work for _ in range(20)]


@pytest.mark.parametrize(("update", "named"), [(0.05, []), (0.5, [(2, frozenset({0, 1}))])])
def test_rank_with_a_slow_optimizer_step_is_reported_once(update: float, named: list[Any]) -> None:
    hosts = Hosts(3, lambda rank, step: 30.0 if rank == 2 else 1.0).run(60, update=update)
    assert [(each.rank, each.contributing) for each in hosts.stragglers] == named


def make_run_record(run: str, slowdown: float, workload: Workload = SMALL) -> RunRecord:
    return RunRecord(run, workload.flops, 1e-11 * slowdown, 1e-4 * slowdown, 1e-8 * slowdown, 0.01)


def predicted(records: list[list[RunRecord]], devices: str) -> list[float] | None:
    """Predict each rank's slowdown on the `LARGE` workload from its earlier runs."""
    speeds = SpeedHistory("now", records, devices, WorkerFile("a")).predict(LARGE)
    return speeds and [round(each.sample_s / 0.3, 6) for each in speeds]


def test_cached_worker_speed_is_rescaled_for_another_model() -> None:
    speed = RunRecord.of_speed("run", Speed(0.01, 0.014, 0.02, 0.004), SMALL).speed(LARGE)
    assert (speed.sample_s, speed.pass_s, speed.fixed_s) == pytest.approx((0.3, 0.02, 0.12))


def test_speed_prediction_prefers_a_shared_run_and_falls_back_to_similar_runs() -> None:
    assert predicted(
        [[make_run_record("alone", 9), make_run_record("both", 1)], [make_run_record("both", 3)]], "aa"
    ) == [1, 3]
    assert predicted([[make_run_record("old", 1)], [make_run_record("old", 3)], []], "aba") == [1, 3, 1]
    assert predicted([[make_run_record("one", 1)], [make_run_record("two", 3)]], "ab") == [1, 3]
    assert predicted([[make_run_record("one", 1)], [make_run_record("two", 3)]], "aa") is None, (
        "equal devices differed by chance"
    )
    assert predicted([[make_run_record("one", 1)], [make_run_record("two", 3, LARGE)]], "ab") is None
    assert predicted([[], []], "ab") is None


def test_speed_cache_keeps_recent_runs_and_ignores_a_corrupt_file() -> None:
    file = WorkerFile("a")
    for run in "0123456788":
        file.store(make_run_record(run, 1))
    assert [each.run for each in WorkerFile("a").load()] == list("876543210")[:KEPT_RUNS] and not WorkerFile("b").load()
    assert file.path is not None
    whole = file.path.read_text()
    for text in ("", "[]", '{"runs": [3]}', "[" * 10**5, whole[:-9], whole.replace("0.01", "NaN")):
        file.path.write_text(text)
        assert file.load() == []
