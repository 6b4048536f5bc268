"""The choice of hosts, shares and level for typical GPU jobs on a home link, and the floor on quality."""

import re
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from support.compressed_models import digest
from support.slow_link import pretend_link
from trainingkit.advise.facts import StatedWorkload, estimate_inputs
from trainingkit.core.topology import Host, Topology
from trainingkit.sync.auto.advice import advise
from trainingkit.sync.auto.decision import decide, forecast_hosts
from trainingkit.sync.auto.estimates import describe_job
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS, START_CODEC, Level, LevelChange, stream_level, write_change
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.auto.quality_floor import ErrorMeter
from trainingkit.sync.build import build_sync

HOME = Link(0.95 * 20e6 / 8, 0.06)


def job_of(count, rows, columns):
    model = nn.ModuleList(nn.Linear(columns, rows, bias=False, device="meta") for _ in range(count))
    return replace(describe_job(model), samples=16, shared=0.0)


@pytest.fixture(scope="module")
def lora():
    return job_of(448, 8, 6144)


@pytest.mark.parametrize(("slowness", "shares", "speedup"), [((1, 1), (0.5, 0.5), 2), ((3, 1), (0.25, 0.75), 4 / 3)])
def test_lora_streams_at_nearly_the_ideal_speed(lora, slowness, shares, speedup):
    decision = decide(lora, [factor * 1.7 / 16 for factor in slowness], HOME)
    assert decision.hosts == (0, 1) and decision.shares == shares and decision.choice.level.streams
    assert decision.speedup == pytest.approx(speedup, rel=0.05)


def test_advice_for_stated_adapters_equals_the_decision_for_the_model(lora):
    workload = StatedWorkload(448 * 8 * 6144, step_s=0.85, ranks=2, link=HOME, is_lora=True)
    advice = advise(estimate_inputs(workload).situation)
    assert advice.chosen.level == decide(lora, [1.7 / 16] * 2, HOME).choice.level


def test_four_homes_give_up_some_pace_to_avoid_the_sparsest_replies(lora):
    rate = HOME.bytes_per_s
    homes = Topology(tuple(Host(f"h{rank}", (rank,), rate, 5 * rate, rank == 0) for rank in range(4)), 0, 0.03)
    decision = decide(lora, [1.7 / 16] * 4, homes)
    assert len(decision.hosts) == 4
    level = decision.choice.level
    assert level.bits_per_step * level.reply_size > 1.5 * LOCAL_STEP_LEVELS[4].bits_per_step


def test_period_leaves_room_for_buffers_that_are_sent_in_every_step(lora):
    loads = {level: replace(load, buffer_bytes=800_000) for level, load in lora.loads(2).items()}
    level = decide(replace(lora, loads=lambda _: loads), [1.7 / 16] * 2, HOME).choice.level
    assert level.streams and (loads[level].step_bytes + 800_000) / HOME.bytes_per_s < 0.85


def test_host_that_would_get_no_sample_stays_out(lora):
    assert decide(lora, [0.1, 5.0, 0.1], HOME).hosts == (0, 2)


def test_fixed_shares_leave_the_fastest_host_alone_whatever_the_link(lora):
    decision = decide(replace(lora, shares=[1, 1]), [0.3, 0.1], HOME)
    assert decision.hosts == (1,) and decision.speedup == 1.0
    assert "faster link would not help" in decision.remedy


def test_short_dense_steps_stay_on_one_host_and_each_remedy_works():
    bert = job_of(48, 768, 3072)
    hosts = [0.125 / 16] * 2
    link = replace(HOME, latency_s=0.02)
    decision = decide(bert, hosts, link)
    assert decision.hosts == (0,)
    rate = float(re.search(r"link of ([\d.]+) Mbit/s", decision.remedy)[1]) * 1e6 / 8
    factor = int(re.search(r"(\d+) times the samples", decision.remedy)[1])
    assert forecast_hosts(bert, hosts, replace(link, bytes_per_s=rate)).gain > 1.05
    assert forecast_hosts(replace(bert, samples=16 * factor), hosts, link).gain > 1.05


def test_error_meter_unscales_gradients_and_ignores_overflows():
    meter = ErrorMeter()
    meter.add(torch.tensor([3.0]), torch.tensor([0.0]))
    meter.add(torch.tensor([9.0]), torch.tensor([torch.inf]))
    assert meter.step_done(2) < 0
    meter.add(torch.tensor([4.0]), torch.tensor([2048.0]).half(), scale=1024.0)
    assert meter.step_done(2) == 2.5


def train_on_gradients_of_rank(context, rank):
    torch.manual_seed(0)
    model = DistributedDataParallel(nn.Linear(512, 512, bias=False))
    inputs, targets = torch.randn(2, rank, 512)
    with pretend_link(context, 5e3):
        sync = build_sync(model, "auto")
        for _ in range(20):
            model.zero_grad()
            (model(inputs) * targets).sum().backward()
            sync.commit()
        sync.close()
    return [change.level.rank for change in sync.policy.changes]


@pytest.mark.long
def test_rank_rises_only_if_the_gradients_have_a_high_rank(pool):
    assert set(pool.run(train_on_gradients_of_rank, 2, 2)[0]) == {8}
    first, second = pool.run(train_on_gradients_of_rank, 2, 512)
    assert first == second and first[0] == 8 < first[-1]


def train_and_unfreeze(context):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64).requires_grad_(False), nn.Linear(64, 64))
    frozen = digest([model[0].weight])
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(context.rank)
    with pretend_link(context, 1e3):
        sync = build_sync(DistributedDataParallel(model), "auto", optimizer=optimizer, auto=AutoSettings(max_ratio=8))
        for step in range(12):
            model[0].requires_grad_(step >= 6)
            sync.begin()
            optimizer.zero_grad()
            sync.module(torch.randn(8, 64)).square().mean().backward()
            optimizer.step()
            sync.commit()
            assert sync.local_steps
        sync.settle()
        sync.close()
    assert digest([model[0].weight]) != frozen
    return digest(list(model.parameters()))


def test_streaming_covers_parameters_that_are_unfrozen_later(pool):
    first, second = pool.run(train_and_unfreeze, 2)
    assert first == second


def change_period_often(context):
    replay = context.tmp / f"decisions-{context.rank}.jsonl"
    write_change(replay, LevelChange(0, Level(START_CODEC), "recorded"))
    for step in range(1, 24, 2):
        write_change(replay, LevelChange(step, stream_level(8 if step % 4 == 1 else 4), "recorded"))
    model = nn.Linear(64, 64, bias=False)
    nn.init.zeros_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    sync = build_sync(DistributedDataParallel(model), "auto", optimizer=optimizer, auto=AutoSettings(replay=replay))
    for _ in range(24):
        optimizer.zero_grad()
        sync.module(-torch.ones(64)).sum().backward()
        optimizer.step()
        sync.commit()
    with sync.global_weights():
        oldest_step = model.weight.min().item()
    sync.settle()
    sync.close()
    return oldest_step


def change_replies(context):
    sparse = LOCAL_STEP_LEVELS[4]
    levels = [
        Level(START_CODEC),
        sparse,
        replace(sparse, reply=1.0, scale_mean=True),
        replace(sparse, reply=0.125),
        sparse,
    ]
    replay = context.tmp / f"decisions-{context.rank}.jsonl"
    for number, level in enumerate(levels):
        write_change(replay, LevelChange(5 * number, level, "recorded", embeddings=True))
    torch.manual_seed(0)
    model = nn.Linear(64, 64)
    optimizer = torch.optim.Adam(model.parameters())
    sync = build_sync(DistributedDataParallel(model), "auto", optimizer=optimizer, auto=AutoSettings(replay=replay))
    torch.manual_seed(context.rank)
    replies = []
    for _ in range(25):
        sync.begin()
        optimizer.zero_grad()
        sync.module(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        replies.append(sync.current_level.reply)
        sync.commit()
    sync.settle()
    sync.close()
    return digest(list(model.parameters())), replies[2::5]


@pytest.mark.long
def test_ranks_stay_equal_while_the_density_of_the_reply_changes(pool):
    results = pool.run(change_replies, 3)
    assert results == [(results[0][0], [0.0, 0.0, 1.0, 0.125, 0.0])] * 3


def test_frequent_changes_of_the_period_leave_no_weights_unsent(pool):
    assert min(pool.run(change_period_often, 2)) > 24 - 9
