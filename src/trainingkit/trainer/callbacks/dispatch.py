"""Deliver steps, evaluations and events to the callbacks of a loop."""

from __future__ import annotations

import contextlib
import sys
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from trainingkit.cluster.default_device import script_default_device
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.records import EvalRecord, EventRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.kernels.self_check import take_notices
from trainingkit.recovery import layout, manifest
from trainingkit.trainer.callbacks.base import Callback, EndStatus, RunContext, StepMetrics

WEIGHT_HOOKS = ("on_train_start", "on_step_end", "on_eval", "on_checkpoint", "on_world_change", "on_train_end")
"""The hooks that run between steps, and see the shared weights."""


def check_callbacks(callbacks: Iterable[Callback]) -> list[Callback]:
    """Return the callbacks as a list, or raise ConfigError if they are not instances of `Callback`."""
    listed = list(callbacks) if isinstance(callbacks, Iterable) else None
    invalid = [callbacks] if listed is None else [each for each in listed if not isinstance(each, Callback)]
    if listed is None or invalid:
        raise ConfigError(
            "`callbacks` must be a list of trainingkit.Callback instances.",
            field="callbacks",
            found=repr(invalid[0]),
            expected="for example callbacks=[MyCallback()]",
            next_step="Subclass trainingkit.Callback, and pass instances in a list.",
        )
    return listed


def is_user_code(callback: Callback, hooks: Iterable[str] = WEIGHT_HOOKS) -> bool:
    """Return whether code outside TrainingKit implements any of these hooks."""
    modules = (getattr(getattr(callback, hook), "__module__", None) or "" for hook in hooks)
    return not all(module.startswith("trainingkit.") for module in modules)


class Dispatcher:
    """Calls the hooks of all callbacks. Every part of the loop reports through it.

    Args:
        kit: The first argument of every hook.
        attempt: 1 for a new run, and one more for each resume.
        show: Prints a message on the console.
        lend: Gives the model the shared weights until the next step.
    """

    def __init__(
        self, kit: RunContext, run: RunFolder, *, attempt: int, show: Callable[[str], None], lend: Callable[[], None]
    ) -> None:
        self._lend = lend
        self._user_hooks: set[str] = set()
        self._kit = kit
        self._run = run
        self._attempt = attempt
        self._show = show
        self._callbacks: list[Callback] = []
        self._state_keys: list[str] = []
        self._deferred: deque[tuple[str, str, bool, dict[str, Any] | None]] = deque()
        self._warned_unwritable = False

    def add(self, callback: Callback, register_state: Callable[[str, Callback], None]) -> None:
        """Start a callback. If it is stateful, first call `register_state` to restore and checkpoint its state."""
        if type(callback).state_dict is not Callback.state_dict:
            key = callback.state_key
            self._state_keys.append(key)
            count = self._state_keys.count(key)
            register_state(key if count == 1 else f"{key}-{count}", callback)
        self._user_hooks.update(hook for hook in WEIGHT_HOOKS if is_user_code(callback, [hook]))
        self._lend_for("on_train_start")
        with script_default_device():
            callback.on_train_start(self._kit)
        self._callbacks.append(callback)

    def step_end(self, metrics: StepMetrics) -> None:
        """Report a finished step."""
        if "on_step_end" in self._user_hooks:  # This runs in every step, so it avoids the call of `_lend_for`.
            self._lend()
        with script_default_device():
            for callback in self._callbacks:
                callback.on_step_end(self._kit, metrics)

    def log(self, values: Mapping[str, float]) -> None:
        """Report custom metrics."""
        self._for_each_callback(lambda callback: callback.on_log(self._kit, values))

    def evaluation(self, metrics: dict[str, float], samples: int, seconds: float) -> None:
        """Report an evaluation at the current step."""
        record = EvalRecord(self._attempt, self._kit.step_number, time.time(), dict(metrics), samples, seconds)
        self._lend_for("on_eval")
        self._for_each_callback(lambda callback: callback.on_eval(self._kit, record))

    def snapshot(self, step: int, waited_s: float, *, durable: bool) -> None:
        """Report a snapshot that blocked training for `waited_s` seconds. If `durable`, it is already on disk."""
        if self._kit.rank == 0:
            size = None
            with contextlib.suppress(manifest.BadManifest, OSError):
                size = manifest.read(layout.published_path(self._run.snapshots, step)).total_bytes if durable else None
            what = f"Snapshot of step {step}" if size is None else f"Snapshot of step {step}, {format_bytes(size)}"
            text = f"{what}: training waited {format_seconds(waited_s)} for it."
            detail = {"waited_s": waited_s} | ({} if size is None else {"bytes": size})
            self.event(step, "snapshot", text, show=False, detail=detail)
        self._lend_for("on_checkpoint")
        self._for_each_callback(lambda callback: callback.on_checkpoint(self._kit, step))

    def start_attempt(self, run: RunFolder, attempt: int) -> None:
        """Label later events with a new attempt number, after workers have left or joined the run."""
        self._run, self._attempt = run, attempt

    def world_change(self) -> None:
        """Tell the callbacks that the process groups were rebuilt."""
        self._lend_for("on_world_change")
        self._for_each_callback(lambda callback: callback.on_world_change(self._kit))

    def end(self, status: EndStatus) -> None:
        """End all callbacks, even if one raises. The order is reversed, so that the records are closed last."""
        with script_default_device(), contextlib.ExitStack() as stack:
            for _ in self._callbacks:
                stack.callback(lambda: self._callbacks.pop().on_train_end(self._kit, status))

    def event(
        self, step: int, event: str, text: str, *, show: bool = True, detail: dict[str, Any] | None = None
    ) -> None:
        """Report an event to the log, the callbacks and, if `show`, the console. `detail` holds its JSON values."""
        record = EventRecord(self._attempt, step, time.time(), event, str(text), detail or {})
        LOG.info("%s", text)
        if show:
            self._show(text)
        self._for_each_callback(lambda callback: callback.on_event(self._kit, record))

    def notify(self, event: str, text: str, detail: dict[str, Any] | None = None) -> None:
        """Report an event at the current step."""
        self.event(self._kit.step_number, event, text, detail=detail)

    def defer(self, event: str, text: str, *, show: bool = True, detail: dict[str, Any] | None = None) -> None:
        """Queue an event until the next `flush`. This is safe on any thread, and before the callbacks have started."""
        self._deferred.append((event, text, show, detail))

    def flush(self) -> None:
        """Report the queued events, and any warnings about GPU kernels, at the current step."""
        for text in take_notices():
            self.defer("kernel", text)
        while self._deferred:
            event, text, show, detail = self._deferred.popleft()
            self.event(self._kit.step_number, event, text, show=show, detail=detail)

    def flush_if_started(self) -> None:
        """Call `flush`, unless no callback would receive the events yet."""
        if self._callbacks:
            self.flush()

    def record_decision(self, step: int, choice: str, value: Any, reason: str) -> None:
        """Append an automatic choice and its reason to `decisions.jsonl`."""
        self.write_shared(
            lambda run: decisions.record(run.decisions, step=step, choice=choice, value=value, reason=reason)
        )

    def write_shared(self, write: Callable[[RunFolder], object]) -> None:
        """Call `write` on rank 0. A failed write does not stop training."""
        if self._kit.rank == 0:
            try:
                write(self._run)
            except OSError as error:
                self.warn_unwritable(error)

    def warn_unwritable(self, error: OSError) -> None:
        """Warn, once per loop, that records are being dropped."""
        if self._warned_unwritable:
            return
        self._warned_unwritable = True
        text = (
            f"Cannot write records to {self._run.root}: {error.strerror or error}. Training continues, but metrics "
            "and decisions are dropped until the folder is writable again."
        )
        self.defer("records", text)
        if not self._kit.config.run.log_every:  # the console shows no events
            with contextlib.suppress(OSError):
                sys.stderr.write(text + "\n")

    def _lend_for(self, hook: str) -> None:
        if hook in self._user_hooks:
            self._lend()

    def _for_each_callback(self, call: Callable[[Callback], None]) -> None:
        with script_default_device():
            for callback in self._callbacks:
                call(callback)
