"""Choose the files of a script that joining hosts receive: its code, its project and the other `--share` paths.

Each file or folder has a name: its path relative to the root, which is the nearest folder that contains the working
folder, the shared project and all relative `--share` paths. A joining host recreates these names in a folder of its
own, so relative paths work there, and no file of its user is replaced.
"""

from __future__ import annotations

import os
import re
import shlex
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import resolve_all, user_path
from trainingkit.core.gate import Gate
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names, format_plural
from trainingkit.data.files import DataFile
from trainingkit.integrations.scripts.sharing import project, same_program, script_files
from trainingkit.integrations.scripts.sharing.exchange import FirstExchange
from trainingkit.integrations.scripts.sharing.first_copy import FirstCopy
from trainingkit.integrations.scripts.sharing.old_checkpoints import OldCheckpoints
from trainingkit.launch.hosts.host_record import ScriptLayout, ScriptRecord
from trainingkit.launch.hosts.offer import ScriptOffer
from trainingkit.launch.hosts.software import find_releases
from trainingkit.launch.json_files import write_report
from trainingkit.launch.sharing.shared_data import DataServer
from trainingkit.launch.sharing.versions import Stamp
from trainingkit.launch.workers.program import find_program

OUTSIDE_FOLDER = "_script"
"""The name of the script's folder if that is not below the root."""
ABSOLUTE_FOLDER = "_shared"
"""Stands for the file system's root in the name of a shared path that is not below the root."""
PROJECT = "."
"""The key under which the project's other files are served. They may include outputs, so they do not identify a run."""
MAX_LISTED = 12
"""The most modules, or other paths, that a message names."""
MAX_EMPTY_FOLDERS = 10_000
"""They are named in the offer, whose size is limited."""
_LINKS_OUTSIDE = "links to a place outside the shared paths"
_SETTINGS_SUFFIXES = (".py", ".yaml", ".yml", ".toml")


class SentFiles:
    """The files that a host offers at one start.

    Under `launch`, the script writes to the shared paths. They may then be empty, and what cannot be sent is skipped.

    Args:
        old_checkpoints: Selects checkpoints that are not sent.

    Attributes:
        parts: The code and the shared paths that have files, by name.
        shared: The `--share` paths other than the project, by name, including those without files.

    Raises:
        ConfigError: If a path cannot be shared, or the code or the arguments hold a credential.
    """

    def __init__(self, record: ScriptRecord, old_checkpoints: OldCheckpoints | None = None) -> None:
        self._record = record
        self._old_checkpoints = old_checkpoints
        self._folder = Path(record.folder).resolve()
        self._program = find_program(record.command, self._folder, record.import_roots)
        self._gate = Gate(self._folder)
        self._gate.require_text(" ".join(record.command), "the script's arguments")
        self._empty_folders: list[Path] = []
        self._links: set[Path] = set()
        self._listed: set[Path] = set()
        self._skipped: dict[str, list[Path]] = {}

        paths = [self._absolute(given) for given in record.share]
        ancestors = [path.resolve() for path in paths if self._folder.is_relative_to(path.resolve())]
        self._project = project.find_root(min(ancestors)) if ancestors else None
        self._root = self._find_root()
        self._positions = same_program.read_positions(self._root) if record.received else {}
        self.shared = {self._name(path): path for path in paths if path.resolve() not in ancestors}
        self._link_targets = {path.resolve() for path in self.shared.values()}

        modules, self._packages = script_files.find_code(self._program)
        code = {self._name_code(file): file for file in modules}
        project_files = self._list_project()
        code |= {self._name(file): file for file in self._find_named_code(project_files)}
        for file in code.values():
            self._gate.require_file(file)
        self._files = {name: script_files.list_files(file) for name, file in code.items()}
        self._files |= {name: self._list_shared(path) for name, path in self.shared.items()}
        self.parts = self._merge_nested(code | self.shared)
        self._files[PROJECT] = [
            DataFile(self._name(path), path, path.stat().st_size)
            for path in project_files
            if not self._is_in_part(path)
        ]
        self._paths = {file.path for files in self._files.values() for file in files}
        self._stamps = {path: Stamp.of(path) for path in self._paths}
        self._code = {path: script_files.digest_file(path) for path in code.values()}

    def find_edited_code(self) -> list[str]:
        """Return the names of the script, its modules and its settings if they differ from what is sent."""
        digests = {path: script_files.digest_file(path) for path in self._code if path.is_file()}
        return [self._name(path) for path, digest in self._code.items() if digests.get(path) != digest]

    def find_unlisted(self) -> list[str]:
        """Return the names of the project's files that would be sent now, but did not exist before."""
        files = project.list_project(self._project).files if self._project else []
        return [self._name(path) for path in files if path not in self._listed]

    def describe(self, settings: dict[str, Any]) -> ScriptOffer:
        """Return what a joining host needs to run the script with these files and settings."""
        self._gate.require_text(repr(settings), "--set")
        first, *arguments = self._record.command
        if self._program.package is None and self._program.module is None:
            first = self._relative(self._name_code(self._program.path.resolve()))
        layout = self._record.received or self._describe_layout()
        sources = {file.name: file.path for files in self._files.values() for file in files}
        return ScriptOffer(
            command=[first, *map(self._translate, arguments)],
            settings=settings,
            digests={name: self._digest_part(name) for name in self.parts},
            packages={name: "" for name in self._packages if name not in layout.import_roots},
            releases=find_releases(self._packages, sources, (self._program.launched or self._program).package),
            hash_seed=self._record.hash_seed,
            variables={name: self._translate(value) for name, value in self._record.variables.items()},
            layout=replace(layout, project_files=len(self._files[PROJECT])),
        )

    def digest_inputs(self) -> dict[str, str]:
        """Return the digests that identify a run on this host. They also cover the files that stay behind."""
        digests = {}
        for part, path in self.parts.items():
            sources = {"" if file.path == path else file.name: file.path for file in script_files.list_files(path)}
            by_name = {name: script_files.digest_file(source) for name, source in sources.items()}
            digests[part] = script_files.combine_digests(by_name)
        return digests

    def serve(self, ip: str) -> DataServer:
        """Start serving the files."""
        return DataServer(
            ip,
            self.parts | {PROJECT: self._root},
            list_files=lambda name, _path: self._files[name],
            find_position=self._find_position,
            gate=self._gate,
        )

    def open_exchange(self, run: RunFolder, ip: str, audience: str = "") -> FirstExchange:
        """Start exchanging what the script writes to the shared paths. `audience` is that of `FirstCopy`."""
        roots = {name: path.resolve() for name, path in self.shared.items()}
        if self._project is not None:
            roots[self._name(self._project)] = self._project
        shown = {self._name(path): Stamp("folder") for path in self._empty_folders}
        shown |= {self._name(path): stamp for path, stamp in self._stamps.items()}
        shown |= {self._name(path): Stamp() for path in self._links}
        tracked = project.list_tracked(self._project or self._folder)
        with run.written():
            copy = FirstCopy(
                run, roots, self._gate, shown, named=self.shared.keys(), tracked=tracked, audience=audience
            )
        changed = [path for path, stamp in self._stamps.items() if Stamp.of(path) != stamp]
        copy.recheck([self._name(path) for path in (*changed, *self._links)])
        write_report(same_program.positions_file(run.work), self._list_positions())
        return FirstExchange(copy, ip)

    def summarize(self) -> str:
        """Name what is sent. The project's folders are given with their numbers of files."""
        surplus = surplus_modules(self.parts)
        names = [name for name in self.parts if name not in surplus]
        if surplus:
            names.append(f"and {format_plural(len(surplus), 'more module')}")
        counts = Counter("".join(file.name.partition("/")[:2]) for file in self._files[PROJECT])
        if counts:
            entries = [f"{name} ({count:,})" if name.endswith("/") else name for name, count in counts.items()]
            names.append(f"and from the project in {self._root}: {format_names(entries, 5 * MAX_LISTED)}")
        return ", ".join(names)

    def announce_skipped(self) -> None:
        """Name the files in the shared paths that are not sent."""
        for reason, paths in self._skipped.items():
            names = format_names([repr(os.path.relpath(path, self._folder)) for path in paths], MAX_LISTED)
            print_line(f"Note: What {reason} is not sent: {names}. If the script needs it, name it with --share.")

    def announce_differences(self) -> None:
        """Name the paths and variables that other hosts will lack, and the options that send them."""
        paths = script_files.find_unshared(self._program, self._folder, {*self._paths, *self.shared.values()})
        if paths:
            options = " ".join(f"--share {shlex.quote(path)}" for path in paths[:MAX_LISTED])
            lines = [f"Note: Other machines will not have {format_names(paths, MAX_LISTED)}, or only in part."]
            lines.append(f"Outputs need not be sent. For paths that the script reads, add: {options}")
            if self._project is None:
                lines.append("`--share .` sends the whole project, without large or ignored files.")
            print_line(printable("\n  ".join(lines)))
        for name, path in self.shared.items():
            if not path.is_relative_to(self._root):
                print_line(
                    printable(f"Note: Other machines have {path} at {self._relative(name)}. ")
                    + "The script finds it there only if it takes the path from its arguments or from --env."
                )
        names = [name for name in same_program.find_read_variables(self._paths) if name not in self._record.variables]
        if names:
            options = " ".join(f"--env {name}" for name in names)
            print_line(
                f"Warning: The script may read {', '.join(names)} from the environment, which is not sent. "
                f"To give all machines this one's values, add: {options}"
            )

    def _absolute(self, given: str) -> Path:
        return Path(os.path.normpath(self._folder / user_path(given)))

    def _find_root(self) -> Path:
        if self._record.received:
            return self._record.received_root.resolve()
        relative = [self._absolute(given) for given in self._record.share if not user_path(given).is_absolute()]
        return Path(os.path.commonpath([self._project or self._folder, *relative]))

    def _name(self, path: Path) -> str:
        depth = len(self._root.parts)
        if path.parts[:depth] == self._root.parts:  # `relative_to` is too slow for the files of a dataset.
            return "/".join(path.parts[depth:]) or "."
        return f"{ABSOLUTE_FOLDER}{path}"

    def _name_code(self, file: Path) -> str:
        import_root = (self._program.launched or self._program).import_root
        if any(map(import_root.is_relative_to, (self._root, *self.shared.values()))):
            return self._name(file)
        return f"{OUTSIDE_FOLDER}/{file.relative_to(import_root)}"

    def _relative(self, name: str) -> str:
        """Return the path by which a joining host's script reaches a name."""
        return os.path.relpath(self._root / name, self._folder)

    def _translate(self, word: str) -> str:
        """Replace the absolute paths of shared files in an argument with those that work on a joining host."""
        for path in sorted(filter(None, (self._project, *self.shared.values()))):
            pattern = rf"(?<![^=,:@\[]){re.escape(str(path))}(?![^/,:\]])"
            word = self._relative(self._name(path)).join(re.split(pattern, word))
        return word

    def _is_in_part(self, path: Path) -> bool:
        name = self._name(path)
        if "/." in f"/{name}":  # A shared folder lacks its hidden files.
            return name in self.parts
        while name and name not in self.parts:
            name = name.rpartition("/")[0]
        return bool(name)

    def _list_project(self) -> list[Path]:
        if self._project is None:
            received = [self._root / name for name in self._record.project_files]
            return self._admit([path for path in received if path.is_file()])
        listing = project.list_project(self._project)
        self._listed = set(listing.files)
        self._empty_folders += listing.empty_folders
        for path in listing.too_large:
            if not any(map(path.is_relative_to, self.shared.values())):
                self._skip(path, "is large and not tracked by git")
        return self._admit(listing.files)

    def _find_named_code(self, project_files: Sequence[Path]) -> list[Path]:
        """Return the named files that count as code: the project's settings, and under `launch` any Python file."""
        if not (self._project or self._record.is_launched):
            return []
        program = self._program
        named = {name: self._absolute(name) for name in script_files.find_unshared(program, self._folder, ())}
        files = [path for path in named.values() if path.suffix in _SETTINGS_SUFFIXES and path in project_files]
        if self._record.is_launched:
            text = " ".join([program.path.read_text(encoding="utf-8", errors="replace"), *program.argv[1:]])
            for name, path in named.items():
                is_visible = "/." not in f"/{os.path.relpath(path, self._folder)}"
                is_code = name.endswith(".py") and name in text and path.is_file()
                if is_code and is_visible and not self._find_obstacle(path, path.resolve()):
                    files.append(path)
        return files

    def _list_shared(self, root: Path) -> list[DataFile]:
        files = script_files.list_files(root, on_empty=self._empty_folders.append)
        if self._record.is_launched:  # A distributed checkpoint does not load without its hidden index.
            indexes = {file.path.with_name(".metadata") for file in files if file.name.endswith(".distcp")}
            indexes = [path for path in sorted(indexes) if path.is_file() and root.is_dir()]
            files += [DataFile(str(path.relative_to(root)), path, path.stat().st_size) for path in indexes]
        if root.is_file() and os.access(root, os.R_OK):
            self._gate.require_file(root)
        if self._old_checkpoints is not None and root.is_dir():
            words = [*self._record.command, *self._record.share, *self._record.variables.values()]
            words += script_files.find_unshared(self._program, self._folder, ())
            old = self._old_checkpoints.find(root, (file.name for file in files), words)
            files = [file for file in files if not old or old.isdisjoint((file.path, *file.path.parents))]
            self._empty_folders += filter(Path.is_dir, old)  # A joining host then keeps its own part of them.
            for path in sorted(old):
                self._skip(path, "looks like an old checkpoint")
        admitted = set(self._admit([file.path for file in files], is_required=not self._record.is_launched))
        if not (admitted or self._record.is_launched):
            raise _refusal("There is no file to share at this path.", root, "Check the spelling.")
        return [file for file in files if file.path in admitted]

    def _admit(self, paths: Sequence[Path], *, is_required: bool = False) -> list[Path]:
        admitted = []
        listed = set(paths) if self._record.is_launched else ()
        for path, target in zip(paths, resolve_all(paths), strict=True):
            obstacle = self._find_obstacle(path, target)
            if obstacle and is_required:
                is_link = obstacle == _LINKS_OUTSIDE
                advice = "Name the link or its target with --share too." if is_link else "Make it readable."
                raise _refusal(f"A shared file {obstacle}.", path, advice)
            if obstacle:
                self._skip(path, obstacle)
            elif target != path and target in listed:  # The exchange sends the link, which the script may change.
                self._links.add(next(link for link in (path, *path.parents) if link.is_symlink()))
            elif self._gate.admits(path):
                admitted.append(path)
        return admitted

    def _find_obstacle(self, path: Path, target: Path) -> str:
        is_link = target != path
        if is_link and target not in self._listed and self._link_targets.isdisjoint((target, *target.parents)):
            return _LINKS_OUTSIDE
        return "" if os.access(path, os.R_OK) else "cannot be read"

    def _skip(self, path: Path, reason: str) -> None:
        self._skipped.setdefault(reason, []).append(path)

    def _merge_nested(self, paths: dict[str, Path]) -> dict[str, Path]:
        """Omit the paths without files, and those whose files an enclosing path already has."""
        contents = {name: {file.path for file in self._files[name]} for name in paths}
        return {
            name: path
            for name, path in paths.items()
            if not any(contents[name] <= contents.get(str(parent), set()) for parent in Path(name).parents)
        }

    def _digest_part(self, part: str) -> str:
        digests = {}
        for file in self._files[part]:
            name = "" if file.path == self.parts[part] else file.name
            digests[name] = script_files.digest_file(file.path, self._gate.masks(file.path))
        return script_files.combine_digests(digests)

    def _describe_layout(self) -> ScriptLayout:
        shared = {file.path for name in (PROJECT, *self.shared) for file in self._files[name]}
        sent = same_program.find_sent_packages(self._paths if self._project else shared)
        located = {name: same_program.locate_package(name) for name in self._packages if name not in sent}
        root = project.find_root(self._folder)
        own = {name: path for name, path in located.items() if path and path.is_relative_to(root)}
        return ScriptLayout(
            subfolder=self._name(self._folder),
            folders=self._find_positions(self._empty_folders[:MAX_EMPTY_FOLDERS]),
            import_roots={name: self._name(path.parent) for name, path in sent.items()},
            package_digests={
                name: same_program.digest_package(path) for name, path in own.items() if same_program.is_editable(path)
            },
        )

    def _list_positions(self) -> same_program.Positions:
        """Return the order that the other hosts have received, by this host's absolute folders."""
        table: same_program.Positions = {}
        empty = self._find_positions(self._empty_folders[:MAX_EMPTY_FOLDERS])
        same_program.add_positions(table, self._find_positions(self._paths), empty)
        return {
            os.path.realpath(self._root / re.sub(f"^{ABSOLUTE_FOLDER}(/|$)", "/", name)): table[name] for name in table
        }

    def _find_positions(self, paths: Iterable[Path]) -> dict[str, tuple[int, ...]]:
        return {self._name(path): self._find_position(path) for path in paths}

    def _find_position(self, path: Path) -> tuple[int, ...]:
        """Return the position of a path in its folder's listing, followed by those of its parents."""
        name = self._name(path)
        positions = []
        while name not in ("", ABSOLUTE_FOLDER):
            name, _, entry = name.rpartition("/")
            if name not in self._positions:
                folder = path.parents[len(positions)]
                entries = folder.iterdir() if os.access(folder, os.R_OK) else ()
                self._positions[name] = {child.name: index for index, child in enumerate(entries)}
            positions.append(self._positions[name].get(entry, 0))
        return tuple(positions)


def surplus_modules(names: Iterable[str]) -> list[str]:
    """Return the modules that messages only count. Other files are always named."""
    return [name for name in names if name.endswith(".py")][MAX_LISTED:]


def require_shared_paths(record: ScriptRecord) -> None:
    """Raise `ConfigError` if a `--share` path does not exist."""
    for path in map(user_path, record.share):
        if not Path(record.folder, path).exists():
            advice = "Check the spelling. If the script will write its checkpoints there, create the folder."
            raise _refusal("There is nothing to share at this path.", path, advice)


def _refusal(problem: str, path: Path, advice: str) -> ConfigError:
    return ConfigError(problem, field="--share", found=repr(str(path)), next_step=advice)
