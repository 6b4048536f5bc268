"""Hosts leave and join a run whose exchange is always in flight."""

import signal

import pytest
import torch

from support.elastic_runs import ENDLESS, INT4, LR, check_catch_up, check_replicas


def check_no_step_is_lost(runs, momentum=0.0):
    """Check that every update was applied, given that each gradient of `seen` sums to one. Return the steps."""
    steps, weights = check_replicas(runs)
    expected = -LR * sum((1 - momentum**step) / (1 - momentum) for step in range(1, steps + 1))
    torch.testing.assert_close(float(weights["seen"].sum()), expected, rtol=0, atol=LR / 4)
    return steps


@pytest.mark.long
def test_overlapped_exchange_loses_no_step_when_a_host_dies_and_rejoins(hosts):
    # The fifth update applies step 5, so this host dies before it sends step 6.
    overrides = f"sync.codec=hidden|{INT4}+embeddings", "optimizer.momentum=0.5"
    hosts.train("1:3", *ENDLESS, *overrides, strikes={2: "update:5:SIGKILL"})
    hosts.finish(1, 2)
    hosts.join(2, via=0)
    hosts.expect(2, r"(?s)has joined\. (?!.*has joined).*(\nstep \d+/.*){3}")
    hosts.commands[0].signal(signal.SIGTERM)
    hosts.finish(75, 0, 1, 2)
    check_no_step_is_lost([hosts.run(host) for host in range(3)], momentum=0.5)
    check_catch_up(hosts, 2)


@pytest.mark.slow
@pytest.mark.parametrize("strike", ["update:6:SIGKILL", "forward:7:SIGKILL", "update:11:SIGKILL"])
def test_last_surviving_host_applies_the_pending_local_gradient(hosts, strike):
    hosts.train("1:2", f"sync.codec=hidden|{INT4}", "run.log_every=100", strikes={1: strike})
    hosts.finish(0, 0)
    assert check_no_step_is_lost([hosts.run(0)]) == 12


@pytest.mark.long
@pytest.mark.parametrize("lookahead", ["half", pytest.param("corrected", marks=pytest.mark.slow)])
def test_replicas_agree_when_a_host_dies_and_rejoins_within_a_period(hosts, lookahead):
    overrides = f"sync.codec=hidden(3, lookahead={lookahead})|{INT4}+embeddings", "optimizer.momentum=0.5"
    hosts.train("1:3", *ENDLESS, *overrides, strikes={2: "forward:8:SIGKILL"})
    hosts.finish(1, 2)
    hosts.join(2, via=0)
    hosts.expect(2, r"(?s)has joined\. (?!.*has joined).*(\nstep \d+/.*){7}")
    hosts.commands[0].signal(signal.SIGTERM)
    hosts.finish(75, 0, 1, 2)
    steps, weights = check_replicas([hosts.run(host) for host in range(3)])
    expected = -LR * round(3**0.3, 3) * sum(2 * (1 - 0.5**update) for update in range(1, steps // 3 + 1))
    torch.testing.assert_close(float(weights["seen"].sum()), expected, rtol=0, atol=LR / 2)
    check_catch_up(hosts, 2)


@pytest.mark.slow
def test_last_surviving_host_applies_its_accumulated_gradients(hosts):
    hosts.train("1:2", f"sync.codec=hidden(12)|{INT4}", "run.log_every=100", strikes={1: "forward:7:SIGKILL"})
    hosts.finish(0, 0)
    updates = -float(check_replicas([hosts.run(0)])[1]["seen"].sum()) / LR
    assert any(updates == pytest.approx(shared**0.3 + 12 - shared, abs=0.01) for shared in range(4, 9))
