"""The rows of `bench scale --parts pace`: whole GPU jobs with default settings on home links.

A stand-in has fewer parameters than its job. The links and the buckets shrink by the same factor, so that a message
takes the same fraction of a step. TrainingKit's own work would shrink too, so each step is charged its cost at full
size. docs/benchmarks/scale.md gives the sources of the step times.
"""

from __future__ import annotations

import dataclasses
import math
import re
from dataclasses import dataclass
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.benchmark import require_choice
from trainingkit_lab.bench.launcher import DIRECT, HUB, RELAY, lab_spec
from trainingkit_lab.bench.suite.scale.job import FAST_BPS, HOME_DOWN_BPS, HOME_UP_BPS
from trainingkit_lab.netlab import LabSpec

RECIPE_ENTRY, TRAINER, LAUNCH = ENTRIES = ("recipe", "trainer", "launch")
WARM = "warm"
WHOLE = "whole"
BATCH = 16
EVALUATE_EVERY = 50
"""The steps between evaluations and between checkpoints, as in the recipe `finetune`."""
HELD_OUT = 64
ROW_VARIABLE = "TRAININGKIT_PACE_ROW"
STEPS_VARIABLE = "TRAININGKIT_PACE_STEPS"
FOLDER_VARIABLE = "TRAININGKIT_PACE_FOLDER"
START_FILE = "start"
PASSES_FILE = "passes"
EVALUATIONS_FILE = "evaluations"


@dataclass(frozen=True)
class GpuJob:
    """A job, and the size of its stand-in.

    Attributes:
        parameters, vectors, channels: The job's trainable elements, those in vectors, and its BatchNorm channels.
        step_s: The seconds that one GPU computes for `BATCH` samples.
        shape: The number, rows and columns of the stand-in's matrices.
        steps: The length of the job.
        same_alone: Another job that takes equally long on one host, and whose measurement this one shares.
    """

    title: str
    parameters: int
    step_s: float
    shape: tuple[int, int, int]
    steps: int = 200
    is_lora: bool = False
    same_alone: str = ""
    vectors: int = 0
    channels: int = 0

    @property
    def shrink(self) -> float:
        """The job's size divided by the stand-in's."""
        return self.parameters / math.prod(self.shape)


JOBS = {
    "qlora8b": GpuJob("8B QLoRA", 21_000_000, 1.7, (24, 8, 6144), is_lora=True),
    "rank16": GpuJob("8B QLoRA, rank 16", 42_000_000, 1.7, (24, 16, 4096), is_lora=True, same_alone="qlora8b"),
    "rank32": GpuJob("8B QLoRA, rank 32", 84_000_000, 1.7, (16, 32, 4096), is_lora=True, same_alone="qlora8b"),
    "fullsize": GpuJob("8B QLoRA at full size", 21_000_000, 1.7, (107, 32, 6144), is_lora=True),
    # A host that splits a frozen base has one worker, so its two GPUs count as one here.
    "split14b": GpuJob("14B LoRA, split over two GPUs", 32_000_000, 1.13, (24, 8, 6144), is_lora=True),
    "lora1b": GpuJob("1B LoRA", 6_300_000, 0.67, (12, 8, 8192), is_lora=True),
    "full500m": GpuJob("0.5B, all weights", 500_000_000, 5.0, (6, 1240, 1240), steps=100),
    "bert": GpuJob("BERT-base", 108_000_000, 0.125, (4, 1088, 1088), steps=1000, vectors=122_000),
    # The step times are an RTX 3090's, from kohya_ss issue 1730 and from timm's benchmarks.
    "sdxl": GpuJob("SDXL LoRA", 27_000_000, 1.2, (24, 8, 6144), is_lora=True),
    "resnet50": GpuJob("ResNet-50", 25_600_000, 0.42, (5, 800, 800), steps=500, channels=26_560),
    "nanogpt": GpuJob("nanoGPT", 124_000_000, 4.6, (2, 1240, 1240), steps=100),
}


@dataclass(frozen=True)
class Setup:
    """The hosts of a row, and the habits of its job.

    Attributes:
        slowdowns: Each host's time per sample, relative to the job's GPU.
        round_trip_s: Between any two machines. A message through a relay takes two such hops.
        is_late: Whether the second host starts after the first one has taken some steps.
        loss: The share of packets that are lost. Only a job at full size shows its cost, which does not scale.
        workers: The GPUs of the first host, and those of each other host.
        is_sharded: Whether each host shards the model over its GPUs.
        spread: The sigma of the samples' log-normal lengths, which load balancing cannot see.
        log_every: The steps between a script's log entries. For each, a DDP script reduces its loss.
        is_cold: Whether each host starts without compiled kernels, as after an installation.
        is_steady: Whether only steady steps are timed. The run then has no evaluations and snapshots.
        steps: The length of the job, if it differs from the job's own.
        dilation: The factor by which steps and transfers are slowed down, so that the CPU keeps up.
    """

    slowdowns: tuple[int, ...] = (1, 1)
    route: str = HUB
    round_trip_s: float = 0.06
    batch: int = BATCH
    is_late: bool = False
    loss: float = 0.0
    workers: tuple[int, int] = (1, 1)
    is_sharded: bool = False
    spread: float = 0.0
    log_every: int = 10
    is_cold: bool = True
    is_steady: bool = False
    steps: int | None = None
    dilation: int = 1


SETUPS: dict[str, tuple[str, dict[str, Any]]] = {
    "equal": ("two equal hosts", {}),
    "unequal": ("one host 3 times slower", {"slowdowns": (1, 3)}),
    "four": ("four hosts, 4 times the batch", {"slowdowns": (1, 1, 1, 1), "route": DIRECT, "batch": 4 * BATCH}),
    "2and1": ("2+1 GPUs", {"workers": (2, 1)}),
    "2and2": ("2+2 GPUs", {"workers": (2, 2)}),
    "sharded": ("2+2 GPUs, sharded in each host", {"workers": (2, 2), "is_sharded": True}),
    "relay": ("through a relay", {"route": RELAY}),
    "far": ("150 ms", {"round_trip_s": 0.15}),
    "overseas": ("200 ms", {"round_trip_s": 0.2}),
    "lossy": ("0.3% loss", {"loss": 0.003}),
    "late": ("a late join", {"is_late": True}),
    "varied": ("unequal lengths", {"spread": 0.6}),
    "logs": ("a log in every step", {"log_every": 1}),
    WARM: ("compiled kernels", {"is_cold": False}),
    WHOLE: ("400 steps", {"is_steady": False, "steps": 400}),
    "alone": ("one host", {"slowdowns": (1,), "route": HUB}),
}
"""The title of each variation, and the fields of `Setup` that it changes. A row may combine several with "+"."""
STEADY_SETUP = re.compile(r"(homes|relay)(\d+)")
"""Matches the setups of `many_hosts`, which end with the number of hosts. With "+whole", they are whole jobs."""
DILATED_HOSTS = 4
"""Larger runs through a relay are slowed down, by the square of their size in units of this many hosts."""
MAX_LINK_DILATION = 4
"""Links slow down by at most this factor, because timeouts and control messages do not scale.

Beyond it, the stand-in grows instead, so that its transfers still take as long.
"""
GOALS = {
    "qlora8b-recipe-equal": 1.75,
    "qlora8b-trainer-equal": 1.75,
    "qlora8b-recipe-varied+late": 1.55,
    "qlora8b-trainer-varied+logs": 1.55,
    "rank16-recipe-varied+late": 1.5,
    "rank16-recipe-varied+late+warm": 1.5,
    "rank32-trainer-varied+late+logs": 1.3,
    "qlora8b-recipe-unequal": 1.15,
    "qlora8b-recipe-2and1": 1.35,
    "qlora8b-recipe-2and2": 1.6,
    "split14b-recipe-equal": 1.6,
    "full500m-trainer-equal": 1.3,
    "nanogpt-launch-equal": 1.7,
    "lora1b-launch-overseas+logs": None,
}
"""The default rows, with the speedup that each should reach."""
GAIN_GOALS = {
    "qlora8b-recipe-equal": 1.75,
    "qlora8b-recipe-unequal": 1.2,
    "rank16-recipe-varied+late": 1.6,
    "split14b-recipe-equal": 1.6,
    "full500m-trainer-equal": 1.45,
    "nanogpt-launch-equal": 1.7,
    "qlora8b-recipe-homes4+whole": 3.2,
    "qlora8b-recipe-relay8+whole": 6.0,
}
"""The speedups to the same loss that these rows should reach."""


def _read_variation(name: str) -> tuple[str, tuple[str, dict[str, Any]]]:
    """Return a variation's name, and its entry in the form of `SETUPS`."""
    steady = STEADY_SETUP.fullmatch(name)
    if steady is None:
        name = require_choice(name, SETUPS, "--rows")
        return name, SETUPS[name]
    hosts = int(steady[2])
    fields = {"slowdowns": (1,) * hosts, "is_cold": False, "is_steady": True}
    if steady[1] == RELAY:
        fields |= {"route": RELAY, "dilation": math.ceil((hosts / DILATED_HOSTS) ** 2)}
    return name, (f"{hosts} hosts", fields)


class Row:
    """One run, whose name has the form JOB-ENTRY-SETUP. `steps` replaces the job's own length.

    Args:
        is_dilated: Whether to apply `Setup.dilation`.

    Raises:
        ConfigError: If the name describes no run.
    """

    def __init__(self, name: str, steps: int | None = None, *, is_dilated: bool = True) -> None:
        if name.count("-") != 2:
            raise ConfigError(
                "A row's name must have three parts.",
                field="--rows",
                found=name,
                next_step="Write JOB-ENTRY-SETUP, as in qlora8b-recipe-varied+late.",
            )
        job, entry, setups = name.split("-")
        self._job_name = require_choice(job, JOBS, "--rows")
        self.entry = require_choice(entry, ENTRIES, "--rows")
        variations = dict(map(_read_variation, setups.split("+")))
        self.name = f"{self._job_name}-{self.entry}-{'+'.join(variations)}"
        self.setup = Setup()
        for _, fields in variations.values():
            self.setup = dataclasses.replace(self.setup, **fields)
        if not is_dilated:
            self.setup = dataclasses.replace(self.setup, dilation=1)
        self.setup_title = ", ".join(title for title, _ in variations.values())
        usual = JOBS[self._job_name]
        count, rows, columns = usual.shape
        shape = count, rows * math.ceil(self.setup.dilation / MAX_LINK_DILATION), columns
        self.job = dataclasses.replace(usual, step_s=usual.step_s * self.setup.dilation, shape=shape)
        self.steps = steps or self.setup.steps or self.job.steps
        self.hosts = len(self.setup.slowdowns)
        if self.entry == LAUNCH and self.setup.is_late:
            raise ConfigError(
                "No host can join late under launch.", field="--rows", found=name, next_step="Remove 'late'."
            )
        if self.setup.is_sharded and (self.entry != RECIPE_ENTRY or self.setup.workers != (2, 2)):
            raise ConfigError(
                "Only a recipe on hosts with two GPUs can be sharded.",
                field="--rows",
                found=name,
                next_step=f"Write {self._job_name}-{RECIPE_ENTRY}-sharded.",
            )

    @property
    def is_on_many_homes(self) -> bool:
        """Whether this is one of the runs that vary the number of hosts."""
        return STEADY_SETUP.search(self.name) is not None

    @property
    def unsharded(self) -> str:
        """The name of the run on the same hosts in which every GPU holds the whole model."""
        return self.name.replace("sharded", "2and2")

    @property
    def baseline(self) -> str:
        """The name of the run on the first host alone. Lengths and logs do not change its time, so rows share it."""
        variations = ["alone"]
        if self.setup.batch != BATCH:
            variations.insert(0, "four")
        if self.workers(0) > 1:
            variations.insert(0, "sharded" if self.setup.is_sharded else "2and2")
        if self.setup.steps:
            variations.append(WHOLE)
        return f"{self.job.same_alone or self._job_name}-{self.entry}-{'+'.join(variations)}"

    @property
    def own_work_s(self) -> float:
        """The seconds that each step is charged for streaming the job's full size on a GPU."""
        from trainingkit.sync.auto.forecast import estimate_apply_s
        from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS

        if self.hosts == 1:
            return 0.0
        level = LOCAL_STEP_LEVELS[0]
        return self.setup.dilation * estimate_apply_s(level, self.job.parameters, on_gpu=True) / level.every

    def workers(self, host: int) -> int:
        """Return the number of a host's GPUs."""
        return self.setup.workers[min(host, 1)]

    def lab_spec(self) -> LabSpec:
        """Describe the homes, and a relay with a fast link if the row has one."""

        def rates(home_bps: float) -> tuple[str, ...]:
            full = [home_bps] * self.hosts + ([FAST_BPS] if self.setup.route == RELAY else [])
            return tuple(f"{rate_bps / self.job.shrink / self.setup.dilation:.0f}bit" for rate_bps in full)

        delay_s = min(self.setup.dilation, MAX_LINK_DILATION) * self.setup.round_trip_s / 2
        spec = lab_spec(self.setup.route, rates(HOME_DOWN_BPS), delay_s=delay_s)
        return dataclasses.replace(spec, uploads=rates(HOME_UP_BPS), loss=self.setup.loss)
