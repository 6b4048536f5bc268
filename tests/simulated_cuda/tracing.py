"""Record what this process does on the simulated device."""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import enum
import functools
import re
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from ctypes import POINTER, c_bool, c_char_p, c_int, c_int64
from dataclasses import dataclass, field

from simulated_cuda.hazards import log_hazard
from simulated_cuda.library import native

_IMPORT_ROOT = re.compile(r".*/(site-packages|src|tests)/")
_INTERNAL = re.compile(r"torch/|simulated_cuda/(?!test_)")


class Kind(enum.IntEnum):
    """The type of an event that the device reports. It mirrors `Kind` in native/reporting.h."""

    HAZARD = 0
    OPERATION = 1
    SYNCHRONIZATION = 2
    DEVICE_TO_HOST = 3
    HOST_TO_DEVICE = 4
    ABORT = 5


@dataclass(frozen=True)
class Record:
    """An operation on a stream, a synchronization of the host, or the abort of a process group.

    Args:
        thread: "training" for the main thread and autograd's threads, otherwise the thread's name.
        location: The innermost frame outside PyTorch, such as "trainingkit/sync/contract.py:22".
        stack: All frames as "path:line function", the innermost first.
        clock: For each stream, the number of its operations up to and including this one.
    """

    name: str
    thread: str
    stream: int
    location: str
    stack: tuple[str, ...] = field(repr=False)
    clock: tuple[int, ...] = field(repr=False)

    def is_after(self, operation: Record) -> bool:
        """Return whether a GPU would have to finish `operation` first."""
        stream = operation.stream
        return stream < len(self.clock) and self.clock[stream] >= operation.clock[stream]


@dataclass(eq=False)
class Trace:
    """The activity of all threads of this process during a `trace` block."""

    operations: list[Record] = field(default_factory=list, repr=False)
    synchronizations: list[Record] = field(default_factory=list)
    aborts: list[Record] = field(default_factory=list)
    device_to_host_bytes: int = 0
    host_to_device_bytes: int = 0
    wants_operations: bool = True

    def add(self, kind: Kind, record: Record, size: int) -> None:
        """Record one event that the device reported."""
        match kind:
            case Kind.OPERATION:
                self.operations.append(record)
            case Kind.SYNCHRONIZATION:
                self.synchronizations.append(record)
            case Kind.ABORT:
                self.aborts.append(record)
            case Kind.DEVICE_TO_HOST:
                self.device_to_host_bytes += size
            case Kind.HOST_TO_DEVICE:
                self.host_to_device_bytes += size


_open_traces: list[Trace] = []


@contextlib.contextmanager
def trace(*, operations: bool = True) -> Iterator[Trace]:
    """Record the device's activity during the block. Traces may overlap. Omitting `operations` is much faster."""
    result = Trace(wants_operations=operations)
    _open_traces.append(result)
    native().add_open_traces(1)
    try:
        yield result
    finally:
        native().add_open_traces(-1)
        _open_traces.remove(result)


def mark() -> Record:
    """Launch an empty kernel on the current stream and return its record, for use with `Record.is_after`."""
    name = f"mark-{threading.get_ident()}"
    with trace() as traced:
        native().launch_idle_kernel(name.encode(), 0.0)
    return next(record for record in traced.operations if record.name == name)


def start_listening() -> None:
    """Receive the library's reports until the interpreter exits."""
    native().set_listener(_receive)
    atexit.register(native().set_listener, None)


@ctypes.CFUNCTYPE(None, c_int, c_char_p, c_bool, c_int64, POINTER(c_int64), c_int64, c_int64)
def _receive(kind: int, name: bytes, training: bool, stream: int, clock: Sequence[int], length: int, size: int) -> None:
    """Add an event from the native library to all open traces, with its Python stack, and log it if it is a hazard."""
    if kind == Kind.OPERATION and not any(each.wants_operations for each in _open_traces):
        return
    frames = list(traceback.walk_stack(sys._getframe()))[1:]
    stack = tuple(f"{_short_path(frame.f_code.co_filename)}:{line} {frame.f_code.co_name}" for frame, line in frames)
    location = next((entry.rpartition(" ")[0] for entry in stack if not _INTERNAL.match(entry)), "torch")
    thread = "training" if training else threading.current_thread().name
    record = Record(name.decode(), thread, stream, location, stack, tuple(clock[:length]))
    if kind == Kind.HAZARD:
        log_hazard(record)
    for result in tuple(_open_traces):
        result.add(Kind(kind), record, size)


@functools.cache
def _short_path(path: str) -> str:
    return _IMPORT_ROOT.sub("", path)
