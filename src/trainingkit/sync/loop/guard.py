"""The guard that stands between user code and the weights during local steps.

A rank trains its own weights. Sync rounds merge all ranks' progress into the shared weights, which are equal everywhere
but a few steps old. The guard decides which of the two the model holds, and so gives four guarantees:

1. What user code writes wins. A write is adopted before any merge can overwrite it.
2. A checkpoint reproduces the evaluation of the same step, because both get the same weights.
3. Ranks agree where they would under DDP, for the same reason.
4. Streaming ends when the ranks pull apart, or when the loop has another trait that rules it out.

If hooks detect a script's steps, any of them may be the last. Its evaluations and checkpoints therefore get the shared
weights plus the latest steps (`sync.loop.latest`). A loop that reports its steps merges before it ends, so
only user code that evaluates or saves before that needs them.

The guard runs no collective between replicas. Its driver exchanges `traits` and `written` (`sync.loop.agreement`).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.modules import buffer_table
from trainingkit.compat.tensors import local_tensor, preserved_versions, version
from trainingkit.core.errors import PeerLost
from trainingkit.device import HostCopy
from trainingkit.sync.alignment import persistent_buffers
from trainingkit.sync.hooks import ModuleHook, weak_hook
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.fragment import named_parameters
from trainingkit.sync.local_steps.merge_optimizers import optimizer_parameters
from trainingkit.sync.loop.latest import LatestWeights
from trainingkit.sync.loop.loan import ReadTrap, WeightLoan, WriteExtent
from trainingkit.sync.loop.traits import Trait, copies_weights, share_memory
from trainingkit.sync.loop.writes import StepSizes, Summarizer, Summary, TensorSummary, find_reinitialized
from trainingkit.sync.loop_contract import LoopContract, WriteRule
from trainingkit.sync.modes.hidden import BATCH_NORMS
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.replica import SINGLE_RANK, Replica
from trainingkit.sync.script.steps import ScriptModel

WATCHED_STEPS = 3
"""The number of steps that show a loop's habits. Under `launch`, they are synchronous."""
MIN_WRITE_INTERVAL = 100
"""Writes to the weights that are fewer steps apart are part of training. Each may cost an uncompressed exchange."""
REPLACED_FACTOR = 10.0
"""Under `WriteRule.LARGE_CHANGES`, a write replaces a parameter if it is this many times its largest optimizer step."""
ROLLBACK_FACTOR = 0.5
"""The same for a write to the whole model, which may undo a single large step."""
HABIT_INTERVAL = 10
"""Writes to the whole model that recur within this many steps, such as manual weight decay, are no rollbacks."""


@dataclass
class _Baseline:
    """The model as TrainingKit last left it.

    Args:
        loan: Holds this rank's own weights, if the model has the shared ones.
        loads: The number of calls of `load_state_dict` since.
        reloaded: The parameters that were saved and then loaded. One rank's own values may equal the saved ones.
    """

    summary: Summary
    step: int
    loan: WeightLoan | None = None
    loads: int = 0
    reloaded: set[str] = field(default_factory=set)

    @cached_property
    def by_name(self) -> dict[str, TensorSummary]:
        return self.summary.split()


@dataclass
class _WriteHistory:
    """What the guard remembers in order to interpret the next write.

    Args:
        step, whole_model_step: The step of the latest write, and of the latest one to all trained parameters.
        digest: A digest of the weights before the writes in `LoopGuard.written`.
        lent, lent_step: The summary's values in the latest loan, and its step.
        lent_earlier: Those of the latest loan in an earlier step.
        step_sizes: Exists after the first optimizer step under `WriteRule.LARGE_CHANGES`.
    """

    step: float = -math.inf
    whole_model_step: int = 0
    digest: str = ""
    lent: HostCopy | None = None
    lent_step: int = -1
    lent_earlier: HostCopy | None = None
    step_sizes: StepSizes | None = None


class _SavedValue(NamedTuple):
    """A copy that a `state_dict()` holds in place of a parameter, and its version when the guard last saw it."""

    values: Tensor
    version: int


class LoopGuard:
    """Guards one model on this rank.

    Args:
        optimizers: The model's optimizers. A driver may keep this list current.

    Attributes:
        local: The local mode while it is active.
        latest: If a driver sets it, it adds the latest steps to the weights of `showing` and `find_saved_value`.
        parameters: The synchronized parameters by name, once local steps or `watch` have named them.
        traits: What this rank has found.
        agreed_traits: What all ranks know that any of them has found.
        written: The names of the parameters and masks that user code has written, until the ranks have aligned them.
        writes: The number of writes so far.
        last_write: What the latest `reclaim` has adopted.
        steps: The number of steps so far.
    """

    def __init__(
        self,
        model: ScriptModel,
        optimizers: Sequence[Optimizer],
        contract: LoopContract,
        replica: Replica = SINGLE_RANK,
    ) -> None:
        self.replica = replica
        self.model = model
        self.optimizers = optimizers
        self.contract = contract
        self.local: LocalMode | None = None
        self.parameters: dict[str, nn.Parameter] = {}
        self.traits: set[Trait] = set()
        self.agreed_traits: set[Trait] = set()
        self.written: set[str] = set()
        self.writes = 0
        self.last_write = WriteExtent.NONE
        self.steps = 0
        self._watched: _WatchedTensors | None = None
        self._summarizer = Summarizer()
        self._baseline: _Baseline | None = None
        self._history = _WriteHistory()
        self._deferred: set[str] = set()
        self.latest: LatestWeights | None = None
        self._places: dict[str, list[tuple[ModelBucket, str]]] = {}  # The slices of each parameter.
        self._saved: dict[str, _SavedValue] = {}
        self._followed_step = 0
        self._trap = ReadTrap(weak_hook(self.lend))
        self._is_offered = False  # The trap stands in for a loan.
        self._load_hook: RemovableHandle | None = None
        self._has_finished = False  # The next `lend` adds the latest steps.
        self._is_pinned = False  # A context has chosen the model's weights, and nothing inside it swaps them.

    def follow(self, local: LocalMode | None) -> None:
        """Note that local steps have started, changed, loaded a state or ended. The model must hold its own weights."""
        self.local = local
        self._saved = {}
        self._places = {}
        self._followed_step = self.steps
        if self.latest is not None:
            self.latest.restart()
        if local is None:
            return
        for bucket in local.schedule.buckets:
            for key, piece in bucket.slices.items():
                self._places.setdefault(piece.name, []).append((bucket, key))
        named = named_parameters(local.fragments)
        if named.keys() != self.parameters.keys():
            self.watch(named)

    def watch(self, parameters: Mapping[str, nn.Parameter]) -> None:
        """Detect writes to these parameters from the next `record_weights` or `lend` on, in any mode."""
        self.parameters = dict(parameters)
        # A loop that reports its steps also aligns its buffers.
        watches_buffers = not (self.contract.reports_steps or self.model.is_sharded)
        self._watched = _WatchedTensors(self.model.module if watches_buffers else nn.Module(), self.parameters)
        self._baseline = None
        self._history = _WriteHistory()
        if self._load_hook is None and self.contract.runs_user_code:
            hook = ModuleHook(weak_hook(self._on_load))
            self._load_hook = self.model.module.register_load_state_dict_post_hook(hook)

    def close(self) -> None:
        """Remove the hooks. The model keeps the weights that it has, or that it was offered."""
        self._accept_offer()
        if self._load_hook is not None:
            self._load_hook.remove()
            self._load_hook = None

    # Which weights the model holds

    @property
    def is_lent(self) -> bool:
        """Whether user code sees the shared weights until the next `reclaim`."""
        return self._is_offered or (self._baseline is not None and self._baseline.loan is not None)

    @property
    def takes_local_steps(self) -> bool:
        """Whether this rank's own weights can differ from the shared ones."""
        return self.local is not None and not self.local.detached

    @cpu_default_device()
    def lend(self, *, is_checked: bool = False) -> None:
        """Give the model the shared weights until `reclaim`. Outside local steps, it has them already.

        Args:
            is_checked: Whether no user code has run since the guard last looked for writes.
        """
        self._disarm()
        if self._is_pinned or not self.takes_local_steps or self.is_reshaped:
            return
        if not self.is_lent:
            self._lend_shared(is_checked=is_checked)
        if self._has_finished:
            self._has_finished = False
            self._lend_latest()

    def finish(self) -> None:
        """Note that all ranks have taken their last step. Every read then gets the latest weights, until `reclaim`.

        They are fetched only if user code reads a parameter, for example to merge an adapter into its base.
        """
        self.lend()
        if self.is_lent:
            self._has_finished = True
            self._trap.arm(self.parameters.values())

    def _lend_latest(self) -> None:
        baseline = self._baseline
        assert baseline is not None
        if not self.find_written() and (progress := self.find_progress()):
            self._start_loan(self.parameters, progress)
            self._baseline = _Baseline(self._summarize(), self.steps, baseline.loan, baseline.loads)

    def _lend_shared(self, *, is_checked: bool) -> None:
        if not is_checked:
            self.check_writes()
        loan = self._start_loan(self.parameters)
        self._baseline = _Baseline(self._summarize(), self.steps, loan)
        history = self._history
        if history.lent_step != self.steps:
            history.lent_earlier = history.lent
        history.lent = HostCopy(self._baseline.summary.values)
        history.lent_step = self.steps

    @cpu_default_device()
    def offer(self, *, is_checked: bool = False) -> None:
        """Do the same as `lend`, but put off the swap until user code touches a parameter.

        If user code could reach the values unnoticed, for example through a view that it has kept, they are lent now.
        """
        if self.is_lent or self._is_pinned or not self.takes_local_steps:
            return
        self._disarm()
        if self.model.is_sharded or not self._trap.sees_all_reads(self.parameters.values()):
            self.lend(is_checked=is_checked)
            return
        if is_checked:
            self.record_weights()
        self.last_write = WriteExtent.NONE
        self._trap.arm(self.parameters.values())
        self._is_offered = True

    def lend_between_steps(self, *, is_checked: bool = False) -> None:
        """Call `lend`, or `offer` if the swap would cross the bus in every step."""
        if self.local is not None and self.local.is_offloaded:
            self.offer(is_checked=is_checked)
        else:
            self.lend(is_checked=is_checked)

    def lend_on_read(self) -> None:
        """Call `lend` only if user code reads a parameter before the next `reclaim`."""
        if not (self.is_lent or self._is_pinned):
            self._trap.arm(self.parameters.values())

    @property
    def awaits_read(self) -> bool:
        """Whether `lend_on_read` has been called, and nothing has read a parameter since."""
        return self._trap.is_armed

    def reclaim(self) -> None:
        """Give the model this rank's own weights, with whatever user code has written over the shared ones."""
        self._has_finished = False
        if self.is_lent:
            self.check_writes()
        self._disarm()
        if self.latest is not None:  # Training needs the memory of these copies.
            self._write_through(self._saved)
            self._saved = {}
            self.latest.release()

    @contextlib.contextmanager
    def lending(self) -> Iterator[None]:
        """Let user code read and write the shared weights in this context."""
        was_lent = self.is_lent
        self.offer()
        try:
            yield
        finally:
            if not was_lent:
                self.reclaim()

    @contextlib.contextmanager
    def showing(self, names: Collection[str] | None = None) -> Iterator[None]:
        """Let user code read the shared or latest values of these parameters, or of all, in this context."""
        self._accept_offer()
        if self._is_pinned or not self.takes_local_steps:
            yield
            return
        with contextlib.ExitStack() as undo:
            if names is None and self.contract.reports_steps and self.latest and self.local:
                # A snapshot holds the shared weights, and must reproduce the trainer's own evaluations.
                self.latest.decide(self.local, is_used=self.latest.is_used(self.local))
            shown = self.parameters if names is None else {name: self.parameters[name] for name in names}
            progress = self.find_progress() if shown else {}
            if progress and self.is_lent and names is None:
                # User code may have loaded other weights in order to evaluate them, such as a moving average.
                written = self.find_written()
                shown = {name: parameter for name, parameter in shown.items() if name not in written}
            if progress or not self.is_lent:
                undo.callback(self._end_loan, self._start_loan(shown, progress))
            with self._pinned():
                yield

    @cpu_default_device()
    def find_progress(self, *, is_save: bool = False) -> Mapping[ModelBucket, Tensor]:
        """Return what the latest weights add to the shared ones. See `LatestWeights.find_progress`."""
        local = self.local
        if self.latest is None or local is None or not local.has_unmerged_steps or self.is_reshaped:
            return {}
        if Trait.PULLED_APART in self.agreed_traits:  # One rank's progress then leads away from the others' data.
            return {}
        with torch.inference_mode(False):  # A later write may zero a part of the result.
            return self.latest.find_progress(local, self._read_own, is_save=is_save)

    @cpu_default_device()
    def find_saved_value(self, name: str, held: Tensor) -> Tensor:
        """Return the value of a parameter for a checkpoint, given the one in the model. Tied names get one tensor."""
        if self.local is None or not self.local.has_unmerged_steps or self.is_reshaped or self.is_written(name):
            return held
        if self.contract.shares_between_steps and not (self.is_lent and self.find_progress(is_save=True)):
            return held  # It is the shared value, or the one that a running pass uses.
        if name not in self._saved:
            with torch.inference_mode(False):  # Other tensors have no version.
                values = self._copy_latest(name, like=held)
            self._saved[name] = _SavedValue(values, version(values))
        return self._saved[name].values

    def _copy_latest(self, name: str, like: Tensor) -> Tensor:
        progress = self.find_progress(is_save=True)
        values = torch.empty_like(like, memory_format=torch.contiguous_format)
        for bucket, key in self._places[name]:
            latest = bucket.global_weights[bucket.spans[key]]
            if progress:
                latest = latest + progress[bucket][bucket.spans[key]]
            local_tensor(values).view(-1)[bucket.slices[key].span].copy_(latest)
        return values

    def _read_own(self) -> dict[str, Tensor]:
        written = self.find_written()
        loan = self._baseline and self._baseline.loan
        return {name: own for name, own in (loan.own if loan else self.parameters).items() if name not in written}

    @contextlib.contextmanager
    def merging(self, *, is_checked: bool = False, lends: bool = False) -> Iterator[None]:
        """Let the synchronizer read and change this rank's own weights. Every merge runs in this context.

        Args:
            is_checked: See `lend`.
            lends: Lend the new shared weights afterwards, even if the model did not hold the old ones.
        """
        if self._is_pinned:
            yield
            return
        was_lent = self.is_lent
        was_recorded = self._baseline is not None
        if was_lent or not is_checked:
            self.check_writes()
        self.adopt_deferred_writes()
        self._saved = {}
        with self._pinned(), self._preserving_graphs():
            yield
        if self.local is not None and self.local.is_pulled_apart:
            self.traits.add(Trait.PULLED_APART)
        if (was_lent or lends) and self.takes_local_steps:
            self.lend_between_steps(is_checked=True)
        elif was_recorded or self.takes_local_steps:
            self.record_weights()

    # Steps

    def count_step(self) -> None:
        """Count a step. In the first ones, look for optimizers that would undo every merge."""
        self.steps += 1
        if self.steps <= WATCHED_STEPS:
            self.inspect_optimizers()

    def inspect_optimizers(self) -> None:
        """Add a trait if an optimizer keeps its own copy of the weights. The model must hold its own weights."""
        if self.contract.runs_user_code and any(map(copies_weights, self.optimizers)):
            self.traits.add(Trait.OPAQUE_STATE)

    @cpu_default_device()
    def record_update(self) -> None:
        """Take the changes since the latest check as an optimizer's step."""
        before = self._baseline
        self.record_weights()
        if before is None or self._baseline is None or self.contract.write_rule is not WriteRule.LARGE_CHANGES:
            return
        history = self._history
        if history.step_sizes is None or not history.step_sizes.fits(before.summary):
            history.step_sizes = StepSizes(before.summary)
        if history.step_sizes.fits(self._baseline.summary):
            history.step_sizes.add_step(before.summary, self._baseline.summary)

    # Writes

    @property
    def is_reshaped(self) -> bool:
        """Whether user code has resized a parameter, for example an embedding, so that no sync round fits it."""
        return self._watched is not None and self._watched.is_reshaped

    @cpu_default_device()
    def record_weights(self) -> None:
        """Take this rank's own weights, which the model must hold, as not written by user code."""
        self._baseline = None
        # A loop that reports its steps lends the weights to all user code outside them.
        if self._watched is not None and not self.contract.reports_steps:
            self._baseline = _Baseline(self._summarize(), self.steps)

    @cpu_default_device()
    def find_written(self) -> set[str]:
        """Return the names of the tensors that user code has changed, without adopting them."""
        self._accept_offer()
        return set() if self._baseline is None else self._summarize().find_changed(self._baseline.summary)

    @cpu_default_device()
    def is_written(self, name: str) -> bool:
        """Return whether user code has changed this parameter. The swap of `showing` does not count."""
        if self._baseline is None or self._is_pinned:
            return False
        self._write_through([name])
        current = self._summarizer.summarize_part(self.parameters, name)
        has_moved = self.parameters[name].device != self._baseline.summary.values.device
        return not current.equals(self._baseline.by_name[name], has_moved=has_moved)

    @cpu_default_device()
    def check_writes(self) -> None:
        """Adopt what user code has written, and end any loan. All shards of a replica must call this."""
        self._disarm()
        baseline = self._baseline
        if baseline is None or self._is_pinned:
            return
        current = self._summarize()
        changed = current.find_changed(baseline.summary)
        written = changed & self.parameters.keys()
        if baseline.loan is None:
            written |= baseline.reloaded
        self._saved = {}
        self.last_write = WriteExtent.NONE
        replaced = self.model.union_over_shards(self._choose_replaced(written, baseline, current))
        if baseline.loan is not None:
            self._end_loan(baseline.loan, keeps=replaced)
        if changed or replaced:
            self._note_write(changed | replaced, baseline)
            if self._defers_writes:
                self._deferred |= replaced
            else:
                self._replace(replaced)
        if baseline.loan is None:
            self._baseline = _Baseline(current, self.steps)
        else:
            self.record_weights()

    def adopt_deferred_writes(self) -> None:
        """Adopt the writes that `check_writes` has left in the own weights. All ranks of a replica must call this."""
        if self.local is None or not self._defers_writes:
            return
        if self.replica.on_any_rank(bool(self._deferred)):
            self.local.rest()
            self._replace(self._deferred)
            self._deferred = set()

    @property
    def _defers_writes(self) -> bool:
        """Whether a write may reach only some ranks of a split replica, which must await its rounds together."""
        return self.replica.is_split and self.contract.reports_steps and self.contract.runs_user_code

    def adopt_alone(self, trained: set[nn.Parameter]) -> None:
        """Treat an update that no other rank shares as a write, on top of the weights that user code has seen."""
        names = {name for name, parameter in self.parameters.items() if parameter in trained}
        others = {name: self.parameters[name] for name in self.parameters.keys() - names - self.written}
        if others and (progress := self.find_progress(is_save=True)):
            self._start_loan(others, progress)
            names |= others.keys()
        else:
            self.discard_progress(others)
        self._replace(names)
        self.written |= self.parameters.keys()

    def discard_progress(self, names: Collection[str]) -> None:
        """Reset these parameters to their shared values, and drop their steps in flight."""
        if self.local is None or not names or self.is_reshaped:
            return
        self._start_loan({name: self.parameters[name] for name in names})
        # Unlike written values, these must not be sent to the other ranks.
        marks = [set(fragment.replaced) for fragment in self.local.fragments]
        self._replace(names)
        for fragment, marked in zip(self.local.fragments, marks, strict=True):
            fragment.replaced &= marked

    def find_masks(self) -> dict[str, Tensor]:
        """Return the buffers in the shape of a weight that user code has added, as `torch.nn.utils.prune` does."""
        return {} if self._watched is None else self._watched.find_masks()

    def digest_before_writes(self) -> str:
        """Return a digest of the weights as they were before the writes in `written`."""
        if self.written or self._baseline is None:
            return self._history.digest
        return self._baseline.summary.digest()

    def _choose_replaced(self, written: set[str], baseline: _Baseline, current: Summary) -> set[str]:
        """Return the parameters that lose their unmerged steps, because the values in the model replace them."""
        if not (written or baseline.loads) or not self.takes_local_steps:
            return set()
        rule = self.contract.write_rule
        if rule is WriteRule.LARGE_CHANGES and not baseline.loads:
            return self._find_large_changes(written, baseline.summary, current)
        if baseline.loan is None:
            return written
        if rule is WriteRule.ELEMENTS and not baseline.loads and not self.is_reshaped:
            self.last_write = baseline.loan.adopt_elements()
            return set(self.parameters) if self.last_write is WriteExtent.TENSORS else set()
        return set(self.parameters) if self._is_rollback(written, baseline) else written

    def _is_rollback(self, written: set[str], baseline: _Baseline) -> bool:
        """Return whether user code may have restored the whole model, although some shared weights look unchanged."""
        if written and baseline.loads:
            return True
        merged = self._find_merged(baseline.summary)
        if merged:  # A return to any earlier step undoes the latest merge.
            return merged <= written
        return baseline.loads % 2 == 1  # A second load usually undoes the first.

    def _find_merged(self, lent: Summary) -> set[str]:
        """Return the parameters whose shared values have changed since the loan of an earlier step."""
        copy = self._history.lent_earlier
        if copy is None or len(copy.wait()) != len(lent.values):
            return set()
        earlier = lent._replace(values=copy.wait().to(lent.values.device))
        return lent.find_changed(earlier) & self.parameters.keys()

    def _find_large_changes(self, written: set[str], before: Summary, after: Summary) -> set[str]:
        """Return those of the written parameters whose change does not count as local progress."""
        history = self._history
        sizes = history.step_sizes
        if sizes is None or not (sizes.fits(before) and sizes.fits(after)):
            return written
        # An optimizer that the guard does not know may update the other parameters.
        optimized = {parameter for optimizer in self.optimizers for parameter in optimizer_parameters(optimizer)}
        names = {name for name in written if self.parameters[name] in optimized}
        if names >= sizes.find_stepped() & self.parameters.keys():
            is_habit = self.steps - history.whole_model_step <= HABIT_INTERVAL
            history.whole_model_step = self.steps
            if not is_habit and names & sizes.find_moved(before, after, ROLLBACK_FACTOR):
                return names
        large = sizes.find_moved(before, after, REPLACED_FACTOR)
        if self.steps - history.step > HABIT_INTERVAL:
            # The ranks' steps differ in size, so by those alone, only some ranks might replace a new head.
            large |= find_reinitialized(before, after)
        return names & large

    def _note_write(self, changed: set[str], baseline: _Baseline) -> None:
        names = changed & {*self.parameters, *self.find_masks()}
        if changed - names:
            self.traits.add(Trait.STATEFUL_BUFFERS)
        if not names:
            return
        history = self._history
        if 0 < self.steps - history.step < MIN_WRITE_INTERVAL or share_memory(self.parameters.values()):
            self.traits.add(Trait.WRITES_WEIGHTS)
        history.step = self.steps
        self.writes += 1
        if not self.written:
            history.digest = baseline.summary.digest()
        self.written |= names

    def _replace(self, names: Collection[str]) -> None:
        """Make the values in the model the shared ones. `Rounds.align` later gives them to the other ranks."""
        if self.local is None or not names or self.is_reshaped:
            return
        self.last_write = WriteExtent.TENSORS
        if self.latest is not None:
            self.latest.forget(self.local, names)
        with contextlib.suppress(PeerLost):  # The next step reports it.
            self.local.rest()
        for fragment in self.local.fragments:
            fragment.adopt_replaced(names)

    def _disarm(self) -> None:
        self._trap.disarm()
        self._is_offered = False

    def _accept_offer(self) -> None:
        """Stop watching for reads. Weights that were offered must then be in the model."""
        if self._is_offered:
            self.lend()
        self._disarm()

    def _on_load(self, *_: object) -> None:
        if self._baseline is not None:
            self._baseline.loads += 1
            if self.steps != self._followed_step:  # Otherwise the script resumes, and keeps its restored own weights.
                self._baseline.reloaded.update(self._saved)
        self._saved = {}  # A distributed checkpoint is read into them first, which is no further write.

    def _summarize(self) -> Summary:
        assert self._watched is not None
        self.model.before_read()
        self._write_through(self._saved)
        return self._summarizer.summarize(self._watched.read())

    def _write_through(self, names: Collection[str]) -> None:
        """Copy what user code has written into a `state_dict()` to the model, whose memory it shares under DDP."""
        for name in names:
            saved = self._saved.get(name)
            if saved is not None and version(saved.values) != saved.version:
                self.parameters[name].detach().copy_(local_tensor(saved.values))
                self._saved[name] = _SavedValue(saved.values, version(saved.values))

    @cpu_default_device()
    def _start_loan(
        self, parameters: Mapping[str, nn.Parameter], progress: Mapping[ModelBucket, Tensor] | None = None
    ) -> WeightLoan:
        assert self.local is not None
        self.model.before_read()
        with self._preserving_graphs():
            loan = WeightLoan(self.local, parameters, progress or {})
        self._after_write()
        return loan

    def _end_loan(self, loan: WeightLoan, *, keeps: Collection[str] = ()) -> None:
        self.model.before_read()
        with self._preserving_graphs():
            loan.end(keeps=keeps)
        self._after_write()

    def _after_write(self) -> None:
        self.model.after_write()
        self.replica.after_write()

    def _preserving_graphs(self) -> AbstractContextManager[None]:
        """Return a context for writes. If hooks detect the steps, a graph may still await its backward pass."""
        return preserved_versions([] if self.contract.reports_steps else list(self.parameters.values()))

    @contextlib.contextmanager
    def _pinned(self) -> Iterator[None]:
        self._is_pinned = True
        try:
            yield
        finally:
            self._is_pinned = False


class _WatchedTensors:
    """The parameters of a model, and those of its buffers that training must not change."""

    def __init__(self, model: nn.Module, parameters: Mapping[str, nn.Parameter]) -> None:
        self._model = model
        self._parameters = parameters
        self._shapes = [parameter.shape for parameter in parameters.values()]
        self._tables = [buffer_table(module) for module in model.modules()]
        self._buffer_count = sum(map(len, self._tables))
        self._buffers = self._list_buffers()
        self._initial_buffers = set(self._buffers)

    @property
    def is_reshaped(self) -> bool:
        return self._shapes != [parameter.shape for parameter in self._parameters.values()]

    def read(self) -> dict[str, Tensor]:
        count = sum(map(len, self._tables))
        if count != self._buffer_count:
            self._buffer_count = count
            self._buffers = self._list_buffers()
        buffers = {name: buffer_table(module).get(key) for name, (module, key) in self._buffers.items()}
        dense = {name: buffer for name, buffer in buffers.items() if buffer is not None and not buffer.is_sparse}
        return {**self._parameters, **dense}

    def find_masks(self) -> dict[str, Tensor]:
        tensors = self.read()
        added = sorted(tensors.keys() - self._parameters.keys() - self._initial_buffers)
        return {name: tensors[name] for name in added if tensors[name].shape in self._shapes}

    def _list_buffers(self) -> dict[str, tuple[nn.Module, str]]:
        """Return the module and the key of each buffer, because a module may replace the tensor."""
        places = {}
        for name in persistent_buffers(self._model):
            prefix, _, key = name.rpartition(".")
            module = self._model.get_submodule(prefix)
            if not isinstance(module, BATCH_NORMS):
                places[name] = module, key
        return places
