"""Make a received script behave as on the first host: its folders' order, its packages and its variables."""

from __future__ import annotations

import atexit
import contextlib
import hashlib
import importlib.util
import json
import math
import multiprocessing.spawn
import os
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from trainingkit.compat.trainer import replaced
from trainingkit.core.errors import ConfigError
from trainingkit.core.gate import Gate, is_secret_variable
from trainingkit.integrations.scripts.sharing.script_files import combine_digests, digest_file, list_files

WORK_VARIABLE = "TRAININGKIT_RECEIVED_FOLDER"
"""Tells a worker the folder that holds its received files."""
MARKERS_VARIABLE = "TRAININGKIT_FILE_MARKERS"
"""Tells a worker where its launcher marks the folders that a job has created."""
SHARE_ADVICE = (
    "If this host lacks a file, add `--share .` on the first host for the project, or `--share PATH` for data."
)
_SET_BY_LAUNCHER = re.compile(r"((LOCAL|GROUP|ROLE|NODE)_)?(RANK|WORLD_SIZE)|(MASTER|TORCHELASTIC|TRAININGKIT)_\w+")
_PER_HOST = re.compile(
    r"(\w+_)?(HOME|CACHE|THREADS)|(LD_LIBRARY_)?PATH|PWD|USER|HOSTNAME|SHELL|TERM|LANG|TMPDIR|_"
    r"|(PYTHON|CUDA_|NCCL_|GLOO_|SLURM_|XDG_|CONDA_)\w+"
)
_READS_VARIABLES = re.compile(r"environ\b|getenv|env:")
_VARIABLE_NAME = re.compile(r"""(?:["'](?=[A-Z][A-Z0-9_]*["'])|(?:environ\[|environ\.get\(|getenv\()["']|env:)(\w+)""")

Install = Callable[[contextlib.ExitStack], None]
Positions = dict[str, dict[str, int]]
"""For each folder, by name, the position of each entry in the first host's listing."""


def choose_variables(options: Sequence[str]) -> dict[str, str]:
    """Return the variables of `--env NAME` and `--env NAME=VALUE`. Raise `ConfigError` if one cannot be passed."""
    variables = {}
    for option in options:
        name, has_value, value = option.partition("=")
        Gate().require_text(option, "--env")
        if not name.isidentifier() or not (has_value or name in os.environ):
            raise ConfigError(f"The variable {name!r} is not set.", field="--env", next_step="Use --env NAME=VALUE.")
        if _SET_BY_LAUNCHER.fullmatch(name) or name == "PYTHONHASHSEED":
            raise ConfigError(f"TrainingKit sets {name} for all workers.", field="--env", next_step="Remove it.")
        if is_secret_variable(name):
            raise ConfigError(f"{name} may be a credential.", field="--env", next_step="Set it on each machine.")
        variables[name] = value if has_value else os.environ[name]
        Gate().require_text(variables[name], f"--env {name}")
    return variables


def find_read_variables(files: Iterable[Path]) -> list[str]:
    """Return the variables that this host sets and the code names, except those that usually differ between hosts."""
    names: set[str] = set()
    reads_any = False
    for path in files:
        if path.suffix in (".py", ".yaml", ".yml") and path.is_file():
            text = path.read_text(encoding="utf-8", errors="replace")
            reads_any |= _READS_VARIABLES.search(text) is not None
            names.update(_VARIABLE_NAME.findall(text))
    names = {name for name in names if reads_any and name in os.environ and not is_secret_variable(name)}
    return sorted(name for name in names if not (_SET_BY_LAUNCHER.fullmatch(name) or _PER_HOST.fullmatch(name)))


def locate_package(name: str) -> Path | None:
    """Return the folder or the file from which a top-level name would be imported. Import nothing."""
    with contextlib.suppress(ImportError, ValueError):
        spec = importlib.util.find_spec(name) if name.isidentifier() and name != "trainingkit" else None
        if spec is not None and spec.has_location and spec.origin:
            origin = Path(spec.origin).resolve()
            return origin.parent if spec.submodule_search_locations else origin
    return None


def is_editable(package: Path) -> bool:
    """Return whether a package is imported from a source tree, as after `pip install -e` or through PYTHONPATH."""
    return not any(part.endswith("-packages") for part in package.parts)


def digest_package(package: Path) -> str:
    """Return the digest of a package's Python files, without the version file that a build generates."""
    files = [file for file in list_files(package) if file.path.suffix == ".py" and "version" not in file.path.stem]
    return combine_digests({file.name: digest_file(file.path) for file in files})


def find_sent_packages(files: Collection[Path]) -> dict[str, Path]:
    """Return the importable packages among the sent files. One with unsent compiled modules must be installed."""
    paths = {path.parent if path.name == "__init__.py" else path for path in files if path.suffix == ".py"}
    tops = [path for path in sorted(paths) if path.parent not in paths and locate_package(path.stem) == path.resolve()]
    return {
        path.stem: path
        for path in tops
        if all(file.path in files for file in list_files(path) if file.path.suffix == ".so")
    }


def positions_file(work: Path) -> Path:
    """Return the file that stores the `Positions` of a received folder."""
    return work.with_name("listing.json")


def read_positions(work: Path) -> Positions:
    """Return the stored order of a received folder."""
    with contextlib.suppress(OSError, ValueError):
        return json.loads(positions_file(work).read_bytes())
    return {}


def add_positions(table: Positions, files: Mapping[str, Sequence[int]], empty: Mapping[str, Sequence[int]]) -> None:
    """Enter the positions of files and of empty folders, each followed by those of its parents."""
    for name, position in {**files, **empty}.items():
        folder = name
        for index in position[: name.count("/") + 1]:
            folder, _, entry = folder.rpartition("/")
            table.setdefault(folder, {})[entry] = index
    for name in empty:
        table.setdefault(name, {})


def sorted_marker(markers: Path, folder: str) -> Path:
    """Return the file whose existence makes workers list a folder by name."""
    return markers / f"sorted-{hashlib.sha256(os.fsencode(folder)).hexdigest()[:32]}"


@contextlib.contextmanager
def in_common_order() -> Iterator[None]:
    """List shared folders in the same order on all hosts."""
    markers = os.environ.get(MARKERS_VARIABLE)
    work = os.environ.get(WORK_VARIABLE, markers)  # Both are beside `positions_file`.
    with contextlib.ExitStack() as undo:
        if work is not None:
            listings = _OrderedListings(Path(work), markers)
            undo.enter_context(replaced(os, "listdir", listings.listdir))
            undo.enter_context(replaced(os, "scandir", listings.scandir))
            undo.enter_context(in_spawned_processes("trainingkit_order", _order_listings))
        yield


def _order_listings(undo: contextlib.ExitStack) -> None:
    undo.enter_context(in_common_order())


def in_spawned_processes(key: str, install: Install) -> contextlib.AbstractContextManager[None]:
    """Call `install` at the start of each child that is not forked, unless an earlier hook has the same key."""
    original = multiprocessing.spawn.get_preparation_data

    class Hook:
        def __reduce__(self) -> tuple[Any, ...]:
            return _install_until_exit, (install,)

    return replaced(multiprocessing.spawn, "get_preparation_data", lambda name: {key: Hook()} | original(name))


def _install_until_exit(install: Install) -> None:
    undo = contextlib.ExitStack()
    atexit.register(undo.close)
    install(undo)


@contextlib.contextmanager
def as_on_first_host() -> Iterator[None]:
    """In a worker of a received script, list folders in the first host's order, and explain missing files."""
    if WORK_VARIABLE not in os.environ:
        with in_common_order():
            yield
        return
    try:
        with in_common_order():
            yield
    except (FileNotFoundError, ImportError) as error:
        error.add_note(SHARE_ADVICE)
        raise
    except SystemExit as request:
        if isinstance(request.__context__, OSError | ImportError):  # Hydra prints the error itself, and exits.
            sys.stderr.write(f"{SHARE_ADVICE}\n")
        raise


class _OrderedListings:
    """Replaces `os.listdir` and `os.scandir`. Entries that were not sent at the start come last, by name."""

    def __init__(self, work: Path, markers: str | None) -> None:
        self._markers = markers
        root = work.resolve()
        self._positions = {str(root / name): positions for name, positions in read_positions(work).items()}
        self._listdir = os.listdir
        self._scandir = os.scandir

    def listdir(self, path: Any = None) -> list[Any]:
        names = self._listdir(path)
        if order := self._find_order(path):
            names.sort(key=lambda name: order(os.fsdecode(name)))
        return names

    def scandir(self, path: Any = None) -> Iterator[os.DirEntry[Any]]:
        entries = self._scandir(path)
        order = self._find_order(path)
        if order is None:
            return entries
        return Listing(entries, sorted(entries, key=lambda entry: order(os.fsdecode(entry.name))))

    def _find_order(self, path: Any) -> Callable[[str], Any] | None:
        """Return the sort key for the names in a folder, if it has one."""
        if isinstance(path, int):
            path = f"/proc/self/fd/{path}"
        folder = os.path.realpath(os.fsdecode(path or "."))
        if self._markers and sorted_marker(Path(self._markers), folder).exists():
            return str
        positions = self._positions.get(folder)
        return None if positions is None else lambda name: (positions.get(name, math.inf), name)


class Listing(contextlib.ExitStack):
    """Takes the place of an `original` result of `os.scandir`, and yields other entries."""

    def __init__(self, original: Any, entries: Iterable[Any]) -> None:
        super().__init__()
        self.enter_context(original)
        self._entries = iter(entries)

    def __iter__(self) -> Listing:
        return self

    def __next__(self) -> os.DirEntry[Any]:
        return next(self._entries)
