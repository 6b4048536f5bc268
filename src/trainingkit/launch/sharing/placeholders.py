"""Stand in for files whose contents are still on another host.

If this host has an older version, that stays in place. Otherwise the name becomes a link to a sparse file with the
right size and time. The link leads through the launcher's entry in /proc. After a kill it therefore dangles, and nobody
can mistake the sparse file for a checkpoint.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from trainingkit.core.received_files import receiving
from trainingkit.launch.sharing.opening import marker_name
from trainingkit.launch.sharing.paths import SharedPaths
from trainingkit.launch.sharing.versions import Change, Stamp
from trainingkit.launch.sharing.watcher import Watcher

_LINK_TARGET = re.compile(r"/proc/\d+/fd/\d+/placeholder-[0-9a-f]{32}[^/]*")
_BOOKKEEPING = re.compile(r"remote-\d+-\d+|(sorted|arriving)-[0-9a-f]{32}|\.[0-9a-f]+\.partial")


class Placeholder(NamedTuple):
    """A file that has not been fetched.

    Args:
        holder: The address of the host to ask for it.
        stand_in, stamp: The sparse file or the older version, and its stamp.
        marker: The name of the file that tells workers to ask before they open `stand_in`.
    """

    change: Change
    holder: str
    stand_in: Path
    stamp: Stamp
    marker: str
    watch: int


def is_placeholder_link(path: Path) -> bool:
    """Return whether a path is a link that this or an earlier job has made."""
    with contextlib.suppress(OSError):
        return _LINK_TARGET.fullmatch(str(path.readlink())) is not None
    return False


def list_misplaced(folder: Path) -> list[Path]:
    """Return what a script has saved among the sparse files, after native code has resolved a link to one."""
    paths = [path for path in folder.glob("*") if not (_BOOKKEEPING.fullmatch(path.name) or path.is_symlink())]
    return [path for path in paths if not (folder / marker_name(path)).exists()]


class Placeholders:
    """This host's placeholders. `folder` holds their sparse files and markers."""

    def __init__(self, folder: Path, paths: SharedPaths, watcher: Watcher, warn: Callable[[str], None]) -> None:
        self.by_name: dict[str, Placeholder] = {}
        self._by_marker: dict[str, Placeholder] = {}
        self._deleted_by_script: set[str] = set()
        self._seen_by_programs: set[str] = set()
        self._wrong_read = ""
        self._folder = folder
        self._paths = paths
        self._watcher = watcher
        self._warn = warn
        self._descriptor = os.open(folder, os.O_RDONLY)
        self._link_folder = Path("/proc/self").resolve() / "fd" / str(self._descriptor)

    def add(self, change: Change, holder: str) -> None:
        """Make a version visible without its contents."""
        name = change.name
        path = self._paths.path(name)
        stand_in = path
        if Stamp.of(path).kind != "file":
            stand_in = self._folder / f"placeholder-{uuid.uuid4().hex}{path.suffix[:32]}"
            with open(stand_in, "wb") as file:
                file.truncate(change.stamp.n_bytes)
            os.utime(stand_in, ns=(change.stamp.modified_ns, change.stamp.modified_ns))
        marker = marker_name(stand_in)
        (self._folder / marker).touch()
        if stand_in != path:
            with receiving(*self._paths.locate(name)) as link:
                link.symlink_to(self._link_folder / stand_in.name)
        self.discard(name, keeps_marker=stand_in == path)
        warning = (
            f"{name!r} was read by native code or another program before it was fetched, so that reader got wrong "
            "contents. In the script, call open(path).close() first."
        )
        watch = self._watcher.watch_file(path, lambda: self._report_read(warning, is_sparse=stand_in != path))
        self.by_name[name] = Placeholder(change, holder, stand_in, Stamp.of(stand_in), marker, watch)
        self._by_marker[marker] = self.by_name[name]

    def find(self, path: Path) -> Placeholder | None:
        """Return the placeholder that a path leads to, even if it was moved, unless it has been overwritten."""
        placeholder = self._by_marker.get(marker_name(path))
        return placeholder if placeholder and Stamp.of(path.resolve()) == placeholder.stamp else None

    def names_at(self, path: Path) -> list[str]:
        """Return the name of the placeholder that a path leads to, or the names of those below a folder."""
        if path.is_dir():
            folder = path.resolve()
            return [name for name in self.by_name if self._paths.path(name).is_relative_to(folder)]
        placeholder = self.find(path)
        return [placeholder.change.name] if placeholder else []

    def expect_deletion(self, path: Path) -> None:
        """Note that the script itself deletes a file or a folder."""
        self._deleted_by_script.update(self.names_at(path))

    def expect_copies(self) -> None:
        """Note that another program may copy the present placeholders out of the shared paths."""
        self._seen_by_programs.update(self.by_name)

    def may_be_copied(self, name: str) -> bool:
        """Return whether a placeholder that has vanished may have been copied first, as by `mv` to another disk."""
        return name in self.by_name and (name in self._seen_by_programs or name not in self._deleted_by_script)

    def find_wrong_read(self) -> str:
        """Describe a read of a sparse file, or return "" if there was none."""
        self._watcher.poll()
        return self._wrong_read

    def adopt_if_written(self, name: str) -> None:
        """Put what native code has written through a link in the link's place."""
        placeholder = self.by_name.get(name)
        if placeholder is None or Stamp.of(placeholder.stand_in) == placeholder.stamp:
            return
        if is_placeholder_link(self._paths.path(name)):
            with receiving(*self._paths.locate(name)) as partial:
                shutil.move(placeholder.stand_in, partial)

    def discard(self, name: str, *, keeps_marker: bool = False) -> None:
        """Forget a name's placeholder, if it has one."""
        placeholder = self.by_name.pop(name, None)
        if placeholder is None:
            return
        self._deleted_by_script.discard(name)
        self._seen_by_programs.discard(name)
        self._watcher.unwatch_file(placeholder.watch)
        if placeholder.stand_in.parent == self._folder:  # The script may have resolved the link.
            with receiving(self._folder, placeholder.stand_in.name) as link:
                link.symlink_to(self._paths.path(name))
        if self._by_marker.get(placeholder.marker) is placeholder and not keeps_marker:
            del self._by_marker[placeholder.marker]
            (self._folder / placeholder.marker).unlink(missing_ok=True)

    def remove(self, name: str) -> None:
        """Forget a name's placeholder, and delete its link."""
        if is_placeholder_link(self._paths.path(name)):
            self._paths.path(name).unlink()
        self.discard(name)

    def close(self) -> None:
        """Remove all placeholders."""
        for name in list(self.by_name):
            with contextlib.suppress(OSError):
                self.remove(name)
        os.close(self._descriptor)

    def _report_read(self, warning: str, *, is_sparse: bool) -> None:
        self._warn(warning)
        if is_sparse:  # An older version may have been opened while it was still the latest.
            self._wrong_read = warning
