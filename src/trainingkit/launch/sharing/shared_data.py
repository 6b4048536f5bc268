"""Send files between launchers: a run's data and local model, a script's files, and copies of snapshots.

A member serves only the given files that pass the `Gate`. Of a model, both sides allow only safetensors weights,
configuration and tokenizer files. A joining host opens one connection for the data, and one for the model:

    host -> member    the settings whose files it lacks, such as "data.path"
    member -> host    a `_Listing`, then one `FileEntry` per file
    host -> member    for each file that it needs, the index and the first missing byte; then null
    member -> host    these contents

Files are served as they were when the server started (see `frozen_files`). If that is no longer possible, the entry has
no digest.

The receiver trusts neither the names nor the sizes. It writes to `DIGEST.partial` in its cache, and renames that folder
once every file has its SHA-256. A script's files are cached one by one instead, under their SHA-256. An interrupted
download continues where it stopped.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import re
import shutil
import socket
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import BufferedIOBase
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from filelock import FileLock, Timeout
from pydantic import Field, NonNegativeInt, TypeAdapter

from trainingkit.cluster.network import Address, ThreadedServer, connect, listen
from trainingkit.config.local_settings import input_paths, input_urls, setting_of
from trainingkit.core import hub
from trainingkit.core.errors import ClusterError, DataError
from trainingkit.core.file_copier import BLOCK_BYTES, read_blocks, write_file
from trainingkit.core.files import cache_folder, resolve_all, short_path
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.received_files import is_inside, partial_path, receiving, require_inside
from trainingkit.core.status import ProgressEstimator, ShowStatus, ignore_status
from trainingkit.core.units import format_bytes, format_plural
from trainingkit.data.files import DataFile, find_files
from trainingkit.launch.sharing.file_stream import read_line, write_lines
from trainingkit.launch.sharing.frozen_files import FrozenFiles
from trainingkit.models.model_folder import ADAPTER_WEIGHTS, weight_files
from trainingkit.models.saved_adapter import ADAPTER_CONFIG

CACHE_NAME = "shared-data"
FILE_CACHE_NAME = "shared-files"
DATA_SETTINGS = ("data.path", "data.extra_paths", "data.validation_path", "data.sources")
MODEL_SETTINGS = ("model.path", "lora.adapter", "data.tokenizer")
MAX_FILES = 1_000_000
ENTRIES_PER_WRITE = 256
MAX_LISTING_CHARS = 1 << 28
"""The limit on all names and digests together, which are held in memory."""
TIMEOUT_S = 600.0
"""How long either side may be silent, which it is while it computes the digest of a large file."""
STALL_S = 60.0
"""How long a member may be silent while it sends contents."""
_MODEL_FILES = (*hub.METADATA_FILES, *hub.ENTRY_FILES, ADAPTER_CONFIG, ADAPTER_WEIGHTS)
"""Shards are sent only if the index names them."""
_MODEL_SUFFIXES = (".safetensors", ".json", ".txt", ".jinja", ".model", ".spm", ".tiktoken", ".codes")
_PICKLE_STARTS = (b"\x80", b"PK\x03\x04")
"""The first bytes of a binary pickle, and of the archive that `torch.save` writes."""
_DIGEST = re.compile(r"[0-9a-f]{32}")


class _Listing(NamedTuple):
    """The header of a `DataServer` response. `paths` maps each setting to a path within the download's folder."""

    paths: dict[str, str]
    files: NonNegativeInt
    n_bytes: NonNegativeInt


class FileEntry(NamedTuple):
    """The name, size and SHA-256 of one shared file.

    Args:
        same_as: The index of an earlier entry for the same file. It becomes a link, because readers recognize a
            validation file among the training files by its resolved path.
        position: Its index in the listing of its folder, followed by those of its parents.
    """

    name: str
    n_bytes: NonNegativeInt
    sha256: Annotated[str, Field(pattern="^([0-9a-f]{64})?$")]
    same_as: NonNegativeInt | None
    modified_ns: Annotated[int, Field(ge=0, lt=1 << 63)] = 0
    is_executable: bool = False
    position: tuple[int, ...] = ()

    @staticmethod
    def of(name: str, path: Path, sha256: str = "") -> FileEntry:
        """Describe a file of this host."""
        status = path.stat()
        return FileEntry(name, status.st_size, sha256, None, max(0, status.st_mtime_ns), bool(status.st_mode & 0o100))


OnStore = Callable[[list[Path]], None]
"""Receives the files or folders of the cache that a download is about to use."""
_KEYS = TypeAdapter(list[str])
_POSITION: TypeAdapter[tuple[int, int] | None] = TypeAdapter(tuple[NonNegativeInt, NonNegativeInt] | None)
_LISTING = TypeAdapter(_Listing)
_ENTRY = TypeAdapter(FileEntry)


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


def model_urls(table: Mapping[str, Any]) -> dict[str, str]:
    """Return the URLs of a resolved recipe's model, adapter and tokenizer, by key."""
    return {key: url for key, url in input_urls(table).items() if key in MODEL_SETTINGS}


def cached_model_inputs(table: Mapping[str, Any]) -> dict[str, Path]:
    """Return this host's copies of `model_urls`, for hosts that have no access to the bucket."""
    files = (*_MODEL_FILES, *hub.WEIGHT_FILES)
    return {
        key: hub.resolve(url, field=key, files=hub.METADATA_FILES if key == "data.tokenizer" else files).path
        for key, url in model_urls(table).items()
    }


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


def files_to_share(read: Container[Path], key: str, path: Path) -> list[DataFile]:
    """Return `input_files`, but of a folder or a glob of data only those whose resolved paths are in `read`."""
    files = input_files(key, path)
    if setting_of(key) not in DATA_SETTINGS or path.is_file() or is_downloaded(path):
        return files
    targets = resolve_all(file.path for file in files)
    return [file for file, target in zip(files, targets, strict=True) if target in read]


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
        copy: Whether to keep copies in case the user changes the files. Downloads in the cache never need one.
        list_files: Returns the files of one input.
        find_position: Returns a file's `FileEntry.position`.
        gate: Withholds credentials. An input of which no file passes is not offered.
    """

    def __init__(
        self,
        ip: str,
        inputs: Mapping[str, Path],
        *,
        copy: bool = True,
        list_files: Callable[[str, Path], list[DataFile]] = input_files,
        find_position: Callable[[Path], tuple[int, ...]] = lambda _: (),
        gate: Gate | None = None,
    ) -> None:
        gate = gate or Gate()
        self._files = {key: list_files(key, path) for key, path in inputs.items()}
        self._files = {key: [file for file in files if gate.admits(file.path)] for key, files in self._files.items()}
        self._served = {key: _served_names(inputs[key], files) for key, files in self._files.items() if files}
        self._sizes = {file.path: file.n_bytes for _, files in self._served.values() for file in files}
        self._entries = {path: FileEntry.of("", path)._replace(n_bytes=size) for path, size in self._sizes.items()}
        self._positions = {key: [find_position(file.path) for file in files] for key, files in self._files.items()}
        masks = {path: gate.masks(path) for path in self._sizes}
        needs_copies = copy and not all(map(is_downloaded, inputs.values()))
        self._contents = FrozenFiles(self._sizes, masks=masks, copy=needs_copies)
        self._server = ThreadedServer(listen(Address(ip, 0)), self._answer, name="trainingkit-data-server")
        self.shared = SharedData(self._server.address, list(self._served))

    def describe(self) -> str:
        """Return the number and the size of the files, as in "3 files (1.2 MB)"."""
        sizes = self._sizes
        return f"{len(sizes):,} {'file' if len(sizes) == 1 else 'files'} ({format_bytes(sum(sizes.values()))})"

    def close(self) -> None:
        """Stop listening."""
        self._server.close()
        self._contents.close()

    def _answer(self, connection: socket.socket, _peer_ip: str) -> None:
        connection.settimeout(TIMEOUT_S)
        with contextlib.suppress(ValueError, LookupError), connection.makefile("rb") as requests:
            paths, files = self._assign_folders(read_line(requests, _KEYS))
            positions = [position for key in paths for position in self._positions[key]]
            sizes = {file.path: file.n_bytes for file in files}
            write_lines(connection, _Listing(paths, len(files), sum(sizes.values())))
            first_index: dict[Path, int] = {}
            unsent: list[FileEntry] = []
            for index, file in enumerate(files):
                if len(unsent) == ENTRIES_PER_WRITE or file.n_bytes > BLOCK_BYTES:  # A digest may take long.
                    write_lines(connection, *unsent)
                    unsent.clear()
                digest = self._contents.sha256(file.path)
                if not digest:
                    name = repr(short_path(file.path))
                    print_line(f"Warning: A host cannot join, because {name} has changed. Restore the original.")
                first = first_index.setdefault(file.path, index)
                same_as = None if first == index else first
                entry = self._entries[file.path]._replace(name=file.name, position=positions[index])
                unsent.append(entry._replace(sha256=digest, same_as=same_as))
            write_lines(connection, *unsent)
            offsets: dict[Path, int] = {}
            while request := read_line(requests, _POSITION):
                index, offset = request
                offsets[files[index].path] = offset
            with connection.makefile("wb") as contents:  # The buffer puts many small files into one packet.
                for path, offset in offsets.items():
                    contents.writelines(self._contents.read(path, offset))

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
        name = source.resolve().name or "files"
    elif source.is_file():
        name = source.name
    else:
        name = "files"
    prefix = "" if source.is_file() else f"{name}/"
    paths = resolve_all(file.path for file in files)
    return name, [DataFile(prefix + file.name, path, file.n_bytes) for file, path in zip(files, paths, strict=True)]


def _ignore_paths(_paths: list[Path]) -> None:
    pass


def fetch_data(
    address: Address, keys: Sequence[str], *, max_bytes: int, show: ShowStatus, on_store: OnStore = _ignore_paths
) -> dict[str, Path]:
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
            with _connected(address, group, kind, show) as client:
                paths |= _fetch_folder(client, kind, max_bytes, on_store)
    return paths


@dataclass(frozen=True)
class Download:
    """How a joining host downloads. Its methods raise the errors of `fetch_data`.

    Args:
        max_bytes: The value of `--max-data`.
        display: Returns a context that shows progress.
    """

    max_bytes: int
    display: Callable[[], contextlib.AbstractContextManager[ShowStatus]]
    on_store: OnStore = _ignore_paths

    def __call__(self, address: Address, keys: Sequence[str]) -> dict[str, Path]:
        """Fetch the files of a recipe's settings, and return the local path of each setting."""
        text = f"This host lacks {', '.join(keys)}. Downloading from the run into the cache."
        print_detail(text, brief="Downloading the shared files.")
        with self.display() as show:
            return fetch_data(address, keys, max_bytes=self.max_bytes, show=show, on_store=self.on_store)

    def fetch_files(
        self, address: Address, keys: Sequence[str], choose: Callable[[dict[str, list[FileEntry]]], Collection[str]]
    ) -> None:
        """Make single files available in `file_cache`. Only those that are not cached count toward the limit.

        Args:
            choose: Takes each key's files, with names relative to the key, and returns the digests that are needed.
        """
        folder = file_cache()
        with self.display() as show, _connected(address, keys, "data", show) as client, _translate_disk_errors(folder):
            digests = choose(client.entries_by_key())
            indices = {entry.sha256: index for index, entry in enumerate(client.entries) if entry.sha256 in digests}
            with _locked(folder):
                missing = client.find_missing(folder, indices)
                n_bytes = sum(client.entries[index].n_bytes for index in missing.values())
                _check_size(n_bytes, self.max_bytes, "data")
                self.on_store([folder / digest for digest in indices])
                client.receive(folder, missing)
        if missing:
            print_line(f"Downloaded {format_plural(len(missing), 'file')} ({format_bytes(n_bytes)}).")


@contextlib.contextmanager
def browse_files(address: Address, keys: Sequence[str]) -> Iterator[_Client]:
    """Yield a connection that has listed the files of `keys`, without downloading any."""
    with _connected(address, keys, "model" if keys[0] in MODEL_SETTINGS else "data", ignore_status) as client:
        yield client


def file_cache() -> Path:
    """Return the folder in which `Download.fetch_files` keeps files under their digests."""
    return cache_folder(FILE_CACHE_NAME) / "sha256"


def cached_file(sha256: str) -> Path:
    """Return the path of one file in `file_cache`."""
    return file_cache() / sha256


class _Client:
    """One connection to a `DataServer`. It reads the listing at once, and can then receive files once.

    Args:
        kind: "data" or "model", which is also the option that names a local copy.
    """

    def __init__(
        self, connection: socket.socket, stream: BufferedIOBase, keys: Sequence[str], kind: str, show: ShowStatus
    ) -> None:
        self._connection = connection
        self._stream = stream
        self._kind = kind
        self._progress = ProgressEstimator(show)
        self.received_bytes = 0
        write_lines(connection, keys)
        self.listing = read_line(stream, _LISTING)
        _check_count(self.listing.files, kind)
        connection.settimeout(TIMEOUT_S)
        self.entries = list(self._read_entries())
        _check_entries(self.listing, self.entries, keys)

    def entries_by_key(self) -> dict[str, list[FileEntry]]:
        """Return each key's files with relative names. A key that is a file has one entry, named ""."""
        by_path: dict[str, list[FileEntry]] = defaultdict(list)
        for entry in self.entries:
            parts = entry.name.split("/")
            by_path["/".join(parts[:2])].append(entry._replace(name="/".join(parts[2:])))
        return {key: by_path[path] for key, path in self.listing.paths.items()}

    def entries_by_name(self) -> dict[str, FileEntry]:
        """Return a script's files by their names in its working folder, where each key is a path."""
        by_key = self.entries_by_key()
        return {os.path.normpath(Path(key, entry.name)): entry for key in by_key for entry in by_key[key]}

    def receive_named(self, folder: Path, files: Mapping[str, FileEntry]) -> None:
        """Download some of `entries_by_name` into a folder."""
        require_inside(files)
        indices = {entry.sha256: index for index, entry in enumerate(self.entries)}
        first_names = {entry.sha256: name for name, entry in files.items()}  # Equal contents are sent once.
        self.receive(folder, {name: indices[digest] for digest, name in first_names.items()})
        for name, entry in files.items():
            if name != first_names[entry.sha256]:
                with receiving(folder, name) as partial:
                    shutil.copyfile(folder / first_names[entry.sha256], partial)

    def find_missing(self, folder: Path, indices: Mapping[str, int]) -> dict[str, int]:
        """Return those of the entries, given by their names in `folder`, that are absent or damaged there."""
        if not folder.exists():
            return dict(indices)
        return {name: index for name, index in indices.items() if not _matches(folder / name, self.entries[index])}

    def receive(self, folder: Path, indices: Mapping[str, int]) -> None:
        """Download entries under the given names, and verify each."""
        offsets = dict.fromkeys(indices.values(), 0)
        if folder.exists():
            offsets = {index: _count_kept_bytes(folder / name, self.entries[index]) for name, index in indices.items()}
        total = sum(self.entries[index].n_bytes - offset for index, offset in offsets.items())
        free = shutil.disk_usage(folder.parent).free
        if total > free:
            raise _cache_error(folder, f"{format_bytes(free)} free, and {format_bytes(total)} to download")
        write_lines(self._connection, *offsets.items(), None)
        self._connection.settimeout(STALL_S)
        for name, index in indices.items():
            entry = self.entries[index]
            blocks = self._read_with_progress(entry.n_bytes - offsets[index], total)
            write_file(blocks, folder, name, kept_bytes=offsets[index], verify=functools.partial(_verify, entry))

    def _read_with_progress(self, n_bytes: int, total: int) -> Iterator[bytes]:
        for block in read_blocks(self._stream, n_bytes):
            yield block
            self.received_bytes += len(block)
            amount = f"{format_bytes(self.received_bytes)} of {format_bytes(total)}"
            self._progress(f"Downloading the shared {self._kind}", self.received_bytes / total, received=amount)

    def _read_entries(self) -> Iterator[FileEntry]:
        chars = 0
        for index in range(self.listing.files):
            self._progress(f"Listing the shared {self._kind}", index / self.listing.files)
            entry = read_line(self._stream, _ENTRY)
            if not entry.sha256:
                raise DataError(
                    "A shared file has changed on the other host since the run started.",
                    found=f"{entry.name.partition('/')[2]!r:.200}",
                    next_step=f"Restore it there and join again, or join with --{self._kind} PATH of an original copy.",
                )
            chars += len(entry.name) + len(entry.sha256)
            if chars > MAX_LISTING_CHARS:
                raise ValueError(f"a list of more than {MAX_LISTING_CHARS:,} characters")
            yield entry


@contextlib.contextmanager
def _connected(address: Address, keys: Sequence[str], kind: str, show: ShowStatus) -> Iterator[_Client]:
    client: _Client | None = None
    try:
        with connect(address, timeout_s=STALL_S) as connection, connection.makefile("rb") as stream:
            client = _Client(connection, stream, keys, kind, show)
            yield client
    except OSError as error:
        raise DownloadInterrupted(
            f"The download of the shared {kind} was interrupted.",
            made_progress=client is not None and client.received_bytes > 0,
            found=error.strerror or str(error),
            next_step=f"Join again, and the download continues. If the sharing host has left, add --{kind} PATH.",
        ) from error
    except ValueError as error:
        raise ClusterError(
            f"Another host sent a malformed list of the shared {kind}.",
            found=str(error).partition("\n")[0],
            next_step=f"Copy the {kind} here, and join with --{kind} PATH.",
        ) from error


def _fetch_folder(client: _Client, kind: str, max_bytes: int, on_store: OnStore) -> dict[str, Path]:
    """Download all listed files into one folder of the cache, and return each key's path."""
    _check_size(client.listing.n_bytes, max_bytes, kind)
    entries = client.entries
    contents = [(entry.name, entry.n_bytes, entry.sha256, entry.same_as) for entry in entries]
    folder = cache_folder(CACHE_NAME).absolute() / hashlib.sha256(json.dumps(contents).encode()).hexdigest()[:32]
    indices = {entry.name: index for index, entry in enumerate(entries) if entry.same_as is None}
    on_store([folder])
    with _translate_disk_errors(folder), _locked(folder):
        if client.find_missing(folder, indices):
            shutil.rmtree(folder, ignore_errors=True)
            partial = folder.with_suffix(".partial")
            client.receive(partial, client.find_missing(partial, indices))
            _link_duplicates(partial, entries)
            if kind == "model" and not all(_is_model_file(partial / entry.name) for entry in entries):
                shutil.rmtree(partial)
                raise ValueError("a pickle under another name")
            partial.rename(folder)
    return {key: folder / path for key, path in client.listing.paths.items()}


def _check_size(n_bytes: int, max_bytes: int, kind: str) -> None:
    if n_bytes > max_bytes:
        raise DataError(
            f"The shared {kind} exceeds `--max-data`.",
            field="--max-data",
            found=format_bytes(min(n_bytes, 1 << 70)),
            expected=f"at most {format_bytes(max_bytes)}",
            next_step=f"Join again with a higher --max-data, or copy the {kind} here and join with --{kind} PATH.",
        )


def _check_count(files: int, kind: str) -> None:
    if files > MAX_FILES:
        raise DataError(
            f"The shared {kind} has too many files.",
            found=f"{files:,}",
            expected=f"at most {MAX_FILES:,}",
            next_step=f"Copy the {kind} here, and join with --{kind} PATH.",
        )


def _check_entries(listing: _Listing, entries: Sequence[FileEntry], keys: Sequence[str]) -> None:
    """Raise ValueError unless all names stay inside one folder, and the sizes add up to the announced total."""
    names = [entry.name for entry in entries]
    for name in (*names, *listing.paths.values()):
        if not is_inside(name):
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


def _matches(path: Path, entry: FileEntry) -> bool:
    return path.is_file() and path.stat().st_size == entry.n_bytes and _sha256(path) == entry.sha256


def _verify(entry: FileEntry, path: Path) -> None:
    if not _matches(path, entry):
        path.unlink()
        raise DataError(
            "A downloaded file does not match its SHA-256 digest.",
            found=repr(entry.name.partition("/")[2]),
            next_step="Join again. If the file has changed on the other host, restore it there first.",
        )


def _count_kept_bytes(target: Path, entry: FileEntry) -> int:
    """Return how much of a file an interrupted download has left."""
    partial = partial_path(target)
    size = partial.stat().st_size if partial.is_file() else 0
    return size if size < entry.n_bytes else 0


def _link_duplicates(folder: Path, entries: Sequence[FileEntry]) -> None:
    for entry in entries:
        if entry.same_as is not None:
            with receiving(folder, entry.name) as link:
                link.symlink_to(os.path.relpath(folder / entries[entry.same_as].name, link.parent))


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Lock a cache folder against concurrent downloads. Its parent is created with owner-only permissions."""
    folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    lock = FileLock(folder.with_suffix(".lock"))
    try:
        held = lock.acquire(blocking=False)
    except Timeout:
        print_line(f"Waiting for another command that is downloading the same data to {folder.parent}.")
        held = lock.acquire()
    with held:
        yield


@contextlib.contextmanager
def _translate_disk_errors(folder: Path) -> Iterator[None]:
    try:
        yield
    except ConnectionError, TimeoutError:
        raise
    except OSError as error:
        raise _cache_error(folder, error.strerror or str(error)) from error


def _cache_error(folder: Path, reason: str) -> DataError:
    return DataError(
        f"The shared data cannot be stored in {folder.parent}.",
        found=reason,
        next_step="Free some space, or set XDG_CACHE_HOME to a folder on another disk, and join again.",
    )


def _sha256(path: Path) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
