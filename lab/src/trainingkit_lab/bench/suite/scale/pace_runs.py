"""Run one row of `pace_jobs` with the commands that a user would type, and time the whole job.

The clock starts when the hosts that are present have built their models, and stops when the first host's command exits.
Each host starts with empty caches. Numba compiles its kernels, and stands in for the Triton of a GPU host.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from trainingkit.codec.precompile import NO_PRECOMPILE_VARIABLE
from trainingkit.core import toml
from trainingkit.core.records import EvalRecord, StartRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.status import read_status
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit_lab.bench.launcher import DIRECT, RECIPE, RELAY, RUN_FOLDER, TRAININGKIT, Hang
from trainingkit_lab.bench.suite.scale import stand_in
from trainingkit_lab.bench.suite.scale.job import HOME_UP_BPS
from trainingkit_lab.bench.suite.scale.pace_jobs import (
    BATCH,
    EVALUATE_EVERY,
    EVALUATIONS_FILE,
    FOLDER_VARIABLE,
    HELD_OUT,
    LAUNCH,
    PASSES_FILE,
    ROW_VARIABLE,
    START_FILE,
    STEPS_VARIABLE,
    TRAINER,
    Row,
)
from trainingkit_lab.bench.suite.scale.runs import Machines, ObservedRun, read_cpu_ticks
from trainingkit_lab.netlab import Lab
from trainingkit_lab.netlab.network import burst_bytes
from trainingkit_lab.netlab.spec import DEVICE

LATE_PASSES = 3
"""A late host's command starts after this many passes of the first host."""
MIN_PAUSE_S = 2.0
MAX_SLOWDOWN = 4
"""A run fails if it takes this many times as long as one host's steps, beyond the time limit."""
MIN_BURST_BYTES = 3200
QUEUE_BYTES = 70_000
PRINTED = re.compile(r"speed: ([\d.]+) times")
ADVISED = re.compile(r"about ([\d.]+) times")
ADVISED_WITH_LOGS = re.compile(r"in every step is only ([\d.]+) times")
SCRIPT = "train.py"
SCRIPTS = {
    LAUNCH: f"""import torch.distributed as dist
from {stand_in.__name__} import train_with_ddp

dist.init_process_group("gloo")
train_with_ddp()
""",
    TRAINER: f"""from transformers import Trainer, TrainingArguments
from {stand_in.__name__} import build_data, build_model, trainer_arguments

model = build_model()
train, held_out = build_data()
trainer = Trainer(model, TrainingArguments("out", **trainer_arguments()), train_dataset=train, eval_dataset=held_out)
trainer.train()
trainer.save_model()
""",
}


@contextlib.contextmanager
def open_row(row: Row, machines: Machines, recipe: Sequence[str] = ()) -> Iterator[PaceRun]:
    """Yield a run on new emulated hosts, none of which has started."""
    folder = (machines.folder / row.name).absolute()
    folder.mkdir()
    with Lab(dataclasses.replace(row.lab_spec(), disks=folder / "disks")) as lab:
        yield PaceRun(lab, folder, row, machines, recipe)


class PaceRun(ObservedRun):
    """The run of one row.

    Args:
        recipe: Arguments of `train` that replace the stand-in. The hosts are then forks of the preloaded process.
    """

    def __init__(self, lab: Lab, folder: Path, row: Row, machines: Machines, recipe: Sequence[str]) -> None:
        env = {**machines.env, ROW_VARIABLE: row.name, FOLDER_VARIABLE: str(folder), "HF_HUB_OFFLINE": "1"}
        env[STEPS_VARIABLE] = str(row.steps)
        self._is_cold = row.setup.is_cold and not recipe  # A fork already has its kernels.
        if self._is_cold:
            env.pop(NO_PRECOMPILE_VARIABLE, None)
        super().__init__(lab, folder, row.setup.route, env)
        self.alive = {0}
        self._row = row
        self._recipe = recipe
        self._wrap = machines.fork if recipe or row.setup.is_steady else list
        self._machines = machines

    def start(self, host: int, argv: Sequence[str], *, invited: bool = False, stdin: int | None = None) -> None:
        """Start a command on a host, which in a cold run cannot use this machine's compiled kernels."""
        if self._is_cold:
            argv = ["env", f"NUMBA_CACHE_DIR={self._kernel_cache(host)}", *argv]
        super().start(host, argv, invited=invited, stdin=stdin)

    def measure(self, starting: contextlib.AbstractContextManager[Any]) -> dict[str, Any]:
        """Return the measurements, or the reason for a failure.

        Args:
            starting: A lock that is held until the hosts train and have compiled, because two starts would compete
                for the CPU.
        """
        row = self._row
        limit_s = self._machines.limit_s + MAX_SLOWDOWN * row.steps * row.job.step_s * row.setup.batch / BATCH
        try:
            with starting:
                advised = ask_for_advice(Row(row.name, row.steps, is_dilated=False)) if row.hosts > 1 else None
                began_s = self._start_hosts()
                ticks = read_cpu_ticks()
                self.until(self._has_compiled, "compiled kernels", deadline_s=limit_s)
            self.until(lambda: self.processes[0].poll() == 0, "end of the job", deadline_s=limit_s)
        except Hang as error:
            return {"failure": str(error)}
        ended_s = time.monotonic()
        busy, total = (after - before for before, after in zip(ticks, read_cpu_ticks(), strict=True))
        passes = self._read_passes()
        gaps = [after[0] - sum(before) for before, after in itertools.pairwise(passes)]
        output = " ".join(self.output(0).split())
        level, members = self._read_state()
        return {
            "job_s": ended_s - began_s,
            "printed": next(map(float, reversed(PRINTED.findall(output))), None),
            "advised": advised,
            "level": level,
            "stayed_out": row.hosts > 1 and members <= row.workers(0),
            "start_s": passes[0][0] - began_s,
            "waits_s": sum(gap for gap in gaps if gap < MIN_PAUSE_S),
            "pauses_s": sum(gap for gap in gaps if gap >= MIN_PAUSE_S),
            "end_s": ended_s - sum(passes[-1]),
            "sent_bytes": round(self.lab.counters(0).sent_bytes * row.job.shrink),
            "is_cold": self._is_cold,
            "own_work_s": row.own_work_s,
            "longest_pause_s": find_longest_pause(passes, self._read_passes(EVALUATIONS_FILE)),
            "cpu": busy / max(1, total),
        }

    def read_final_loss(self) -> float:
        """Return the last validation loss of a finished job."""
        return self._of_kind(EvalRecord)[-1].metrics["loss"]

    def _kernel_cache(self, host: int) -> Path:
        return self.lab.disk(host).home / ".cache" / "numba"

    def _has_compiled(self) -> bool:
        """Return whether no host is compiling kernels any more."""
        if not self._is_cold or self._row.hosts == 1 or self.processes[0].poll() is not None:
            return True
        compiling = [host for host in self.alive if not any(self._kernel_cache(host).glob("*.done"))]
        return all(self.processes[host].poll() is not None for host in compiling)

    def _shrink_bursts(self) -> None:
        """Scale the bytes that an uplink lets pass at once. Whole messages would otherwise take no time."""
        for host in range(self._row.hosts):
            rate_bps = self.lab.spec.upload_bps[host]
            assert rate_bps is not None
            self._shape_upload(host, rate_bps)

    def _shape_upload(self, host: int, rate_bps: int) -> None:
        usual_bps = self.lab.spec.upload_bps[host]
        assert usual_bps is not None
        burst = burst_bytes(usual_bps)
        scaled = max(MIN_BURST_BYTES, round(burst / self._row.job.shrink))
        limits = f"burst {scaled} limit {max(QUEUE_BYTES, rate_bps // 80)}"  # At least 100 ms.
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
            words = ["train", *(self._recipe or [name]), "--set", f"run.folder={RUN_FOLDER}"]
            words += ["--set", f"sync.bucket_mb={_choose_bucket_mb(row)}"]
        command = self._wrap([*TRAININGKIT, *words, "--workers", str(row.workers(0))])
        script = ["--", name] if row.entry == LAUNCH else []
        if row.hosts == 1:
            self.start(0, [*command, *script])
        elif row.setup.route == RELAY:
            self._start_hub([*TRAININGKIT, "relay"])
            self.start(0, [*command, "--invite", *script], invited=True)
        else:
            self._start_hub([*command, "--invite"], script)

    def _start_hosts(self) -> float:
        """Start all commands, wait for the first steps, and return the time at which the job began."""
        row = self._row
        limit_s = self._machines.limit_s
        if row.job.shrink > 1:
            self._shrink_bursts()
        self._start_first_host()
        if not row.setup.is_late:
            self._start_joiners()
        built = [self._folder / self.lab.name(host) for host in self.alive]
        self.until(lambda: all(path.exists() for path in built), "model on all hosts", deadline_s=limit_s)
        (self._folder / START_FILE).touch()
        began_s = time.monotonic()
        self.until(lambda: len(self._read_passes()) > LATE_PASSES, "first steps", deadline_s=limit_s)
        if row.setup.is_late:
            self._start_joiners()
        return began_s

    def _start_joiners(self) -> None:
        for host in range(1, self._row.hosts):
            workers = str(self._row.workers(host))
            self.start(host, self._wrap([*TRAININGKIT, "join", "--allow-code", "--workers", workers]), invited=True)
            self.alive.add(host)

    def _read_passes(self, name: str = PASSES_FILE) -> list[list[float]]:
        """Return the start and the duration of each of the first worker's passes, by default those of training."""
        path = self._folder / name
        lines = path.read_text(encoding="ascii").splitlines() if path.exists() else []
        return [list(map(float, line.split())) for line in lines]

    def _read_state(self) -> tuple[str, int]:
        """Return the last level, and the number of workers that trained at the end."""
        row = self._row
        if row.entry == LAUNCH:
            jobs = (RunFolder(path.parent) for path in self.lab.disk(0).work.glob("runs/*/job.json"))
            level = "".join(read_status(job).uses.get("codec", "") for job in jobs)
            return level, sum(map(row.workers, range(row.hosts)))
        members = self._of_kind(StartRecord)[-1].world_size
        return str(self.level) if members > 1 else "none", members


def find_longest_pause(passes: Sequence[Sequence[float]], evaluations: Sequence[Sequence[float]]) -> float:
    """Return the longest gap between training passes that holds no evaluation, such as a join or a change of level."""
    longest_s = 0.0
    for (start_s, seconds), (next_s, _) in itertools.pairwise(passes):
        if not any(start_s < evaluation_s < next_s for evaluation_s, _ in evaluations):
            longest_s = max(longest_s, next_s - start_s - seconds)
    return longest_s


def ask_for_advice(row: Row) -> float | None:
    """Return the gain that `trainingkit advise` predicts for the job at full size, or None if it predicts none."""
    step_s = row.job.step_s * row.setup.batch / BATCH
    times = [f"{step_s * slowdown / row.workers(host)}s" for host, slowdown in enumerate(row.setup.slowdowns)]
    command = [*TRAININGKIT, "advise", "--params", str(row.job.parameters), "--step-alone", *times]
    command += ["--link", f"{HOME_UP_BPS:.0f}bit", "--ping", f"{row.setup.round_trip_s}s", "--steps", str(row.steps)]
    if row.job.is_lora:
        command.append("--lora")
    if row.setup.route in (DIRECT, RELAY):
        command += ["--network", row.setup.route]
    answer = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    gain = ADVISED.search(answer.partition("\n")[0])
    if row.entry == LAUNCH and row.setup.log_every == 1:
        gain = ADVISED_WITH_LOGS.search(answer) or gain
    return float(gain[1]) if gain else None


def _choose_bucket_mb(row: Row) -> float:
    """Return the size of the stand-in's buckets, which usually shrink with it."""
    bucket_mb = bucket_size_mb(row.job.parameters)
    if row.setup.route == RELAY and row.hosts > 2:
        # Every host owns a shard of each bucket, which is padded to whole chunks. In shrunken buckets, that padding
        # would add a third to the bytes of eight hosts, against 2% at full size.
        return bucket_mb
    return 0.999 * bucket_mb / row.job.shrink  # Rounding must not merge buckets.


def _format_recipe(row: Row) -> str:
    recipe = {
        "run": {"steps": row.steps, "device": "cpu", "tune": False},
        "model": {"kind": "python", "ref": f"{stand_in.__name__}:build_model"},
        "data": {"kind": "python", "ref": f"{stand_in.__name__}:build_data"},
        "batch": {"global": row.setup.batch},
        "optimizer": {"kind": "adamw", "lr": stand_in.LEARNING_RATE},
        "eval": {"every": EVALUATE_EVERY, "samples": HELD_OUT},
        "snapshot": {"every": EVALUATE_EVERY, "keep_best": True},
    }
    if row.setup.is_steady:
        recipe["eval"] = {"every": 0, "first_step": "off"}
        recipe["snapshot"] = {"every": 0}
    if row.setup.is_sharded:
        recipe["parallel"] = {"shard": row.workers(0)}
    return toml.dump(recipe)
