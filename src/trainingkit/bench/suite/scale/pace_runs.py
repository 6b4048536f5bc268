"""Run one row of `pace_jobs` with the commands that a user would type, and time its steady steps."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from trainingkit.bench.launcher import RECIPE, RELAY, RUN_FOLDER, TRAININGKIT, Hang
from trainingkit.bench.suite.scale import stand_in
from trainingkit.bench.suite.scale.pace_jobs import (
    FOLDER_VARIABLE,
    LAUNCH,
    ROW_VARIABLE,
    START_FILE,
    STEPS_FILE,
    TRAINER,
    Row,
)
from trainingkit.bench.suite.scale.runs import Machines, ObservedRun, read_cpu_ticks
from trainingkit.core import toml
from trainingkit.core.records import StartRecord, StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.workers.job_reports import JobStatus
from trainingkit.netlab import Lab
from trainingkit.netlab.network import ETHERNET_FRAME_BYTES, HOST_FRAMES, burst_bytes
from trainingkit.netlab.spec import DEVICE
from trainingkit.sync.footprint import bucket_size_mb

WARMUP_STEPS = 3
"""The steps that are not timed after a start, or after a change of the level or the members."""
SETTLING_STEPS = 14
TIMED_STEPS, TIMED_STEPS_ALONE, TIMED_S = 12, 3, 6.0
PRINTED = re.compile(r"speed: ([\d.]+) times")
FORECAST = re.compile(r"([\d.]+) (?:times the speed of the fastest host|per step\))")
SCRIPT = "train.py"
SCRIPTS = {
    LAUNCH: f"""import torch.distributed as dist
from {stand_in.__name__} import train_with_ddp

dist.init_process_group("gloo")
train_with_ddp()
""",
    TRAINER: f"""from transformers import Trainer, TrainingArguments
from {stand_in.__name__} import build_data, build_model, trainer_arguments

Trainer(build_model(), TrainingArguments("out", **trainer_arguments()), train_dataset=build_data()[0]).train()
""",
}


@contextlib.contextmanager
def open_row(row: Row, machines: Machines) -> Iterator[PaceRun]:
    """Yield a run on new emulated hosts, none of which has started."""
    folder = (machines.folder / row.name).absolute()
    folder.mkdir()
    with Lab(dataclasses.replace(row.lab_spec(), disks=folder / "disks")) as lab:
        yield PaceRun(lab, folder, row, machines)


class PaceRun(ObservedRun):
    """The run of one row."""

    def __init__(self, lab: Lab, folder: Path, row: Row, machines: Machines) -> None:
        env = {**machines.env, ROW_VARIABLE: row.name, FOLDER_VARIABLE: str(folder), "HF_HUB_OFFLINE": "1"}
        super().__init__(lab, folder, row.setup.route, env)
        self.alive = {0}
        self._row = row
        self._machines = machines

    def measure(self) -> dict[str, Any]:
        """Return the measurements in the job's own seconds, or the reason for a failure."""
        try:
            if self._row.job.shrink > 1:
                self._shrink_bursts()
            self._start_first_host()
            before_join = self._add_joiners()
            steady, cpu = self._time_steady_steps()
        except Hang as error:
            return {"failure": str(error)}
        dilation = self._row.job.dilation
        output = " ".join(self.output(0).split())
        level, members = self._read_state()
        since_join = self._step_times()[before_join - 1 :] if before_join else []
        return {
            "step_s": (steady[-1] - steady[0]) / (len(steady) - 1) / dilation,
            "printed": next(map(float, reversed(PRINTED.findall(output))), None),
            "forecast": next(map(float, reversed(FORECAST.findall(output))), None),
            "level": level,
            "stayed_out": members < self._row.hosts,
            "cpu": cpu,
            "since_join_s": [round((time_s - since_join[0]) / dilation, 3) for time_s in since_join],
        }

    def _shrink_bursts(self) -> None:
        """Scale the bytes that an uplink lets pass at once. Whole messages would otherwise take no time."""
        for host in range(self._row.hosts):
            rate_bps = self.lab.spec.upload_bps[host]
            assert rate_bps is not None
            burst = burst_bytes(rate_bps)
            limits = f"burst {burst / self._row.job.shrink:.0f} limit {HOST_FRAMES * ETHERNET_FRAME_BYTES}"
            command = f"tc qdisc change dev {DEVICE} handle {burst // 1000:x}: tbf rate {rate_bps}bit {limits}"
            if self.lab.run(host, command.split()).wait():
                raise Hang(f"`{command}` failed")

    def _start_first_host(self) -> None:
        row = self._row
        name = SCRIPT if row.entry in SCRIPTS else RECIPE
        (self.lab.disk(0).work / name).write_text(SCRIPTS.get(row.entry) or _format_recipe(row), encoding="utf-8")
        if row.entry == LAUNCH:
            words = ["launch", "--hosts", str(row.hosts)] if row.hosts > 1 else ["launch", "--standalone"]
        else:
            bucket_mb = 0.999 * bucket_size_mb(row.job.parameters) / row.job.shrink  # Rounding must not merge buckets.
            words = ["train", name, "--set", f"run.folder={RUN_FOLDER}", "--set", f"sync.bucket_mb={bucket_mb}"]
        command = self._machines.fork([*TRAININGKIT, *words])
        script = ["--", name] if row.entry == LAUNCH else []
        if row.hosts == 1 and row.entry == LAUNCH:
            self.start(0, [*command, *script])
        elif row.setup.route == RELAY:
            self._start_hub([*TRAININGKIT, "relay"])
            self.start(0, [*command, "--invite", *script], invited=True)
        else:
            self._start_hub([*command, "--invite"], script)

    def _add_joiners(self) -> int:
        """Start the other hosts, and wait until each trains or stays out. Return the steps taken before they start."""
        joiners = range(1, self._row.hosts)
        limit_s = self._machines.limit_s
        if self._row.setup.is_late:
            (self._folder / START_FILE).touch()
            self.until(lambda: len(self._step_times()) > WARMUP_STEPS, "first steps", deadline_s=limit_s)
        steps = len(self._step_times())
        for host in joiners:
            self.start(host, self._machines.fork([*TRAININGKIT, "join", "--allow-code"]), invited=True)
            self.alive.add(host)

        def is_ready(host: int) -> bool:
            return (self._folder / self.lab.name(host)).exists() or self._has_joined(host)

        self.until(lambda: all(map(is_ready, joiners)), "model on all hosts", deadline_s=limit_s)
        (self._folder / START_FILE).touch()
        if self._row.entry != LAUNCH:
            self.until(lambda: all(map(self._has_joined, joiners)), "join of all hosts", deadline_s=limit_s)
        return steps

    def _time_steady_steps(self) -> tuple[list[float], float]:
        """Return the ends of steps with a constant level and constant members, and the CPU's load meanwhile."""
        is_alone = self._row.hosts == 1
        first = len(self._step_times()) + (WARMUP_STEPS if is_alone else SETTLING_STEPS)
        state = self._read_state()
        ticks = read_cpu_ticks()

        def find_window() -> list[float]:
            nonlocal first, state, ticks
            times = self._step_times()
            if (latest := self._read_state()) != state:
                state = latest
                first = max(first, len(times) + WARMUP_STEPS)
            if len(times) < first:
                ticks = read_cpu_ticks()
                return []
            # These levels send in only some steps, so the window must hold whole periods.
            period = math.prod(map(int, re.findall(r"(?:every|hidden)\((\d+)", state[0])))
            count = (len(times) - first) // period * period
            window = times[first - 1 : first + count]
            has_enough = count >= (TIMED_STEPS_ALONE if is_alone else TIMED_STEPS)
            return window if has_enough and window[-1] - window[0] >= TIMED_S else []

        window = self.until(find_window, "steady steps", deadline_s=self._machines.limit_s)
        busy, total = (after - before for before, after in zip(ticks, read_cpu_ticks(), strict=True))
        return window, busy / max(1, total)

    def _step_times(self) -> list[float]:
        path = self._folder / STEPS_FILE
        if path.exists():
            return list(map(float, path.read_text(encoding="ascii").split()))
        return [step.time_s for step in self._of_kind(StepRecord) if step.committed]

    def _read_state(self) -> tuple[str, int]:
        """Return the level and the number of hosts that train."""
        if self._row.entry == LAUNCH:
            statuses = (JobStatus.read(RunFolder(path)) for path in self.lab.disk(0).work.glob("runs/*"))
            return "".join(status.summary.get("codec", "") for status in statuses if status), self._row.hosts
        starts = self._of_kind(StartRecord)
        members = starts[-1].world_size if starts else 1
        return str(self.level) if members > 1 else "none", members


def _format_recipe(row: Row) -> str:
    recipe = {
        "workers": 1,
        "run": {"steps": row.steps, "device": "cpu", "tune": False},
        "model": {"kind": "pretrained-python", "ref": f"{stand_in.__name__}:build_model"},
        "data": {"kind": "python", "ref": f"{stand_in.__name__}:build_data"},
        "batch": {"global": row.samples},
        "optimizer": {"kind": "adamw", "lr": stand_in.LEARNING_RATE},
    }
    return toml.dump(recipe)
