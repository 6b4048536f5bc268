"""The process in which `trainingkit launch` runs one rank of a script: `python -m MODULE SCRIPT [ARGUMENTS]`."""

from __future__ import annotations

import runpy
import signal
import sys
from dataclasses import asdict
from pathlib import Path

from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.network import Address, connect_store
from trainingkit.cluster.rank import apply_host_slot, find_place
from trainingkit.cluster.worker_exit import die_with_parent
from trainingkit.core import exitcodes, outcome

STORE_TIMEOUT_S = 60.0
_STATUS = {exitcodes.DONE: "done", exitcodes.PREEMPTED: "preempted"}


def main(script: str, *arguments: str) -> None:
    """Run the script as `__main__`, and tell the launcher of an elastic job how it has ended."""
    elastic = Elastic.from_environment()
    die_with_parent(signal.SIGKILL if elastic else signal.SIGTERM)
    apply_host_slot()
    place = find_place()
    # Connecting opens the tunnel to the store, so that the script may also create a Gloo group by itself.
    address = Address(place.master_addr, place.master_port)
    store = None if elastic and elastic.join else connect_store(address, timeout_s=STORE_TIMEOUT_S)
    sys.argv = [script, *arguments]
    sys.path.insert(0, str(Path(script).resolve().parent))
    result = outcome.Outcome(place.rank, "done", exitcodes.DONE, 0)
    try:
        runpy.run_path(script, run_name="__main__")
    except SystemExit as request:
        code = request.code if isinstance(request.code, int) else int(request.code is not None)
        result = outcome.Outcome(place.rank, _STATUS.get(code, "failed"), code, 0, f"exit code {code}")
        raise
    except BaseException as error:
        result = outcome.failed(place.rank, 0, error)
        raise
    finally:
        del store
        if elastic is not None:
            elastic.report("outcome", asdict(result))


if __name__ == "__main__":
    main(*sys.argv[1:])
