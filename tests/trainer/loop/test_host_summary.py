"""The periodic record of the hosts, under each kind of load balancing."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from trainingkit.core.exchange_plan import Traffic, plan_flat_exchange
from trainingkit.trainer.balance.dealer import Dealer
from trainingkit.trainer.loop.host_summary import HostSummary

STEP = SimpleNamespace(seconds=1.0, phases={"forward": 0.25, "backward": 0.375, "stall": 0.25, "update": 0.125})


@pytest.mark.parametrize(("setting", "timed_ranks"), [("auto", 2), ("off", 0), ([1.0, 3.0], 0)])
def test_summary_has_the_ranks_work_only_if_balancing_times_them(setting, timed_ranks):
    balance, recorded = Dealer(setting, rank=0, ranks=2), []
    state = SimpleNamespace(balance=balance, config=None, all_done=False, step=5)
    events = SimpleNamespace(event=lambda *_, detail, **__: recorded.append(detail))
    summary = HostSummary(state, events, 2)
    for _ in range(5):
        summary.after_step(STEP, [1.0] * balance.width, lambda: Traffic(plan_flat_exchange(2), 100))
    assert [(len(each["work"]), each["step_s"]) for each in recorded] == [(timed_ranks, 1.0)]


def test_summary_has_a_scripts_work_without_its_first_steps():
    state, recorded = SimpleNamespace(config=None, all_done=False, step=5), []
    summary = HostSummary(state, SimpleNamespace(event=lambda *_, detail, **__: recorded.append(detail)), 2)
    for other_s in (9.0, 9.0, 0.25, 0.75, 0.5):
        summary.after_step(STEP, [], lambda: Traffic(plan_flat_exchange(2), 100))
        summary.add_work(8, [(0.75, *summary.own_seconds), (0.25, other_s, 0.0)])
    assert [(each["samples"], each["work"]) for each in recorded] == [(8, [[0.75, 0.625, 0.125], [0.25, 0.5, 0.0]])]
