"""Balance experts by an auxiliary loss (W. Fedus et al., "Switch Transformers", 2021), for each layer and sample.

transformers' version pools all layers, so one layer's idle expert hides behind another layer's busy one, and dies at
any coefficient. It also pools the micro-batch, so the gradient would depend on the ranks' shares. This one takes its
place, and has the same value at an even load. Computing it per sample follows DeepSeek-V2.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from trainingkit.models.masking import IGNORED

PRETRAINING_WEIGHT = 0.025
"""The least weight of each layer's imbalance for new routers. See docs/design/models.md."""
_COEFFICIENT_NAMES = ("router_aux_loss_coef", "aux_loss_coef")
_DEFAULT_COEFFICIENT = 0.001
"""The coefficient of most families in transformers. It stands in for those that have none."""


def supports_balancing_loss(model: Any) -> bool:
    """Return whether this language model can return its routers' logits, and has no coefficient of zero."""
    has_logits = hasattr(model.config.get_text_config(), "output_router_logits")
    if not (has_logits and model.can_generate() and loss_coefficient(model) > 0):
        return False
    return model.config.is_encoder_decoder or _top_k(model) is not None


def add_balancing_loss(model: Any, *, is_pretraining: bool) -> None:
    """Add the loss to the model's training loss. The loss of an evaluation stays the cross-entropy."""
    text_config = model.config.get_text_config()
    model.config.output_router_logits = True
    text_config.output_router_logits = True
    model.register_forward_pre_hook(omit_in_inference, with_kwargs=True)
    if model.config.is_encoder_decoder:
        return  # Switch Transformers and its relatives keep their own loss, which is per sample already.
    least_weight = PRETRAINING_WEIGHT if is_pretraining else 0.0
    hook = _BalancingLoss(loss_coefficient(model), _top_k(model) or 1, least_weight)
    model.register_forward_hook(hook, with_kwargs=True)


def imbalance(router_logits: Sequence[Tensor], is_real: Tensor, top_k: int) -> Tensor:
    """Return each sample's imbalance [samples], as a mean over the layers. It is 0 at an even load.

    Args:
        router_logits: Each layer's logits [samples * tokens, experts].
        is_real: Whether a token is not padding [samples, tokens].
    """
    mask = is_real[..., None].float()
    token_weights = mask / mask.sum(1, keepdim=True).clamp(min=1)
    layers = []
    for flat in router_logits:
        logits = flat.to(mask.device).float().reshape(*is_real.shape, -1)
        is_chosen = torch.zeros_like(logits).scatter_(2, logits.topk(top_k).indices, 1.0)
        shares = (is_chosen * token_weights).sum(1) * (logits.shape[2] / top_k)
        probabilities = (logits.softmax(2) * token_weights).sum(1)
        layers.append(((shares - 1) * probabilities).sum(1))
    return torch.stack(layers).mean(0)


@dataclass(frozen=True)
class _BalancingLoss:
    """A forward hook that replaces transformers' term. The routers' logits stay on, since stages always send them."""

    coefficient: float
    top_k: int
    least_weight: float

    def __call__(self, model: Any, _args: Any, kwargs: dict[str, Any], output: Any) -> None:
        router_logits = getattr(output, "router_logits", None)
        if getattr(output, "loss", None) is None or not router_logits:
            return
        # The terms are added, because the trainer finds the loss's denominator behind additions only.
        if isinstance(pooled := getattr(output, "aux_loss", None), Tensor):
            output.loss = output.loss + -self.coefficient * pooled.to(output.loss.device)
        if model.training:
            output.loss = output.loss + self._compute(router_logits, kwargs).to(output.loss.device)

    def _compute(self, router_logits: Sequence[Tensor], inputs: dict[str, Any]) -> Tensor:
        labels = inputs["labels"]
        mask = inputs.get("attention_mask")
        is_real = (
            mask != 0 if mask is not None and mask.shape == labels.shape else torch.ones_like(labels, dtype=torch.bool)
        )
        # A sample counts by its targets, as in the cross-entropy, so that micro-batches add up to the whole batch.
        targets = (labels[:, 1:] != IGNORED).sum(1)
        mean = (imbalance(router_logits, is_real, self.top_k) * targets).sum() / targets.sum().clamp(min=1)
        at_even_load = self.coefficient * self.top_k
        return at_even_load + max(at_even_load, self.least_weight * len(router_logits)) * mean


def loss_coefficient(model: Any) -> float:
    """Return the weight of the balancing loss in transformers."""
    for owner in (model, model.config.get_text_config()):
        for name in _COEFFICIENT_NAMES:
            if (value := getattr(owner, name, None)) is not None:
                return value
    return _DEFAULT_COEFFICIENT


def _top_k(model: Any) -> int | None:
    owners = (model, model.config.get_text_config())
    values = (getattr(owner, "num_experts_per_tok", None) for owner in owners)
    return next((value for value in values if isinstance(value, int)), None)


def omit_in_inference(model: Any, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Skip the loss if there is a cache, because the attention mask is then longer than the router's logits."""
    has_cache = any(kwargs.get(name) is not None for name in ("cache", "past_key_values"))
    keeps_own_loss = model.config.is_encoder_decoder  # No hook removes that loss from an evaluation.
    if has_cache or (keeps_own_loss and not model.training):
        return args, kwargs | {"output_router_logits": False}
    return args, kwargs
