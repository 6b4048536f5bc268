"""Train a mixture of experts with transformers' load-balancing loss, which most configurations leave off."""

from __future__ import annotations

from typing import Any


def balance_experts(model: Any) -> str | None:
    """Add the load-balancing loss to the training loss, or return a warning if the model's experts have none."""
    if not any(name.endswith(".experts") or "Experts" in type(each).__name__ for name, each in model.named_modules()):
        return None
    if not (_loss_weight(model) and hasattr(model.config, "output_router_logits")):
        return (
            f"The experts are not balanced, because this {type(model).__name__} has no load-balancing loss to turn on. "
            "A few experts may get most tokens. Use a model_type such as qwen3_moe, with router_aux_loss_coef above 0."
        )
    model.config.output_router_logits = True
    model.register_forward_pre_hook(_omit_in_generation, with_kwargs=True)
    model.register_forward_hook(_subtract_in_evaluation)
    return None


def _loss_weight(model: Any) -> float:
    return getattr(model, "router_aux_loss_coef", getattr(model, "aux_loss_coef", 0.0))


def _omit_in_generation(_model: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Skip the loss if there is a cache, because the attention mask is then longer than the router's logits."""
    has_cache = any(kwargs.get(name) is not None for name in ("cache", "past_key_values"))
    return args, kwargs | {"output_router_logits": False} if has_cache else kwargs


def _subtract_in_evaluation(model: Any, _args: Any, output: Any) -> None:
    """Leave only the cross-entropy. The router's logits stay on, since pipeline stages always send them."""
    if not model.training and all(getattr(output, name, None) is not None for name in ("loss", "aux_loss")):
        output.loss = output.loss - _loss_weight(model) * output.aux_loss
