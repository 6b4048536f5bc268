"""Balance the experts of a transformers mixture of experts, and count their load.

A model whose routers have a bias buffer, such as DeepSeek-V3, is balanced by that bias (`load.py`). Any other is
balanced by a loss (`balancing_loss.py`). Neither depends on how a step's batch is divided.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from trainingkit.models.experts.balancing_loss import add_balancing_loss, supports_balancing_loss
from trainingkit.models.experts.layers import ExpertLayer, find_expert_layers
from trainingkit.models.experts.load import PUBLISHED_BIAS_RATE, count_load, pretraining_bias_rate

__all__ = ["balancing_warning", "prepare_experts"]


def prepare_experts(model: Any, *, balances: bool, is_pretraining: bool, steps: int | None = None) -> None:
    """Count the load of the layers whose routers train. Call this after freezing parameters and adding adapters.

    Args:
        balances: Whether to balance the load too.
        is_pretraining: Whether the routers are new, or come from `train pretrain`. They then need firmer balancing than
            those of a published model, whose routing a fine-tune should not disturb.
        steps: The length of the run, if it is known.
    """
    layers = find_expert_layers(model)
    trained_layers = [layer for layer in layers if layer.router_trains]
    if not trained_layers:
        return
    rate = pretraining_bias_rate(steps) if is_pretraining else PUBLISHED_BIAS_RATE
    moves_bias = balances and not hasattr(model, "peft_config")  # An exported adapter could not carry the new bias.
    count_load(model, trained_layers, bias_rate=rate if moves_bias else 0.0)
    if not balances or any(layer.bias for layer in layers):
        return
    # The loss sees the choices without the bias. It would upset the load that a published, nonzero bias has evened out.
    if not is_pretraining and any(layer.has_fixed_bias for layer in layers):
        return
    if _can_use_loss(model, layers):
        add_balancing_loss(model, is_pretraining=is_pretraining)


def balancing_warning(model: Any) -> str | None:
    """Return a warning if the model has experts that `prepare_experts` cannot balance."""
    layers = find_expert_layers(model)
    if not layers or any(layer.bias for layer in layers) or _can_use_loss(model, layers):
        return None
    advice = "Use a model_type such as deepseek_v3"
    if model.can_generate():  # Only a language model gets the loss.
        advice += ", or qwen3_moe with router_aux_loss_coef above 0"
    return (
        f"The experts are not balanced, because this {type(model).__name__} has neither a router bias nor a "
        f"load-balancing loss. A few experts may get most tokens. {advice}."
    )


def _can_use_loss(model: Any, layers: Sequence[ExpertLayer]) -> bool:
    # A table has no logits, and transformers' loss fails if no layer has any.
    return supports_balancing_loss(model) and not all(layer.routes_by_table for layer in layers)
