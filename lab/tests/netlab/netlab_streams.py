"""Continuous TCP streams, and rates measured from the hosts' interface counters."""

from __future__ import annotations

from collections.abc import Sequence

from ranks import until
from trainingkit_lab.netlab import HostProcess, Lab, measure

DEADLINE_S = 20.0


def start_stream(lab: Lab, source: int, target: int) -> tuple[HostProcess, HostProcess]:
    """Start a TCP stream at full speed from `source` to `target`, and return its two processes."""
    return measure.start_stream(lab, source, target, warm_s=0, seconds=60, pings=0)


def end_stream(stream: tuple[HostProcess, HostProcess]) -> None:
    """Kill the stream's sender and receiver."""
    for process in stream:
        process.kill()
        process.wait(DEADLINE_S)
        process.close()


def received_bps(lab: Lab, hosts: Sequence[int], n_bytes: int) -> float:
    """Measure the hosts' combined receive rate in bit/s over the next `n_bytes`, from their interface counters."""
    begin_bytes, begin_s = _received(lab, hosts)

    def rate() -> float:
        """Return the rate in bit/s, or 0 until `n_bytes` have arrived."""
        now_bytes, now_s = _received(lab, hosts)
        enough = now_bytes - begin_bytes >= n_bytes
        return 8 * (now_bytes - begin_bytes) / (now_s - begin_s) if enough else 0.0

    return until(rate, deadline_s=DEADLINE_S, what=f"{n_bytes} bytes at hosts {hosts}")


def wait_for_bytes(lab: Lab, host: int, n_bytes: int) -> None:
    """Wait until a host has received this many more bytes."""
    begin_bytes, _ = _received(lab, [host])
    until(lambda: _received(lab, [host])[0] - begin_bytes >= n_bytes, deadline_s=DEADLINE_S, what=f"{n_bytes} bytes")


def _received(lab: Lab, hosts: Sequence[int]) -> tuple[int, float]:
    """Return the total bytes that the hosts have received, and the mean time of the readings."""
    counters = [lab.counters(host) for host in hosts]
    return sum(each.received_bytes for each in counters), sum(each.at_s for each in counters) / len(counters)
