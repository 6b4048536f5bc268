"""Store the states of any elementwise torch optimizer in 8 bits, which takes a quarter of the memory.

A step processes each parameter in chunks. It decodes a chunk's states, runs the wrapped optimizer on them, and encodes
them again, so only one chunk is in fp32 at a time. With Numba, AdamW runs as one fused pass, which rounds differently.
Numba must therefore be installed on all hosts or on none. On GPUs, AdamW rounds like that pass, with or without Triton.

States are encoded in blocks of 64 bytes with one bf16 scale, in the gradient codecs' `linear` format. To widen a
block's dynamic range, signed values are stored as their square root and second moments as their fourth root. A block's
largest values then have a relative error of at most 1.6% (3.2% for second moments), and values 100 times smaller 16%
(10%). The cost is 8.25 bits per value.

A state usually changes by less than one level per step, so with rounding to nearest it could grow but never decay.
Rounding is therefore stochastic, and unbiased for the states themselves rather than their roots. The random numbers are
equal on all ranks and after a resume. They are evenly spaced within a block, so that errors cancel, and start at a
random offset in each step.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from trainingkit.core.errors import ConfigError
from trainingkit.kernels.choice import pick
from trainingkit.kernels.interface import Kernel, RowPlan, new_flag
from trainingkit.kernels.reference.adamw import BLOCK, SCALE_BYTES, block_key, encoded_bytes, quantize_sqrt_moments
from trainingkit.models.parameters import parameter_of
from trainingkit.optim import fused_adamw

SECOND_MOMENTS = frozenset(("exp_avg_sq", "max_exp_avg_sq", "square_avg"))
"""torch's names for second-moment states."""

MIN_8BIT_ELEMENTS = 4096
"""Minimum parameter size for 8-bit states. Smaller parameters are sensitive to rounding and use little memory."""
CPU_CHUNK, GPU_CHUNK = 1 << 18, 1 << 22
"""Elements dequantized at a time, a multiple of the block size that fits the CPU cache. Each needs about 50 temporary
bytes.
"""
ROUNDINGS = "roundings"
"""State key that counts how often the states were quantized, which seeds stochastic rounding."""
ELEMENTWISE = ("AdamW", "Adam", "SGD", "NAdam", "RAdam", "RMSprop")


class SmallStates(Optimizer):
    """Wraps a PyTorch optimizer and stores the states of large parameters in 8 bits.

    `param_groups` is shared with the wrapped optimizer, so schedulers work as usual. `state_dict` holds the encoded
    bytes and restores them exactly. A state dict of the plain optimizer can also be loaded.

    Args:
        inner: The optimizer to wrap. Existing states are encoded in the next step.

    Raises:
        ConfigError: If the optimizer is not elementwise.
    """

    def __init__(self, inner: Optimizer) -> None:
        _check_support(inner, sharded=False)  # the trainer swaps DTensors for local shards before the first step
        super().__init__(inner.param_groups, inner.defaults)
        self._inner = inner
        self.state.update(inner.state)
        inner.state.clear()

    @torch.no_grad()
    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update every parameter that has a gradient, and return the result of `closure`."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        cpu_tasks: list[Callable[[], None]] = []
        for group in self.param_groups:
            with_grad = [parameter for parameter in group["params"] if parameter.grad is not None]
            large = [parameter for parameter in with_grad if _is_large(parameter)]
            large_ids = {id(parameter) for parameter in large}
            self._update(group, {p: self.state[p] for p in with_grad if id(p) not in large_ids})
            for parameter in large:
                if not parameter.numel():  # an empty shard would never advance a loaded step count, but might save it
                    self.state.pop(parameter, None)
                    continue
                stored, flat = self.state[parameter], parameter.detach().contiguous().view(-1)
                assert parameter.grad is not None
                gradient = parameter.grad.contiguous().view(-1)
                if parameter.is_contiguous() and fused_adamw.supports_cpu_step(self._inner, group, parameter, stored):
                    cpu_tasks += fused_adamw.cpu_tasks(group, flat, gradient, stored)
                else:
                    self._update_large(group, flat, gradient, stored)
                    if not parameter.is_contiguous():
                        parameter.copy_(flat.view(parameter.shape))
        fused_adamw.run_tasks(cpu_tasks)
        return loss

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore the state without torch's cast of uint8 states to the parameter dtype."""
        with torch.optim.preserve_state_dtype_on_load(False):  # Floating-point states follow their parameter.
            super().load_state_dict(state_dict)
        ordered = [parameter for group in self.param_groups for parameter in group["params"]]
        numbers = [number for group in state_dict["param_groups"] for number in group["params"]]
        for parameter, number in zip(ordered, numbers, strict=True):
            for name, value in state_dict["state"].get(number, {}).items():
                if isinstance(value, Tensor) and value.dtype == torch.uint8:
                    self.state[parameter][name] = value.to(parameter.device, copy=True)

    def _update(self, group: Mapping[str, Any], states: Mapping[Tensor, dict[str, Any]]) -> None:
        """Run the wrapped optimizer on these tensors, updating their states in place."""
        if not states:
            return
        groups, self._inner.param_groups = self._inner.param_groups, [{**group, "params": list(states)}]
        self._inner.state.update(states)
        try:
            self._inner.step()
        finally:
            self._inner.param_groups = groups
            self._inner.state.clear()

    def _update_large(self, group: Mapping[str, Any], flat: Tensor, gradient: Tensor, stored: dict[str, Any]) -> None:
        """Update flat tensors with a GPU kernel, or else in chunks."""
        # The first step creates the states here. A run that took more steps here keeps this path and its rounding.
        if stored.get(ROUNDINGS, 0) <= 1 and fused_adamw.try_gpu_step(self._inner, group, flat, gradient, stored):
            return
        count, roundings = len(flat), stored.pop(ROUNDINGS, 0) + 1
        new: dict[str, Any] = {ROUNDINGS: roundings}
        chunk_size = GPU_CHUNK if flat.device.type == "cuda" else CPU_CHUNK
        for start in range(0, count, chunk_size):
            stop = min(count, start + chunk_size)
            chunk = flat[start:stop].float()
            chunk.grad = gradient[start:stop].float()
            state = {name: _read_chunk(name, value, count, start, stop) for name, value in stored.items()}
            for name in SECOND_MOMENTS & state.keys():
                for other in state.keys() - SECOND_MOMENTS:
                    if _is_elementwise_state(state[other], chunk):
                        # Never divide by a second moment that was rounded to zero.
                        state[other].mul_(state[name].sign())
            self._update(group, {chunk: state})
            if flat.dtype != chunk.dtype:
                flat[start:stop] = chunk
            for name, value in state.items():
                if not _is_elementwise_state(value, chunk):
                    new[name] = value
                    continue
                if start == 0:
                    previous = stored.get(name)
                    is_encoded = isinstance(previous, Tensor) and previous.dtype == torch.uint8
                    size = encoded_bytes(count)
                    new[name] = previous if is_encoded else torch.empty(size, dtype=torch.uint8, device=flat.device)
                code = new[name][encoded_bytes(start) : encoded_bytes(stop)]
                encode_state(value, code, square=name in SECOND_MOMENTS, step=roundings, start=start)
        stored.update(new)


def small_states(optimizer: Optimizer) -> SmallStates:
    """Store a torch optimizer's states in 8 bits. For AdamW, that is 2 bytes per parameter instead of 8.

    Args:
        optimizer: An elementwise optimizer, such as `torch.optim.AdamW`. Use the returned optimizer in its place.

    Raises:
        ConfigError: If the optimizer is not elementwise or its parameters are sharded.

    Example:
        optimizer = trainingkit.small_states(torch.optim.AdamW(model.parameters(), lr=3e-4))
    """
    _check_support(optimizer, sharded=_is_sharded(optimizer))
    return SmallStates(optimizer)


def supports_small_states(optimizer: Optimizer) -> bool:
    """Return whether `small_states` supports this optimizer."""
    return type(optimizer).__name__ in ELEMENTWISE and not _is_sharded(optimizer)


def _is_sharded(optimizer: Optimizer) -> bool:
    tensors = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    return any(type(tensor) not in (Tensor, torch.nn.Parameter) for tensor in tensors)


def _check_support(inner: Optimizer, *, sharded: bool) -> None:
    kind = type(inner).__name__
    if kind in ELEMENTWISE and not sharded:
        return
    raise ConfigError(
        "The states of this optimizer cannot be kept in 8 bits.",
        field="optimizer.states",
        found="sharded parameters" if sharded else kind,
        expected="unsharded parameters" if sharded else f"one of: {', '.join(ELEMENTWISE)}",
        next_step="Shard the model with a recipe: parallel.shard works with optimizer.states = '8bit'."
        if sharded
        else "Leave states in fp32 (in a recipe: optimizer.states = 'fp32').",
    )


def _is_large(parameter: Tensor) -> bool:
    """Return whether the parameter's states are stored in 8 bits, which requires a dense gradient."""
    dense = parameter.grad is not None and parameter.grad.layout is torch.strided
    count = parameter_of(parameter).numel()  # all shards of a parameter store their states in the same format
    return dense and count >= MIN_8BIT_ELEMENTS and parameter.dtype in (torch.float32, torch.bfloat16, torch.float16)


def _read_chunk(name: str, value: Any, count: int, start: int, stop: int) -> Any:
    """Return an fp32 copy of one chunk of a state."""
    if not isinstance(value, Tensor):
        return value
    if value.dtype == torch.uint8:
        code = value[encoded_bytes(start) : encoded_bytes(stop)]
        return decode_state(code, stop - start, square=name in SECOND_MOMENTS)
    return (value.reshape(-1)[start:stop].float() if value.numel() == count else value).clone()


def _is_elementwise_state(value: Any, chunk: Tensor) -> bool:
    return isinstance(value, Tensor) and value.shape == chunk.shape


def encode_state(values: Tensor, code: Tensor, *, square: bool, step: int = 0, start: int = 0) -> None:
    """Encode [count] fp32 values into `code`. A block that contains NaN or Inf is written as zeros.

    Args:
        code: [encoded_bytes(count)] uint8, overwritten.
        square: Whether the values are second moments, which are never negative.
        step: Seeds the stochastic rounding. It must change every time the state is written.
        start: The offset of the first value in its parameter, a multiple of `BLOCK`.
    """
    whole = len(values) // BLOCK * BLOCK
    for first, stop in ((0, whole), (whole, len(values))):
        if first < stop:
            width = min(BLOCK, stop - first)
            key = block_key(start + first, step, square=square)
            part, part_code = values[first:stop].view(-1, width), code[encoded_bytes(first) : encoded_bytes(stop)]
            roots = part.abs().sqrt_()
            roots = roots.sqrt_() if square else roots
            quantize_sqrt_moments(roots, part, part_code.view(-1, SCALE_BYTES + width), square=square, key=key)


def decode_state(code: Tensor, count: int, *, square: bool) -> Tensor:
    """Decode the output of `encode_state` to fp32 values of shape [count]."""
    plan, kernel = _pick_kernel(count, str(code.device))
    values = torch.empty(count, device=code.device)
    kernel.decode_async(plan, code, values, 1.0, False, new_flag(code.device))
    return values.square_().square_() if square else values.mul_(values.abs())


@functools.lru_cache(4096)
def _pick_kernel(count: int, device: str) -> tuple[RowPlan, type[Kernel]]:
    plan = RowPlan(
        selection="all",
        width=count,
        keep=count,
        format="linear",
        bits=8,
        block=BLOCK,
        block_bytes=BLOCK + SCALE_BYTES,
        value_bytes=encoded_bytes(count),
    )
    return plan, pick("auto", plan, device)
