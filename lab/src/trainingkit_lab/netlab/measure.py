"""Measure the TCP throughput and round-trip time between a lab's hosts, one pair at a time."""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
from dataclasses import dataclass
from typing import IO

from trainingkit.core.errors import ClusterError
from trainingkit_lab.netlab.lab import Lab
from trainingkit_lab.netlab.process import HostProcess

PROBE = "trainingkit_lab.netlab.link_probe"
PINGS = 5
WARMUP_S = 0.1
WARMUP_ROUND_TRIPS = 8
TIMEOUT_MARGIN_S = 30.0


@dataclass(frozen=True)
class PairRate:
    """The payload throughput from one host to another in bits per second, and their median round-trip time."""

    payload_bps: float
    round_trip_s: float


@dataclass(frozen=True)
class RateMatrix:
    """The measurements of all pairs as `pairs[source][target]`, with None on the diagonal."""

    pairs: tuple[tuple[PairRate | None, ...], ...]


def measure_pair(lab: Lab, source: int, target: int, *, seconds: float = 0.5, pings: int = PINGS) -> PairRate:
    """Measure one TCP stream from `source` to `target` at the receiver, after a few round trips of warm-up.

    Raises:
        ClusterError: If the sender or the receiver fails. It includes that process's stderr.
    """
    round_trip_s = 2 * (lab.spec.delay_s + lab.spec.between_delay_s)
    warm_s = WARMUP_S + WARMUP_ROUND_TRIPS * round_trip_s
    limit_s = TIMEOUT_MARGIN_S + warm_s + seconds + pings * round_trip_s
    sender, receiver = start_stream(lab, source, target, warm_s=warm_s, seconds=seconds, pings=pings)
    try:
        lab.wait([receiver], limit_s)
    finally:
        _kill_and_read_stderr(sender)
    if receiver.returncode != 0:
        raise _measurement_error(receiver)
    rate_bps, round_trips_s = json.loads(_read_pipe(receiver.stdout))
    receiver.close()
    return PairRate(rate_bps, statistics.median(round_trips_s or [0.0]))


def measure_rates(lab: Lab, *, seconds: float = 0.5) -> RateMatrix:
    """Measure all pairs in turn. Each takes about `seconds` + 0.3 s + ten round trips."""
    rows: list[tuple[PairRate | None, ...]] = []
    for source in lab.hosts:
        pairs = [
            None if source == target else measure_pair(lab, source, target, seconds=seconds) for target in lab.hosts
        ]
        rows.append(tuple(pairs))
    return RateMatrix(tuple(rows))


def start_stream(
    lab: Lab, source: int, target: int, *, warm_s: float, seconds: float, pings: int
) -> tuple[HostProcess, HostProcess]:
    """Start the sender and the receiver of a measurement. The sender runs until it is killed."""
    sender = _start_probe(lab, source, "serve", lab.address(source), TIMEOUT_MARGIN_S + warm_s + seconds)
    assert sender.stdout is not None
    if not (port_and_token := sender.stdout.readline().decode().split()):
        raise _measurement_error(sender)
    return sender, _start_probe(lab, target, "download", lab.address(source), *port_and_token, warm_s, seconds, pings)


def _start_probe(lab: Lab, host: int, *arguments: object) -> HostProcess:
    argv = [sys.executable, "-P", "-m", PROBE, *map(str, arguments)]
    return lab.run(host, argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE)


def _kill_and_read_stderr(process: HostProcess) -> str:
    """Kill a process, and return its stderr."""
    process.kill()
    process.wait()
    text = _read_pipe(process.stderr)
    process.close()
    return text


def _measurement_error(process: HostProcess) -> ClusterError:
    return ClusterError(
        "A measurement between two hosts failed.",
        field=f"host {process.host}",
        found=_kill_and_read_stderr(process).strip(),
        next_step="Try again; if it fails again, give the link less delay or loss.",
    )


def _read_pipe(pipe: IO[bytes] | None) -> str:
    assert pipe is not None
    return pipe.read().decode(errors="replace")
