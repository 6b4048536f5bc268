"""Overlap the gradient exchange with the next step in a user's loop, using only hooks (see `sync.modes.hidden`).

    forward            loads the trial weights
    end of backward    restores the shared weights, starts this step's exchange, and puts the PREVIOUS mean in `.grad`
    the script         unscales, clips and checks that mean, which is equal on all ranks, as it is with plain DDP
    optimizer.step()   applies it with the previous step's hyperparameters, then takes the trial step

Until backward ends, `state_dict()` and evaluations get the shared weights plus the pending update (`preview`).

The trial step and the last update do not pass through the script. They are clipped to the norm to which the script last
reduced a mean gradient. If the script skips `optimizer.step()` although the mean is finite, it may object to that mean
or to the current batch, so both are dropped.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import is_under_join
from trainingkit.compat.tensors import multiply
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.optim.trial_step import TrialWeights, read_settings, using_gradients, using_settings
from trainingkit.sync.contract import SyncStats
from trainingkit.sync.driver.checkpoints import SavedWeights
from trainingkit.sync.driver.preview import UpdatePreview
from trainingkit.sync.hooks import ModuleHook, before_update_hook, call_uncompiled, weak_hook
from trainingkit.sync.modes import Mode
from trainingkit.sync.modes.hidden import HiddenMode, PendingUpdate
from trainingkit.sync.script.steps import ScriptModel, StepListener, calling_scaler
from trainingkit.sync.script.waits import counts_as_wait

CLIPPED_RATIO = 0.999
"""The script has clipped a gradient if its norm has fallen below this fraction, which rounding cannot explain."""
MAX_EMPTY_STEPS = 8
"""The limit on consecutive optimizer steps that have no mean to apply."""


class SharedWeightHooks:
    """Swaps `TrialWeights` for the real weights while a script saves, loads or evaluates its model.

    After saving and evaluating they are loaded again, because the backward of an earlier forward pass may follow.

    Args:
        is_training: Returns whether a pass with gradients belongs to training.
    """

    def __init__(self, trial: TrialWeights, preview: UpdatePreview, is_training: Callable[[], bool]) -> None:
        self._trial = trial
        self._preview = preview
        self._is_training = is_training
        self._were_loaded: list[bool] = []
        self._previews = contextlib.ExitStack()

    def register(self, model: nn.Module) -> list[RemovableHandle]:
        """Add the hooks to a model."""
        return [
            model.register_forward_pre_hook(self._hook_evaluations(self._begin_evaluation), prepend=True),
            model.register_forward_hook(self._hook_evaluations(self._end_evaluation), always_call=True),
            model.register_state_dict_pre_hook(ModuleHook(self._unload)),
            model.register_state_dict_post_hook(ModuleHook(self._reload)),
            model.register_load_state_dict_pre_hook(ModuleHook(lambda *_: self._trial.unload())),
            model.register_load_state_dict_pre_hook(ModuleHook(self._preview.cancel)),
        ]

    def _hook_evaluations(self, function: Callable[[], None]) -> ModuleHook:
        def hook(*_: object) -> None:
            if not (torch.is_grad_enabled() and self._is_training()):
                call_uncompiled(function)

        return ModuleHook(hook)

    def _begin_evaluation(self) -> None:
        self._unload()
        if (weights := self._preview.find()) is not None:
            self._previews.enter_context(weights.loaded())

    def _end_evaluation(self) -> None:
        self._previews.close()
        self._reload()

    def _unload(self, *_: object) -> None:
        self._were_loaded.append(self._trial.is_loaded)
        self._trial.unload()

    def _reload(self, *_: object) -> None:
        if self._were_loaded and self._were_loaded.pop():
            self._trial.load()


class HiddenHooks(Mode, StepListener):
    """Drives a `HiddenMode` from a script's passes and optimizer steps, and serves the script's own calls."""

    def __init__(self, mode: HiddenMode) -> None:
        mode.set_update(self._clip_and_step)
        mode.exchange.bypass(self._swap_gradients)
        self._mode = mode
        self._exchange = mode.exchange
        self._ddp = mode.exchange.ddp
        self._names = mode.exchange.names
        self._optimizer = mode.optimizer
        self._trial = mode.trial
        self._limit: float | None = None
        self._stats = SyncStats()
        self._empty_steps = 0
        self._is_wanted = True  # whether the exchange in flight is to be applied
        self._trains_in_eval_mode = False
        # These describe the time from the end of backward to the end of `optimizer.step()`.
        self._own: dict[Tensor, Tensor] | None = None
        self._previous: PendingUpdate | None = None
        self._previous_norm = math.nan
        self._accumulates = False
        self._during_step = contextlib.ExitStack()
        parameters = [parameter for parameter in self._names if parameter.requires_grad]
        named = {self._names[parameter]: parameter for parameter in parameters}
        self._preview = UpdatePreview(named, self._trial, self._compute_preview)
        names = {parameter: name for name, parameter in named.items()}
        self._saved = SavedWeights(self._ddp.module, names, self._preview.find_saved_value)
        self._saved.redirect_copies()
        self._handles = [
            *ScriptModel(self._ddp.module).hook_gradients(parameters, weak_hook(self._before_gradient)),
            *SharedWeightHooks(self._trial, self._preview, self._is_training).register(self._ddp.module),
            self._optimizer.register_step_pre_hook(before_update_hook(self._prepare_step)),
            self._optimizer.register_step_post_hook(self._after_optimizer_step),
        ]
        self._exchange.step_tracker.add(self, self._ddp)

    def micro_batch(self, *, last: bool) -> Any:
        """Accumulate gradients locally (DDP's `no_sync`) unless this is the step's last micro-batch."""
        return self._exchange.micro_batch(last=last)

    def set_clip_limit(self, norm: float | None) -> None:
        """Set the norm to which the script clips its gradients."""
        self._limit = norm

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Return the cost of the latest step. The hooks have ended it, so a script does not need to call this."""
        return self._exchange.end_step(taken=taken) if self._exchange.detached else self._stats

    def stats(self) -> dict[str, Any]:
        """Return the mode's settings and totals."""
        return self._mode.stats()

    def settle(self) -> bool:
        """Apply the last step's delayed update, and return whether it was pending. All ranks must call this."""
        self._preview.cancel()
        self._trial.discard()
        self._own = None
        self._previous = None
        self._wait_and_drop_unwanted()
        return self._mode.finish_update()

    def finish(self) -> None:
        """Leave the last update in the model until the next training pass, for code that reads the parameters."""
        if not self._trial.is_loaded and (weights := self._preview.find()) is not None:
            weights.load()

    def rest(self) -> None:
        """Wait for the exchange in flight, without applying it."""
        self._mode.wait()

    def detach(self) -> None:
        """Apply the pending update, and switch permanently to plain DDP."""
        self.settle()
        self._mode.detach()

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Temporarily include the last step's update in the weights. A single rank may do this."""
        self._preview.release()
        self._trial.unload()
        preview = self._compute_preview()
        trial = self._trial
        self._trial = preview
        try:
            with self._preview.paused(), preview.loaded():
                yield
        finally:
            self._trial = trial

    def _compute_preview(self) -> TrialWeights:
        self._mode.wait()
        preview = TrialWeights(self._optimizer)
        pending = self._mode.pending
        if pending is not None and pending.means and self._is_wanted:
            means = {parameter: mean.clone() for parameter, mean in pending.means.items()}
            with using_settings(self._optimizer, pending.settings), self._exchange.step_tracker.paused():
                preview.compute(means if self._clip_like_script(means.values()) else {})
        return preview

    def state_views(self) -> dict[str, Any]:
        """Return the residuals, the trial weights and the mean gradient that the next step applies."""
        self._mode.wait()
        self._trial.unload()
        state = self._mode.state_with_trial_weights()
        pending = self._mode.pending
        state |= {"limit": self._limit, "eval_mode": self._trains_in_eval_mode}
        if pending is not None and pending.means is not None and self._is_wanted:
            means = {name: pending.means[p] for p, name in self._names.items() if p in pending.means}
            state["pending"] = {"means": means, "settings": pending.settings}
        return state

    def restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state from `state_dict`."""
        self._preview.cancel()
        self._mode.restore(state_dict)
        self._own = None
        self._previous = None
        self._limit = state_dict.get("limit")
        self._is_wanted = True
        self._trains_in_eval_mode = state_dict.get("eval_mode", False)
        if "pending" in state_dict:
            self._mode.restore_pending(state_dict["pending"])

    def remove(self) -> None:
        """Restore the shared weights, remove the hooks, and let DDP's hook exchange the gradients again."""
        self._trial.discard(free=True)
        self._saved.close()
        for handle in self._handles:
            handle.remove()
        self._exchange.step_tracker.remove(self)
        self._exchange.bypass(None)

    def close(self) -> None:
        """Remove the hooks, and stop the exchange threads."""
        self.remove()
        self._mode.close()

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Load the trial weights for a forward pass with gradients, unless it is an evaluation."""
        call_uncompiled(self._load_trial_weights)

    def _load_trial_weights(self) -> None:
        if is_under_join(self._ddp) and not self._exchange.detached:
            raise StepError(
                "The hidden exchange does not support DDP's join.",
                expected="the same number of steps on all ranks",
                next_step="Give all ranks the same number of batches, or remove 'hidden|' from the codec.",
            )
        if self._is_training():
            self._preview.release()
            self._trial.load()

    def _is_training(self) -> bool:
        return self._ddp.module.training or self._trains_in_eval_mode

    def _before_gradient(self, parameter: nn.Parameter) -> None:
        """Detect gradient accumulation onto an averaged gradient that the script has neither applied nor cleared."""
        if self._own is not None and parameter.grad is not None and bool(parameter.grad.any()):
            self._accumulates = True
        self._own = None
        self._previous = None

    @counts_as_wait
    @cpu_default_device()
    @torch.no_grad()
    def _swap_gradients(self) -> None:
        """Send this rank's gradients, and replace them with the previous step's mean, or with zeros at first."""
        self._preview.cancel()
        self._trial.discard()
        self._trains_in_eval_mode = not self._ddp.module.training
        if self._accumulates:
            raise StepError(
                "The hidden exchange needs no_sync() for gradient accumulation.",
                found="two backward passes that exchange gradients, without optimizer.step() or zero_grad() between",
                expected="one in each step",
                next_step="Run all micro-batches of a step except the last under `with model.no_sync():`.",
            )
        self._mode.mark_computed()
        self._wait_and_drop_unwanted()
        previous = self._mode.take_pending()
        scale = self._exchange.read_scale()
        means = (previous.means if previous is not None else None) or {}
        own = {
            p: torch.mul(grad, 1.0 / scale, out=self._trial.buffer(p)) for p, grad in self._mode.own_gradients().items()
        }
        for parameter in self._names:
            if parameter in means:
                gradient = torch.empty_like(parameter) if parameter.grad is None else parameter.grad
                parameter.grad = torch.mul(means[parameter], scale, out=gradient)
            elif parameter.grad is not None:
                parameter.grad = None if means else parameter.grad.zero_()
        self._previous_norm = _total_norm(means.values()) if means else math.nan
        self._own = own
        self._previous = previous if means else None
        self._is_wanted = bool(means) and not math.isfinite(self._previous_norm)
        self._mode.stage(own)
        self._stats = self._mode.send(self._exchange.weight)

    def _wait_and_drop_unwanted(self) -> None:
        self._mode.wait()
        if not self._is_wanted:
            self._mode.take_pending()

    @cpu_default_device()
    def _prepare_step(self, _optimizer: Optimizer) -> None:
        """Make the optimizer apply the previous step's gradient and hyperparameters, or skip a NaN or Inf gradient."""
        if self._own is None or self._mode.pending is None:
            return
        if self._exchange.scaler is None and calling_scaler() is not None:
            raise ConfigError(
                "The hidden exchange must know the loop's GradScaler.",
                field="sync.scaler",
                found=None,
                expected="the GradScaler that steps the optimizer",
                next_step="Set sync.scaler = scaler after calling compress.",
            )
        self._empty_steps = self._empty_steps + 1 if self._previous is None else 0
        if self._empty_steps > MAX_EMPTY_STEPS:
            raise StepError(
                "The hidden exchange cannot train this model, because the loop discards a backward pass in every step.",
                found="backward passes without optimizer.step(), as for a GAN's discriminator in the generator's step",
                expected="one backward pass that exchanges gradients in each step",
                next_step="Run the other passes under `with model.no_sync():`, or remove 'hidden|' from the codec.",
            )
        self._mode.pending.settings = read_settings(self._optimizer)
        self._is_wanted = True
        before = self._previous_norm
        if self._previous is None or not math.isfinite(before):
            self._during_step.enter_context(using_gradients(self._optimizer, {}))
            return
        grad_scale = getattr(self._optimizer, "grad_scale", None)  # a fused optimizer unscales the gradients itself
        after = _total_norm(self._mode.own_gradients().values()) / (1.0 if grad_scale is None else float(grad_scale))
        if 0.0 < after < CLIPPED_RATIO * before:
            self._limit = after * (before + 1e-6) / before  # the inverse of `clip_grad_norm_`
        self._during_step.enter_context(using_settings(self._optimizer, self._previous.settings))

    @counts_as_wait
    @cpu_default_device()
    def _after_optimizer_step(self, *_: object) -> None:
        self._during_step.close()
        own = self._own
        self._own = None
        self._previous = None
        if own is None or self._mode.pending is None:
            return
        self._mode.pending.settings = read_settings(
            self._optimizer
        )  # the step may have advanced counters in its groups
        if self._mode.pending.weight:
            self._mode.take_trial_step(own if self._clip_like_script(own.values()) else {})
        self._preview.after_step()

    def _clip_and_step(self) -> None:
        gradients = self._mode.own_gradients()
        if gradients and self._clip_like_script(gradients.values()):
            self._optimizer.step()

    def _clip_like_script(self, gradients: Iterable[Tensor]) -> bool:
        """Clip gradients in place to the script's limit, if that is known. Return whether they are finite."""
        tensors = list(gradients)
        norm = _total_norm(tensors)
        if self._limit is not None and self._limit < norm < math.inf:
            multiply(tensors, [self._limit / (norm + 1e-6)] * len(tensors))
        return math.isfinite(norm)


def _total_norm(tensors: Iterable[Tensor]) -> float:
    norms = [torch.linalg.vector_norm(tensor, dtype=torch.float32) for tensor in tensors]
    return math.hypot(*torch.stack([norm.to(norms[0].device) for norm in norms]).tolist()) if norms else 0.0
