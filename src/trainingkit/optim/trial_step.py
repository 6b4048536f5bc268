"""Compute the weights that an optimizer step would produce, and leave the weights and the optimizer unchanged.

AdamW on fp32 parameters takes one fused pass that only reads the moments (`kernels.trial_adamw`). Any other optimizer
takes a real step on a temporary copy of its state, without its hooks. The result needs one more copy of the weights.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence, ValuesView
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from trainingkit.compat.modules import step_without_hooks
from trainingkit.kernels.adamw import Coefficients
from trainingkit.kernels.trial_adamw import trial_kernel
from trainingkit.optim.fused_adamw import run_tasks

CPU_TASK_ELEMENTS = 1 << 20
UNFUSED_SETTINGS = ("amsgrad", "maximize", "differentiable")
SCALER_ATTRIBUTES = ("grad_scale", "found_inf")
"""A GradScaler sets these on a fused optimizer. They describe the gradients of its own step."""
PROBED_STEPS = 12
"""Lookahead and Ranger return to their slow weights only every five to ten steps."""

# Rough speeds of a CPU core and of a GPU.
BYTES_PER_S = {"cpu": 1.6e10, "gpu": 5e11}
FLOPS = {"cpu": 7e10, "gpu": 5e13}
FUSED_BYTES, GENERIC_BYTES = 40, 80
"""Memory traffic per parameter: copying and clipping the rank's own gradient, and the trial step."""

Settings = list[dict[str, Any]]
"""The numeric hyperparameters of each parameter group."""


class TrialWeights:
    """The weights that an optimizer step would produce (a "trial step"), which can temporarily replace the real ones.

    Args:
        step: Steps the optimizer, if `optimizer.step()` is not enough.

    Attributes:
        weights: The result of the latest trial step, for each parameter that had a gradient. Not valid while loaded.
    """

    def __init__(self, optimizer: Optimizer, step: Callable[[], object] | None = None) -> None:
        self.weights: dict[Tensor, Tensor] = {}
        self._optimizer = optimizer
        self._step = step
        self._buffers: dict[Tensor, Tensor] = {}
        self._is_loaded = False

    def buffer(self, parameter: Tensor) -> Tensor:
        """Return the buffer for a parameter's next trial weights. Until they are computed, it may hold the gradient."""
        if parameter not in self._buffers:
            self._buffers[parameter] = torch.empty_like(parameter.detach())
        return self._buffers[parameter]

    @torch.no_grad()
    def compute(self, gradients: Mapping[Tensor, Tensor]) -> None:
        """Take a trial step from the current weights. The gradients may be overwritten."""
        self.discard()
        groups = [(group, p) for group in self._optimizer.param_groups for p in group["params"] if p in gradients]
        if self._step is None and all(self._is_fusable(group, p, gradients[p]) for group, p in groups):
            self._take_fused_step(groups, gradients)
        else:
            self._take_generic_step({parameter: gradients[parameter] for _, parameter in groups})
        self.weights = {parameter: self._buffers[parameter] for _, parameter in groups}

    @property
    def is_loaded(self) -> bool:
        """Whether the parameters hold the trial weights."""
        return self._is_loaded

    def load(self) -> None:
        """Put the trial weights into the parameters, without copying."""
        if not self._is_loaded:
            self._is_loaded = True
            _swap(self.weights)

    def unload(self) -> None:
        """Put the real weights back."""
        if self._is_loaded:
            self._is_loaded = False
            _swap(self.weights)

    @contextlib.contextmanager
    def loaded(self) -> Iterator[None]:
        """Use the trial weights within a block."""
        self.load()
        try:
            yield
        finally:
            self.unload()

    def discard(self, *, free: bool = False) -> None:
        """Put the real weights back and forget the trial weights. With `free`, also release their memory."""
        self.unload()
        self.weights = {}
        if free:
            self._buffers = {}

    def _is_fusable(self, group: Mapping[str, Any], parameter: Tensor, gradient: Tensor) -> bool:
        state = self._optimizer.state.get(parameter, {})
        if type(self._optimizer) is not torch.optim.AdamW or "exp_avg" not in state:
            return False
        tensors = (parameter, gradient, state["exp_avg"], state["exp_avg_sq"])
        is_plain = all(each.dtype == torch.float32 and each.is_contiguous() for each in tensors)
        return is_plain and not any(group.get(name) for name in UNFUSED_SETTINGS)

    def _take_fused_step(self, groups: Sequence[tuple[Any, Tensor]], gradients: Mapping[Tensor, Tensor]) -> None:
        states = [self._optimizer.state[parameter] for _, parameter in groups]
        cpu_tasks: list[Callable[[], None]] = []
        for (group, parameter), state, steps in zip(groups, states, _read_steps(states), strict=True):
            at = Coefficients.at(steps + 1, float(group["lr"]), group["betas"], group["eps"], group["weight_decay"])
            tensors = self.buffer(parameter), parameter, gradients[parameter], state["exp_avg"], state["exp_avg_sq"]
            flat, kernel = [each.detach().view(-1) for each in tensors], trial_kernel(str(parameter.device))
            if parameter.is_cpu:
                pieces = zip(*(each.split(CPU_TASK_ELEMENTS) for each in flat), strict=True)
                cpu_tasks += [partial(kernel, *piece, at) for piece in pieces]
            elif parameter.numel():
                partial(kernel, *flat, at)()
        run_tasks(cpu_tasks)

    def _take_generic_step(self, gradients: dict[Tensor, Tensor]) -> None:
        optimizer, copies = self._optimizer, {parameter: self.buffer(parameter) for parameter in gradients}
        for parameter, copy in copies.items():
            if gradients[parameter] is copy:
                gradients[parameter] = copy.clone()
            copy.copy_(parameter)
        _swap(copies)
        try:
            with _temporary_state(optimizer), using_gradients(optimizer, gradients):
                (self._step or optimizer.step)()
        finally:
            _swap(copies)


def is_known_optimizer(optimizer: Optimizer) -> bool:
    """Return whether the optimizer is one of PyTorch's or TrainingKit's, whose state a trial step leaves unchanged."""
    return f"{type(optimizer).__module__}.".startswith(("torch.optim.", "trainingkit.optim."))


def wraps_another_optimizer(optimizer: Optimizer) -> bool:
    """Return whether an optimizer keeps state in other optimizers, which a trial step would change."""
    if is_known_optimizer(optimizer):
        return False
    values = [value.values() if isinstance(value, dict) else value for value in vars(optimizer).values()]
    held = (each for value in values for each in (value if isinstance(value, list | tuple | ValuesView) else [value]))
    return any(isinstance(each, Optimizer) and each is not optimizer for each in held)


@torch.no_grad()
def measure_kept_change(optimizer: Optimizer) -> float:
    """Return the share of a change to the weights that survives the next steps. With master weights, it is 0.

    It compares trial steps of the largest parameter, from its weights and from half of them.
    """
    weights = [weight for group in optimizer.param_groups for weight in group["params"]]
    weight = max(filter(optimizer.state.get, weights), key=Tensor.numel, default=None)
    if weight is None or not weight.any():
        return 1.0
    results = []
    for factor in (1.0, 0.5):
        result = {weight: factor * weight}
        _swap(result)
        try:
            with _temporary_state(optimizer), using_gradients(optimizer, {}):
                for _ in range(PROBED_STEPS):
                    weight.grad = torch.zeros_like(weight)
                    optimizer.step()
        finally:
            _swap(result)
        results.append(result[weight].float())
    return float(results[0].dist(results[1]) / (0.5 * weight.float().norm()))


def copied_state_bytes(optimizer: Optimizer) -> int:
    """Estimate the size of the state that a trial step copies, assuming two moments per parameter."""
    trained = [each for group in optimizer.param_groups for each in group["params"] if each.requires_grad]
    is_plain = all(each.dtype == torch.float32 and each.is_contiguous() for each in trained)
    is_unfused = any(group.get(name) for group in optimizer.param_groups for name in UNFUSED_SETTINGS)
    if type(optimizer) is torch.optim.AdamW and is_plain and not is_unfused:
        return 0
    return 2 * sum(each.nbytes for each in trained)


def _swap(others: Mapping[Tensor, Tensor]) -> None:
    """Exchange the storage of each parameter with that of its counterpart."""
    for parameter, other in others.items():
        parameter.data, other.data = other.data, parameter.data


def _read_steps(states: Sequence[Mapping[str, Any]]) -> list[int]:
    """Return the step counters, waiting only once for those on a GPU."""
    counters = [torch.as_tensor(state["step"]) for state in states]
    if len({counter.device for counter in counters}) == 1:
        return [int(value) for value in torch.stack(counters).tolist()]
    return [int(counter) for counter in counters]


@contextlib.contextmanager
def _temporary_state(optimizer: Optimizer) -> Iterator[None]:
    """Let `optimizer.step()` run without hooks, and undo its changes to the optimizer afterwards."""
    tables: list[Any] = [vars(optimizer), optimizer.state, *optimizer.param_groups]
    saved = [dict(table) for table in tables]
    try:
        optimizer.state.update(_clone(saved[1]))
        vars(optimizer)["step"] = step_without_hooks(optimizer)
        for name in SCALER_ATTRIBUTES:
            vars(optimizer).pop(name, None)
        yield
    finally:
        for table, contents in zip(tables, saved, strict=True):
            table.clear()
            table.update(contents)


def _clone(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _clone(item) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_clone(item) for item in value)
    return value.clone() if isinstance(value, Tensor) else value


@contextlib.contextmanager
def using_gradients(
    optimizer: Optimizer, gradients: Mapping[Tensor, Tensor], others: Sequence[Tensor] = ()
) -> Iterator[None]:
    """Temporarily replace `.grad` of the optimizer's parameters and of `others`. Those not in `gradients` get None."""
    saved = {p: p.grad for p in (*others, *(p for group in optimizer.param_groups for p in group["params"]))}
    try:
        for parameter in saved:
            parameter.grad = gradients.get(parameter)
        yield
    finally:
        for parameter, gradient in saved.items():
            parameter.grad = gradient


def read_settings(optimizer: Optimizer) -> Settings:
    """Return the hyperparameters that a scheduler may change, as Python numbers."""
    groups = ({name: _as_numbers(value) for name, value in group.items()} for group in optimizer.param_groups)
    return [{name: value for name, value in group.items() if value is not None} for group in groups]


@contextlib.contextmanager
def using_settings(optimizer: Optimizer, settings: Settings) -> Iterator[None]:
    """Temporarily set the optimizer's hyperparameters to values saved by `read_settings`."""
    replaced = []
    for group, earlier in zip(optimizer.param_groups, settings, strict=False):  # groups may have been added since
        for name, value in earlier.items():
            if name in group and _as_numbers(group[name]) != _as_numbers(value):
                replaced.append((group, name, group[name]))
                group[name] = _as_numbers(value)
    try:
        yield
    finally:
        for group, name, value in replaced:
            group[name] = value


def _as_numbers(value: Any) -> Any:
    """Return a hyperparameter as a number or a tuple of numbers, or None if it is neither."""
    if isinstance(value, torch.nn.Parameter):
        return None
    if isinstance(value, tuple | list):
        items = tuple(_as_numbers(item) for item in value)
        return items if items and None not in items else None
    if getattr(value, "shape", None) in ((), (1,)):
        return value.item()
    return value if isinstance(value, int | float) else None


def trial_step_seconds(optimizer: Optimizer) -> float:
    """Estimate the time that an overlapped exchange's trial step takes, from the parameters' shapes and device type."""
    traffic = FUSED_BYTES if type(optimizer) is torch.optim.AdamW else GENERIC_BYTES
    seconds = 0.0
    for group in optimizer.param_groups:
        for parameter in (each for each in group["params"] if each.requires_grad and each.numel()):
            kind = "cpu" if parameter.is_cpu else "gpu"
            seconds += traffic * parameter.numel() / BYTES_PER_S[kind]
            if "ns_steps" in group:  # Muon's Newton-Schulz iterations
                short, long = sorted((len(parameter), parameter.numel() // len(parameter)))
                seconds += group["ns_steps"] * short**2 * (4 * long + 2 * short) / FLOPS[kind]
    return seconds
