"""The worker of `bench changes`: `python -m trainingkit.bench.changes.worker FOLDER`.

It trains with automatic compression while the link rate changes. A second run with the same seed then replays the
recorded level changes on unshaped links, and must reach identical parameters.
"""

from __future__ import annotations

import hashlib
import json
import sys
from functools import partial
from pathlib import Path

import torch
from torch import nn

from trainingkit.bench.changes.spec import ChangesMeasurements, ChangesSpec, Phase
from trainingkit.bench.contenders import compressed
from trainingkit.bench.rank import Rank, Replica, open_rank
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder
from trainingkit.netlab.spec import UNSHAPED, parse_rate
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import write_change
from trainingkit.sync.auto.policy import AutoPolicy, AutoSettings


class Worker:
    """The run and its replay on one rank."""

    def __init__(self, rank: Rank, spec: ChangesSpec, folder: JobFolder) -> None:
        self.rank = rank
        self.spec = spec
        self.folder = folder
        self.is_rank_zero = rank.joined.rank == 0
        self.moves_file = folder.path / "decisions.jsonl"

    def run(self) -> ChangesMeasurements:
        """Train, then replay the recorded decisions."""
        entrant = self.rank.enter("squeezed")
        policy = _auto_policy(entrant)
        measured = ChangesMeasurements(facts=self.rank.facts(entrant))
        for rate in self.spec.rates:
            measured.phases.append(self._phase(entrant, policy, rate))
        moves = [[move.step, str(move.level)] for move in policy.changes]
        measured.same_decisions = self._equal_on_all_ranks(json.dumps(moves))
        if self.is_rank_zero:
            for move in policy.changes:
                write_change(self.moves_file, move)
        self.rank.set_links(self.folder, UNSHAPED)
        measured.same_bits = self._replay(entrant)
        return measured

    def _phase(self, entrant: Replica, policy: AutoPolicy, rate: str) -> Phase:
        self.rank.set_links(self.folder, rate)
        first, earlier_changes = entrant.steps, len(policy.changes)
        for taken in range(self.spec.steps):
            self._report(f"at {rate}", taken / self.spec.steps, policy)
            self.rank.turn(entrant, 1)
        moves = [[move.step, str(move.level), move.reason] for move in policy.changes[earlier_changes:]]
        level = str(policy.changes[-1].level)
        best, behind = _best_level(policy, rate, level)
        return Phase(rate, first, entrant.steps, level, best, behind, moves)

    def _replay(self, entrant: Replica) -> bool:
        auto = AutoSettings(replay=self.moves_file)
        replayed = self.rank.enter("replay", partial(compressed, codec="auto", auto=auto))
        while replayed.steps < entrant.steps:
            self._report("replay", replayed.steps / entrant.steps, None)
            self.rank.turn(replayed, 1)
        same = digest(replayed.model) == digest(entrant.model)
        with replayed.contender.global_weights():
            return self._equal_on_all_ranks(f"{same} {digest(replayed.model)}") and same

    def _equal_on_all_ranks(self, text: str) -> bool:
        """Return whether all ranks pass the same text."""
        texts = all_gather_json(text, self.rank.joined.group)
        return len(set(texts)) == 1

    def _report(self, part: str, done: float, policy: AutoPolicy | None) -> None:
        if self.is_rank_zero:
            figures = {"rung": str(policy.changes[-1].level)} if policy is not None else {}
            self.folder.report(part=part, done=done, **figures)


def digest(model: nn.Module) -> str:
    """Return the SHA-256 of the model's parameters."""
    total = hashlib.sha256()
    for parameter in model.parameters():
        total.update(parameter.detach().contiguous().view(torch.uint8).numpy().tobytes())
    return total.hexdigest()


def _auto_policy(entrant: Replica) -> AutoPolicy:
    sync = entrant.contender.sync
    policy = sync.policy if sync is not None else None
    assert isinstance(policy, AutoPolicy)
    return policy


def _best_level(policy: AutoPolicy, rate: str, level: str) -> tuple[str, float]:
    """Return the best predicted level for the true rate, and the predicted slowdown of `level` relative to it."""
    rate_bps = parse_rate(rate, field="--rates")
    times = policy.seconds_on(Link((rate_bps or 1e11) / 8))
    if times is None:
        return "unknown", float("nan")
    names = [str(each) for each in policy.levels]
    best = policy.choose(times)
    return names[best], times[names.index(level)] / times[best]


def main(folder: str) -> None:
    """Run one rank. Rank 0 writes the measurements to the folder."""
    job = JobFolder(Path(folder))
    spec = check(ChangesSpec, json.loads(job.spec.read_text(encoding="utf-8")))
    with open_rank(spec.network().rank_settings()) as rank:
        worker = Worker(rank, spec, job)
        measured = worker.run()
        if worker.is_rank_zero:
            job.keep(measured.to_json())


if __name__ == "__main__":
    run_and_exit(lambda: main(sys.argv[1]))
