"""Wrap a module's `forward` in place, without changing its class, hooks or parameter names.

Fused kernels, packing, per-layer precision, activation checkpointing and `torch.compile` all go through here. Their
wrappers nest in the order of `Slot`, whatever the order in which they are added or removed. A deep copy of a module
gets its own wrappers.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable, Iterator
from functools import partial
from types import MethodType
from typing import Any, NamedTuple, Protocol, cast

from torch import Tensor, nn

from trainingkit.compat.hub_kernels import around_kernel_selection
from trainingkit.upgrade.pickled_models import upgrade_wrapper

Forward = Callable[..., Any]
Wrapper = Callable[..., Any]
"""Called as `wrapper(forward, *args, **kwargs)`, where `forward` is the next function inward."""

_ATTRIBUTE = "_trainingkit_forward"


class Slot(enum.IntEnum):
    """The position of a wrapper, from innermost to outermost. A slot holds one wrapper."""

    DISTINCT_ROWS = -21
    STATISTICS = -20
    SOFT_LABELS = -15
    EXPERT_LOAD = -11
    CONTEXT = -9
    LOCAL_SHARD = -8
    TOKEN_ROWS = -7
    MERGED_PROJECTIONS = -6
    FROZEN_MATMUL = -5
    STREAMING = -4
    FUSED_KERNEL = -3
    PACKING = -2
    CHUNKED_LOSS = -1
    PRECISION = 0
    CHECKPOINTING = 1
    COMPILE = 2
    DEVICE = 3
    TENSOR_PARALLEL = 4
    EAGER = 5


class FrozenMatmul(Protocol):
    """Multiplies by a frozen weight [out, in], without autograd. A result is a new tensor in the input's dtype."""

    def forward(self, x: Tensor, /) -> Tensor:
        """Return `x @ weight.T` for x [tokens, in]."""
        ...

    def backward(self, gradient: Tensor, /) -> Tensor:
        """Return `gradient @ weight` for a gradient [tokens, out]."""
        ...


class Addends(NamedTuple):
    """What to add to a matmul's result. A `FrozenMatmul` may offer `forward_adding` and `backward_adding` for that.

    Args:
        factors: Two matrices of low rank, whose product is added.
        total: A sum of earlier results, which is overwritten.
    """

    factors: tuple[Tensor, Tensor] | None = None
    total: Tensor | None = None

    def add_to(self, result: Tensor) -> Tensor:
        """Return the sum of `result` and the addends, with one pass for each. `result` may be overwritten."""
        result = result if self.factors is None else result.addmm_(*self.factors)
        return result if self.total is None else self.total.add_(result)


NO_ADDENDS = Addends()


class _WrapperChain:
    """Replaces `module.forward` while the module has at least one wrapper."""

    def __init__(self, module: nn.Module) -> None:
        self.wrappers: dict[Slot, Wrapper] = {}
        self.adopt(module)

    def adopt(self, module: nn.Module) -> None:
        """Make the module's current forward the innermost function."""
        self.was_patched = _has_instance_forward(module)  # for example by transformers' tensor parallelism
        self.original: Forward = module.forward
        self.__wrapped__ = self.original  # transformers reads the signature of `forward`

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state)
        self.wrappers = {slot: upgrade_wrapper(wrapper) for slot, wrapper in self.wrappers.items()}

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        forward = self.original
        for wrapper in self.wrappers.values():
            forward = partial(wrapper, forward)
        return forward(*args, **kwargs)


def wrap_forward(module: nn.Module, slot: Slot, wrapper: Wrapper) -> None:
    """Install `wrapper` around the module's forward, replacing any wrapper in the same slot."""
    chain = module.__dict__.get(_ATTRIBUTE)
    if chain is None:
        chain = module.__dict__[_ATTRIBUTE] = module.__dict__["forward"] = _WrapperChain(module)
        around_kernel_selection(module, _below_wrappers)
    chain.wrappers = dict(sorted({**chain.wrappers, slot: wrapper}.items()))


def unwrap_forward(module: nn.Module, slot: Slot) -> None:
    """Remove the wrapper in `slot`, if any. Removing the last one restores the original forward."""
    chain = module.__dict__.get(_ATTRIBUTE)
    if chain is None:
        return
    chain.wrappers.pop(slot, None)
    if chain.wrappers or module.__dict__.get("forward") is not chain:  # a script's later patch still calls the chain
        return
    del module.__dict__[_ATTRIBUTE], module.__dict__["forward"]
    if chain.was_patched:
        module.__dict__["forward"] = chain.original


def get_wrapper(module: nn.Module, slot: Slot) -> Wrapper | None:
    """Return the module's wrapper in `slot`, if it has one."""
    chain = module.__dict__.get(_ATTRIBUTE)
    return None if chain is None else chain.wrappers.get(slot)


def frozen_matmul(layer: nn.Module) -> FrozenMatmul | None:
    """Return the wrapper that replaces a frozen layer's matmuls. Code that bypasses the layer's forward must use it."""
    return cast("FrozenMatmul | None", get_wrapper(layer, Slot.FROZEN_MATMUL))


def is_wrapped(module: nn.Module, slot: Slot) -> bool:
    """Return whether the module has a wrapper in `slot`."""
    return get_wrapper(module, slot) is not None


@contextlib.contextmanager
def preserved_wrapper(module: nn.Module, slot: Slot) -> Iterator[None]:
    """Undo any change that the enclosed code makes to `slot`."""
    before = get_wrapper(module, slot)
    try:
        yield
    finally:
        if before is None:
            unwrap_forward(module, slot)
        else:
            wrap_forward(module, slot, before)


def original_forward(module: nn.Module) -> Forward:
    """Return the module's forward without its wrappers."""
    chain = module.__dict__.get(_ATTRIBUTE)
    return module.forward if chain is None else chain.original


def wrapped_slots(module: nn.Module) -> set[Slot | None]:
    """Return the slots that hold a wrapper. None stands for a `forward` that other code has replaced."""
    chain, forward = module.__dict__.get(_ATTRIBUTE), module.__dict__.get("forward")
    if forward is None or (chain is None and not _has_instance_forward(module)):
        return set()
    return {*chain.wrappers} if chain is not None and forward is chain and not chain.was_patched else {None}


def is_patched(module: nn.Module) -> bool:
    """Return whether other code has given this instance its own forward, as Liger and the Hub kernels do."""
    attributes = module.__dict__
    if _ATTRIBUTE in attributes:
        return attributes[_ATTRIBUTE].was_patched
    return "forward" in attributes and _has_instance_forward(module)


def _has_instance_forward(module: nn.Module) -> bool:
    forward = module.__dict__.get("forward")
    return forward is not None and forward != MethodType(type(module).forward, module)


@contextlib.contextmanager
def _below_wrappers(module: nn.Module) -> Iterator[None]:
    """Let the enclosed code replace or reset the module's forward, and keep the wrappers around the result."""
    chain = module.__dict__.get(_ATTRIBUTE)
    is_outermost = module.__dict__.get("forward") is chain
    yield
    if chain is not None and is_outermost and module.__dict__.get("forward") is not chain:
        chain.adopt(module)
        module.__dict__["forward"] = chain
