"""One host's part in a job of `launch --hosts N`, whose ranks start and end together as under torchrun.

`Job.train` runs one start of the job. If that fails while restarts remain, the loop of `hosts` lets the launchers meet
again, and the script resumes from its own checkpoint. The run folder holds the output, the status, the step records,
and on a joining host the received files.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import shlex
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import NamedTuple

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.network import DEFAULT_PORT, serve_store
from trainingkit.cluster.rank import HostSlot
from trainingkit.cluster.speed import SpeedReport
from trainingkit.config.local_settings import flatten
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError, ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.exitcodes import PREEMPTED
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names, format_plural
from trainingkit.device import find_cuda
from trainingkit.launch import console
from trainingkit.launch.hosts.host_group import HostGroup, require_reachable
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.script_workload import GRACE_S, ScriptWorkload
from trainingkit.launch.sharing.exchange import FileExchange, FirstExchange
from trainingkit.launch.workers.ending import REJOINING
from trainingkit.launch.workers.job_monitor import POLL_S, STOPPED, JobMonitor, restart_verdict
from trainingkit.launch.workers.job_reports import (
    SETTINGS_VARIABLE,
    JobState,
    JobStatus,
    WorkerSettings,
    summarize,
    write_report,
)
from trainingkit.launch.workers.pool import WorkerPool

WORKER = "trainingkit.integrations.launched.worker"
FIRST_SUMMARY_S = 60.0
"""The training time after which the summary is first printed. Each later interval is four times as long."""
JOIN_SETTINGS = ("workers", "model.path", "data.path", "data.validation_path", "membership.wait_s")
STOP_SIGNAL = signal.SIGUSR2


class JobStopped(SystemExit):
    """Ends a launcher that `trainingkit stop` reaches while it has no workers."""


class Job:
    """Holds this host's run folder across all starts of a job. Use it as a context manager.

    Args:
        folder: The run folder. If another host is using it on a shared disk, a number is appended.
    """

    def __init__(self, folder: Path) -> None:
        self.run = RunFolder(folder.absolute())
        self._status = JobStatus("waiting")
        self._has_workers = False
        self._is_delivered = False
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Job:
        self._lock_folder()
        self.run.stop.unlink(missing_ok=True)
        HostRecord.read(self.run).write(self.run)
        self._record("waiting")
        console.record(self.run)
        if threading.current_thread() is threading.main_thread():
            self._cleanup.enter_context(self._watching_stop_file())
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        with self._cleanup:
            if isinstance(error, JobStopped):
                print_line(STOPPED)
                self._record("stopped", STOPPED)
            elif isinstance(error, TrainingKitError):
                self._record("failed", error.problem)

    def train(
        self,
        script: ScriptWorkload,
        group: HostGroup,
        offer: Offer,
        exchange: FileExchange | None = None,
        edited: Sequence[str] = (),
    ) -> Verdict:
        """Run this host's ranks until those of all hosts have ended, and print the result.

        Args:
            edited: On the first host, the files that have changed since they were sent. No rank starts then.

        Returns:
            A verdict with the status `REJOINING` if the hosts should meet again.
        """
        self._has_workers = True
        try:
            verdict = _compare_files(group, exchange, edited) or self._run_workers(script, group, offer, exchange)
        except ClusterError as error:
            if offer.attempt >= offer.job.restarts:
                raise
            verdict = restart_verdict(error.problem, offer)
        message = printable(verdict.message)
        if verdict.status == "refused":
            sys.stderr.write(f"error: {message}\n")
        elif message:
            print_line(message)
        if len(group.names) > 1 and verdict.status in ("done", "preempted"):
            print_line(printable(_describe_outputs(script, group, is_delivered=self._is_delivered)))
        states: dict[str, JobState] = {"done": "finished", "preempted": "stopped", REJOINING: "waiting"}
        self._record(states.get(verdict.status, "failed"), message.partition("\n")[0])
        self._has_workers = verdict.status != REJOINING
        return verdict

    def _run_workers(
        self, script: ScriptWorkload, group: HostGroup, offer: Offer, exchange: FileExchange | None
    ) -> Verdict:
        record = HostRecord.read(self.run)
        shutil.rmtree(self.run.metrics_folder, ignore_errors=True)  # Each start counts its steps from 1.
        with open_workers(script, group, offer, record.position, self.run) as workers:
            replace(record, position=workers.position).write(self.run)
            self._status = JobStatus("starting", hosts=len(group.names), workers=len(workers.settings.host_of_rank))
            monitor = JobMonitor(workers.pool, workers.settings, group, offer, self.run, exchange)
            print_line(f"To plot the loss and the traffic: trainingkit watch {shlex.quote(short_path(self.run.root))}")
            summary_due_s = FIRST_SUMMARY_S
            speed = SpeedReport(group.names)
            for own in monitor.watch():
                has_news = self._record_progress(monitor, group, speed)
                if own.ranks and own.ranks[0].training_s > summary_due_s:
                    summary_due_s = 4 * own.ranks[0].training_s
                    has_news = True
                if has_news and own.exit_code is None:
                    self._print_summary()
        self._print_summary()
        senders = [monitor.own] if group.index else monitor.reports[1:]
        self._is_delivered = all(report.has_delivered for report in senders)
        return monitor.judge()

    def _record_progress(self, monitor: JobMonitor, group: HostGroup, speed: SpeedReport) -> bool:
        """Store the job's status, and return whether the user has yet to be told about its speed."""
        steps = max((each.steps for each in monitor.own.ranks), default=0)
        summary = summarize(group.names, monitor.reports, group.index)
        solo_speeds = [host.solo_speed for host in monitor.reports]
        quality = monitor.own.ranks[0].quality if steps else ""
        if summary or monitor.own.solo_speed > 0:
            measured = speed.describe(solo_speeds, quality)
            if "sent" in measured and "sent" in summary:
                measured["network"] = f"{measured.pop('sent')}; traffic within this machine is not counted"
            summary |= measured
        self._status = replace(self._status, steps=steps, summary=summary)
        if monitor.obstacle:
            self._record("waiting", monitor.obstacle)
        else:
            self._record("training" if steps else "starting")
        return speed.take_news(solo_speeds, quality)

    def _print_summary(self) -> None:
        lines = [f"  {name + ':':<9}{text}" for name, text in self._status.summary.items()]
        if lines:
            print_line("\n".join([f"After {format_plural(self._status.steps, 'step')} on this host:", *lines]))

    def _record(self, state: JobState, message: str = "") -> None:
        self._status = replace(self._status, state=state, message=message, updated_s=time.time())
        write_report(self.run.job, self._status)

    def _lock_folder(self) -> None:
        preferred = self.run.root
        for number in itertools.count(2):
            if self.run.recipe.exists() or self.run.script.exists():
                raise ConfigError(
                    "This folder belongs to another run.",
                    found=str(self.run.root),
                    next_step="Choose another --folder.",
                )
            with self.run.written():
                self.run.root.mkdir(parents=True, exist_ok=True)
            try:
                self._cleanup.enter_context(self.run.locked(wait_s=POLL_S))
                return
            except RunFolderError as error:
                if not isinstance(error.__cause__, BlockingIOError):
                    raise
            self.run = RunFolder(preferred.with_name(f"{preferred.name}-{number}"))

    @contextlib.contextmanager
    def _watching_stop_file(self) -> Iterator[None]:
        """Raise `JobStopped` in the main thread on request, wherever it is waiting for other hosts."""
        closing = threading.Event()
        main_thread = threading.get_ident()

        def stop(*_: object) -> None:
            if not (self._has_workers or closing.is_set()):
                closing.set()
                raise JobStopped(PREEMPTED)

        def watch() -> None:
            while not closing.wait(POLL_S):
                if not self._has_workers and self.run.stop.exists():
                    signal.pthread_kill(main_thread, STOP_SIGNAL)

        previous = signal.signal(STOP_SIGNAL, stop)
        watcher = threading.Thread(target=watch, name="trainingkit-stop-file", daemon=True)
        watcher.start()
        try:
            yield
        finally:
            closing.set()
            watcher.join()
            signal.signal(STOP_SIGNAL, previous)


def _compare_files(group: HostGroup, exchange: FileExchange | None, edited: Sequence[str]) -> Verdict | None:
    """Return the verdict with which the hosts meet again, if the first host's files have changed while it waited."""
    own = [format_names(list(edited), 5) if edited else "", exchange is not None]
    (names, _), *others = parse_body(list[tuple[str, bool]], group.gather_from_all(own))
    if isinstance(exchange, FirstExchange):
        exchange.expect_hosts(sum(has_exchange for _, has_exchange in others))
    if not names:
        return None
    return Verdict(PREEMPTED, REJOINING, f"The files are sent again, because these have changed: {names}.")


def _describe_outputs(script: ScriptWorkload, group: HostGroup, *, is_delivered: bool) -> str:
    place = f"The script's outputs on this host are in {script.record.folder}, unless it has chosen another place."
    if is_delivered:
        receiver = group.names[0] if group.index else "This host"
        writer = "this host" if group.index else "the others"
        return f"{place} {receiver} also has what {writer} wrote to the shared paths."
    return f"{place} Each host keeps what its own ranks wrote."


def check_job_settings(overrides: Sequence[str]) -> None:
    """Raise `ConfigError` if `join --set` names a setting that only TrainingKit's own training loop has."""
    for key in flatten(toml.apply_overrides({}, overrides)):
        if key not in JOIN_SETTINGS:
            raise ConfigError(f"`{key}` has no effect on a script of `launch`.", field="--set", next_step="Remove it.")


class Workers(NamedTuple):
    """This host's workers, which have not started yet. `position` is the host's place in the order of ranks."""

    pool: WorkerPool
    settings: WorkerSettings
    position: int


@contextlib.contextmanager
def open_workers(
    script: ScriptWorkload, group: HostGroup, offer: Offer, position: int | None = None, run: RunFolder | None = None
) -> Iterator[Workers]:
    """Agree on the ranks with the other hosts, and yield a pool whose workers get torchrun's variables.

    Args:
        position: This host's position in the previous start, which it keeps if it can.
    """
    store = serve_store(group.local_ip) if group.index == 0 and not offer.members else None
    if len(group.names) > 1:
        require_reachable(group)
    own = [script.workers, store.port if store else DEFAULT_PORT, position]
    gathered = parse_body(list[tuple[int, int, int | None]], group.gather_from_all(own))
    counts, ports, positions = zip(*gathered, strict=True)
    order = order_hosts(positions)
    position = order.index(group.index)
    names = [name or "this host" for name in group.names]
    if not offer.members:
        layout = ", ".join(f"{counts[host]} on {names[host]}" for host in order)
        print_line(f"Starting {format_plural(sum(counts), 'worker')}: {layout}.")
    first_rank = sum(counts[host] for host in order[:position])
    slot = HostSlot(first_rank, sum(counts), group.coordinator_ip, ports[0], group.local_ip)
    with tempfile.TemporaryDirectory(prefix="trainingkit-launch-", ignore_cleanup_errors=True) as reports:
        host_of_rank = [names[host] for host in order for _ in range(counts[host])]
        settings = WorkerSettings(
            offer.job, reports, host_of_rank, has_gpu=find_cuda().count > 0, run_folder=str(run.root) if run else ""
        )
        variables = {
            SETTINGS_VARIABLE: json.dumps(asdict(settings)),
            **script.program_variables(),
            "GROUP_RANK": str(position),
            "GROUP_WORLD_SIZE": str(len(order)),
            "ROLE_NAME": "default",
            "ROLE_WORLD_SIZE": str(slot.world_size),
            "TORCHELASTIC_RUN_ID": offer.launch_id,
            "TORCHELASTIC_RESTART_COUNT": str(offer.attempt),
            "TORCHELASTIC_MAX_RESTARTS": str(offer.job.restarts),
        }
        with WorkerPool(
            ["-P", "-m", WORKER, *script.record.command],
            script.workers,
            threads=threads_per_worker(script.workers),
            grace_s=GRACE_S,
            slot=slot,
            variables=variables,
            folder=Path(script.record.folder),
        ) as pool:
            yield Workers(pool, settings, position)


def order_hosts(positions: Sequence[int | None]) -> list[int]:
    """Return the hosts in the order of their ranks. Each keeps its position, because its disk has those ranks' files.

    >>> order_hosts([0, 2, None, 2])
    [0, 2, 1, 3]
    """
    kept = {0: 0}
    for host, position in enumerate(positions):
        if host and position is not None and 0 < position < len(positions):
            kept.setdefault(position, host)
    newcomers = (host for host in range(len(positions)) if host not in kept.values())
    return [kept[position] if position in kept else next(newcomers) for position in range(len(positions))]
