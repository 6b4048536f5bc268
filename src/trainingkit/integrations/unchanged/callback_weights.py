"""Show a script's callbacks the weights that all workers share, although local or hidden steps compute with others.

Between two merges, the shared weights lack the latest steps. The workers therefore merge before the callbacks of a step
that is scheduled to evaluate or save, so that what a callback writes there is exactly what is evaluated or saved.

The guard adopts what a callback writes, and `trainer/state/guard_driver.py` acts on it. A `WriteReport` in the step's
message adds two things. The step after a write merges, so that a write that recurs discards no further steps. Under a
named codec, pruning the same weights on all workers does not count as a write, and so waits for nothing.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat.trainer import replaced
from trainingkit.core.errors import PeerLost
from trainingkit.integrations.unchanged.user_code import is_library_code, package_of
from trainingkit.integrations.unchanged.user_state import WEIGHT_NAMES, find_used_names
from trainingkit.integrations.unchanged.worker_group import WorkerGroup
from trainingkit.sync.alignment import align_tensors
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.loop.loan import WriteExtent
from trainingkit.sync.loop.traits import Trait
from trainingkit.sync.parameters import trainable_by_name, trainable_parameters

BEFORE_UPDATE = "on_pre_optimizer_step"
AFTER_UPDATE = "on_optimizer_step"
STEP_EVENTS = ("on_step_begin", AFTER_UPDATE, "on_step_end")
PASS_EVENTS = ("on_substep_end", "on_prediction_step")
"""These see the weights of the pass that they belong to."""
MERGE_HORIZON = 5
"""How many steps ahead a merge is announced at least. It exceeds every lag to which "auto" may switch."""

OWN_GRADIENTS = (
    f"Note: with this sync.codec, `{BEFORE_UPDATE}` sees each worker's own gradient, and not the mean. "
    "A callback that needs the mean requires sync.codec = 'auto+synchronous'."
)
LAGGING_WEIGHTS = (
    "Note: the script's callbacks see the weights that all workers share. With this sync.codec, those lack the latest "
    "steps, except when the model is evaluated or saved, and at the end."
)


class WriteReport(NamedTuple):
    """What one worker's callbacks have written since its previous report, and what it has concluded from earlier ones.

    Attributes:
        write: The largest `WriteExtent`.
        digest: A digest of the written weights, or "".
        is_frequent: Whether its guard has found that the writes rule out local steps.
        may_differ: Whether its writes have differed from the others', or may depend on its own gradients.
    """

    write: int
    digest: str
    is_frequent: bool
    may_differ: bool


class CallbackWeights:
    """Wraps the events of one Trainer's callbacks.

    Attributes:
        follows_first_worker: Whether writes may differ between workers, which have seen their own gradients.
    """

    def __init__(self, trainer: Any, group: WorkerGroup) -> None:
        self._trainer = trainer
        self._group = group
        self._kit = group.kit
        self._is_in_event = False
        self._write = WriteExtent.NONE
        self._digest = ""
        self.follows_first_worker = False

    @contextlib.contextmanager
    def wrapping_events(self) -> Iterator[None]:
        """Wrap each event's method. A wrapper of `call_event` would be lost when `Savings` removes its earlier one."""
        handler = self._trainer.callback_handler
        with contextlib.ExitStack() as undo:
            for event in dir(handler):
                if event.startswith("on_") and event not in PASS_EVENTS:
                    undo.enter_context(replaced(handler, event, partial(self._fire, event, getattr(handler, event))))
            yield

    def _fire(self, event: str, call: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        # With an outer optimizer, even a single worker takes local steps.
        has_one_model = self._group.is_synchronous and not self._kit.loop.runtime.sync.local_steps
        if has_one_model or self._is_in_event or not self.listeners(event):
            return call(*arguments, **keywords)
        self._finish_hidden_update(event)
        self._is_in_event = True
        try:
            with self._own_gradients() if event == BEFORE_UPDATE else self._shared_weights(event):
                return call(*arguments, **keywords)
        finally:
            self._is_in_event = False

    def listeners(self, event: str) -> list[Any]:
        """Return the callbacks' methods for an event that may use the weights: the script's own, and those of TRL."""
        callbacks = self._trainer.callback_handler.callbacks
        methods = [getattr(callback, event) for callback in callbacks if hasattr(callback, event)]
        return [method for method in methods if not is_library_code(method) or package_of(method) == "trl"]

    def list_merges(self, steps_left_in_epoch: int) -> list[int]:
        """Return those of the next steps whose callbacks need up-to-date weights. A message may be read late."""
        from transformers import DefaultFlowCallback, TrainerControl

        if self._group.is_synchronous:
            return []
        has_step_listeners = bool(self.listeners(AFTER_UPDATE) or self.listeners("on_step_end"))
        flow = DefaultFlowCallback()
        state = copy.copy(self._trainer.state)
        steps = []
        for distance in range(1, max(MERGE_HORIZON, self._group.lag + 1) + 1):
            state.global_step += 1
            control = TrainerControl()
            flow.on_step_end(self._trainer.args, state, control)
            if distance == steps_left_in_epoch:
                flow.on_epoch_end(self._trainer.args, state, control)
            is_scheduled = has_step_listeners and (control.should_evaluate or control.should_save)
            if is_scheduled or (distance == steps_left_in_epoch and self.listeners("on_epoch_end")):
                steps.append(state.global_step)
        return steps

    def restart(self) -> None:
        """Suspend what only the previous workers have agreed on, until a report has told the new ones."""
        self.follows_first_worker = False

    def take_report(self) -> WriteReport:
        """Return this worker's part of a step's message."""
        sees_gradients = bool(self.listeners(BEFORE_UPDATE) or self.listeners(AFTER_UPDATE))
        may_differ = self.follows_first_worker or sees_gradients
        loop = self._kit.loop
        traits = set(loop.state.obstacles)
        if loop.runtime.weights.guard is not None:
            traits |= loop.runtime.weights.guard.traits
        report = WriteReport(int(self._write), self._digest, Trait.WRITES_WEIGHTS in traits, may_differ)
        self._write = WriteExtent.NONE
        self._digest = ""
        return report

    def needs_merge(self, report: WriteReport) -> bool:
        """Return whether a report alone shows that the next step must wait for its exchange."""
        return report.is_frequent or report.write > self._tolerated_write

    @property
    def _tolerated_write(self) -> WriteExtent:
        is_named = self._kit.loop.runtime.sync.policy is None
        return WriteExtent.ZEROS if is_named else WriteExtent.NONE

    def review(self, reports: Sequence[WriteReport]) -> None:
        """Act on the reports of all workers. All of them call this, and nothing is sent."""
        have_differed = len({report.digest for report in reports}) > 1
        if not (have_differed or any(report.is_frequent for report in reports)):
            return
        self._kit.loop.state.obstacles.add(Trait.WRITES_WEIGHTS)
        self.follows_first_worker |= have_differed or any(report.may_differ for report in reports)

    @cpu_default_device()
    def copy_first_worker(self) -> None:
        """Give all workers the weights that the first one's callbacks have left. All workers call it."""
        group = self._kit.session.control_group
        if group is None or self._group.is_alone:
            return
        self._kit.loop.runtime.settle(is_final=False)
        with detect_lost_peers():
            differing = align_tensors(trainable_by_name(self._kit.local_model), group)
        guard = self._kit.loop.runtime.weights.guard
        if differing and guard is not None and guard.local is not None:
            guard.local.schedule.copy_local_to_global()

    @cpu_default_device()
    def _record_write(self) -> None:
        guard = self._kit.loop.runtime.weights.guard
        if guard is None or guard.local is None or guard.last_write is WriteExtent.NONE:
            return
        self._write = max(self._write, guard.last_write)
        self._digest = combined_digest(tensor_digest(bucket.global_weights) for bucket in guard.local.schedule.buckets)
        if self._write <= self._tolerated_write:  # `review` compares the digests, without a wait.
            guard.written.clear()
            guard.traits.discard(Trait.WRITES_WEIGHTS)

    def _finish_hidden_update(self, event: str) -> None:
        """Apply the pending update if callbacks use the weights, and another worker may have applied it early.

        A worker does that between two steps, when it serves a download.
        """
        sync = self._kit.loop.runtime.sync
        if sync.hidden is None:
            return
        exchanges_every_step = sync.hidden.prefix.steps == 1
        if exchanges_every_step and event not in ("on_step_begin", BEFORE_UPDATE):
            return
        if WEIGHT_NAMES.isdisjoint(find_used_names(self._trainer, self.listeners(event))):
            return
        if not (exchanges_every_step and event == BEFORE_UPDATE):  # That step is about to wait anyway.
            self._group.notify_once(f"Warning: steps wait for the exchange, because `{event}` uses the weights.")
        # The next collective reports a lost worker, and recovers from that.
        with contextlib.suppress(PeerLost), cpu_default_device(), self._kit.loop.state.clock.phase("stall"):
            sync.finish_update()

    @contextlib.contextmanager
    def _shared_weights(self, event: str) -> Iterator[None]:
        runtime = self._kit.loop.runtime
        self._group.notify_once(LAGGING_WEIGHTS)
        with contextlib.ExitStack() as stack:
            if runtime.sync.local_steps:  # Between the passes of hidden steps, the model holds them already.
                stack.callback(self._record_write)
                stack.enter_context(runtime.shared_weights())
            if saves := runtime.weights.hook_saves():
                saves.start()
                stack.callback(saves.stop)
            if event in STEP_EVENTS and self._kit.leader_progress is not None:
                # Other workers may have run this event before the failure, and will not repeat its writes.
                stack.enter_context(_preserved_weights(self._kit.local_model))
            yield

    @contextlib.contextmanager
    def _own_gradients(self) -> Iterator[None]:
        """Give a worker without samples zeros, because a callback expects gradients."""
        self._group.notify_once(OWN_GRADIENTS)
        parameters = trainable_parameters(self._kit.local_model)
        missing = parameters if all(parameter.grad is None for parameter in parameters) else []
        for parameter in missing:
            parameter.grad = torch.zeros_like(parameter)
        yield
        for parameter in missing:
            parameter.grad = None


@contextlib.contextmanager
def _preserved_weights(model: nn.Module) -> Iterator[None]:
    copies = {parameter: parameter.detach().to("cpu", copy=True) for parameter in trainable_parameters(model)}
    yield
    for parameter, values in copies.items():
        parameter.detach().copy_(values)
