"""Share the generation of TRL's GRPO and RLOO.

Each worker generates some of a round's completions, and all receive their tokens. TRL then builds the same advantages
and micro-batches everywhere, so every way of normalizing rewards keeps its meaning.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch

from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.batches import MicroBatch, fingerprint
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup

SINGLE_WORKER_FEATURES = ("tools", "environment_factories", "environments", "rollout_func")
TARGET_GAIN = 1.7
"""The speedup from a second host below which the forecast suggests larger rounds."""
FORWARD_SHARE = 1 / 3
"""The share of a forward pass in the time of a training pass."""


def is_online(trainer: Any) -> bool:
    """Return whether the trainer generates its micro-batches in the way that `Rollouts` expects."""
    return bool(private.trl_names(trainer) & {"GRPOTrainer", "RLOOTrainer"}) and hasattr(trainer, private.GENERATE)


class RoundTimes(NamedTuple):
    """One worker's seconds for whole rounds. `scoring_s` covers the rewards and the reference log-probabilities."""

    generation_s: float
    scoring_s: float
    training_s: float


def describe_host_gain(times: RoundTimes, completions: int, iterations: int) -> str:
    """Predict the speedup from a second, equal host, and name the size of a round that would raise it.

    Generation does the arithmetic of one forward pass over its tokens, which hosts can divide. The rest of its time is
    the latency of decoding token by token. Every host pays that latency once per round, and scores all completions.

    Args:
        completions: The completions per round.
        iterations: How often each completion is trained on.
    """
    latency_s = max(0.0, times.generation_s - FORWARD_SHARE * times.training_s / iterations)
    one_host_s = sum(times) - latency_s
    two_hosts_s = (one_host_s + times.scoring_s) / 2
    gain = (latency_s + one_host_s) / (latency_s + two_hosts_s)
    text = (
        f"Generation takes {times.generation_s / sum(times):.0%} of the time. "
        f"A second, equal host would make training about {gain:.1f} times as fast, without the link's delays."
    )
    if round(gain, 1) >= TARGET_GAIN:
        return text
    margin_s = one_host_s - TARGET_GAIN * two_hosts_s
    if margin_s <= 0:
        return f"{text} Scoring limits that gain, because every host scores all completions."
    factor = math.ceil(latency_s * (TARGET_GAIN - 1) / margin_s)
    return (
        f"{text} With generation_batch_size={factor * completions} instead of {completions}, and without "
        f"steps_per_generation, it would gain about {TARGET_GAIN}. That needs more memory, and trains on older "
        "completions."
    )


class HostGainForecast:
    """Times the rounds of a single worker, and announces once what a second host would gain."""

    def __init__(self, trainer: Any, group: WorkerGroup) -> None:
        self._arguments = trainer.args
        self._group = group
        round_length = trainer.args.steps_per_generation * trainer.args.num_iterations
        accumulation = trainer.args.gradient_accumulation_steps
        self._period = math.lcm(round_length, accumulation) // accumulation
        self._is_due = not any(getattr(trainer, name, None) for name in SINGLE_WORKER_FEATURES)
        self._steps: list[RoundTimes] = []
        self._generation_s = 0.0
        self._preparation_s = 0.0
        self._prepared_at: float | None = None

    @contextlib.contextmanager
    def timing(self, trainer: Any) -> Iterator[None]:
        """Time the preparation of a step's micro-batches, and the generation within it."""
        if not self._is_due:
            yield
            return
        self._generation_s = 0.0
        began_at = time.perf_counter()
        generate = partial(self._generate, getattr(trainer, private.GENERATE))
        with private.replaced(trainer, private.GENERATE, generate):
            yield
        self._prepared_at = time.perf_counter()
        self._preparation_s = self._prepared_at - began_at

    def end_step(self, *, is_current: bool) -> None:
        """Add the times of a step, or start over if this worker has not computed it alone."""
        prepared_at = self._prepared_at
        self._prepared_at = None
        if prepared_at is None or not (is_current and self._is_due):
            self._steps.clear()
            return
        scoring_s = self._preparation_s - self._generation_s
        self._steps.append(RoundTimes(self._generation_s, scoring_s, time.perf_counter() - prepared_at))
        counted = self._steps[1:]  # The first step also checks the savings.
        if len(counted) == self._period:
            self._is_due = False
            times = RoundTimes(*map(sum, zip(*counted, strict=True)))
            arguments = self._arguments
            text = describe_host_gain(times, arguments.generation_batch_size, arguments.num_iterations)
            self._group.notify_once(text)

    def _generate(self, generate: Callable[..., Any], prompts: list[Any], images: Any, *rest: Any) -> Any:
        if private.has_media(images, rest):  # Such prompts are not divided.
            self._is_due = False
        began_at = time.perf_counter()
        result = generate(prompts, images, *rest)
        self._generation_s += time.perf_counter() - began_at
        return result


class Rollouts:
    """Turns a step's prompts into micro-batches of scored completions."""

    def __init__(self, trainer: Any, group: WorkerGroup) -> None:
        self._trainer = trainer
        self._group = group
        self._pace = Pace()
        self._buffer = getattr(trainer, private.ROLLOUTS)
        self._next_buffer = self._buffer
        self._forecast = HostGainForecast(trainer, group)

    def prepare(self, prompts: Sequence[MicroBatch]) -> list[MicroBatch]:
        """Return the step's micro-batches, generating where TRL would. All workers call it, also to repeat a step."""
        trainer = self._trainer
        setattr(trainer, private.ROLLOUTS, self._unused_rollouts())
        batches = []
        with contextlib.ExitStack() as undo:
            if self._group.is_alone:
                undo.enter_context(self._forecast.timing(trainer))
            else:
                for name, shared in ((private.GENERATE, self._generate), (private.SCORE, self._score)):
                    undo.enter_context(private.replaced(trainer, name, partial(shared, getattr(trainer, name))))
            for batch in prompts:
                batches.append(batch._replace(inputs=getattr(trainer, private.PREPARE_INPUTS)(batch.inputs)))
                setattr(trainer, private.MICRO_STEP, getattr(trainer, private.MICRO_STEP) + 1)
        self._next_buffer = getattr(trainer, private.ROLLOUTS)
        return batches

    def end_step(self, *, is_current: bool) -> None:
        """Keep the completions for later steps, unless this worker has fallen behind."""
        self._buffer = self._next_buffer if is_current else None
        self._forecast.end_step(is_current=is_current)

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

    def _generate(self, generate: Callable[..., Any], prompts: list[Any], images: Any, *rest: Any) -> Any:
        """Generate this worker's share, and return all completions. Groups stay whole if each worker can have one."""
        trainer = self._trainer
        group = self._group
        size = trainer.num_generations if len(prompts) >= trainer.num_generations * group.kit.world_size else 1
        if private.has_media(images, rest):
            group.notify_once("Prompts with images are not divided, so one worker generates all completions.")
            size = len(prompts)
        dealt = group.deal([size] * (len(prompts) // size), group.gather(self._pace.report()))
        shares = [[unit * size + offset for unit in units for offset in range(size)] for units in dealt]
        own = [prompts[index] for index in shares[group.kit.rank]]
        began_s = time.perf_counter()
        with group.own_randomness((trainer.args.seed, getattr(trainer, private.MICRO_STEP))):
            result = generate(own, images, *rest) if own else []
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
