"""Add delay and packet loss on kernels without netem, using a process between two TAP devices.

A TAP device is a virtual network interface whose frames are read and written through a file. Frames from `near` to
`far` are delayed or dropped, in order; the other direction passes immediately. The devices' token buckets limit the
rate. Counters are kept in memory shared with the holder process.

Each frame costs two system calls. Its 10-byte virtio header lets the kernel skip checksums and, with delay only, pass
up to 64 kB of a TCP stream as one frame. This makes a relay written in Python fast enough. With loss, a frame is a
single Ethernet frame, so that individual packets are dropped.
"""

from __future__ import annotations

import fcntl
import mmap
import os
import random
import select
import struct
import time
from collections import deque
from dataclasses import dataclass, field

BATCH_FRAMES = 64
SEGMENT_BYTES = 65536 + 128
FRAME_BYTES = 2048
LATE_SHARE = 0.1
LATE_FLOOR_S = 0.001
RELAY_BPS = 2_000_000_000
RELAY_LOSSY_BPS = 500_000_000
"""The TCP throughput of one relay on a 2-core Xeon, without and with loss (docs/design/netlab.md)."""

_LAYOUT = struct.Struct("4Q1d")
MEMORY_BYTES = _LAYOUT.size

TUN_DEVICE = "/dev/net/tun"
_TUNSETIFF = 0x400454CA
_TUNSETOFFLOAD = 0x400454D0
_IFF_TAP = 0x0002
_IFF_NO_PI = 0x1000
_IFF_VNET_HDR = 0x4000
_TUN_F_CSUM = 0x01
_TUN_F_TSO4 = 0x02
_TUN_F_TSO6 = 0x04


@dataclass
class RelayCounters:
    """A relay's statistics since the lab started.

    Args:
        frames: Frames forwarded in both directions.
        lost: Frames dropped deliberately.
        refused: Frames that the kernel rejected.
        late: Frames that were overdue by more than a tenth of the delay, and at least 1 ms.
        worst_late_s: The largest such lateness in seconds.
    """

    frames: int = 0
    lost: int = 0
    refused: int = 0
    late: int = 0
    worst_late_s: float = 0.0

    def store(self, memory: mmap.mmap) -> None:
        """Write the counters to shared memory."""
        _LAYOUT.pack_into(memory, 0, self.frames, self.lost, self.refused, self.late, self.worst_late_s)


def load_counters(memory: mmap.mmap) -> RelayCounters:
    """Read the counters that `RelayCounters.store` last wrote."""
    return RelayCounters(*_LAYOUT.unpack_from(memory, 0))


@dataclass
class Relay:
    """Forwards frames between two TAP devices, adding delay and packet loss.

    Args:
        near, far: The file descriptors of the two TAP devices.
        delay_s: The delay from `near` to `far`.
        loss: The fraction of frames dropped from `near` to `far`.
        rng: The random generator that selects the frames to drop.
        frame_bytes: The maximum frame size.
    """

    near: int
    far: int
    delay_s: float
    loss: float
    rng: random.Random
    frame_bytes: int = SEGMENT_BYTES
    counters: RelayCounters = field(default_factory=RelayCounters)
    delayed: deque[tuple[float, bytes]] = field(default_factory=deque)

    def run(self, memory: mmap.mmap) -> None:
        """Forward frames until the process is killed. Raise OSError if a device is removed."""
        while True:
            self._run_once()
            self.counters.store(memory)

    def _run_once(self) -> None:
        """Wait until a frame arrives or becomes due, then forward all due frames."""
        wait_s = max(0.0, self.delayed[0][0] - time.monotonic()) if self.delayed else None
        ready, _, _ = select.select((self.near, self.far), (), (), wait_s)
        if self.far in ready:
            for frame in drain(self.far, self.frame_bytes):
                self._forward(self.near, frame)
        if self.near in ready:
            self._enqueue(drain(self.near, self.frame_bytes))
        self._forward_due()

    def _enqueue(self, frames: list[bytes]) -> None:
        due = time.monotonic() + self.delay_s
        for frame in frames:
            if self.loss and self.rng.random() < self.loss:
                self.counters.lost += 1
            else:
                self.delayed.append((due, frame))

    def _forward_due(self) -> None:
        now = time.monotonic()
        while self.delayed and self.delayed[0][0] <= now:
            due, frame = self.delayed.popleft()
            late_s = now - due
            if late_s > max(LATE_FLOOR_S, LATE_SHARE * self.delay_s):
                self.counters.late += 1
            self.counters.worst_late_s = max(self.counters.worst_late_s, late_s)
            self._forward(self.far, frame)

    def _forward(self, device: int, frame: bytes) -> None:
        try:
            os.write(device, frame)
            self.counters.frames += 1
        except OSError:
            self.counters.refused += 1


def drain(device: int, frame_bytes: int) -> list[bytes]:
    """Read up to `BATCH_FRAMES` pending frames from a device."""
    frames: list[bytes] = []
    try:
        while len(frames) < BATCH_FRAMES:
            frames.append(os.read(device, frame_bytes))
    except BlockingIOError:
        pass
    return frames


def open_tap(name: str, *, segments: bool) -> int:
    """Create the TAP device `name` in the current network namespace. It exists until its descriptor is closed.

    Args:
        segments: Whether to accept TCP segments larger than one frame, up to 64 kB.

    Returns:
        A non-blocking file descriptor.

    Raises:
        OSError: If TAP devices are unsupported, or permission is denied.
    """
    handle = os.open(TUN_DEVICE, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    try:
        request = struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR)
        fcntl.ioctl(handle, _TUNSETIFF, request)
        offload = _TUN_F_CSUM | (_TUN_F_TSO4 | _TUN_F_TSO6 if segments else 0)
        fcntl.ioctl(handle, _TUNSETOFFLOAD, offload)
    except OSError:
        os.close(handle)
        raise
    return handle
