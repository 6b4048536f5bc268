"""Take one case through its life cycle and compare each stage with the oracle."""

from __future__ import annotations

import contextlib
import dataclasses
import io
import json
import math
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from lifecycle import reference, workloads
from lifecycle.cases import PIPELINE_MICRO_BATCHES, RESUME_STEP, STEPS, Case
from lifecycle.effects import check_effects, check_storage
from lifecycle.entry_points import Job, run_rank
from lifecycle.pairwise import other_mesh
from lifecycle.probe import Record
from ranks import Pool
from trainingkit import cli
from trainingkit.parallel.micro_batches import group_similar_lengths

Weights = Mapping[str, torch.Tensor]
DEADLINE_S = 600

# All errors are relative. The first two follow from the formats, and those of lossy runs are empirical.
FP32_ERROR = 2**10 * torch.finfo(torch.float32).eps
"""The worst case for a sum of a thousand terms in another order. No sum in these models is longer."""
LOSS_ERROR = {"fp32": FP32_ERROR, "fp16": 2**-9, "bf16": 2**-6, "fp8": 2**-4, "int8": 2**-6}
"""Four rounding errors of a 16-bit format, or one of fp8 or int8, which only some layers use."""
LOSSY_ERROR = 0.3
"""Of a lossy run's gradient norm and total update: five rounding errors of fp8 or int4, the coarsest formats."""
RESHARDING_ERROR = 0.15
"""Of the total update if only the last step rounds differently, and starts without a codec's residuals."""
LOCAL_STEPS_ERROR = 0.8
"""Of local steps against synchronous ones. Against their own oracle, they must be within `LOSSY_ERROR`."""


def check_life_cycle(
    pool: Pool, case: Case, folder: Path, *, device: str = "cpu", env: Mapping[str, str] | None = None
) -> list[float]:
    """Train, resume, resume on another mesh, evaluate, export and reload. Return the loss of each step.

    Args:
        folder: An empty folder.
        device: The device type on which the ranks train. The oracle always runs on the CPU.
        env: Environment variables for the ranks.
    """

    def run(job: Job) -> list[Record]:
        backend = "cpu:gloo,cuda:nccl" if device == "cuda" else "gloo"
        return pool.run(run_rank, job.case.ranks, job, deadline_s=DEADLINE_S, env=env, backend=backend)

    pretrained = workloads.save_pretrained(case, folder / "pretrained")
    initial = workloads.load(case, pretrained)
    trainable = sum(p.numel() for p in workloads.load_for_training(case, pretrained).parameters() if p.requires_grad)
    job = Job(case, pretrained, workloads.wide_layers(initial), folder / "uninterrupted", device)
    records = run(job)
    check_effects(case, records, trainable, device)
    resumed_job = _roll_back(job, case, folder / "resumed")
    moved_job = _roll_back(job, other_mesh(case), folder / "moved")

    model, batches = _export_and_reload(job), _micro_batches(case, records)
    _check_against_reference(job, batches, records[0], model, initial.state_dict())
    if case.codec == "local_steps":
        _check_local_steps(job, records, model.state_dict(), initial.state_dict())
    if case.entry == "recipe":
        evaluated = json.loads(_command("eval", job.disk(0) / "run", "--json"))["metrics"]["loss"]
        assert evaluated == pytest.approx(reference.validation_loss(case, model), rel=LOSS_ERROR[case.precision])

    for resumed, record in zip(run(resumed_job), records, strict=True):
        assert resumed.batches == {STEPS: record.batches[STEPS]}
        assert resumed.steps[STEPS].grad_norm == record.steps[STEPS].grad_norm
        assert resumed.validation_loss == record.validation_loss
    torch.testing.assert_close(_export_and_reload(resumed_job).state_dict(), model.state_dict(), rtol=0, atol=0)

    print(f"Resuming as {moved_job.case}")
    moved = run(moved_job)
    check_storage(moved_job.case, moved, trainable)
    batches = batches[:RESUME_STEP] + _micro_batches(moved_job.case, moved)
    moved_model = _export_and_reload(moved_job, "--merge")
    _check_against_reference(job, batches, moved[0], moved_model, initial.state_dict())
    if case.codec != "local_steps":  # another mesh starts from the last sync round
        assert _update_error(moved_model.state_dict(), model.state_dict(), initial.state_dict()) < RESHARDING_ERROR
    return [step.loss for step in records[0].steps.values()]


def _check_against_reference(
    job: Job, batches: list[list[list[int]]], record: Record, model: Any, initial: Weights
) -> None:
    """Compare a run's reported figures and its reloaded model with the oracle on the same samples."""
    case, weights = job.case, model.state_dict()
    assert sorted(index for step in batches for batch in step for index in batch) == list(range(workloads.ROWS))
    assert record.validation_loss == pytest.approx(reference.validation_loss(case, model), LOSS_ERROR[case.precision])
    expected = reference.train(case, job.pretrained, batches)
    error = _update_error(weights, expected.weights, initial)
    if case.codec == "local_steps":
        assert error < LOCAL_STEPS_ERROR
        return
    tolerance = FP32_ERROR if case.lossless else LOSSY_ERROR
    for number, step in record.steps.items():
        assert step.grad_norm == pytest.approx(expected.grad_norms[number - 1], tolerance), number
        if case.lossless or number == 1:
            coarsest = "int8" if case.frozen == "int8" else case.precision
            assert step.loss == pytest.approx(expected.losses[number - 1], LOSS_ERROR[coarsest]), number
    for name, value in expected.weights.items() if case.lossless else ():
        storing = STEPS * torch.finfo(torch.float32).eps * max(1.0, value.norm())
        assert (weights[name] - value).norm() <= tolerance * (value - initial[name]).norm() + storing, name
    assert error < tolerance


def _check_local_steps(job: Job, records: list[Record], weights: Weights, initial: Weights) -> None:
    """Compare the weights with local steps in plain PyTorch, and show that a wrongly scaled update would fail."""
    case = job.case
    readers = list({str(record.batches): record.batches for record in records}.values())
    half = len(readers) // 2
    replicas = [[record for record in records if record.batches in own] for own in (readers[:half], readers[half:])]
    expected = reference.train_locally(case, job.pretrained, [_micro_batches(case, replica) for replica in replicas])
    assert _update_error(weights, expected, initial) < LOSSY_ERROR
    for scale in (0.5, 2.0):
        scaled = {name: value + scale * (weights[name] - value) for name, value in initial.items()}
        assert _update_error(scaled, expected, initial) > LOSSY_ERROR, f"{scale} times the update would pass."


def _update_error(found: Weights, expected: Weights, initial: Weights) -> float:
    """Return the L2 error of the weights, relative to the expected update."""
    return _distance(found, expected) / _distance(expected, initial)


def _distance(first: Weights, second: Weights) -> float:
    return math.hypot(*(float((first[name] - value).norm()) for name, value in second.items()))


def _micro_batches(case: Case, records: list[Record]) -> list[list[list[int]]]:
    """Return the sample indices of each forward pass, by step. Stages and tensor-parallel ranks share a pass."""
    pieces, steps = PIPELINE_MICRO_BATCHES if "pipeline" in case.axes else 1, []
    copies = case.ranks // case.data_ranks
    lengths = {sample: length for record in records for sample, length in record.lengths.items()}

    def split_for_pipeline(batch: list[int]) -> list[torch.Tensor]:
        if pieces > 1 and lengths and case.family == "moe":  # Its load-balancing loss depends on the groups.
            groups = group_similar_lengths(np.array([lengths[sample] for sample in batch]), pieces)
            return [torch.tensor(batch)[group] for group in groups]
        return list(torch.tensor(batch).chunk(pieces))

    for step in records[0].batches:
        batches = sorted(batch for record in records for batch in record.batches[step])[::copies]
        steps.append([piece.tolist() for batch in batches for piece in split_for_pipeline(batch)])
    return steps


def _roll_back(job: Job, case: Case, folder: Path) -> Job:
    """Return a job that resumes a copy of a finished run from `RESUME_STEP`."""
    shutil.copytree(job.folder, folder, ignore=shutil.ignore_patterns("export"))
    copy = dataclasses.replace(job, case=case, folder=folder, resumes=True)
    if case.entry != "compress":
        _command("recover", copy.disk(0) / "run", "--to-step", RESUME_STEP)
    return copy


def _export_and_reload(job: Job, *options: str) -> Any:
    """Load the export with transformers and peft, and merge any adapter. A script has written its export itself."""
    case, run, export = job.case, job.disk(0) / "run", job.disk(0) / "export"
    if case.entry == "recipe":
        if case.disks == "two_disks" and case.replicas == 1 < case.ranks:
            _command("recover", run, "--collect", job.disk(case.ranks - 1) / "run")
        _command("export", run, export, "--dtype", "fp32", *options)
    if case.adapter != "lora" or (case.entry == "recipe" and "--merge" in options):
        return workloads.load(case, export)
    from peft import PeftModel

    return PeftModel.from_pretrained(workloads.load(case, job.pretrained), export).merge_and_unload()


def _command(*arguments: object) -> str:
    """Run a CLI command in this process, check that it succeeds, and return its stdout."""
    with contextlib.redirect_stdout(io.StringIO()) as output, pytest.raises(SystemExit) as ended:
        cli.main([str(argument) for argument in arguments])
    assert ended.value.code == 0, arguments
    return output.getvalue()
