"""Find the files and packages that a script needs, without running it, and compute their digests."""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.util
import itertools
import json
import os
import re
import sys
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

from trainingkit.core.gate import Span, apply_masks
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.files import DataFile
from trainingkit.launch.workers.program import Program, is_readable

BLOCK_BYTES = 1 << 20
CONFIG_SUFFIXES = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".args")
MAX_CONFIG_BYTES = 1 << 17
"""A larger file is taken for data, and is not searched for paths."""
_UNLISTED_FILE = re.compile(r"\.|cache-.*\.arrow$")


def find_code(program: Program) -> tuple[list[Path], list[str]]:
    """Follow a script's import statements without running it.

    Returns:
        The script and the modules beside it that it imports, and the installed packages that these import
        unconditionally. Of an installed program, no file is returned.
    """
    if program.launched is not None:
        code, imported = find_code(program.launched)
        return code, sorted({*imported, str(program.package)})
    top = program.import_root
    files: list[Path] = []
    packages: set[str] = set()
    if program.package is not None:
        packages = {program.package, "transformers"}
    elif program.module is not None:
        files = list(dict.fromkeys([program.path, *_module_files(top, program.module.split("."))]))
    else:
        files = [program.path.resolve()]
    for file in files:  # The list grows, so the imported modules are searched too.
        with contextlib.suppress(SyntaxError, ValueError):  # Python reports it when the script runs
            for level, parts, is_required in _find_imports(_parse_module(file)):
                root = file.parents[min(level, len(file.parents)) - 1] if level else top
                local = [path for path in _module_files(root, parts) if path.is_relative_to(top)]
                files += [path for path in local if path not in files]
                if is_required and not (local or level):
                    packages.add(parts[0])
    if packages & {"transformers", "trl"}:  # the Trainer imports them itself
        packages |= {"transformers", "accelerate"}
    return files, list(filter(is_installed, sorted(packages - sys.stdlib_module_names)))


def _module_files(root: Path, parts: Sequence[str]) -> list[Path]:
    """Return the files below `root` that importing a dotted name runs."""
    stems = [root.joinpath(*parts[: count + 1]) for count in range(len(parts))]
    return [path for stem in stems for path in (stem.with_suffix(".py"), stem / "__init__.py") if is_readable(path)]


def _find_imports(node: ast.AST, *, is_required: bool = True) -> Iterator[tuple[int, list[str], bool]]:
    """Yield each import's number of leading dots, its dotted name, and whether it is outside any `if` and `try`."""
    if isinstance(node, ast.Import):
        yield from ((0, each.name.split("."), is_required) for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        package = node.module.split(".") if node.module else []
        yield from ((node.level, [*package, each.name], is_required) for each in node.names)
    for child in ast.iter_child_nodes(node):
        yield from _find_imports(child, is_required=is_required and not isinstance(node, ast.If | ast.Try))


def is_installed(name: str) -> bool:
    """Return whether a top-level package can be imported. Import nothing."""
    with contextlib.suppress(ImportError, ValueError):
        return name.isidentifier() and importlib.util.find_spec(name) is not None
    return False


def list_files(path: Path, on_empty: Callable[[Path], None] = lambda _: None) -> list[DataFile]:
    """Return a file, or a folder's files. Omit hidden files, jobs' own folders, and caches of Python and `datasets`.

    Args:
        on_empty: Is called with each folder that has no visible entries.
    """
    if path.is_file():
        return [DataFile(path.name, path, path.stat().st_size)]
    files = []
    for parent, folders, names in os.walk(path, followlinks=True):
        folder = Path(parent)
        folders[:] = [name for name in folders if _is_listed_folder(folder / name)]
        prefix = "".join(f"{part}/" for part in folder.relative_to(path).parts)
        for name in itertools.filterfalse(_UNLISTED_FILE.match, names):
            file = folder / name
            if file.is_file():
                files.append(DataFile(prefix + name, file, file.stat().st_size))
        if not folders and all(name.startswith(".") for name in names):
            on_empty(folder)
    return sorted(files, key=lambda file: file.name.split("/"))


def _is_listed_folder(folder: Path) -> bool:
    if folder.name.startswith(".") or folder.name == "__pycache__":
        return False
    is_cycle = folder.is_symlink() and any(map(folder.samefile, folder.parents))
    run = RunFolder(folder)
    return not is_cycle and not (is_readable(run.job) and is_readable(run.hosts))


def combine_digests(digests: Mapping[str, str]) -> str:
    """Return the digest of a folder from those of its files, by name. The name "" stands for a single file."""
    if list(digests) == [""]:
        return digests[""]
    return hashlib.sha256(json.dumps(list(digests.items())).encode()).hexdigest()


def digest_file(path: Path | str, masks: Sequence[Span] = ()) -> str:
    """Return the SHA-256 of a file, with the ranges of `Gate.masks` masked."""
    status = os.stat(path)  # noqa: PTH116
    return _digest_file(str(path), tuple(masks), (status.st_ino, status.st_size, status.st_ctime_ns))


@functools.cache
def _digest_file(path: str, masks: Sequence[Span], _version: tuple[int, ...]) -> str:
    digest = hashlib.sha256()
    with open(path, "rb", buffering=0) as file:
        while block := file.read(BLOCK_BYTES):
            digest.update(apply_masks(block, file.tell() - len(block), masks))
    return digest.hexdigest()


def find_unshared(program: Program, folder: Path, sent: Collection[Path]) -> list[str]:
    """Return the existing paths that a program names, but that are not among the sent files and folders.

    Paths and dotted module names are looked for in its arguments, in the string literals of its code, and in the
    configuration files that any of these name.
    """
    words = [part for each in program.argv[1:] for part in (each, *re.split("[=,@]", each))]
    code, _ = find_code(program)
    for file in code:
        words += _read_strings(file)
    paths: dict[Path, None] = {}
    for word in words:  # The list grows, so the files that it names are searched too.
        for path in _find_named_paths(word, program, folder):
            if path not in paths:
                paths[path] = None
                words += _read_strings(folder / path)
    folders = {parent for inner in {path.parent for path in sent} for parent in (inner, *inner.parents)}
    return [str(path) for path in paths if not _is_sent(Path(os.path.normpath(folder / path)), sent, folders)]


def _is_sent(path: Path, sent: Collection[Path], folders: Collection[Path]) -> bool:
    if path in sent or any(parent in sent for parent in path.parents):
        return True
    return path in folders and all(_is_sent(file.path, sent, ()) for file in list_files(path))


def _find_named_paths(word: str, program: Program, folder: Path) -> list[Path]:
    """Return what a word names as a path, as a pattern such as data/*.csv, or as a module such as rewards.length."""
    if not word.strip("./"):
        return []
    if os.path.lexists(folder / word):
        return [Path(word)]
    if re.fullmatch(r"(?!/)[\w./-]{0,200}\*[\w-]*\.[\w.]+", word):
        return [each.relative_to(folder) for each in sorted(folder.glob(word))]
    if not re.fullmatch(r"\w+([.:]\w+)*", word):
        return []
    roots = [folder] if program.package else [folder, program.import_root]
    files = [each for root in roots for each in _module_files(root, re.split("[.:]", word))]
    return [each.relative_to(folder) for each in files if each.is_relative_to(folder)]


def _parse_module(path: Path) -> ast.Module:
    # Python shows these warnings itself when the script imports the module.
    with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        return ast.parse(path.read_bytes())


def _read_strings(path: Path) -> list[str]:
    """Return the string literals of a module, or the words of a configuration file."""
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        if path.suffix == ".py":
            constants = (node.value for node in ast.walk(_parse_module(path)) if isinstance(node, ast.Constant))
            return [each for each in constants if isinstance(each, str)]
        if path.suffix in CONFIG_SUFFIXES and path.is_file() and path.stat().st_size <= MAX_CONFIG_BYTES:
            values = re.sub(r"""(?m)#.*|^\s*["']?\w+["']?\s*[:=]""", "", path.read_text(encoding="utf-8"))
            phrases = [each.strip(" -") for each in re.split(r"""["'\n,=\[\]{}]""", values)]
            return list(dict.fromkeys(word for phrase in phrases for word in (phrase, *phrase.split())))
    return []
