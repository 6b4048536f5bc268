"""A transfer is counted in the step that waited for it, even if the backend reports it late."""

from __future__ import annotations

import torch
import torch.distributed as dist

from ranks import Context, Pool
from trainingkit.exchange.timing import WireMeter

ROUNDS = 300


def meter_all_reduces(context: Context) -> list[tuple[int, bool]]:
    """Return each metered all-reduce's byte count, and whether its duration is non-negative."""
    meter, values = WireMeter(), torch.ones(64)
    found = []
    for number in range(ROUNDS):
        work = dist.all_reduce(values, group=context.group, async_op=True)
        assert work is not None
        meter.watch(work, number)
        work.wait()
        taken = meter.take()
        found += [(each.sent_bytes, each.end_s >= each.begin_s) for each in taken]
    return found


def test_each_transfer_is_counted_once_in_its_step(pool: Pool) -> None:
    for found in pool.run(meter_all_reduces, 2):
        assert found == [(number, True) for number in range(ROUNDS)]


class UnreportedWork:
    """A finished collective whose completion has not been reported yet."""

    def __init__(self) -> None:
        self.future: torch.futures.Future[None] = torch.futures.Future()

    def get_future(self) -> torch.futures.Future[None]:
        return self.future

    def is_completed(self) -> bool:
        return True


def test_late_completion_is_counted_once() -> None:
    meter, work = WireMeter(), UnreportedWork()
    meter.watch(work, 7)  # pyright: ignore[reportArgumentType]
    assert [each.sent_bytes for each in meter.take()] == [7]
    work.future.set_result(None)
    assert meter.take() == []


def use_inactive_meter(context: Context) -> int:
    meter = WireMeter(active=False)
    work = dist.all_reduce(torch.ones(4), group=context.group, async_op=True)
    assert work is not None
    meter.watch(work, 4)
    work.wait()
    return len(meter.take())


def test_unused_meter_records_nothing(pool: Pool) -> None:
    assert pool.run(use_inactive_meter, 2) == [0, 0]
