"""Print the test files that a change affects, for `make check`.

A test file is affected if it changed or imports a changed module, directly or indirectly. Files are sorted by import
distance. Other files, such as recipes and pages, affect the tests that name them. With the argument `sources`, print
the package's changed modules instead.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).parents[1]
IMPORT = re.compile(r"^[ \t]*(?:from|import)[ \t]+([\w.]+)(?:[ \t]+import[ \t]+(\([^)]*\)|.*))?", re.MULTILINE)
BASES = ("origin/main", "origin/HEAD", "main")


def changed() -> set[Path]:
    """Return the files that changed since this branch left the main one, including untracked files."""
    start = next((found for name in BASES if (found := _git("merge-base", "HEAD", name))), "HEAD")
    names = _git("diff", "--name-only", start) + _git("ls-files", "--others", "--exclude-standard")
    return {ROOT / name for name in names.splitlines()}


def affected(changes: Iterable[Path]) -> list[Path]:
    """Return the test files that depend on the changed files, those with the shortest import chain first."""
    changes = list(changes)
    modules = {
        name: path for folder in ("src", "tests", "lab/src", "lab/tests") for name, path in _modules(ROOT / folder)
    }
    imports = {path: _find_imported_files(path, modules) for path in modules.values()}
    reached = {path for path in changes if path.suffix == ".py"}
    others = [path.name for path in changes if path.suffix != ".py"]
    reached |= {path for path in imports if path.name.startswith("test_") and _mentions_any(path, others)}
    nearest, grown = [], reached & set(imports)
    while grown:
        nearest += sorted(path for path in grown if path.name.startswith("test_"))
        grown = {path for path, found in imports.items() if found & grown} - reached
        reached |= grown
    return nearest


def _modules(folder: Path) -> Iterable[tuple[str, Path]]:
    """Yield each module's import name and path. Modules in `tests` are also importable by their bare name."""
    for path in folder.rglob("*.py"):
        parts = path.relative_to(folder).with_suffix("").parts
        yield ".".join(parts[:-1] if parts[-1] == "__init__" else parts), path
        if folder.name == "tests":
            yield path.stem, path


def _find_imported_files(path: Path, modules: dict[str, Path]) -> set[Path]:
    names = set()
    for source, taken in IMPORT.findall(path.read_text(encoding="utf-8")):
        names |= {source, *(f"{source}.{name}" for name in re.findall(r"\w+", taken))}
    return {modules[name] for name in names if name in modules}


def _mentions_any(path: Path, others: list[str]) -> bool:
    text = path.read_text(encoding="utf-8")
    return any(name in text for name in others)


def _git(*words: str) -> str:
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=False).stdout.strip()


if __name__ == "__main__":
    packages = {ROOT / "src", ROOT / "lab" / "src"}
    sources = [path for path in sorted(changed()) if path.suffix == ".py" and packages & set(path.parents)]
    for file in sources if sys.argv[1:] == ["sources"] else affected(changed()):
        if file.exists():
            print(file.relative_to(ROOT))
