"""Send a run's data and local model to the invited hosts that lack them (`--share-data` and `--share-model`).

A member serves the files of these settings, and nothing else. Of a model, both sides allow only safetensors weights,
configuration and tokenizer files. A joining host opens one connection for the data, and one for the model:

    host -> member    the settings whose files it lacks, such as "data.path"
    member -> host    a `_Listing`, then one `_Entry` per file
    host -> member    the first file and byte that it does not have yet
    member -> host    the contents from there on

Files are served as they were when the server started (see `frozen_files`). If that is no longer possible, the entry has
no digest.

The receiver trusts neither the names nor the sizes. It writes to `DIGEST.partial` in its cache, and renames that folder
once every file has its SHA-256. An interrupted download continues where it stopped.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import re
import shutil
import socket
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path
from typing import IO, Any, NamedTuple, TypeVar

from pydantic import NonNegativeInt, TypeAdapter

from trainingkit.cluster.network import Address, ThreadedServer, connect, listen
from trainingkit.config.local_settings import input_paths, setting_of
from trainingkit.core import hub
from trainingkit.core.errors import ClusterError, DataError
from trainingkit.core.files import cache_folder, short_path
from trainingkit.core.logging import print_line
from trainingkit.core.status import ProgressEstimator, ShowStatus
from trainingkit.core.units import format_bytes
from trainingkit.data.dataset_files import find_dataset_files
from trainingkit.data.files import DataFile, find_files
from trainingkit.launch.frozen_files import FrozenFiles
from trainingkit.models.model_folder import ADAPTER_WEIGHTS, weight_files
from trainingkit.models.saved_adapter import ADAPTER_CONFIG

CACHE_NAME = "shared-data"
DATA_SETTINGS = ("data.path", "data.extra_paths", "data.validation_path")
MODEL_SETTINGS = ("model.path", "lora.adapter", "data.tokenizer")
MAX_FILES = 1_000_000
MAX_LINE_BYTES = 1 << 16
MAX_LISTING_CHARS = 1 << 28
"""The limit on all names and digests together, which are held in memory."""
BLOCK_BYTES = 1 << 18
TIMEOUT_S = 600.0
"""How long either side may be silent, which it is while it computes the digest of a large file."""
STALL_S = 60.0
"""How long a member may be silent while it sends contents."""
_MODEL_FILES = (*hub.METADATA_FILES, *hub.WEIGHT_FILES, ADAPTER_CONFIG, ADAPTER_WEIGHTS)
_MODEL_SUFFIXES = (".safetensors", ".json", ".txt", ".jinja", ".model", ".spm", ".tiktoken", ".codes")
_PICKLE_STARTS = (b"\x80", b"PK\x03\x04")
"""The first bytes of a binary pickle, and of the archive that `torch.save` writes."""
_DIGEST = re.compile(r"[0-9a-f]{32}")

T = TypeVar("T")


class _Listing(NamedTuple):
    """The header of a `DataServer` response. `paths` maps each setting to a path within the download's folder."""

    paths: dict[str, str]
    files: NonNegativeInt
    n_bytes: NonNegativeInt


class _Entry(NamedTuple):
    """The name, size and SHA-256 of one shared file.

    Args:
        same_as: The index of an earlier entry for the same file. It becomes a link, because readers recognize a
            validation file among the training files by its resolved path.
    """

    name: str
    n_bytes: NonNegativeInt
    sha256: str
    same_as: NonNegativeInt | None


_KEYS = TypeAdapter(list[str])
_POSITION = TypeAdapter(tuple[NonNegativeInt, NonNegativeInt])
_LISTING = TypeAdapter(_Listing)
_ENTRY = TypeAdapter(_Entry)


@dataclass(frozen=True)
class SharedData:
    """The address at which a member serves the files of the settings `keys`, which are keys of `input_paths`."""

    address: Address
    keys: list[str]


class DownloadInterrupted(ClusterError):
    """The connection to the sharing host has failed. `made_progress` says whether any contents had arrived."""

    def __init__(self, problem: str, *, made_progress: bool = False, **details: Any) -> None:
        super().__init__(problem, **details)
        self.made_progress = made_progress


def model_inputs(table: Mapping[str, Any]) -> dict[str, Path]:
    """Return the local model, adapter and tokenizer of a resolved recipe, and its chat template's folder."""
    inputs = {
        key: path
        for key, path in input_paths(table).items()
        if key in MODEL_SETTINGS or (key == "data.chat_template" and path.is_dir())
    }
    return {key: _model_root(key, path) for key, path in inputs.items()}


def input_files(key: str, path: Path) -> list[DataFile]:
    """Return the files of one of `input_paths`. Of a model's folder, these are only the ones that are loaded."""
    path = _model_root(key, path)
    if key not in MODEL_SETTINGS and not (key == "data.chat_template" and path.is_dir()):
        return find_files(str(path), field=setting_of(key))[0]
    has_weights = key in ("model.path", "lora.adapter")
    patterns = _MODEL_FILES if has_weights else hub.METADATA_FILES
    files = {path} if path.is_file() else set(hub.matching_files(path, patterns))
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # there may be no index
        files |= {each for each in weight_files(path) if has_weights and each.is_file()}
    root = path.parent if path.is_file() else path
    names = {os.path.relpath(each, root): each for each in sorted(files) if _is_model_file(each)}
    return [DataFile(name, each, each.stat().st_size) for name, each in names.items() if not name.startswith(".")]


def _model_root(key: str, path: Path) -> Path:
    """Return the model's folder, since `model.path` may name a file in it."""
    return path.parent if key == "model.path" and path.is_file() else path


def _is_model_file(path: Path) -> bool:
    """Return whether a file is a model file, and neither code nor a pickle, judging by its suffix and first bytes."""
    if not path.name.endswith(_MODEL_SUFFIXES):
        return False
    with open(path, "rb") as file:
        head = file.read(9)
    if path.suffix == ".safetensors":
        return head[8:] == b"{"  # The JSON header follows its length, which takes 8 bytes.
    return not head.startswith(_PICKLE_STARTS)


def data_inputs(table: Mapping[str, Any]) -> dict[str, Path]:
    """Return the local data of a resolved recipe, and its chat template if that is a file."""
    return {
        key: path
        for key, path in input_paths(table).items()
        if setting_of(key) in DATA_SETTINGS or (key == "data.chat_template" and path.is_file())
    }


def is_downloaded(path: Path) -> bool:
    """Return whether `path` is part of a finished download. Only such paths are passed on without `--share-data`."""
    cache = cache_folder(CACHE_NAME).resolve()
    path = path.resolve()
    parts = path.relative_to(cache).parts if path.is_relative_to(cache) else ()
    return len(parts) > 1 and _DIGEST.fullmatch(parts[0]) is not None and path.exists()


class DataServer:
    """Serves the files of `inputs` on a free port of `ip`, from background threads.

    Args:
        inputs: A file, folder or glob for each setting. Hidden files in folders are not served.
        subset: If given, only this subfolder of `data.path` is served.
        copy: Whether to keep copies in case the user changes the files. Downloads in the cache never need one.
        list_files: Returns the files of one input.
    """

    def __init__(
        self,
        ip: str,
        inputs: Mapping[str, Path],
        *,
        subset: str | None = None,
        copy: bool = True,
        list_files: Callable[[str, Path], list[DataFile]] = input_files,
    ) -> None:
        self._inputs = dict(inputs)
        self._files = {key: list_files(key, path) for key, path in inputs.items()}
        if subset and "data.path" in inputs:
            folder = inputs["data.path"] / subset
            self._files["data.path"] = [file for file in self._files["data.path"] if file.path.is_relative_to(folder)]
        self._served = {key: _served_names(inputs[key], files) for key, files in self._files.items()}
        self._sizes = {file.path: file.n_bytes for _, files in self._served.values() for file in files}
        self._contents = FrozenFiles(self._sizes, copy=copy and not all(map(is_downloaded, inputs.values())))
        self._server = ThreadedServer(listen(Address(ip, 0)), self._answer, name="trainingkit-data-server")
        self.shared = SharedData(self._server.address, list(inputs))

    def describe(self) -> str:
        """Return the number and the size of the files, as in "3 files (1.2 MB)"."""
        sizes = self._sizes
        return f"{len(sizes):,} {'file' if len(sizes) == 1 else 'files'} ({format_bytes(sum(sizes.values()))})"

    def warnings(self) -> list[str]:
        """Name the served files that the user may not expect: those that are not read, and links to other folders."""
        linked = []
        skipped = []
        validation = self._inputs.get("data.validation_path")
        for key, path in self._inputs.items():
            if not path.is_dir() or setting_of(key) not in DATA_SETTINGS:
                continue
            folder = path.resolve()
            linked += [file.name for file in self._files[key] if not file.path.resolve().is_relative_to(folder)]
            with contextlib.suppress(DataError):
                found = find_dataset_files(str(path), validation and str(validation), infer_train=True)
                if found.layout == "tables":
                    used = {file.path.resolve() for file in (*found.train, *found.validation)}
                    skipped += [file.name for file in self._files[key] if file.path.resolve() not in used]
        kinds = (("that training does not read", skipped), ("that link to places outside the data folder", linked))
        warnings = []
        for kind, names in kinds:
            if not names:
                continue
            listed = ", ".join(map(repr, names[:10]))
            if len(names) > 10:
                listed += f" and {len(names) - 10:,} more"
            warnings.append(f"Warning: --share-data also sends files {kind}: {listed}. Move them if they are private.")
        return warnings

    def close(self) -> None:
        """Stop listening."""
        self._server.close()
        self._contents.close()

    def _answer(self, connection: socket.socket, _peer_ip: str) -> None:
        connection.settimeout(TIMEOUT_S)
        with contextlib.suppress(ValueError, KeyError), connection.makefile("rb") as requests:
            paths, files = self._assign_folders(_read(requests, _KEYS))
            sizes = {file.path: file.n_bytes for file in files}
            _write(connection, _Listing(paths, len(files), sum(sizes.values())))
            first_index: dict[Path, int] = {}
            for index, file in enumerate(files):
                digest = self._contents.sha256(file.path)
                if not digest:
                    name = repr(short_path(file.path))
                    print_line(f"Warning: A host cannot join, because {name} has changed. Restore the original.")
                first = first_index.setdefault(file.path, index)
                same_as = None if first == index else first
                _write(connection, _Entry(file.name, file.n_bytes, digest, same_as))
            start, offset = _read(requests, _POSITION)
            for file in (files[index] for index in first_index.values() if index >= start):
                for block in self._contents.read(file.path, offset):
                    connection.sendall(block)
                offset = 0

    def _assign_folders(self, keys: Sequence[str]) -> tuple[dict[str, str], list[DataFile]]:
        """Give each setting a folder, and return the settings' paths and all files."""
        paths = {}
        files = []
        for number, key in enumerate(dict.fromkeys(keys)):
            name, served = self._served[key]
            paths[key] = f"{number}/{name}"
            files += [DataFile(f"{number}/{each.name}", each.path, each.n_bytes) for each in served]
        return paths, files


def _served_names(source: Path, files: Sequence[DataFile]) -> tuple[str, list[DataFile]]:
    """Return the name of an input in a download, and its files below that. A glob becomes a folder of its matches."""
    if source.is_dir():
        name = source.resolve().name
    elif source.is_file():
        name = source.name
    else:
        name = "files"
    prefix = "" if source.is_file() else f"{name}/"
    return name, [DataFile(prefix + each.name, each.path.resolve(), each.n_bytes) for each in files]


def fetch_data(address: Address, keys: Sequence[str], *, max_bytes: int, show: ShowStatus) -> dict[str, Path]:
    """Download any uncached files that the settings in `keys` refer to, and return each setting's local path.

    The data and the model are cached separately, so that a run with other data does not download the model again.

    Raises:
        DataError: If either exceeds `max_bytes`, has changed, does not fit on the disk, or does not match its digest.
        DownloadInterrupted: If the connection fails.
        ClusterError: If the member's answer is malformed.
    """
    paths = {}
    for kind in ("data", "model"):
        group = [key for key in keys if (key in MODEL_SETTINGS) == (kind == "model")]
        if group:
            paths |= _fetch(address, group, kind, max_bytes, ProgressEstimator(show))
    return paths


def _fetch(
    address: Address, keys: Sequence[str], kind: str, max_bytes: int, progress: ProgressEstimator
) -> dict[str, Path]:
    """Download over one connection. `kind` is "data" or "model", which is also the option that names a local copy."""
    made_progress = False

    def on_block(received: int, total: int) -> None:
        nonlocal made_progress
        made_progress = True
        amount = f"{format_bytes(received)} of {format_bytes(total)}"
        progress(f"Downloading the shared {kind}", received / total, received=amount)

    with (
        _explained_failures(kind, lambda: made_progress),
        connect(address, timeout_s=STALL_S) as connection,
        connection.makefile("rb") as file,
    ):
        _write(connection, keys)
        listing = _read(file, _LISTING)
        _check_limits(listing, max_bytes, kind)
        connection.settimeout(TIMEOUT_S)
        entries = []
        chars = 0
        for index in range(listing.files):
            progress(f"Listing the shared {kind}", index / listing.files)
            entry = _read(file, _ENTRY)
            entries.append(entry)
            if not entry.sha256:
                raise DataError(
                    "A shared file has changed on the other host since the run started.",
                    found=f"{entry.name.partition('/')[2]!r:.200}",
                    next_step=f"Restore it there and join again, or join with --{kind} PATH of an original copy.",
                )
            chars += len(entry.name) + len(entry.sha256)
            if chars > MAX_LISTING_CHARS:
                raise ValueError(f"a list of more than {MAX_LISTING_CHARS:,} characters")
        _check_entries(listing, entries, keys)
        folder = cache_folder(CACHE_NAME).absolute() / hashlib.sha256(json.dumps(entries).encode()).hexdigest()[:32]
        with _translate_disk_errors(folder), _locked(folder):
            complete_files, _ = _first_missing(folder, entries)
            if complete_files < len(entries):
                shutil.rmtree(folder, ignore_errors=True)
                partial = folder.with_suffix(".partial")
                start, offset = _first_missing(partial, entries)
                _write(connection, (start, offset))
                connection.settimeout(STALL_S)
                _receive(file, partial, entries[start:], offset, on_block)
                _link_duplicates(partial, entries)
                if kind == "model" and not all(_is_model_file(partial / entry.name) for entry in entries):
                    shutil.rmtree(partial)
                    raise ValueError("a pickle under another name")
                partial.rename(folder)
    return {key: folder / listing.paths[key] for key in keys}


def _check_limits(listing: _Listing, max_bytes: int, kind: str) -> None:
    if listing.n_bytes > max_bytes:
        raise DataError(
            f"The shared {kind} exceeds `--max-data`.",
            field="--max-data",
            found=format_bytes(min(listing.n_bytes, 1 << 70)),
            expected=f"at most {format_bytes(max_bytes)}",
            next_step=f"Join again with a higher --max-data, or copy the {kind} here and join with --{kind} PATH.",
        )
    if listing.files > MAX_FILES:
        raise DataError(
            f"The shared {kind} has too many files.",
            found=f"{listing.files:,}",
            expected=f"at most {MAX_FILES:,}",
            next_step=f"Copy the {kind} here, and join with --{kind} PATH.",
        )


def _check_entries(listing: _Listing, entries: Sequence[_Entry], keys: Sequence[str]) -> None:
    """Raise ValueError unless all names stay inside one folder, and the sizes add up to the announced total."""
    names = [entry.name for entry in entries]
    for name in (*names, *listing.paths.values()):
        if "\0" in name or any(part in ("", ".", "..") for part in name.split("/")):
            raise ValueError(f"the file name {name!r:.200}")
    if keys[0] in MODEL_SETTINGS:
        others = [name for name in names if not name.endswith(_MODEL_SUFFIXES)]
        if others:
            raise ValueError(f"{others[0]!r:.200}, which may be code or a pickle")
    if not entries or len(set(names)) < len(names) or set(listing.paths) != set(keys):
        raise ValueError("repeated or missing names")
    if sum(entry.n_bytes for entry in entries if entry.same_as is None) != listing.n_bytes:
        raise ValueError("sizes that differ from the announced total")
    for index, entry in enumerate(entries):
        if entry.same_as is not None and (entry.same_as >= index or entries[entry.same_as].same_as is not None):
            raise ValueError("a link to an unknown file")


def _first_missing(folder: Path, entries: Sequence[_Entry]) -> tuple[int, int]:
    """Return the index of the first file that is incomplete or damaged, and how many of its bytes can be kept."""
    for index, entry in enumerate(entries):
        if entry.same_as is None:
            path = folder / entry.name
            size = path.stat().st_size if path.is_file() else -1
            if size != entry.n_bytes or _sha256(path) != entry.sha256:
                return index, size if 0 < size < entry.n_bytes else 0
    return len(entries), 0


def _receive(
    source: BufferedIOBase, folder: Path, entries: Sequence[_Entry], offset: int, on_block: Callable[[int, int], None]
) -> None:
    """Write the files that `source` sends, of which the first already has `offset` bytes, and verify each."""
    files = [entry for entry in entries if entry.same_as is None]
    total = sum(entry.n_bytes for entry in files) - offset
    received = 0
    free = shutil.disk_usage(folder.parent).free
    if total > free:
        raise _cache_error(folder, f"{format_bytes(free)} free, and {format_bytes(total)} to download")
    for entry in files:
        path = folder / entry.name
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path, "ab" if offset else "wb") as target:
            while offset < entry.n_bytes:
                block = _read_block(source, min(BLOCK_BYTES, entry.n_bytes - offset))
                target.write(block)
                offset += len(block)
                received += len(block)
                on_block(received, total)
        offset = 0
        if _sha256(path) != entry.sha256:
            path.unlink()
            raise DataError(
                "A downloaded file does not match its SHA-256 digest.",
                found=repr(entry.name.partition("/")[2]),
                next_step="Join again. If the file has changed on the other host, restore it there first.",
            )


def _link_duplicates(folder: Path, entries: Sequence[_Entry]) -> None:
    for entry in entries:
        if entry.same_as is not None:
            link = folder / entry.name
            link.parent.mkdir(parents=True, exist_ok=True)
            link.unlink(missing_ok=True)
            link.symlink_to(os.path.relpath(folder / entries[entry.same_as].name, link.parent))


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a cache folder against concurrent downloads. Its parent is created with owner-only permissions."""
    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(folder.with_suffix(".lock"), "wb") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print_line(f"Waiting for another command that is downloading the same data to {folder.parent}.")
            fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@contextlib.contextmanager
def _translate_disk_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except (ConnectionError, TimeoutError):
        raise
    except OSError as error:
        raise _cache_error(folder, error.strerror or str(error)) from error


def _cache_error(folder: Path, reason: str) -> DataError:
    return DataError(
        f"The shared data cannot be stored in {folder.parent}.",
        found=reason,
        next_step="Free some space, or set XDG_CACHE_HOME to a folder on another disk, and join again.",
    )


@contextlib.contextmanager
def _explained_failures(kind: str, made_progress: Callable[[], bool]) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DownloadInterrupted(
            f"The download of the shared {kind} was interrupted.",
            made_progress=made_progress(),
            found=error.strerror or str(error),
            next_step=f"Join again, and the download continues. If the sharing host has left, add --{kind} PATH.",
        ) from error
    except ValueError as error:
        raise ClusterError(
            f"Another host sent a malformed list of the shared {kind}.",
            found=str(error).partition("\n")[0],
            next_step=f"Copy the {kind} here, and join with --{kind} PATH.",
        ) from error


def _sha256(path: Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _write(connection: socket.socket, value: Any) -> None:
    connection.sendall(json.dumps(value).encode() + b"\n")


def _read(source: IO[bytes], schema: TypeAdapter[T]) -> T:
    """Read one line of JSON. Raise ValueError if it is too long or malformed."""
    line = source.readline(MAX_LINE_BYTES)
    if not line.endswith(b"\n") and len(line) < MAX_LINE_BYTES:
        raise ConnectionError("the connection was closed")
    return schema.validate_json(line)


def _read_block(source: BufferedIOBase, n_bytes: int) -> bytes:
    if block := source.read1(n_bytes):  # `read` would drop what arrived before a reset
        return block
    raise ConnectionError("the connection was closed")
