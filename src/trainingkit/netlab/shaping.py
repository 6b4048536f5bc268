"""Generate `tc -batch` commands that shape a device's outgoing traffic. A link needs one such device at each end.

The token bucket filter (tbf) has two parameters besides the rate:

- **burst** is 2 ms of the rate and at least 70 kB, which fits one 64 kB TCP segment. With less, the kernel would
  split each segment into frames on the hosts' CPUs, work that a real network card offloads.
- **limit** is the queue size. A switch port holds 50 ms of the rate plus the round trip, and at least 100 full frames.
  A host's device holds at least 1000, the Linux default. TCP queues at most two segments per stream there, so it
  sees back-pressure instead of loss.

The bucket counts Ethernet frames (1514 bytes for 1448 of payload), so TCP reaches 0.956 of the stated rate.
"""

from __future__ import annotations

FRAME_BYTES = 1514
BURST_S = 0.002
MIN_BURST_BYTES = 70_000
QUEUE_S = 0.050
SWITCH_FRAMES = 100
HOST_FRAMES = 1000
NETEM_FRAMES = 100_000
"""The length of netem's queue, large enough that it never overflows."""
NETEM_PARENT = "parent 1:1"
"""The parent of the token bucket when netem is the root."""


def burst_bytes(rate_bps: int) -> int:
    """Return the bucket's burst size, rounded to kB. It is constant for rates up to 280 Mbit/s."""
    return max(MIN_BURST_BYTES, 1000 * round(rate_bps * BURST_S / 8000))


def limit_bytes(rate_bps: int, round_trip_s: float, frames: int) -> int:
    """Return the bucket's queue size, which is at least `frames` full frames."""
    return max(frames * FRAME_BYTES, round(rate_bps * (QUEUE_S + round_trip_s) / 8)) + burst_bytes(rate_bps)


def shape(device: str, rate_bps: int, *, round_trip_s: float, frames: int, parent: str = "root") -> list[str]:
    """Return the commands that set or change a device's rate.

    The bucket's handle is its burst in kB. With an unchanged burst, the bucket is updated and keeps its queue.
    Otherwise it is replaced, because a queued segment larger than the new burst would block the queue forever.
    """
    burst = burst_bytes(rate_bps)
    limits = f"burst {burst} limit {limit_bytes(rate_bps, round_trip_s, frames)}"
    return [f"qdisc replace dev {device} {parent} handle {burst // 1000:x}: tbf rate {rate_bps}bit {limits}"]


def unshape(device: str, *, parent: str = "root") -> list[str]:
    """Return the commands that remove a device's rate limit."""
    return [f"qdisc replace dev {device} {parent} handle {'2' if parent == 'root' else '3'}: pfifo limit {HOST_FRAMES}"]


def impair(device: str, *, delay_s: float, loss: float) -> list[str]:
    """Return the commands that add delay and loss with netem as the device's root queueing discipline."""
    chance = f" loss {loss * 100:.6g}%" if loss else ""
    return [f"qdisc replace dev {device} root handle 1: netem limit {NETEM_FRAMES} delay {delay_s * 1e6:.0f}us{chance}"]
