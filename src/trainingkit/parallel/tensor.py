"""Apply tensor and expert parallelism, with transformers' plan for a model or with one of `block_plans`.

transformers applies its plans only while loading a model. Applying them to an existing model needs undocumented
functions of `transformers.distributed`, whose use is confined to this file.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from trainingkit.compat.transformers import parallel_plans
from trainingkit.compat.versions import PARALLEL_PLANS
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.parallel.block_plans import apply_block_plan, check_block_plan, find_block_plan
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.section import Degrees

SHARED_NORM_STYLE = "replicated_with_grad_allreduce"
"""The plan style of per-head norms, which are replicated although each rank sees only its own heads."""


class ParallelPlans(NamedTuple):
    """The style of each module or parameter, by its name.

    Args:
        is_own: Whether the styles are those of `block_plans`, and not transformers'.
    """

    tensor: dict[str, str]
    expert: dict[str, str]
    is_own: bool = False


def has_parallel_plan(model: nn.Module) -> bool:
    """Return whether there is a tensor-parallel or expert-parallel plan for the model."""
    return bool(getattr(model, "tp_plan", None) or getattr(model, "ep_plan", None) or find_block_plan(model))


def find_parallel_plans(model: nn.Module, degrees: Degrees) -> ParallelPlans:
    """Return the plans for these degrees. This needs no other rank, and the model may be on the meta device.

    Raises:
        ConfigError: If the model has no plan, or the degrees do not divide its sizes.
    """
    if degrees.tensor == degrees.expert == 1:
        return ParallelPlans({}, {})
    PARALLEL_PLANS.check()
    from transformers.distributed.configuration_utils import DistributedConfig

    check_heads(getattr(model, "config", None), degrees.tensor)
    modules = dict(model.named_modules())
    with _refusing_unsupported(model, degrees):
        if degrees.expert == 1 and (plan := find_block_plan(model)):
            if any(getattr(modules[name], "lora_magnitude_vector", None) for name in plan):
                raise ValueError("DoRA needs the whole weight of a layer")
            plan = {name: style for name, style in _with_adapters(plan, modules).items() if name in modules}
            check_block_plan(model, plan, degrees.tensor)
            return ParallelPlans(plan, {}, is_own=True)
        config = DistributedConfig(tp_size=degrees.tensor, fsdp_size=degrees.weight_shards, ep_size=degrees.expert)
        tensor_plan, expert_plan = parallel_plans(model, config)
        known = {*modules, *(name for name, _ in model.named_parameters())}
        plan = {name: style for name, style in tensor_plan.items() if name in known}  # tied weights appear once
        return ParallelPlans(_with_adapters(plan, modules), expert_plan)


def apply_parallel_plans(model: nn.Module, mesh: Mesh) -> list[str]:
    """Apply tensor and expert parallelism in place. Every rank must pass the full model.

    Returns:
        The names of the expert modules, which FSDP must shard over a different mesh.

    Raises:
        ConfigError: If the model has no plan, or the degrees do not divide its sizes.
    """
    degrees = mesh.degrees
    if degrees.tensor == degrees.expert == 1:
        return []
    plans = find_parallel_plans(model, degrees)
    if plans.is_own:
        apply_block_plan(model, plans.tensor, mesh.axis("tensor"))
        return []
    from transformers.distributed.expert_parallel import apply_expert_parallelism
    from transformers.distributed.tensor_parallel import apply_tensor_parallelism

    pretrained: Any = model
    with _refusing_unsupported(model, degrees):
        if degrees.tensor > 1:
            modules = dict(model.named_modules())
            shared = [name for name, style in plans.tensor.items() if style == SHARED_NORM_STYLE and name in modules]
            rest = {name: style for name, style in plans.tensor.items() if name not in shared}
            apply_tensor_parallelism(model, mesh.axis("tensor"), rest)
            for name in shared:
                sum_gradients(modules[name], mesh.axis("tensor"))
            pretrained.tie_weights()
        if degrees.expert > 1:
            apply_expert_parallelism(model, mesh.axis("expert"), mesh.axis("tensor"), plans.expert)
    splits_experts = degrees.expert > 1 or any("experts" in name.split(".") for name in plans.tensor)
    if getattr(model, "ep_plan", None) and not splits_experts and dist.get_rank() == 0:
        print_line(
            "Warning: parallel.tensor does not split this model's experts, so it saves little memory. "
            f"To split them, add --set parallel.expert={degrees.tensor}."
        )
    return [name for name, style in plans.expert.items() if style == "ep_dispatch_experts"]


@contextlib.contextmanager
def _refusing_unsupported(model: nn.Module, degrees: Degrees) -> Iterator[None]:
    try:
        yield
    except (AttributeError, ValueError) as error:
        raise ConfigError(
            "The model does not support this tensor-parallel or expert-parallel layout.",
            field="parallel.tensor" if degrees.tensor > 1 else "parallel.expert",
            found=f"{type(model).__name__}: {error}",
            expected="a transformers model with a parallel plan, such as Llama, Mistral, Qwen, GPT-2, BERT or ViT",
            next_step="Use parallel.shard instead, which works with any model.",
        ) from error


def _with_adapters(plan: dict[str, str], modules: dict[str, Any]) -> dict[str, str]:
    """Extend a tensor-parallel plan to peft's LoRA layers.

    The base layer keeps its style, and so does the adapter matrix that shares its sharded dimension: B in a column-wise
    layer, A in a row-wise layer. The other matrix is replicated and gets the same gradient on all ranks.

    Raises:
        ValueError: If an adapted layer is neither column-wise nor row-wise.
    """
    adapted = [name for name in plan if hasattr(modules.get(name), "lora_A")]
    prefixes = tuple(f"{name}." for name in adapted)
    extended = {name: style for name, style in plan.items() if not f"{name}.".startswith(prefixes)}
    for name in adapted:
        style = plan[name]
        if not style.startswith(("colwise", "rowwise")) or not modules[name].lora_A:
            raise ValueError(f"the LoRA adapter on {name} does not support the tensor-parallel style {style!r}")
        side = "lora_B" if style.startswith("colwise") else "lora_A"
        for path in (f"{name}.base_layer", *(f"{name}.{side}.{adapter}" for adapter in modules[name].lora_A)):
            extended |= {each: style for each, _ in modules[path].named_parameters(prefix=path)} | {path: style}
    return extended


def sum_gradients(module: nn.Module, mesh: DeviceMesh) -> None:
    """All-reduce each new gradient of a module's parameters before it is accumulated.

    transformers all-reduces the accumulated gradient instead, which counts earlier micro-batches repeatedly.
    """
    hooked_parameters: dict[str, nn.Parameter] = {}

    def all_reduce(gradient: torch.Tensor) -> torch.Tensor:
        total = gradient.clone()
        dist.all_reduce(total, group=mesh.get_group())  # An elastic run replaces its groups.
        return total

    def hook_new_parameters(_module: nn.Module, _args: Any) -> None:
        for name, parameter in module.named_parameters(recurse=False) if torch.is_grad_enabled() else ():
            if parameter.requires_grad and hooked_parameters.get(name) is not parameter:
                parameter.register_hook(all_reduce)
                hooked_parameters[name] = parameter

    module.register_forward_pre_hook(hook_new_parameters)


def check_heads(config: Any, tensor: int) -> None:
    """Raise ConfigError unless the attention heads divide evenly, since a split head gives wrong results.

    Args:
        config: A transformers model configuration.
    """
    text = config.get_text_config() if hasattr(config, "get_text_config") else config
    for name in ("num_attention_heads", "num_key_value_heads"):
        heads = getattr(text, name, None) or tensor
        if heads % tensor:
            raise ConfigError(
                "`parallel.tensor` does not divide the number of attention heads.",
                field="parallel.tensor",
                found=f"{tensor}, with {name} = {heads}",
                expected=f"a divisor of {heads}",
                next_step=f"Set parallel.tensor = {math.gcd(heads, tensor)}, and use parallel.shard for the rest.",
            )
