"""Let files cross a script's barriers and broadcasts. The launchers send them (see `launch.sharing`)."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from trainingkit.cluster.groups import OWN_GROUP_PREFIX
from trainingkit.compat.distributed import object_converters
from trainingkit.compat.trainer import replaced
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.launch.sharing.connection import Connection
from trainingkit.launch.sharing.opening import EXCHANGE_VARIABLE, FileOpener, read_offers

MAX_TRANSLATED_DEPTH = 4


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
    """Fetch large files when this process opens them, also through the native code of PyTorch and safetensors."""
    if EXCHANGE_VARIABLE not in os.environ:
        return
    opener = FileOpener()
    opener.install()

    def read(original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        opener.prepare(arguments[0] if arguments else keywords.get("filename", keywords.get("f")))
        return original(*arguments, **keywords)

    def save(original: Callable[..., Any], obj: Any, f: Any, *arguments: Any, **keywords: Any) -> Any:
        opener.prepare(f, overwrites=True)
        return original(obj, f, *arguments, **keywords)

    def get_size(original: Callable[..., int], filename: Any) -> int:
        if not (isinstance(filename, int) or Path(os.fsdecode(filename)).is_symlink()):  # A link has the right size.
            opener.prepare(filename)
        return original(filename)

    def patch_safetensors(module: Any) -> None:
        undo.enter_context(wrapped(module, "safe_open", read))

    undo.enter_context(wrapped(torch, "save", save))
    undo.enter_context(replaced(torch.serialization, "save", torch.save))  # Pickle looks it up there.
    undo.enter_context(wrapped(torch.jit, "load", read))
    undo.enter_context(wrapped(os.path, "getsize", get_size))
    undo.enter_context(wrapped(os.path, "realpath", opener.resolve))
    for name in ("safetensors", "safetensors.torch"):
        undo.enter_context(after_import(name, patch_safetensors))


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
