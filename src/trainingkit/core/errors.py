"""User-facing errors. Each states the problem, the setting, the value found, what was expected and the next step.

The command line exits with the error's `exit_code` (see `trainingkit.core.exitcodes`). `assert` is reserved for
internal bugs.
"""

from __future__ import annotations

import re
import traceback
from functools import partial
from typing import Any

from trainingkit.core.exitcodes import BAD_INPUT, FAILED

MAX_LINE_CHARS = 1500
MAX_DETAIL_CHARS = 8000
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


class TrainingKitError(Exception):
    """Base class of all errors that the user can act on.

    Args:
        problem: One sentence that states what is wrong.
        field: The setting, file or argument concerned, for example `data.path`.
        found: The value that was seen.
        expected: What would have been accepted.
        next_step: What the reader should do now.
    """

    exit_code = FAILED

    def __init__(
        self,
        problem: str,
        *,
        field: str | None = None,
        found: Any = None,
        expected: str | None = None,
        next_step: str | None = None,
    ) -> None:
        self.problem = problem
        self.field = field
        self.found = found
        self.expected = expected
        self.next_step = next_step
        super().__init__(self.text())

    def text(self) -> str:
        """Format the message: the problem, then one indented line per detail."""
        lines = [_printable(self.problem)]
        details = (
            ("field", self.field),
            ("found", self.found),
            ("expected", self.expected),
            ("next step", self.next_step),
        )
        for label, value in details:
            if value is not None:
                lines.append(f"  {label + ':':<11}{_printable(str(value))}")
        return "\n".join(lines)

    def __reduce__(self) -> tuple[Any, ...]:
        details = {"field": self.field, "found": self.found, "expected": self.expected, "next_step": self.next_step}
        return partial(type(self), **details), (self.problem,)


def _printable(text: str) -> str:
    """Shorten huge values and escape control characters, so that user input cannot flood or alter the terminal."""
    text = _shorten("\n".join(_shorten(line, MAX_LINE_CHARS) for line in text.split("\n")), MAX_DETAIL_CHARS)
    return _CONTROL.sub(lambda match: repr(match[0])[1:-1], text)


def _shorten(text: str, limit: int) -> str:
    if len(text) <= limit:
        return text
    end_chars = limit // 6
    return f"{text[:end_chars]} [{len(text) - 2 * end_chars:,} characters omitted] {text[-end_chars:]}"


class ConfigError(TrainingKitError):
    """A recipe, an option or an argument cannot be used as written."""

    exit_code = BAD_INPUT


class DataError(TrainingKitError):
    """Data is missing, empty, damaged or of the wrong kind."""

    exit_code = BAD_INPUT


class ModelError(TrainingKitError):
    """A model cannot be built, loaded or exported."""

    exit_code = BAD_INPUT


class ClusterError(TrainingKitError):
    """Workers cannot be started, or cannot find each other."""


class RunFolderError(TrainingKitError):
    """A run folder is missing, not writable or invalid."""

    exit_code = BAD_INPUT


class StorageError(TrainingKitError):
    """A bucket is missing or unreachable, or has refused a request."""


class CheckpointError(TrainingKitError):
    """A snapshot cannot be written, or no complete snapshot can be read."""


class SavedElsewhere(CheckpointError):
    """A run's last snapshot could not be written on this host, but other hosts have it."""


class PeerLost(TrainingKitError):
    """Communication with another rank failed. The root cause is on that rank."""


class StepError(TrainingKitError):
    """A training step failed in the model, the loss or the user's code."""


class OutOfMemory(TrainingKitError):
    """A rank could not allocate what it needed."""


_OOM_MESSAGES = ("can't allocate memory", "not enough memory", "out of memory", "_status_alloc_failed")
"""Fragments of PyTorch's out-of-memory messages on CPUs and GPUs."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether `error` is a failed allocation on the host or a device."""
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":  # avoids importing torch
        return True
    return isinstance(error, RuntimeError) and any(words in str(error).lower() for words in _OOM_MESSAGES)


def explain_out_of_memory(error: BaseException) -> BaseException:
    """Convert an allocation failure to `OutOfMemory` with advice. Return other errors unchanged.

    During training, `trainer.memory.accounting` does this instead and adds a memory breakdown.
    """
    if isinstance(error, TrainingKitError) or not is_out_of_memory(error):
        return error
    return OutOfMemory(
        "A worker ran out of memory.",
        field="memory",
        found=(str(error).strip() or "no memory left").splitlines()[0],
        expected="parameters, gradients, optimizer states and activations that fit in a worker's memory",
        next_step="Close other programs that use this memory. `trainingkit memory`, with the run's recipe and options, "
        "lists settings that need less, such as model.quantization=nf4 with LoRA or parallel.shard=N without.",
    )


def explain_broken_import(error: BaseException) -> BaseException:
    """Convert a failed import to an error that names the broken package. Return other errors unchanged.

    transformers imports lazily and reports such a failure as a missing class, which hides the package at fault.
    """
    causes: list[BaseException] = []
    cause: BaseException | None = error
    while isinstance(cause, Exception) and cause not in causes:
        causes.append(cause)
        cause = cause.__cause__ or (None if cause.__suppress_context__ else cause.__context__)
    for cause in reversed(causes):
        if not isinstance(cause, TrainingKitError) and (package := _package_being_imported(cause)):
            name, version = package
            kinds = (each for each in (ConfigError, DataError, ModelError) if isinstance(error, each))
            kind: type[TrainingKitError] = next(kinds, TrainingKitError)
            return kind(
                f"The installed package {name} {version} cannot be imported.",
                found=f"{type(cause).__name__}: {cause}",
                expected="packages whose versions fit together",
                next_step=f"Run: pip install --upgrade {name}. If you do not need it, uninstall it instead. "
                "A new virtual environment avoids such conflicts.",
            )
    return error


def _package_being_imported(error: BaseException) -> tuple[str, str] | None:
    """Return the name and version of the installed package whose module-level code raised `error`, if any."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__) if frame.f_code.co_name == "<module>"]
    if not frames:
        return None
    from importlib import metadata

    top_level = str(frames[-1].f_globals.get("__name__")).partition(".")[0]
    for package in map(metadata.distribution, metadata.packages_distributions().get(top_level, ())):
        if frames[-1].f_code.co_filename.startswith(str(package.locate_file(top_level))):  # not an editable project
            return package.name, package.version
    return None
