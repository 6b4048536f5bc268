"""Build a randomly initialized model without its matrices, so that a rank draws only its part (docs/design/models.md).

The model's own constructor and initializers run as usual, but each matrix is a tensor without storage that records what
is written to it: `normal_(0, 0.02)`, for example, and then `zero_()` on the padding row. The matrix then becomes a
`DeferredTensor` that replays these writes on the tiles that are read. Each tile has its own seed, so a value depends
only on its position, and not on which rank reads it. Vectors and buffers are ordinary tensors.

A constructor that reads a matrix, or writes it with an operator that is not elementwise, cannot be replayed by tile.
Such a model is built eagerly.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, NoReturn

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.overrides import TorchFunctionMode

from trainingkit.compat.tensors import NO_TORCH_FUNCTION, intercept_trunc_normal, tensor_without_storage, tree_leaves
from trainingkit.core.logging import LOG
from trainingkit.models.deferred import Box, DeferredTensor, Region, replace_data
from trainingkit.models.registry import MIN_DEFERRED_PARAMETERS, Initialization

TILE_COLUMNS = 1 << 10
TILE_ELEMENTS = 1 << 14
"""The tile of a wide matrix has 16 rows and 1,024 columns. Changing either number changes the weights of every seed."""
MAX_KEPT_ELEMENTS = 1 << 20
"""The size of the largest ordinary tensor that is kept as the source of a matrix's values."""
SEEDS = 1 << 32
"""PyTorch's CPU generator uses only the low 32 bits of a seed."""

_aten: Any = torch.ops.aten
_DRAWS = (_aten.normal_, _aten.uniform_)
_FILLS = (_aten.zero_, _aten.fill_)
_UPDATES = (_aten.mul_, _aten.div_, _aten.add_, _aten.sub_, _aten.clamp_, _aten.erfinv_)


class UnknownInitializer(Exception):
    """Raised if a model's initialization cannot be replayed by tile."""


def build_random(build: Callable[[], nn.Module], init: Initialization) -> nn.Module:
    """Return `build()`, with deferred matrices if `init` asks for them and the model allows it.

    Args:
        build: Constructs and initializes the model, with PyTorch's global generator. It may be called more than once.
        init: The value of `model.init`.
    """
    model = _try_deferred(build, init)
    return build() if model is None else model


def defers_random(build: Callable[[], nn.Module], init: Initialization) -> bool:
    """Return whether `build_random` would defer the matrices, without allocating them or changing the random state."""
    with torch.random.fork_rng(devices=[]):
        return _try_deferred(build, init) is not None


def _try_deferred(build: Callable[[], nn.Module], init: Initialization) -> nn.Module | None:
    """Return the model with deferred matrices, or None with the random state unchanged."""
    if init == "eager" or torch.get_default_device().type == "meta":
        return None
    random_state = torch.get_rng_state()
    try:
        if init == "deferred" or _count_parameters(build) >= MIN_DEFERRED_PARAMETERS:
            return _build_deferred(build)
    except Exception as error:  # The eager build repeats any failure that has another cause.
        LOG.info("The model's initialization cannot be deferred: %s", str(error))
    torch.set_rng_state(random_state)
    return None


def _count_parameters(build: Callable[[], nn.Module]) -> int:
    with torch.device("meta"), torch.random.fork_rng(devices=[]):
        return sum(parameter.numel() for parameter in build().parameters())


def _build_deferred(build: Callable[[], nn.Module]) -> nn.Module:
    seeds = _SeedCounter(int(torch.randint(SEEDS, ())))

    def start_recording(_module: nn.Module, _name: str, parameter: Any) -> None:
        is_matrix = parameter.dim() > 1 and parameter.is_floating_point() and parameter.numel() > 0
        if type(parameter) is nn.Parameter and is_matrix and parameter.is_contiguous():
            _swap(parameter, _RecordingTensor(_View.whole(_Matrix(parameter.data, seeds))))

    with (
        register_module_parameter_registration_hook(start_recording),
        intercept_trunc_normal(_RecordingTensor, _RecordingTensor.record_draw),
        _UntouchedZeros(),
    ):
        model = build()
    _finish_recording(model)
    return model


def _finish_recording(model: nn.Module) -> None:
    """Turn each recording parameter into a `DeferredTensor`."""
    finished: set[_Matrix] = set()
    for name, parameter in model.named_parameters():
        if not isinstance(parameter, _RecordingTensor):
            continue
        matrix = parameter.window.matrix
        if matrix in finished or parameter.shape != matrix.shape:
            raise UnknownInitializer(f"{name} is a view of another parameter")
        if not matrix.is_initialized:
            raise UnknownInitializer(f"no initializer overwrites all of {name}")
        finished.add(matrix)
        _swap(parameter, DeferredTensor(Region(matrix.read, matrix.box), parameter))
    attributes = [value for module in model.modules() for value in vars(module).values()]
    if any(isinstance(leaf, _RecordingTensor) for leaf in tree_leaves(attributes)):
        raise UnknownInitializer("a module keeps a view of a parameter")


def _swap(parameter: Tensor, values: Tensor) -> None:
    """Replace a parameter's values, and keep the attributes that the model has given it."""
    attributes = {key: value for key, value in vars(parameter).items() if key != "window"}
    replace_data(parameter, values)
    vars(parameter).update(attributes)


class _UntouchedZeros(TorchFunctionMode):
    """Takes large `torch.zeros` from `calloc`. Llama 4 would otherwise write gigabytes before it registers them."""

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if func is torch.zeros and kwargs.keys() <= {"dtype"}:
            like = func(*args, **kwargs, device="meta")
            if like.numel() > MAX_KEPT_ELEMENTS:
                return torch.from_numpy(np.zeros(like.nbytes, np.uint8)).view(like.dtype).view(like.shape)
        return func(*args, **kwargs)


class _SeedCounter:
    """Hands out consecutive seeds. Hashed ones would collide among the millions of tiles of a large model."""

    def __init__(self, first: int) -> None:
        self._next = first

    def reserve(self, count: int) -> int:
        """Return the first of `count` unused seeds."""
        first = self._next
        self._next += count
        return first


@dataclass(frozen=True)
class _Write:
    """One in-place operation on a part of a matrix.

    Args:
        box: The part that it writes.
        operation: Modifies a tensor in place, or holds the new values in the shape of `box`.
        first_seed: The seed of the matrix's first tile if the operation takes a `generator`.
    """

    box: Box
    operation: Callable[..., object] | Tensor
    first_seed: int | None = None

    def replay(self, values: Tensor, tile: Box, number: int, generator: torch.Generator) -> None:
        """Apply the operation to the `values` of the tile with this `number`."""
        overlap = _intersect(self.box, tile)
        if not all(overlap):
            return
        target = _crop(values, tile, overlap)
        if isinstance(self.operation, Tensor):
            target.copy_(_crop(self.operation, self.box, overlap))
        elif self.first_seed is None:
            self.operation(target)
        else:
            self.operation(target, generator=generator.manual_seed((self.first_seed + number) % SEEDS))


class _Matrix:
    """The writes to a parameter with two or more dimensions, from which any part of it can be computed.

    Args:
        initial: The tensor that the constructor has registered. Usually it is empty, and is overwritten at once.
    """

    def __init__(self, initial: Tensor, seeds: _SeedCounter) -> None:
        self.shape = initial.shape
        self.dtype = initial.dtype
        self.box: Box = tuple(map(range, initial.shape))
        self.is_initialized = initial.numel() <= MAX_KEPT_ELEMENTS
        self._writes = [_Write(self.box, initial)] if self.is_initialized else []
        self._seeds = seeds
        self._tile_shape = _tile_shape(initial.shape)
        self._tile_counts = [math.ceil(size / step) for size, step in zip(self.shape, self._tile_shape, strict=True)]

    def record(self, box: Box, operation: Any, *, overwrites: bool, is_random: bool = False) -> None:
        """Add a write. One that `overwrites` the whole matrix makes all earlier ones unnecessary."""
        if overwrites and box == self.box:
            self._writes.clear()
            self.is_initialized = True
        first_seed = self._seeds.reserve(math.prod(self._tile_counts)) if is_random else None
        self._writes.append(_Write(box, operation, first_seed))

    def read(self, box: Box) -> Tensor:
        """Compute a part of the matrix on the CPU, from the tiles that it touches."""
        result = torch.empty([len(each) for each in box], dtype=self.dtype, device="cpu")
        if not all(box):
            return result
        generator = torch.Generator()
        steps = zip(box, self._tile_shape, strict=True)
        touched = [range(indices[0] // step, indices[-1] // step + 1) for indices, step in steps]
        for position in itertools.product(*touched):
            tile, number = self._locate(position)
            # Half-precision matrices are drawn in fp32 too, which is faster on a CPU.
            values = torch.empty([len(each) for each in tile], dtype=torch.float32, device="cpu")
            for write in self._writes:
                write.replay(values, tile, number, generator)
            overlap = _intersect(box, tile)
            _crop(result, box, overlap).copy_(_crop(values, tile, overlap))
        return result

    def _locate(self, position: Sequence[int]) -> tuple[Box, int]:
        """Return the indices and the number of the tile at a position in the grid of tiles."""
        tile = []
        number = 0
        for index, step, count, indices in zip(position, self._tile_shape, self._tile_counts, self.box, strict=True):
            tile.append(indices[index * step : (index + 1) * step])
            number = number * count + index
        return tuple(tile), number


def _tile_shape(shape: Sequence[int]) -> list[int]:
    """Return a tile that limits the columns as well as the rows, because tensor parallelism splits either."""
    tile = [min(shape[-1], TILE_COLUMNS)]
    for size in reversed(shape[:-1]):
        tile.insert(0, min(size, TILE_ELEMENTS // math.prod(tile)))
    return tile


def _intersect(first: Box, second: Box) -> Box:
    return tuple(range(max(a.start, b.start), min(a.stop, b.stop)) for a, b in zip(first, second, strict=True))


def _crop(values: Tensor, box: Box, part: Box) -> Tensor:
    """Return the view of `part` in the `values` of `box`."""
    if part == box:
        return values
    return values[tuple(slice(p.start - b.start, p.stop - b.start) for b, p in zip(box, part, strict=True))]


@dataclass(frozen=True)
class _View:
    """A part of a matrix. `dims` lists the matrix's dimensions that indexing has not removed."""

    matrix: _Matrix
    box: Box
    dims: tuple[int, ...]

    @classmethod
    def whole(cls, matrix: _Matrix) -> _View:
        """Return the view of all elements."""
        return cls(matrix, matrix.box, tuple(range(len(matrix.box))))

    def slice(self, dim: int = 0, start: int | None = None, end: int | None = None, step: int = 1) -> _View:
        """Apply `aten.slice`."""
        if step != 1:
            raise UnknownInitializer("a matrix is sliced with a step")
        box = list(self.box)
        box[self.dims[dim]] = box[self.dims[dim]][start:end]
        return replace(self, box=tuple(box))

    def select(self, dim: int, index: int) -> _View:
        """Apply `aten.select`."""
        index = range(len(self.box[self.dims[dim]]))[index]
        dims = tuple(each for each in self.dims if each != self.dims[dim])
        return replace(self.slice(dim, index, index + 1), dims=dims)


class _RecordingTensor(Tensor):
    """A matrix or a view of it while the model is built. It records elementwise writes, and refuses all else."""

    __torch_function__ = NO_TORCH_FUNCTION

    @staticmethod
    def __new__(cls: Any, window: _View) -> _RecordingTensor:
        shape = [len(window.box[dim]) for dim in window.dims]
        return tensor_without_storage(cls, shape, dtype=window.matrix.dtype, device="cpu")

    def __init__(self, window: _View) -> None:
        self.window = window

    def __repr__(self, **_options: Any) -> str:
        return f"RecordingTensor({list(self.shape)}, {self.dtype})"

    def __deepcopy__(self, memo: Any) -> NoReturn:
        raise UnknownInitializer("a matrix is copied")

    @property
    def data(self) -> Tensor:
        """The detached tensor. PyTorch's own setter would silently keep the recorded writes."""
        return self.detach()

    @data.setter
    def data(self, value: Tensor) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        if value is not self:
            raise UnknownInitializer("a matrix's data is replaced")

    def record_draw(self, draw: Callable[..., object], generator: torch.Generator | None) -> None:
        """Record `draw(tensor, generator=...)`, which fills a tensor with independent random values."""
        if generator is not None:
            raise UnknownInitializer("an initializer has its own generator")
        self.window.matrix.record(self.window.box, draw, overwrites=True, is_random=True)

    def _record_copy(self, source: Tensor) -> None:
        if source.numel() > MAX_KEPT_ELEMENTS:
            raise UnknownInitializer("a large matrix is computed as a whole")
        box = self.window.box
        values = source.detach().clone().expand(self.shape).view([len(each) for each in box])
        self.window.matrix.record(box, values, overwrites=True)

    @classmethod
    def __torch_dispatch__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        target, *rest = args
        options = dict(kwargs or {})
        operands = [leaf for leaf in tree_leaves((rest, options)) if isinstance(leaf, Tensor)]
        if any(isinstance(each, cls) for each in operands):
            raise UnknownInitializer(f"{func} reads a matrix")
        if func in (_aten.detach.default, _aten.alias.default):
            return cls(target.window)
        if func is _aten.slice.Tensor:
            return cls(target.window.slice(*rest))
        if func is _aten.select.int:
            return cls(target.window.select(*rest))

        kind = func.overloadpacket
        if func in (_aten.copy_.default, _aten.fill_.Tensor):
            target._record_copy(rest[0])
        elif kind in _DRAWS:
            generator = options.pop("generator", None)
            target.record_draw(partial(_apply, func, rest, **options), generator)
        elif kind in (*_FILLS, *_UPDATES) and not operands:
            operation = partial(_apply, func, rest, **options)
            target.window.matrix.record(target.window.box, operation, overwrites=kind in _FILLS)
        else:
            raise UnknownInitializer(f"{func} is applied to a matrix")
        return target


def _apply(operator: Any, args: Sequence[Any], tensor: Tensor, **options: Any) -> None:
    operator(tensor, *args, **options)
