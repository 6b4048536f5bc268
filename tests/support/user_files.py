"""A seeded user who creates, edits and moves files in and around a folder, and knows what must still exist."""

import contextlib
import os
import random
from collections.abc import Iterator, Sequence
from pathlib import Path

MARK = b"private-"
NAMES = ("notes.txt", ".DS_Store", "model.safetensors", "rank-0.json.bak", "results.json", "train.log")
"""Some of these resemble a run's files."""


def list_contents(root: Path) -> Iterator[tuple[Path, bytes]]:
    """Yield each file below `root` with its contents, except those that a running job deletes meanwhile."""
    for folder, _, names in os.walk(root):
        for path in (Path(folder, name) for name in names):
            with contextlib.suppress(OSError):
                if path.is_file():
                    yield path, path.read_bytes()


class User:
    """Each of its files has unique contents, by which it is found wherever it has been moved.

    Args:
        home: Holds all of the user's files.
    """

    def __init__(self, home: Path, seed: int) -> None:
        self._home = home
        self._random = random.Random(seed)
        self._contents: set[bytes] = set()
        self._count = 0

    def write(self, path: Path) -> None:
        """Create a file, or replace its contents."""
        self._count += 1
        path.parent.mkdir(parents=True, exist_ok=True)
        if path.exists():
            self._contents.discard(path.read_bytes())
        text = MARK + f"{self._home.name}-{self._count}\n".encode()
        path.write_bytes(text)
        self._contents.add(text)

    def act(self, places: Sequence[Path], editable: Sequence[Path] = ()) -> None:
        """Create, edit or move a file, or move a folder. `editable` has files of others that the user may edit."""
        choose = self._random.choice
        own = sorted(path for path, text in list_contents(self._home) if text in self._contents)
        folders = sorted({path.parent for path in own if path.parent.name.startswith("mine-")})
        self._count += 1
        new_folder = choose(places) / f"mine-{self._count}"
        action = choose(["create", "create", "create folder", "edit", "move", "move folder"])
        if action == "edit" and (own or editable):
            self.write(choose([*own, *editable]))
        elif action == "move" and own:
            new_folder.parent.mkdir(parents=True, exist_ok=True)
            choose(own).rename(new_folder.with_name(f"moved-{self._count}.txt"))
        elif action == "move folder" and folders:
            new_folder.parent.mkdir(parents=True, exist_ok=True)
            choose(folders).rename(new_folder)
        else:
            self.write((new_folder if action == "create folder" else new_folder.parent) / choose(NAMES))

    def find_lost(self) -> set[bytes]:
        """Return the contents of the user's files that no longer exist."""
        return self._contents - {text for _, text in list_contents(self._home)}

    def find_sent(self, other_machine: Path) -> list[Path]:
        """Return the files of another machine that contain one of this user's."""
        mark = MARK + f"{self._home.name}-".encode()
        return [path for path, text in list_contents(other_machine) if mark in text]
