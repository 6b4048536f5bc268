"""The two sides of a TCP link test, as programs that run on the hosts of a lab.

serve IP SECONDS                                prints the port and the token, and serves until it is killed
download IP PORT TOKEN WARMUP_S SECONDS PINGS   prints the result of `measure_download` as JSON
"""

from __future__ import annotations

import json
import sys
import threading

from trainingkit.cluster.network import Address
from trainingkit.cluster.probe.tcp import LinkServer, measure_download
from trainingkit.core.logging import print_line


def main(role: str, ip: str, *arguments: str) -> None:
    """Run one side of a link test."""
    if role == "serve":
        server = LinkServer(ip, stream_s=float(arguments[0]))
        print_line(f"{server.address.port} {server.token}")
        threading.Event().wait()  # until it is killed
    port, token, warmup_s, seconds, pings = arguments
    print_line(json.dumps(measure_download(Address(ip, int(port)), token, float(warmup_s), float(seconds), int(pings))))


if __name__ == "__main__":
    main(*sys.argv[1:])
