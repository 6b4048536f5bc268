"""Run one rank per host with torchrun's environment, collect their output, and enforce a deadline."""

from __future__ import annotations

import contextlib
import os
import selectors
import signal
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from trainingkit.cluster.machine import threads_per_worker
from trainingkit.core.errors import ClusterError
from trainingkit_lab.netlab.process import HostProcess
from trainingkit_lab.netlab.spec import DEVICE, host_name

LineSink = Callable[[int, str, str], None]
"""Called with the rank, "stdout" or "stderr", and the line without its newline."""

READ_BYTES = 1 << 16
DRAIN_S = 2.0
TAIL_LINES = 40


@dataclass(frozen=True)
class RankEnd:
    """How one rank ended.

    Args:
        code: The exit code, or the negated number of the signal that killed it.
        seconds: The time from the start of the job until this rank exited.
    """

    rank: int
    code: int
    seconds: float
    stdout: str
    stderr: str


@dataclass(frozen=True)
class JobResult:
    """How a job ended: every rank's result, the first rank that failed, and the ranks killed at the deadline."""

    ends: tuple[RankEnd, ...]
    first_failed: RankEnd | None = None
    unfinished: tuple[int, ...] = ()

    def check(self) -> None:
        """Raise ClusterError unless every rank exited with code 0 before the deadline."""
        if self.unfinished:
            raise ClusterError(
                "The job did not end before its deadline; all ranks were killed.",
                field="deadline_s",
                found="still running: rank " + ", ".join(map(str, self.unfinished)),
                next_step="Their last output:\n" + "\n".join(_log_tail(self.ends[r]) for r in self.unfinished),
            )
        if self.first_failed is not None:
            end = self.first_failed
            raise ClusterError(
                f"Rank {end.rank} on {host_name(end.rank)} failed first, after {end.seconds:.1f} s.\n{_log_tail(end)}",
                field=f"rank {end.rank}",
                found=f"exit code {end.code}" if end.code >= 0 else f"killed by {signal.Signals(-end.code).name}",
                expected="exit code 0 of every rank",
                next_step="Fix the error above. The other ranks were stopped because of it.",
            )


@dataclass
class _Rank:
    """A running rank and its output so far."""

    rank: int
    process: HostProcess
    output: dict[str, bytearray] = field(default_factory=lambda: {"stdout": bytearray(), "stderr": bytearray()})
    partial_line: dict[str, bytes] = field(default_factory=lambda: {"stdout": b"", "stderr": b""})
    ended_s: float = 0.0

    def add_output(self, stream: str, data: bytes, on_line: LineSink | None) -> None:
        """Store output and forward complete lines. Empty `data` marks the end of the stream and flushes the rest."""
        self.output[stream] += data
        if on_line is None:
            return
        *lines, rest = (self.partial_line[stream] + data).split(b"\n")
        if not data and rest:
            lines, rest = [rest], b""
        self.partial_line[stream] = rest
        for line in lines:
            on_line(self.rank, stream, line.decode(errors="replace"))

    def end(self) -> RankEnd:
        """Return the exit code and output of a rank that has exited."""
        assert self.process.returncode is not None
        texts = {name: data.decode(errors="replace") for name, data in self.output.items()}
        return RankEnd(self.rank, self.process.returncode, self.ended_s, **texts)


def run_job(
    ranks: Iterable[HostProcess], deadline_s: float | None, grace_s: float, on_line: LineSink | None
) -> JobResult:
    """Wait until all ranks have exited. `ranks` starts them lazily. If one fails to start, the rest are killed."""
    monitor = _JobMonitor(deadline_s, grace_s, on_line)
    try:
        for rank, process in enumerate(ranks):
            monitor.add(_Rank(rank, process))
        return monitor.wait()
    finally:
        monitor.close()


def rank_variables(
    rank: int, world_size: int, address: str, port: int, *, given: Mapping[str, str] | None = None
) -> dict[str, str]:
    """Return torchrun's variables for a host's only rank, and those that select the network interface."""
    threads = (given or {}).get("OMP_NUM_THREADS") or str(threads_per_worker(world_size))
    return {
        "RANK": str(rank),
        "WORLD_SIZE": str(world_size),
        "LOCAL_RANK": "0",
        "LOCAL_WORLD_SIZE": "1",
        "GROUP_RANK": str(rank),
        "MASTER_ADDR": address,
        "MASTER_PORT": str(port),
        "GLOO_SOCKET_IFNAME": DEVICE,
        "NCCL_SOCKET_IFNAME": DEVICE,
        "TP_SOCKET_IFNAME": DEVICE,
        "OMP_NUM_THREADS": threads,
    }


class _JobMonitor:
    """Monitors the ranks' output and exits with one selector."""

    def __init__(self, deadline_s: float | None, grace_s: float, on_line: LineSink | None) -> None:
        self._start = time.monotonic()
        self._deadline = None if deadline_s is None else self._start + deadline_s
        self._grace_s = grace_s
        self._on_line = on_line
        self._ranks: list[_Rank] = []
        self._running: set[int] = set()
        self._selector = selectors.DefaultSelector()
        self._failed: int | None = None
        self._kill_at: float | None = None
        self._unfinished: tuple[int, ...] = ()

    def add(self, rank: _Rank) -> None:
        """Start monitoring a rank."""
        self._ranks.append(rank)
        self._running.add(rank.rank)
        for stream in ("stdout", "stderr"):
            self._selector.register(getattr(rank.process, stream), selectors.EVENT_READ, (rank, stream))
        self._selector.register(rank.process, selectors.EVENT_READ, (rank, None))

    def wait(self) -> JobResult:
        """Wait until all ranks have exited and their pipes are drained."""
        while self._running:
            self._handle_events(self._next_deadline())
            self._enforce_deadlines()
        until = time.monotonic() + DRAIN_S
        while self._selector.get_map() and time.monotonic() < until:
            self._handle_events(until)
        ends = tuple(rank.end() for rank in self._ranks)
        return JobResult(ends, None if self._failed is None else ends[self._failed], self._unfinished)

    def close(self) -> None:
        """Kill the remaining ranks and close their pipes."""
        for rank in self._ranks:
            if rank.rank in self._running:
                with contextlib.suppress(ClusterError):
                    rank.process.kill()
            rank.process.close()
        self._selector.close()

    def _handle_events(self, deadline: float | None) -> None:
        wait_s = None if deadline is None else max(0.0, deadline - time.monotonic())
        for key, _ in self._selector.select(wait_s):
            rank, stream = key.data
            if stream is None:
                self._on_exit(rank)
            else:
                self._read_output(rank, stream, key.fd)

    def _read_output(self, rank: _Rank, stream: str, pipe: int) -> None:
        data = os.read(pipe, READ_BYTES)
        rank.add_output(stream, data, self._on_line)
        if not data:
            self._selector.unregister(pipe)

    def _on_exit(self, rank: _Rank) -> None:
        self._selector.unregister(rank.process)
        code = rank.process.poll()
        rank.ended_s = time.monotonic() - self._start
        self._running.discard(rank.rank)
        rank.process.kill()
        if code != 0 and self._failed is None and not self._unfinished:
            self._failed = rank.rank
            self._kill_at = time.monotonic() + self._grace_s
            self._signal_all(signal.SIGTERM)

    def _next_deadline(self) -> float | None:
        limits = [limit for limit in (self._deadline, self._kill_at) if limit is not None]
        return min(limits, default=None)

    def _enforce_deadlines(self) -> None:
        now = time.monotonic()
        if self._deadline is not None and now >= self._deadline and self._running:
            if self._failed is None:
                self._unfinished = tuple(sorted(self._running))
            self._deadline, self._kill_at = None, now
        if self._kill_at is not None and now >= self._kill_at:
            self._kill_at = None
            self._signal_all(signal.SIGKILL)

    def _signal_all(self, number: int) -> None:
        for rank in self._ranks:
            if rank.rank in self._running:
                rank.process.send_signal(number, group=True)


def _log_tail(end: RankEnd) -> str:
    text = end.stderr.strip() or end.stdout.strip() or "(no output)"
    return "\n".join(f"  rank {end.rank} | {line}" for line in text.splitlines()[-TAIL_LINES:])
