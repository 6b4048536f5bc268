"""The report identifies the slowest machine from records of ranks with known speeds."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.parallel.stage_partition import StagePartition
from trainingkit.report.rundata import RankData
from trainingkit.report.slow_machine import slow_machine, slow_stage


def make_ranks(speeds: Sequence[float], samples: Sequence[int], *, steps: int = 20) -> list[RankData]:
    """Describe ranks with the given samples per second, which wait for the slowest."""
    own = [count / speed for count, speed in zip(samples, speeds, strict=True)]
    found = []
    for rank, (count, seconds) in enumerate(zip(samples, own, strict=True)):
        phases = {"forward": seconds / 4, "backward": seconds * 3 / 4, "stall": max(own) - seconds}
        steps_ = [StepRecord(1, step, 0.0, 1.0, count, max(own), phases, 0, 0.1) for step in range(1, steps + 1)]
        found.append(RankData(rank, f"host-{'abcd'[rank]}", tuple(steps_)))
    return found


def test_slow_machine_is_identified_under_equal_batches() -> None:
    """32 samples take 0.8 s if split equally, 32 / 130 s if split by speed, and 32 / 160 s on four fast machines."""
    found = slow_machine(make_ranks([40, 40, 40, 10], [8, 8, 8, 8]))
    assert found is not None and (found.rank, found.host, found.phase) == (3, "host-d", "backward")
    times = (found.times, found.step_s, found.balanced_s, found.better_s)
    assert times == pytest.approx((4.0, 0.8, 32 / 130, 32 / 160))
    assert found.text == (
        "The machine of rank 3 on host-d holds the others back: for the same samples it needs 4.0x the time of the "
        "others, most of it in backward. With batch sizes proportional to speed "
        '(balance = "auto") a step would take about 246 ms '
        "instead of 800 ms. With a machine like the others in its place it would take about 200 ms: 1.23x as fast."
    )


def test_slow_machine_is_identified_under_balanced_batches() -> None:
    found = slow_machine(make_ranks([40, 40, 40, 10], [10, 10, 10, 2]))
    assert found is not None and found.rank == 3 and "balance =" not in found.text


def test_no_machine_is_named_with_equal_speeds_or_little_data() -> None:
    assert slow_machine(make_ranks([40, 41], [8, 8])) is None
    assert slow_machine(make_ranks([40, 10], [8, 8], steps=3)) is None
    assert slow_machine(make_ranks([40], [8])) is None
    assert slow_machine([]) is None


def test_report_identifies_the_slow_pipeline_stage_and_suggests_a_partition() -> None:
    """Both ranks have six blocks and rank 1 is half as fast, so a split of 8 to 4 would balance them."""
    cut = StagePartition((1.0,) * 12, (6, 6), "1f1b", 4)
    starts = [
        StartRecord(1, 0.0, rank, 2, "", 1, 1, 0, 20, stages={**cut.to_table(), "place": rank}) for rank in (0, 1)
    ]
    found = slow_stage(starts, make_ranks([2.0, 1.0], [6, 6]))
    assert found is not None and (found.rank, found.times) == (1, pytest.approx(2.0))
    assert found.better_s < found.balanced_s < found.step_s
    assert "for the same blocks it needs 2.0x the time of the others" in found.text
    assert 'With 8:4 blocks per stage instead of 6:6 (balance = "auto")' in found.text
    assert slow_stage(starts, make_ranks([2.0, 2.0], [6, 6])) is None
    assert slow_stage([], make_ranks([2.0, 1.0], [6, 6])) is None
