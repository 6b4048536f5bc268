"""The rows of `bench scale --parts pace`: typical GPU jobs with default settings on home links.

A stand-in has fewer parameters than its job. The links and the buckets shrink by the same factor, so that a message
takes the same fraction of a step. docs/benchmarks/scale.md gives the sources of the step times.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass

from trainingkit.bench.launcher import DIRECT, HUB, RELAY, lab_spec
from trainingkit.bench.suite.scale.job import FAST_BPS, HOME_DOWN_BPS, HOME_UP_BPS
from trainingkit.netlab import LabSpec

RECIPE_ENTRY, TRAINER, LAUNCH = "recipe", "trainer", "launch"
BATCH = 16
JOB_S = 600.0
"""The length of each job on one host. A run is ended as soon as its steady steps have been timed."""
ROUND_TRIP_S = 0.06
ROW_VARIABLE, FOLDER_VARIABLE = "TRAININGKIT_PACE_ROW", "TRAININGKIT_PACE_FOLDER"
START_FILE, STEPS_FILE = "start", "steps"


@dataclass(frozen=True)
class GpuJob:
    """A job, and the size of its stand-in.

    Attributes:
        parameters, vectors, channels: The job's trainable elements, those in vectors, and its BatchNorm channels.
        step_s: The seconds that one GPU computes for `BATCH` samples.
        shape: The number, rows and columns of the stand-in's matrices.
        dilation: The simulated seconds per second of the job. It shortens long steps, and lets the CPU keep up.
        micro_batches: The passes per step, which the ranks of a DDP script divide among them if there are several.
    """

    title: str
    parameters: int
    step_s: float
    shape: tuple[int, int, int]
    dilation: float
    vectors: int = 0
    channels: int = 0
    micro_batches: int = 1

    @property
    def shrink(self) -> float:
        """The job's size divided by the stand-in's."""
        return self.parameters / math.prod(self.shape)


JOBS = {
    "qlora8b": GpuJob("8B QLoRA", 21_000_000, 1.7, (48, 8, 6144), 0.8),
    "fullsize": GpuJob("8B QLoRA at full size", 21_000_000, 1.7, (107, 32, 6144), 1.0),
    "lora1b": GpuJob("1B LoRA", 6_300_000, 0.67, (24, 8, 8192), 1.25),
    "bert": GpuJob("BERT-base", 108_000_000, 0.125, (4, 1088, 1088), 1.25, vectors=122_000),
    "sdxl": GpuJob("SDXL LoRA", 27_000_000, 1.2, (48, 8, 6144), 0.6),
    "resnet50": GpuJob("ResNet-50", 25_600_000, 0.42, (5, 800, 800), 1.25, channels=26_560),
    "nanogpt": GpuJob("nanoGPT", 124_000_000, 4.6, (3, 1240, 1240), 0.4, vectors=19_000, micro_batches=40),
}


@dataclass(frozen=True)
class Setup:
    """The hosts of a row.

    Attributes:
        slowdowns: Each host's time per sample, relative to the job's GPU.
        round_trip_s: Between any two machines. A message through a relay takes two such hops.
        is_late: Whether the second host starts after the first one has taken some steps.
        loss: The share of packets that are lost. Only a job at full size shows its cost, which does not scale.
    """

    title: str
    slowdowns: tuple[int, ...] = (1, 1)
    route: str = HUB
    round_trip_s: float = ROUND_TRIP_S
    batch: int = BATCH
    is_late: bool = False
    loss: float = 0.0


SETUPS = {
    "equal": Setup("two equal"),
    "unequal": Setup("one 3 times slower", (1, 3)),
    "four": Setup("four equal, 4 times the batch", (1, 1, 1, 1), DIRECT, batch=4 * BATCH),
    "relay": Setup("two equal, through a relay", route=RELAY),
    "far": Setup("two equal, 150 ms", round_trip_s=0.15),
    "lossy": Setup("two equal, 0.3% loss", loss=0.003),
    "late": Setup("two equal, one joins late", is_late=True),
    "alone": Setup("one", (1,)),
    "alone4": Setup("one, 4 times the batch", (1,), batch=4 * BATCH),
}
ROWS = (
    *(f"qlora8b-recipe-{setup}" for setup in ("equal", "relay", "far", "unequal", "four")),
    *(f"{job}-{setup}" for job in ("lora1b-recipe", "lora1b-trainer") for setup in ("equal", "unequal")),
    *("qlora8b-trainer-equal", "qlora8b-trainer-unequal", "bert-trainer-equal"),
    *(f"{job}-launch-{setup}" for setup in ("equal", "unequal") for job in ("sdxl", "resnet50", "nanogpt")),
    *("qlora8b-recipe-late", "lora1b-trainer-late", "bert-trainer-late"),
)
"""The default rows. Neighbors run at the same time, so they have similar lengths."""
ALL_ROWS = tuple(
    f"{job}-{entry}-{name}"
    for job in JOBS
    for entry in (RECIPE_ENTRY, TRAINER, LAUNCH)
    for name, setup in SETUPS.items()
    if len(setup.slowdowns) > 1 and not (entry == LAUNCH and setup.is_late)
)


class Row:
    """One run, whose name has the form JOB-ENTRY-SETUP."""

    def __init__(self, name: str) -> None:
        job, self.entry, setup = name.split("-")
        self.name = name
        self.job = JOBS[job]
        self.setup = SETUPS[setup]
        self.hosts = len(self.setup.slowdowns)

    @property
    def baseline(self) -> str:
        """The name of the same run on the fastest host alone."""
        return f"{self.name.rpartition('-')[0]}-{'alone' if self.setup.batch == BATCH else 'alone4'}"

    @property
    def samples(self) -> int:
        """The samples of a step, summed over all hosts."""
        grows = self.entry == LAUNCH and self.job.micro_batches == 1
        return self.setup.batch * (self.hosts if grows else 1)

    @property
    def steps(self) -> int:
        """The steps that one host takes in `JOB_S`."""
        return round(JOB_S / self.job.step_s * BATCH / self.setup.batch)

    def lab_spec(self) -> LabSpec:
        """Describe the homes, and a relay with a fast link if the row has one."""

        def rates(home_bps: float) -> tuple[str, ...]:
            full = [home_bps] * self.hosts + ([FAST_BPS] if self.setup.route == RELAY else [])
            return tuple(f"{rate_bps / self.job.shrink / self.job.dilation:.0f}bit" for rate_bps in full)

        delay_s = self.setup.round_trip_s * self.job.dilation / 2
        spec = lab_spec(self.setup.route, rates(HOME_DOWN_BPS), delay_s=delay_s)
        return dataclasses.replace(spec, uploads=rates(HOME_UP_BPS), loss=self.setup.loss)
