"""Fused forms of the layers around a transformer's matmuls: LoRA, the gated MLP, RMSNorm and rotary embeddings.

Each is an autograd function that makes fewer passes over memory and saves fewer activations than the layer's own code.
It is installed as a forward wrapper, so parameter names and classes stay, and a call that it does not cover runs the
layer's own code. The caller verifies and times a `Fusion` on random inputs before installing it.

A layer or function that other code has replaced, such as Liger or a Hub kernel, is never fused. One GPU kernel is
faster than these forms, and an unknown replacement may compute something else.
"""

from __future__ import annotations

import copy
import functools
import inspect
import re
import sys
import threading
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any, ClassVar, NamedTuple

import torch
from torch import Tensor, nn
from torch.autograd.function import once_differentiable

from trainingkit.compat.hub_kernels import function_layers
from trainingkit.compat.modules import child_table
from trainingkit.compat.tensors import local_tensor
from trainingkit.compat.transformers import undecorated_function
from trainingkit.kernels import layers as kernels
from trainingkit.models.deferred import values_of
from trainingkit.models.forward_wrappers import (
    Forward,
    Slot,
    Wrapper,
    get_wrapper,
    is_patched,
    is_wrapped,
    unwrap_forward,
    wrap_forward,
)
from trainingkit.models.fused_linear import (
    Operands,
    can_bypass,
    fused_linear,
    is_plain,
    maybe_compiled,
    operands_of,
    without_autocast,
)
from trainingkit.models.quantization import QuantizedLinear
from trainingkit.models.speedups import FP16_LINEAR, GATED_MLP, LORA, MERGED, RMS_NORM, ROTARY, TALLY
from trainingkit.models.split_linear import local_features

__all__ = ["COMPILED", "FUSED", "Fusion", "REFERENCE", "find_fusions"]

REFERENCE, FUSED, COMPILED = "reference", "fused", "compiled"
"""The implementations of a layer: its own code, the fused form, and the fused form with compiled elementwise parts."""

OVERRIDDEN = "a layer has its own number format, a hook or an unsupported weight"
UNSUPPORTED_INPUT = "a layer gets inputs that the fused form does not support"
"""Why a fused layer runs its own code after all."""

ATTENTION_INPUTS, MLP_INPUTS = ("q_proj", "k_proj", "v_proj"), ("gate_proj", "up_proj")
ACTIVATIONS = {"SiLU": "silu", "SiLUActivation": "silu", "GELUTanh": "gelu", "NewGELUActivation": "gelu"}
"""The activation of a gated MLP, by class name. "gelu" is the tanh approximation."""
MLP_NAMES = frozenset(("gate_proj", "up_proj", "down_proj", "act_fn"))

NORM_NAMES = frozenset(
    ("weight", "variance_epsilon", "eps", "with_scale", "_norm", "pow", "mean", "rsqrt")
) | frozenset(("torch", "dtype", "float32", "float16", "bfloat16", "to", "float", "type_as"))
"""What the forward of a plain RMSNorm may refer to. Gated and grouped norms need other names."""

ROTARY_FUNCTION = "apply_rotary_pos_emb"
TRIAL_HEADS = 8, 2


class Trial(NamedTuple):
    """A test case for a fused layer: a forward pass on fixed inputs, the tensors to differentiate, and the module."""

    forward: Callable[[], Sequence[Tensor]]
    leaves: list[Tensor]
    module: nn.Module | None = None


@dataclass(frozen=True)
class Fusion:
    """A group of equivalent layers, and the fused implementation that replaces their forward.

    Args:
        name: The name shown to the user, such as "RMSNorm".
        wrapper: Called as `wrapper(module, compiled, forward, *args, **kwargs)`.
        width: The number of input features of the first module.
        can_compile: Whether the fused form has elementwise parts for `torch.compile`.
        covers_dropout: Whether the layers may have dropout. A trial disables it, since it must be repeatable.
    """

    slot: ClassVar = Slot.FUSED_KERNEL
    saves_memory: ClassVar = True
    name: str
    modules: list[Any]
    wrapper: Wrapper
    width: int
    can_compile: bool = True
    covers_dropout: bool = False

    @property
    def case(self) -> str:
        """A key that identifies a benchmark: the layers' class, and the shapes and dtypes of their parameters."""
        module = self.modules[0]
        parameters = (f"{list(p.shape)} {p.dtype}{' trained' * p.requires_grad}" for p in module.parameters())
        return f"{type(module).__name__}: {', '.join(parameters)}"

    def install(self, implementation: str) -> None:
        """Make all layers use `implementation`."""
        for module in self.modules:
            self._install_on(module, implementation)

    def trial(self, implementation: str, tokens: int, device: torch.device) -> Trial:
        """Return a test case that runs `implementation` on a copy of the first layer. Large weights are shared.

        Of a tensor-parallel layer, the copy computes only this rank's part, and needs no other rank.
        """
        original, shared = self._trial_layer(), {}
        for scales in (each.scales for each in original.modules() if isinstance(each, QuantizedLinear)):
            shared[id(scales)] = scales if scales.device.type == device.type else values_of(scales).to(device)
        for name, parameter in original.named_parameters():
            shared[id(parameter)] = parameter
            local = local_tensor(parameter)
            if parameter.dim() == 1 or "lora_B" in name:  # Initial values of 0 or 1 would hide errors.
                values = 0.1 * random_tensor(local.shape, device).to(parameter.dtype)
                shared[id(parameter)] = nn.Parameter(values, parameter.requires_grad)
            elif local is not parameter or parameter.device.type != device.type:
                shared[id(parameter)] = nn.Parameter(values_of(local).detach().to(device), parameter.requires_grad)
        for collectives in filter(None, (get_wrapper(each, Slot.TENSOR_PARALLEL) for each in original.modules())):
            shared[id(collectives)] = collectives
        module = copy.deepcopy(original, shared)
        for each in module.modules():
            unwrap_forward(each, Slot.TENSOR_PARALLEL)
        if self.covers_dropout:
            module.eval()
        self._install_on(module, implementation)
        x = random_tensor((1, tokens, self.width), device).requires_grad_()
        return Trial(lambda: [module(x)], [x, *(p for p in module.parameters() if p.requires_grad)], module)

    def _trial_layer(self) -> nn.Module:
        return self.modules[0]

    def _install_on(self, module: nn.Module, implementation: str) -> None:
        if implementation == REFERENCE:
            unwrap_forward(module, self.slot)
        else:
            wrap_forward(module, self.slot, functools.partial(self.wrapper, module, implementation == COMPILED))


def find_fusions(model: nn.Module, *, in_fp16: bool = False) -> list[Fusion]:
    """Return the groups of layers that the fused kernels support, inner layers first.

    Args:
        in_fp16: Whether the model runs under fp16 autocast.
    """
    cast_layers = partial(_find_cast_layers, dtype=torch.bfloat16 if in_fp16 else torch.float16)
    finders = (cast_layers, _find_lora_layers, _find_projections, _find_gated_mlps)
    modules = list(filter(_runs_own_code, model.modules()))
    linear = [fusion for find in finders for fusion in find(modules)]
    return [*linear, *_find_rms_norms(modules), *_find_rotary_embeddings(modules)]


def random_tensor(shape: Sequence[int], device: torch.device, seed: int = 0) -> Tensor:
    """Return reproducible normal values, without advancing the global generator."""
    return torch.randn(tuple(shape), generator=torch.Generator().manual_seed(seed), device="cpu").to(device)


def _runs_own_code(module: nn.Module) -> bool:
    """Return whether the module's forward has been replaced neither on the instance nor on its class."""
    return not is_patched(module) and _is_own_function(type(module).forward, type(module))


def _is_own_function(function: Any, owner: type) -> bool:
    """Return whether a function and its decorators come from transformers, or from the package of `owner` or a base."""
    packages = {"transformers", "kernels", *(each.__module__.partition(".")[0] for each in owner.__mro__)}
    while function is not None:
        # `functools.wraps` copies `__module__`, but not the globals.
        if getattr(function, "__globals__", {}).get("__name__", "").partition(".")[0] not in packages:
            return False
        function = getattr(function, "__wrapped__", None)
    return True


def _group_modules(modules: Iterable[Any], key: Callable[[Any], Hashable] = type) -> list[list[Any]]:
    """Group equivalent modules, so that only one per group needs to be verified and timed."""
    groups: defaultdict[Hashable, list[Any]] = defaultdict(list)
    for module in modules:
        groups[key(module)].append(module)
    return list(groups.values())


def _forward_code(module: nn.Module) -> Any:
    """Return the code object of a module's `forward`, below any decorators."""
    return getattr(inspect.unwrap(type(module).forward), "__code__", (lambda: None).__code__)


def _find_cast_layers(modules: Sequence[Any], dtype: torch.dtype) -> list[Fusion]:
    """Return the frozen linear layers in `dtype`. Unfused, autocast to another dtype saves a copy of their weights."""
    layers: list[Any] = [each for each in modules if type(each) is nn.Linear and operands_of(each)]
    layers = [each for each in layers if each.weight.dtype == dtype and not each.weight.requires_grad]
    if not layers:
        return []
    return [Fusion(FP16_LINEAR, layers, _lora_forward, local_features(layers[0])[1], can_compile=False)]


def _find_lora_layers(modules: Sequence[Any]) -> list[Fusion]:
    """Return the LoRA layers, with those on a 4-bit base in a group of their own. DoRA keeps peft's code."""
    layers = [module for module in modules if hasattr(module, "lora_A") and operands_of(module)]
    return [
        Fusion(LORA, group, _lora_forward, local_features(group[0])[1], can_compile=False, covers_dropout=True)
        for group in _group_modules(layers, lambda layer: (type(layer), type(layer.base_layer) is QuantizedLinear))
    ]


def _find_gated_mlps(modules: Sequence[Any]) -> list[Fusion]:
    """Return the MLPs whose forward uses nothing but three projections and a known activation."""
    mlps: list[Any] = [module for module in modules if set(_forward_code(module).co_names) == MLP_NAMES]
    mlps = [mlp for mlp in mlps if type(mlp.act_fn).__name__ in ACTIVATIONS and operands_of(mlp.down_proj)]
    # The fused form would skip the collective of a down projection that has its own.
    mlps = [mlp for mlp in mlps if not is_wrapped(mlp.down_proj, Slot.TENSOR_PARALLEL)]
    mlps = [mlp for mlp in mlps if all(map(_runs_own_code, mlp.children()))]
    return [
        Fusion(GATED_MLP, group, _mlp_forward, group[0].gate_proj.in_features, covers_dropout=True)
        for group in _group_modules(mlps, lambda mlp: (type(mlp), type(mlp.act_fn)))
    ]


def _lora_forward(layer: Any, _compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    operands = operands_of(layer) if len(args) == 1 and not kwargs else None
    if operands is None:
        TALLY.miss(LORA if "lora_A" in child_table(layer) else FP16_LINEAR, OVERRIDDEN)
        return forward(*args, **kwargs)
    if TALLY.is_counting and operands.a is None:
        TALLY.hit(FP16_LINEAR)
    return fused_linear([operands], *args)[0]


def _mlp_forward(mlp: Any, compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    down, activation = mlp.down_proj, mlp.act_fn
    is_covered = len(args) == 1 and not kwargs and not is_patched(mlp) and can_bypass(down) and can_bypass(activation)
    operands = operands_of(down) if is_covered else None
    if operands is None:
        TALLY.miss(GATED_MLP, OVERRIDDEN)
        return forward(*args, **kwargs)
    if TALLY.is_counting:
        TALLY.hit(GATED_MLP)
    merged = _mergeable_operands(mlp, MLP_INPUTS)
    gate, up = fused_linear(merged, *args) if merged else (mlp.gate_proj(*args), mlp.up_proj(*args))
    return fused_linear([operands], gate, up, ACTIVATIONS[type(activation).__name__], compiled)[0]


def _mergeable_operands(module: nn.Module, names: Sequence[str]) -> list[Operands] | None:
    """Return the named layers' operands if they can be fused: all must be frozen, and at least one must use LoRA."""
    merged = []
    for layer in map(child_table(module).get, names):
        operands = operands_of(layer) if layer is not None and can_bypass(layer) else None
        if operands is None or operands.weight.requires_grad:  # Large gradients should not exist all at once.
            return None
        merged.append(operands)
    return merged if any(each.a is not None for each in merged) else None


@dataclass(frozen=True)
class _ProjectionFusion(Fusion):
    """Attention modules whose query, key and value projections are computed together, before their forward."""

    slot: ClassVar = Slot.MERGED_PROJECTIONS

    def _trial_layer(self) -> nn.Module:
        return _Projections({name: getattr(self.modules[0], name) for name in ATTENTION_INPUTS})


class _Projections(nn.ModuleDict):
    """The input projections of an attention module, without the rest of it."""

    def forward(self, hidden_states: Tensor) -> Tensor:
        """Return the concatenated outputs."""
        return torch.cat([getattr(self, name)(hidden_states) for name in self], -1)


def _find_projections(modules: Sequence[Any]) -> list[Fusion]:
    """Return the self-attention modules with three frozen input projections."""
    modules = [each for each in modules if _mergeable_operands(each, ATTENTION_INPUTS)]
    modules = [each for each in modules if all(_runs_own_code(getattr(each, name)) for name in ATTENTION_INPUTS)]
    options = {"can_compile": False, "covers_dropout": True}
    return [
        _ProjectionFusion(MERGED, group, _projections_forward, group[0].q_proj.in_features, **options)
        for group in _group_modules(modules)
        if _always_projects_input(group[0])
    ]


def _always_projects_input(attention: nn.Module) -> bool:
    """Return whether `forward` passes its first argument to all three projections, outside of any branch."""
    code = _forward_code(attention)
    try:
        source = inspect.getsource(code)
    except OSError:
        return False
    calls = re.findall(r"^ {8}\w+ = (?:[\w.]+\()*self\.(\w+)\(hidden_states\)", source, re.MULTILINE)
    keeps_input = code.co_varnames[1:2] == ("hidden_states",) and not re.search(r"\bhidden_states \S?= ", source)
    return keeps_input and set(ATTENTION_INPUTS) <= set(calls)


def _projections_forward(attention: nn.Module, _compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    """Compute the query, key and value projections in one fused call, then run attention with those outputs."""
    x: Any = args[0] if args else kwargs.get("hidden_states")
    merged = _mergeable_operands(attention, ATTENTION_INPUTS) if is_plain(x) else None
    if merged is None:
        TALLY.miss(MERGED, OVERRIDDEN)
        return forward(*args, **kwargs)
    if TALLY.is_counting:
        TALLY.hit(MERGED)
    attributes, layers = vars(attention), child_table(attention)
    try:
        attributes.update(
            (name, _Precomputed(layers[name], x, output))
            for name, output in zip(ATTENTION_INPUTS, fused_linear(merged, x), strict=True)
        )
        return forward(*args, **kwargs)
    finally:
        for name in ATTENTION_INPUTS:
            attributes.pop(name, None)


class _Precomputed:
    """Replaces a layer, and returns a precomputed output on the first call with `x`. Other calls run the layer."""

    def __init__(self, layer: Any, x: Tensor, output: Tensor) -> None:
        self._layer, self._x, self._unused = layer, x, [output]

    def __call__(self, x: Tensor) -> Tensor:
        return self._unused.pop() if self._unused and x is self._x else self._layer(x)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._layer, name)


def _find_rms_norms(modules: Sequence[Any]) -> list[Fusion]:
    """Return the RMSNorm layers that transformers implements with elementwise operations, grouped by width."""
    groups = _group_modules(filter(_is_rms_norm, modules), lambda norm: (type(norm), len(norm.weight)))
    return [
        Fusion(RMS_NORM, group, partial(_norm_forward, _weight_offset(group[0])), len(group[0].weight))
        for group in groups
    ]


def _is_rms_norm(module: Any) -> bool:
    code, weight = _forward_code(module), getattr(module, "weight", None)
    has_weight = isinstance(weight, nn.Parameter) and weight.dim() == 1 and _norm_epsilon(module) is not None
    is_plain_code = code.co_argcount == 2 and set(code.co_names) <= NORM_NAMES
    return has_weight and is_plain_code and type(module).__name__.endswith(("RMSNorm", "T5LayerNorm"))


def _norm_epsilon(module: nn.Module) -> float | None:
    return getattr(module, "variance_epsilon" if "variance_epsilon" in vars(module) else "eps", None)


def _weight_offset(module: nn.Module) -> float:
    return float(any(isinstance(value, float) and value == 1.0 for value in _forward_code(module).co_consts))


def _norm_forward(offset: float, norm: Any, compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    if is_patched(norm):  # A Hub kernel may serve only training or only evaluation.
        return forward(*args, **kwargs)
    weight = norm.weight
    if len(args) != 1 or kwargs or not (is_plain(args[0]) and is_plain(weight)):
        TALLY.miss(RMS_NORM, UNSUPPORTED_INPUT)
        return forward(*args, **kwargs)
    if TALLY.is_counting:
        TALLY.hit(RMS_NORM)
    weight = weight.float() + offset if offset else weight.float()
    is_wide = weight.shape[0] >= kernels.MIN_WIDTH
    uses_numba = is_wide and kernels.supports(args[0], weight)
    return _FusedNorm.apply(args[0], weight, _norm_epsilon(norm), compiled, uses_numba)


def _rms_norm(x: Tensor, weight: Tensor, eps: float) -> tuple[Tensor, Tensor]:
    norms = torch.linalg.vector_norm(x, dim=-1, keepdim=True, dtype=torch.float32)
    inverse = norms.square_().div_(x.shape[-1]).add_(eps).rsqrt_()
    return (x * inverse).mul_(weight).to(x.dtype), inverse


def _rms_backward(
    gradient: Tensor, x: Tensor, weight: Tensor, inverse: Tensor, needs_weight: bool
) -> tuple[Tensor, Tensor | None]:
    scaled = gradient * inverse
    product = (scaled * x).flatten(0, -2)
    radial = (product @ weight).view_as(inverse) * inverse.square() / x.shape[-1]
    return scaled.mul_(weight).addcmul_(x, radial, value=-1).to(x.dtype), product.sum(0) if needs_weight else None


class _FusedNorm(torch.autograd.Function):
    """RMSNorm with an fp32 weight (Zhang and Sennrich, "Root Mean Square Layer Normalization", 2019).

    y = x / sqrt(mean(x^2) + eps) * (offset + weight), over the last dimension and in fp32. Gemma has an offset of 1.
    Only x and one factor per token are saved, and backward is written out instead of derived from six operations.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, eps: float, compiled: bool, uses_numba: bool) -> Tensor:
        """Return the normalized and scaled input, in its dtype."""
        normalize = kernels.rms_norm if uses_numba else maybe_compiled(_rms_norm, compiled)
        output, inverse = normalize(x, weight, eps)
        ctx.save_for_backward(x, weight, inverse)
        ctx.uses_numba = uses_numba
        ctx.compiled = compiled
        return output

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the gradients of the input and the weight."""
        x, weight, inverse = ctx.saved_tensors
        if ctx.uses_numba and not ctx.needs_input_grad[1]:
            return kernels.rms_norm_backward(gradients[0], x, weight, inverse), None, None, None, None
        backward = maybe_compiled(_rms_backward, ctx.compiled)
        with without_autocast(x.device.type):
            return *backward(gradients[0], x, weight, inverse, ctx.needs_input_grad[1]), None, None, None


@dataclass(frozen=True)
class _RotaryFusion(Fusion):
    """Fuses the `apply_rotary_pos_emb` call of a group of attention modules. `width` is the head size."""

    def trial(self, implementation: str, tokens: int, device: torch.device) -> Trial:
        """Return a test case that runs only the rotary embedding function, without the attention module."""
        apply = _original_rotary_function(self.modules[0])
        if implementation != REFERENCE:
            apply = partial(_apply_rotary, apply, implementation == COMPILED)
        inputs = [random_tensor((1, tokens, heads, self.width), device).requires_grad_() for heads in TRIAL_HEADS]
        rotated = self.width // 4 * 2 if _is_partial_rotary(_original_rotary_function(self.modules[0])) else self.width
        angles = random_tensor((1, tokens, rotated), device, seed=1)
        cos, sin = angles.cos(), angles.sin()
        return Trial(lambda: apply(*(each.transpose(1, 2) for each in inputs), cos, sin), inputs)


def _find_rotary_embeddings(modules: Sequence[Any]) -> list[Fusion]:
    """Return the attention modules that rotate the halves of each head, as Llama does."""
    groups = _group_modules(filter(_rotates_halves, modules))
    return [_RotaryFusion(ROTARY, group, _attention_forward, group[0].head_dim) for group in groups]


_ROTARY_LOCK = threading.Lock()
_ROTARY_CALLS: Counter[ModuleType] = Counter()
"""The number of attention calls that are using the patched function of each model's source file."""


def _original_rotary_function(module: nn.Module) -> Any:
    return getattr(sys.modules[type(module).__module__], ROTARY_FUNCTION, None)


def _rotates_halves(module: nn.Module) -> bool:
    if ROTARY_FUNCTION not in _forward_code(module).co_names or not hasattr(module, "head_dim"):
        return False
    function = undecorated_function(_original_rotary_function(module))
    if not inspect.isfunction(function) or list(inspect.signature(function).parameters)[:4] != ["q", "k", "cos", "sin"]:
        return False
    if _has_rotary_kernel(module) or not _is_own_function(function, type(module)):
        return False
    rotate_half = getattr(sys.modules[type(module).__module__], "rotate_half", None)
    return rotate_half is not None and "cat" in rotate_half.__code__.co_names  # Interleaved forms stack instead.


def _has_rotary_kernel(attention: nn.Module) -> bool:
    """Return whether a Hub kernel serves the rotary function, in this module or in all modules of its class."""
    return any(map(is_patched, [_original_rotary_function(attention), *function_layers(attention)]))


def _attention_forward(attention: nn.Module, compiled: bool, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
    """Run attention with `apply_rotary_pos_emb` patched for this call only, so other models are unaffected."""
    if _has_rotary_kernel(attention):
        return forward(*args, **kwargs)
    namespace = sys.modules[type(attention).__module__]
    # Autograd has a thread per GPU, so the recomputed blocks of a split model would undo each other's patches.
    with _ROTARY_LOCK:
        if not _ROTARY_CALLS[namespace]:
            original = _original_rotary_function(attention)
            setattr(namespace, ROTARY_FUNCTION, partial(_apply_rotary, original, compiled))
        _ROTARY_CALLS[namespace] += 1
    try:
        return forward(*args, **kwargs)
    finally:
        with _ROTARY_LOCK:
            _ROTARY_CALLS[namespace] -= 1
            if not _ROTARY_CALLS[namespace]:
                setattr(namespace, ROTARY_FUNCTION, getattr(namespace, ROTARY_FUNCTION).args[0])


def _apply_rotary(original: Forward, compiled: bool, /, *args: Any, **kwargs: Any) -> Any:
    if len(args) == 4 and not kwargs and all(map(is_plain, args)):
        query, key, cos, sin = args
        if query.dim() == 4 and query.shape[2:] == key.shape[2:] and cos.dim() == 3 and not cos.requires_grad:
            if cos.shape[1:] == query.shape[2:]:
                return _fused_rotary(query, key, cos, sin, compiled)
            if cos.shape[1] == query.shape[2] and _is_partial_rotary(original):
                leading, rest = zip(*(x.tensor_split([cos.shape[-1]], -1) for x in (query, key)), strict=True)
                rotated = _fused_rotary(*leading, cos, sin, compiled)
                return tuple(torch.cat(each, -1) for each in zip(rotated, rest, strict=True))
    TALLY.miss(ROTARY, UNSUPPORTED_INPUT)
    return original(*args, **kwargs)


def _fused_rotary(*arguments: Any) -> Any:
    if TALLY.is_counting:
        TALLY.hit(ROTARY)
    return _FusedRotary.apply(*arguments)


def _is_partial_rotary(function: Any) -> bool:
    """Return whether a rotary embedding function rotates only the leading features and passes the rest through."""
    return "cat" in inspect.unwrap(undecorated_function(function)).__code__.co_names


def _rotate(x: Tensor, cos: Tensor, first_sin: Tensor, second_sin: Tensor, sign: int) -> Tensor:
    output = x * cos
    (first, second), halves = x.chunk(2, -1), output.chunk(2, -1)
    halves[0].addcmul_(second, first_sin, value=-sign)
    halves[1].addcmul_(first, second_sin, value=sign)
    return output


class _FusedRotary(torch.autograd.Function):
    """Rotates queries and keys [batch, heads, tokens, dim], given cosines and sines [batch, tokens, dim].

    For the halves x1 and x2 of a head, the output is (x1 cos - x2 sin, x2 cos + x1 sin) (Su et al., "RoFormer", 2021).
    Accumulating it in place avoids the negated and concatenated copies of transformers' `apply_rotary_pos_emb`, and the
    zero-filled ones of its backward.
    """

    @staticmethod
    def forward(ctx: Any, query: Tensor, key: Tensor, cos: Tensor, sin: Tensor, compiled: bool) -> tuple[Tensor, ...]:
        """Return the rotated inputs."""
        cos, sin = cos.unsqueeze(1), sin.unsqueeze(1)
        ctx.save_for_backward(cos, sin)
        first, second = sin.chunk(2, -1)
        is_wide = query.shape[1] * query.shape[3] >= kernels.MIN_WIDTH
        is_per_sample = cos.shape == sin.shape and cos.shape[0] == query.shape[0] == key.shape[0]
        uses_numba = is_wide and is_per_sample and kernels.supports(query, key, cos, first)
        ctx.rotate = kernels.rotate_halves if uses_numba else maybe_compiled(_rotate, compiled)
        return tuple(ctx.rotate(x, cos, first, second, 1) for x in (query, key))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, *gradients: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        """Rotate the gradients back."""
        cos, sin = ctx.saved_tensors
        first, second = sin.chunk(2, -1)
        return *(ctx.rotate(each, cos, second, first, -1) for each in gradients), None, None, None
