"""The private parts of transformers, tokenizers and peft. Importing this module imports none of them, nor torch."""

from __future__ import annotations

import contextlib
import contextvars
import inspect
import logging
import sys
from collections.abc import Callable, Collection, Iterator
from typing import Any


def hide_torchao_import_warnings() -> None:
    """Hide PyTorch's warnings about torchao's enums. transformers imports torchao whenever it is installed."""
    logging.getLogger("torch.utils._pytree").addFilter(_is_unrelated_to_torchao)


def _is_unrelated_to_torchao(record: logging.LogRecord) -> bool:
    modules = (getattr(each, "__module__", "") for each in record.args or ())
    return "is an Enum subclass" not in str(record.msg) or not any(name.startswith("torchao.") for name in modules)


def attention_implementation(config: Any) -> str:
    """Return the attention kernel that a configuration selects, or "" if it has none. There is no public getter."""
    return getattr(config, "_attn_implementation", "")


def undecorated_function(function: Any) -> Any:
    """Return the original of a transformers function that the `kernels` package may have wrapped in a module."""
    forward = getattr(type(function), "forward", None)
    return inspect.getclosurevars(forward).nonlocals.get("func") if inspect.isfunction(forward) else function


def run_unrecorded[T](block: Any, run: Callable[[], T]) -> T:
    """Run extra passes of a block during its model's forward pass, without adding to outputs such as `router_logits`.

    transformers 5 collects those outputs in a context variable, and 4.57 in a wrapper of each module's `forward`.
    """
    wrappers = {module: module.forward for module in block.modules() if _is_output_recorder(module.forward)}
    for module, wrapper in wrappers.items():
        module.forward = inspect.unwrap(wrapper, stop=lambda forward: not _is_output_recorder(forward))
    try:
        return contextvars.Context().run(run)
    finally:
        for module, wrapper in wrappers.items():
            module.forward = wrapper


def _is_output_recorder(forward: Any) -> bool:
    return inspect.isfunction(forward) and ".make_capture_wrapper." in forward.__code__.co_qualname


def set_attention_implementation(config: Any, name: str, *, nested: bool = True) -> None:
    """Select an attention kernel. The public setter needs a built model, and refuses to switch some classes.

    Args:
        nested: Whether the configurations inside this one, such as that of a vision tower, change too.
    """
    config._attn_implementation = name if nested else {"": name}


def fp32_module_names(model: object) -> Collection[str]:
    """Return the names of the modules that `from_pretrained` neither quantizes nor casts to fp16."""
    return getattr(model, "_keep_in_fp32_modules", None) or ()


def has_strict_fp32_modules(model: object) -> bool:
    """Return whether `from_pretrained` would keep some of a model's modules in fp32 even in a bf16 model."""
    return bool(getattr(model, "_keep_in_fp32_modules_strict", None))


def unsaved_keys(model: object) -> Collection[str]:
    """Return the names of the tensors that `save_pretrained` omits. transformers has no public getter for them."""
    return getattr(model, "_keys_to_ignore_on_save", None) or ()


def tied_keys(model: object) -> Collection[str]:
    """Return the names of the tensors that are tied to another one. transformers 4 has only a private list."""
    return getattr(model, "all_tied_weights_keys", getattr(model, "_tied_weights_keys", None)) or ()


def rope_parameters(config: Any) -> dict[str, Any]:
    """Return a configuration's RoPE settings, or none if it has no RoPE. transformers 4 has separate attributes."""
    if hasattr(config, "rope_parameters") or not hasattr(config, "rope_theta"):
        return getattr(config, "rope_parameters", None) or {}
    names = ("rope_theta", "original_max_position_embeddings")
    parameters = {name: getattr(config, name) for name in names if hasattr(config, name)}
    return parameters | (getattr(config, "rope_scaling", None) or {})


def resized_mask(build: Callable[..., Any], options: dict[str, Any], /, *, q_length: int, **changes: Any) -> Any:
    """Call a mask function for fewer queries than in `options`. Older releases take their positions, not a count."""
    if "q_length" in options:
        return build(**options | changes | {"q_length": q_length})
    positions = options["cache_position"][:q_length].to(device=changes.get("device"))
    return build(**options | changes | {"cache_position": positions})


def set_weight_conversions(model: Any, rules: list[Any]) -> None:
    """Record the weight renamings and fusions to revert when the model is saved, as `from_pretrained` does."""
    model._weight_conversions = rules


def parallel_plans(model: Any, distributed_config: Any) -> tuple[dict[str, str], dict[str, str]]:
    """Return the tensor-parallel and expert-parallel style of each module. Only `from_pretrained` resolves them."""
    tensor_plan, expert_plan, _ = model._resolve_parallel_plans(distributed_config)
    return tensor_plan, expert_plan


def trainer_output_dir(trainer: Any, trial: object) -> str:
    """Return the folder of a Trainer's checkpoints. In a hyperparameter search, it is not `args.output_dir`."""
    return trainer._get_output_dir(trial=trial)


def embedding_scale(layer: Any) -> Any:
    """Return the tensor by which peft's trainable-tokens layer multiplies embeddings, as Gemma does, or None."""
    if not hasattr(layer, "_get_embed_scale"):  # peft 0.17
        return getattr(layer.get_base_layer(), "embed_scale", None)
    return layer._get_embed_scale()


def allow_trainable_rows(layer: Any) -> None:
    """Let peft 0.17 train rows of an untied output head. It reads their width only from `embedding_dim`."""
    if hasattr(layer, "in_features"):
        layer.embedding_dim = layer.in_features


def plain_tokenizer(implementation: Any) -> Any:
    """Return the `tokenizers.Tokenizer` inside a class of `tokenizers.implementations`, which has no accessor."""
    return implementation._tokenizer


@contextlib.contextmanager
def peft_without_bitsandbytes() -> Iterator[None]:
    """Skip peft's check for bitsandbytes layers, because importing bitsandbytes takes seconds.

    peft has no setting for this, so the checks in one of its modules are replaced. It must have been imported.
    The check for torchao layers is skipped too if it would raise.
    """
    dispatch = vars(sys.modules["peft.tuners.lora.model"])
    names = () if "bitsandbytes" in sys.modules else ("is_bnb_available", "is_bnb_4bit_available")
    checks = {name: dispatch[name] for name in names if name in dispatch}
    dispatch.update(dict.fromkeys(checks, lambda: False))
    if "dispatch_torchao" in dispatch and not _peft_accepts_torchao():
        checks["dispatch_torchao"] = dispatch["dispatch_torchao"]
        dispatch["dispatch_torchao"] = lambda *_, **__: None
    try:
        yield
    finally:
        dispatch.update(checks)


def _peft_accepts_torchao() -> bool:
    """Return False if peft refuses to adapt any layer because an old torchao is installed, as it does before 0.22."""
    try:
        sys.modules["peft.import_utils"].is_torchao_available()
    except ImportError:
        return False
    return True
