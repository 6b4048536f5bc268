"""Share the generation of TRL's GRPO and RLOO.

Each worker generates some of a round's completions, and all receive their tokens. TRL then builds the same advantages
and micro-batches everywhere, so every way of normalizing rewards keeps its meaning.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch

from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.batches import MicroBatch, fingerprint
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup


def is_online(trainer: Any) -> bool:
    """Return whether the trainer generates its micro-batches in the way that `Rollouts` expects."""
    return bool(private.trl_names(trainer) & {"GRPOTrainer", "RLOOTrainer"}) and hasattr(trainer, private.GENERATE)


class Rollouts:
    """Turns a step's prompts into micro-batches of scored completions."""

    def __init__(self, trainer: Any, group: WorkerGroup) -> None:
        self._trainer, self._group, self._pace = trainer, group, Pace()
        self._buffer = self._next_buffer = getattr(trainer, private.ROLLOUTS)

    def prepare(self, prompts: Sequence[MicroBatch]) -> list[MicroBatch]:
        """Return the step's micro-batches, generating where TRL would. All workers call it, also to repeat a step."""
        trainer, batches = self._trainer, []
        setattr(trainer, private.ROLLOUTS, self._unused_rollouts())
        with contextlib.ExitStack() as undo:
            for name, shared in (
                () if self._group.is_alone else ((private.GENERATE, self._generate), (private.SCORE, self._score))
            ):
                undo.enter_context(private.replaced(trainer, name, partial(shared, getattr(trainer, name))))
            for batch in prompts:
                batches.append(batch._replace(inputs=getattr(trainer, private.PREPARE_INPUTS)(batch.inputs)))
                setattr(trainer, private.MICRO_STEP, getattr(trainer, private.MICRO_STEP) + 1)
        self._next_buffer = getattr(trainer, private.ROLLOUTS)
        return batches

    def end_step(self, *, is_current: bool) -> None:
        """Keep the completions for later steps, unless this worker has fallen behind."""
        self._buffer = self._next_buffer if is_current else None

    def _unused_rollouts(self) -> Any:
        """Return the completions of a round that spans several steps, which a new worker receives from a member."""
        trainer, group = self._trainer, self._group
        round_length = trainer.args.steps_per_generation * trainer.num_iterations
        if group.is_alone or trainer.args.gradient_accumulation_steps % round_length == 0:
            return self._buffer
        is_missing, fingerprints = zip(*group.gather((self._buffer is None, fingerprint(self._buffer))), strict=True)
        return None if all(is_missing) else group.unify(self._buffer, fingerprints, is_missing.index(False))[0]

    def _generate(self, generate: Callable[..., Any], prompts: list[Any], images: Any, fields: Any, *rest: Any) -> Any:
        """Generate this worker's share, and return all completions. Groups stay whole if each worker can have one."""
        trainer, group = self._trainer, self._group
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
        ordered, extras = [completions[index] for index in range(len(prompts))], max(results, key=len)[1:]
        return (ordered, *extras) if extras else ordered

    def _score(self, score: Callable[..., torch.Tensor], *arguments: Any, **keywords: Any) -> torch.Tensor:
        """Return the first worker's rewards, because a reward function need not be deterministic."""
        rewards = score(*arguments, **keywords)
        return rewards.new_tensor(self._group.gather(rewards.tolist() if self._group.kit.rank == 0 else [])[0])
