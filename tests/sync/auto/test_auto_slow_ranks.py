"""`compress(model)` on real ranks whose probe and timings report a slow link."""

from __future__ import annotations

import contextlib
import copy
import io
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from support.compressed_models import digest
from support.slow_link import pretend_link
from trainingkit.cluster.deadline import MIN_TIMED_STEPS, Deadline
from trainingkit.cluster.groups import new_group
from trainingkit.sync import build
from trainingkit.sync.auto import link_probe
from trainingkit.sync.auto.levels import Level, LevelChange, read_changes, write_change
from trainingkit.sync.auto.link_probe import Network, RateProbe, probe_network
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.control import RowExchange

VOCABULARY, WIDTH = 512, 128
FP32_BYTES = 4 * (2 * VOCABULARY + WIDTH) * WIDTH
RATE = 1e4


def language_model() -> nn.Module:
    torch.manual_seed(0)
    hidden, head = nn.Linear(WIDTH, WIDTH, bias=False), nn.Linear(WIDTH, VOCABULARY, bias=False)
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), hidden, nn.Tanh(), head)


def make_batch(step: int, rank: int) -> torch.Tensor:
    return torch.randint(VOCABULARY, (64,), generator=torch.Generator().manual_seed(100 * step + rank))


def loss_of(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return nn.functional.cross_entropy(model(batch), batch % 7)


def simulate_slow_link(
    context: Context, compute_s: float = 0.5, rate: float = RATE
) -> contextlib.AbstractContextManager[Any]:
    return pretend_link(context, rate, compute_s)


class Script:
    """A plain DDP loop."""

    def __init__(self, context: Context, *, local_steps: bool = True, **options: Any) -> None:
        self.rank = context.rank
        self.model = language_model()
        self.ddp = DistributedDataParallel(self.model, **options)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=0.01)
        self.sync: Any = tk.compress(self.ddp, optimizer=self.optimizer if local_steps else None)

    def train(self, steps: range) -> list[float]:
        losses = []
        for step in steps:
            self.optimizer.zero_grad()
            loss = loss_of(self.ddp, make_batch(step, self.rank))
            loss.backward()
            self.optimizer.step()
            losses.append(loss.item())
        return losses

    def weights(self) -> str:
        """Return a digest of the parameters."""
        return digest(list(self.model.parameters()))


def train_without_local_steps(context: Context) -> dict[str, Any]:
    with simulate_slow_link(context, 0.01), contextlib.redirect_stderr(io.StringIO()) as stderr:
        script = Script(context, local_steps=False)
        script.train(range(6))
        found = {**script.sync.stats(), "weights": script.weights(), "local": script.sync.local_steps}
        script.sync.close()
    return {**found, "stderr": stderr.getvalue()}


@pytest.mark.parametrize("ranks", [2, pytest.param(3, marks=pytest.mark.long)])
def test_all_steps_are_compressed_across_the_ddp_bucket_rebuild(pool: Pool, ranks: int) -> None:
    first, *others = pool.run(train_without_local_steps, ranks)
    assert first["steps"] == 6 and first["sent_bytes"] < FP32_BYTES / 2 and first["embeddings"] and not first["local"]
    assert all(other["weights"] == first["weights"] for other in others)
    assert [found["stderr"].count("One host alone would be faster") for found in (first, others[0])] == [1, 0]


def train_settle_and_detach(context: Context) -> dict[str, Any]:
    """Take unequal numbers of steps per rank, settle and detach. Return weight digests of each phase and statistics."""
    with simulate_slow_link(context):
        script = Script(context)
        losses = script.train(range(20 + 3 * context.rank))
        found = {"local": script.sync.local_steps, "own": script.weights(), "steps": script.sync.stats()["steps"]}
        script.sync.settle()
        found |= {"settled": script.weights(), "losses": losses, "sent": script.sync.stats()["sent_bytes"]}
        script.sync.detach()
        script.train(range(2))
        found |= {"detached": script.weights(), "still_local": script.sync.local_steps}
        script.sync.close()
    return found


def test_passing_the_optimizer_enables_local_steps_with_unequal_step_counts(pool: Pool) -> None:
    first, second = pool.run(train_settle_and_detach, 2)
    assert first["local"] and first["own"] != second["own"] and (first["steps"], second["steps"]) == (20, 23)
    assert first["settled"] == second["settled"] and first["sent"] < FP32_BYTES
    assert first["losses"][-1] < first["losses"][0] / 2
    assert first["detached"] == second["detached"] != first["settled"] and not first["still_local"]


def train_and_resume(context: Context) -> list[str]:
    """Return the final weight digests of an uninterrupted run, a reload in place and a resume in a new script."""
    with simulate_slow_link(context):
        script = Script(context)
        script.train(range(9))
        saved = copy.deepcopy([each.state_dict() for each in (script.model, script.optimizer, script.sync)])
        ends = []
        for each, loads in ((script, False), (script, True), (Script(context), True)):
            for part, state in zip((each.model, each.optimizer, each.sync), copy.deepcopy(saved), strict=True):
                part.load_state_dict(state) if loads else None
            each.train(range(9, 20))
            each.sync.settle()
            ends.append(each.weights())
            each.sync.close() if loads else None
    return ends


def test_a_checkpoint_of_local_steps_resumes_bitwise_in_the_same_or_a_new_synchronizer(pool: Pool) -> None:
    first, second = pool.run(train_and_resume, 2)
    assert len({*first, *second}) == 1


def run_unsupported_loop(context: Context, why: str) -> tuple[bool, str, str]:
    """Train under DDP's `join` or with a parameter missing from the optimizer, which both rule out local steps."""
    with simulate_slow_link(context):
        script = Script(context)
        if why == "lacks":
            script.optimizer.param_groups[0]["params"].pop()
        with script.ddp.join(enable=why == "join"):
            script.train(range(9))
        found = script.sync.local_steps, script.weights(), " ".join(each.reason for each in script.sync.policy.changes)
        script.sync.close()
    return found


@pytest.mark.parametrize("why", ["lacks", "join"])
def test_loops_that_cannot_take_local_steps_keep_exchanging_gradients(pool: Pool, why: str) -> None:
    first, second = pool.run(run_unsupported_loop, 2, why)
    assert first == second and not first[0]
    assert "no local steps in this run" in first[2] and why in first[2]


def resume_at_an_unlisted_level(context: Context) -> list[Any]:
    state = {"steps": 9, "own": {}, "answer": {}, "pilot": {"controller": {"rung": "lowrank(rank=24)|int4(block=64)"}}}
    with simulate_slow_link(context):
        script = Script(context)
        script.sync.load_state_dict(state)
        script.train(range(2))
        found = [script.sync.current_level.rank, script.sync.gradient_messages.wire_format, script.weights()]
        script.sync.close()
    return found


def test_an_unlisted_level_is_exchanged_and_journals_keep_their_wire_format(pool: Pool) -> None:
    first, second = pool.run(resume_at_an_unlisted_level, 2)
    dense = ["all|bf16", "all|int2(block=256)", "all|int3(block=64)", "all|int4(block=64)", "all|int8(block=64)"]
    sparse = ["topk(density=0.015625, chunk=4096)|int2(block=256)", "topk(density=0.05, chunk=4096)|int4(block=64)"]
    assert first[:2] == [24, ["gather", 4096, [*dense, *sparse], "embeddings"]]
    assert first == second


def train_attached(context: Context, folder: Path, sync: dict[str, Any]) -> str:
    model = language_model()
    config = {"run": {"folder": str(folder), "steps": 12, "tune": False}, "balance": "off", "sync": sync}
    with (
        simulate_slow_link(context, 0.05),
        tk.attach(model, torch.optim.AdamW(model.parameters(), lr=0.01), config) as kit,
    ):
        for batch in kit.batches([make_batch(step, context.rank) for step in range(12)]):
            kit.step(loss_of, batch)
    return digest(list(model.parameters()))


def test_trainer_records_its_initial_level_and_replays_bitwise(pool: Pool, tmp_path: Path) -> None:
    ends = pool.run(train_attached, 2, tmp_path / "first", {})
    first, second, *_ = read_changes(tmp_path / "first/decisions.jsonl")
    assert first.embeddings and first.slow_link and "an uncompressed exchange would take" in first.reason
    assert second.step == 1 and second.level.local_steps
    assert (tmp_path / "first/metrics/rank-0.jsonl").read_text().count("speed of the fastest host alone") == 1
    assert pool.run(train_attached, 2, tmp_path / "again", {"replay": str(tmp_path / "first/decisions.jsonl")}) == ends


def resume_on_slow_link(context: Context) -> list[Any]:
    """Save a state on one host, and resume it on a slow link."""
    script = Script(context, local_steps=False, find_unused_parameters=True)
    script.train(range(3))
    state, before = script.sync.state_dict(), script.sync.stats()
    script.sync.close()
    with simulate_slow_link(context):
        script = Script(context, local_steps=False, find_unused_parameters=True)
        script.sync.load_state_dict(state)
        script.train(range(3, 5))
        found = [before["name"], script.sync.stats()["sent_bytes"], script.sync.policy.changes[1]]
        script.sync.close()
    return found


def test_plain_ddp_state_resumes_with_compression_on_a_slow_link(pool: Pool) -> None:
    name, sent_bytes, change = pool.run(resume_on_slow_link, 2)[0]
    assert name == "auto: none" and sent_bytes < FP32_BYTES / 10
    assert change.step == 3 and change.reason == "the link has changed to 0.08 Mbit/s"


def replay_level_changes(context: Context, changes: list[LevelChange]) -> tuple[int, dict[str, torch.Tensor]]:
    """Add a per-rank constant to one weight in each step. Return the number of rounds and the final state dict."""
    path = context.tmp / f"levels-{context.rank}.jsonl"
    for change in changes:
        write_change(path, change)
    model = language_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
    ddp = DistributedDataParallel(model, find_unused_parameters=True)
    sync: Any = build.build_sync(ddp, "auto", auto=AutoSettings(replay=path), optimizer=optimizer)
    for _ in range(14):
        with torch.no_grad():
            model[1].weight.add_(1.0 + 2.0 * context.rank)  # pyright: ignore[reportIndexIssue]
        sync.commit()
    rounds = sync.local.rounds
    sync.settle()
    sync.close()
    return rounds, model.state_dict()


def test_changing_the_local_step_level_adds_no_round_and_loses_no_step(pool: Pool) -> None:
    """Changes come before a round, with one in flight, and after one. Rounds start after steps 4, 8 and 12."""
    course = [(0, "all|int8(block=64)", 8), (2, "all|bf16", 4), (4, "all|int8(block=64)", 8), (6, "all|bf16", 4)]
    changes = [LevelChange(step, Level(codec, every=every, tau=1), "test") for step, codec, every in course]
    (rounds, first), (_, second) = pool.run(replay_level_changes, 2, changes)
    assert rounds == 3 and digest(first) == digest(second)
    moved = first["1.weight"] - language_model().state_dict()["1.weight"]
    torch.testing.assert_close(moved, torch.full_like(moved, 14 * 2.0), rtol=0.005, atol=0.0)


def train_with_slow_looking_exchanges(context: Context) -> tuple[float, list[float]]:
    """Return the estimated rate after exchanges that report a tenth of it, and the results of the real probes."""
    probed: list[float] = []
    measure = RateProbe.measure

    def record(probe: RateProbe, _drain_s: float) -> float:
        probed.append(measure(probe, 0.0))
        return probed[-1]

    with simulate_slow_link(context):
        script = Script(context, local_steps=False)
        script.train(range(8))
        with simulate_slow_link(context, rate=RATE / 10), pytest.MonkeyPatch.context() as patch:
            patch.setattr(RateProbe, "measure", record)
            script.train(range(8, 20))
        rate = script.sync.policy.link.bytes_per_s
        script.sync.close()
    return rate, probed


def test_ranks_probe_once_and_keep_the_rate_of_a_link_that_is_not_slower(pool: Pool) -> None:
    results = pool.run(train_with_slow_looking_exchanges, 3)
    rate, probed = results[0]
    assert results == [results[0]] * 3
    assert rate == RATE and len(probed) == 1


def probe_while_the_last_host_is_late(context: Context) -> float:
    deadline = Deadline([[0], [1], [2]], root_host=0)
    for _ in range(2 * MIN_TIMED_STEPS):
        deadline.step_done(0.0, lag=3)
    group = new_group(range(3), 60)
    first = RowExchange(group, 1, deadline)  # A group's first collective waits for all ranks.
    first.start([1.0])
    first.finish()

    if context.rank == 2:
        dist.barrier(context.group)
    rate = RateProbe(group, None, deadline).measure(0.0)
    if context.rank != 2:
        dist.barrier(context.group)
    dist.barrier(context.group)
    return rate


def test_a_late_host_cancels_the_probe_instead_of_stalling_the_others(pool: Pool) -> None:
    assert pool.run(probe_while_the_last_host_is_late, 3) == [0.0] * 3


def probe_simulated_link(context: Context, hosts: str, rate: float) -> tuple[Network, float]:
    """Probe a link of `rate` bytes per second, on which rank 1 always arrives early. Also return the time taken."""
    seconds: list[float] = []

    def fake_all_reduce_time(_group: Any, values: torch.Tensor) -> float:
        seconds.append(0.04 + values.nbytes * 4 / 3 / rate)
        return seconds[-1] + (context.rank == 1)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(link_probe, "host_key", lambda: hosts[context.rank])
        patch.setattr("trainingkit.cluster.probe.collectives._time_all_reduce", fake_all_reduce_time)
        return probe_network(context.group, context.group, 300_000_000, torch.device("cpu")), sum(seconds)


@pytest.mark.parametrize(
    ("hosts", "rate", "slow"),
    [("aab", 3e5, True), ("aab", 1.2e6, True), ("abc", 1.2e8, True), ("abc", 1.2e9, False), ("aaa", 1.0, False)],
)
def test_the_probe_finds_a_slow_link_quickly(pool: Pool, hosts: str, rate: float, slow: bool) -> None:
    found = pool.run(probe_simulated_link, 3, hosts, rate)
    (network, seconds), ranks = found[0], max(map(hosts.count, hosts))
    assert found == [found[0]] * 3 and network.hosts.count(network.hosts[0]) == ranks and seconds < 1.6
    assert (network.slow_link is not None) == slow
    assert network.slow_link is None or 0.8 * rate < network.slow_link.bytes_per_s <= rate
