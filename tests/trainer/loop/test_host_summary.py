"""The periodic record of the hosts, under each kind of load balancing."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from trainingkit.core.exchange_plan import Traffic, plan_flat_exchange
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.loop.host_summary import HostSummary


@pytest.mark.parametrize(("setting", "timed_ranks"), [("auto", 2), ("off", 0), ([1.0, 3.0], 0)])
def test_summary_has_the_ranks_work_only_if_balancing_times_them(setting, timed_ranks):
    balance, recorded = Dealer(setting, rank=0, ranks=2), []
    state = SimpleNamespace(balance=balance, config=None, all_done=False, step=5)
    events = SimpleNamespace(event=lambda *_, detail, **__: recorded.append(detail))
    summary = HostSummary(state, events, 2)
    for _ in range(5):
        summary.after_step(1.0, [1.0] * balance.width, lambda: Traffic(plan_flat_exchange(2), 100))
    assert [(len(each["work"]), each["step_s"]) for each in recorded] == [(timed_ranks, 1.0)]
