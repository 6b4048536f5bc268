"""Record the traffic of a lab's link, so that a test can check what an eavesdropper would see."""

from __future__ import annotations

import contextlib
import os
import socket
import struct
import threading
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from typing import Self

from trainingkit.core.errors import ClusterError

BUFFER_BYTES = 64 << 20
FRAME_BYTES = 1 << 17
"""More than the largest TCP segment that the kernel passes to a device as one frame."""

_ETH_P_ALL = 3
_SO_RCVBUFFORCE = 33
_SOL_PACKET = 263
_PACKET_STATISTICS = 6
_ETHERNET_HEADER_BYTES = 14
_IPV4 = b"\x08\x00"
_SYN = 0x02

Endpoint = tuple[str, int]


@dataclass
class TcpStream:
    """The payload of one direction of a TCP connection, in order and without retransmissions."""

    source: Endpoint
    destination: Endpoint
    first_sequence: int = field(repr=False)
    data: bytearray = field(default_factory=bytearray, repr=False)

    def add(self, sequence: int, payload: bytes) -> None:
        """Place a segment by its sequence number. Bytes that have not arrived yet are zeros."""
        distance = (sequence - self.first_sequence - len(self.data) + 2**31) % 2**32 - 2**31
        start = len(self.data) + distance
        if start < 0:  # The connection is older than the capture.
            self.data[:0] = bytes(-start)
            self.first_sequence, start = sequence, 0
        self.data.extend(bytes(max(0, start - len(self.data))))
        self.data[start : start + len(payload)] = payload


class Capture:
    """The frames that cross a link during a `with` block, kept in memory. Read it after the block.

    `text in capture` searches the reassembled TCP streams and all other frames.

    Attributes:
        streams: One entry for each direction of each TCP connection.
        other_frames: The Ethernet frames that are not TCP, such as ARP.
        total_bytes: The size of all frames.
    """

    def __init__(self, packets: socket.socket) -> None:
        self.streams: list[TcpStream] = []
        self.other_frames: list[bytes] = []
        self.total_bytes = 0
        self._packets = packets
        self._current: dict[tuple[Endpoint, Endpoint], TcpStream] = {}
        self._stop = os.eventfd(0)
        self._thread = threading.Thread(target=self._read, name="netlab-capture", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        os.eventfd_write(self._stop, 1)
        self._thread.join()
        os.close(self._stop)
        with self._packets:
            dropped = struct.unpack("II", self._packets.getsockopt(_SOL_PACKET, _PACKET_STATISTICS, 8))[1]
        if dropped and failure is None:
            raise ClusterError(
                "The capture is incomplete, because the link was faster than its reader.",
                field="capture",
                found=f"{dropped} frames dropped",
                next_step="Lower the link's rate.",
            )

    def __contains__(self, text: bytes) -> bool:
        return any(text in data for data in (*(stream.data for stream in self.streams), *self.other_frames))

    def _read(self) -> None:
        """Read frames until the `with` block has exited and the socket is drained."""
        while self._packets in wait([self._packets, self._stop]):
            with contextlib.suppress(OSError):  # The device has gone down with the lab.
                self._add(self._packets.recv(FRAME_BYTES))

    def _add(self, frame: bytes) -> None:
        self.total_bytes += len(frame)
        packet = frame[_ETHERNET_HEADER_BYTES:]
        if frame[12:14] != _IPV4 or packet[9] != socket.IPPROTO_TCP:
            self.other_frames.append(frame)
            return
        segment = packet[4 * (packet[0] & 15) :]
        source_port, destination_port, sequence, _, header, flags = struct.unpack_from("!HHIIBB", segment)
        ends = (socket.inet_ntoa(packet[12:16]), source_port), (socket.inet_ntoa(packet[16:20]), destination_port)
        payload, opens = segment[4 * (header >> 4) :], flags & _SYN
        if not (payload or opens):
            return
        sequence += 1 if opens else 0
        stream = self._current.get(ends)
        if stream is None or (opens and stream.first_sequence != sequence):
            stream = self._current[ends] = TcpStream(*ends, sequence)
            self.streams.append(stream)
        stream.add(sequence, payload)


def open_packet_socket(device: str) -> socket.socket:
    """Return a socket that receives a copy of each frame on a device of this network namespace."""
    packets = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    try:
        packets.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, BUFFER_BYTES)
    except PermissionError:
        packets.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER_BYTES)
    packets.bind((device, _ETH_P_ALL))
    return packets
