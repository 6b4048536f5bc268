"""On invited hosts, "auto" forecasts the busiest link of each level's exchange."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from trainingkit.core.exchange_plan import plan_exchange
from trainingkit.core.topology import Host, Topology
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast
from trainingkit.sync.auto.levels import (
    LOCAL_STEP_LEVELS,
    PLAIN,
    START_CODEC,
    Level,
    LevelChange,
    LevelSchedule,
    adapt_levels,
    possible_levels,
    read_changes,
    write_change,
)
from trainingkit.sync.auto.link_probe import Network
from trainingkit.sync.every import parse_every

RATE, MESSAGE, RANKS = 2.5e6, 1e6, 8
LOW_RANK = Level("lowrank(rank=48)|int4(block=64)")


def homes(latency_s: float = 0.0) -> Network:
    hosts = tuple(Host(f"h{rank}", (rank,), RATE, 1e12, rank == 0) for rank in range(RANKS))
    return Network(tuple(range(RANKS)), 0.0, Link(RATE, latency_s), plan_exchange(Topology(hosts, 0, latency_s)))


@pytest.mark.parametrize(
    ("level", "own_messages", "messages_in_turn"),
    [
        (Level(START_CODEC), 1, 1 + (RANKS - 1)),
        (LOW_RANK, RANKS - 1, (RANKS - 1) ** 2),
        (Level(PLAIN), 2 * (RANKS - 1) / RANKS, 2 * (RANKS - 1) ** 2 / RANKS),
    ],
)
def test_exchange_takes_as_long_as_the_hub_uploads(level: Level, own_messages: float, messages_in_turn: float) -> None:
    network = homes()
    load = network.route(level, ExchangeLoad((own_messages * MESSAGE,), 1, 0.0))
    assert load.wire_s(network.link) == pytest.approx(messages_in_turn * MESSAGE / RATE)


def test_a_denser_reply_loads_only_the_uplink_of_the_hub() -> None:
    network = homes()
    level = replace(LOCAL_STEP_LEVELS[4], reply=1.0)
    reply_bytes = MESSAGE * 2.03 / (4 * level.bits_per_step)  # Dense int2 has 2.03 bits per value.
    load = network.route(level, ExchangeLoad((MESSAGE,), 2, 0.0))
    assert load.sent_bytes == MESSAGE
    assert load.wire_s(network.link) == pytest.approx((MESSAGE + (RANKS - 1) * reply_bytes) / RATE, rel=0.01)


@pytest.mark.parametrize("replicas", [3, 5])
def test_levels_of_many_replicas_survive_the_state_the_log_and_their_codec_string(replicas, tmp_path) -> None:
    levels = adapt_levels(LOCAL_STEP_LEVELS, replicas)
    assert adapt_levels(levels, 2) == LOCAL_STEP_LEVELS and set(levels) <= set(possible_levels())
    for step, level in enumerate(levels):
        schedule = LevelSchedule(Level(PLAIN))
        schedule.load(json.loads(json.dumps(LevelSchedule(level).state())))
        assert schedule.latest == level == replace(Level.from_local_steps(parse_every(str(level))), codec=level.codec)
        write_change(tmp_path / "log", LevelChange(step, level, ""))
    assert tuple(change.level for change in read_changes(tmp_path / "log")) == levels


def test_a_synchronous_step_waits_for_the_ring_of_ddp_however_small_its_messages_are() -> None:
    network = homes(latency_s=0.02)
    load = network.route(Level(START_CODEC), ExchangeLoad((1.0,), 2, 0.0))
    assert load.wire_s(network.link) == pytest.approx(2 * 0.02, rel=1e-3)
    assert forecast(ComputeWindow(1.0, 0.5, 1.0), network.link, load).exposed_s == pytest.approx(2 * (RANKS - 1) * 0.04)


@pytest.mark.parametrize(("late", "others", "expected"), [(1e4, 0.9, 1.0), (1e4, 3.0, 3.0), (0.5, 0.2, 0.5)])
def test_buffered_low_rank_messages_of_one_rank_do_not_raise_the_rate(late, others, expected) -> None:
    network, rates = homes(), [late * RATE] + [others * RATE] * (RANKS - 1)
    load = ExchangeLoad((MESSAGE,), 1, 0.0)
    assert network.combine_rates(LOW_RANK, load, rates, network.link) == pytest.approx(expected * RATE)
