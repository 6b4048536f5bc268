"""What all fused layers share: how they are installed, tried on random inputs, and compiled."""

from __future__ import annotations

import copy
import functools
import inspect
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypeVar, cast

import torch
from torch import Tensor, nn

from trainingkit.models.forward_wrappers import Slot, Wrapper, unwrap_forward, wrap_forward

REFERENCE, FUSED, COMPILED = "reference", "fused", "compiled"
"""The implementations of a layer: its own code, the fused form, and the fused form with compiled elementwise parts."""

F = TypeVar("F", bound=Callable[..., Any])


class Trial(NamedTuple):
    """A forward pass on fixed random inputs, the tensors whose gradients are compared, and the module that runs."""

    forward: Callable[[], Sequence[Tensor]]
    leaves: list[Tensor]
    module: nn.Module | None = None


@dataclass(frozen=True)
class Fusion:
    """Layers of one kind, and the wrapper that replaces their forward.

    Args:
        name: The name shown to the user, such as "RMSNorm".
        wrapper: Called as `wrapper(module, compiled, forward, *args, **kwargs)`.
        width: The number of input features of the first module.
        can_compile: Whether the fused form has elementwise parts for `torch.compile`.
    """

    name: str
    modules: list[Any]
    wrapper: Wrapper
    width: int
    can_compile: bool = True

    @property
    def case(self) -> str:
        """What a timing depends on: the class of the layers, and the shapes and dtypes of their parameters."""
        module = self.modules[0]
        parameters = (f"{list(p.shape)} {p.dtype}{' trained' * p.requires_grad}" for p in module.parameters())
        return f"{type(module).__name__}: {', '.join(parameters)}"

    def install(self, implementation: str) -> None:
        """Make all layers use `implementation`."""
        for module in self.modules:
            self._wrap(module, implementation)

    def trial(self, implementation: str, tokens: int, device: torch.device) -> Trial:
        """Return a trial on a copy of the first layer, which shares its large weights."""
        original, shared = self.modules[0], {}
        for name, parameter in original.named_parameters():
            shared[id(parameter)] = parameter
            if parameter.dim() == 1 or "lora_B" in name:  # Initial values of 0 or 1 would hide errors.
                values = 0.1 * random_tensor(parameter.shape, device).to(parameter.dtype)
                shared[id(parameter)] = nn.Parameter(values, parameter.requires_grad)
        module = copy.deepcopy(original, shared)
        self._wrap(module, implementation)
        x = random_tensor((1, tokens, self.width), device).requires_grad_()
        return Trial(lambda: [module(x)], [x, *(p for p in module.parameters() if p.requires_grad)], module)

    def _wrap(self, module: nn.Module, implementation: str) -> None:
        if implementation == REFERENCE:
            unwrap_forward(module, Slot.FUSED_KERNEL)
        else:
            wrap_forward(module, Slot.FUSED_KERNEL, functools.partial(self.wrapper, module, implementation == COMPILED))


def random_tensor(shape: Sequence[int], device: torch.device, seed: int = 0) -> Tensor:
    """Return reproducible normal values, without advancing the global generator."""
    return torch.randn(tuple(shape), generator=torch.Generator().manual_seed(seed), device="cpu").to(device)


def maybe_compiled(function: F, compiled: bool) -> F:
    """Return `function`, or its compiled form, which serves any number of tokens."""

    def call_compiled(*args: Any) -> Any:
        # Without detaching, each combination of `requires_grad` would be compiled.
        return _compile(function)(*(each.detach() if isinstance(each, Tensor) else each for each in args))

    return cast(F, call_compiled) if compiled else function


@functools.cache
def _compile(function: Any) -> Any:
    return torch.compile(function, dynamic=True)


def group_modules(modules: Iterable[Any], key: Callable[[Any], Hashable] = type) -> list[list[Any]]:
    """Group modules that one trial can stand for."""
    groups: defaultdict[Hashable, list[Any]] = defaultdict(list)
    for module in modules:
        groups[key(module)].append(module)
    return list(groups.values())


def forward_code(module: nn.Module) -> Any:
    """Return the code object of a module's `forward`, below any decorators."""
    return getattr(inspect.unwrap(type(module).forward), "__code__", (lambda: None).__code__)


def is_plain(tensor: Any) -> bool:
    """Return False for a sharded, quantized or deferred tensor, and for a weight in 64 bits."""
    is_subclass = type(tensor) not in (Tensor, nn.Parameter) and type(tensor).__name__ != "FakeTensor"
    return not is_subclass and tensor.dtype in (torch.float32, torch.bfloat16, torch.float16)
