"""Time two replicas of two ranks, one twice as slow as the other, against the fast replica alone.

The decoder's blocks sleep in proportion to their samples, so the result does not depend on the machine's cores.
"""

from __future__ import annotations

import itertools
import time
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from trainingkit_lab.bench.suite.balance.scenario import BalanceSettings
from trainingkit_lab.bench.workers import Worker

if TYPE_CHECKING:
    from torch import Tensor, nn

REPLICA_RANKS = 2
SLOWDOWN = 2.0
IDEAL_GAIN = 1 + 1 / SLOWDOWN
MODEL = {"layers": 2, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
SEQ = 16
SAMPLES = 48
"""The samples of a step, for one replica as for two."""
MICRO_BATCH, PIPELINE_MICRO_BATCH = 12, 2
BLOCK_S = 0.03
"""The time that one fast rank takes for a whole block and one sample. A third of it is the forward pass."""
ADAPTING_STEPS, WARM_UP_STEPS, TIMED_STEPS = 10, 2, 7


@dataclass
class ReplicaTimes:
    """The timed steps of one layout, and each replica's samples in the last of them."""

    layout: str
    step_s: list[float]
    samples: list[int]


def time_replicas(settings: BalanceSettings, worker: Worker) -> list[ReplicaTimes]:
    """Train with each layout on all workers, which form one replica or two."""
    from trainingkit_lab.bench.suite.balance.trials import use_own_cache

    use_own_cache(worker)
    return [_time_layout(settings, worker, layout) for layout in settings.replicas]


def _time_layout(settings: BalanceSettings, worker: Worker, layout: str) -> ReplicaTimes:
    from trainingkit.trainer.loss import call_model
    from trainingkit.trainer.trainer import Trainer
    from trainingkit_lab.bench.training import decoder_recipe

    replicas = worker.world_size // REPLICA_RANKS
    overrides: dict[str, Any] = {f"parallel.{layout}": REPLICA_RANKS, "balance": "auto", "sync.codec": settings.codec}
    overrides |= {"batch.global": SAMPLES, "batch.size": MICRO_BATCH, "run.tune": "false", "eval.every": 0}
    if layout == "pipeline":  # A step is one schedule, which has the smallest bubble.
        size = SAMPLES // replicas
        overrides |= {"batch.size": size, "parallel.micro_batches": size // PIPELINE_MICRO_BATCH}
    trainer = Trainer(decoder_recipe(worker.folder, layout, overrides, model=MODEL, seq=SEQ))
    kit, corpus = trainer.begin()
    sample_s = BLOCK_S / REPLICA_RANKS if layout == "tensor" else BLOCK_S
    _sleep_in_blocks(kit.model, sample_s * (SLOWDOWN if worker.rank >= REPLICA_RANKS else 1.0))

    loader = trainer.loader(kit, corpus)
    steps = TIMED_STEPS + (ADAPTING_STEPS if replicas > 1 else WARM_UP_STEPS)
    ends_s: list[float] = []
    kit.model.train()
    with kit:
        for batch in kit.batches(loader):
            kit.step(call_model, batch)
            if kit.step_number > len(ends_s):
                ends_s.append(time.perf_counter())
                worker.report(f"{layout} on {worker.world_size} ranks", kit.step_number / steps)
            if kit.step_number == steps:
                break
    loader.close()
    counts = loader.counts[:: loader.world_size // replicas]
    step_s = [end - begin for begin, end in itertools.pairwise(ends_s[-TIMED_STEPS - 1 :])]
    return ReplicaTimes(layout, step_s, [SAMPLES * count // sum(counts) for count in counts])


def _sleep_in_blocks(model: nn.Module, sample_s: float) -> None:
    """Make each of this rank's decoder blocks take `sample_s` per sample, in addition to its computation."""

    def sleep(_block: nn.Module, _args: Any, output: Tensor) -> None:
        seconds = sample_s * len(output)
        time.sleep(seconds / 3)
        if output.requires_grad:
            output.register_hook(lambda _gradient: time.sleep(2 * seconds / 3))

    for module in model.modules():
        # The placeholder for another stage's block has the same attributes, but no parameters.
        if hasattr(module, "self_attn") and list(module.parameters()):
            module.register_forward_hook(sleep)
