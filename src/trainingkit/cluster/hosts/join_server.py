"""Answer `trainingkit join` while an elastic run is training. Every host does this, so any living one will do."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import Any

from trainingkit.cluster.hosts.address import Address
from trainingkit.cluster.hosts.channel import encode
from trainingkit.core.version import __version__

POLL_S = 0.2
ANSWER_S = 10.0


class JoinServer:
    """Sends the current offer to each host that connects, from a background thread.

    Args:
        address: Where to listen. If the port is in use, a free one is taken.
        offer: Returns the offer, or None while there are no members to join yet.
        on_offer: Called with the IP address of each host that has been sent the offer.
    """

    def __init__(self, address: Address, offer: Callable[[], Any], on_offer: Callable[[str], None]) -> None:
        family = socket.AF_INET6 if ":" in address.host else socket.AF_INET
        try:
            self._listener = socket.create_server(address, family=family)
        except OSError:
            self._listener = socket.create_server((address.host, 0), family=family)
        self._listener.settimeout(POLL_S)
        self.address = Address(*self._listener.getsockname()[:2])
        self._offer = offer
        self._on_offer = on_offer
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._accept, name="trainingkit-join-server", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop listening."""
        self._closing.set()
        self._thread.join()
        self._listener.close()

    def _accept(self) -> None:
        while not self._closing.is_set():
            with contextlib.suppress(OSError):
                connection, peer = self._listener.accept()
                threading.Thread(target=self._answer, args=(connection, peer[0]), daemon=True).start()

    def _answer(self, connection: socket.socket, peer: str) -> None:
        with connection, contextlib.suppress(OSError):
            while (offer := self._offer()) is None:
                if self._closing.wait(POLL_S):
                    return
            connection.settimeout(ANSWER_S)
            connection.sendall(encode("offer", [socket.gethostname(), __version__, offer]))
            if connection.recv(4096):  # closing with the unread hello would reset the connection
                self._on_offer(peer)
