"""The tunnel benchmark's summary of known step times. The contract test runs it from end to end."""

from __future__ import annotations

import pytest

from trainingkit_lab.bench.launcher import DIRECT, HUB
from trainingkit_lab.bench.suite.tunnel import Comparison, TunnelSettings, summarize
from trainingkit_lab.bench.workers import TimeLimit


def paired_times(hosts: int, ratio: float, unequal_losses: int = 0) -> Comparison:
    """Return paired direct and tunneled step times that drift together from round to round."""
    comparison = Comparison(hosts, message_bytes=12_500_000, unequal_losses=unequal_losses)
    for number, direct_s in enumerate([1.0, 1.5, 2.0, 2.5, 3.0]):
        comparison.turns.add(DIRECT, number, direct_s)
        comparison.turns.add(HUB, number, ratio * direct_s)
        comparison.turns.rounds += 1
    return comparison


def test_tunnel_overhead_goal_depends_on_the_host_count() -> None:
    measured = [paired_times(2, 1.1), paired_times(3, 9.0, unequal_losses=1), paired_times(4, 1.1), Comparison(8)]
    result = summarize(TunnelSettings(), (measured, TimeLimit(None)))
    holds = {check.name: check.holds for check in result.checks}
    assert holds == {"step_ratio@2 hosts": False, "step_ratio@4 hosts": True, "unequal_losses": False}
    assert [row["hosts"] for row in result.rows] == [2, 3, 4]
    assert [result.rows[0][key] for key in ("low", "ratio", "high", "wire_share")] == pytest.approx(
        [1.1, 1.1, 1.1, 0.5]
    )
