"""Find the unfinished open run that a repeated `train` or `join` command continues, as after a reboot.

`train` records the origin of an open run in `hosts.json`: a digest of each setting, which for a local input also covers
its contents. Only a command with the same origin continues the run. `join` recognizes its run by the invitation's
secret. In both cases only the newest match counts, so a run that `--new` has replaced does not come back.

A run is unfinished until its command has succeeded, because a script writes its outputs after training.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import shlex
import socket
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.config.local_settings import flatten, input_paths, setting_of
from trainingkit.config.saved import read_stored_recipe
from trainingkit.config.schema import REGISTRIES, Recipe
from trainingkit.core import outcome
from trainingkit.core.errors import RunFolderError, TrainingKitError
from trainingkit.core.files import short_path, write_atomic
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.core.units import format_names
from trainingkit.data.files import digest_files
from trainingkit.launch.checks import folder_taken, has_snapshots
from trainingkit.launch.hosts.host_record import HostOptions, HostRecord, ScriptRecord, is_model_parallel
from trainingkit.launch.hosts.invitations import InviteOptions, read_saved, saved_path
from trainingkit.launch.hosts.offer import Offer, local_run_folder, shared_table
from trainingkit.launch.sharing.run_copies import stored_step
from trainingkit.launch.sharing.shared_data import input_files
from trainingkit.sync.section import HOST_ISLANDS, NO_ISLANDS

RUNS = Path("runs")
_NOT_IN_ORIGIN = ("workers", "gpus_per_worker", "run.folder")
"""A machine may come back with another number of GPUs, and a folder can be spelled in several ways."""


def describe_origin(recipe: Recipe) -> dict[str, str]:
    """Return a digest of each setting that is not a default. At most 256 MB of each local input are read."""
    table = recipe.model_dump(mode="json", exclude_defaults=True)
    for name in REGISTRIES:  # these tables are plain dictionaries, which may spell out defaults
        section = getattr(recipe, f"{name}_section")()
        table[name] = {"kind": getattr(recipe, name)["kind"], **section.model_dump(mode="json", exclude_defaults=True)}
    settings = flatten(table)
    if recipe.sync.islands == HOST_ISLANDS:  # The saved digests do not tell these two values apart.
        settings["sync.islands"] = NO_ISLANDS
    omitted = {*_NOT_IN_ORIGIN, *_keys_from_stored_run(recipe)}
    values = {key: [value] for key, value in settings.items() if key not in omitted}
    for key, path in input_paths(shared_table(recipe)).items():
        source = Path(str(path).rpartition(":")[0]) if key.endswith(".ref") else path
        with contextlib.suppress(TrainingKitError, OSError):  # the checks at the start explain a bad input
            values.setdefault(setting_of(key), []).append(digest_files(input_files(key, source)))
    return {
        key: hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]
        for key, value in values.items()
    }


def _keys_from_stored_run(recipe: Recipe) -> set[str]:
    """Return the data keys that the recipe has taken from the run in `run.folder`, whose command did not set them."""
    if recipe.run.folder is None or not (run := RunFolder(recipe.run.folder)).recipe.is_file():
        return set()
    origin = HostRecord.read(run).origin
    stored = read_stored_recipe(run).get("data", {}) if origin else {}
    equal = {f"data.{key}" for key in stored if stored[key] == recipe.data.get(key)}
    return equal.difference(origin)


def started_run(origin: Mapping[str, str], folder: Path | None) -> RunFolder | None:
    """Find and announce the unfinished run whose setting digests equal `origin`. Return None if there is none.

    Args:
        folder: The only place to look, if the recipe sets `run.folder`.

    Raises:
        RunFolderError: If that run is still running, or `folder` holds an unfinished run with another origin.
    """
    runs = [(run, record) for run, record in _recorded_runs(folder) if record.origin]
    if run := next((run for run, record in runs if record.origin == origin), None):
        if _is_finished(run):
            return None
        _require_idle(run, "add --new and --listen :PORT with a free port" + _folder_hint("run.folder", folder))
        _announce(run, _folder_hint("run.folder", folder))
        return run
    if runs:
        run, record = runs[0]  # the one that was launched last
        if has_snapshots(run) and not _is_finished(run) and not run.is_in_use():
            differing = [key for key in {**origin, **record.origin} if origin.get(key) != record.origin.get(key)]
            keys = format_names(differing, 3)
            command = shlex.join(["trainingkit", "resume", short_path(run.root), *record.resume_options])
            problem = f"The unfinished run {short_path(run.root)} has other settings or inputs ({keys})."
            if folder is not None:
                advice = f"Choose another run.folder, or continue that run with: {command}"
                raise RunFolderError(problem, field="run.folder", next_step=advice)
            print_line(printable(f"Note: {problem} This is a new run. To continue that one instead: {command}"))
    return None


def joined_run(invitation: Invitation, folder: Path | None, *, name: str = "") -> RunFolder | None:
    """Return the unfinished open run that this host has trained with the invitation's secret, or None.

    Args:
        folder: The only place to look, if `--folder` was given.
        name: The run's name if it is known, because a relay's invitation serves one run after another.

    Raises:
        RunFolderError: If another `join` on this machine is still training it.
    """
    for run, record in _recorded_runs(folder):
        if not record.is_open or (name and record.run_name != name):
            continue
        if _is_finished(run) and name:
            return None
        saved = read_saved(saved_path(run.root.resolve()))
        if saved is None or saved.secret != invitation.secret:
            continue
        if not record.origin and record.machine == socket.gethostname():  # otherwise hosts may share the folder
            _require_idle(run, "add --new" + _folder_hint("--folder", folder))
        return None if _is_finished(run) or run.is_in_use() else run
    return None


def hosted_run(target: InviteOptions, folder: Path | None) -> tuple[RunFolder, HostOptions] | None:
    """Return the interrupted model-parallel run that issued this invitation here, and the options that resume it."""
    for run, record in _recorded_runs(folder):
        saved = read_saved(saved_path(run.root.resolve()))
        given = target.invitation
        if target.new or not (saved and given) or (saved.address, saved.secret) != (given.address, given.secret):
            continue
        if record.listen and record.machine == socket.gethostname() and is_model_parallel(run) and not run.is_in_use():
            print_line(printable(f"This machine issued the invitation, so it resumes {short_path(run.root)}."))
            invite = replace(target, invitation=None, share_data=record.share_data, share_model=record.share_model)
            return run, HostOptions(record.hosts, saved.address, record.min_hosts, invite)
    return None


def joining_folder(offer: Offer, target: InviteOptions | None, folder: Path | None) -> RunFolder:
    """Choose the run folder of a joining host, and say so if it continues an earlier command's run."""
    run = local_run_folder(offer, folder)
    if target is None or target.invitation is None:
        return run
    if target.new:
        if folder is not None and (has_snapshots(run) or run.is_in_use()):
            raise folder_taken(run, option="--folder")
        is_taken = folder is None and run.root.exists()
        return RunFolder(new_run_path(run.root.parent, run.root.name)) if is_taken else run
    earlier = joined_run(target.invitation, folder, name=offer.run_name) if offer.resuming else None
    if earlier is not None:
        _announce(earlier, _folder_hint("--folder", folder))
    return earlier or run


def begin_command(run: RunFolder, fingerprint: Mapping[str, Any]) -> bool:
    """Mark the run as unfinished. Return whether a command with this fingerprint was interrupted after training."""
    digest = hashlib.sha256(json.dumps(fingerprint, sort_keys=True).encode()).hexdigest().encode()
    with run.written():
        if run.unfinished.exists() and run.unfinished.read_bytes() == digest:
            return 0 < outcome.trained_step(run) == stored_step(run)
        outcome.clear(run)
        write_atomic(run.unfinished, digest)
    return False


def _recorded_runs(folder: Path | None) -> list[tuple[RunFolder, HostRecord]]:
    """Return the runs that have a host record, starting with the one that was launched last."""
    launched_at = {}
    roots = [folder] if folder else RUNS.glob("*")
    for root in roots:
        with contextlib.suppress(OSError, ValueError):
            run = RunFolder(root.absolute())
            launched_at[run] = run.hosts.stat().st_mtime_ns
    return [(run, HostRecord.read(run)) for run in sorted(launched_at, key=launched_at.__getitem__, reverse=True)]


def _is_finished(run: RunFolder) -> bool:
    return not run.unfinished.exists() and any(each.status == "done" for each in outcome.read(run).values())


def _is_launched(run: RunFolder) -> bool:
    """Return whether the run belongs to `launch`, which has no `--new`."""
    script = ScriptRecord.read(run)
    return script is not None and script.is_launched


def _require_idle(run: RunFolder, how_to_start_another: str) -> None:
    """Raise an error if a job still holds the folder after the time that a killed one needs to exit."""
    try:
        with run.locked(wait_s=RELEASE_WAIT_S):
            pass
    except RunFolderError as error:
        if not isinstance(error.__cause__, BlockingIOError):
            raise
        folder = shlex.quote(short_path(run.root))
        if _is_launched(run):
            how_to_start_another = "use another working folder"
        raise RunFolderError(
            f"The same command is already running in {folder}.",
            next_step=f"See its progress with `trainingkit status {folder}`. To run both, {how_to_start_another}.",
        ) from None


def _announce(run: RunFolder, further_advice: str) -> None:
    advice = f"To start afresh instead, add --new{further_advice}."
    if _is_launched(run):
        advice = "To start afresh instead, remove that folder."
    print_line(printable(f"Continuing the unfinished run {short_path(run.root)}. {advice}"))


def _folder_hint(option: str, folder: Path | None) -> str:
    return "" if folder is None else f", and choose another {option}"
