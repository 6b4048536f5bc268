"""Low-rank adapters through peft (Hu et al., "LoRA: Low-Rank Adaptation of Large Language Models", ICLR 2022).

A frozen weight W of shape [out, in] acts as W + (alpha / rank) B A, which trains rank * (in + out) parameters. Adapters
are injected in place, so the model keeps the class and module layout that FSDP, pipelining and activation
checkpointing rely on. It is wrapped in a `PeftModel` only for export.
"""

from __future__ import annotations

import copy
import dataclasses
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING, Any

from pydantic import Field

from trainingkit.compat.transformers import allow_trainable_rows, peft_without_bitsandbytes
from trainingkit.core.errors import ModelError
from trainingkit.core.logging import LOG
from trainingkit.core.section import Section
from trainingkit.core.urls import is_url
from trainingkit.models.freezing import select_names
from trainingkit.models.registry import Patterns
from trainingkit.models.saved_adapter import SavedAdapter

if TYPE_CHECKING:
    from torch import Tensor, nn

TASK_MODULES = "trainingkit_task_modules"
"""Model attribute that names the modules LoRA trains in full: classification heads and layers without saved weights."""
MAMBA_KERNEL_LAYERS = ("x_proj", "dt_proj", "out_proj")
"""The layers of a Mamba mixer whose weights go straight to its fused kernel, which would bypass an adapter."""


class LoraSection(Section):
    """The `[lora]` table: train low-rank adapters and keep the model's weights frozen."""

    rank: int = Field(default=8, ge=0, le=4096, description="rank of the adapters; 0 disables LoRA")
    alpha: float | None = Field(default=None, gt=0, description="scales adapters by alpha / rank; default: 2 * rank")
    targets: Patterns | None = Field(
        default=None,
        description="layers to adapt, such as ['q_proj', 'v_proj']; default: the linear layers, except heads and "
        "tied, frozen or fused ones, or else the convolutions",
    )
    dropout: float = Field(default=0.0, ge=0, lt=1, description="dropout probability of the adapters' inputs")
    rslora: bool = Field(default=False, description="scale adapters by alpha / sqrt(rank) (rank-stabilized LoRA)")
    dora: bool = Field(default=False, description="also train the magnitude of each weight row (DoRA)")
    adapter: str | None = Field(
        default=None,
        description="folder or Hub name of a peft adapter to start from; it sets rank, alpha, targets, rslora and dora",
    )
    adapter_revision: str | None = Field(
        default=None, description="Hub branch, tag or commit of `adapter`; a run records the commit"
    )
    train_tokens: bool = Field(
        default=True, description="also train the embeddings of added tokens and of untrained control tokens"
    )
    skip_fused: bool = Field(
        default=True, description="leave fused layers, such as Mamba's output projection, out of the default targets"
    )

    def ignored_keys(self) -> list[str]:
        """Return the keys that are set but have no effect, because LoRA or `adapter` is off."""
        keys = [] if self.rank else ["dropout", "rslora", "dora"]
        return [f"lora.{key}" for key in [*keys, *([] if self.adapter else ["adapter_revision"])] if getattr(self, key)]

    def resolved(self) -> LoraSection:
        """Return these settings, completed from the saved `adapter` and pinned to its absolute path or Hub commit.

        Raises:
            ModelError: If the adapter cannot be used, or other settings contradict it.
        """
        if self.adapter is None:
            return self
        if not self.rank or self.targets:
            raise ModelError(
                "This setting conflicts with `lora.adapter`, which trains the adapter's own layers.",
                field="lora.targets" if self.rank else "lora.rank",
                found=repr(self.targets or self.rank),
                next_step="Remove this setting. To train other weights, merge the adapter and start from the result.",
            )
        saved = SavedAdapter.open(self.adapter, self.adapter_revision)
        shape = saved.lora_settings()
        for key, value in shape.items():
            if key in self.model_fields_set and getattr(self, key) != value:
                LOG.warning("lora.%s is %s, as in lora.adapter, instead of %s.", key, value, getattr(self, key))
        location = {"adapter_revision": saved.commit} if saved.commit else {}
        if not (saved.commit or is_url(self.adapter)):
            location["adapter"] = str(saved.folder.absolute())
        return self.model_copy(update=shape | location)


def add_adapters(model: nn.Module, section: LoraSection) -> None:
    """Add adapters to the target layers, and freeze everything else except the task's head and new token rows.

    Raises:
        ModelError: If a target matches nothing, peft cannot adapt it, or `lora.adapter` does not fit the model.
    """
    from peft import inject_adapter_in_model

    from trainingkit.models.token_rows import avoid_merged_weights

    tied = tied_parameter_ids(model)
    saved = SavedAdapter.open(section.adapter, section.adapter_revision) if section.adapter else None
    if saved is not None:
        setattr(model, TASK_MODULES, sorted({*getattr(model, TASK_MODULES, ()), *saved.load_modules(model, tied)}))
    heads = [model.get_submodule(name) for name in getattr(model, TASK_MODULES, ())]
    head_parameters = [p for head in heads for p in head.parameters() if p.requires_grad and id(p) not in tied]
    in_heads = {id(p) for p in head_parameters}
    config = saved.peft_config() if saved else _new_lora_config(model, section, excluded=tied | in_heads)
    config.lora_dropout = section.dropout
    _add_token_rows(model, config, section, in_heads)
    try:
        with peft_without_bitsandbytes():
            inject_adapter_in_model(config, model)
    except (ValueError, TypeError, IndexError) as error:
        if saved is not None:
            raise saved.mismatch_error(str(error)) from error
        raise ModelError(
            f"peft cannot add LoRA adapters to this model: {error}",
            field="lora.targets",
            found=repr(section.targets or "all-linear"),
            next_step="Name other layers in lora.targets, or set lora.rank = 0 to train all weights.",
        ) from error
    for layer in _adapter_layers(model).values():
        if getattr(layer, "tied_adapter", None):  # Pipeline stages can share a parameter, but not its container.
            layer.trainable_tokens_delta = layer.trainable_tokens_delta.copy()
    avoid_merged_weights(model)
    if saved is not None:
        saved.load_adapters(model)
    for parameter in head_parameters:
        parameter.requires_grad_(True)


def remove_adapters(model: nn.Module, *, merge: bool) -> None:
    """Restore the model's original layers. With `merge`, add the adapters and token rows to their weights first."""
    from trainingkit.models.deferred import transform

    for name, layer in _adapter_layers(model).items():
        if merge and not getattr(layer, "tied_adapter", None):
            transform(layer.get_base_layer().weight, partial(_merged_weight, layer))
        model.set_submodule(name.removesuffix(".token_adapter"), layer.get_base_layer())
    del model.peft_config


def to_peft_model(model: Any) -> Any:
    """Convert a model with injected adapters to a `PeftModel` that saves everything that training changed."""
    from peft import get_peft_model

    # BatchNorm statistics change during training although the layer's parameters are frozen.
    norms = [name for name, module in model.named_modules() if getattr(module, "track_running_stats", False)]
    names = [*getattr(model, TASK_MODULES, ()), *norms]
    outermost = sorted({name for name in names if not any(name.startswith(f"{other}.") for other in names)})
    # peft shortens targets to suffixes, and when it reads `gate_proj` back, it also adapts the routed experts.
    targets = {name for name, layer in _adapter_layers(model).items() if hasattr(layer, "lora_A")}
    config = dataclasses.replace(
        model.peft_config["default"],
        target_modules=set(targets),
        exclude_modules=None,
        modules_to_save=outermost or None,
        task_type=_peft_task(model),
    )
    adapters = {name: p.data for name, p in model.named_parameters() if ".lora_" in name or "tokens_delta." in name}
    remove_adapters(model, merge=False)
    with peft_without_bitsandbytes():
        wrapped = get_peft_model(model, config)
    wrapped.peft_config["default"].target_modules = sorted(targets)
    for name, tensor in adapters.items():
        model.get_parameter(name).data = tensor
    return wrapped


def tied_parameter_ids(model: nn.Module) -> set[int]:
    """Return the ids of the parameters that several modules share."""
    uses = Counter(id(p) for module in model.modules() for p in module.parameters(recurse=False))
    return {key for key, count in uses.items() if count > 1}


def _adapter_layers(model: nn.Module) -> dict[str, Any]:
    from peft.tuners.tuners_utils import BaseTunerLayer

    return {name: module for name, module in model.named_modules() if isinstance(module, BaseTunerLayer)}


def _merged_weight(layer: Any, weight: Tensor) -> Tensor:
    """Return `weight` with the layer's adapter merged into it by peft. The layer itself is not modified."""
    from torch import nn

    merged = nn.Parameter(weight.clone(), requires_grad=False)
    copy.deepcopy(layer, {id(layer.get_base_layer().weight): merged}).merge()
    return merged.data


def _peft_task(model: Any) -> str | None:
    """Return the peft task type that matches the model's class, or None, in which case peft records the class."""
    from transformers.models.auto import modeling_auto as auto

    name = type(model).__name__
    if name.endswith("ForSequenceClassification"):
        return "SEQ_CLS"
    if not (hasattr(model, "can_generate") and model.can_generate()):
        return None
    if model.config.is_encoder_decoder:
        return "SEQ_2_SEQ_LM"
    is_multimodal = name in auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES.values()
    return None if is_multimodal and name not in auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.values() else "CAUSAL_LM"


def _new_lora_config(model: nn.Module, section: LoraSection, *, excluded: set[int]) -> Any:
    from peft import LoraConfig

    targets = _target_layers(model, section, excluded=excluded)
    return LoraConfig(
        r=section.rank,
        lora_alpha=section.alpha or 2 * section.rank,
        target_modules=targets,
        fan_in_fan_out=all(type(model.get_submodule(name)).__name__ == "Conv1D" for name in targets),
        use_rslora=section.rslora,
        use_dora=section.dora,
    )


def _add_token_rows(model: Any, config: Any, section: LoraSection, in_heads: set[int]) -> None:
    """Make `config` train the embedding rows of new tokens, except in layers that are adapted or fully trained."""
    from peft.tuners.tuners_utils import check_target_module_exists

    from trainingkit.models.token_rows import added_tokens, record_token_rows, rows_to_train

    rows = {
        name: tokens
        for name, tokens in rows_to_train(model).items()
        if id(model.get_submodule(name).weight) not in in_heads and not check_target_module_exists(config, name)
    }
    if section.train_tokens and not config.trainable_token_indices:
        config.trainable_token_indices = rows or None
    indices = config.trainable_token_indices or {}
    if indices:
        allow_trainable_rows(model.get_output_embeddings())
    trained = {token for tokens in (indices.values() if isinstance(indices, dict) else [indices]) for token in tokens}
    frozen = {token for tokens in rows.values() for token in tokens} - trained
    if section.train_tokens and (missing := sorted(frozen.intersection(added_tokens(model)))):
        raise ModelError(
            "New tokens cannot be added to an adapter that already trains its own token rows.",
            field="lora.adapter",
            found=f"no rows for the token ids {missing[:10]}",
            next_step="Add the tokens that the adapter was trained with, or start from its merged export.",
        )
    record_token_rows(model, trained=trained, frozen=frozen.difference(added_tokens(model)))


def _target_layers(model: Any, section: LoraSection, *, excluded: set[int]) -> list[str]:
    """Return the layers to adapt. Tied weights are excluded because merging would change their other uses."""
    from torch import nn
    from transformers import Conv1D

    kinds = (nn.Linear, Conv1D, nn.Conv2d, nn.Embedding)
    layers: dict[str, Any] = {name: module for name, module in model.named_modules() if isinstance(module, kinds)}
    usable = {name: m for name, m in layers.items() if m.weight.requires_grad and id(m.weight) not in excluded}
    if not section.targets or section.targets == ["all-linear"]:
        head = model.get_output_embeddings() if hasattr(model, "get_output_embeddings") else None
        linear = [name for name, m in usable.items() if isinstance(m, (nn.Linear, Conv1D)) and m is not head]
        if section.skip_fused:
            linear = [name for name in linear if not _is_unadaptable(model, name)]
        convolutions = [name for name, m in usable.items() if isinstance(m, nn.Conv2d) and m.groups == 1]
        selected = {"all-linear": linear or convolutions}
    else:
        selected = {
            pattern: [name for name in select_names(list(layers), [pattern], field="lora.targets") if name in usable]
            for pattern in section.targets
        }
    for pattern, names in selected.items():
        if not names:
            raise _no_target_error(model, pattern)
    return sorted({name for names in selected.values() for name in names})


def _is_unadaptable(model: nn.Module, name: str) -> bool:
    """Return whether a LoRA adapter on this layer would be bypassed, get no gradient, or wrap more than a matmul."""
    kind = type(model.get_submodule(name)).__name__
    if "Router" in kind or "Grouped" in kind or ".indexer." in name:  # A sparse-attention indexer has no gradient.
        return True
    parent, _, leaf = name.rpartition(".")
    owner = type(model.get_submodule(parent)).__name__
    return leaf in MAMBA_KERNEL_LAYERS and ("Mamba" in owner or owner.endswith("Mixer"))


def _no_target_error(model: Any, pattern: str) -> ModelError:
    if method := getattr(model, "quantization_method", None):
        return ModelError(
            "LoRA does not support the quantization of this checkpoint.",
            field="model.path",
            found=f"weights quantized with {getattr(method, 'value', method)}",
            expected="an unquantized, bitsandbytes, FP8 or MXFP4 checkpoint",
            next_step="Use the unquantized model. To save memory, set model.quantization = 'nf4'.",
        )
    return ModelError(
        "`lora.targets` selects no layer that can take an adapter.",
        field="lora.targets",
        found=repr(pattern),
        expected="linear, convolution or embedding layers that are not frozen, tied or part of a new head",
        next_step="Change lora.targets or model.freeze, or set lora.rank = 0 to train without adapters.",
    )
