"""Replay one journal step: apply its gradients or, with local steps, its sync rounds."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from trainingkit.core.errors import CheckpointError
from trainingkit.precision.updates import OptimizerStepper
from trainingkit.recovery.journal import Step, row_name
from trainingkit.recovery.training_state import unwrap_model
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.contract import Sync
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.protocols import BucketMessages, FragmentMessages
from trainingkit.trainer.checkpoint.journal.optimizer_settings import OPTIMIZER, PARAMETERS, probe, set_hyperparameters
from trainingkit.trainer.loop.buffers import ModelBuffers
from trainingkit.trainer.loop.lr_schedule import LrSchedule
from trainingkit.trainer.loop.state import TrainState
from trainingkit.trainer.loop.update import apply_update, repeat_clipping
from trainingkit.trainer.setup.session import Session

NORM_TOLERANCE = 1e-4
"""Relative tolerance of the gradient norm, whose summation order depends on the number of threads."""

Decode = Callable[[list[BucketMessages]], dict[str, torch.Tensor]]


@dataclass(frozen=True)
class ReplayTarget:
    """The objects that a replay updates."""

    sync: Sync
    model: nn.Module
    optimizer: torch.optim.Optimizer
    rate: LrSchedule | None
    buffers: ModelBuffers
    updates: OptimizerStepper


def replay_gradients(loop: ReplayTarget, step: Step, session: Session) -> None:
    """Apply one step's gradients, which the current synchronizer decodes. See `apply_recorded`."""
    messages = loop.sync.gradient_messages
    assert messages is not None
    apply_recorded(loop, step, session.world_size, messages.mean_again)


def apply_recorded(loop: ReplayTarget | TrainState, step: Step, ranks: int, decode: Decode) -> None:
    """Decode and clip one step's gradients, then step the optimizer and the LR schedule.

    Raises:
        CheckpointError: If the gradients or the optimizer's settings differ from the recorded ones.
    """
    if step.numbers["committed"]:
        _put_gradients(loop.model, step, decode(_recorded_messages(step, ranks)))
        _clip(loop.model, step)
        for group, lr in zip(loop.optimizer.param_groups, step.numbers["lrs"], strict=True):
            _set_rate(group, float.fromhex(lr))
        other = set_hyperparameters(loop.optimizer, list(step.shared["groups"].values()))
        if other is not None:
            raise _changed_setting_error(step.step, other)
        apply_update(loop.updates, loop.rate)
    loop.optimizer.zero_grad(set_to_none=True)


def state_mismatch(loop: ReplayTarget, step: Step, rank: int) -> str | None:
    """Describe how the current state differs from the one recorded before `step`, or return None if it matches.

    Args:
        rank: This rank. If its record is lost, only the parameters are compared, using another rank's record.
    """
    own = step.entries.get(rank)
    entry = own or next(iter(step.entries.values()))
    told = entry.head.get("probe") or {}
    found = probe(loop.optimizer) if told else {}
    for part in (PARAMETERS, OPTIMIZER) if own is not None else (PARAMETERS,):
        if told.get(part) != found.get(part):
            return (
                f"before step {step.step} the loop itself changed {part}, which the journal does not keep (checksum of "
                f"a sample: found {found[part]:08x}, expected {told[part]:08x})"
            )
    return None


def _changed_setting_error(step: int, name: str) -> CheckpointError:
    return CheckpointError(
        f"Step {step} used a different optimizer setting, which the journal cannot restore.",
        field=name,
        found="another value",
        expected="the value of that step",
        next_step="Set it before the loop begins, or continue before that step: "
        f"trainingkit recover RUN --to-step {step - 1}",
    )


def _put_gradients(model: nn.Module, step: Step, found: dict[str, torch.Tensor]) -> None:
    absent = set(step.shared["absent"])
    for parameter, name in parameter_names(unwrap_model(model)).items():
        if name in found and name not in absent:
            gradient = torch.empty_like(parameter)
            gradient.detach().as_strided((gradient.numel(),), (1,)).copy_(found.pop(name))
            parameter.grad = gradient.detach()


def _recorded_messages(step: Step, ranks: int) -> list[BucketMessages]:
    kept: list[BucketMessages] = []
    for index, (names, way) in enumerate(zip(step.shared["buckets"], step.shared["ways"], strict=True)):
        codec, rung, normalise, _ = way  # gradients are wanted without the loss scale
        messages = [step.blob(row_name(index, row)) for row in range(ranks)]
        rows = torch.frombuffer(bytearray(b"".join(each or b"" for each in messages)), dtype=torch.uint8)
        kept.append(BucketMessages(tuple(names), Level(rung, normalise), codec, 1.0, rows.view(ranks, -1)))
    return kept


def _clip(model: nn.Module, step: Step) -> None:
    gradients = [p.grad for p in model.parameters() if p.grad is not None]
    found = torch.nn.utils.get_total_norm(gradients)
    recorded = float.fromhex(step.numbers["norm"])
    if not abs(float(found) - recorded) <= NORM_TOLERANCE * recorded:
        raise CheckpointError(
            f"The journal's gradient of step {step.step} is not the one that was applied.",
            field="journal",
            found=f"a norm of {float(found):.6g}",
            expected=f"{recorded:.6g}",
            next_step=f"Resume with the recipe that wrote it, or roll back: trainingkit recover RUN --to-step "
            f"{step.step - 1}",
        )
    factors = step.numbers.get("factors")
    repeat_clipping(
        unwrap_model(model),
        found.new_tensor(recorded),
        limit=step.shared["clip_norm"],
        factors=None if factors is None else {name: float.fromhex(factor) for name, factor in factors.items()},
        scale=next((scale for *_, scale in step.shared["ways"]), 1.0),
    )


def _set_rate(group: dict[str, Any], lr: float) -> None:
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].fill_(lr)
    else:
        group["lr"] = lr


def replay_rounds(loop: ReplayTarget, step: Step, session: Session) -> None:
    """Apply a step's sync rounds to the global model and step the LR schedule. The local optimizer is unchanged.

    Raises:
        CheckpointError: If the result differs from the recorded global model.
    """
    messages = loop.sync.round_messages
    assert messages is not None
    fragments = step.shared["buckets"]
    start = 0
    while start < len(fragments):
        count = len(messages.fragments[fragments[start]].buckets)
        rows = tuple(_rows(step, index, session.world_size) for index in range(start, start + count))
        messages.apply_again(FragmentMessages(fragments[start], rows))
        start += count
    if loop.rate is not None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message=r"Detected call of `lr_scheduler\.step\(\)` before")
            loop.rate.step()
    found = messages.global_crc32()
    if step.ends and found != step.numbers["agreed"]:
        raise CheckpointError(
            f"Replaying step {step.step} does not reproduce the recorded global model.",
            field="journal",
            found=f"{found:08x}, the checksum of a sample",
            expected=f"{step.numbers['agreed']:08x}",
            next_step="Resume with the recipe that wrote it, or roll back to an earlier step: "
            "trainingkit recover RUN --inspect",
        )


def _rows(step: Step, index: int, ranks: int) -> torch.Tensor:
    messages = [step.blob(row_name(index, row)) or b"" for row in range(ranks)]
    return torch.frombuffer(bytearray(b"".join(messages)), dtype=torch.uint8).view(ranks, -1)
