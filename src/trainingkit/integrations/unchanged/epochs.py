"""The Trainer's loop over epochs and steps, on a `Kit`. Its setup, logging, evaluation and saving stay the Trainer's.

Every worker runs all callbacks and follows the first worker's decisions. Outside their own samples, workers draw the
same random numbers, so they read the same batches. After local or hidden steps, they merge their weights before an
evaluation, a checkpoint and the end. Workers that may be several steps apart merge only at the end, and write a step's
log entry once its messages have arrived, unless the script's own callbacks could notice that.
"""

from __future__ import annotations

import contextlib
import copy
import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from trainingkit.cluster.default_device import cpu_default_device, script_default_device
from trainingkit.compat import trainer as private
from trainingkit.core.errors import ConfigError
from trainingkit.core.failpoints import failpoint
from trainingkit.integrations.unchanged.batches import MicroBatch, Position, StepReader
from trainingkit.integrations.unchanged.callback_state import CallbackState
from trainingkit.integrations.unchanged.callback_weights import (
    AFTER_UPDATE,
    BEFORE_UPDATE,
    STEP_EVENTS,
    CallbackWeights,
    WriteReport,
)
from trainingkit.integrations.unchanged.evaluation import SharedEvaluation
from trainingkit.integrations.unchanged.outputs import Outputs
from trainingkit.integrations.unchanged.parameters import ScriptParameters
from trainingkit.integrations.unchanged.savings import Savings
from trainingkit.integrations.unchanged.source import PartResult, TrainerSource
from trainingkit.integrations.unchanged.state import TrainerCounters, as_json
from trainingkit.integrations.unchanged.step_messages import StepMessages
from trainingkit.integrations.unchanged.user_code import is_known_code, is_library_code
from trainingkit.integrations.unchanged.worker_group import Overtaken, StateReplaced, WorkerGroup
from trainingkit.optim.trial_step import read_settings, using_settings
from trainingkit.trainer.callbacks.base import Callback, StepMetrics
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.rng import preserved_random_state, random_state, set_random_state
from trainingkit.upgrade.snapshots import upgrade_trainer_progress

LOGGED_COUNTERS = ("global_step", "epoch", "num_input_tokens_seen")


class _StepMessage(NamedTuple):
    """What a worker tells the others after a step, as JSON values.

    Attributes:
        results, late_report: Those of its `TrainerSource`.
        norm: The norm of the gradient that it has clipped, or None if it has not applied the step itself.
        seconds, pace: Its `WorkerGroup.own_seconds` and its `Pace.report`.
        merges: Its `CallbackWeights.list_merges`.
        writes: Its `WriteReport`.
        has_best: Whether it has the best checkpoint.
        may_be_left: Whether it may have to continue without some of the others, after a stop or a leave.
        listens_to_log: Whether logging runs user code, which may make further requests.
        logs_late: Whether the step gets a log entry when this message is read.
    """

    results: list[Any]
    late_report: list[Any] | None
    norm: float | None
    seconds: Sequence[float]
    pace: Sequence[float]
    merges: list[int]
    writes: list[Any]
    has_best: bool
    may_be_left: bool
    listens_to_log: bool
    logs_late: bool

    @property
    def share(self) -> float:
        """Its fraction of the step's samples."""
        return sum(PartResult(*result).fraction for result in self.results)


class _EndedStep(NamedTuple):
    """A step's number, and what the Trainer needs to record it later, as JSON values.

    Attributes:
        epoch: The Trainer's counter during the step's passes.
        is_recorded: Whether the Trainer already has its results.
        counters, lr: The `LOGGED_COUNTERS` after the step, and its learning rate.
    """

    number: int
    epoch: float
    is_recorded: bool
    counters: dict[str, Any]
    lr: float | None


def _mean_norm(messages: Sequence[_StepMessage]) -> float | None:
    """Return the mean norm of the workers' own gradients, or None if no worker with samples has reported one."""
    reported = [(message.share, message.norm) for message in messages if message.norm is not None]
    shares = sum(share for share, _ in reported)
    return sum(share * norm for share, norm in reported) / shares if shares else None


class TrainerLoop(Callback):
    """Runs all remaining epochs. As the Kit's callback, its state goes into snapshots and to joining workers.

    Args:
        call: The arguments with which the Trainer has asked for its first epoch.
        savings: Those that a joining worker has checked before its admission, if any.
    """

    def __init__(
        self, trainer: Any, call: Mapping[str, Any], kit: Kit, outputs: Outputs, savings: Savings | None
    ) -> None:
        self._trainer = trainer
        self._call = call
        self._kit = kit
        self._outputs = outputs
        self._group = WorkerGroup(kit)
        self._source = TrainerSource(trainer, call["model"], self._group, savings, self._show_own_gradient)
        self._messages = StepMessages(trainer, self._group, self._receive)
        self._callback_weights = CallbackWeights(trainer, self._group)
        self._merges: list[int] = []
        self._began_synchronous = False
        self._has_evaluated = False  # with the current workers
        self._has_shared_best = False
        self._counters = TrainerCounters(trainer)
        self._callback_state = CallbackState(trainer)
        self._parameters = ScriptParameters(trainer, kit)
        position = Position(call["epoch"], call["steps_trained_in_current_epoch"])
        self._reader = StepReader(trainer, call["train_dataloader"], call["steps_in_epoch"], position)
        self._checkpoint: Any = call["resume_from_checkpoint"]
        self._batches: list[MicroBatch] = []
        self._norm: float | None = None
        self._next_lr = 0.0
        self._recent_lrs: dict[int, float] = {}  # by step
        self._has_ended = False
        self._must_restore = False  # Whether `_progress` was loaded, but not yet applied to the Trainer.
        if self._checkpoint and not position.batches:
            self._load_checkpoint_random_state()
        self._save_progress()

    def run(self) -> None:
        """Train until the Trainer would stop, or until the Kit does."""
        kit = self._kit
        trainer = self._trainer
        kit.loop.events.add(self, kit.keep)
        kit.keep("callbacks", self._callback_state)
        if getattr(trainer.args, "sync_ref_model", False) and trainer.ref_model is not None:
            kit.keep("reference", trainer.ref_model)
        with contextlib.closing(self._source), self._callback_weights.wrapping_events():
            if self._must_restore:
                self._restore_progress()
                if kit.session.disks.is_leader and not self._has_ended:
                    self._outputs.adopt_recorded_checkpoint(trainer, kit.session.run)
                if kit.rank == 0 and not self._has_ended:  # The final snapshot holds the best weights already.
                    self._outputs.recover_best_checkpoint(trainer, self._progress.get("output_dir"))
            elif kit.awaits_joiner:
                self._source.check_ahead(self._call)
            if not self._has_ended:
                for _ in kit.steps():
                    with contextlib.suppress(StateReplaced):
                        self._advance()
                    self._catch_up()
                    if self._has_ended:
                        break
            if not (self._has_ended or kit.stopped):  # The snapshot was taken before its step's callbacks had run.
                self._advance()
        self._outputs.locate_best_checkpoint(trainer)
        trainer.control.should_training_stop = True

    def state_dict(self) -> dict[str, Any]:
        """Return the progress after the latest step whose callbacks have all run, and the recent learning rates."""
        return self._progress | {"lrs": as_json(sorted(self._recent_lrs.items()))}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from the progress of a snapshot or another worker, before the next step."""
        for name, value in self._kit.session.inputs.items():
            if state_dict["inputs"].get(name, value) != value:
                raise ConfigError(
                    f"The script's {name} has changed since this run began.",
                    found=value,
                    expected=str(state_dict["inputs"][name]),
                    next_step="Undo the change, or start a new run in another run.folder.",
                )
        self._progress = upgrade_trainer_progress(state_dict, self._parameters.read_flags())
        self._recent_lrs = dict(self._progress["lrs"])
        self._must_restore = True

    def on_step_end(self, kit: Any, metrics: StepMetrics) -> None:
        """Note the gradient norm and the learning rate for the Trainer's log."""
        self._norm = metrics.grad_norm
        oldest_step = metrics.step - self._group.lag  # After a failure, a lagging worker needs the rates since then.
        self._recent_lrs = {step: lr for step, lr in self._recent_lrs.items() if step >= oldest_step}
        self._recent_lrs[metrics.step] = self._next_lr

    def on_world_change(self, kit: Any) -> None:
        """Forget what only the previous workers have agreed on."""
        self._group.restart()
        self._callback_weights.restart()
        self._merges = []
        self._has_evaluated = False
        self._has_shared_best = False

    def _save_progress(self) -> None:
        self._random = random_state()
        self._progress: dict[str, Any] = {
            "inputs": self._kit.session.inputs,
            "position": dict(vars(self._reader.position)),
            "random": self._random,
            "counters": self._counters.read(),
            "has_ended": self._has_ended,
            "user_code": self._source.state_dict(),
            "trainable": self._parameters.read_flags(),
            "output_dir": str(Path(self._trainer.args.output_dir).absolute()),
            "postponed": self._messages.postponed,
            "unread": self._messages.list_unread(),
        }

    def _restore_progress(self) -> None:
        progress = self._progress
        self._must_restore = False
        if progress["position"]["epoch"] != self._reader.position.epoch and not progress["has_ended"]:
            self._counters.write(progress["counters"])
            self._fire("on_epoch_begin")  # The saved counters already include this call, so they are written again.
        self._parameters.write_flags(progress["trainable"])
        self._reader.move_to(Position(**progress["position"]))
        self._counters.write(progress["counters"])
        self._random = progress["random"]
        self._has_ended = progress["has_ended"]
        self._batches = []
        self._source.load_state_dict(progress["user_code"])
        self._messages.restart(progress["postponed"])
        for step, message in progress["unread"]:
            self._receive(step, [message], is_current=False)
        self._restore_callbacks()
        self._checkpoint = None
        self._trainer.state.best_model_checkpoint = None

    def _restore_callbacks(self) -> None:
        missing = self._callback_state.restore()
        if not missing:
            return
        problem = f"a join or a resume does not restore `{missing[0]}`, which a callback creates during training"
        if not self._kit.config.script.allow_lost_state:
            raise ConfigError(
                f"The run cannot continue exactly, because {problem}.",
                field="script.allow_lost_state",
                next_step="Create it in on_train_begin, or continue without it: --set script.allow_lost_state=true.",
            )
        self._group.notify_once(f"Warning: {problem}.")

    def _load_checkpoint_random_state(self) -> None:
        private.load_random_state(self._trainer, self._checkpoint)
        self._checkpoint = None

    def _fire(self, event: str, *_: object) -> None:
        trainer = self._trainer
        with self._parameters.showing_gradients(event):
            trainer.control = getattr(trainer.callback_handler, event)(trainer.args, trainer.state, trainer.control)

    def _show_own_gradient(self) -> None:
        with script_default_device():
            self._fire(BEFORE_UPDATE)

    def _catch_up(self) -> None:
        """Run the callbacks of the local or hidden steps that other workers had completed before a failure."""
        kit = self._kit
        while kit.leader_progress is not None and not (self._has_ended or kit.was_just_admitted):
            if kit.step_number <= self._progress["counters"]["state"]["global_step"]:
                return
            with contextlib.suppress(StateReplaced):
                self._advance()

    def _advance(self) -> None:
        """Take the next step, unless a failure interrupts it. Its batches are then kept for the next call."""
        if self._must_restore:
            self._restore_progress()
        set_random_state(self._random)
        try:
            if not self._batches:
                self._begin_step()
            if self._has_ended:
                return
            self._source.submit(self._batches)
            # A snapshot may hold an update whose callbacks have not run yet.
            is_applied = self._kit.step_number > self._trainer.state.global_step
            if is_applied or self._update():
                self._end_step()
                self._save_progress()
        except Overtaken:
            self.load_state_dict(self._leader_state())

    def _leader_state(self) -> dict[str, Any]:
        """Return the `state_dict` of the worker that was furthest ahead at the latest failure."""
        assert self._kit.leader_progress is not None
        return self._kit.leader_progress["kept"][self.state_key]

    def _begin_step(self) -> None:
        self._batches, is_complete = self._reader.read()
        while not is_complete:  # An older Trainer counts the last micro-batches of a stream toward the next step.
            self._trainer.control.should_training_stop |= not self._reader.position.batches
            self._end_epoch()
            self._save_progress()
            if self._has_ended:
                return
            batches, is_complete = self._reader.read()
            self._batches += batches
        if self._checkpoint:
            self._load_checkpoint_random_state()
        self._norm = None
        self._fire("on_step_begin")
        self._parameters.store_unfrozen()
        self._random = random_state()

    @property
    def _lr(self) -> float | None:
        """The learning rate of the Trainer's latest step."""
        return self._recent_lrs.get(self._trainer.state.global_step)

    def _update(self) -> bool:
        """Compute and apply the step, and return whether it was completed."""
        kit = self._kit
        counters_before = self._counters.read()
        session = kit.session
        self._next_lr = private.learning_rate(self._trainer)

        def fire_unless_replayed(event: str, *_: object) -> None:
            if kit.session is session:
                self._fire(event)

        # In local and hidden steps, the optimizer does not step once per step on every worker.
        is_synchronous = self._group.is_synchronous
        self._began_synchronous = is_synchronous
        optimizer = kit.optimizer
        settings = [] if is_synchronous else read_settings(optimizer)
        with contextlib.ExitStack() as hooks:
            if is_synchronous:
                hooks.enter_context(optimizer.register_step_pre_hook(partial(fire_unless_replayed, BEFORE_UPDATE)))
                hooks.enter_context(optimizer.register_step_post_hook(partial(fire_unless_replayed, AFTER_UPDATE)))
            kit.step_with(self._source, settles=kit.step_number + 1 in self._merges)
        if self._must_restore:
            raise StateReplaced
        if kit.step_number == self._trainer.state.global_step:
            self._source.roll_back()
            self._counters.write(counters_before)
            return False
        if not is_synchronous:
            with using_settings(optimizer, settings):  # The schedule has already advanced.
                fire_unless_replayed(AFTER_UPDATE)
        return True

    def _end_step(self) -> None:
        """Do what the Trainer does after an update: count it, call the callbacks, and log, evaluate or save."""
        trainer = self._trainer
        reader = self._reader
        group = self._group
        if self._kit.leader_progress is not None:  # After a failure, the schedule may have jumped past this step.
            self._recent_lrs = dict(self._leader_state().get("lrs", ()))
        for batch in self._batches:
            private.count_inputs(trainer, batch.inputs)
        self._batches = []
        if self._source.rollouts is not None:
            self._source.rollouts.end_step(is_current=True)
        self._source.clear_gradients()
        must_keep_order = group.lag > 1 and bool(self._messages.list_unread())
        known_results = None if must_keep_order else self._source.all_results
        if known_results is not None:  # What the passes have logged belongs before the step's callbacks.
            self._source.record(known_results, private.steps_since_log(trainer))
        epoch = trainer.state.epoch
        trainer.state.global_step += 1
        trainer.state.epoch = reader.position.epoch + reader.position.batches / reader.epoch_length
        counters = {name: as_json(getattr(trainer.state, name)) for name in LOGGED_COUNTERS}
        step = _EndedStep(trainer.state.global_step, epoch, known_results is not None, counters, as_json(self._lr))
        self._fire("on_step_end")
        messages = self._exchange_messages(step)
        if messages is None:
            return
        if self._callback_weights.follows_first_worker:
            group.between_steps(self._callback_weights.copy_first_worker)
        has_best = [message.has_best for message in messages]
        is_missing = trainer.args.load_best_model_at_end and any(has_best) and not all(has_best)
        is_urgent = any(message.may_be_left and not message.has_best for message in messages)
        self._has_shared_best = self._may_share_best
        if is_missing and (is_urgent or self._may_share_best):
            group.between_steps(partial(self._outputs.share_best_checkpoint, trainer, group))
            self._record_best_checkpoint()
        self._log_save_evaluate(listens_to_log=any(message.listens_to_log for message in messages))
        control = trainer.control
        control.should_training_stop |= trainer.state.global_step >= trainer.state.max_steps
        if control.should_epoch_stop or control.should_training_stop or reader.position.batches >= reader.epoch_length:
            self._end_epoch()

    @property
    def _may_share_best(self) -> bool:
        """Whether a joiner gets the best checkpoint now. On a slow link, it first awaits the next evaluation."""
        is_slow = self._kit.config.sync.setting.is_auto and not self._group.is_synchronous
        return bool(self._trainer.args.load_best_model_at_end) and (self._has_evaluated or not is_slow)

    def _exchange_messages(self, step: _EndedStep) -> list[_StepMessage] | None:
        """Return every worker's message about a step, or None if the workers continue without waiting for them."""
        trainer = self._trainer
        source = self._source
        group = self._group
        batches_left = self._reader.epoch_length - self._reader.position.batches
        writes = self._callback_weights.take_report()
        listens_to_log = bool(self._callback_weights.listeners("on_log")) or not is_library_code(trainer.log)
        logs_late = trainer.control.should_log and group.lag > 1 and self._may_log_late()
        if logs_late:
            trainer.control.should_log = False
        loop = self._kit.loop
        own = _StepMessage(
            results=list(map(list, source.results)),
            late_report=source.late_report,
            norm=self._norm,
            seconds=group.own_seconds,
            pace=source.pace.report(),
            merges=self._callback_weights.list_merges(
                math.ceil(batches_left / trainer.args.gradient_accumulation_steps)
            ),
            writes=list(writes),
            has_best=self._outputs.locate_best_checkpoint(trainer),
            may_be_left=bool(self._kit.stopped) or (loop.is_leave_due and not loop.stop.leaves),
            listens_to_log=listens_to_log,
            logs_late=logs_late,
        )
        # If "auto" has just started local steps, the previous message has not announced the next step's merge.
        is_synchronous = group.is_synchronous or self._began_synchronous
        must_wait = is_synchronous or source.rollouts is not None or batches_left <= 0 or self._kit.is_pausing
        must_wait |= self._callback_weights.needs_merge(writes)
        must_wait |= self._may_share_best and not self._has_shared_best
        rows = self._messages.end_step(
            list(step), as_json(own), must_wait=must_wait, is_behind=self._is_behind(step.number)
        )
        self._update_reporting()
        if rows is None:
            return None
        messages = [_StepMessage._make(row) for row in rows]
        self._receive(step, rows, is_current=not group.is_new or group.is_alone)
        if not group.is_synchronous and (norm := _mean_norm(messages)) is not None:
            self._norm = norm
        if self._norm is None:
            self._norm = next((message.norm for message in messages if message.norm is not None), None)
        return messages

    def _may_log_late(self) -> bool:
        """Return whether none of the script's own code would notice a late log entry. A tool may log in every step."""
        listeners = [each for event in ("on_log", *STEP_EVENTS) for each in self._callback_weights.listeners(event)]
        if any(map(is_library_code, listeners)):
            return False  # One of TRL's callbacks listens, and may use the weights.
        return is_known_code(self._trainer.log, *listeners)

    def _is_behind(self, step: int) -> bool:
        """Return whether another worker had ended this step before a failure, and will not exchange messages on it."""
        if self._kit.leader_progress is None:
            return False
        return self._leader_state()["counters"]["state"]["global_step"] >= step

    def _receive(self, fields: Sequence[Any], rows: Sequence[Any], is_current: bool) -> None:
        """Record a step's results. If the current workers have taken that step, also plan by their messages."""
        trainer = self._trainer
        source = self._source
        messages = [_StepMessage._make(row) for row in rows]
        step = _EndedStep._make(fields)
        if not step.is_recorded:
            results = [PartResult(*result) for message in messages for result in message.results]
            # What the passes have logged gets their counters, and must not clear a later request to log.
            with (
                private.replaced(trainer.state, "global_step", step.number - 1),
                private.replaced(trainer.state, "epoch", step.epoch),
                private.replaced(trainer, "control", copy.copy(trainer.control)),
            ):
                source.record(results, private.steps_since_log(trainer))
        if messages[0].logs_late:
            self._log_late(step, _mean_norm(messages))
        if not is_current:
            return
        self._group.record_shares([message.share for message in messages], [message.seconds for message in messages])
        source.adopt_paces([message.pace for message in messages])
        self._merges = messages[0].merges
        reports = [WriteReport(*message.writes) for message in messages]
        self._callback_weights.review(reports)
        if any(self._callback_weights.needs_merge(report) and not report.is_frequent for report in reports):
            self._merges = [*self._merges, self._kit.step_number + 1]
        if messages[0].late_report is not None:
            source.review_late([message.late_report for message in messages], step.number)

    def _log_late(self, step: _EndedStep, norm: float | None) -> None:
        """Write the log entry of an earlier step, as the Trainer would have written it then."""
        trainer = self._trainer
        usual_log = trainer.log

        def log_and_postpone_requests(*arguments: Any, **keywords: Any) -> None:
            # The Trainer would serve a callback's request to evaluate or save at once, with this worker's own weights.
            usual_log(*arguments, **keywords)
            trainer.control.should_log = False
            self._messages.postpone(trainer.control)
            trainer.control = type(trainer.control)()

        with contextlib.ExitStack() as undo:
            undo.enter_context(preserved_random_state())
            undo.enter_context(private.replaced(trainer, "control", type(trainer.control)(should_log=True)))
            undo.enter_context(private.replaced(trainer, "log", log_and_postpone_requests))
            if step.lr is not None:  # A tool may ask for the rate again.
                undo.enter_context(private.replaced(trainer, private.GET_LEARNING_RATE, lambda: step.lr))
            for name, value in step.counters.items():
                undo.enter_context(private.replaced(trainer.state, name, value))
            private.log_save_evaluate(trainer, self._call, self._reader.position.epoch, norm, step.lr)

    def _end_epoch(self) -> None:
        trainer = self._trainer
        self._fire("on_epoch_end")
        self._agree()
        self._log_save_evaluate()
        self._reader.next_epoch()
        if trainer.control.should_training_stop or self._reader.position.epoch >= trainer.state.num_train_epochs:
            self._end_training()
        else:
            self._fire("on_epoch_begin")

    def _end_training(self) -> None:
        """Load the best model before the Trainer does, so that the final snapshot holds the result too."""
        trainer = self._trainer
        group = self._group
        wants_best = trainer.args.load_best_model_at_end and trainer.state.best_global_step
        group.between_steps(self._prepare_outputs)
        if wants_best:
            group.between_steps(partial(self._outputs.share_best_checkpoint, trainer, group))
        self._source.close()
        if wants_best and self._outputs.locate_best_checkpoint(trainer):
            with self._kit.loop.runtime.shared_weights():
                private.load_best_model(trainer)
        elif wants_best:
            step = trainer.state.best_global_step
            group.notify_once(f"Warning: no host has the best checkpoint (step {step}), so the last model is kept.")
        self._has_ended = True
        self._kit.mark_unsaved()

    def _record_best_checkpoint(self) -> None:
        if self._kit.session.is_elastic:
            self._outputs.record_best_checkpoint(self._trainer, self._kit.session.run)

    def _agree(self, message: Any = None) -> list[Any]:
        """Adopt the first worker's requests to log, evaluate, save and stop. Return every worker's `message`."""
        messages = self._messages.agree(message)
        self._update_reporting()
        return messages

    def _update_reporting(self) -> None:
        with preserved_random_state():
            self._outputs.update_reporting(self._trainer, self._group)

    @cpu_default_device()
    def _prepare_outputs(self, *, merges: bool = True) -> None:
        """Give all workers the same buffers, and choose who saves.

        Their weights are merged too, if any worker `merges` or the latest steps are worth it.
        """
        runtime = self._kit.loop.runtime
        if self._group.lag == 1 or runtime.collectives.any(merges or runtime.weights.wants_merge(is_ending=False)):
            runtime.settle(is_final=False)
        runtime.buffers.align()
        self._outputs.choose_writers(self._trainer, self._group)

    def _needs_merged_weights(self) -> bool:
        """Return whether training ends, or the script's own code may use the weights that are evaluated or saved."""
        trainer = self._trainer
        has_listeners = any(map(self._callback_weights.listeners, ("on_evaluate", "on_save")))
        return trainer.control.should_training_stop or has_listeners or not is_library_code(trainer.evaluate)

    def _log_save_evaluate(self, *, listens_to_log: bool = True) -> None:
        trainer = self._trainer
        control = trainer.control
        group = self._group
        if not (control.should_log or control.should_evaluate or control.should_save):
            return
        self._has_evaluated |= control.should_evaluate
        generation = group.generation
        sends_random = control.should_evaluate and self._kit.rank == 0
        uses_weights = control.should_evaluate or control.should_save
        with self._kit.loop.state.clock.excluded():
            if uses_weights:
                group.between_steps(partial(self._prepare_outputs, merges=self._needs_merged_weights()))
            failpoint("evaluation.begin", self._kit.step_number)
            evaluation = SharedEvaluation(trainer, group, self._source.pace, writes=self._outputs.writes)
            save = partial(evaluation.call_with_weights, getattr(trainer, private.SAVE_CHECKPOINT))
            with (
                private.replaced(trainer, "evaluation_loop", evaluation),
                private.replaced(trainer, private.SAVE_CHECKPOINT, save),
            ):
                private.log_save_evaluate(trainer, self._call, self._reader.position.epoch, self._norm, self._lr)
            self._record_best_checkpoint()
            failpoint("evaluation.end", self._kit.step_number)
            if not (uses_weights or listens_to_log):
                return
            if group.lag > 1 and group.generation == generation:  # The evaluation itself has kept the draws equal.
                sends_random &= listens_to_log or self._needs_merged_weights()
            first_random, *_ = self._agree(random_state() if sends_random else None)
        if first_random:  # A callback that samples text draws other amounts of random numbers on other hardware.
            set_random_state(first_random)
