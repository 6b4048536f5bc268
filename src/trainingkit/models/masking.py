"""Input masking for masked language models that are trained without their own tokenizer.

Following Devlin et al., "BERT", 2019, section 3.1, 15% of each sample's tokens become targets. Of these, 80% are
replaced by the mask token, 10% by a random token, and 10% are kept. Without masking, a bidirectional model would only
learn to copy its input. With a tokenizer, `trainingkit.tasks.kinds.masked_lm` masks the data instead.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from trainingkit.compat.modules import forward_pre_hooks

MASKED_SHARE = 0.15
IGNORED = -100
_MIX = (-7046029254386353131, -4658895280553007687, -7723592293110705685)
"""The multipliers of the splitmix64 hash, as signed 64-bit integers."""


@dataclass(eq=False)
class MaskInputs:
    """A forward pre-hook that masks `input_ids`, except padding, and sets the labels to match.

    Training masks are drawn from torch's generator. Evaluation masks are a hash of the sample, so they do not depend on
    batching. A batch whose labels differ from its inputs is already masked and passes through.

    Args:
        mask_id: The mask token.
        vocab_size: The exclusive upper bound for random tokens.
    """

    mask_id: int
    vocab_size: int

    def __call__(self, module: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
        """Return the arguments with `input_ids` and `labels` ([batch, length] int64) masked."""
        ids, labels = kwargs.get("input_ids"), kwargs.get("labels")
        if ids is None or labels is None or ids.shape != labels.shape:
            return args, kwargs
        mask = kwargs.get("attention_mask")
        is_token = mask != 0 if mask is not None and mask.shape == ids.shape else torch.ones_like(ids, dtype=torch.bool)
        if not torch.equal(ids * is_token, labels * is_token):
            return args, kwargs
        seeds = torch.randint(2**62, (len(ids), 1), device=ids.device) if module.training else _hash_ids(ids, is_token)
        count = (MASKED_SHARE * is_token.sum(1, keepdim=True).double()).round().clamp(min=1)
        is_target = is_token & (_seeded_uniform(ids, seeds).masked_fill(~is_token, 1.0).argsort(1).argsort(1) < count)
        draw = _seeded_uniform(ids, seeds + 1)
        random_ids = (_seeded_uniform(ids, seeds + 2) * self.vocab_size).long().clamp_(max=self.vocab_size - 1)
        masked = torch.where(is_target & (draw < 0.8), self.mask_id, ids)
        masked = torch.where(is_target & (draw >= 0.9), random_ids, masked)
        return args, {**kwargs, "input_ids": masked, "labels": torch.where(is_target, labels, IGNORED)}


def masks_inputs(model: nn.Module) -> bool:
    """Return whether the model, which may be wrapped, has a `MaskInputs` hook."""
    return _masking_hook(model) is not None


def mask_padded_batch(model: nn.Module, batch: Any) -> Any:
    """Mask a padded batch now if the model has a `MaskInputs` hook, so that the caller can count its targets."""
    hook = _masking_hook(model)
    return hook(model, (), batch)[1] if hook and isinstance(batch, dict) and "attention_mask" in batch else batch


def _masking_hook(model: nn.Module) -> MaskInputs | None:
    inner = getattr(model, "module", model)
    hooks = forward_pre_hooks(inner) if isinstance(inner, nn.Module) else []
    return next((hook for hook in hooks if isinstance(hook, MaskInputs)), None)


def _hash_ids(ids: torch.Tensor, is_token: torch.Tensor) -> torch.Tensor:
    """Hash the unpadded tokens of each sample to a [batch, 1] int64 tensor."""
    positions = torch.arange(1, ids.shape[1] + 1, device=ids.device)
    return (_mix_bits(ids * _MIX[0] + positions) * is_token).sum(1, keepdim=True)


def _seeded_uniform(ids: torch.Tensor, seeds: torch.Tensor) -> torch.Tensor:
    """Return [batch, length] uniform float64 values in [0, 1) that depend only on the seeds, on any device."""
    positions = torch.arange(1, ids.shape[1] + 1, device=ids.device)
    return (_mix_bits(_mix_bits(seeds) + positions * _MIX[0]) & ((1 << 52) - 1)).double() / (1 << 52)


def _mix_bits(values: torch.Tensor) -> torch.Tensor:
    values = (values ^ (values >> 30)) * _MIX[1]
    values = (values ^ (values >> 27)) * _MIX[2]
    return values ^ (values >> 31)
