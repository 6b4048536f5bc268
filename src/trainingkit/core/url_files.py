"""Copy small folders between a bucket and this machine: models, tokenizers and recipes into the cache, exports out."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import tempfile
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path, PurePosixPath
from typing import TYPE_CHECKING

from trainingkit.core.errors import ConfigError, StorageError
from trainingkit.core.files import cache_folder
from trainingkit.core.logging import LOG, print_detail
from trainingkit.core.units import format_bytes
from trainingkit.core.urls import RemoteFile, check_url, list_url, open_url, storage_errors, upload_file

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

SCHEMES = ("s3", "gs", "gcs")
ANNOUNCED_BYTES = 50e6
_LAST_FILES = ("config.json", "adapter_config.json")
"""Loaders start with these, so an interrupted upload is never taken for a model."""
_UNREACHABLE: set[str] = set()
"""The URLs for which this process does not wait again."""


def check_bucket_url(path: str | os.PathLike[str], *, field: str) -> str:
    """Return the text of a URL, or raise ConfigError unless it names a bucket. Another host may have chosen it."""
    url = check_url(path, field=field)
    if url.partition("://")[0] not in SCHEMES:
        advice = "Use an s3:// or gs:// URL, or a local path."
        raise ConfigError("This kind of URL is not supported here.", field=field, found=url, next_step=advice)
    return url


@functools.cache
def _list_once(url: str, field: str) -> dict[str, RemoteFile]:
    """List a folder once per process, so that all its readers get the same version."""
    listing = list_url(url, field=field)
    if not listing:
        raise ConfigError("There is nothing at this URL.", field=field, found=url, next_step="Check the URL.")
    return {name: file for name, file in listing.items() if ".." not in name.split("/")}


def matching_objects(path: str | os.PathLike[str], patterns: Sequence[str], *, field: str) -> dict[str, RemoteFile]:
    """Return the objects below a URL that match any of the glob patterns. A URL of one object gives the name ""."""

    def matches(name: str) -> bool:
        return any(fnmatchcase(name, each) and name.count("/") == each.count("/") for each in patterns)

    listing = _list_once(check_bucket_url(path, field=field), field)
    return {name: file for name, file in listing.items() if not name or matches(name)}


def cached_copy(path: str | os.PathLike[str], patterns: Sequence[str] = (), *, field: str) -> Path:
    """Return a local copy of the object at a URL, or of those files in its folder that match `patterns`.

    A file is downloaded again once its object has changed. If the bucket is unreachable, an earlier copy is used.

    Raises:
        ConfigError: If there is nothing at the URL.
        StorageError: If the bucket cannot be read, and the cache lacks the files.
    """
    from filelock import FileLock  # `--help` does not need it.

    url = check_bucket_url(path, field=field)
    home = cache_folder("urls").absolute() / hashlib.sha256(url.encode()).hexdigest()[:24]
    copy = home / "files" / PurePosixPath(url).name
    request = home / f"complete-{hashlib.sha256(repr(sorted(patterns)).encode()).hexdigest()[:16]}"
    if url in _UNREACHABLE and request.exists():
        return copy
    try:
        objects = matching_objects(url, patterns, field=field)
    except StorageError as error:
        if not request.exists():
            raise
        _UNREACHABLE.add(url)
        LOG.warning("%s could not be checked, so its cached copy is used. %s", url, error.problem)
        return copy
    with _explained_disk_errors(field):
        (copy.parent if "" in objects else copy).mkdir(parents=True, exist_ok=True)
        with FileLock(home / "lock"):  # The ranks of a host download each file once.
            for file in copy.rglob("*") if copy.is_dir() else ():
                if file.is_file() and str(file.relative_to(copy)) not in _list_once(url, field):
                    file.unlink()
            for name, remote in objects.items():
                _download(f"{url}/{name}".rstrip("/"), remote, copy / name, home, field)
            request.touch()
    return copy


def _download(url: str, remote: RemoteFile, file: Path, home: Path, field: str) -> None:
    version = home / f"version-{hashlib.sha256(url.encode()).hexdigest()[:24]}"
    if file.is_file() and version.is_file() and version.read_text() == repr(remote):
        return
    if remote.size > ANNOUNCED_BYTES:
        text = f"Downloading {url} ({format_bytes(remote.size)})."
        print_detail(text, brief=text)
    storage, key = open_url(url, field=field)
    partial = home / "partial"
    with storage_errors(url, field=field):
        storage.get_file(key, str(partial))
    file.parent.mkdir(parents=True, exist_ok=True)
    partial.replace(file)
    version.write_text(repr(remote))


@contextlib.contextmanager
def _explained_disk_errors(field: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ConfigError(
            f"The files of a URL cannot be cached: {error.strerror}.",
            field=field,
            found=error.filename,
            next_step="Set XDG_CACHE_HOME to a writable folder with enough space.",
        ) from error


@contextlib.contextmanager
def uploaded_folder(path: str | os.PathLike[str], *, field: str) -> Iterator[Path]:
    """Yield the path of a new local folder, whose files are uploaded to a URL when the block ends.

    Raises:
        ConfigError: If the URL already has objects.
        StorageError: If a request fails. The objects that were uploaded until then are deleted, if possible.
    """
    url = check_bucket_url(path, field=field)
    if list_url(url, field=field):
        advice = "Choose another URL, or delete these objects."
        raise ConfigError("The output folder is not empty.", field=field, found=url, next_step=advice)
    parent = cache_folder("urls")  # /tmp is often too small for a model.
    with _explained_disk_errors(field):
        parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=parent) as temporary:
        folder = Path(temporary, PurePosixPath(url).name)
        yield folder
        files = sorted(filter(Path.is_file, folder.rglob("*")), key=lambda file: file.name in _LAST_FILES)
        storage, root = open_url(url, field=field)
        with contextlib.ExitStack() as undo:
            for file in files:
                name = file.relative_to(folder)
                upload_file(file, f"{url}/{name}", field=field)
                undo.callback(_delete_if_possible, storage, f"{root}/{name}")
            undo.pop_all()


def _delete_if_possible(storage: AbstractFileSystem, key: str) -> None:
    with contextlib.suppress(Exception):  # The upload's own error is the one to report.
        storage.rm_file(key)
