"""Multiply by frozen weights in int8, forward and backward (docs/design/models.md).

For x [tokens, in] and W [out, in], x W^T = (x S H) (W S^-1 H)^T. The diagonal S moves the magnitude of outlier channels
into the weight (Xiao et al., "SmoothQuant", 2023), and the Hadamard rotation H spreads what remains. Both factors are
then rounded with one scale per row. Backward does the same with the output's gradient and W^T.

Each pass has its own int8 copy of W, which makes 2 bytes per weight. The parameter itself is offloaded
(`models.streaming`), so evaluation, digests and all other readers get its original values.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from trainingkit.cluster.machine import matmul_instructions
from trainingkit.compat.int8_matmul import INPUT_DTYPES, WEIGHT_LEVELS, PackedInt8
from trainingkit.compat.modules import parameter_table
from trainingkit.compat.tensors import version, view_base
from trainingkit.kernels.int8_matmul import Avx2Int8
from trainingkit.kernels.rotation import QuantizedRows, quantize_rotated
from trainingkit.models.deferred import stored_values
from trainingkit.models.forward_wrappers import NO_ADDENDS, Addends, Forward, frozen_matmul
from trainingkit.models.speedups import INT8, TALLY
from trainingkit.models.streaming import WeightCache

FORWARD, BACKWARD = "forward", "backward"
MIN_VOCABULARY, VOCABULARY_SLICE = 30_000, 2048
"""A weight with this many outputs is processed in slices, and its backward pass stays exact.

Rounding the gradient of logits drops the many small probabilities. That error is small but biased, and slows learning.
"""
MIN_CHANNEL_ENERGY = 0.01
"""Smoothing assumes at least this share of the mean energy in a channel, which other inputs may use more."""
REQUANTIZE_STEPS = {FORWARD: 4, BACKWARD: 8}
"""The steps after which a CPU quantizes a pass's weight again, with other random signs in S.

Adapters would learn to compensate for a constant rounding error, which the exported model does not have. Independent
errors average out instead. A GPU keeps its first copy, since it would have to fetch every weight from the host.
"""


def channel_energy(rows: Tensor) -> Tensor:
    """Return each column's mean square after normalizing the rows, since each row gets its own scale."""
    squares = rows.float().square()
    return squares.div_(squares.sum(1, keepdim=True).clamp_min_(torch.finfo().tiny)).mean(0)


def smoothing_factors(input_energy: Tensor, weight_energy: Tensor) -> Tensor:
    """Return the diagonal of S that gives each channel the same energy in both operands.

    The factors are rounded coarsely, so that measuring again reproduces them. Random signs keep the rotation from
    concentrating a block's mean in one value.
    """

    def floored(energy: Tensor) -> Tensor:
        energy = (energy / energy.mean()).nan_to_num(1.0).cpu()
        return energy + energy.median().clamp_min(MIN_CHANNEL_ENERGY) / 2

    half_octaves = (floored(weight_energy) / floored(input_energy)).log2().div(2).round()
    return _with_random_signs((half_octaves / 2).exp2(), seed=0).to(input_energy.device)


class InputQuantizer:
    """Quantizes an input once for all `users`, the layers that multiply it, such as query, key and value."""

    def __init__(self, factors: Tensor, users: int = 1) -> None:
        self.factors = factors
        self._users = users
        self._latest: dict[Hashable, tuple[QuantizedRows, weakref.ref[Tensor]]] = {}
        self._uses_left = 0

    def __call__(self, x: Tensor) -> QuantizedRows:
        """Return the codes and scales of x [tokens, in]. They are kept until their last use, or until x is freed."""
        if self._users == 1 or x.is_inference():
            return _quantize_input(x, self.factors)
        key, latest = (x.data_ptr(), version(x), x.shape, x.stride()), self._latest
        if key not in latest:
            latest.clear()
            owner = x if (base := view_base(x)) is None else base
            latest[key] = _quantize_input(x, self.factors), weakref.ref(owner, lambda _: latest.clear())
            self._uses_left = self._users
        self._uses_left -= 1
        return (latest[key] if self._uses_left else latest.pop(key))[0]

    def reseed(self, seed: int) -> None:
        """Redraw the smoothing factors' random signs. The layers in `users` must then requantize their weights."""
        self.factors = _with_random_signs(self.factors, seed)
        self._latest.clear()


@dataclass(frozen=True)
class Int8Copy:
    """An int8 copy of a weight, stored in slices, for either the forward or the backward matmul.

    Attributes:
        mean: The mean row of a vocabulary's weight. It is large and cancels in the softmax, so it is not quantized.
    """

    slices: list[PackedInt8 | Avx2Int8]
    mean: Tensor | None

    @classmethod
    def of(cls, weight: Tensor, direction: str, factors: Tensor) -> Int8Copy:
        """Quantize a weight [out, in] for inputs that are multiplied by `factors`."""
        weight = weight if direction == FORWARD else weight.t()
        parts, inverse, levels = _output_slices(weight), factors.reciprocal(), WEIGHT_LEVELS[weight.device.type]
        mean = weight[::8].float().mean(0) if len(parts) > 1 else None
        centered = (weight[rows] if mean is None else weight[rows] - mean for rows in parts)
        return cls([_pack(quantize_rotated(each, inverse, levels)) for each in centered], mean)

    def multiply(self, x: Tensor, quantizer: InputQuantizer, width: int, addends: Addends = NO_ADDENDS) -> Tensor:
        """Return the pass's result [tokens, width] plus `addends`, in the dtype of `x`."""
        codes, scales = quantizer(x)
        if self.mean is None:
            (weight,) = self.slices
            if isinstance(weight, Avx2Int8) and x.dtype == torch.float32:
                return weight.multiply(
                    codes, scales, addends.factors, addends.total, accumulate=addends.total is not None
                )
            return addends.add_to(weight.multiply(codes, scales).to(x.dtype))
        output, shift = x.new_empty((len(x), width)), (x * self.mean).sum(1, keepdim=True)
        for part, columns in zip(self.slices, output.split(VOCABULARY_SLICE, 1), strict=True):
            if isinstance(part, Avx2Int8) and output.dtype == shift.dtype == torch.float32:
                part.multiply(codes, scales, (shift, shift.new_ones((1, columns.shape[1]))), columns)
            else:
                torch.add(part.multiply(codes, scales), shift, out=columns)
        return addends.add_to(output)


class Int8Matmul:
    """The `FrozenMatmul` and forward wrapper of an `nn.Linear` or `Conv1D`.

    A pass is exact until it is enabled, and while the layer is in evaluation mode.

    Args:
        cache: Holds the int8 copies. While the weight is streamed, they are made again for each use.
    """

    _read_shared: Callable[[], Tensor] | None = None

    def __init__(self, layer: Any, cache: WeightCache) -> None:
        self._layer = layer
        self._cache = cache
        self._quantizers: dict[str, InputQuantizer] = {}
        self._seeds = {FORWARD: 0, BACKWARD: 0}
        self._widths: dict[str, int] = dict(zip((FORWARD, BACKWARD), matmul_shape(layer), strict=True))

    def __getstate__(self) -> dict[str, Any]:
        """Disable int8 in a copied or pickled layer, because oneDNN's packed weights cannot be copied."""
        return self.__dict__ | {"_cache": WeightCache(), "_quantizers": {}}

    def __call__(self, _forward: Forward, x: Tensor) -> Tensor:
        """Return the layer's output in the dtype of autocast, or else of `x`."""
        if torch.is_autocast_enabled(x.device.type):
            x = x.to(torch.get_autocast_dtype(x.device.type))
        output = _FrozenLinear.apply(x.reshape(-1, x.shape[-1]), self).view(*x.shape[:-1], self._widths[FORWARD])
        return output if self._layer.bias is None else output + self._layer.bias.to(x.dtype)

    @property
    def passes(self) -> set[str]:
        """The directions (forward, backward) in which this layer uses int8."""
        return set(self._quantizers)

    def enable(self, direction: str, quantizer: InputQuantizer, weight: Tensor) -> None:
        """Use int8 in a pass. `weight` is the result of `read_weight`."""
        self.disable(direction)
        self._quantizers[direction] = quantizer
        self._cache.get(quantizer, lambda: Int8Copy.of(weight, direction, quantizer.factors))

    def disable(self, direction: str) -> None:
        """Stop using int8 in a pass, and free its quantized copy of the weight."""
        self._cache.discard(self._quantizers.pop(direction, None))

    def begin_step(self, step: int) -> None:
        """Quantize the weight again if that is due. The result depends only on `step`, so a resumed run repeats it."""
        for direction, quantizer in list(self._quantizers.items()):
            seed = step // REQUANTIZE_STEPS[direction]
            if seed != self._seeds[direction] and quantizer.factors.device.type == "cpu":
                quantizer.reseed(seed)
                self.enable(direction, quantizer, self.read_weight())
                self._seeds[direction] = seed

    def read_weight(self) -> Tensor:
        """Read the original weight [out, in], possibly in the checkpoint's narrower dtype."""
        weight = stored_values(parameter_table(self._layer)["weight"])
        return weight if isinstance(self._layer, nn.Linear) else weight.t()

    @contextlib.contextmanager
    def cached_weight(self) -> Iterator[None]:
        """Let the exact passes within this context share one read of the weight, if they run on a CPU."""
        self._read_shared = functools.cache(self.read_weight)
        try:
            yield
        finally:
            self._read_shared = None

    def forward(self, x: Tensor) -> Tensor:
        """Return `x @ W.T` for x [tokens, in]."""
        return self._multiply(x, FORWARD)

    def backward(self, gradient: Tensor) -> Tensor:
        """Return `gradient @ W` for a gradient [tokens, out]."""
        return self._multiply(gradient, BACKWARD)

    def forward_adding(self, x: Tensor, addends: Addends) -> Tensor:
        """Return `x @ W.T` plus `addends`."""
        return self._multiply(x, FORWARD, addends)

    def backward_adding(self, gradient: Tensor, addends: Addends) -> Tensor:
        """Return `gradient @ W` plus `addends`."""
        return self._multiply(gradient, BACKWARD, addends)

    def in_int8(self, x: Tensor, direction: str, addends: Addends = NO_ADDENDS) -> Tensor:
        """Run an enabled pass in int8, whatever the layer's mode."""
        quantizer = self._quantizers[direction]
        copy = self._cache.get(quantizer, lambda: Int8Copy.of(self.read_weight(), direction, quantizer.factors))
        return copy.multiply(x, quantizer, self._widths[direction], addends)

    def _multiply(self, x: Tensor, direction: str, addends: Addends = NO_ADDENDS) -> Tensor:
        if direction in self._quantizers and self._layer.training and len(x):
            if TALLY.is_counting:
                TALLY.hit(INT8)
            return self.in_int8(x, direction, addends)
        read = self._read_shared if self._read_shared and x.is_cpu else self.read_weight
        return addends.add_to(exact_matmul(x, read(), direction))


class _FrozenLinear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, matmul: Int8Matmul) -> Tensor:
        """Multiply x [tokens, in] by the weight. No activation is saved."""
        ctx.matmul = matmul
        return matmul.forward(x)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradient of x."""
        return ctx.matmul.backward(gradients[0]), None


def int8_matmuls(model: nn.Module) -> list[Int8Matmul]:
    """Return the matmuls of a model's int8 layers."""
    return [each for each in map(frozen_matmul, model.modules()) if isinstance(each, Int8Matmul)]


def matmul_shape(layer: Any) -> tuple[int, int]:
    """Return the numbers of outputs and inputs of an `nn.Linear` or `Conv1D`."""
    rows, columns = layer.weight.shape
    return (rows, columns) if isinstance(layer, nn.Linear) else (columns, rows)


def exact_matmul(x: Tensor, weight: Tensor, direction: str) -> Tensor:
    """Run a pass in the dtype of `x`. A vocabulary's weight [out, in] is cast one slice at a time."""
    parts = [slice(None)] if weight.dtype == x.dtype else _output_slices(weight)
    if direction == FORWARD:
        output = x.new_empty((len(x), len(weight)))
        for rows in parts:
            torch.mm(x, weight[rows].to(x.dtype).t(), out=output[:, rows])
        return output
    with torch.autocast(x.device.type, enabled=False):
        products = ((x[:, rows] @ weight[rows].to(x.dtype)).float() for rows in parts)
        return functools.reduce(Tensor.add_, products).to(x.dtype)


@functools.cache
def unsupported_reason(device: torch.device) -> str | None:
    """Return why a device's int8 kernel cannot be used, or None. It is tested on inputs that are likely to saturate."""
    levels, dtype = WEIGHT_LEVELS[device.type], INPUT_DTYPES[device.type]
    try:
        weight = torch.full((64, 64), levels, dtype=torch.int8, device=device)
        x = torch.full_like(weight, torch.iinfo(dtype).max, dtype=dtype)
        scales = torch.ones((64, 1), device=device)
        product = PackedInt8(weight, scales).multiply(x, scales).cpu()
    except torch.OutOfMemoryError:
        raise
    except RuntimeError, AttributeError:
        return "PyTorch has no int8 matmul for this device"
    return None if (product == 64 * 127 * levels).all() else "this device's int8 matmul is inexact"


def _pack(weight: QuantizedRows) -> PackedInt8 | Avx2Int8:
    """Lay out a weight for the fastest kernel. All kernels of a CPU give the same products."""
    return Avx2Int8(*weight) if _lacks_vnni() and Avx2Int8.supports(weight.codes) else PackedInt8(*weight)


@functools.cache
def _lacks_vnni() -> bool:
    return matmul_instructions()[-1:] in (["avx2"], ["avx512f"])


def _with_random_signs(factors: Tensor, seed: int) -> Tensor:
    bits = torch.randint(2, factors.shape, generator=torch.Generator().manual_seed(seed), device="cpu")
    return factors.abs() * (2 * bits - 1)


def _quantize_input(x: Tensor, factors: Tensor) -> QuantizedRows:
    return quantize_rotated(x, factors, dtype=INPUT_DTYPES[x.device.type])


def _output_slices(weight: Tensor) -> list[slice]:
    step = VOCABULARY_SLICE if len(weight) >= MIN_VOCABULARY else len(weight)
    return [slice(start, start + step) for start in range(0, len(weight), step)]
