"""Commands that are forked from a preloaded process behave like programs of their host."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.preload import preloaded

PRELOAD = "def preload(word):\n    import builtins\n    builtins.preloaded_word = word\n"
REPORT = """
import json, os, signal, socket, sys

socket.create_server((sys.argv[1], 0)).close()
disks = os.listdir("../..")
print(json.dumps([preloaded_word, socket.gethostname(), os.environ["OWN"], os.getcwd(), disks]), flush=True)
sys.exit(int(sys.argv[2])) if sys.argv[2:] else signal.pause()
"""


@pytest.mark.usefixtures("can_lab")
def test_forks_run_on_their_host_and_end_with_it_or_with_the_lab(tmp_path: Path) -> None:
    (tmp_path / "modules.py").write_text(PRELOAD)
    (tmp_path / "report.py").write_text(REPORT)
    env = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *filter(None, sys.path)])}
    with preloaded(tmp_path / "modules.py", ["ready"], env) as fork, Lab(LabSpec(3, disks=tmp_path / "disks")) as lab:
        processes, outputs = [], []
        for host, code in enumerate((["7"], [], [])):
            command = fork([sys.executable, "-m", "report", lab.address(host), *code])
            processes.append(lab.run(host, command, env={"OWN": f"own {host}"}, stdout=subprocess.PIPE))
            outputs.append(processes[host].stdout)
            expected = ["ready", f"h{host}", f"own {host}", str(lab.disk(host).work), [f"h{host}"]]
            assert json.loads(outputs[host].readline()) == expected
        assert processes[0].wait(60) == 7
        lab.signal_host(1, signal.SIGKILL)
        assert outputs[1].read() == b""  # The pipe ends only when no process holds it.
        assert processes[2].poll() is None
        lab.close()
        assert outputs[2].read() == b""
        for process in processes:
            process.close()
