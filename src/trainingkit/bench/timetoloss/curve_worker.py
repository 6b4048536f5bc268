"""One rank of a curve: `python -m trainingkit.bench.timetoloss.curve_worker FOLDER [STEPS]`.

Trains the contender that the folder's spec names; with STEPS only the first so many steps of it. Rank 0 leaves the
curve in the folder.
"""

from __future__ import annotations

import hashlib
import json
import sys
import time
from pathlib import Path

import torch
from torch import nn

from trainingkit.bench.rank import Rank, Replica, open_rank
from trainingkit.bench.timetoloss.curve import Curve, CurveSpec
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.section import check
from trainingkit.launch.jobfolder import JobFolder


def train(rank: Rank, spec: CurveSpec, folder: JobFolder, steps: int) -> Curve:
    """Train and return the loss curve. All ranks must call this."""
    chief = rank.joined.rank == 0
    entrant = rank.enter(spec.name, rates=spec.rates(), lr_factor=spec.factor())
    said, proof, seconds, eval_seconds = 0, "", 0.0, _evaluate_if_due(rank, entrant, steps)
    while entrant.steps < steps:
        began_s = time.monotonic()
        entrant.step(rank.batch(entrant))
        said += entrant.contender.finish()
        seconds += time.monotonic() - began_s
        if entrant.steps == min(spec.proof_steps, steps):
            proof = all_bits(entrant, rank)
        eval_seconds += _evaluate_if_due(rank, entrant, steps)
        if chief:
            folder.report(taken=entrant.steps, of=steps, loss=entrant.losses[-1][1])
    end = all_bits(entrant, rank)
    entrant.contender.close()
    return Curve(
        spec=spec,
        losses=entrant.losses,
        proof=proof,
        end=end,
        sent_bytes=said / steps,
        seconds=seconds,
        eval_seconds=eval_seconds,
        torch=torch.__version__,
    )


def _evaluate_if_due(rank: Rank, entrant: Replica, steps: int) -> float:
    """Evaluate if it is due or this is the last step, and return the seconds spent."""
    began_s = time.monotonic()
    rank.evaluate_if_due(entrant, even_if_not_due=entrant.steps == steps)
    return time.monotonic() - began_s


def all_bits(entrant: Replica, rank: Rank) -> str:
    """Hash the parameters of all ranks, which differ under local steps. All ranks must call this."""
    digests = all_gather_json(bits_of(entrant.model), rank.joined.group)
    return hashlib.sha256("".join(digests).encode()).hexdigest()


def bits_of(model: nn.Module) -> str:
    """Return the SHA-256 of the model's parameters."""
    total = hashlib.sha256()
    for parameter in model.parameters():
        total.update(parameter.detach().contiguous().view(torch.uint8).numpy().tobytes())
    return total.hexdigest()


def main(folder: str, steps: int | None = None) -> None:
    """Train as one rank. Rank 0 writes the curve to the folder."""
    job = JobFolder(Path(folder))
    spec = check(CurveSpec, json.loads(job.spec.read_text(encoding="utf-8")))
    with open_rank(spec.network().rank_settings()) as rank:
        rank.compute = spec.compute
        curve = train(rank, spec, job, min(spec.steps, steps or spec.steps))
        if rank.joined.rank == 0:
            job.keep(curve.model_dump_json())


if __name__ == "__main__":
    run_and_exit(lambda: main(sys.argv[1], *(int(word) for word in sys.argv[2:])))
