"""One installation of the wheel for all acceptance tests."""

import os
import shutil
import subprocess
import sys

import pytest

from support.linked_packages import link_pytorch
from support.wheel_commands import DEADLINE_S


@pytest.fixture(scope="session")
def wheel_bin(tmp_path_factory, pytestconfig):
    """Build the wheel and install it in a new environment with its runtime dependencies only. Yield `bin/`."""
    folder, root = tmp_path_factory.mktemp("wheel"), pytestconfig.rootpath
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "XDG_CACHE"))}

    def run(*command):
        subprocess.run(command, cwd=folder, env=environment, check=True, stdout=subprocess.DEVNULL)

    run(sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", folder, root)
    run(sys.executable, "-m", "venv", "venv")
    link_pytorch(folder / "venv")  # pip still checks its version against the wheel's requirement and the pins.
    run("venv/bin/pip", "install", "-qq", "--no-compile", "-c", root / "constraints.txt", *folder.glob("*.whl"))
    yield folder / "venv/bin"
    shutil.rmtree(folder / "venv")


@pytest.fixture
def start_installed(wheel_bin, tmp_path):
    """Yield a function that starts a command in a host's folder, and returns the process and its log."""
    processes = []

    def start_command(host, program, *words, offline=True):
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        environment |= {
            "XDG_CACHE_HOME": str(host / "cache"),
            "HF_HUB_OFFLINE": str(int(offline)),
            "OMP_NUM_THREADS": "1",
        }
        log = tmp_path / f"{len(processes)}.log"
        with open(log, "wb") as output:
            command = [wheel_bin / program, *words]
            processes.append(subprocess.Popen(command, cwd=host, env=environment, stdout=output, stderr=output))
        return processes[-1], log

    yield start_command
    for process in processes:
        process.terminate()
        process.wait(DEADLINE_S)
