"""In a worker of a received script, enter the files that the script writes in the run's ledger, for `clean`.

Files that other programs or other native libraries write are not seen, so `clean` keeps them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import safetensors.torch
import torch

from trainingkit.compat.trainer import replaced
from trainingkit.core.run_files import note_moved, note_opened
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.scripts.sharing.same_program import WORK_VARIABLE


@contextlib.contextmanager
def recording_writes() -> Iterator[None]:
    """Record what this process and its forks write into the folder of the received files, if there is one."""
    if WORK_VARIABLE not in os.environ:
        yield
        return
    import tokenizers

    recorder = _WriteRecorder(Path(os.environ[WORK_VARIABLE]))
    sys.addaudithook(recorder.audit)
    with contextlib.ExitStack() as undo:
        # These open their second argument in native code, which raises no audit event.
        for owner, name in ((torch, "save"), (safetensors.torch, "serialize_file"), (tokenizers.Tokenizer, "save")):
            undo.enter_context(replaced(owner, name, recorder.wrap(getattr(owner, name))))
        undo.enter_context(replaced(torch.serialization, "save", torch.save))  # Pickle looks it up there.
        yield


class _WriteRecorder:
    def __init__(self, work: Path) -> None:
        self._work = work.resolve()
        self._run = RunFolder(work.parent)
        self._noted: set[Path] = set()

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "open" and arguments[2] & os.O_CREAT:
            self._note(arguments[0], replaces=bool(arguments[2] & os.O_TRUNC))
        elif event in ("os.link", "os.symlink"):
            self._note(arguments[1], replaces=False)
        elif event == "os.rename":
            source, target = map(self._path_in_work, arguments[:2])
            if source and target:
                self._noted.clear()
                note_moved(self._run, source, target)

    def wrap(self, save: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(save)
        def note_and_save(*arguments: Any, **keywords: Any) -> Any:
            self._note(arguments[1] if len(arguments) > 1 else keywords.get("f"), replaces=True)
            return save(*arguments, **keywords)

        return note_and_save

    def _note(self, file: Any, *, replaces: bool) -> None:
        path = self._path_in_work(file)
        # A file to which the script only adds may hold the user's lines.
        if path and path not in self._noted and (replaces or not os.path.lexists(path)):
            self._noted.add(path)
            note_opened(self._run, path)

    def _path_in_work(self, file: Any) -> Path | None:
        if not isinstance(file, str | bytes | os.PathLike):
            return None
        with contextlib.suppress(OSError, ValueError):  # The script's own call reports a bad path.
            given = Path(os.fsdecode(file))
            path = Path(os.path.realpath(given.parent), given.name)
            return path if path.is_relative_to(self._work) else None
        return None
