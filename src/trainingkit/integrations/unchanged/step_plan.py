"""Divide the micro-batches of a Trainer's step among the workers, and cut a worker's share to fit into its memory."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from trainingkit.core.errors import OutOfMemory
from trainingkit.integrations.unchanged.batches import MicroBatch, fingerprint
from trainingkit.integrations.unchanged.rollouts import is_online
from trainingkit.integrations.unchanged.samples import WHOLE, Part, Samples, read_samples
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.splitting import Splitter
from trainingkit.integrations.unchanged.worker_group import Pace, WorkerGroup
from trainingkit.trainer.memory.fitting import Regrowth

BATCHES_DIFFER = (
    "Warning: the workers have read different batches, so the first one sends its own, which takes time. "
    "Give every host the same data, and every random generator a seed."
)


class StepPlan(NamedTuple):
    """A step's micro-batches, and this worker's parts of them.

    Attributes:
        is_sequential: Whether the first worker computes all of them, whole and in order.
        is_guarded: Whether user code takes part, so that the workers must verify the step together.
    """

    micro_batches: list[Samples]
    parts: list[Part]
    is_sequential: bool
    is_guarded: bool


class _Decision(NamedTuple):
    """What the first worker has found out about a step. `Splitter` describes the fields."""

    rules: list[str]
    obstacle: str
    dependency: str
    is_guarded: bool


class StepPlanner:
    """Plans the steps of one worker.

    Attributes:
        pace: This worker's speed in training passes.
        rotation: How often the shares of the current step have moved on to the next worker.
    """

    def __init__(self, script_pass: ScriptPass, splitter: Splitter, group: WorkerGroup) -> None:
        self.pace = Pace()
        self.rotation = 0
        self._trainer = script_pass.trainer
        self._code = script_pass.code
        self._splitter = splitter
        self._group = group
        self._kit = group.kit
        self._max_tokens = math.inf
        self._regrowth = Regrowth()
        self._dealt_attempt: object = None
        self._shares: list[list[int]] = []

    def agree(self, batches: list[MicroBatch], message: Any, *, warns: bool = True) -> tuple[list[MicroBatch], Any]:
        """Return the first worker's micro-batches, and every worker's `message`."""
        if self._group.is_alone:
            return batches, [message]
        own = [[dict(inputs) if isinstance(inputs, Mapping) else inputs, *rest] for inputs, *rest in batches]
        fingerprints, messages = zip(*self._group.gather((fingerprint(own), message)), strict=True)
        agreed, differed = self._group.unify(own, fingerprints)
        if differed and warns:
            self._group.notify_once(BATCHES_DIFFER)
        if agreed is own:
            return batches, messages
        return [MicroBatch(*each) for each in agreed], messages

    def deal(self, micro_batches: list[Samples]) -> StepPlan:
        """Divide the step by the workers' speeds. All workers call it, and the first decides what may be split."""
        everything = [Part(number, range(each.size), WHOLE) for number, each in enumerate(micro_batches)]
        if self._group.is_alone:
            is_sequential = bool(self._splitter.dependency)
            return StepPlan(micro_batches, everything, is_sequential, self._code.takes_part)
        is_first = self._kit.rank == 0
        batches = [each.batch for each in micro_batches]
        pace = self.pace.report()
        code_checksum, _ = fingerprint(list(self._code.places.items()))
        own_decision = list(self._decide(micro_batches)) if is_first else None
        message = (pace, code_checksum, own_decision)
        agreed, messages = self.agree(batches, message, warns=not is_online(self._trainer))
        paces, code_checksums, decisions = zip(*messages, strict=True)
        decision = _Decision(*decisions[0])
        if len(set(code_checksums)) > 1:  # For example, a callback has registered a hook before a worker joined.
            decision = decision._replace(dependency="the workers' models have different hooks or patches")
        if agreed is not batches:
            micro_batches = read_samples(self._trainer, agreed)
        if decision.dependency:
            self._group.notify_once(f"Warning: the first worker computes alone, because {decision.dependency}.")
            parts = everything if is_first else []
            return StepPlan(micro_batches, parts, is_sequential=True, is_guarded=decision.is_guarded)
        if decision.obstacle:
            self._group.notify_once(
                f"Micro-batches stay whole, because {decision.obstacle}. Only as many workers can compute as there are "
                f"gradient_accumulation_steps ({self._trainer.args.gradient_accumulation_steps})."
            )
        parts = self._own_parts(micro_batches, decision.rules, paces)
        return StepPlan(micro_batches, parts, is_sequential=False, is_guarded=decision.is_guarded)

    def fit(self, plan: StepPlan) -> list[Part]:
        """Return this worker's parts, cut further if passes have recently run out of memory."""
        if self._regrowth.is_due(self._kit.step_number):
            self._max_tokens = math.inf
        return [piece for part in plan.parts for piece in self._cut(plan.micro_batches[part.number], part)]

    def shrink(self, samples: Samples, part: Part, failure: str) -> None:
        """Halve the passes, after the one over `part` has run out of memory.

        Raises:
            OutOfMemory: If that part cannot be split.
        """
        size = len(part.indices)
        if not self._kit.config.script.split_on_oom:
            reason = "script.split_on_oom is off"
        elif size <= 1:
            reason = "this pass has only one row or sample"
        elif size * samples.width > self._max_tokens:
            reason = self._splitter.dependency or self._splitter.obstacle or "the loss could not be checked"
        else:
            half = math.ceil(size / 2)
            self._max_tokens = half * samples.width
            self._regrowth.record_failure(self._kit.step_number)
            self._group.notify_once(f"A pass over {size} samples ran out of memory. Trying {half} at a time.")
            return
        raise OutOfMemory(
            f"A step ran out of memory. Micro-batches cannot be split further, because {reason}.",
            found=failure,
            next_step="Lower per_device_train_batch_size or the length of the samples, or use gradient checkpointing.",
        )

    def _decide(self, micro_batches: list[Samples]) -> _Decision:
        splitter = self._splitter
        splitter.check_repeatable(micro_batches[0])
        rules = [splitter.rule(each) for each in micro_batches]
        obstacle = splitter.obstacle
        # Later, a single row may just be the end of an epoch.
        is_first_step = self._dealt_attempt is None
        if is_first_step and micro_batches[0].size == 1 and self._trainer.args.train_batch_size > 1:
            obstacle = obstacle or "they do not have one row per sample"
        return _Decision(rules, obstacle, splitter.dependency, self._code.takes_part)

    def _own_parts(self, micro_batches: list[Samples], rules: list[str], paces: Sequence[Any]) -> list[Part]:
        units: list[Part] = []
        for number, (samples, rule) in enumerate(zip(micro_batches, rules, strict=True)):
            if rule == WHOLE:
                units.append(Part(number, range(samples.size), rule))
            else:
                units += [Part(number, [index], rule) for index in range(samples.size)]
        costs = [micro_batches[unit.number].cost(unit.indices) for unit in units]
        own: dict[int, list[int]] = {}
        if self._splitter.has_batch_norm and self._kit.rank == 0:
            # Its running statistics must see every micro-batch, in order.
            own = {number: [] for number in range(len(micro_batches))}
        for index in self._deal_or_rotate(costs, paces)[self._kit.rank]:
            own.setdefault(units[index].number, []).extend(units[index].indices)
        return [Part(number, indices, rules[number]) for number, indices in own.items()]

    def _deal_or_rotate(self, costs: Sequence[float], paces: Sequence[Any]) -> list[list[int]]:
        """Return each worker's share. If the same workers repeat a suspect step, each takes its neighbor's share."""
        membership = self._kit.session.membership
        roster = membership and membership.roster
        attempt = (roster, self._kit.step_number, len(costs))
        if attempt == self._dealt_attempt:
            self._shares = self._shares[1:] + self._shares[:1]
            self.rotation += 1
        else:
            self._shares = self._group.deal(costs, paces)
            self.rotation = 0
        self._dealt_attempt = attempt
        return self._shares

    def _cut(self, samples: Samples, part: Part) -> list[Part]:
        if len(part.indices) * samples.width <= self._max_tokens:
            return [part]
        rule = self._splitter.rule(samples) if part.rule == WHOLE else part.rule
        size = samples.size if rule == WHOLE else max(1, int(self._max_tokens // samples.width))
        return [Part(part.number, part.indices[at : at + size], rule) for at in range(0, len(part.indices), size)]
