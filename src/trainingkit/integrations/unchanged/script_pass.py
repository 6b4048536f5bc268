"""Run the script's own forward and backward pass on one micro-batch, either for training or as a check."""

from __future__ import annotations

import contextlib
import copy
import io
import logging
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.default_device import script_default_device
from trainingkit.compat import trainer as private
from trainingkit.integrations.unchanged.batches import MicroBatch
from trainingkit.integrations.unchanged.rollouts import is_online
from trainingkit.integrations.unchanged.settings import refusal
from trainingkit.integrations.unchanged.state import diverted_metrics, preserved_attributes
from trainingkit.integrations.unchanged.user_code import UserCode, is_library_code, package_of
from trainingkit.integrations.unchanged.user_state import UserState
from trainingkit.models.parameters import ModuleCache
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.rng import preserved_random_state

PLAIN_STEPS = frozenset(("Trainer", "SFTTrainer", "DPOTrainer", "KTOTrainer", "RewardTrainer"))
"""The classes whose `training_step` does nothing after backward."""


class ScriptPass:
    """Calls a Trainer's `training_step`.

    Args:
        model: The module that `training_step` receives.
        trained: The module that holds all of the optimizer's parameters.

    Attributes:
        code, state: The user code in a pass, and its variables.
        is_repeatable: Whether a repeated probe gave the same loss, or None before the first probe of user code.
    """

    def __init__(self, trainer: Any, model: nn.Module, trained: nn.Module) -> None:
        self.trainer = trainer
        self.model = model
        self.code = UserCode(trainer)
        self.state = UserState(trainer, self.code)
        self.is_repeatable: bool | None = None
        self._trained = ModuleCache(trained)
        self._is_online = is_online(trainer)
        self._ends_with_backward = _ends_with_backward(type(trainer))

    @property
    def parameters(self) -> list[nn.Parameter]:
        """All parameters, including frozen ones."""
        self._trained.changed()
        return self._trained.parameters

    @property
    def gradients(self) -> list[Tensor]:
        """The gradients that the parameters hold now."""
        return self._trained.list_gradients()

    @property
    def may_defer_backward(self) -> bool:
        """Whether backward may run after `training_step` has returned, and send each gradient when it first arrives."""
        trainer = self.trainer
        accelerator = trainer.accelerator
        if self.code.takes_part or not self._ends_with_backward or not is_library_code(accelerator.backward):
            return False
        if accelerator.scaler is not None or accelerator.gradient_accumulation_steps != 1:  # It scales the loss.
            return False
        if getattr(trainer.args, "activation_offloading", False):  # TRL frees the activations when the step returns.
            return False
        self._trained.changed()
        # Its nested passes reach a parameter once for each call of a layer, and the savings vary the number of calls.
        return not private.has_reentrant_checkpointing(self._trained.modules)

    def clear_gradients(self) -> None:
        """Set all gradients to None."""
        for parameter in self.parameters:
            parameter.grad = None

    def run(self, batch: MicroBatch) -> Tensor:
        """Add the micro-batch's gradient to `.grad`, and return its loss."""
        trainer = self.trainer
        trainer.current_gradient_accumulation_steps = batch.accumulation
        with contextlib.ExitStack() as undo, script_default_device():
            undo.enter_context(register_optimizer_step_pre_hook(_refuse_update))
            if self._is_online:  # `Rollouts` has already generated the completions.
                undo.enter_context(private.replaced(trainer, private.PREPARE_INPUTS, lambda inputs: inputs))
            return trainer.training_step(self.model, batch.inputs, batch.items).detach()

    def update_batch_norm(self, batch: MicroBatch) -> None:
        """Run only the forward pass of another worker's micro-batch, for the running statistics."""
        trainer = self.trainer
        with (
            torch.no_grad(),
            self.without_side_effects(),
            trainer.compute_loss_context_manager(),
            script_default_device(),
        ):
            inputs = getattr(trainer, private.PREPARE_INPUTS)(batch.inputs)
            trainer.compute_loss(self.model, inputs, num_items_in_batch=batch.items)

    @contextlib.contextmanager
    def without_side_effects(self) -> Iterator[None]:
        """Keep the enclosed passes out of the random sequence, the Trainer's attributes, its log and the console."""
        trainer = self.trainer
        with contextlib.ExitStack() as undo, preserved_random_state():
            undo.enter_context(preserved_attributes(trainer))
            undo.enter_context(diverted_metrics(trainer))
            undo.enter_context(private.replaced(trainer, "log", lambda *_, **__: None))
            undo.enter_context(private.replaced(trainer.accelerator, "scaler", None))
            if self.code.reads_outputs:
                undo.enter_context(contextlib.redirect_stdout(io.StringIO()))
                undo.callback(logging.disable, logging.root.manager.disable)
                logging.disable(max(logging.INFO, logging.root.manager.disable))
            yield

    def probe(self, batch: MicroBatch) -> Tensor:
        """Run a pass before the step's first, with no effect except on the gradients. Return its loss."""
        if self.is_repeatable is not None or not self.code.reads_outputs:
            return self._run_and_undo(batch)
        # The first probe runs twice, to reveal any state that `UserState` has not found.
        first = self._run_and_undo(copy.deepcopy(batch))
        self.clear_gradients()
        second = self._run_and_undo(batch)
        self.is_repeatable = torch.allclose(first, second, rtol=1e-4, equal_nan=True)
        return second

    def _run_and_undo(self, batch: MicroBatch) -> Tensor:
        with self.undoing_passes():
            return self.run(batch)

    @contextlib.contextmanager
    def undoing_passes(self) -> Iterator[None]:
        """Undo all that the enclosed passes do, except to the gradients. They must precede the step's first pass."""
        buffers = ModelBuffers(self._trained.model, None)
        buffers.back_up()
        try:
            with self.without_side_effects():
                yield
        finally:
            buffers.restore()
            self.state.restore()


def _ends_with_backward(kind: type) -> bool:
    """Return whether a class's `training_step` is known to call backward once, and then only to return that loss."""
    owners = [each for each in kind.__mro__ if "training_step" in vars(each)]
    return all(package_of(each) in ("transformers", "trl") and each.__name__ in PLAIN_STEPS for each in owners)


def _refuse_update(*_: object) -> None:
    raise refusal("A `training_step` that steps an optimizer", "Leave the update to the Trainer.")
