"""Let files cross a script's barriers and broadcasts. The launchers send them (see `scripts.sharing`)."""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import subprocess
import threading
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.groups import OWN_GROUP_PREFIX
from trainingkit.compat.checkpoint import is_initializing_optimizer
from trainingkit.compat.distributed import object_converters
from trainingkit.compat.trainer import replaced
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.integrations.scripts.sharing.connection import Connection
from trainingkit.integrations.scripts.sharing.opening import EXCHANGE_VARIABLE, FileOpener, read_offers
from trainingkit.integrations.scripts.sharing.same_program import in_spawned_processes

CHILD_HOOK_KEY = "trainingkit"
"""Names the hook that calls `fetch_when_opened` in a spawned process. That of `process_groups` takes precedence."""
MAX_TRANSLATED_DEPTH = 4
NATIVE_OPENERS = {
    "torch": {"save": "write", "from_file": "native map", "jit.load": "read", "jit.ScriptModule.save": "write"},
    "safetensors": {"safe_open": "read", "serialize_file": "write"},
    "safetensors.torch": {"safe_open": "read", "serialize_file": "write"},
    "tokenizers": {"Tokenizer.save": "write"},
    "h5py": {"File.__init__": "native"},
    "pyarrow.parquet": {"ParquetWriter.__init__": "write"},
    "pyarrow.feather": {"write_feather": "write"},
    "pyarrow.ipc": {"RecordBatchFileWriter.__init__": "write", "RecordBatchStreamWriter.__init__": "write"},
    "pyarrow.csv": {"write_csv": "write"},
    "polars": {f"DataFrame.write_{kind}": "write" for kind in ("csv", "parquet", "ipc", "json", "ndjson")},
    "faiss": {"read_index": "read", "write_index": "write"},
    "soundfile": {"SoundFile.__init__": "native"},
    "cv2": {"imread": "read", "imwrite": "write"},
}
"""Functions that open a path without Python, with their kinds of claims. Others fail to open an unfetched file."""
_CLOCKED_COLLECTIVES = ("barrier", "monitored_barrier", "all_reduce")


def send_at_barriers(undo: contextlib.ExitStack) -> None:
    """Catch up with the first host's files, and send this host's before each barrier, until `undo` closes."""
    if EXCHANGE_VARIABLE not in os.environ:
        return
    own, first = read_offers()
    launcher = Connection.to(own.address)
    launcher.request("start")
    lock = threading.Lock()

    def send_first(moment: str, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        if not (torch.compiler.is_compiling() or _is_own_group(keywords.get("group"))):
            try:
                with lock:
                    launcher.request(moment)
            except OSError as error:
                raise dist.DistNetworkError(f"The script's files could not be sent to all hosts. {error}") from None
        return original(*arguments, **keywords)

    c10d, encode, decode = object_converters()
    for name in ("barrier", "monitored_barrier"):
        undo.enter_context(wrapped(dist, name, partial(send_first, "barrier")))
    undo.enter_context(wrapped(dist, "broadcast", partial(send_first, "broadcast")))
    undo.enter_context(wrapped(c10d, encode, partial(send_first, "broadcast")))
    if own != first:
        # This host's own paths may lie inside the first host's project, and must stay as they are.
        folders = {path: path for path in own.roots.values()}
        folders |= {first.roots[name]: path for name, path in own.roots.items()}
        folders = dict(sorted(folders.items(), reverse=True))
        undo.enter_context(wrapped(c10d, decode, partial(_decode_paths, folders)))
        undo.enter_context(wrapped(torch, "load", partial(_decode_paths, folders)))
        undo.enter_context(replaced(torch.serialization, "load", torch.load))


def fetch_when_opened(undo: contextlib.ExitStack) -> None:
    """Fetch large files when this process opens them, and tell the launcher which files it writes, and when."""
    if EXCHANGE_VARIABLE not in os.environ:
        return
    opener = FileOpener()
    opener.install(undo)
    _follow_native_code(opener, undo)
    _follow_file_sets(opener, undo)
    _follow_programs(opener, undo)

    def count_step(*_: object) -> None:
        if torch.compiler.is_compiling():
            uncompiled: Any = torch.compiler.disable(opener.tick)
            uncompiled(is_step=True)
        elif not is_initializing_optimizer():
            opener.tick(is_step=True)

    def count_collective(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        result = original(*arguments, **keywords)
        if not torch.compiler.is_compiling() and keywords.get("group") in (None, dist.group.WORLD):
            opener.tick(is_step=False)
        return result

    def count_saves(checkpoint: Any) -> None:
        undo.enter_context(wrapped(checkpoint, "save", count_collective))

    undo.enter_context(after_import("torch.distributed.checkpoint", count_saves))
    undo.enter_context(register_optimizer_step_pre_hook(count_step))
    for name in _CLOCKED_COLLECTIVES:
        undo.enter_context(wrapped(dist, name, count_collective))


def _follow_native_code(opener: FileOpener, undo: contextlib.ExitStack) -> None:
    def prepare(modes: str, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        paths = [value for value in arguments[:2] if isinstance(value, str | os.PathLike)]
        paths += [
            keywords[key] for key in ("f", "filename", "name", "path", "where", "dest", "file") if key in keywords
        ]
        for path, mode in itertools.product(paths[-1:] if original.__name__ == "save" else paths[:1], modes.split()):
            opener.prepare(path, mode)
        return original(*arguments, **keywords)

    def patch(functions: Mapping[str, str], module: Any) -> None:
        for dotted_name, modes in functions.items():
            *owners, name = dotted_name.split(".")
            with contextlib.suppress(AttributeError, TypeError):  # Another release of the library may lack it.
                undo.enter_context(wrapped(reduce(getattr, owners, module), name, partial(prepare, modes)))

    for library, functions in NATIVE_OPENERS.items():
        undo.enter_context(after_import(library, partial(patch, functions)))
    undo.enter_context(replaced(torch.serialization, "save", torch.save))  # Pickle looks it up there.


def _follow_file_sets(opener: FileOpener, undo: contextlib.ExitStack) -> None:
    """Follow the native libraries that add their own suffixes to a path. `shelve` uses `dbm`."""

    def open_database(suffixes: Sequence[str], original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        path = arguments[0] if arguments else keywords.get("path", keywords.get("file", ""))
        for suffix in suffixes:
            opener.prepare(os.fsdecode(path) + suffix, "native")
        return original(*arguments, **keywords)

    def train(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        option = re.search(r"--model_prefix=(\S+)", " ".join(map(str, arguments)))
        if prefix := option[1] if option else keywords.get("model_prefix"):
            opener.prepare(f"{prefix}.model", "write")
            opener.prepare(f"{prefix}.vocab", "write")
        return original(*arguments, **keywords)

    def patch_database(suffixes: Sequence[str], module: Any) -> None:
        undo.enter_context(wrapped(module, "open", partial(open_database, suffixes)))

    def patch_trainer(module: Any) -> None:
        for name in ("train", "Train"):
            function = partial(train, getattr(module.SentencePieceTrainer, name))
            undo.enter_context(replaced(module.SentencePieceTrainer, name, staticmethod(function)))

    undo.enter_context(after_import("dbm", partial(patch_database, ("", ".db", ".dir", ".pag"))))
    undo.enter_context(after_import("lmdb", partial(patch_database, ("", "/data.mdb"))))
    undo.enter_context(after_import("sentencepiece", patch_trainer))


def _follow_programs(opener: FileOpener, undo: contextlib.ExitStack) -> None:
    def system(original: Callable[..., int], command: Any) -> int:
        opener.prepare_command(["sh", "-c", command], None)
        return original(command)

    def start(original: Callable[..., None], process: Any, args: Any, *arguments: Any, **keywords: Any) -> None:
        is_one_word = isinstance(args, str | bytes | os.PathLike)
        words = [args] if is_one_word else list(args)
        shell = ["sh", "-c"] if keywords.get("shell") else []
        opener.prepare_command([*shell, *words], keywords.get("cwd"))
        original(process, args if is_one_word else words, *arguments, **keywords)

    undo.enter_context(wrapped(os, "system", system))
    undo.enter_context(wrapped(subprocess.Popen, "__init__", start))
    undo.enter_context(in_spawned_processes(CHILD_HOOK_KEY, fetch_when_opened))


def _is_own_group(group: object) -> bool:
    with contextlib.suppress(RuntimeError):  # A group may have no name.
        return isinstance(group, dist.ProcessGroup) and group.group_name.startswith(OWN_GROUP_PREFIX)
    return False


def _decode_paths(folders: Mapping[str, str], original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
    """Translate the first host's absolute paths. Lightning broadcasts its folder, and compares it on resume."""
    return _translate(original(*arguments, **keywords), folders, MAX_TRANSLATED_DEPTH)


def _translate(value: Any, folders: Mapping[str, str], depth: int) -> Any:
    if type(value) is str or isinstance(value, Path):
        for theirs, ours in folders.items():
            if f"{value}/".startswith(f"{theirs}/"):
                return type(value)(ours + str(value).removeprefix(theirs))
    elif depth and type(value) in (list, tuple):
        return type(value)(_translate(item, folders, depth - 1) for item in value)
    elif depth and type(value) is dict:
        return {_translate(key, folders, 0): _translate(item, folders, depth - 1) for key, item in value.items()}
    return value
