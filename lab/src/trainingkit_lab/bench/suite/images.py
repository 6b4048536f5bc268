"""Measure how many images per second the loader delivers, against torchvision's ImageFolder in a DataLoader.

Both read the same generated JPEGs, crop them at random to 224 pixels, flip and normalize them. The contenders take
turns, on one core and on two. It needs torchvision, and the default takes under two minutes.

Examples:
  trainingkit bench images --json images.json
  trainingkit bench images --rounds 3 --batches 4
"""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import math
import os
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from pydantic import Field

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.stats import total_ratio

SIDE = 224
CORES = (1, 2)
OURS, RIVAL = "TrainingKit", "torchvision"
NOTES = [
    "torchvision has its default crop, which is smaller than ours and uses the cheaper bilinear filter.",
    "On one core, its DataLoader has no worker process. On two cores, it has two, which are started before the timing.",
    "The files are in the page cache, and nothing trains meanwhile.",
]


class Workload(NamedTuple):
    """Generated photos. `grain` is the amplitude of their noise, which gives the files a realistic size."""

    width: int
    height: int
    grain: int
    files: int
    batch: int
    goal: float


WORKLOADS = {
    "ordinary": Workload(500, 375, grain=30, files=64, batch=64, goal=1.0),
    "phone": Workload(4032, 3024, grain=7, files=6, batch=4, goal=3.0),
}
SCALING_GOAL = 1.8


class ImagesSettings(Settings):
    """The options of `bench images`."""

    rounds: int = Field(default=6, ge=1, le=100)
    """Turns of each contender."""
    batches: int = Field(default=8, ge=1, le=1000)
    """Batches per turn."""


class Turn(NamedTuple):
    """One contender's time for `batches` batches. `cpu_s` omits worker processes."""

    photos: str
    loader: str
    cores: int
    seconds: float
    cpu_s: float


class Measured(NamedTuple):
    """All turns in order, and the mean size of each workload's files."""

    turns: list[Turn]
    file_bytes: dict[str, float]


def _write_photos(folder: Path, workload: Workload) -> float:
    """Write two classes of JPEGs, and return their mean size."""
    import numpy as np
    from PIL import Image

    generator = np.random.default_rng(0)
    size = (workload.width, workload.height)
    for number in range(workload.files):
        coarse = generator.integers(0, 256, (workload.height // 40, workload.width // 40, 3), dtype=np.uint8)
        grain = generator.integers(-workload.grain, workload.grain + 1, (*size[::-1], 1), dtype=np.int16)
        pixels = np.asarray(Image.fromarray(coarse).resize(size)) + grain
        path = folder / str(number % 2) / f"{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels.clip(0, 255).astype(np.uint8)).save(path, quality=90)
    return statistics.fmean(path.stat().st_size for path in folder.rglob("*.jpg"))


@contextlib.contextmanager
def _on_cores(count: int) -> Iterator[None]:
    """Restrict this thread, and the threads and processes that it starts, to `count` cores."""
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, sorted(allowed)[:count])
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


def _our_loader(folder: Path, workload: Workload, batches: int) -> Callable[[], Iterator[object]]:
    """Return a function that yields one turn's batches from the loader of `train pretrain`, with default settings."""
    from trainingkit.config.sections import BatchSection
    from trainingkit.data.sources.images import ImagesData
    from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit
    from trainingkit.trainer.balance.global_loader import GlobalLoader

    path = str(folder)
    source = ImagesData(path=path, validation_path=path, image_size=SIDE, augment=["crop", "flip"]).open().train
    defaults = BatchSection()
    loader = GlobalLoader(
        source,
        samples=workload.batch,
        cost_model=CostModel(),
        limit=MicroBatchLimit(math.inf, workload.batch),
        seed=0,
        threads=defaults.threads,
        depth=defaults.depth,
    )

    def read() -> Iterator[object]:
        with contextlib.closing(loader):  # It must not read ahead during the next contender's turn.
            yield from itertools.islice(loader, batches)

    return read


def _rival_loader(folder: Path, workload: Workload, batches: int, cores: int) -> Callable[[], Iterator[object]]:
    from torch.utils.data import DataLoader, RandomSampler
    from torchvision import datasets, transforms  # pyright: ignore[reportMissingImports]

    steps = [
        transforms.RandomResizedCrop(SIDE),
        transforms.RandomHorizontalFlip(),
        transforms.ToTensor(),
        transforms.Normalize([0.5] * 3, [0.5] * 3),
    ]
    dataset = datasets.ImageFolder(folder, transforms.Compose(steps))
    sampler = RandomSampler(dataset, num_samples=batches * workload.batch)
    workers = cores if cores > 1 else 0
    loader = DataLoader(dataset, workload.batch, sampler=sampler, num_workers=workers, persistent_workers=workers > 0)
    return loader.__iter__


def _time_turn(read: Callable[[], Iterator[object]]) -> tuple[float, float]:
    """Return the wall and CPU seconds until the last batch has arrived."""
    began_s = ended_s = time.perf_counter()
    began_cpu_s = ended_cpu_s = time.process_time()
    for _ in read():
        ended_s = time.perf_counter()
        ended_cpu_s = time.process_time()
    return ended_s - began_s, ended_cpu_s - began_cpu_s


def _measure_workload(name: str, folder: Path, settings: ImagesSettings, context: Context) -> Iterator[Turn]:
    workload = WORKLOADS[name]
    contenders = {}
    for cores in CORES:
        with _on_cores(cores):
            contenders[OURS, cores] = _our_loader(folder, workload, settings.batches)
            contenders[RIVAL, cores] = _rival_loader(folder, workload, settings.batches, cores)
    for number in range(-1, settings.rounds):  # The first round warms up, and starts the DataLoader's workers.
        context.show(Status(f"{name} photos", (number + 1) / (settings.rounds + 1)))
        for loader, cores in sorted(contenders, reverse=number % 2 == 1):
            with _on_cores(cores):
                times = _time_turn(contenders[loader, cores])
            if number >= 0:
                yield Turn(name, loader, cores, *times)


def measure(settings: ImagesSettings, context: Context) -> Measured:
    """Time the contenders in alternating order."""
    import torch

    if importlib.util.find_spec("torchvision") is None:
        raise TrainingKitError("This benchmark needs torchvision.", next_step="Install it, or run: make bench-images")
    if usable_cores() < max(CORES):
        raise TrainingKitError("This benchmark needs two cores.", next_step="Run it on a larger machine.")
    torch.set_num_threads(1)  # as in a DataLoader's workers
    measured = Measured([], {})
    for name, workload in WORKLOADS.items():
        with tempfile.TemporaryDirectory(prefix="images-") as folder:
            measured.file_bytes[name] = _write_photos(Path(folder), workload)
            measured.turns.extend(_measure_workload(name, Path(folder), settings, context))
    return measured


def summarize(settings: ImagesSettings, measured: Measured) -> Result:
    """Compare the loaders on one core, and ours on two cores with itself on one."""
    turns: dict[tuple[str, str, int], list[Turn]] = {}
    for turn in measured.turns:
        turns.setdefault((turn.photos, turn.loader, turn.cores), []).append(turn)
    seconds = {key: [turn.seconds for turn in each] for key, each in turns.items()}

    checks = []
    for name, workload in WORKLOADS.items():
        ours = seconds[name, OURS, 1]
        against_rival = total_ratio(seconds[name, RIVAL, 1], ours)
        checks.append(make_check(f"{name}_against_torchvision", against_rival, f">= {workload.goal}"))
        checks.append(
            make_check(f"{name}_on_two_cores", total_ratio(ours, seconds[name, OURS, 2]), f">= {SCALING_GOAL}")
        )

    rows = []
    for (name, loader, cores), each in sorted(turns.items()):
        images = len(each) * settings.batches * WORKLOADS[name].batch
        has_workers = loader == RIVAL and cores > 1
        row = {"photos": name, "loader": loader, "cores": cores}
        row["images_per_s"] = round(images / sum(turn.seconds for turn in each), 1)
        row["cpu_ms_per_image"] = None if has_workers else round(1e3 * sum(turn.cpu_s for turn in each) / images, 2)
        rows.append(row)
    facts = {f"{name}_file_kb": round(size / 1e3) for name, size in measured.file_bytes.items()}
    return make_result("images", checks=checks, rows=rows, facts=facts, notes=NOTES)


BENCHMARK = Benchmark(ImagesSettings, measure, summarize, smallest="--rounds 1 --batches 1")
