"""One host's copy of the shared paths: find what has changed since the manifest, and put received versions in place.

The first host's copy is the original (`first_copy`). The others propose changes to it (`joined_copy`).

On every host, a new file is shared only if the script has claimed it (`claims`), or if it is in a path that `--share`
names. Neither its time nor its folder tells it from a file that the user has saved meanwhile.
"""

from __future__ import annotations

import contextlib
import filecmp
import os
import re
import shutil
import threading
import uuid
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Literal

from trainingkit.cluster.network import Address
from trainingkit.core.files import short_path
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_line
from trainingkit.core.received_files import is_plain_file, make_folder, receiving
from trainingkit.core.run_files import note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names
from trainingkit.integrations.scripts.sharing.claims import SCRATCH, Claims
from trainingkit.integrations.scripts.sharing.paths import SharedPaths
from trainingkit.integrations.scripts.sharing.placeholders import Placeholder, is_placeholder_link
from trainingkit.integrations.scripts.sharing.rollback import duplicate
from trainingkit.integrations.scripts.sharing.same_program import sorted_marker
from trainingkit.integrations.scripts.sharing.watcher import Watcher
from trainingkit.launch.sharing.versions import APPENDED_INPUT, SMALL_BYTES, Change, Manifest, Stamp, Stored, digest_end
from trainingkit.recovery.journal.rollback import ASIDE

NATIVELY_READ = (".arrow", ".parquet", ".feather", ".h5", ".hdf5", ".mdb", ".model", "tokenizer.json", ".so")
"""Libraries open these without Python, so they are sent at any size."""
CHECKPOINTS = (".pt", ".pth", ".ckpt", ".safetensors", ".distcp", ".pth.tar", "model.bin", "optimizer.bin")
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""
MAX_WARNINGS = 10
LOG = re.compile(r"\.log$|tfevents[^/]*$")

Moment = Literal["background", "broadcast", "barrier", "end"]
"""The first two send closed files, a barrier also open ones, and the end also logs."""


class LocalCopy:
    """The state of the shared paths on this host. Callers hold `lock`, but never while they wait for the network.

    Args:
        shown: The files that the hosts have started with, as they were then.
        named: The names of the `--share` paths besides the project. All of their new files are shared.

    Attributes:
        scratch: A folder for arriving contents, and for the markers that workers read.
        remote: For each placeholder, the host to ask for its contents.
        held: For a placeholder whose file the script keeps open, where that file is until the barrier ends.
        warnings: What the users of all hosts should know.
    """

    def __init__(
        self, run: RunFolder, roots: Mapping[str, Path], gate: Gate, shown: Mapping[str, Stamp], named: Collection[str]
    ) -> None:
        self.lock = threading.RLock()
        self.warnings: list[str] = []
        self.remote: dict[str, Address] = {}
        self.held: dict[str, Path] = {}
        self.gate = gate
        self.scratch = run.root.resolve() / SCRATCH
        shutil.rmtree(self.scratch, ignore_errors=True)
        self.scratch.mkdir()
        self.manifest = Manifest(run)
        self.manifest.begin(shown)
        self.claims = Claims(run)
        self.paths = SharedPaths(roots, self.manifest.keys() | self.manifest.retired.keys())
        self._run = run
        self._aside = run.root / ASIDE
        self._shown = shown
        self._named = named
        self._began_ns = self.scratch.stat().st_mtime_ns
        self._shared_contents: set[tuple[Stamp, str]] = set()
        self._withheld: set[str] = set()
        self._announced: set[str] = set()
        self._logs: set[Path] = set()
        self._watcher = Watcher(self.paths, self.lock, self._inspect, self._warn)

    def poll(self) -> None:
        """Learn of the latest changes. A claim precedes its change, so the claims are read last."""
        self._watcher.poll()
        self._watcher.changed |= self.claims.poll()
        self.manifest.log.append()

    def names_at(self, path: Path) -> list[str]:
        """Return the name of a file, or those of the entries below a folder."""
        paths = path.rglob("*") if Stamp.of(path).kind == "folder" else [path]
        return list(filter(None, map(self.paths.name, paths)))

    def find_moved(self) -> dict[Path, str]:
        """Return the placeholders that another program has moved or copied, each with its original name."""
        if not self.remote:
            return {}
        self.poll()
        links = {path: Placeholder.at(path) for path in self._watcher.changed}
        names = {self.manifest[name].version: name for name in self.remote} if any(links.values()) else {}
        origins = {path: names[link.version] for path, link in links.items() if link and link.version in names}
        return {path: name for path, name in origins.items() if self.paths.name(path) not in (name, None)}

    def fill(self, name: str, contents: Path, stamp: Stamp) -> None:
        """Replace a placeholder, and its copies, with the fetched contents."""
        stamp.apply_to(contents)
        for path, origin in self.find_moved().items():
            if origin == name:
                self.claims.add("write", path)
                with receiving(path.parent, path.name) as partial:
                    shutil.copy2(contents, partial)
        stored = Stored(stamp, self.manifest[name].version, digest=digest_end(contents, stamp.n_bytes))
        if Placeholder.at(self.paths.path(name)):
            if held := self.held.pop(name, None):
                _update_in_place(held, contents)
                contents = held
            stored = stored._replace(stamp=self._replace(name, contents))
        self._store(name, stored)

    def expect_change(self, name: str, action: str) -> None:
        """Prepare for the script to overwrite, replace, move or delete a name."""
        if action in ("move", "delete"):  # A new file there does not continue this one.
            self.claims.rewritten.add(self.paths.path(name))
        if action == "replace":  # The rename may still fail.
            return
        if self.remote.pop(name, None) and action == "overwrite":
            self.paths.path(name).unlink(missing_ok=True)

    def claim_moved(self, names: list[str], source: Path, target: Path, clock: int) -> None:
        """Claim the new paths of a folder's shared entries, which the script is about to move."""
        self.poll()
        for name in filter(self._may_leave, names):
            self.claims.add("write", target / self.paths.path(name).relative_to(source), clock)

    def identify_written(self) -> None:
        """Note the contents of the script's latest files, so that they stay shared if a command moves them."""
        self.poll()
        names = map(self.paths.name, self.claims.rewritten & self.claims.modes.keys())
        self._shared_contents.update(map(self._identify, filter(None, names)))

    def plain_path(self, name: str) -> Path | None:
        """Return the path of a shared regular file, or None."""
        return self.paths.path(name) if self.paths.admits(name) and is_plain_file(*self.paths.locate(name)) else None

    def holds(self, name: str, version: Change | Stored) -> bool:
        """Return whether a file still has these contents, or has only grown since."""
        path = self.paths.path(name)
        stamp = Stamp.of(path)
        n_bytes = version.stamp.n_bytes
        if stamp.kind != "file" or stamp.n_bytes <= n_bytes:
            return stamp == version.stamp
        is_appended = self.claims.modes.get(path) == "append" and path not in self.claims.rewritten
        if not version.digest:
            return is_appended
        return (is_appended or n_bytes <= SMALL_BYTES) and digest_end(path, n_bytes) == version.digest

    def close(self) -> None:
        """Stop watching, and remove the placeholders. The caller must not hold the lock."""
        self._watcher.close()
        for path in filter(Placeholder.at, map(self.paths.path, list(self.remote))):
            path.unlink()
        for name in list(self.held):
            self._restore_held(name)
        shutil.rmtree(self.scratch, ignore_errors=True)

    def _restore_held(self, name: str) -> None:
        """Put back an open file whose new contents have not arrived, unless another file has taken its place."""
        if held := self.held.pop(name, None):
            path = self.paths.path(name)
            if held.exists() and not path.exists():
                held.replace(path)
            held.unlink(missing_ok=True)

    def _inspect(self, entry: os.DirEntry[str]) -> None:
        if entry.is_symlink() and is_placeholder_link(entry):
            Path(entry).unlink()

    def _take_due(self, moment: Moment) -> list[str]:
        """Return the names that may have changed, and that are sent at this moment. Call `poll` first."""
        if not (self._watcher.changed or self.claims.mapped or moment == "end"):
            return []
        moved = self.find_moved()
        due = self._watcher.changed - moved.keys() - set(map(self.paths.path, moved.values()))
        if moment in ("background", "broadcast"):
            due -= self._watcher.unclosed
        self._watcher.changed -= due
        if moment != "background":
            due |= set(filter(_flush, self.claims.mapped & self.claims.modes.keys()))
        logs = {path for path in due if LOG.search(path.name) and os.path.lexists(path)}
        self._logs |= logs
        due = due | self._logs if moment == "end" else due - logs
        return sorted(name for name in map(self.paths.name, due) if name and name != ".")

    def _may_leave(self, name: str) -> bool:
        """Return whether the other hosts may learn of a name."""
        is_known = self.manifest[name].stamp.kind != "absent"
        return is_known or name in self._shown or self._is_named(name) or self._is_from_job(name)

    def _is_named(self, name: str) -> bool:
        """Return whether `--share` covers a name. It covers no hidden file but a distributed checkpoint's index."""
        inner = [Path(name).relative_to(root).parts for root in self._named if Path(name).is_relative_to(root)]
        return any(all(part == ".metadata" or not part.startswith(".") for part in parts) for parts in inner)

    def _is_from_job(self, name: str) -> bool:
        """Return whether the script has written a name, or a command has moved a shared file there."""
        path = self.paths.path(name)
        if self.claims.find_clock(path) is None:
            return bool(self.plain_path(name)) and self._identify(name) in self._shared_contents
        # The script may open a database or a memory map only to read it.
        is_only_opened = self.claims.modes.get(path) in ("native", "update") and path not in self.claims.rewritten
        return not is_only_opened or Stamp.of(path).modified_ns > self._began_ns

    def _identify(self, name: str) -> tuple[Stamp, str]:
        stamp = self._stamp(name)
        return stamp, self._digest(name, stamp)

    def _withhold_if_private(self, name: str) -> bool:
        """Return whether a changed name must stay on this host, and note that for the user."""
        self._withheld.discard(name)
        if self._may_leave(name):
            return False
        if self._stamp(name).kind in ("file", "link") and not LOG.search(name):
            self._withheld.add(name)
        return True

    def _announce_withheld(self) -> bool:
        """Name the files that have stayed on this host since the last call, and return whether there are any."""
        names = {name for name in self._withheld - self._announced if self._stamp(name).kind != "absent"}
        if not names or len(self._announced) >= MAX_WARNINGS:
            return False
        self._announced |= names
        print_line(
            f"Note: The script itself has not written {format_names(sorted(map(repr, names)), 5)}, which stays on "
            "this host. If it is the output of a command or of native code, name its folder with --share."
        )
        return True

    def _stamp(self, name: str) -> Stamp:
        """Describe a name. What lies behind a link has another name."""
        path = self.paths.path(name)
        return Stamp.of(path) if os.path.realpath(path.parent) == str(path.parent) else Stamp()

    def _has_changed(self, name: str) -> bool:
        path = self.paths.path(name)
        stored = self.manifest[name]
        if Placeholder.at(path):
            return False
        if name in self.remote or self._stamp(name) != stored.stamp:
            return True
        return bool(stored.digest) and self._digest(name, stored.stamp) != stored.digest  # File times are coarse.

    def _digest(self, name: str, stamp: Stamp) -> str:
        if stamp.kind == "link":
            return self._link_target(name)
        return digest_end(self.paths.path(name), stamp.n_bytes) if stamp.kind == "file" else ""

    def _describe(self, name: str) -> Change:
        """Describe a changed name. If it has only grown, `offset` is its former size."""
        path = self.paths.path(name)
        stored = self.manifest[name]
        stamp = self._stamp(name)
        clock = self.claims.find_clock(path)
        mode = self.claims.modes.get(path, "")
        if mode == "write" and path in self.claims.mapped:
            mode = "update"
        change = Change(
            name,
            stamp,
            uuid.uuid4().hex[:16],
            bases=(stored.version, stored.base) if stored.is_own else (stored.version,),
            base_bytes=stored.stamp.n_bytes,
            digest=self._digest(name, stamp),
            target=self._link_target(name),
            mode="write" if path in self.claims.rewritten else mode,
            clock=self.claims.clock if clock is None or stamp.kind == "absent" else clock,
            needs_backup=name in self.remote and stamp.kind == "absent",
        )
        if stamp.kind != "file":
            return change._replace(mode="")
        if stored.stamp.kind == "absent":
            return change
        has_grown = stored.stamp.kind == "file" and stamp.n_bytes > stored.stamp.n_bytes
        is_on_both_hosts = name not in self.remote and not stored.is_own
        if has_grown and is_on_both_hosts and path not in self.claims.rewritten and self.holds(name, stored):
            return change._replace(version=stored.version or APPENDED_INPUT, offset=stored.stamp.n_bytes)
        return change._replace(mode="write") if change.mode == "append" else change

    def _may_send(self, change: Change) -> bool:
        if change.stamp.kind != "file":
            return change.stamp.kind != "link" or bool(change.target)
        with contextlib.suppress(OSError):
            return self.gate.admits(self.paths.path(change.name))
        return False

    def _admits(self, change: Change) -> bool:
        return self.paths.admits(change.name) and (change.stamp.kind != "link" or self.paths.admits(change.target))

    def _link_target(self, name: str) -> str:
        path = self.paths.path(name)
        with contextlib.suppress(OSError):
            return self.paths.name(Path(os.path.normpath(path.parent / path.readlink()))) or ""
        return ""

    def _install(self, change: Change, contents: Path | None, holder: Address) -> None:
        """Put a version in place. A file without its whole contents becomes a placeholder."""
        name = change.name
        path = self.paths.path(name)
        stamp = change.stamp
        digest = change.target
        self._restore_held(name)
        present = self._stamp(name).kind
        is_held_open = present == "file" and path in self.claims.mapped and change.mode not in ("write", "")
        if present == "folder" and stamp.kind != "folder":
            with contextlib.suppress(OSError):  # It may hold files that the other host has not seen.
                path.rmdir()
        elif present in ("file", "link") and stamp.kind in ("absent", "folder"):
            path.unlink(missing_ok=True)
        if stamp.kind == "folder":
            make_folder(*self.paths.locate(name))
        elif stamp.kind == "link":
            stamp = self._link(name, os.path.relpath(self.paths.path(change.target), path.parent))
        elif stamp.kind == "file" and (contents is None or change.offset):
            if is_held_open:
                self.held[name] = path.with_name(f".{uuid.uuid4().hex}.partial")
                path.rename(self.held[name])
            self._link(name, Placeholder(change.version, stamp.n_bytes, stamp.modified_ns).target)
            self.manifest.put(name, Stored(stamp, change.version), is_output=False)
            self.remote[name] = holder
            return
        elif contents is not None:
            digest = digest_end(contents, stamp.n_bytes)
            stamp.apply_to(contents)
            stamp = _update_in_place(path, contents) if is_held_open else self._replace(name, contents)
        self._store(name, Stored(stamp, change.version, digest=digest))

    def _link(self, name: str, target: str) -> Stamp:
        with receiving(*self.paths.locate(name)) as link:
            link.symlink_to(target)
            stamp = Stamp.of(link)
        note_written(self._run, [self.paths.path(name)])
        return stamp

    def _replace(self, name: str, contents: Path) -> Stamp:
        with receiving(*self.paths.locate(name)) as partial:
            shutil.move(contents, partial)
            stamp = Stamp.of(partial)
        note_written(self._run, [self.paths.path(name)])
        return stamp

    def _store(self, name: str, stored: Stored, *, is_output: bool = True) -> None:
        self.remote.pop(name, None)
        self._withheld.discard(name)
        self._shared_contents.add((stored.stamp, stored.digest))
        self.manifest.put(name, stored, is_output=is_output)
        if stored.stamp.kind == "folder":
            sorted_marker(self.scratch, str(self.paths.path(name))).touch()

    def _keep(self, source: Path, name: str, label: str, *, winner: Path | None = None) -> None:
        """Keep a version that another host's takes the place of. `winner` has that one's contents, if they are here."""
        duplicate(source, self._aside, f"{label}/{name}")
        folder = short_path(self._aside / label.partition("/")[0])
        verdict = "" if winner is None else _judge_versions(name, winner, source)
        self._warn(f"Two hosts have their own versions of {name!r}. The other version is in {folder}.{verdict}")

    def _warn(self, text: str) -> None:
        if len(self.warnings) >= MAX_WARNINGS:
            text = f"There are more such files. See {ASIDE}/ in each host's run folder."
        if text not in self.warnings:
            self.warnings.append(text)


def in_order(changes: list[Change]) -> list[Change]:
    """Put folders before their files, and deletions after them, so that an interrupted rename loses nothing."""
    by_name = sorted(changes, key=lambda change: change.name)
    files = {change.name for change in changes if change.stamp.kind in ("file", "link")}
    deletions = [change for change in reversed(by_name) if change.stamp.kind == "absent"]
    in_the_way = {change.name for change in deletions if not files.isdisjoint(map(str, Path(change.name).parents))}
    return [
        *(change for change in deletions if change.name in in_the_way),
        *(change for change in by_name if change.stamp.kind != "absent"),
        *(change for change in deletions if change.name not in in_the_way),
    ]


def _flush(path: Path) -> bool:
    """Write back a mapped file, and return whether it exists. Only a write to a clean page sets the file's time."""
    with contextlib.suppress(OSError), open(path, "rb") as file:
        os.fdatasync(file)
        return True
    return False


def _update_in_place(path: Path, contents: Path) -> Stamp:
    with open(contents, "rb") as source, open(path, "r+b") as file:
        shutil.copyfileobj(source, file)
        file.truncate()
    return Stamp.of(path)


def _judge_versions(name: str, winner: Path, other: Path) -> str:
    """Return a sentence that says why the kept version of a file is good, or "" if that is unknown."""
    with contextlib.suppress(OSError):
        if winner.stat().st_size != other.stat().st_size:
            return ""
        if filecmp.cmp(winner, other, shallow=False):
            return " They are identical, so the kept file is good."
        if name.endswith(".safetensors") and _read_header(winner) == _read_header(other) != b"":
            return (
                " Both have the same tensor names and shapes. If every rank saves its whole replica, the kept file is "
                "good, and the other can be deleted."
            )
    return ""


def _read_header(path: Path) -> bytes:
    """Return the header of a safetensors file, or b"" if it has none."""
    with open(path, "rb") as file:
        n_bytes = int.from_bytes(file.read(8), "little")
        return file.read(n_bytes) if n_bytes <= min(path.stat().st_size, MAX_HEADER_BYTES) else b""
