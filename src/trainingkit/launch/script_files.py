"""Find the files and packages that a script needs, and lay out copies of the files on a joining host.

Each file or folder has a name: its path relative to the script's working folder. A joining host recreates these names
in a working folder of its own, so relative paths work there, and no file of its user is replaced.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import hashlib
import importlib.metadata
import importlib.util
import json
import os
import shutil
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit.data.files import DataFile

OUTSIDE_FOLDER = "_script"
"""The name of the script's folder if that is not below the working folder."""
COMPARED_PACKAGES = ("transformers", "trl", "peft", "accelerate")
"""Their versions can change what a script trains."""


def find_code(script: Path) -> tuple[list[Path], dict[str, str]]:
    """Follow a script's import statements without running it.

    Returns:
        The script and the modules beside it that it imports, and the installed packages that these import
        unconditionally, each with its `package_version`.
    """
    files, packages = [script], set()
    for file in files:
        with contextlib.suppress(SyntaxError, ValueError):  # Python reports it when the script runs
            for level, parts, is_required in _find_imports(ast.parse(file.read_bytes())):
                root = file.parents[min(level, len(file.parents)) - 1] if level else script.parent
                stems = [root.joinpath(*parts[: count + 1]) for count in range(len(parts))]
                candidates = (path for stem in stems for path in (stem.with_suffix(".py"), stem / "__init__.py"))
                local = [path for path in candidates if path.is_file() and path.is_relative_to(script.parent)]
                files += [path for path in local if path not in files]
                if is_required and not (local or level):
                    packages.add(parts[0])
    if packages & {"transformers", "trl"}:  # the Trainer imports them itself
        packages |= {"transformers", "accelerate"}
    versions = {name: package_version(name) for name in sorted(packages - sys.stdlib_module_names)}
    return files, {name: version for name, version in versions.items() if version is not None}


def _find_imports(node: ast.AST, *, is_required: bool = True) -> Iterator[tuple[int, list[str], bool]]:
    """Yield each import's number of leading dots, its dotted name, and whether it is outside any `if` and `try`."""
    if isinstance(node, ast.Import):
        yield from ((0, each.name.split("."), is_required) for each in node.names)
    elif isinstance(node, ast.ImportFrom):
        package = node.module.split(".") if node.module else []
        yield from ((node.level, [*package, each.name], is_required) for each in node.names)
    for child in ast.iter_child_nodes(node):
        yield from _find_imports(child, is_required=is_required and not isinstance(node, ast.If | ast.Try))


def package_version(name: str) -> str | None:
    """Return None if a top-level package is missing, else its version if that is compared, else "". Import nothing."""
    with contextlib.suppress(ImportError, ValueError):
        if name.isidentifier() and importlib.util.find_spec(name) is not None:
            return importlib.metadata.version(name) if name in COMPARED_PACKAGES else ""
    return None


def name_code(file: Path, script: Path, folder: Path) -> str:
    """Return the name of a script, or of one of its modules."""
    if script.is_relative_to(folder):
        return file.relative_to(folder).as_posix()
    return f"{OUTSIDE_FOLDER}/{file.relative_to(script.parent)}"


def name_shared(given: str, folder: Path) -> str:
    """Return the name of a `--share` path. Raise `ConfigError` unless it has visible files, all inside `folder`."""
    name = os.path.relpath(folder / given, folder)
    if any(part.startswith(".") for part in name.split("/")):
        problem = "A shared path must be below the current folder, and must not be hidden."
    elif not (files := list_files(folder / name)):
        problem = "There is no file to share at this path."
    elif links := [each.name for each in files if not each.path.resolve().is_relative_to(folder)]:
        problem = f"The shared file {links[0]!r} links to a place outside the current folder."
    elif unreadable := [each.name for each in files if not os.access(each.path, os.R_OK)]:
        problem = f"The shared file {unreadable[0]!r} cannot be read."
    else:
        return name
    advice = f"Put the data below {folder}, and give the script and --share its relative path."
    raise ConfigError(problem, field="--share", found=repr(given), next_step=advice)


def without_nested(paths: Mapping[str, Path]) -> dict[str, Path]:
    """Omit the names that lie inside another one."""
    return {name: path for name, path in paths.items() if not any(str(each) in paths for each in Path(name).parents)}


def require_inside(names: Iterable[str]) -> None:
    """Raise `ConfigError` if a name is not a path below the working folder."""
    for name in names:
        if not name.isprintable() or any(part in ("", ".", "..") for part in name.split("/")):
            raise ConfigError(
                "A script's file must be below its working folder.",
                found=f"{name!r:.200}",
                next_step="Use a relative path without '..'.",
            )


def list_files(path: Path) -> list[DataFile]:
    """Return a file, or a folder's files. Omit hidden files, and the caches that Python and `datasets` add to it."""
    if path.is_file():
        return [DataFile(path.name, path, path.stat().st_size)]
    files = []
    for parent, folders, names in os.walk(path, followlinks=True):
        folders[:] = [each for each in folders if not each.startswith(".") and each != "__pycache__"]
        files += [Path(parent, each) for each in names if not each.startswith(".")]
    files = [each for each in sorted(files) if each.is_file() and not each.match("cache-*.arrow")]
    return [DataFile(each.relative_to(path).as_posix(), each, each.stat().st_size) for each in files]


def digest_path(path: Path) -> str:
    """Return the SHA-256 of a file, or that of the names and digests of a folder's files."""
    if path.is_file():
        return _digest_file(path, path.stat().st_ctime_ns)
    listing = [(each.name, digest_path(each.path)) for each in list_files(path)]
    return hashlib.sha256(json.dumps(listing).encode()).hexdigest()


@functools.cache
def _digest_file(path: Path, _changed_ns: int) -> str:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def place_copy(source: Path, target: Path, *, may_link: bool) -> None:
    """Copy a file or a folder, with hard links if allowed. Anything at `target` is renamed, and not deleted."""
    if os.path.lexists(target):
        target.rename(f"{target}.old-{target.lstat().st_ctime_ns}")
    for file in list_files(source):
        copy = target if source.is_file() else target / file.name
        copy.parent.mkdir(parents=True, exist_ok=True)
        if may_link:
            with contextlib.suppress(OSError):
                copy.hardlink_to(file.path.resolve())
        if not copy.exists():
            shutil.copyfile(file.path, copy)


def find_unshared(script: Path, arguments: Iterable[str], folder: Path, names: Collection[str]) -> list[str]:
    """Return the script's arguments and string literals that are existing paths, but will not be on other hosts."""
    words = [each.rpartition("=")[2] for each in arguments]
    with contextlib.suppress(SyntaxError, ValueError):
        constants = (node.value for node in ast.walk(ast.parse(script.read_bytes())) if isinstance(node, ast.Constant))
        words += [each for each in constants if isinstance(each, str)]
    paths = [Path(each) for each in dict.fromkeys(words) if each.strip("./") and os.path.lexists(folder / each)]
    return [str(path) for path in paths if not any(path.is_relative_to(name) for name in names)]
