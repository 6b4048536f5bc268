"""Tell the user the device, precision and speed-ups with which a recipe's run really trains.

The summary describes the first ordinary step: one that was neither repeated nor used to measure number formats. It is
built from what that step executed (`models/speedups.py`). Setup contributes only the reasons for what did not run.
"""

from __future__ import annotations

from collections.abc import Mapping

from trainingkit.core.logging import Detail
from trainingkit.core.records import USAGE_EVENT
from trainingkit.core.units import format_plural
from trainingkit.device import gpu_name, is_gpu
from trainingkit.models import speedups
from trainingkit.models.speedups import FUSIONS, TALLY
from trainingkit.trainer.callbacks.dispatch import Dispatcher
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState

REPLACED_EVENTS = ("packing", "fused_kernels")
"""Events of the setup that are recorded but not printed, unless they warn, because the summary says the same."""
MAX_UNUSUAL_STEPS = 8
"""The summary is given after this many steps, even if none of them was an ordinary one."""


class UsageReporter:
    """Prints the summary once, and then the first fallback of each speed-up. Each event's detail has all lines."""

    def __init__(self, state: TrainState, session: Session, events: Dispatcher) -> None:
        self._state = state
        self._events = events
        self._rank = session.rank
        device = session.device
        threads = format_plural(session.threads, "thread")
        self._device = f"{gpu_name(device)} ({device})" if is_gpu(device) else f"CPU, {threads}"
        self._unused = dict(session.unused)
        self._used: set[str] = set()
        self._missed: dict[str, str] = {}
        self._lines: dict[str, str] = {}

    def before_step(self) -> None:
        """Start recording a step."""
        TALLY.reset(is_counting=not self._lines)

    def after_step(self, *, is_ordinary: bool) -> None:
        """Report what the step has used, unless that has been reported already."""
        state = self._state
        TALLY.is_counting = False
        if not self._lines:
            is_last = state.all_done or state.stopped is not None or state.finished_early
            is_overdue = state.step - state.start_step >= MAX_UNUSUAL_STEPS
            if not state.balance.is_idle and (is_ordinary or is_last or is_overdue):
                self._used = set(TALLY.used)
                self._missed = dict(TALLY.missed)
                lines = (f"  {name}: {text}." for name, text in self._describe().items())
                self._report(Detail("\n".join([f"Step {state.step} ran with:", *lines]), self._compile_note()))
        elif not is_ordinary:
            self.update_precision()
        elif TALLY.missed:
            new = {name: why for name, why in TALLY.missed.items() if name not in self._missed}
            if new:
                self._missed |= new
                self._report(f"Note: step {state.step} did not always use {_list_by_reason(new)}.")

    def update_precision(self) -> None:
        """Record a change of number formats, which has its own announcement."""
        if not self._lines:
            return
        precision = self._state.compute.describe()
        if precision != self._lines["Precision"]:
            self._report(f"The precision is now {precision}.", show=False)

    def _compile_note(self) -> str:
        """Return a line for the screen if the blocks were meant to be compiled, but none is."""
        reason = None if speedups.COMPILE in self._used else self._missed.get(speedups.COMPILE)
        return f"Note: torch.compile is not used, because {reason}." if reason else ""

    def _report(self, text: str, *, show: bool = True) -> None:
        self._lines = self._describe()
        detail = {"rank": self._rank, "uses": self._lines}
        self._events.event(self._state.step, USAGE_EVENT, text, show=show, detail=detail)

    def _describe(self) -> dict[str, str]:
        used = self._used
        reasons = self._unused | self._missed
        fused = [f"{name} (partly)" if name in reasons else name for name in FUSIONS if name in used]
        not_fused = {name: reasons[name] for name in FUSIONS if name in reasons}
        if speedups.COMPILE in used:
            fused.insert(0, "by torch.compile")
            not_fused = {}
        chunked_loss = self._status_of(speedups.CHUNKED_LOSS)
        if speedups.FUSED_LOSS in used:
            chunked_loss += ", fused with its gradient"
        lines = {
            "Device": self._device,
            "Precision": self._state.compute.describe(),
            speedups.PACKING: self._describe_packing(),
            speedups.VARLEN_ATTENTION: self._status_of(speedups.VARLEN_ATTENTION),
            speedups.FUSED_KERNELS: ", ".join(fused) or self._status_of(speedups.FUSED_KERNELS),
            "Not fused": _list_by_reason(not_fused),
            speedups.CHUNKED_LOSS: chunked_loss,
            speedups.COMPILE: self._status_of(speedups.COMPILE),
            speedups.INT8: self._status_of(speedups.INT8),
        }
        return {name: text for name, text in lines.items() if text}

    def _describe_packing(self) -> str:
        state = self._status_of(speedups.PACKING)
        if speedups.PACKING in self._used:
            return f"{state}. Samples are packed without padding"
        if speedups.SORTING in self._used:
            return f"{state or 'off'}. Samples are sorted by length instead"
        return state or "idle. Samples are packed only if a batch has padding"

    def _status_of(self, name: str) -> str:
        """Return whether a speed-up is on, or "" if it does not apply to this rank's model."""
        if name in self._used:
            return f"partly, because {self._missed[name]}" if name in self._missed else "on"
        reason = self._missed.get(name) or self._unused.get(name)
        return f"off, because {reason}" if reason else ""


def _list_by_reason(reasons: Mapping[str, str]) -> str:
    groups = {reason: [name for name in reasons if reasons[name] == reason] for reason in reasons.values()}
    return "; ".join(f"{', '.join(names)}, because {reason}" for reason, names in groups.items())
