"""The inputs of `advise`: bytes per round, and the stated link."""

from __future__ import annotations

import pytest
import torch

from trainingkit.advise.codec_bytes import CodecTraffic
from trainingkit.advise.facts import StatedWorkload, estimate_inputs, stated_link
from trainingkit.cli.tune import failure_line
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import LEVELS, Level
from trainingkit.sync.gradients.buckets import BucketShape
from trainingkit_lab.loopback import Loopback

SIZES = {"first": 70_000, "norm": 300, "second": 9_000}
SHAPE = BucketShape(tuple(SIZES), SIZES)


class CountingLoopback(Loopback):
    """Counts what a real communicator would send."""

    def all_to_all(self, received: torch.Tensor, sent: torch.Tensor):
        self.sent_bytes += sent.numel() // self.world_size * (self.world_size - 1)
        return super().all_to_all(received, sent)

    def all_gather(self, received: torch.Tensor, sent: torch.Tensor):
        self.sent_bytes += sent.numel() * (self.world_size - 1)
        return super().all_gather(received, sent)


@pytest.mark.long_variants
@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.parametrize("level", LEVELS[1:], ids=str)
def test_predicted_bytes_match_real_exchange_rounds(monkeypatch, level: Level, ranks: int):
    communicators: list[CountingLoopback] = []

    def make_communicator(ranks: int) -> CountingLoopback:
        communicators.append(CountingLoopback(ranks))
        return communicators[-1]

    monkeypatch.setattr("trainingkit.advise.codec_bytes.UnconnectedRank", make_communicator)
    traffic = CodecTraffic.from_levels(LEVELS, {"first", "second"}, ranks)
    (load,) = [each for each, of in zip(traffic.exchange_loads([SHAPE]), LEVELS, strict=True) if of == level]
    traffic.buckets.use(level)
    bucket = traffic.buckets.get_or_create(SHAPE)
    round_ = bucket.round(level, 0, level.codec)
    gradient = torch.randn(sum(SIZES.values()), generator=torch.Generator().manual_seed(0))
    for part in bucket.parts:
        part.take(gradient, 1.0)
    for stage in round_.stages:
        stage()
    assert sum(each.sent_bytes for each in communicators) == load.sent_bytes


def test_plain_ddp_sends_ring_all_reduce_bytes():
    traffic = CodecTraffic.from_levels(LEVELS, {"first", "second"}, 4)
    assert traffic.exchange_loads([SHAPE])[0].sent_bytes == 2 * 3 / 4 * 4 * sum(SIZES.values())


def test_stated_link_excludes_packet_headers():
    stated = stated_link("100mbit", 0.02)
    assert stated.bytes_per_s == pytest.approx(12.5e6 * 0.9564, rel=1e-3)
    assert stated.latency_s == 0.02


def test_estimated_bytes_follow_each_levels_compression_ratio():
    asked = StatedWorkload(params=1_000_000_000, step_s=2.0, ranks=8, link=Link(1e8, 1e-3))
    facts = estimate_inputs(asked)
    plain = facts.situation.loads[0]
    assert plain.sent_bytes == pytest.approx(2 * 7 / 8 * 4e9, rel=1e-3)
    assert facts.situation.window.hide_s == pytest.approx(4 / 3)
    assert all(load.code_s == 0 for load in facts.situation.loads)
    for level, load in zip(facts.situation.levels, facts.situation.loads, strict=True):
        if level.low_rank:  # seven other ranks get factors of matrices about 2200 wide, in one collective
            assert load.trips == 1 and level.ratio / 2 < plain.sent_bytes / load.sent_bytes < level.ratio, level
        else:
            assert plain.sent_bytes / load.sent_bytes == pytest.approx(level.ratio, rel=0.01), level


def test_failure_line_extracts_the_cause_from_a_log():
    assert failure_line("") == "its log is empty"
    assert failure_line("one\nThe port is taken.\n\n") == "The port is taken."
    crash = "Fatal Python error: Aborted\n\nThread 0x1 (most recent call first):\n  File x\nExtension modules: numpy\n"
    assert failure_line(crash) == "Fatal Python error: Aborted"
    assert failure_line(f"terminate called\n  what(): broken pipe\n{crash}").startswith("what(): broken pipe, Fatal ")
