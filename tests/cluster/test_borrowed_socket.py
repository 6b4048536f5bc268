"""Looking at a socket that another library owns does not change it."""

import os
import socket

from trainingkit.cluster.network import borrowed_socket


def test_a_default_timeout_does_not_make_the_socket_non_blocking() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        descriptor, before = listener.fileno(), socket.getdefaulttimeout()
        socket.setdefaulttimeout(5)
        try:
            with borrowed_socket(descriptor, os.fstat(descriptor).st_ino) as borrowed:
                assert (borrowed.family, borrowed.getsockname()) == (socket.AF_INET, listener.getsockname())
        finally:
            socket.setdefaulttimeout(before)
        assert os.get_blocking(descriptor)
