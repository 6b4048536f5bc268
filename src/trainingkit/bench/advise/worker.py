"""The worker of `bench advise`: `python -m trainingkit.bench.advise.worker FOLDER`.

Contenders warm up on unshaped links. For each link, the codecs and the link are then measured as in `advise`. Every
round times the levels and a step without communication, so that changes in machine speed affect both equally.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from trainingkit.advise.measure import combine_measurements, measure_costs
from trainingkit.advise.step_time import RankStepTimings, StepTimer, Workload
from trainingkit.bench.advise.comparison import PROVED, Comparison, ComparisonSpec, name_of, to_json
from trainingkit.bench.advise.contenders import of_level
from trainingkit.bench.contenders import REFERENCE, data_parallel
from trainingkit.bench.paired import ContenderFailed, Turns, order
from trainingkit.bench.rank import CLIP_NORM, PEAK_LR, Rank, Replica, open_rank
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.section import check, choose
from trainingkit.data.batch import gather
from trainingkit.data.order import SampleOrder
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.models import MODELS
from trainingkit.optim.registry import OPTIMIZERS
from trainingkit.sync.footprint import bucket_size_mb
from trainingkit.sync.parameters import trainable_elements
from trainingkit.trainer.state.rng import seed_all

WARM_STEPS = 3
BATCHES = 4


class Worker:
    """Runs the benchmark on one rank."""

    def __init__(self, spec: ComparisonSpec, rank: Rank, folder: JobFolder) -> None:
        self._spec = spec
        self._rank = rank
        self._folder = folder
        self._is_rank_zero = rank.joined.rank == 0
        self._entrants: dict[str, Replica] = {}
        self._trials_left = len(spec.links) * spec.rounds * (1 + len(PROVED))
        self._total_trials = self._trials_left

    def run(self) -> list[Comparison]:
        """Measure all links. Every rank returns the same comparisons."""
        self._build_contenders()
        self.report("warm-up", 1.0)
        watch = StepTimer(self._describe_step(), self._rank.joined.group)
        watch.warm()
        comparisons = [self._compare(link, watch) for link in self._spec.links]
        for entrant in self._entrants.values():
            entrant.contender.close()
        return comparisons

    def report(self, part: str, done: float, contender: str = "") -> None:
        """Report progress from rank 0."""
        if self._is_rank_zero:
            self._folder.report(part=part, contender=contender, done=done)

    def _build_contenders(self) -> None:
        builders = {REFERENCE: None} | {name_of(level): of_level(level) for level in PROVED}
        for name, build in builders.items():
            self.report("warm-up", len(self._entrants) / len(builders), name)
            entrant = self._entrants[name] = self._rank.enter(name, build)
            for _ in range(WARM_STEPS):
                self._rank.turn(entrant, 1)

    def _compare(self, link: str, watch: StepTimer) -> Comparison:
        group = self._rank.joined.group
        self._rank.set_links(self._folder, link)
        ranks = self._rank.world_size
        costs = measure_costs(watch, group, PROVED, ranks=ranks, link=None, report=self.report)
        turns, reported_bytes, steps = Turns(), dict[str, float](), list[RankStepTimings]()
        for number in range(self._spec.rounds):
            steps.append(watch.step())
            for name in order([n for n in self._entrants if n not in turns.failed], number, self._spec.seed):
                reported_bytes[name] = self._run_trial(name, number, turns)
        facts = combine_measurements(watch, steps, costs, PROVED, ranks=ranks)
        return Comparison.from_turns(link, facts, turns, reported_bytes)

    def _run_trial(self, name: str, number: int, turns: Turns) -> float:
        """Run and record one trial, and return the bytes that this rank reported sending."""
        self.report("timing", 1.0 - self._trials_left / self._total_trials, name)
        self._trials_left -= 1
        try:
            turn = self._rank.turn(self._entrants[name], 1)
        except ContenderFailed as error:
            turns.failed[name] = str(error)
            return 0.0
        turns.add(name, number, turn.seconds)
        return turn.reported_bytes

    def _describe_step(self) -> Workload:
        """Describe the network benchmark's training step for the advisor."""
        rank = self._rank
        seed_all(self._spec.seed)
        model = choose(MODELS, rank.scale.model, field="model").build(rank.corpus.info)
        size = rank.scale.batch_size
        samples = SampleOrder(len(rank.corpus.train), self._spec.seed)
        offsets = [(number * rank.world_size + rank.joined.rank) * size for number in range(BATCHES)]
        return Workload(
            model=model,
            optimizer=choose(OPTIMIZERS, {"kind": "adamw", "lr": PEAK_LR}, field="optimizer").build(model),
            batches=[gather(rank.corpus.train, samples.indices(first, size)) for first in offsets],
            wrap=lambda module, group: data_parallel(
                module, group, bucket_cap_mb=bucket_size_mb(trainable_elements(module)), gradient_as_bucket_view=True
            ),
            clip_norm=CLIP_NORM,
            compute=rank.compute,
        )


def main(folder: str) -> None:
    """Run one rank. Rank 0 writes the measurements to the folder."""
    job = JobFolder(Path(folder))
    spec = check(ComparisonSpec, json.loads(job.spec.read_text(encoding="utf-8")))
    with open_rank(spec.network().rank_settings()) as rank:
        comparisons = Worker(spec, rank, job).run()
        if rank.joined.rank == 0:
            job.keep(to_json(comparisons))


if __name__ == "__main__":
    run_and_exit(lambda: main(sys.argv[1]))
