"""Keep an invited run alive after it has lost a host that it needs: one with a part of the model, or the hub.

The workers cannot continue without that host, so they end. The launchers return to the lobby, and resume from the
newest snapshot once all hosts are present again. A machine that cannot take the lost host's place finds that out from
the offer, before it is admitted.
"""

from __future__ import annotations

import contextlib
import signal
import threading
from dataclasses import replace

from trainingkit.cluster.channel import printable
from trainingkit.config.recipe import Recipe
from trainingkit.core import command_state, exitcodes, outcome
from trainingkit.core.errors import ClusterError, ConfigError, RunFolderError
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Outcome, Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_seconds
from trainingkit.launch import console
from trainingkit.launch.hosts.access import Access
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.workers.ending import DISCONNECTED, WAITING
from trainingkit.launch.workers.supervisor import Conclude
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.manifest import FROZEN, MODEL, STATE, absent_shards, read_index

POLL_S = 0.2


class HostWait:
    """Keeps a run visible to `status` and `stop` while it waits for a lost host between two launches.

    As a context manager, it concludes a wait that a stop request, a signal or the time limit has ended.

    Attributes:
        exit_code: The command's exit code in that case.
    """

    def __init__(self, conclude: Conclude) -> None:
        self._conclude = conclude
        self._run: RunFolder | None = None
        self._watching = contextlib.ExitStack()
        self._lock = contextlib.ExitStack()
        self.exit_code = exitcodes.FAILED

    @property
    def is_active(self) -> bool:
        """Whether this host is waiting for a lost one."""
        return self._run is not None

    def begin_if_needed(
        self, verdict: Verdict, run: RunFolder, recipe: Recipe, access: Access, *, owns_folder: bool
    ) -> Verdict:
        """Begin to wait if the last launch has lost a host that may return. The result's status is then `WAITING`."""
        if verdict.status == DISCONNECTED and access.has_lost_hub():
            how = "the inviting host resumes it with --invite"
            if access.has_relay:
                how = "`trainingkit relay` is started again"
            advice = f"The run continues by itself if {how}. To continue it on this host instead, press Ctrl-C."
            verdict = replace(verdict, status=WAITING, message=f"{verdict.message}\n{advice}")
        if verdict.status == WAITING:
            self._begin(run, recipe, verdict, owns_folder=owns_folder)
        return verdict

    def _begin(self, run: RunFolder, recipe: Recipe, verdict: Verdict, *, owns_folder: bool) -> None:
        """Print a waiting notice, and turn later stop requests into a KeyboardInterrupt in the main thread."""
        step = _saved_step(run)
        limit = format_seconds(recipe.membership.wait_s)
        console.record(run, owns_folder=owns_folder)
        print_line(printable(verdict.message))
        if _split_snapshot_times(run):
            print_line("No other disk has the lost host's shards, so a replacement needs a copy of its run folder.")
        start = f"the snapshot of step {step}" if step else "the beginning, since nothing was saved yet"
        notice = f"Waiting up to {limit} (membership.wait_s). The run then continues from {start}."
        command_state.note("waiting", notice)
        print_line(notice)
        ended = threading.Event()
        self._run = run
        for number in (signal.SIGTERM, signal.SIGUSR1):
            self._watching.callback(signal.signal, number, signal.signal(number, signal.default_int_handler))
        watcher = threading.Thread(target=_interrupt_on_stop, args=(run, ended, threading.get_ident()), daemon=True)
        watcher.start()
        self._watching.callback(watcher.join)
        self._watching.callback(ended.set)  # Callbacks run in reverse, so the watcher is told to end before the join.

    def end(self) -> None:
        """Stop watching for stop requests, which the workers handle from now on."""
        self._watching.close()
        self._run = None

    def hold_folder(self) -> None:
        """Keep the run folder locked between two launches, if this host is waiting for a lost one."""
        if self._run is not None:
            self._lock.enter_context(self._run.locked(joins=True))

    def release_folder(self) -> None:
        """Let the next launch lock the run folder."""
        self._lock.close()

    def __enter__(self) -> HostWait:
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        run = self._run
        with self._lock:
            self.end()
            if run is None or not isinstance(error, (KeyboardInterrupt, ClusterError)):
                return False
            if isinstance(error, ClusterError):
                verdict = Verdict(exitcodes.FAILED, "failed", f"The lost host has not returned. {error.problem}")
            else:
                verdict = Verdict(exitcodes.PREEMPTED, "preempted", "This host has stopped waiting for the lost one.")
            with contextlib.suppress(OSError):
                outcome.clear(run)
                step = _saved_step(run)
                Outcome(0, verdict.status, verdict.exit_code, step, verdict.message, advised=True).write(run)
                run.stop.unlink()
            self.exit_code = self._conclude(run, verdict)
        return True


def with_requirements(offer: Offer, run: RunFolder, hosts: int, *, is_waiting: bool) -> Offer:
    """Return `offer` with the snapshots and worker counts required of joining hosts, if the host count is the same."""
    record = HostRecord.read(run)
    if record.hosts != hosts:
        return offer
    counts = [count for position, count in enumerate(record.workers) if position != record.position]
    return replace(offer, split_snapshots=_split_snapshot_times(run), worker_counts=counts if is_waiting else [])


def check_own_shards(offer: Offer, run: RunFolder) -> None:
    """Raise RunFolderError if resuming needs snapshot shards from this host, but it has no matching snapshot."""
    if not offer.split_snapshots:
        return
    for folder in layout.list_snapshot_folders(run.snapshots):
        with contextlib.suppress(manifest.BadManifest):
            if manifest.read(folder.path).time_s in offer.split_snapshots:
                return
    raise RunFolderError(
        "The model is split over the hosts' disks, and the joining machine has no part of it.",
        field="--folder",
        found=f"no snapshot of this run in {short_path(run.root)}",
        next_step="The run keeps waiting. Join from the machine that it has lost, or copy that machine's run folder "
        "here and join with --folder COPY.",
    )


def check_worker_count(offer: Offer, recipe: Recipe) -> None:
    """Raise ConfigError if this host's workers do not fit the mesh of a run that is waiting for a lost host."""
    if offer.worker_counts and recipe.workers not in offer.worker_counts:
        counts = " or ".join(map(str, sorted(set(offer.worker_counts))))
        raise ConfigError(
            "A replacement needs as many workers as the lost host had.",
            field="--workers",
            found=recipe.workers,
            next_step=f"The run keeps waiting. Join with --workers {counts}.",
        )


def _intact_snapshots(run: RunFolder) -> list[layout.SnapshotFolder]:
    folders = (each for each in layout.list_snapshot_folders(run.snapshots) if each.kind != "removed")
    return [each for each in folders if layout.verify_snapshot(each, contents=False).problem is None]


def _saved_step(run: RunFolder) -> int:
    return max((each.step for each in _intact_snapshots(run)), default=0)


def _split_snapshot_times(run: RunFolder) -> list[float]:
    """Return the timestamps of this disk's snapshots if all of them need another host's unique shards, or else `[]`."""
    paths = [each.path for each in _intact_snapshots(run)]
    for path in paths:
        try:
            index = read_index(path)
            absent = absent_shards(path, MODEL, FROZEN, STATE)
        except ValueError, TypeError, KeyError:  # The workers report a damaged snapshot.
            return []
        if index is None or all(len(index.holders[name]) > 1 for name in absent):
            return []
    return [manifest.read(path).time_s for path in paths]


def _interrupt_on_stop(run: RunFolder, ended: threading.Event, thread: int) -> None:
    while not ended.wait(POLL_S):
        if run.stop.exists():
            signal.pthread_kill(thread, signal.SIGUSR1)
            return
