"""Balance the experts of a transformers mixture of experts, and count their load.

A model whose routers have a bias buffer, such as DeepSeek-V3, is balanced by that bias (`load.py`). Any other is
balanced by a loss (`balancing_loss.py`). Neither depends on how a step's batch is divided.
"""

from __future__ import annotations

from typing import Any

from trainingkit.models.experts.balancing_loss import add_balancing_loss, supports_balancing_loss
from trainingkit.models.experts.layers import find_expert_layers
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
    layers = [layer for layer in find_expert_layers(model) if layer.router_trains]
    if not layers:
        return
    rate = pretraining_bias_rate(steps) if is_pretraining else PUBLISHED_BIAS_RATE
    moves_bias = balances and not hasattr(model, "peft_config")  # An exported adapter could not carry the new bias.
    count_load(model, layers, bias_rate=rate if moves_bias else 0.0)
    if balances and not any(layer.bias for layer in layers) and supports_balancing_loss(model):
        add_balancing_loss(model, is_pretraining=is_pretraining)


def balancing_warning(model: Any) -> str | None:
    """Return a warning if the model has experts that `prepare_experts` cannot balance."""
    layers = find_expert_layers(model)
    if not layers or any(layer.bias for layer in layers) or supports_balancing_loss(model):
        return None
    return (
        f"The experts are not balanced, because this {type(model).__name__} has neither a router bias nor a "
        "load-balancing loss. A few experts may get most tokens. Use a model_type such as deepseek_v3, or qwen3_moe "
        "with router_aux_loss_coef above 0."
    )
