"""Run a tool in a network lab, whose hosts have separate disks and no route out."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Self

import tool_environments as environments
from tool_environments import CACHE, Environment
from tool_projects import ACCUMULATION, Tool

from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.process import HostProcess

HERE = Path(__file__).resolve().parent
MODELS = CACHE / "models"
LINK = "20mbit"
ROUND_TRIP_S = 0.06
DEADLINE_S = float(os.environ.get("TOOLS_DEADLINE_S", "900"))
POLL_S = 0.5
VARIABLES = {
    "LANG": "C.UTF-8",
    "COLUMNS": "200",
    "PYTHONUNBUFFERED": "1",
    "OMP_NUM_THREADS": "1",
    "TOKENIZERS_PARALLELISM": "false",
    "MPLCONFIGDIR": str(CACHE / "matplotlib"),
    "DISABLE_VERSION_CHECK": "1",  # LLaMA-Factory rejects every version of datasets that runs on this Python.
    # No tool waits for a server that it cannot reach.
    "HF_HUB_OFFLINE": "1",
    "USE_HF": "1",
    "DO_NOT_TRACK": "1",
    "AXOLOTL_DO_NOT_TRACK": "1",
    "WANDB_MODE": "disabled",
    "YOLO_OFFLINE": "1",
    "YOLO_AUTOINSTALL": "0",
}


class JobFailed(Exception):
    """A job has not done what the check expects."""


def variables_of(environment: Environment) -> dict[str, str]:
    return VARIABLES | {"PATH": f"{environment.programs}:/usr/sbin:/usr/bin:/bin"}


def run_model_script(environment: Environment, action: str, requests: Sequence[str] = ()) -> None:
    environment.build()
    command = [str(environment.programs / "python"), str(HERE / "tool_models.py"), action, str(MODELS), *requests]
    variables = variables_of(environment) | {"HOME": str(CACHE / "home")}
    log = CACHE / f"{action}.log"
    with Lab(LabSpec(hosts=1)) as lab, open(log, "w") as output:
        if lab.run(0, command, env=variables, stdout=output, stderr=subprocess.STDOUT).wait():
            raise JobFailed(f"The models' script has failed. See {log}.")


def create_models() -> None:
    """Create the models with the oldest libraries, whose files all others can read."""
    stamp = MODELS / "created.txt"
    digest = digest_files([HERE / "tool_models.py", HERE / "tool_data.py"])
    if not stamp.exists() or stamp.read_text() != digest:
        run_model_script(environments.KOHYA, "create")
        stamp.write_text(digest)


def digest_files(paths: Sequence[Path]) -> str:
    return hashlib.sha256(b"".join(path.read_bytes() for path in paths if path.is_file())).hexdigest()


class Job:
    """A tool's project on the first of two hosts. The second is behind NAT, and has only the packages.

    Args:
        processes: The number of processes that the tool sees, which share a step's micro-batches.
    """

    def __init__(self, tool: Tool, name: str, *, processes: int) -> None:
        self.tool = tool
        self.folder = CACHE / "jobs" / tool.name / name
        self._disks = self.folder / "disks"
        self._work = self._disks / "h0/work"
        self._padding = self.folder / "padding.txt"
        self._processes: dict[int, HostProcess] = {}
        self._process_count = processes

    def __enter__(self) -> Self:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.write_project(self._work)
        self.pad(0.0)
        self._lab = Lab(LabSpec(hosts=2, link=LINK, delay_s=ROUND_TRIP_S / 2, nat=(1,), disks=self._disks))
        for host in self._lab.hosts:
            self._prepare_home(self._lab.disk(host).home)
        self._began_s = time.monotonic()
        return self

    def __exit__(self, *_: object) -> None:
        self._lab.close()

    def write_project(self, work: Path) -> None:
        work.mkdir(parents=True)
        if self.tool.model:
            shutil.copytree(MODELS / self.tool.model, work / "model")
        self.tool.write_project(work, ACCUMULATION // self._process_count)

    @staticmethod
    def _prepare_home(home: Path) -> None:
        (home / ".cache/trainingkit").mkdir(parents=True)
        for name in ("kernels", "tuning"):  # Otherwise each job would compile and time the kernels again.
            (CACHE / name).mkdir(exist_ok=True)
            (home / ".cache/trainingkit" / name).symlink_to(CACHE / name)
        font = home / ".config/Ultralytics/Arial.ttf"  # Ultralytics would download it.
        font.parent.mkdir(parents=True)
        font.touch()

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._began_s

    def pad(self, seconds: float) -> None:
        """Set the time of a Trainer's sample, or of another loop's pass."""
        staged = self._padding.with_suffix(".new")
        staged.write_text(str(seconds))
        staged.replace(self._padding)

    def start(self, host: int, command: str, **variables: str) -> None:
        program, *arguments = shlex.split(command)
        environment = self.tool.environment
        variables |= variables_of(environment)
        variables["TOOLS_PADDING"] = str(self._padding)
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [str(HERE / "padding"), os.environ.get("PYTHONPATH")]))
        argv = [str(environment.programs / program), *arguments]
        with open(self._log(host), "a") as log:
            self._processes[host] = self._lab.run(host, argv, env=variables, stdout=log, stderr=subprocess.STDOUT)

    def join(self, options: str = "") -> None:
        invite = self.wait_until(lambda: re.search(r"(tk1://\S+)\s", self.read_log(0)), "an invitation")[1]
        self.start(1, f"trainingkit join {invite} --allow-code {options}")

    def kill_joiner(self) -> None:
        self._lab.signal_host(1, signal.SIGKILL)
        self._processes.pop(1).wait()

    def wait_until(self, condition: Callable[[], Any], subject: str) -> Any:
        """Return the condition's value once it is true."""
        while True:
            has_ended = any(process.poll() is not None for process in self._processes.values())
            if value := condition():
                return value
            if has_ended or self.elapsed_s > DEADLINE_S:
                raise JobFailed(f"The job has ended or timed out without {subject}")
            time.sleep(POLL_S)

    def wait(self, *, until_failure: bool = False) -> list[int | None]:
        """Return the exit codes of the hosts. With `until_failure`, those of hosts that still run are None."""
        while None in (codes := [process.poll() for process in self._processes.values()]):
            if until_failure and any(codes):
                break
            if self.elapsed_s > DEADLINE_S:
                raise JobFailed(f"The job has timed out with the exit codes {codes}")
            time.sleep(POLL_S)
        return codes

    def finish(self) -> Path:
        """Wait until all hosts have succeeded, and return the first host's trained weights."""
        codes = self.wait(until_failure=True)  # A joiner would keep trying to reach a failed first host.
        if any(codes):
            raise JobFailed(f"The hosts have exited with {codes}")
        return self.find_output()

    def find_output(self) -> Path:
        output = min(self._work.glob(self.tool.output), default=None)
        if output is None:
            raise JobFailed(f"The first host has no {self.tool.output}")
        return output

    def read_log(self, host: int) -> str:
        return self._log(host).read_text(errors="replace")

    def read_steps(self, host: int) -> list[dict[str, Any]]:
        """Return the records of the steps that this host's workers have completed, in the order of time."""
        steps = []
        for path in (self._disks / f"h{host}").rglob("metrics/rank-*.jsonl"):
            *lines, _unfinished = path.read_text().split("\n")
            writer = ""  # A run folder also has copies of the other hosts' records.
            for record in map(json.loads, lines):
                if record["kind"] == "start":
                    writer = record["host"]
                elif record["kind"] == "step" and record.get("committed", True) and writer == f"h{host}":
                    steps.append(record)
        return sorted(steps, key=lambda step: step["time_s"])

    def _log(self, host: int) -> Path:
        return self.folder / f"host-{host}.log"
