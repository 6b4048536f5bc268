"""`Kit`: the training loop's public interface, used by a recipe's `Trainer` and returned by `trainingkit.attach`.

    with tk.attach(model, optimizer, "kit.toml") as kit:
        for batch in kit.batches(loader):
            loss = kit.step(loss_fn, batch)

It is a facade over `Loop`, which holds a `TrainState` for the whole run and a `Runtime` for each set of workers. From
`Kit.step`, a batch goes through `loop/step.py`, which asks `loop/guards.py` and clips and updates in `state/update.py`.
A transformers Trainer enters through `steps` and `step_with` instead (`integrations/unchanged/epochs.py`).
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, SupportsFloat

import torch
from torch import nn

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.config.recipe import KitConfig, save_recipe
from trainingkit.core.command_state import note_worker_wait
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import LOG, Detail
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.stateful import Stateful
from trainingkit.data.contract import Source
from trainingkit.device import is_gpu
from trainingkit.models.experts.load import counts_load, expert_loads
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.sync.contract import NULL_CONTEXT
from trainingkit.sync.loop_contract import ATTACH
from trainingkit.trainer.callbacks.base import Callback
from trainingkit.trainer.callbacks.dispatch import Dispatcher, check_callbacks, is_user_code
from trainingkit.trainer.callbacks.expert_load import ExpertLoadReporter
from trainingkit.trainer.callbacks.progress import Progress
from trainingkit.trainer.callbacks.recording import Recorder, Timelines, Tracking, describe_gpu, start_record
from trainingkit.trainer.checkpoint.journal import JournalRecorder
from trainingkit.trainer.loop.accumulation import GradientSource
from trainingkit.trainer.loop.build import build_state
from trainingkit.trainer.loop.loop import Loop, is_plain_exit, script_exit_code
from trainingkit.trainer.loop.notices import report_start, watch_compression
from trainingkit.trainer.loop.passes import after_evaluation, compute_eval_metrics, iterate_batches, iterate_steps
from trainingkit.trainer.loop.runtime import Runtime
from trainingkit.trainer.loop.usage import REPLACED_EVENTS
from trainingkit.trainer.loss import LossFn, call_model
from trainingkit.trainer.membership.changes import MembershipChanges
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.control import StopRequest
from trainingkit.trainer.state.lr_schedule import LrSchedule, PlateauSchedule
from trainingkit.trainer.state.rng import preserved_random_state
from trainingkit.trainer.state.train_state import ATTACHED_DRIVER, RECIPE_DRIVER, Driver


class Kit:
    """Runs the training steps of one model and optimizer, resuming from the run folder if it has a snapshot.

    Args:
        model: The model, on the session's device.
        rate: A learning-rate scheduler, stepped once per committed step.
        data: A description of the data, for the HTML report and for bits per byte.
        source: A recipe's training data, on which a split replica warms up before it joins a running job.
        given: The settings to store in the run folder, if `config` has values that suit only the present layout.
        callbacks: Observers of the run. They are called after the built-in ones.
        on_close: Called with the run folder after a normal end, on one rank per folder.
        notes: (event, text) pairs to report at the start.
        placed: The model's placement on a device mesh, with model parallelism.
        stop: The signal handler of a previous loop in this process, so that no request is lost in between.
        first_step: The steps that a new run counts as done, because the caller has loaded a checkpoint of its own.
        driver: What the caller does itself. By default it is a recipe if `data` is given, and otherwise a script.

    Attributes:
        replayed: A summary of the steps that were replayed from the journal at the start, or None.
    """

    @cpu_default_device()
    def __init__(
        self,
        session: Session,
        model: nn.Module,
        optimizer: torch.optim.Optimizer,
        config: KitConfig,
        *,
        rate: LrSchedule | None = None,
        data: DataInfo | None = None,
        source: Source | None = None,
        given: KitConfig | None = None,
        callbacks: Iterable[Callback] = (),
        on_close: Callable[[RunFolder], object] | None = None,
        notes: Iterable[tuple[str, str]] = (),
        placed: ParallelModel | None = None,
        stop: StopRequest | None = None,
        first_step: int = 0,
        driver: Driver | None = None,
    ) -> None:
        if driver is None:
            driver = ATTACHED_DRIVER if data is None else RECIPE_DRIVER
        callbacks = check_callbacks(callbacks)
        if not driver.runs_user_code and any(map(is_user_code, callbacks)):
            driver = dataclasses.replace(driver, contract=ATTACH)
        self._on_close = on_close
        self._stop = stop or StopRequest()
        self._progress = Progress(
            lambda: self.session.place.local_rank,
            sync=lambda: self._runtime.sync,
            is_quiet=driver.shows_progress,
            has_images=data is not None and data.task == "images",
        )
        self._events = Dispatcher(
            self, session.run, attempt=session.attempt, show=self._progress.message, lend=self._lend_weights
        )
        for event, text in (*session.notes, *notes):
            is_detail = event in REPLACED_EVENTS and not text.startswith("Note:")
            self._events.defer(event, Detail(text) if is_detail else text, show=driver.runs_user_code or not is_detail)
        build = partial(
            build_state,
            session,
            model,
            optimizer,
            config,
            given=given or config,
            rate=rate,
            data=data,
            parallel=placed,
            driver=driver,
        )
        self._loop = Loop(session, self._events, self._stop, build)
        self._state = self._loop.state
        if session.joins is None:
            self._state.step = first_step
            self._state.start_step = first_step
        self._changes: MembershipChanges | None = None
        if session.membership is not None and session.is_elastic:
            self._changes = MembershipChanges(self._loop, session.membership)
        try:
            self._start(callbacks, source)
        except BaseException:
            self._loop.release()
            self._events.end("failed")
            raise

    def _start(self, callbacks: list[Callback], source: Source | None) -> None:
        """Resume or join a running job if possible, then start everything that depends on the restored state."""
        failpoint("worker.loaded")
        loop = self._loop
        state = self._state
        changes = self._changes
        start = None
        if changes is not None and self.session.joins is not None:
            changes.join(source)
            if self.session.disks.is_leader and not self.session.run.recipe.exists():
                with self.session.run.written():
                    save_recipe(self.session.run, state.given)
        else:
            start = loop.restore(changes.backlog if changes else None)
        runtime = loop.runtime
        session = loop.session
        self.replayed = start.replayed if start else None
        loop.begin()
        on_error = self._events.warn_unwritable
        builtin: list[Callback] = [
            Recorder(session.run, lambda: start_record(state, loop.session, loop.runtime.sync), on_error),
            Timelines(state, session.run, session.device, on_error),
        ]
        if counts_load(state.model):
            builtin.append(ExpertLoadReporter(expert_loads(state.model), lambda: loop.session, self._events))
        trackers: list[Callback] = []
        if state.config.trackers:
            trackers.append(Tracking(describe_gpu(session.device, state.local_model) if is_gpu(session.device) else {}))
        with preserved_random_state() if state.step else contextlib.nullcontext():
            for callback in (self._progress, *builtin, *trackers, *callbacks):
                self._events.add(callback, self.keep)
        if session.membership is not None:
            session.membership.notify = self._report_waiting
        if start is None:
            watch_compression(runtime.sync, self._events, step=state.step, resumed=True)
            self._events.flush()
        else:
            report_start(state, runtime.sync, self._events, resumed=start.state is not None)
            runtime.saving.begin(state.step, start.state, start.replayed)
            loop.complete_restored_step(start.state or {})
            if changes is not None:
                changes.begin()
        loop.is_running = True
        self._stop.install(session.run.stop)
        self._return_to_script()

    def _lend_weights(self) -> None:
        self._runtime.weights.lend(is_mid_step=not self._runtime.engine.between_steps)

    def _return_to_script(self) -> None:
        """Lend the shared weights to a script's own loop. The next step takes them back."""
        if self._state.driver.has_own_loop:
            self._lend_weights()
            self._runtime.weights.watch_calls()

    def _end_script_loop(self) -> None:
        """Merge the streamed steps once a script has finished, because it may save the model before `close`."""
        is_complete = self.stopped is None and self._runtime.engine.between_steps
        if is_complete and self._state.driver.has_own_loop and self._runtime.weights.streams:
            self.settle()

    @cpu_default_device()
    def _end_script_pass(self) -> None:
        """Merge the streamed steps after a pass if that pays off, because a script often evaluates and saves there."""

        def merge() -> None:
            runtime = self._runtime
            if runtime.weights.may_skip_merge and runtime.collectives.any(runtime.weights.wants_merge(is_ending=False)):
                runtime.settle(is_final=False)

        is_running = not self._loop.is_closed and self.stopped is None and self._runtime.engine.between_steps
        if is_running and self._state.driver.has_own_loop:
            self.run_collective(merge, otherwise=lambda: None)

    @property
    def session(self) -> Session:
        """This rank's process groups, device and run folder."""
        return self._loop.session

    @property
    def _runtime(self) -> Runtime:
        return self._loop.runtime

    @property
    def model(self) -> nn.Module:
        """The model to call in `loss_fn`, wrapped for data parallelism if there are several ranks."""
        return self._runtime.sync.module

    @property
    def local_model(self) -> nn.Module:
        """The module that holds this rank's parameters or shards, under their names in the full model."""
        return self._state.local_model

    @property
    def optimizer(self) -> torch.optim.Optimizer:
        """The optimizer."""
        return self._state.optimizer

    @property
    def config(self) -> KitConfig:
        """The settings of the run."""
        return self._state.config

    @property
    def folder(self) -> Path:
        """The run folder."""
        return self.session.run.root

    @property
    def rank(self) -> int:
        """The rank of this process."""
        return self.session.rank

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return self.session.world_size

    @property
    def device(self) -> torch.device:
        """The device of the model and the batches."""
        return self.session.device

    @property
    def journal(self) -> JournalRecorder | None:
        """The journal of the steps since the last snapshot, or None if it is off."""
        return self._runtime.journal

    @property
    def step_number(self) -> int:
        """The number of completed optimizer steps, including those before a resume."""
        return self._state.step

    @property
    def stopped(self) -> str | None:
        """What interrupted the run (a signal or the stop file), or None. Setting it on all ranks ends the loop."""
        return self._state.stop_text

    @stopped.setter
    def stopped(self, reason: str | None) -> None:
        self._state.stop_text = reason

    @property
    def finished(self) -> bool:
        """Whether the loop should end, because all steps are done or the ranks have agreed to stop."""
        return self._loop.is_finished()

    @property
    def begins_anew(self) -> bool:
        """Whether the caller should start a new loop, to roll back or to repartition a pipeline."""
        return self._state.restarting

    def may_begin_anew(self, seconds: float) -> None:
        """Declare that the caller restarts the loop if `begins_anew` is true, and that this takes about `seconds`."""
        self._state.balance.restart_s = seconds
        self._state.can_restart = True

    @property
    def exit_code(self) -> int:
        """The code for `sys.exit`: 75 if the run was interrupted (see `stopped`), and 0 otherwise.

        Under `torchrun --max-restarts N` it is always 0, because any other code would restart the ranks.
        """
        return script_exit_code(self.stopped, restarts=self.session.place.max_restarts)

    @cpu_default_device()
    def keep(self, name: str, thing: Stateful) -> None:
        """Save an object's state (tensors and JSON values) in every snapshot. In a resumed run, restore it now.

        Use it for averaged weights or a second model or optimizer. Each rank saves its own state. What the loop
        body changes after `kit.step` is saved with that step.

        Example:
            average = torch.optim.swa_utils.AveragedModel(model)
            kit.keep("average", average)
            for batch in kit.batches(loader):
                kit.step(loss_fn, batch)
                average.update_parameters(model)

        Raises:
            ConfigError: If the state holds anything else, such as functions.
        """
        was_restored = self._state.kept.add(name, thing)
        if self.journal is None or not self._state.kept.holds_tensors(name):
            return
        replayed = self.replayed
        if replayed is None:
            text = f"The journal does not keep the tensors of {name!r}: a resume takes them from the newest snapshot."
        else:
            origin = (
                f"is restored from the snapshot of step {replayed.step - replayed.steps}"
                if was_restored
                else "starts fresh"
            )
            text = f"{name!r} {origin}: the journal does not keep its tensors. The model is at step {replayed.step}."
        self.event("kept", text)

    def epochs(self, count: int) -> Iterator[int]:
        """Yield epoch numbers like `range(count)`, but start a resumed run at the epoch in which it stopped.

        An interrupted epoch is yielded again, and `batches` then yields its remaining batches. Code at the end of an
        epoch therefore affects the saved state exactly once.

        Example:
            for epoch in kit.epochs(10):
                for batch in kit.batches(loader):
                    kit.step(loss_fn, batch)
        """
        for epoch in self._state.position.epochs(count, self._loop.is_finished):
            self._loop.rewind_random_state(is_final=not self._state.position.is_in_pass)
            if self._runtime.saving.is_due:  # deferred by an evaluation at the end of the previous epoch
                self.run_collective(self._loop.save_due, otherwise=lambda: None)
            self._return_to_script()
            yield epoch
            if isinstance(self._state.rate, PlateauSchedule) and not self.finished:
                self.run_collective(self._state.rate.after_epoch, otherwise=lambda: None)
        self._end_script_loop()

    def batches(self, loader: Iterable[Any]) -> Iterator[Any]:
        """Yield the loader's batches on the device, from the saved position, until `finished`.

        With `run.steps`, the loader is repeated as often as needed. Without it, or inside `epochs`, there is one pass,
        which ends on all ranks when the shortest loader ends. That costs a round trip per micro-batch, except with a
        list or a plain DataLoader with one of PyTorch's samplers. If a pass ends during gradient accumulation, the next
        pass completes the step.

        Each rank needs its own part of the data, for example from a DistributedSampler. Before each pass, `set_epoch`
        is called on the loader's samplers and datasets.
        """
        iterate = partial(iterate_batches, self._loop, loader)
        batches = iterate() if self._changes is None else self._changes.batches(loader, iterate)
        with contextlib.closing(batches):
            for batch in batches:
                self._return_to_script()
                yield batch
        if self._state.finished_early:
            self._end_script_loop()
        else:
            self._end_script_pass()
        self._return_to_script()

    def steps(self) -> Iterator[int]:
        """Yield the next step's number until `finished`. This replaces `batches` for a source with its own data.

        Internal, and not in the API reference.
        """
        iterate = partial(iterate_steps, self._loop)
        return iterate() if self._changes is None else self._changes.iterate(iterate)

    def step(self, loss_fn: LossFn, batch: Any, *, weight: float | None = None) -> float:
        """Run forward and backward on one micro-batch, and update the model after every `step.accumulate` of them.

        Args:
            loss_fn: `loss_fn(model, batch)` returns the mean loss over the batch.
            weight: The denominator of that mean, by which micro-batches and ranks are weighted. It defaults to the
                denominator of a cross-entropy, else the number of labels other than -100, else the number of samples.

        Returns:
            This rank's loss for the completed step. It is NaN while gradients are still being accumulated, or if the
            step was interrupted because a worker left an elastic run.

        Raises:
            StepError: If there is no usable loss, or too many consecutive steps were skipped.
            PeerLost: If another rank has failed. Only some ranks may have applied the step, so resume from a snapshot.
            CheckpointError: If an earlier snapshot could not be written.
        """
        if self._loop.is_closed:
            raise _closed_error("step")
        source = self._loop.runtime.engine.loss_source
        source.submit(loss_fn, batch, weight)
        loss = self.step_with(source)
        if self._loop.runtime.weights.has_guard:
            self._return_to_script()
        return loss

    def step_with(self, source: GradientSource[Any], *, settles: bool = False) -> float:
        """Do what `step` does, with the gradient from any source. Internal, and not in the API reference.

        Args:
            settles: Whether all ranks merge their local or hidden steps as part of this step.
        """
        loop = self._loop
        changes = self._changes
        with cpu_default_device():
            with NULL_CONTEXT if changes is None else changes.attempting_step():
                loop.before_step()
                try:
                    with loop.session.watched():
                        step = loop.runtime.engine.run(source)
                finally:
                    source.release()
                if step is None:
                    return math.nan
                loop.after_step(step)
                if settles:
                    with loop.state.clock.excluded():
                        loop.runtime.settle(is_final=False)
                return step.result.loss
            assert changes is not None  # Only the loss of a worker leads here.
            changes.recover_step()
            return math.nan

    @property
    def is_pausing(self) -> bool:
        """Whether a snapshot, other members or the end follow this step. Internal, and not in the API reference."""
        return self.finished or self._runtime.saving.is_due or self._state.admitting or self._loop.is_leave_due

    @property
    def leader_progress(self) -> Mapping[str, Any] | None:
        """See `MembershipChanges.leader_progress`. Internal, and not in the API reference."""
        return None if self._changes is None else self._changes.leader_progress

    @property
    def was_just_admitted(self) -> bool:
        """Whether this worker has joined and not yet fetched a batch. Internal, and not in the API reference."""
        return self._changes is not None and not self._changes.is_in_lockstep

    @property
    def awaits_joiner(self) -> bool:
        """Whether the first step will wait for a host that is loading. Internal, and not in the API reference."""
        return self._changes is not None and self._changes.awaits_joiner

    def mark_unsaved(self) -> None:
        """Make `close` take a snapshot even if this step has one. Internal, and not in the API reference."""
        self._runtime.saving.changed = True

    @cpu_default_device()
    def evaluate(
        self, batches: Iterable[Any] | Callable[[], Iterable[Any]], loss_fn: LossFn = call_model
    ) -> dict[str, float]:
        """Return validation metrics over the batches of all ranks. All ranks call it.

        Args:
            batches: This rank's part of the validation data, or a function that returns it for the current `rank` and
                `world_size`. An elastic run repeats an interrupted evaluation. The samples that a DataLoader's
                DistributedSampler repeats to fill up the ranks are skipped.
            loss_fn: As for `step`. By default, the model is called on the batch and returns the loss.
        """
        state = self._state
        begin = time.perf_counter()
        if self._changes is not None and isinstance(batches, Iterator):
            batches = list(batches)

        def measure(*, alone: bool = False) -> tuple[dict[str, float], int]:
            if self._changes is not None:
                self._changes.reshard(batches)
            return compute_eval_metrics(self._loop, batches, loss_fn, alone=alone)

        with self.session.watched(), state.clock.excluded():
            metrics, samples = self.run_collective(measure, otherwise=partial(measure, alone=True))
            if self._changes is None or self._changes.is_in_lockstep:
                self._events.evaluation(metrics, samples, time.perf_counter() - begin)
                self.run_collective(partial(after_evaluation, self._loop, metrics["loss"]), otherwise=lambda: None)
        return metrics

    def run_collective[T](self, operation: Callable[[], T], *, otherwise: Callable[[], T]) -> T:
        """Run a collective `operation`. A worker that joined after the others ran it calls `otherwise` instead.

        Internal, and not in the API reference.
        """
        if self._changes is None or self._loop.is_closed:
            result = operation()
        else:
            result = self._changes.run(operation, otherwise)
        self._return_to_script()
        return result

    @cpu_default_device()
    def settle(self) -> bool:
        """Merge local steps or apply an overlapped exchange's delayed update, as at a run's end. All ranks call it.

        Returns:
            Whether the model changed.
        """
        self._loop.drop_partial_step()
        return self.run_collective(self._loop.settle, otherwise=bool)

    def log(self, values: Mapping[str, SupportsFloat]) -> None:
        """Send custom metrics of the current step to this rank's records and callbacks, including the trackers.

        Example:
            kit.log({"accuracy": accuracy})

        Raises:
            ConfigError: If `values` does not map strings to numbers or one-element tensors.
        """
        if self._loop.is_closed:
            raise _closed_error("log")
        self._events.log(_as_floats(values))

    def event(self, event: str, text: str) -> None:
        """Print `text`, and mark it in the HTML report under the category `event`."""
        self._events.notify(event, text)

    def request_stop(self, reason: str = "Stopping at the request of the script.") -> None:
        """Ask all ranks to finish training after the next step or evaluation. One rank is enough.

        The run ends normally, with a snapshot and exit code 0.
        """
        if self._state.finish_request is None:
            self._state.finish_request_step = self._state.step
        self._state.finish_request = reason

    def request_save(self) -> None:
        """Ask all ranks to take a snapshot after the next step. One rank is enough."""
        self._state.save_request = True

    @property
    def loop(self) -> Loop:
        """The loop behind this facade. Internal, and not in the API reference."""
        return self._loop

    @cpu_default_device()
    def close(self) -> None:
        """Take a final snapshot, write the outcome and release all resources. A second call does nothing."""
        if self._loop.is_closed:
            return
        try:
            self.run_collective(
                partial(self._loop.end, in_script=self._on_close is not None), otherwise=self._end_alone
            )
        except BaseException as error:
            self.fail(error)
            raise
        self._loop.release()
        if not self.begins_anew:  # otherwise the next loop takes over the signal handlers
            self._stop.restore()
        self.session.close()
        if self._on_close is not None and self.session.disks.is_leader:
            self._on_close(self.session.run)

    def fail(self, error: BaseException) -> None:
        """End the loop after an error: write the outcome, but run no collective and take no snapshot."""
        if self._loop.is_closed:
            return
        try:
            self._loop.end_after_error(error)
        finally:
            self._loop.release()
            self._stop.restore()  # last, because the launcher sends SIGTERM as soon as any rank dies

    def __enter__(self) -> Kit:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None and not is_plain_exit(error):
            try:
                self._save_if_intact(error)
            finally:
                self.fail(error)
            return
        self.close()

    @cpu_default_device()
    def _save_if_intact(self, error: BaseException) -> None:
        """Save the last committed step, without any collective, before `error` ends this worker."""
        try:
            if self._loop.is_intact_after(error):
                (self._changes or self._loop).save_committed_step()
        except Exception:  # It must not hide the first error.
            LOG.exception("the last step could not be saved")

    def _end_alone(self) -> None:
        """End without collectives, after leaving a run or right after joining it. The other workers continue.

        A leaving worker has already saved its state in `leaving.leave`, if it had to.
        """
        self._runtime.abort()
        self._events.end("stopped")
        self.session.fail()

    def _report_waiting(self, text: str, hosts: Sequence[str]) -> None:
        """Show a message from the heartbeat thread at once, because the training thread may be blocked."""
        self._progress.message(text)
        self._events.defer("waiting", text, show=False, detail={"hosts": list(hosts)})
        # A spare's own reason must stay, however the others fare.
        if self.session.place.local_rank == 0 and not self._loop.is_spare:
            # A slow network disk must not delay the heartbeats, or the others would drop this worker.
            folder = self.session.joins or self.session.run
            threading.Thread(target=note_worker_wait, args=(folder, text), daemon=True).start()


def _closed_error(method: str) -> StepError:
    return StepError("The kit is closed.", next_step=f"Call kit.{method} before kit.close().")


def _as_floats(values: Mapping[str, SupportsFloat]) -> dict[str, float]:
    try:
        if not all(isinstance(name, str) and hasattr(value, "__float__") for name, value in values.items()):
            raise TypeError("a key is not a string, or a value is not a number")
        return {name: float(v.detach() if isinstance(v, torch.Tensor) else v) for name, v in values.items()}
    except (AttributeError, TypeError, ValueError, RuntimeError) as error:
        raise ConfigError(
            "kit.log takes a dict of numbers.",
            field="kit.log",
            found=repr(values)[:200],
            expected="strings as keys, and numbers or one-element tensors as values",
            next_step="Call it like kit.log({'accuracy': 0.9}). For text, use kit.event.",
        ) from error
