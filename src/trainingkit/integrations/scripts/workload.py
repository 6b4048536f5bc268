"""A user's script as a `Workload`, and how a joining host receives one.

The offer holds the script's arguments and the digests of its files. Of the environment, it holds only the hash seed
and the variables of `--env`. Without `--allow-code`, a joining host only prints it.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import json
import os
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.config.local_settings import as_overrides, covered_by, flatten
from trainingkit.config.recipe import KitConfig
from trainingkit.config.script_settings import COPIED_RESULT_VARIABLE, NEEDS_ALL_GPUS, SETTINGS_VARIABLE
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import BAD_INPUT
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.received_files import require_inside
from trainingkit.core.run_files import note_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.core.units import format_plural
from trainingkit.device import find_cuda
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing import same_program, script_files
from trainingkit.integrations.scripts.sharing.sent_files import SentFiles, surplus_modules
from trainingkit.integrations.scripts.sharing.work_folder import WorkFolder
from trainingkit.launch.hosts.host_record import ScriptRecord
from trainingkit.launch.hosts.invitations import InviteOptions
from trainingkit.launch.hosts.lobby import LAUNCH
from trainingkit.launch.hosts.offer import Offer, ScriptOffer
from trainingkit.launch.sharing.shared_data import Download, SharedData
from trainingkit.launch.workers.fork_server import stop_fork_server, without_cuda_driver
from trainingkit.launch.workers.program import HASH_SEED_VARIABLE, MODULE_OPTION, find_program
from trainingkit.launch.workload import WorkerCommand, Workload
from trainingkit.recovery.layout import published_paths
from trainingkit.trainer.session.agreement import settings_fingerprint

TRAIN_WORKER = "trainingkit.integrations.unchanged.worker"
LAUNCH_WORKER = "trainingkit.integrations.scripts.workers.script_worker"
GRACE_S = 600.0
"""Time that a script gets to end after a signal, or after the other ranks have ended."""
_NEVER_SHARED = ("workers", "trackers", "run.folder", "extends")
_LOCAL_INPUTS = ("model.path", "data.path", "data.validation_path")


class ScriptWorkload(Workload):
    """Runs a script under `train`, which sends it to joining hosts, or under `launch`, where each has its own.

    Raises:
        ConfigError: If the script cannot be read, or a setting is invalid.
    """

    def __init__(self, record: ScriptRecord, *, has_copied_result: bool = False) -> None:
        self.record = record
        self._has_copied_result = has_copied_result
        self._has_served = False
        self._previous_record: ScriptRecord | None = None
        self._previous_snapshots: set[Path] = set()
        self._folder = Path(record.folder).resolve()
        self._program = find_program(record.command, self._folder, record.import_roots)
        self._settings = toml.apply_overrides({}, record.overrides)
        workers = self._settings.pop("workers", None)
        self._chooses_workers = workers is None
        config = check(KitConfig, toml.overlay({"run": {"grace_s": GRACE_S}}, self._settings), options=True)
        if workers is None:
            with without_cuda_driver():  # the script may still set CUDA_VISIBLE_DEVICES
                workers = 1 if config.run.device == "cpu" else max(1, find_cuda().count)
        if not isinstance(workers, int) or workers < 1:
            raise ConfigError(
                "`--workers` must be at least 1.", field="--workers", found=workers, next_step="Remove it."
            )
        super().__init__(config, workers)
        self.name = config.name if "name" in self._settings else self._program.name
        self.needs_first_worker = not record.is_launched
        self.command = LAUNCH if record.is_launched else "train"
        self.join_arguments = f" {shlex.join(record.command)}" if record.is_launched else " --allow-code"

    @functools.cached_property
    def _files(self) -> SentFiles:
        return SentFiles(self.record)

    @functools.cached_property
    def _offer(self) -> ScriptOffer:
        return self.describe_files(self._files)

    def describe_files(self, files: SentFiles) -> ScriptOffer:
        """Return what a joining host needs to run the script with these files."""
        return files.describe(_shared_settings(self._settings))

    def origin(self) -> dict[str, str]:
        """Return what a repeated command must have in common with this one to continue its run."""
        digests = {} if self.record.is_launched else self._files.digest_inputs()
        if self.record.is_launched or self._program.package:
            digests["script"] = script_files.digest_file(self._program.path)
        settings = {key: json.dumps(value) for key, value in _shared_settings(self._settings).items()}
        settings |= {f"--env {name}": value for name, value in self.record.variables.items()}
        return digests | settings | {"arguments": shlex.join(self.record.command[1:])}

    def check(self, run: RunFolder, *, resuming: bool) -> dict[str, Any]:
        """Return the fingerprint of the files, arguments and settings. Under `launch`, the workers compare theirs."""
        if self.record.is_launched:
            return {}
        fingerprint = settings_fingerprint(self.config) | self._offer.digests | {"the command": self._offer.command}
        return json.loads(json.dumps(fingerprint))

    def describe(self, offer: Offer) -> Offer:
        """Return `offer` with the script's command and files."""
        return replace(offer, command=self.command, script=None if self.record.is_launched else self._offer)

    def serve(self, invite: InviteOptions | None, ip: str, stack: contextlib.ExitStack) -> SharedData | None:
        """Serve the script, its modules and the `--share` paths."""
        if self.record.is_launched:
            return None
        files = SentFiles(self.record) if self._has_served else self._files  # The script may have changed them since.
        self._has_served = True
        return self.serve_files(files, ip, stack, names_unshared=invite is not None)

    def serve_files(
        self, files: SentFiles, ip: str, stack: contextlib.ExitStack, *, names_unshared: bool
    ) -> SharedData:
        """Serve files until `stack` closes, and say which."""
        server = stack.enter_context(contextlib.closing(files.serve(ip)))
        if summary := files.summarize():
            print_line(printable(f"Invited hosts can download {server.describe()}: {summary}."))
        files.announce_skipped()
        if names_unshared:
            files.announce_differences()
        return server.shared

    def save(self, run: RunFolder) -> None:
        """Store the command."""
        self._previous_record = ScriptRecord.read(run)
        self._previous_snapshots = set(published_paths(run.snapshots))
        self.record.write(run)

    def restore_if_refused(self, run: RunFolder, verdict: Verdict) -> Verdict:
        """Restore the previous command if this one was refused without a new snapshot, and return `verdict`.

        Only the running script can tell which settings it accepts. A stored refused setting would fail every resume.
        """
        is_refused = verdict.exit_code == BAD_INPUT and self._previous_snapshots >= set(published_paths(run.snapshots))
        if is_refused and self._previous_record is not None and self._previous_record != self.record:
            self._previous_record.write(run)
            print_line("Note: The run keeps its previous arguments and settings.")
        return verdict

    def announce_open_run(self) -> None:
        """Say where the script runs, unless that is the current folder."""
        if self._folder != Path.cwd():
            print_line(printable(f"The script runs in {short_path(self._folder)}, and writes its outputs there."))

    def variables(self, run: RunFolder) -> dict[str, str]:
        """Return the environment variables that give the script's kit its settings."""
        settings = toml.overlay(self._settings, {"run": {"folder": str(run.root)}})
        variables = {SETTINGS_VARIABLE: json.dumps(settings), **self.program_variables()}
        if self._has_copied_result:
            variables[COPIED_RESULT_VARIABLE] = "1"
        return variables

    def program_variables(self) -> dict[str, str]:
        """Return the environment variables that make the script the same program on all hosts."""
        record = self.record
        variables = record.variables | {HASH_SEED_VARIABLE: str(record.hash_seed)}
        if record.received:
            variables[same_program.WORK_VARIABLE] = str(record.received_root)
        if record.import_roots:
            inherited = variables.get("PYTHONPATH", os.environ.get("PYTHONPATH"))
            variables["PYTHONPATH"] = os.pathsep.join(filter(None, [*record.import_roots, inherited]))
        return variables

    def worker_command(self, run: RunFolder, stack: contextlib.ExitStack, *, has_peers: bool) -> WorkerCommand:
        """Return the command that runs the script in its working folder."""
        if has_peers and self._has_served and (edited := self._files.find_edited_code()):
            raise ConfigError(
                printable(f"{edited[0]} has changed since the run started, so the hosts would run two programs."),
                next_step="Restore it and repeat the command. With the change, the command starts a new run.",
            )
        module = LAUNCH_WORKER if self.record.is_launched else TRAIN_WORKER
        return WorkerCommand(["-P", "-m", module, *self.record.command], self.variables(run), self._folder)

    def adapt_to_failure(self, verdict: Verdict) -> bool:
        """Change to a single worker if the model needs all GPUs, unless the user has chosen the number."""
        if not (self._chooses_workers and self.workers > 1 and NEEDS_ALL_GPUS in verdict.message):
            return False
        print_line(f"Note: {NEEDS_ALL_GPUS} The script starts again with --workers 1, and sees all GPUs.")
        self.workers = 1
        return True

    def after_copied_result(self, *, reports: bool = False) -> Workload:
        """Return the script again, because only the script can turn the final snapshot into its outputs."""
        return ScriptWorkload(self.record.with_overrides(["workers=1"]), has_copied_result=not reports)

    def require_consent(self, *, allow_code: bool) -> None:
        """Show a script that was received earlier, and raise `ConfigError` unless this host may run it."""
        require_consent(self._offer, allow_code=allow_code)


def receive_script(
    offer: JobOffer, run: RunFolder, overrides: Sequence[str], *, allow_code: bool, download: Download | None
) -> ScriptWorkload:
    """Put the offered script and its files into the run's working folder.

    Raises:
        ConfigError: Without `allow_code`, if a package is missing, or if the files are not those that were shown.
    """
    assert offer.script is not None
    script = offer.script
    folder = run.work / script.layout.subfolder
    stop_fork_server()  # a script may set variables that libraries read on import
    program = os.path.normpath(Path(script.layout.subfolder, script.command[0])) if script.command else ""
    require_inside([*script.digests, program])
    require_consent(script, allow_code=allow_code)
    _compare_packages(script, allow_differences=offer.job.allow_differences)
    project_files = WorkFolder(run, offer).update(download)
    read = same_program.find_read_variables(run.work / name for name in (*script.digests, *project_files))
    if names := [name for name in read if name not in script.variables]:
        print_line(f"Warning: The script may read this host's own {', '.join(names)} from the environment.")
    record = ScriptRecord(
        script.command,
        str(folder),
        share=[f"./{os.path.relpath(run.work / name, folder)}" for name in script.digests],
        overrides=[*as_overrides(_shared_settings(script.settings)), *link_local_inputs(run, overrides, folder)],
        hash_seed=script.hash_seed,
        variables=script.variables,
        received=script.layout,
        project_files=project_files,
    )
    return ScriptWorkload(record)


def _compare_packages(script: ScriptOffer, *, allow_differences: bool) -> None:
    """Raise `ConfigError` if this host would import other code than the project's own."""
    for name, digest in script.layout.package_digests.items():
        package = same_program.locate_package(name)
        if package is None or same_program.digest_package(package) != digest:
            problem = f"The package {name!r:.100} differs from the one in the first host's project."
            if not allow_differences:
                raise ConfigError(
                    problem, next_step="Add `--share .` on the first host, or install the same code here."
                )
            print_line(f"Warning: {problem}")


def link_local_inputs(run: RunFolder, overrides: Sequence[str], folder: Path | None = None) -> list[str]:
    """Link the paths of `join --data` and `--model` into the working folder, and return the other overrides."""
    settings = flatten(toml.apply_overrides({}, overrides))
    for key in _LOCAL_INPUTS:
        given = settings.pop(key, [])
        paths = given if isinstance(given, list) else [str(given)]
        for name in map(os.path.relpath, paths):
            link = os.path.relpath((folder or run.work) / name, run.work)
            require_inside([link])
            if not Path(name).exists():
                raise ConfigError("There is nothing at this path.", found=name, next_step="Check the spelling.")
            with run.written():
                _link_missing(run, Path(name).absolute(), run.work / link)
    return as_overrides(settings)


def _link_missing(run: RunFolder, source: Path, link: Path) -> None:
    """Link a path. If the run has shared a part of it, link the rest."""
    if not os.path.lexists(link):
        link.parent.mkdir(parents=True, exist_ok=True)
        link.symlink_to(source)
        note_written(run, [link])
    elif source.is_dir() and link.is_dir() and not link.is_symlink():
        for each in source.iterdir():
            _link_missing(run, each, link / each.name)
    elif not link.is_symlink():
        print_line(f"Note: The script reads the run's own copy of {source.name}, and not {source}.")


def _shared_settings(table: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in flatten(table).items() if not covered_by(key, _NEVER_SHARED)}


def _list_digests(digests: dict[str, str]) -> list[str]:
    if not digests:
        return []
    surplus = surplus_modules(digests)
    lines = [
        f"  {digest}  {name if name.isprintable() else repr(name)}"
        for name, digest in digests.items()
        if name not in surplus
    ]
    if surplus:
        combined = hashlib.sha256(json.dumps({name: digests[name] for name in surplus}).encode()).hexdigest()
        lines.append(f"  {combined}  {format_plural(len(surplus), 'more module')}")
    return ["Its files, with their SHA-256:", *lines]


def _missing_packages(script: ScriptOffer) -> list[str]:
    return [name for name in script.packages if not script_files.is_installed(name)]


def describe_script(script: ScriptOffer) -> str:
    """Return the lines that show a script's command, settings and files."""
    is_file = "/" in script.command[0] or str(Path(script.layout.subfolder, script.command[0])) in script.digests
    is_installed = script.command[0] != MODULE_OPTION and not is_file
    command = script.command if is_installed else ["python", *script.command]
    lines = ["The run trains a script:", f"  {shlex.join(command)}"]
    lines += [f"  with {each}" for each in as_overrides(script.settings)]
    lines += [f"  with the variable {name}={value!r}" for name, value in script.variables.items()]
    lines += _list_digests(script.digests)
    if script.layout.project_files:
        others = format_plural(script.layout.project_files, "more file")
        lines.append(f"This host also receives {others} from the project, which the script can read or run.")
    lines += [f"Missing on this host: {name}" for name in _missing_packages(script)]
    return "\n".join(printable(line).replace("\n", "\\n") for line in lines)  # An argument must not add a line.


def require_consent(script: ScriptOffer, *, allow_code: bool) -> None:
    """Print what would run. Raise `ConfigError` without consent, or if a package is missing."""
    print_line(describe_script(script))
    missing = _missing_packages(script)
    if not allow_code:
        raise ConfigError(
            "Joining would run the script above on this host, with your permissions. Nothing was run.",
            field="--allow-code",
            next_step="If you trust everyone who has the invitation, join again with --allow-code. "
            "To read the code first, join with --dry-run.",
        )
    if missing:
        raise ConfigError(
            printable(f"The script imports packages that this host lacks: {', '.join(missing)}."),
            next_step="Install them as shown above, and join again. TrainingKit installs nothing. "
            "For a package of the project itself, add `--share .` on the first host.",
        )
