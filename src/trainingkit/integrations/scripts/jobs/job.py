"""One host's part in a job of `launch --hosts`, whose ranks get torchrun's variables.

`Job.train` gives one start of the job to the `Supervisor`. If that fails while restarts remain, `run_host`
lets the launchers meet again, and the script resumes from its own checkpoint. The run folder holds the output, the
status, the step records, and on a joining host the received files.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import shlex
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.speed import SpeedReport
from trainingkit.config.local_settings import flatten
from trainingkit.core import command_state, toml
from trainingkit.core.command_state import Stage
from trainingkit.core.errors import ClusterError, ConfigError, RunFolderError, TrainingKitError
from trainingkit.core.exitcodes import PREEMPTED
from trainingkit.core.files import cache_folder, short_path
from trainingkit.core.job_progress import JobProgress
from trainingkit.core.logging import Detail, print_detail, print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.run_files import delete_written
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.summary import MissingHost, describe_finish
from trainingkit.core.units import format_names, format_plural
from trainingkit.device import find_cuda
from trainingkit.integrations.scripts.jobs.job_monitor import POLL_S, REPORT_S, STOPPED, JobMonitor, restart_verdict
from trainingkit.integrations.scripts.jobs.job_reports import (
    LAUNCH_LABEL,
    SETTINGS_VARIABLE,
    RankReport,
    WorkerSettings,
    summarize,
)
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.exchange import FileExchange, FirstExchange
from trainingkit.integrations.scripts.workers.script_worker import TRAIN_ADVICE
from trainingkit.integrations.scripts.workload import ScriptWorkload
from trainingkit.launch import console
from trainingkit.launch.hosts.access import Access
from trainingkit.launch.hosts.host_group import HostGroup, rank_order, require_reachable
from trainingkit.launch.hosts.host_record import HostRecord, ScriptRecord
from trainingkit.launch.json_files import read_report, write_report
from trainingkit.launch.workers.elastic import ElasticJob
from trainingkit.launch.workers.ending import REJOINING
from trainingkit.launch.workers.pool import WorkerPool
from trainingkit.launch.workers.program import DIRECT_ADVICE
from trainingkit.launch.workers.supervisor import Supervisor
from trainingkit.launch.workers.survivors import run_with_survivors
from trainingkit.launch.workload import WorkerCommand

WORKER = "trainingkit.integrations.launched.worker"
FIRST_SUMMARY_S = 60.0
"""The training time after which the summary is first printed. Each later interval is four times as long."""
JOIN_SETTINGS = ("workers", "model.path", "data.path", "data.validation_path", "membership.wait_s")
STOP_SIGNAL = signal.SIGUSR2
NO_STEPS = (
    "Warning: No worker took an optimizer step. If the command has trained in other processes, those were not "
    f"compressed, and each host may have its own model. {DIRECT_ADVICE}"
)


class JobStopped(SystemExit):
    """Ends a launcher that `trainingkit stop` reaches while it has no workers."""


class Job:
    """Holds this host's run folder across all starts of a job. Use it as a context manager.

    Args:
        folder: The run folder. If another host is using it on a shared disk, a number is appended.
    """

    def __init__(self, folder: Path) -> None:
        if not os.access(".", os.W_OK) and folder.absolute().parent.parent == Path.cwd() and not folder.parent.exists():
            folder = cache_folder("jobs") / folder.name  # A container may mount the project read-only.
        self.run = RunFolder(folder.absolute())
        self._progress = JobProgress()
        self._recorded_s = 0.0
        self._has_workers = False
        self._is_delivered = False
        self._cleanup = contextlib.ExitStack()

    def __enter__(self) -> Job:
        self._lock_folder()
        self.run.stop.unlink(missing_ok=True)
        HostRecord.read(self.run).write(self.run)
        write_report(self.run.job, self._progress)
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
        offer: JobOffer,
        access: Access | None = None,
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
            verdict = _compare_files(group, exchange, edited)
            if verdict is None:
                verdict = self._launch(script, group, offer, access, exchange)
        except ClusterError as error:
            if offer.attempt >= offer.job.restarts:
                raise
            verdict = restart_verdict(error.problem, offer)
        message = printable(verdict.message)
        if verdict.status == "refused":
            sys.stderr.write(f"error: {message}\n")
        elif message:
            print_line(message)
        if verdict.status == "done" and self._progress.steps:
            print_line(printable(LAUNCH_LABEL + describe_finish(self._progress.steps, None, self._progress.speedup)))
        if len(group.names) > 1 and verdict.status in ("done", "preempted"):
            print_line(_describe_outputs(script, group, is_delivered=self._is_delivered))
        stages: dict[str, Stage] = {"done": "finished", "preempted": "stopped", REJOINING: "waiting"}
        self._record(stages.get(verdict.status, "failed"), message)
        self._has_workers = verdict.status != REJOINING
        return verdict

    def _launch(
        self,
        script: ScriptWorkload,
        group: HostGroup,
        offer: JobOffer,
        access: Access | None,
        exchange: FileExchange | None,
    ) -> Verdict:
        delete_written(self.run, self.run.metrics_folder)  # Each start counts its steps from 1.
        host_of_rank, position = self._agree_on_ranks(group, script.workers)
        if offer.members:
            print_line("The job is already training. This host starts alone, catches up, and is then admitted.")
        else:
            group.announce_ranks(host_of_rank)
        is_elastic = offer.rules.survivors_continue
        if not is_elastic and offer.attempt == 0 and group.index == 0 and len(group.names) > 1:
            _announce_larger_batch(len(host_of_rank) / script.workers)
        self._progress = JobProgress(hosts=len(group.names), workers=len(host_of_rank))
        names = [group.names[host] or "this host" for host in host_of_rank]
        records = "" if is_elastic else str(self.run.root)  # A kit keeps its own records.
        with tempfile.TemporaryDirectory(prefix="trainingkit-launch-", ignore_cleanup_errors=True) as reports:
            settings = WorkerSettings(offer.job, reports, names, has_gpu=find_cuda().count > 0, run_folder=records)
            workload = _JobWorkload(script.record, settings, offer, position, len(group.names))
            supervisor = Supervisor(workload, self.run, group, offer, owns_folder=False, access=access)
            if not is_elastic:
                # These workers also end together, but write no outcomes, and must not be killed while they save.
                with supervisor.open_pool(host_of_rank, needs_store=True) as pool:
                    return self._monitor(settings, group, offer, exchange, pool)
            limits = Elastic(offer.rules.min_hosts, offer.rules.max_hosts, join=tuple(offer.members))
            elastic = ElasticJob(limits, 0, access, on_poll=partial(self._follow_range, settings))
            verdict = run_with_survivors(supervisor, host_of_rank, elastic).verdict
            return self._explain_range(verdict, elastic, settings)

    def _agree_on_ranks(self, group: HostGroup, workers: int) -> tuple[list[int], int]:
        """Return each rank's host, and this host's position. A host keeps the ranks whose files its disk has."""
        require_reachable(group)
        record = HostRecord.read(self.run)
        own = [workers, record.position if group.index else 0]
        counts, positions = zip(*parse_body(list[tuple[int, int | None]], group.gather_from_all(own)), strict=True)
        order = rank_order(positions)
        position = order.index(group.index)
        replace(record, position=position).write(self.run)
        return [host for host in order for _ in range(counts[host])], position

    def _follow_range(self, settings: WorkerSettings, pool: WorkerPool) -> None:
        """Record the progress of elastic workers, and pass on a request to stop."""
        if pool.running and time.monotonic() < self._recorded_s + REPORT_S:
            return
        steps = (read_report(RankReport, settings.report_file(0)) or RankReport()).steps
        self._count_steps(steps)
        self._progress = replace(self._progress, hosts=None, workers=None)  # Only the kits know the members.
        self._record("training" if steps else "starting")
        if pool.signal is None and self.run.stop.exists():
            signal.raise_signal(signal.SIGUSR1)  # The pool forwards it, and the kits of all hosts save.

    def _explain_range(self, verdict: Verdict, elastic: ElasticJob, settings: WorkerSettings) -> Verdict:
        if refusal := read_report(str, settings.refusal_file):
            return replace(verdict, status="refused", message=refusal)
        if self.run.stop.exists():
            return Verdict(PREEMPTED, "preempted", STOPPED)
        if verdict.status != "failed":
            return verdict
        advice = "If the others are still training, start the same command again."
        if elastic.refusal:
            advice = f"{elastic.refusal} {TRAIN_ADVICE}"
        return replace(verdict, message=f"{verdict.message} {advice}")

    def _monitor(
        self,
        settings: WorkerSettings,
        group: HostGroup,
        offer: JobOffer,
        exchange: FileExchange | None,
        pool: WorkerPool,
    ) -> Verdict:
        monitor = JobMonitor(pool, settings, group, offer, self.run, exchange)
        watch = f"trainingkit watch {shlex.quote(short_path(self.run.root))}"
        print_detail(f"To plot the loss and the traffic: {watch}", brief=f"{LAUNCH_LABEL}Live charts: {watch}")
        summary_due_s = FIRST_SUMMARY_S
        speed = SpeedReport(group.names)
        for own in monitor.watch():
            has_news = self._record_progress(monitor, group, speed)
            if own.ranks and own.ranks[0].training_s > summary_due_s:
                summary_due_s = 4 * own.ranks[0].training_s
                has_news = True
            is_ending = any(rank.is_last for host in monitor.reports for rank in host.ranks)
            if has_news and own.exit_code is None and not is_ending:
                self._print_summary(speed.take_warning([host.solo_speed for host in monitor.reports]))
        self._print_summary()
        senders = [monitor.own] if group.index else monitor.reports[1:]
        self._is_delivered = all(report.has_delivered for report in senders)
        verdict = monitor.judge()
        has_trained = any(rank.steps or rank.uses_attach for host in monitor.reports for rank in host.ranks)
        if verdict.status == "done" and not has_trained:
            print_line(NO_STEPS)
        return verdict

    def _record_progress(self, monitor: JobMonitor, group: HostGroup, speed: SpeedReport) -> bool:
        """Store the job's progress, and return whether the user has yet to be told about its speed."""
        steps = max((each.steps for each in monitor.own.ranks), default=0)
        summary = summarize(group.names, monitor.reports, group.index)
        solo_speeds = [host.solo_speed for host in monitor.reports]
        quality = monitor.own.ranks[0].quality if steps else ""
        if summary or monitor.own.solo_speed > 0:
            measured = speed.describe(solo_speeds, quality)
            if "sent" in measured and "sent" in summary:
                measured["network"] = f"{measured.pop('sent')}; traffic within this machine is not counted"
            if "speed" in measured and any(rank.is_last for rank in monitor.own.ranks):
                measured["speed"] += "; this includes the start"
            summary |= measured
        known = {host.name: host for host in self._progress.missing}
        missing = [known.get(name, MissingHost(name, steps, is_silent=True)) for name in monitor.absent_hosts]
        total_steps = monitor.own.ranks[0].total_steps if steps else None
        self._count_steps(steps)
        self._progress = replace(
            self._progress,
            total_steps=total_steps,
            summary=summary,
            speedup=speed.speedup(solo_speeds),
            missing=missing,
        )
        if monitor.obstacle:
            self._record("waiting", monitor.obstacle)
        else:
            self._record("training" if steps else "starting")
        return speed.take_news(solo_speeds, quality)

    def _print_summary(self, warning: str = "") -> None:
        lines = [f"  {name + ':':<9}{text}" for name, text in self._progress.summary.items()]
        if lines:
            heading = f"After {format_plural(self._progress.steps, 'step')} on this host:"
            print_detail("\n".join([heading, *lines]), brief=printable(warning))

    def _count_steps(self, steps: int) -> None:
        if steps != self._progress.steps:
            self._progress = replace(self._progress, steps=steps, stepped_s=time.time())

    def _record(self, stage: Stage, message: str = "") -> None:
        self._recorded_s = time.monotonic()
        write_report(self.run.job, self._progress)
        command_state.note(stage, message)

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


def describe_larger_batch(factor: float) -> str:
    """Say that several hosts multiply a script's batch by `factor`, and how to keep its number of updates."""
    return (
        f"Note: Each worker adds its own batch, so a step has {factor:.3g} times the samples of this host alone, and "
        "an epoch has fewer updates. The speed that is printed later refers to this larger batch. To keep the updates, "
        f"divide the script's batch size or gradient accumulation by {factor:.3g}, unless it does so itself."
    )


def _announce_larger_batch(factor: float) -> None:
    brief = (
        f"{LAUNCH_LABEL}Each worker adds its own batch, so a step has {factor:.3g} times the samples. To keep the "
        f"number of updates, divide the script's batch size by {factor:.3g}, unless it does so itself."
    )
    print_detail(describe_larger_batch(factor), brief=brief)


def _describe_outputs(script: ScriptWorkload, group: HostGroup, *, is_delivered: bool) -> str:
    place = f"The script's outputs on this host are in {script.record.folder}, unless it has chosen another place."
    brief = printable(f"{LAUNCH_LABEL}The script's working folder is {script.record.folder}.")
    if is_delivered:
        receiver = group.names[0] if group.index else "This host"
        writer = "this host" if group.index else "the others"
        return Detail(printable(f"{place} {receiver} also has what {writer} wrote to the shared paths."), brief)
    kept = "Each host keeps what its own ranks wrote."
    return Detail(printable(f"{place} {kept}"), f"{brief} {kept}")


def check_job_settings(overrides: Sequence[str]) -> None:
    """Raise `ConfigError` if `join --set` names a setting that only TrainingKit's own training loop has."""
    for key in flatten(toml.apply_overrides({}, overrides)):
        if key not in JOIN_SETTINGS:
            raise ConfigError(f"`{key}` has no effect on a script of `launch`.", field="--set", next_step="Remove it.")


class _JobWorkload(ScriptWorkload):
    """A script in one start of a job. `position` is this host's place among the `hosts`, in the order of ranks."""

    interrupt_notice = ""
    passes_exit_code = True

    def __init__(
        self, record: ScriptRecord, settings: WorkerSettings, offer: JobOffer, position: int, hosts: int
    ) -> None:
        super().__init__(record)
        self._variables = {
            SETTINGS_VARIABLE: json.dumps(asdict(settings)),
            **self.program_variables(),
            "GROUP_RANK": str(position),
            "GROUP_WORLD_SIZE": str(hosts),
            "ROLE_NAME": "default",
            "ROLE_WORLD_SIZE": str(len(settings.host_of_rank)),
            "TORCHELASTIC_RUN_ID": offer.launch_id,
            "TORCHELASTIC_RESTART_COUNT": str(offer.attempt),
            "TORCHELASTIC_MAX_RESTARTS": str(offer.job.restarts),
        }

    def worker_command(self, run: RunFolder, stack: contextlib.ExitStack, *, has_peers: bool) -> WorkerCommand:
        return WorkerCommand(["-P", "-m", WORKER, *self.record.command], self._variables, self._folder)
