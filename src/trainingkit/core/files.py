"""File utilities: expand and shorten paths, locate the cache folder, and write files atomically and durably."""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.urls import check_url, is_url

SEEK_BUFFER_BYTES = 8192
"""The buffer for a file of which only small parts are read. Python's own would read 128 KiB after each seek."""
CRC_BLOCK_BYTES = 1 << 20


def user_path(path: str | Path) -> Path:
    """Expand a leading `~` or `~name`, as a shell does."""
    try:
        return Path(path).expanduser()
    except RuntimeError:  # unknown user, so "~name" is a literal file name
        return Path(path)


def resolve_all(paths: Iterable[Path]) -> Iterator[Path]:
    """Yield what `Path.resolve` returns for each file, but resolve each folder only once."""
    is_resolved = functools.cache(lambda folder: os.path.realpath(folder) == folder)
    resolve_folder = functools.cache(lambda folder: Path(folder).resolve())
    for path in paths:
        folder, name = os.path.split(path)
        if os.path.islink(path):  # noqa: PTH114  An unreadable folder is no error here.
            yield path.resolve()
        else:
            yield path if is_resolved(folder) else resolve_folder(folder) / name


def short_path(path: str | os.PathLike[str]) -> str:
    """Make `path` relative to the current folder if it is inside it."""
    shown = os.path.relpath(path)
    return os.fspath(path) if shown.startswith("..") else shown


def cache_folder(name: str) -> Path:
    """Return `$XDG_CACHE_HOME/trainingkit/NAME`, with `~/.cache` as the default cache home.

    If the user may not write there, as in a read-only container, return a private temporary folder instead.

    Raises:
        RuntimeError: If the user has neither a home folder nor a temporary one.
    """
    try:
        usual = _cache_home() / "trainingkit" / name
    except RuntimeError:
        if (temporary := _temporary_cache()) is None:
            raise
        return temporary / name
    if _is_read_only(usual) and (temporary := _temporary_cache()):
        return temporary / name
    return usual


def redirect_library_caches() -> None:
    """Move the caches of Triton and Hugging Face into ours if their default folders cannot be written.

    Hugging Face's libraries read the variable on import. Their existing folder may hold models, and stays in use.
    """
    with contextlib.suppress(RuntimeError):
        if "TRITON_HOME" not in os.environ and _is_read_only(Path.home() / ".triton" / "cache"):
            os.environ["TRITON_HOME"] = str(cache_folder("triton"))
        hub = _cache_home() / "huggingface"
        if "HF_HOME" not in os.environ and not os.access(hub, os.R_OK) and _is_read_only(hub):
            os.environ["HF_HOME"] = str(cache_folder("huggingface"))


def _cache_home() -> Path:
    from platformdirs.unix import Unix  # `--help` does not need it.

    return Unix().user_cache_path.expanduser()  # `expanduser` raises RuntimeError for a user without a home.


def _is_read_only(folder: Path) -> bool:
    """Return whether permissions or the file system forbid creating a folder, or writing to it."""
    nearest = next(path for path in (folder, *folder.absolute().parents) if os.access(path, os.F_OK))
    return not os.access(nearest, os.W_OK) or nearest == Path(os.devnull)


def _temporary_cache() -> Path | None:
    """Create a temporary folder that all processes of this user find. Return None unless it is private."""
    try:
        folder = Path(tempfile.gettempdir()) / f"trainingkit-cache-{os.getuid()}"
        folder.mkdir(mode=0o700, exist_ok=True)
        status = folder.lstat()
    except OSError:
        return None
    # The cache holds invitations and compiled code, and another user could have created the folder first.
    if status.st_uid != os.getuid() or folder.is_symlink() or status.st_mode & 0o077:
        return None
    _announce_temporary_cache(folder)
    return folder


@functools.cache
def _announce_temporary_cache(folder: Path) -> None:
    LOG.warning("The cache folder is not writable, so %s is used. Set XDG_CACHE_HOME to choose another.", folder)


def fsync_folder(folder: Path) -> None:
    """Make a creation or a rename inside `folder` durable."""
    handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)


@contextlib.contextmanager
def open_atomic(path: Path, *, durable: bool = True, private: bool = False) -> Iterator[BinaryIO]:
    """Yield a temporary file that replaces `path` when the block ends. If anything fails, the old file remains.

    Args:
        durable: Wait until the new file would survive a power failure.
        private: Let only this user read the file. Otherwise, it gets the permissions of any new file.
    """
    if path.exists() and not path.is_file():
        raise FileExistsError(errno.EEXIST, "the path exists and is not a regular file", str(path))
    # Process ids are not unique on a shared disk, and `tempfile` would make every file private.
    temporary = path.with_name(f".{path.name}.{int.from_bytes(os.urandom(4))}.tmp")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if private else 0o666)
    try:
        with open(descriptor, "wb") as file:
            yield file
            if durable:
                file.flush()
                os.fsync(descriptor)
        temporary.replace(path)
    except BaseException:
        with contextlib.suppress(OSError):
            temporary.unlink()
        raise
    if durable:
        fsync_folder(path.parent)


def write_atomic(path: Path, content: str | bytes) -> None:
    """Replace `path` atomically and durably. On OSError, the old file remains."""
    with open_atomic(path) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def end_last_line(path: Path) -> None:
    """Terminate a line that a killed process left incomplete, so that appended lines stay readable."""
    if not path.exists() or path.stat().st_size == 0:
        return
    with open(path, "rb+") as handle:
        handle.seek(-1, os.SEEK_END)
        if handle.read(1) != b"\n":
            handle.write(b"\n")


def crc32_of(path: Path, after_block: Callable[[], object] = bool) -> int:
    """Compute the zlib CRC-32 of a file, reading it in blocks and calling `after_block` for each."""
    crc = 0
    with open(path, "rb") as handle:
        while block := handle.read(CRC_BLOCK_BYTES):
            crc = zlib.crc32(block, crc)
            after_block()
    return crc


def check_local_path(path: str | os.PathLike[str], *, field: str) -> None:
    """Raise `ConfigError` if a path is a URL, which would silently become a local folder such as `s3:/bucket`."""
    if is_url(path):
        raise ConfigError(
            "URLs are not supported for this path.",
            field=field,
            found=check_url(path, field=field),
            expected="a local path",
            next_step="Name a local path. A URL works for a run, its data, its model and an export.",
        )


def check_json_path(path: Path | None) -> None:
    """Raise `ConfigError` before a long command starts, if its result could not be stored at `path`."""
    if path is not None and (path.is_dir() or not path.parent.is_dir()):
        raise ConfigError(
            "`--json` must name a file in an existing folder.",
            field="--json",
            found=str(path),
            next_step="Create the folder, or choose another file.",
        )


def remove_path(path: Path) -> None:
    """Remove a file, a link or a whole folder, if it exists. The target of a link stays."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
