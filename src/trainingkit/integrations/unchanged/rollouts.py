"""Share the generation of TRL's GRPO and RLOO.

Each worker generates some of a round's completions, and all receive their tokens. TRL then builds the same advantages
and micro-batches everywhere, so every way of normalizing rewards keeps its meaning.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.batches import MicroBatch, fingerprint
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup

TARGET_GAIN = 1.7
"""The speedup from a second host below which the forecast suggests larger rounds."""
FORWARD_SHARE = 1 / 3
"""The share of a forward pass in the time of a training pass."""


def is_online(trainer: Any) -> bool:
    """Return whether the trainer generates its micro-batches in the way that `Rollouts` expects."""
    return bool(private.trl_names(trainer) & {"GRPOTrainer", "RLOOTrainer"}) and hasattr(trainer, private.GENERATE)


def describe_host_gain(generation_s: float, training_s: float, completions: int, iterations: int) -> str:
    """Predict the speedup from a second, equal host, and name the size of a round that would raise it.

    Generation does the arithmetic of one forward pass over its tokens, which hosts can divide. The rest of its time is
    the latency of decoding token by token, and the scoring. Every host spends that time in full.

    Args:
        generation_s, training_s: One worker's time for the two phases of the same rounds.
        completions: The completions per round.
        iterations: How often each completion is trained on.
    """
    fixed_s = max(0.0, generation_s - FORWARD_SHARE * training_s / iterations)
    divisible_s = generation_s + training_s - fixed_s
    gain = (fixed_s + divisible_s) / (fixed_s + divisible_s / 2)
    text = (
        f"Generation takes {generation_s / (generation_s + training_s):.0%} of the time. "
        f"A second, equal host would make training about {gain:.1f} times as fast, without the link's delays."
    )
    if round(gain, 1) >= TARGET_GAIN:
        return text
    factor = math.ceil(fixed_s * (TARGET_GAIN - 1) / (divisible_s * (1 - TARGET_GAIN / 2)))
    return (
        f"{text} With generation_batch_size={factor * completions} instead of {completions}, it would gain about "
        f"{TARGET_GAIN}. That setting needs more memory, and trains on older completions."
    )


class HostGainForecast:
    """Times a single worker's rounds of generation and training, and announces once what a second host would gain."""

    def __init__(self, arguments: Any, group: WorkerGroup) -> None:
        self._arguments = arguments
        self._group = group
        round_length = arguments.steps_per_generation * arguments.num_iterations
        accumulation = arguments.gradient_accumulation_steps
        self._period = math.lcm(round_length, accumulation) // accumulation
        self._steps: list[tuple[float, float]] = []
        self._has_announced = False

    def add_step(self, generation_s: float, training_s: float) -> None:
        """Add the times of a completed step."""
        if self._has_announced or not self._group.is_alone:
            self._steps.clear()
            return
        self._steps.append((generation_s, training_s))
        if len(self._steps) <= self._period:  # The first step also checks the savings, so it is not counted.
            return
        self._has_announced = True
        generation_s, training_s = map(sum, zip(*self._steps[1:], strict=True))
        completions = self._arguments.generation_batch_size
        self._group.notify_once(
            describe_host_gain(generation_s, training_s, completions, self._arguments.num_iterations)
        )


class Rollouts:
    """Turns a step's prompts into micro-batches of scored completions."""

    def __init__(self, trainer: Any, group: WorkerGroup) -> None:
        self._trainer = trainer
        self._group = group
        self._pace = Pace()
        self._buffer = getattr(trainer, private.ROLLOUTS)
        self._next_buffer = self._buffer
        self._forecast = HostGainForecast(trainer.args, group)
        self._began_s = 0.0
        self._prepared_s = 0.0

    def prepare(self, prompts: Sequence[MicroBatch]) -> list[MicroBatch]:
        """Return the step's micro-batches, generating where TRL would. All workers call it, also to repeat a step."""
        trainer = self._trainer
        self._began_s = time.perf_counter()
        setattr(trainer, private.ROLLOUTS, self._unused_rollouts())
        batches = []
        with contextlib.ExitStack() as undo:
            if not self._group.is_alone:
                for name, shared in ((private.GENERATE, self._generate), (private.SCORE, self._score)):
                    undo.enter_context(private.replaced(trainer, name, partial(shared, getattr(trainer, name))))
            for batch in prompts:
                batches.append(batch._replace(inputs=getattr(trainer, private.PREPARE_INPUTS)(batch.inputs)))
                setattr(trainer, private.MICRO_STEP, getattr(trainer, private.MICRO_STEP) + 1)
        self._next_buffer = getattr(trainer, private.ROLLOUTS)
        self._prepared_s = time.perf_counter()
        return batches

    def end_step(self, *, is_current: bool) -> None:
        """Keep the completions for later steps, unless this worker has fallen behind."""
        self._buffer = self._next_buffer if is_current else None
        if is_current and self._prepared_s:  # A step that was restored from a snapshot has no times.
            self._forecast.add_step(self._prepared_s - self._began_s, time.perf_counter() - self._prepared_s)
        self._prepared_s = 0.0

    def _unused_rollouts(self) -> Any:
        """Return the completions of a round that spans several steps, which a new worker receives from a member."""
        trainer = self._trainer
        group = self._group
        round_length = trainer.args.steps_per_generation * trainer.num_iterations
        if group.is_alone or trainer.args.gradient_accumulation_steps % round_length == 0:
            return self._buffer
        is_missing, fingerprints = zip(*group.gather((self._buffer is None, fingerprint(self._buffer))), strict=True)
        if all(is_missing):
            return None
        buffer, _ = group.unify(self._buffer, fingerprints, source=is_missing.index(False))
        return buffer

    def _generate(self, generate: Callable[..., Any], prompts: list[Any], images: Any, fields: Any, *rest: Any) -> Any:
        """Generate this worker's share, and return all completions. Groups stay whole if each worker can have one."""
        trainer = self._trainer
        group = self._group
        size = trainer.num_generations if len(prompts) >= trainer.num_generations * group.kit.world_size else 1
        if images or fields:
            group.notify_once("Prompts with images are not divided, so one worker generates all completions.")
            size = len(prompts)
        dealt = group.deal([size] * (len(prompts) // size), group.gather(self._pace.report()))
        shares = [[unit * size + offset for unit in units for offset in range(size)] for units in dealt]
        own = [prompts[index] for index in shares[group.kit.rank]]
        began_s = time.perf_counter()
        with group.own_randomness((trainer.args.seed, getattr(trainer, private.MICRO_STEP))):
            result = generate(own, images, fields, *rest) if own else []
        self._pace.record(time.perf_counter() - began_s, len(own))
        # GRPO returns the tokens together with values that only vLLM fills in. RLOO returns the tokens alone.
        results = group.gather(list(result) if isinstance(result, tuple) else [result])
        completions = {}
        for share, (tokens, *_) in zip(shares, results, strict=True):
            completions.update(zip(share, tokens, strict=True))
        ordered = [completions[index] for index in range(len(prompts))]
        _, *extras = max(results, key=len)  # A worker without prompts has sent no extras.
        return (ordered, *extras) if extras else ordered

    def _score(self, score: Callable[..., torch.Tensor], *arguments: Any, **keywords: Any) -> torch.Tensor:
        """Return the first worker's rewards, because a reward function need not be deterministic."""
        rewards = score(*arguments, **keywords)
        message = rewards.tolist() if self._group.kit.rank == 0 else []
        first_rewards, *_ = self._group.gather(message)
        return rewards.new_tensor(first_rewards)
