"""Watch one start of a `launch` job on all hosts, end this host's workers when it cannot finish, and explain why.

A worker's state exists only in its memory, so the monitor is slow to end one:

    a host is silent              The workers keep waiting (see `silent_hosts`).
    a rank or a host has failed   The others run until they fail at their next collective, or become idle.
    any signal                    It is held back while a worker saves (see `saves`).
"""

from __future__ import annotations

import contextlib
import math
import re
import signal
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from dataclasses import asdict

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.tunnel.local import agent_for
from trainingkit.core.background import in_background
from trainingkit.core.exitcodes import BAD_INPUT, DONE, FAILED, PREEMPTED
from trainingkit.core.logging import print_line
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_names, format_seconds
from trainingkit.integrations.scripts.jobs.job_reports import Activity, Failure, HostReport, RankReport, WorkerSettings
from trainingkit.integrations.scripts.jobs.saves import SaveDetector, handles_signal
from trainingkit.integrations.scripts.jobs.silent_hosts import SilencePolicy
from trainingkit.integrations.scripts.offer import JobOffer
from trainingkit.integrations.scripts.sharing.exchange import FileExchange, FirstExchange, JoinedExchange
from trainingkit.integrations.scripts.sharing.placeholders import ADVICE
from trainingkit.integrations.scripts.workers.script_worker import TRAIN_ADVICE
from trainingkit.integrations.scripts.workload import GRACE_S
from trainingkit.launch.hosts.host_group import ABORT_DELAY_S, GATHER_S, HostGroup
from trainingkit.launch.hosts.last_lines import lines_to_send, quote, read_tail
from trainingkit.launch.hosts.leaving import describe_requester
from trainingkit.launch.json_files import read_report
from trainingkit.launch.workers.ending import REJOINING
from trainingkit.launch.workers.pool import Worker, WorkerPool, describe_exit

POLL_S = 0.2
REPORT_S = 1.0
SILENT_S = 6.0
"""A host is named after this time without a report."""
IDLE_S = 60.0
"""A worker counts as stuck after this time without activity."""
MAX_SHOWN_FAILURES = 3
RESTART_ADVICE = (
    "Start it again on all hosts. To restart automatically from the script's own checkpoint, add --max-restarts N and "
    "--share with the checkpoint's folder."
)
STOPPED = "The job was stopped. It keeps only the checkpoints that the script has saved."
DEADLOCK_ADVICE = "Check that all ranks call the same collectives in the same order. `trainingkit stop` ends the job."
_PEER_ERROR = re.compile(
    r"(closed|reset) by peer|Broken pipe|Timed out waiting|remote process exited|DistNetworkError|PeerLost"
)


class JobMonitor:
    """Runs this host's workers, and exchanges reports with the other hosts.

    Attributes:
        reports: Each host's latest report. `own` is this host's.
    """

    def __init__(
        self,
        pool: WorkerPool,
        settings: WorkerSettings,
        group: HostGroup,
        offer: JobOffer,
        run: RunFolder,
        exchange: FileExchange | None = None,
    ) -> None:
        self.reports = [HostReport() for _ in group.names]
        self.own = self.reports[group.index]
        self._pool = pool
        self._settings = settings
        self._group = group
        self._offer = offer
        self._run = run
        self._exchange = exchange
        self._delivery: Future[None] | None = None
        self._names = [name or "this host" for name in group.names]
        self._agent = agent_for(group.local_ip)
        self._may_restart = offer.attempt < offer.job.restarts
        self._policy = SilencePolicy(
            [group.local_ip, *group.peer_ips], is_first_host=group.index == 0, may_restart=self._may_restart
        )
        self._log_start = run.output.stat().st_size if run.output.exists() else 0
        self._activities = [Activity() for _ in range(pool.size)]
        self._saves: dict[int, SaveDetector] = {}
        self._silent: set[int] = set()
        self._lost: set[int] = set()
        self._notices: set[str] = set()
        self._exit_code = DONE
        self._network_wait_at = -math.inf
        self._failed_at = math.inf
        self._signaled_at = math.inf
        self._is_ending_workers = False

    @property
    def obstacle(self) -> str:
        """A sentence that says why the job makes no progress, or ""."""
        if self._silent:
            return f"No answer from {', '.join(self._names[host] for host in sorted(self._silent))}."
        return "All ranks are idle. The output shows where each one waits." if self._are_all_stuck() else ""

    @property
    def absent_hosts(self) -> list[str]:
        """The names of the hosts that do not answer, or that were lost before their workers had ended."""
        absent = sorted(self._silent | self._lost)
        return [self._names[host] for host in absent if self.reports[host].exit_code is None]

    def watch(self) -> Iterator[HostReport]:
        """Start the workers, and yield this host's report regularly until the start is over on all hosts."""
        self._pool.hold_signals(self._would_interrupt_save)
        variables = self._exchange.variables() if self._exchange else {}
        report_at = 0.0
        for ended in self._pool.supervise(variables, lambda: not self._is_over()):
            self._note_exits(ended)
            if ended or not self._pool.running or time.monotonic() > report_at:
                report_at = time.monotonic() + REPORT_S
                self._observe_tunnel()
                self._update_own_report()
                self._exchange_reports()
                self._end_workers_if_needed()
                self._explain_deadlock()
                yield self.own
        self._update(self._group.all_gather(asdict(self.own), timeout_s=GATHER_S))
        yield self.own

    def judge(self) -> Verdict:
        """Decide how the job continues. All hosts that are still connected come to the same decision."""
        if refusal := next((report.refusal for report in self.reports if report.refusal), ""):
            return Verdict(BAD_INPUT, "refused", refusal)
        if any(report.stops for report in self.reports):
            return Verdict(PREEMPTED, "preempted", self._describe_stop())
        codes = {report.exit_code for report in self.reports}
        has_lost_joiner = any(report.is_preempted for report in self.reports[1:])
        if codes == {DONE} and not has_lost_joiner:
            return self._judge_delivery()
        exit_code = self._exit_code
        if codes == {DONE}:  # The script has saved and ended early.
            exit_code = PREEMPTED if self.own.signal or self.reports[0].signal else FAILED
        if exit_code == DONE and not codes <= {DONE, PREEMPTED}:  # Another host has failed or is lost.
            exit_code = FAILED
        cause = self._describe_cause()
        if self.own.signal or self.reports[0].signal or not cause:
            return Verdict(exit_code, "preempted", f"{cause} {STOPPED}".strip())
        self._show_last_lines()
        if self._may_restart:
            return restart_verdict(cause, self._offer)
        advice = RESTART_ADVICE
        if self._offer.job.restarts:
            advice = "No restart is left. Start it again on all hosts."
        elif any(failure.exit_code > 0 for _, failure in self._first_failures()):
            advice = "Fix the error in that rank's output, and start the job again on all hosts."
        if self._lost:
            advice += f" {TRAIN_ADVICE}"
        return Verdict(exit_code, "failed", f"{cause}\n{advice}")

    def _describe_stop(self) -> str:
        for name, report in zip(self._names, self.reports, strict=True):
            if report.has_requested_stop:
                return f"{STOPPED} {describe_requester(name)}"
        return STOPPED

    def _judge_delivery(self) -> Verdict:
        for name, report in zip(self._names, self.reports, strict=True):
            if report.delivery_error:
                problem = f"The script has finished, but some outputs are only on {name}: {report.delivery_error}"
                return Verdict(FAILED, "failed", f"{problem}\nCopy them from work/ in that host's run folder.")
        if isinstance(self._exchange, FirstExchange):
            self._exchange.finish()
        return Verdict(DONE, "done", "")

    def _is_over(self) -> bool:
        if 0 in self._lost:  # The other hosts' reports arrive only through the coordinator.
            awaited = {self._group.index}
        else:
            awaited = set(range(len(self.reports))) - self._lost
        return all(self.reports[host].exit_code is not None for host in awaited)

    def _is_ending(self) -> bool:
        return bool(self._lost) or self._pool.signal is not None or any(report.ends_job for report in self.reports)

    def _note_exits(self, ended: Sequence[Worker]) -> None:
        if self._is_ending():
            self._detect_saves()
        for worker in ended:
            code = worker.process.poll()
            if code != DONE and self._exit_code in (DONE, PREEMPTED):
                self._exit_code = code if code > 0 else FAILED
            if code not in (DONE, PREEMPTED) and not self._is_ending_workers:
                self._record_failure(worker.local_rank, code)
        if self._pool.signal is not None:
            self.own.signal = self._pool.signal.name
            self.own.is_preempted |= not self.own.has_ended and self._pool.signal != signal.SIGUSR1
        self.own.has_ended = not self._pool.running
        if self.own.has_ended and not self._is_delivering():
            self.own.exit_code = self._exit_code

    def _is_delivering(self) -> bool:
        """Send this host's outputs to the first one, and return whether to keep waiting."""
        if not isinstance(self._exchange, JoinedExchange) or 0 in self._lost:
            return False
        if any(report.signal for report in self.reports):
            self._signaled_at = min(self._signaled_at, time.monotonic())
            if time.monotonic() > self._signaled_at + GRACE_S:
                return False
            self._notify("Sending this host's outputs to the first one. To skip that, press Ctrl-C twice.")
        elif self.reports[0].exit_code is None:  # Its ranks may still write the same files, or delete these.
            return True
        if self._delivery is None:
            self._delivery = in_background(self._exchange.deliver, name="trainingkit-outputs")
        if not self._delivery.done():
            return True
        error = self._delivery.exception()
        self.own.has_delivered = error is None
        self.own.delivery_error = "" if error is None else str(error)
        return False

    def _record_failure(self, local_rank: int, exit_code: int) -> None:
        """Keep this host's first failure, unless a later one is its cause. Ranks exit in no particular order."""
        lines = read_report(str, self._settings.error_file(local_rank)) or ""
        is_secondary = _PEER_ERROR.search(lines) is not None
        if self._exchange and self._exchange.unfetched and not is_secondary:
            unfetched = sorted(self._exchange.unfetched, key=lambda name: name.rpartition("/")[2] not in lines)
            names = format_names(list(map(repr, unfetched)), 3)
            advice = f"Note: This host has not fetched {names}. If native code or a program opens one, {ADVICE}."
            self._notify(advice)
            lines = lines and f"{lines}\n{advice}"
        earlier = self.own.failure
        if earlier is not None and (is_secondary or not earlier.is_secondary):
            return
        if self._group.index == 0:  # Only this host's user can fix the script, so its output stays here.
            lines = ""
        elif not lines:
            time.sleep(POLL_S)  # Another process writes the log.
            lines = read_tail(self._run.output, self._log_start)
        self.own.failure = Failure(self._pool.first_rank + local_rank, exit_code, lines_to_send(lines), is_secondary)

    def _update_own_report(self) -> None:
        settings = self._settings
        local_ranks = range(self._pool.size)
        self._activities = [read_report(Activity, settings.activity_file(rank)) or Activity() for rank in local_ranks]
        self.own.ranks = [read_report(RankReport, settings.report_file(rank)) or RankReport() for rank in local_ranks]
        self.own.refusal = read_report(str, settings.refusal_file) or ""
        self.own.file_warnings = self._exchange.warnings if self._exchange else []
        self.own.has_requested_stop |= self._run.stop.exists()
        self.own.stops |= self.own.has_requested_stop or any(report.stops for report in self.reports)
        if self.own.stops:  # The report that confirms a stop must already say whether to wait for this host.
            self._detect_saves()
        running = [worker.local_rank for worker in self._pool.running]
        stacks = {self._pool.first_rank + rank: self._activities[rank].stack for rank in running}
        stuck_s = min(self._idle_s(), time.monotonic() - self._network_wait_at)
        self.own.stacks = stacks if stuck_s > IDLE_S and all(stacks.values()) else {}

    def _running_activities(self) -> list[Activity]:
        return [self._activities[worker.local_rank] for worker in self._pool.running]

    def _idle_s(self) -> float:
        """Return for how long all of this host's workers have been idle, which is infinite if none is running."""
        active_at = max((activity.active_at for activity in self._running_activities()), default=-math.inf)
        return time.monotonic() - active_at

    def _timeout_s(self) -> float:
        return max(activity.timeout_s for activity in self._activities)

    def _observe_tunnel(self) -> None:
        if self._agent is None:
            return
        with contextlib.suppress(OSError):  # The workers end with the agent.
            state = self._agent.state(timeout_s=REPORT_S)
            self._policy.observe(state, time.monotonic())
            if state.busy:
                self._network_wait_at = time.monotonic()

    def _exchange_reports(self) -> None:
        values, silences_s = zip(*self._group.publish(asdict(self.own)), strict=True)
        self._update(values)
        for host, silent_s in enumerate(silences_s):
            is_needed = host == 0 or self.reports[host].exit_code is None
            if host in self._lost:
                continue
            if is_needed and silent_s == math.inf:
                self._lose(host)
            elif is_needed and silent_s > SILENT_S:
                self._await_silent(host, silent_s)
            elif host in self._silent:
                self._silent.remove(host)
                print_line(f"{self._names[host]} answers again.")

    def _update(self, values: Sequence[object]) -> None:
        for host, value in enumerate(values):
            if value is not None and host != self._group.index:
                self.reports[host] = parse_body(HostReport, value)
            for warning in self.reports[host].file_warnings:
                self._notify(f"Warning from {self._names[host]}: {warning}")

    def _await_silent(self, host: int, silent_s: float) -> None:
        """Name a silent host, and give up on it once waiting cannot help."""
        self._network_wait_at = time.monotonic()
        if host not in self._silent:
            self._silent.add(host)
            limit = f"up to {format_seconds(self._timeout_s())}, the timeout of the script's process group"
            if self._may_restart and self._agent is not None and host != 0:
                limit += ", or until a replacement joins"
            print_line(f"{self._names[host]} does not answer. The workers keep their state, and wait for {limit}.")
        ip = self._group.peer_ip(host)
        if ip is None:  # The coordinator decides.
            return
        reason = self._policy.reason_to_give_up(ip, silent_s, self._idle_s(), self._timeout_s())
        if reason or (self._is_ending() and self._idle_s() > ABORT_DELAY_S):
            self._lose(host, reason)
            self._group.drop(host)
            if self._agent is not None:  # Waiting collectives then raise an error, to which the script can react.
                with contextlib.suppress(OSError):
                    self._agent.disconnect(ip)

    def _lose(self, host: int, reason: str = "") -> None:
        self._lost.add(host)
        print_line(f"Lost the connection to {self._names[host]}. {reason}".rstrip())

    def _answering_reports(self) -> list[HostReport]:
        absent = self._silent | self._lost
        if 0 in absent:
            return [self.own]
        return [report for host, report in enumerate(self.reports) if host not in absent]

    def _end_workers_if_needed(self) -> None:
        if self._is_ending_workers or not self._pool.running:
            return
        if any(report.refusal for report in self.reports):
            self._end_workers(signal.SIGKILL)
        elif any(report.stops for report in self.reports):
            if all(report.stops or report.exit_code is not None for report in self._answering_reports()):
                self._end_workers(signal.SIGTERM)
        elif self._lost or any(report.failure for report in self.reports):
            self._end_survivors()

    def _end_survivors(self) -> None:
        """After a failure elsewhere, kill this host's workers once they have nothing left to do."""
        self._failed_at = min(self._failed_at, time.monotonic())
        waited_s = time.monotonic() - self._failed_at
        if waited_s < ABORT_DELAY_S:
            return
        are_blocked = all(activity.in_collective for activity in self._running_activities())
        are_stuck = self._idle_s() > (ABORT_DELAY_S if are_blocked else IDLE_S)
        will_save = any(rank.uses_attach and (rank.steps or self._lost) for rank in self.own.ranks)
        if waited_s > GRACE_S or (are_stuck and not will_save):
            self._end_workers(signal.SIGKILL)
        elif not are_blocked:
            self._show_last_lines()
            limit = format_seconds(GRACE_S)
            self._notify(f"{self._describe_cause()} This host's workers may still save, and get up to {limit} to end.")

    def _end_workers(self, number: signal.Signals) -> None:
        self._is_ending_workers = True
        self._pool.stop(number)

    def _detect_saves(self) -> None:
        self.own.is_saving = False
        if any(rank.uses_attach for rank in self.own.ranks):  # A kit handles signals, and saves atomically.
            return
        for worker in self._pool.running:
            detector = self._saves.setdefault(worker.local_rank, SaveDetector(worker.process.pid))
            self.own.is_saving |= detector.is_saving(self._activities[worker.local_rank].stepped_at)

    def _would_interrupt_save(self, worker: Worker, number: signal.Signals) -> bool:
        """Return whether a signal must wait. A save on any host counts, because it may need all ranks."""
        if number != signal.SIGINT and handles_signal(worker.process.pid, number):
            return False
        if not self._saves:  # The signal has arrived during this poll.
            self._detect_saves()
        if not any(report.is_saving for report in self._answering_reports()):
            return False
        self._notify("The script is writing a file, so its workers end afterward. To end them now, press Ctrl-C twice.")
        return True

    def _first_failures(self) -> list[tuple[int, Failure]]:
        """Return the failures that no other event explains, each with its host."""
        if any(report.signal for report in self.reports):
            return []
        failures = [(host, report.failure) for host, report in enumerate(self.reports) if report.failure]
        causes = [(host, failure) for host, failure in failures if not failure.is_secondary]
        return (causes if causes or self._lost else failures)[:MAX_SHOWN_FAILURES]

    def _describe_cause(self) -> str:
        causes = [f"Lost the connection to {self._names[host]}." for host in sorted(self._lost)]
        for name, report in zip(self._names, self.reports, strict=True):
            if report.signal:
                causes.append(f"The command on {name} received {report.signal}.")
        for host, failure in self._first_failures():
            how = describe_exit(failure.exit_code)
            causes.append(f"The script failed on {self._names[host]} (rank {failure.rank}, {how}).")
        return " ".join(causes)

    def _show_last_lines(self) -> None:
        for host, failure in self._first_failures():
            if failure.last_lines and host != self._group.index:
                self._notify(f"Rank {failure.rank} on {self._names[host]} ended with:\n{quote(failure.last_lines)}")

    def _are_all_stuck(self) -> bool:
        running = [report for report in self.reports if report.exit_code is None and not report.has_ended]
        return bool(running) and all(report.stacks for report in running) and not self._is_ending()

    def _explain_deadlock(self) -> None:
        if not self._are_all_stuck():
            return
        stacks = {rank: stack for report in self.reports for rank, stack in report.stacks.items()}
        lines = [f"Warning: All ranks have been idle for {format_seconds(IDLE_S)}."]
        for rank, name in enumerate(self._settings.host_of_rank):
            state = f"waits at:\n{quote(stacks[rank])}" if rank in stacks else "has exited."
            lines.append(f"Rank {rank} on {name} {state}")
        self._notify("\n".join([*lines, DEADLOCK_ADVICE]))

    def _notify(self, text: str) -> None:
        if text not in self._notices:
            self._notices.add(text)
            print_line(printable(text))


def restart_verdict(cause: str, offer: JobOffer) -> Verdict:
    """Return the verdict with which the hosts meet for the job's next start."""
    count = f"restart {offer.attempt + 1} of {offer.job.restarts}"
    return Verdict(FAILED, REJOINING, f"{cause} The script starts again once all hosts are there ({count}).")
