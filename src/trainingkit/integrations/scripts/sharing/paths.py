"""Translate between this host's paths and the names of shared files, and decide which files are exchanged."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path

from trainingkit.core.received_files import is_inside
from trainingkit.integrations.scripts.sharing.project import is_generated_folder

_PER_HOST = re.compile(
    r"(^|/)(\.git|__pycache__|node_modules|wandb|mlruns|nohup\.out|cache-\w+\.arrow"
    r"|[^/]*\.lock|\.[^/]*\.(partial|sw[a-p]))(/|$)"
)
_CHECKPOINT_INDEX = ".metadata"
"""The hidden file of `torch.distributed.checkpoint`."""


class SharedPaths:
    """The project and the other `--share` paths on one host.

    Args:
        roots: Their local paths by name (see `sent_files`). They need not exist.
        outputs: The names in the manifest. Other hidden entries of a root stay private.
    """

    def __init__(self, roots: Mapping[str, Path], outputs: Collection[str]) -> None:
        innermost_first = sorted(roots, key=lambda name: -len(Path(name).parts))
        self.roots = {name: roots[name] for name in innermost_first}
        self._bases = {name: _existing_folder(path) for name, path in roots.items()}
        self._private: set[Path] = set()
        hidden = [path for root in roots.values() for path in root.glob(".*") if not _is_empty_folder(path)]
        self._private = {path for path in hidden if self.name(path) not in outputs and path.name != _CHECKPOINT_INDEX}

    @property
    def watched_folders(self) -> set[Path]:
        """The folders that contain all roots, or will contain them."""
        return {_existing_folder(path.parent) for path in self.roots.values()} | set(self._bases.values())

    def name(self, path: Path) -> str | None:
        """Return the name of a path, or None if it is not exchanged."""
        for name, root in self.roots.items():
            if path.is_relative_to(root):
                relative = path.relative_to(root)
                return None if self._is_excluded(root, relative) else (name / relative).as_posix()
        return None

    def is_watched(self, folder: Path) -> bool:
        """Return whether a folder may contain files that are exchanged."""
        return self.name(folder) is not None or any(root.is_relative_to(folder) for root in self.roots.values())

    def admits(self, name: str) -> bool:
        """Return whether a name, which need not be trusted, is exchanged."""
        is_shared = is_inside(name) and any(map(Path(name).is_relative_to, self.roots))
        return is_shared and self.name(self.path(name)) is not None

    def path(self, name: str) -> Path:
        """Return the local path of a name below a root."""
        return Path(*self.locate(name))

    def locate(self, name: str) -> tuple[Path, str]:
        """Return a trusted folder, and the path from there to a name. No link on that path may be followed."""
        root = next(filter(Path(name).is_relative_to, self.roots))
        path = self.roots[root] / Path(name).relative_to(root)
        return self._bases[root], path.relative_to(self._bases[root]).as_posix()

    def _is_excluded(self, root: Path, relative: Path) -> bool:
        if _PER_HOST.search(str(relative)):
            return True
        path = root
        for part in relative.parts:
            path /= part
            if path in self._private or is_generated_folder(path):
                return True
        return False


def _existing_folder(path: Path) -> Path:
    return next(filter(os.path.isdir, (path, *path.parents)))


def _is_empty_folder(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return not any(path.iterdir())
    return False
