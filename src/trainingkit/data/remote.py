"""List, read and download data files that may lie at a URL.

A remote `DataFile` has its URL as `path`, and the version that the listing showed. Reads wait out an outage, and fail
if the object has been replaced since then.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import hashlib
import json
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from dataclasses import replace
from pathlib import Path
from typing import Any

import filelock

from trainingkit.core.errors import DataError, StorageError
from trainingkit.core.files import cache_folder
from trainingkit.core.logging import print_line
from trainingkit.core.status import with_progress
from trainingkit.core.url_files import check_bucket_url
from trainingkit.core.urls import RemoteFile, as_url, is_url, list_url, open_url, storage_errors
from trainingkit.data.files import DataFile, advise_on_ranges, find_files

MAX_OUTAGE_S = 1800.0
FIRST_PAUSE_S = 0.5
MAX_PAUSE_S = 30.0
PARALLEL_DOWNLOADS = 16
FIELD = "data.path"

_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)
_LISTINGS: ContextVar[dict[str, list[DataFile]] | None] = ContextVar("listings", default=None)


@contextlib.contextmanager
def listing_once() -> Iterator[None]:
    """Make `list_files` list each URL only once, because a large bucket takes many requests."""
    outer = _LISTINGS.get()
    token = _LISTINGS.set({} if outer is None else outer)
    try:
        yield
    finally:
        _LISTINGS.reset(token)


def list_files(path: str, *, field: str = FIELD, refuse_broken_links: bool = False) -> list[DataFile]:
    """Return the files of `find_files` for a local path, or those of a URL by the same rules.

    Raises:
        DataError: If there are no files.
        StorageError: If the bucket cannot be listed.
    """
    if not is_url(path):
        return find_files(path, field=field, refuse_broken_links=refuse_broken_links)[0]
    url = check_bucket_url(path, field=field)
    listings = _LISTINGS.get()
    if listings is None:
        return _list_objects(url, field)
    if url not in listings:
        listings[url] = _list_objects(url, field)
    return listings[url]


def _list_objects(url: str, field: str) -> list[DataFile]:
    from fsspec.utils import glob_translate

    parts = url.split("/")
    depth = next((depth for depth, part in enumerate(parts) if glob.has_magic(part)), len(parts))
    root = "/".join(parts[:depth])
    pattern = re.compile(glob_translate("/".join(parts[depth:]) or "**"))
    objects = list_url(root, field=field)
    if "" in objects:
        root, _, name = root.rpartition("/")
        objects = {name: objects[""]}
    files = [
        DataFile(name, Path(root, name), remote.size, version=remote.version)
        for name, remote in objects.items()
        # This also rules out "..", which would lead a download out of its folder.
        if remote.size and pattern.match(name) and not any(part.startswith(".") for part in name.split("/"))
    ]
    if not files:
        raise DataError(
            "There is nothing at this URL.",
            field=field,
            found=url,
            expected="an object, a folder or a glob with objects that are not empty",
            next_step=advise_on_ranges(url) or "Check the spelling. Names that begin with a dot are not read.",
        )
    return files


def with_versions(files: Sequence[DataFile]) -> list[DataFile]:
    """Give local files their modification time as their version, so that a later read notices a change."""
    return [file if is_url(file.path) else replace(file, version=_local_state(file).version) for file in files]


def files_key(files: Sequence[DataFile], *settings: object) -> str:
    """Return a cache key for these versions of these files."""
    states = [(location(file), file.name, file.n_bytes, file.version) for file in files]
    return hashlib.sha256(json.dumps([states, settings]).encode()).hexdigest()[:32]


def listing_digest(files: Sequence[DataFile], *settings: object) -> str:
    """Return a digest of the files' sizes and of remote versions, which is the same on all hosts."""
    states = [(file.n_bytes, file.version if is_url(file.path) else "") for file in files]
    return hashlib.sha256(json.dumps([states, settings]).encode()).hexdigest()


def location(file: DataFile) -> str:
    """Return a file's URL or absolute path."""
    return as_url(file.path) if is_url(file.path) else str(file.path.absolute())


def read_range(file: DataFile, start: int, stop: int) -> bytes:
    """Return the bytes [start, stop) of a file that has a version, or fewer at its end.

    Raises:
        DataError: If the file has changed.
        StorageError: If the storage refuses the request, or fails for `MAX_OUTAGE_S`.
    """
    stop = min(stop, file.n_bytes)
    if is_url(file.path):
        return _request(file, lambda storage, key: storage.cat_file(key, start=start, end=stop))
    require_unchanged(file)
    with open(file.path, "rb") as handle:
        handle.seek(start)
        return handle.read(stop - start)


def download(files: Sequence[DataFile], folder: Path) -> list[DataFile]:
    """Download the remote ones of these files into `folder` under their names, and return all as local files."""

    def download_one(file: DataFile) -> DataFile:
        if not is_url(file.path):
            require_unchanged(file)
            return file
        target = folder / file.name
        if not target.is_file():
            target.parent.mkdir(parents=True, exist_ok=True)
            partial = target.with_name(f".{target.name}.part")
            _request(file, lambda storage, key: storage.get_file(key, str(partial)))
            partial.replace(target)
        return replace(file, path=target)

    pool = ThreadPoolExecutor(PARALLEL_DOWNLOADS)
    try:
        downloads = pool.map(download_one, files) if len(files) > 1 else map(download_one, files)
        return list(with_progress(downloads, lambda done: f"{done:,} of {len(files):,} files", label="Downloading"))
    finally:
        pool.shutdown(cancel_futures=True)


def fetch_whole(path: str, *, field: str = FIELD) -> str:
    """Return a local path as it is, or the path of a URL's copy in the cache. A changed URL gets a new copy."""
    if not is_url(path):
        return path
    files = list_files(path, field=field)
    if location(files[0]) == as_url(path):
        return str(fetch_files(files) / files[0].name)
    name = as_url(path).rpartition("/")[2]
    return str(fetch_files(files, "data" if glob.has_magic(name) or name.startswith(".") else name))


def fetch_files(files: Sequence[DataFile], name: str = "") -> Path:
    """Return a folder in the cache, with an optional `name`, that holds these remote files."""
    entry = cache_folder("downloads") / files_key(files)
    with cache_errors(entry.parent):
        entry.parent.mkdir(parents=True, exist_ok=True)
        with filelock.FileLock(entry.with_suffix(".lock")):
            download(files, entry / name)
    return entry / name


@contextlib.contextmanager
def cache_errors(folder: Path) -> Iterator[None]:
    """Explain a failure to write to a folder of the cache."""
    try:
        yield
    except OSError as error:
        raise DataError(
            f"The data cannot be cached: {error.strerror}.",
            field=FIELD,
            found=str(error.filename or folder),
            expected="a writable cache folder with enough free space",
            next_step="Free some space there, or set XDG_CACHE_HOME to another folder.",
        ) from error


def require_unchanged(file: DataFile) -> None:
    """Raise DataError unless a file still has its size and version."""
    now = list_url(file.path, field=FIELD).get("") if is_url(file.path) else _local_state(file)
    if now != (file.n_bytes, file.version):
        raise DataError(
            "A data file changed while it was in use.",
            field=FIELD,
            found=f"{location(file)} " + ("was replaced" if now and now.size else "is gone"),
            expected=f"the {file.n_bytes} bytes that it had when the data was opened",
            next_step="Restore the file, then resume the run.",
        )


def _local_state(file: DataFile) -> RemoteFile:
    try:
        status = os.stat(file.path)  # noqa: PTH116 - this runs for each sample
    except OSError:
        return RemoteFile(0, "")
    return RemoteFile(status.st_size, str(status.st_mtime_ns))


def _request[T](file: DataFile, read: Callable[[Any, str], T]) -> T:
    """Call `read(storage, key)` until it succeeds, and check afterward that it has read the listed version."""
    deadline = time.monotonic() + MAX_OUTAGE_S
    pause_s = FIRST_PAUSE_S
    while True:
        try:
            return _request_once(file, read)
        except StorageError as error:
            cause = error.__cause__
            if isinstance(cause, OSError) and cause.errno in _DISK_ERRORS:
                raise cause from None
            is_refused = isinstance(cause, PermissionError | FileNotFoundError) or "Credential" in type(cause).__name__
            if is_refused or time.monotonic() > deadline:
                raise
            if pause_s == 4 * FIRST_PAUSE_S:
                print_line(f"Warning: data cannot be read: {error.found}. Trying for {MAX_OUTAGE_S / 60:.0f} minutes.")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, MAX_PAUSE_S)


def _request_once[T](file: DataFile, read: Callable[[Any, str], T]) -> T:
    storage, key = open_url(file.path, field=FIELD)
    try:
        with storage_errors(location(file), field=FIELD):
            return read(storage, key)
    finally:  # A replaced object also explains a failure, such as a range beyond its end.
        require_unchanged(file)
