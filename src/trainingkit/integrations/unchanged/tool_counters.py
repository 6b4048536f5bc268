"""Find the variables in which a ready-made tool only counts, such as the tokens or the accuracy for its log.

A pass that changes a variable usually makes one worker compute alone. A tool is written for torchrun, where each rank
has its own variables, so a check on the first batch is enough for it. The check runs the same pass three times: as it
is, after its own changes, and with far larger numbers in the changed variables. All three must give the same result.
A schedule may read a variable only later, so the large numbers are also tried with the last step's number and epoch.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence

import numpy as np
import torch
from torch import Tensor

from trainingkit.compat.modules import buffer_table
from trainingkit.compat.trainer import replaced
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.logging import LOG
from trainingkit.integrations.unchanged.probing import rounding_tolerance, sample_gradient
from trainingkit.integrations.unchanged.samples import Samples
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.user_state import UserState, Variable
from trainingkit.trainer.state.rng import preserved_random_state

LARGE = 1_000_000_007
"""It exceeds the thresholds of schedules. As a prime, it also changes a counter's remainders."""
CHECKED_SAMPLES = 2
LOSS_TOLERANCE = 1e-4


def find_counters(script_pass: ScriptPass, samples: Samples) -> list[str]:
    """Return the paths of the variables that a tool's pass changes, or none unless all of them are counters."""
    state = script_pass.state
    if not (state.is_tool and script_pass.code.reads_outputs) or state.side_effect:
        return []
    try:
        with script_pass.undoing_passes():
            expected = _run(script_pass, samples)
            changed = state.find_changes()
            return changed if changed and _are_counters(script_pass, samples, changed, expected) else []
    except TrainingKitError:
        raise
    except Exception:  # Code that does read one of the large numbers can raise anything.
        LOG.info("The check of the tool's counters failed.", exc_info=True)
        return []
    finally:
        script_pass.clear_gradients()


def _are_counters(script_pass: ScriptPass, samples: Samples, paths: Sequence[str], expected: Sequence[Tensor]) -> bool:
    state = UserState(script_pass.trainer, script_pass.code)  # It also finds what the first pass has created.
    variables = state.list_variables(paths)
    # A buffer is saved with the model, and an evaluation may read it.
    buffer_tables = {id(buffer_table(module)) for module in script_pass.trainer.model.modules()}
    if any(id(variable.owner) in buffer_tables for variable in variables):
        return False
    try:
        earlier_values = [entry.read() for entry in _find_entries(variables)]
        repeated = _run(script_pass, samples)
        entries = [(entry, entry.read()) for entry in _find_entries(variables)]
        if len(entries) != len(earlier_values):
            return False
        if any(_may_be_queue(value, earlier) for (_, value), earlier in zip(entries, earlier_values, strict=True)):
            return False
        expected_at_end = _run_as_last_step(script_pass, samples)
        for entry, value in entries:
            if isinstance(value, bool):
                entry.write(not value)
            elif isinstance(value, int | float | np.number | Tensor):
                entry.write(value + LARGE)
            elif isinstance(value, tuple):
                entry.write(tuple(number + LARGE for number in value))
        distorted = _run(script_pass, samples)
        distorted_at_end = _run_as_last_step(script_pass, samples)
    finally:
        state.restore()
    pairs = [(repeated, expected), (distorted, expected), (distorted_at_end, expected_at_end)]
    return all(_is_same(script_pass, result, reference) for result, reference in pairs)


def _may_be_queue(value: object, earlier: object) -> bool:
    """Return whether a value may be a queue that is only read once it is full. `earlier` is from before a pass."""
    # Integers that only the first pass has set, such as the counts at which a tool has resumed, do not fill up.
    if type(value) is tuple and value is earlier and all(type(number) is int for number in value):
        return False
    return isinstance(value, list | tuple | set | deque | np.ndarray)


def _find_entries(variables: Sequence[Variable]) -> Iterator[Variable]:
    """Yield these variables, with each dict replaced by its entries."""
    for variable in variables:
        value = variable.read()
        if isinstance(value, dict):
            yield from _find_entries([Variable(value, key) for key in value])
        else:
            yield variable


def _run(script_pass: ScriptPass, samples: Samples) -> list[Tensor]:
    """Return the loss and a sample of the gradient. Every call has the same dropout."""
    script_pass.clear_gradients()
    with preserved_random_state():
        loss = script_pass.run(samples.select_short(CHECKED_SAMPLES))
    return [loss, torch.cat([sample_gradient(each) for each in script_pass.parameters if each.requires_grad])]


def _run_as_last_step(script_pass: ScriptPass, samples: Samples) -> list[Tensor]:
    progress = script_pass.trainer.state
    with (
        replaced(progress, "global_step", max(progress.global_step, progress.max_steps - 1)),
        replaced(progress, "epoch", float(progress.num_train_epochs)),
    ):
        return _run(script_pass, samples)


def _is_same(script_pass: ScriptPass, result: Sequence[Tensor], expected: Sequence[Tensor]) -> bool:
    trainer = script_pass.trainer
    loss, gradient = result
    expected_loss, expected_gradient = expected
    # A GPU's backward kernels sum in any order.
    is_fp32 = not (trainer.args.bf16 or trainer.args.fp16)
    tolerance = rounding_tolerance(trainer.model, trainer.args.device, in_fp32=is_fp32)
    has_same_gradient = bool(gradient.dist(expected_gradient) <= tolerance * expected_gradient.norm())
    return has_same_gradient and torch.allclose(loss, expected_loss, rtol=LOSS_TOLERANCE)
