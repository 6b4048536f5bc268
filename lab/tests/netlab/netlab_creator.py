"""A script that creates a lab with relays and programs, then waits to be killed, raises or exits."""

from __future__ import annotations

import os
import sys
import time

from trainingkit_lab.netlab import Lab, LabSpec


def main(how: str) -> None:
    """Create a lab with processes on each host, print "up", and continue as `how` specifies.

    Args:
        how: "end" returns, "raise" raises an error, and "wait" sleeps until killed. "fork" is like "wait", but first
            forks a child that inherits all open file descriptors.
    """
    with Lab(LabSpec(hosts=3, islands=(2, 1), link="100mbit", between="50mbit", delay_s=0.001)) as lab:
        for host in lab.hosts:
            lab.run(host, ["sh", "-c", "setsid sleep 300 & sleep 300"])
        if how == "fork" and os.fork() == 0:
            sys.stdin.read()
            os._exit(0)
        sys.stdout.write("up\n")
        sys.stdout.flush()
        if how == "raise":
            raise ValueError("a bug in the bench")
        while how in ("wait", "fork"):
            time.sleep(60)


if __name__ == "__main__":
    main(sys.argv[1])
