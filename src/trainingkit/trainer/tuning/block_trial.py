"""Time options that change a CPU run's results on one real block, such that every launch reaches the same choice.

Any threshold makes a choice random on machines that are close to it. Each option therefore has a default that follows
from the CPU's instructions and the model, and a trial overrules it only if the alternative is clearly faster. Trials
count CPU time, which excludes other processes, and continue while the result is in doubt. They ignore the
limit of the tuning budget, which load would exhaust sooner.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from statistics import median
from typing import Any

import torch

from trainingkit.cluster.contention import sleeping_waits
from trainingkit.core.logging import LOG
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.models.packing import is_token_batch
from trainingkit.trainer.tuning.first_batch import SOURCES, FirstBatch
from trainingkit.tuning import Choice, Tuner, Winner, users_cache

TRIAL_SAMPLES, TRIAL_TOKENS = 4, 320
MIN_SPEEDUP = 1.1
"""How many times as fast an alternative must make the block to overrule the default."""
MIN_ROUNDS, MIN_OVERRULING_ROUNDS, MAX_ROUNDS = 3, 7, 15
NOISE_MARGIN = 0.2
"""After n rounds, a speedup is in doubt if it differs from `MIN_SPEEDUP` by less than this fraction divided by n."""
EVICTED_BYTES = 30 << 20
"""The memory that is overwritten before each pass. In training, the other blocks evict the weights from the caches."""


def trial_batch(corpus: Corpus) -> Any:
    """Return the longest of a few evenly spaced samples, truncated to about `TRIAL_TOKENS` tokens in all."""
    batch = next(eval_batches(corpus.train, TRIAL_SAMPLES, limit=TRIAL_SAMPLES))
    if not is_token_batch(batch):
        return batch
    shape = batch["input_ids"].shape
    lengths = batch.get("attention_mask", torch.ones(shape)).sum(-1)
    rows = lengths.argsort(descending=True, stable=True)[: math.ceil(TRIAL_TOKENS / shape[-1])]
    return {name: each[rows, :TRIAL_TOKENS] if each.shape == shape else each[rows] for name, each in batch.items()}


def trial_share(corpus: Corpus, batch: Any, samples: float) -> float:
    """Return the size of a `trial_batch`, as a fraction of a step with this many average samples."""
    usual = next(eval_batches(corpus.train, TRIAL_SAMPLES, limit=TRIAL_SAMPLES))
    if not is_token_batch(usual):
        return TRIAL_SAMPLES / samples
    lengths = usual.get("attention_mask", torch.ones(usual["input_ids"].shape)).sum(-1)
    return batch["input_ids"].numel() / (samples * float(lengths.float().mean()))


def choose_by_block(
    block: FirstBatch,
    name: str,
    default: str,
    alternative: str,
    install: Callable[[str], object],
    case: str = "",
    fixed_s: Callable[[str], float] = lambda _option: 0.0,
) -> Winner:
    """Choose between two options, and remember the result for this machine and model. A failed trial keeps `default`.

    Args:
        install: Makes the block use an option. It is not called if the result is cached.
        case: What the result depends on, besides the model's shapes, the dtype and the threads.
        fixed_s: Returns the part of an option's work per step, outside the passes, that falls to the block's batch.
    """
    session, recipe = block.session, block.recipe
    tuner = session.tuner or Tuner(users_cache())
    trained = sum(each.numel() for each in block.model.parameters() if each.requires_grad)
    settings = session.threads, trained, recipe.parallel.recompute, recipe.precision.frozen
    options, sources = dict.fromkeys((default, alternative), block.step), (*SOURCES, "trainingkit.precision")
    choice = Choice(name, options, default, case=f"{block.case}, {settings}, {case}", sources=sources)
    with session.tuning_budget.spending(), tuner.measurement_lock():
        if (winner := tuner.find(choice)) is None:
            tuner.announce(name)
            try:
                winner = _run_trial(block, name, default, alternative, install, fixed_s)
            except Exception:  # Training may work where a trial does not, for example if the block cannot be copied.
                LOG.info("%s could not be timed on a block", name, exc_info=True)
                block.model.zero_grad(set_to_none=True)
                return Winner(name, default)
            tuner.measured_s += winner.measured_s
            tuner.keep(choice, winner)
    tuner.record_winner(winner)
    return winner


def median_speedup(measure: Callable[[], float]) -> float:
    """Repeat a noisy measurement until its median is clearly on one side of `MIN_SPEEDUP`, and return that median."""
    speedups = [measure() for _ in range(MIN_ROUNDS - 1)]
    for rounds in range(MIN_ROUNDS, MAX_ROUNDS + 1):
        speedups.append(measure())
        excess = median(speedups) / MIN_SPEEDUP - 1
        may_end = rounds >= MIN_OVERRULING_ROUNDS or max(speedups) < MIN_SPEEDUP
        if may_end and abs(excess) > NOISE_MARGIN / rounds:
            break
    return median(speedups)


def _run_trial(
    block: FirstBatch,
    name: str,
    default: str,
    alternative: str,
    install: Callable[[str], object],
    fixed_s: Callable[[str], float],
) -> Winner:
    def time_s(option: str) -> float:
        return _time(block, install, option) + fixed_s(option)

    began_s = time.perf_counter()
    with sleeping_waits():
        block.step()  # The first pass also computes the block's inputs.
        speedup = median_speedup(lambda: time_s(default) / time_s(alternative))
    result = (alternative, default, speedup) if speedup > MIN_SPEEDUP else (default, alternative, 1 / speedup)
    return Winner(name, *result, measured_s=time.perf_counter() - began_s)


def _time(block: FirstBatch, install: Callable[[str], object], option: str) -> float:
    install(option)
    torch.ones(EVICTED_BYTES, dtype=torch.uint8, device="cpu")
    began_s = time.thread_time()
    block.step()
    return time.thread_time() - began_s
