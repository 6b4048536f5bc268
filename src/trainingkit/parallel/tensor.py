"""Apply tensor and expert parallelism, with transformers' plan for a model or with one of `block_plans`.

transformers applies its plans only while loading a model. Applying them to an existing model needs undocumented
functions of `transformers.distributed`, whose use is confined to this file.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from trainingkit.compat.transformers import parallel_plans
from trainingkit.compat.versions import PARALLEL_PLANS
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import print_line
from trainingkit.models.chunked_loss import chunked_heads
from trainingkit.models.chunked_loss.vocabulary import can_split_vocabulary
from trainingkit.models.parameters import is_plain_embedding
from trainingkit.parallel.block_plans import check_block_plan, find_block_plan, finish_block_plan
from trainingkit.parallel.dropout import SplitMasks, has_dropout
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.sequence_parallel import find_sequence_blocks, split_sequence
from trainingkit.parallel.tensor_styles import (
    COLWISE,
    FUSED_QKV,
    LINEAR_STYLES,
    ROWWISE,
    SHARED_NORM,
    VOCABULARY,
    add_collectives,
    base_layer,
    has_partial_gradients,
    is_linear,
    mark_partial_gradients,
    split_embedding,
    split_layer,
)


class ParallelPlans(NamedTuple):
    """How to split a model. A plan gives the style of each module or parameter, by its name.

    Args:
        layers: The linear layers, per-head norms and embeddings, which `tensor_styles` splits.
        rest: The other entries of transformers' tensor-parallel plan, such as the head.
        sequence_blocks: The names of the sequence-parallel blocks: all of the model's blocks, or none.
        is_own: Whether `layers` comes from `block_plans`, and not from transformers.
    """

    layers: dict[str, str]
    rest: dict[str, str]
    expert: dict[str, str]
    sequence_blocks: Sequence[str] = ()
    is_own: bool = False

    @property
    def splits_sequence(self) -> bool:
        """Whether the tensor-parallel ranks also divide the tokens of the norms and the residual stream."""
        return bool(self.sequence_blocks)


def has_parallel_plan(model: nn.Module) -> bool:
    """Return whether there is a tensor-parallel or expert-parallel plan for the model."""
    return bool(getattr(model, "tp_plan", None) or getattr(model, "ep_plan", None) or find_block_plan(model))


def find_parallel_plans(model: nn.Module, degrees: Degrees) -> ParallelPlans:
    """Return the plans for these degrees. This needs no other rank, and the model may be on the meta device.

    Raises:
        ConfigError: If the model has no plan, or the degrees do not divide its sizes.
    """
    if degrees.tensor == degrees.expert == 1:
        return ParallelPlans({}, {}, {})
    PARALLEL_PLANS.check()
    from transformers.distributed.configuration_utils import DistributedConfig

    check_heads(getattr(model, "config", None), degrees.tensor)
    modules = dict(model.named_modules())
    with _refusing_unsupported(model, degrees):
        if degrees.expert == 1 and (plan := find_block_plan(model)):
            _check_adapters(plan, modules)
            check_block_plan(model, plan, degrees.tensor)
            return ParallelPlans(plan, {}, {}, find_sequence_blocks(model, plan), is_own=True)
        config = DistributedConfig(tp_size=degrees.tensor, fsdp_size=degrees.weight_shards, ep_size=degrees.expert)
        tensor_plan, expert_plan = parallel_plans(model, config)
        known = {*modules, *(name for name, _ in model.named_parameters())}
        plan = {name: style for name, style in tensor_plan.items() if name in known}  # tied weights appear once
        layers = _own_layers(model, plan, modules, degrees.tensor)
        _check_adapters(layers, modules)
        rest = {name: style for name, style in plan.items() if layers.keys().isdisjoint(_with_parents(name))}
        return ParallelPlans(
            layers, _with_adapters(rest, modules), expert_plan, find_sequence_blocks(model, layers, rest)
        )


def apply_parallel_plans(model: nn.Module, mesh: Mesh, stage: range | None = None) -> list[str]:
    """Apply tensor and expert parallelism in place. Every rank must pass the full model.

    Unless its blocks are sequence-parallel, the model must have been through `mark_omitted_parameters`.

    Args:
        stage: The indices of the blocks that will remain in this pipeline stage. By default, all of them.

    Returns:
        The names of the expert modules, which FSDP must shard over a different mesh.

    Raises:
        ConfigError: If the model has no plan, or the degrees do not divide its sizes.
    """
    degrees = mesh.degrees
    if degrees.tensor == degrees.expert == 1:
        return []
    plans = find_parallel_plans(model, degrees)
    with _refusing_unsupported(model, degrees):
        if degrees.tensor > 1:
            _split_layers(model, plans, mesh.axis("tensor"), stage)
            _split_rest(model, plans, mesh.axis("tensor"))
        if degrees.expert > 1:
            from transformers.distributed.expert_parallel import apply_expert_parallelism

            apply_expert_parallelism(model, mesh.axis("expert"), mesh.axis("tensor"), plans.expert)
    splits_experts = degrees.expert > 1 or any("experts" in name.split(".") for name in (*plans.layers, *plans.rest))
    if getattr(model, "ep_plan", None) and not splits_experts and dist.get_rank() == 0:
        print_line(
            "Warning: parallel.tensor does not split this model's experts, so it saves little memory. "
            f"To split them, add --set parallel.expert={degrees.tensor}."
        )
    return [name for name, style in plans.expert.items() if style == "ep_dispatch_experts"]


def _split_layers(model: nn.Module, plans: ParallelPlans, mesh: DeviceMesh, stage: range | None) -> None:
    """Split the linear layers, and put collectives around the regions of their blocks, or else around each layer."""
    blocks = plans.sequence_blocks
    in_regions = set(blocks)
    for name, style in plans.layers.items():
        layer = model.get_submodule(name)
        if style == SHARED_NORM:
            mark_partial_gradients(layer)
            continue
        if style == VOCABULARY:
            split_embedding(layer, mesh)
            continue
        split_layer(layer, style, mesh)
        if in_regions.isdisjoint(_with_parents(name)):
            add_collectives(layer, style, mesh)
    if blocks:
        split_sequence(model, blocks if stage is None else blocks[stage.start : stage.stop], plans.layers, mesh)
        return
    for name, style in plans.layers.items():
        if style == ROWWISE:
            _split_dropout_masks(model, name, plans.layers, mesh)


def _split_dropout_masks(model: nn.Module, rowwise_name: str, plan: dict[str, str], mesh: DeviceMesh) -> None:
    """Give each rank its own masks between a module's column-wise layers and its row-wise layer."""
    path = rowwise_name.rpartition(".")[0]
    module = model.get_submodule(path)
    rowwise = model.get_submodule(rowwise_name)
    colwise = []
    for name, child in module.named_children():
        if plan.get(f"{path}.{name}") in (COLWISE, FUSED_QKV):
            colwise.append(child)
        elif child is not rowwise and _is_trained_whole(child):
            return  # This module also has layers whose activations are not split.
    if has_dropout(module):
        SplitMasks(module, colwise, rowwise, mesh.get_local_rank())


def _is_trained_whole(module: nn.Module) -> bool:
    return any(parameter.requires_grad for parameter in module.parameters()) and not has_partial_gradients(module)


def _split_rest(model: Any, plans: ParallelPlans, mesh: DeviceMesh) -> None:
    """Split the head and any other modules, and let a chunked loss divide the vocabulary."""
    from transformers.distributed.tensor_parallel import apply_tensor_parallelism

    with contextlib.ExitStack() as heads:
        for head in chunked_heads(model):
            heads.enter_context(head.splitting(mesh))
        if plans.is_own:
            finish_block_plan(model, mesh)
        else:
            apply_tensor_parallelism(model, mesh, plans.rest)
            model.tie_weights()


def _own_layers(model: Any, plan: dict[str, str], modules: dict[str, Any], degree: int) -> dict[str, str]:
    """Return the entries of transformers' plan that `tensor_styles` supports."""
    head = model.get_output_embeddings()
    layers = {}
    for name, style in plan.items():
        module = modules.get(name)
        if module is None or (module is head and is_linear(head)):  # The head's weight may be the embedding's.
            continue
        if style == VOCABULARY:
            is_supported = is_plain_embedding(module) and can_split_vocabulary(module.num_embeddings, degree)
        else:
            is_supported = style == SHARED_NORM or (style in LINEAR_STYLES and is_linear(base_layer(module)))
        if is_supported:
            layers[name] = style
    return layers


def _with_parents(name: str) -> list[str]:
    """Return a module's or parameter's name, and the names of the modules that contain it."""
    parts = name.split(".")
    return [".".join(parts[:end]) for end in range(1, len(parts) + 1)]


def _check_adapters(plan: dict[str, str], modules: dict[str, Any]) -> None:
    """Raise ValueError if a layer of the plan has an adapter that is more than a product of two matrices."""
    for layer in map(modules.get, plan):
        if getattr(layer, "lora_magnitude_vector", None):
            raise ValueError("DoRA needs the whole weight of a layer")
        if any(matrix.bias is not None for matrix in getattr(layer, "lora_B", {}).values()):
            raise ValueError("an adapter has its own bias")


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
    """Extend the plan that transformers applies to peft's LoRA layers.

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
