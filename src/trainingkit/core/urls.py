"""URLs of object stores, such as `s3://bucket/key`, which fsspec opens with each provider's usual credentials.

A URL is stored in recipes, printed, and sent to other hosts. `check_url` therefore refuses one that holds a secret.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from trainingkit.core.errors import ConfigError, StorageError

if TYPE_CHECKING:
    from fsspec import AbstractFileSystem

_SCHEME = re.compile(r"((?:\w+::)*[A-Za-z][\w+.-]+):/+")
"""Matches the scheme of a URL, also after `Path` has merged its slashes. fsspec chains schemes with `::`."""
_USER = r"(?<=://)(?:[^/]*|[^/:]*:.*)@"
"""Matches `user@` and `user:password@`. A password may have slashes, as the secret keys of AWS do."""
_QUERY = r"\?[^=]*=.*"
"""Matches a query with values. A lone `?` is a wildcard."""
PART_BYTES = 8 << 20
"""Large files are uploaded in parts of this size, of which s3fs holds ten in memory."""
_PACKAGES = {"s3": "s3fs", "s3a": "s3fs", "gs": "gcsfs", "gcs": "gcsfs"}
_CREDENTIALS = (
    "For S3, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY or AWS_PROFILE, and AWS_ENDPOINT_URL for another "
    "provider. For GCS, set GOOGLE_APPLICATION_CREDENTIALS."
)


class RemoteFile(NamedTuple):
    """An object's size in bytes, and a text that changes whenever the object is replaced."""

    size: int
    version: str


def is_url(path: str | os.PathLike[str]) -> bool:
    """Return whether a path starts with a scheme, such as `s3://`."""
    return _SCHEME.match(os.fspath(path)) is not None


def as_url(path: str | os.PathLike[str]) -> str:
    """Return the text of a URL without a final slash, restoring the `//` that `Path` merges."""
    text = os.fspath(path)
    scheme = _SCHEME.match(text)
    assert scheme is not None, "the caller has checked is_url"
    slashes = "///" if scheme[1].lower() == "file" else "//"
    return f"{scheme[1]}:{slashes}{text[scheme.end() :].rstrip('/')}"


def redact(path: str | os.PathLike[str]) -> str:
    """Return a URL without its user, password and query, for messages."""
    return re.sub(_QUERY, "?...", re.sub(_USER, "...@", as_url(path)))


def check_url(path: str | os.PathLike[str], *, field: str) -> str:
    """Return `as_url(path)`. This contacts nothing.

    Raises:
        ConfigError: If the URL holds a secret, chains file systems, or names a local file.
    """
    url = as_url(path)
    if redact(url) != url:
        raise ConfigError(
            "A URL must not hold credentials or a signed query, because it is stored and sent to other hosts.",
            field=field,
            found=redact(url),
            expected="a URL such as s3://bucket/folder",
            next_step=_CREDENTIALS,
        )
    scheme, _, rest = url.partition("://")
    if scheme.lower() in ("file", "local"):
        next_step = f"Write the path itself: {rest}"
        raise ConfigError("A local path needs no scheme.", field=field, found=url, next_step=next_step)
    if "::" in scheme or "://" in rest or not rest:
        next_step = "Name one bucket and a path in it, such as s3://bucket/folder."
        raise ConfigError("This URL is not supported.", field=field, found=url, next_step=next_step)
    return url


def open_url(path: str | os.PathLike[str], *, field: str) -> tuple[AbstractFileSystem, str]:
    """Return the file system of a URL, and the URL's path in it. Make requests inside `storage_errors`.

    Listings are not cached, because other hosts write to the same bucket. Call this again after a fork.

    Raises:
        ConfigError: If `check_url` refuses the URL, or the package for its scheme is missing.
    """
    import fsspec  # `--help` does not need it.

    url = check_url(path, field=field)
    scheme = url.partition("://")[0]
    try:
        fsspec.get_filesystem_class(scheme)
    except (ImportError, ValueError) as error:
        package = _PACKAGES.get(scheme)
        raise ConfigError(
            f"No installed package opens {scheme}:// URLs.",
            field=field,
            found=url,
            next_step=f"Run: pip install {package}" if package else f"Use s3:// or gs://. {error}",
        ) from error
    with storage_errors(url, field=field):
        return fsspec.url_to_fs(url, use_listings_cache=False)


@contextlib.contextmanager
def storage_errors(url: str, *, field: str) -> Iterator[None]:
    """Convert the failure of a request into a `StorageError`. Providers raise many classes besides OSError."""
    try:
        yield
    except ConfigError, StorageError:
        raise
    except Exception as error:
        if isinstance(error, PermissionError) or "Credential" in type(error).__name__:
            problem = "The storage has refused this machine's credentials, or there are none."
            next_step = _CREDENTIALS
        elif isinstance(error, FileNotFoundError):
            problem = "The bucket or the object does not exist."
            next_step = "Check the URL. TrainingKit does not create buckets."
        else:
            problem = "A request to the storage has failed."
            next_step = "Check the network and the storage's endpoint, and try again."
        # A provider's message may quote a signed request.
        cause = re.sub(_QUERY, "?...", str(error).partition("\n")[0])
        found = f"{redact(url)} ({type(error).__name__}: {cause})"
        raise StorageError(problem, field=field, found=found, next_step=next_step) from error


def list_url(path: str | os.PathLike[str], *, field: str) -> dict[str, RemoteFile]:
    """Return the objects below a URL by their relative names, in order. A URL of one object gives the name "".

    Raises:
        StorageError: If the bucket is missing or cannot be listed. It is never taken for an empty one.
    """
    storage, root = open_url(path, field=field)
    with storage_errors(as_url(path), field=field):
        listing: dict[str, dict[str, Any]] = storage.find(root, detail=True)  # pyright: ignore[reportAssignmentType]
    return {
        name.removeprefix(root).lstrip("/"): RemoteFile(details["size"], _version(details))
        for name, details in sorted(listing.items())
        if details["type"] == "file" and not name.endswith("/")
    }


def upload_file(path: Path, url: str, *, field: str, on_progress: Callable[[int], object] = bool) -> None:
    """Copy a file to a URL. After each part, `on_progress` gets the bytes sent so far, and may raise to abort."""
    from fsspec.callbacks import Callback

    storage, key = open_url(url, field=field)
    callback: Any = Callback(hooks={"progress": lambda _size, sent, **_: sent and on_progress(sent)})
    with storage_errors(url, field=field):
        storage.put_file(str(path), key, callback=callback, chunksize=PART_BYTES)


def _version(details: dict[str, Any]) -> str:
    keys = ("ETag", "etag", "generation", "LastModified", "mtime", "created")
    return next((str(details[key]) for key in keys if details.get(key)), "")
