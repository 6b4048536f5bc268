"""Count the tokens that each expert gets, and move the router's bias against the excess.

The bias follows L. Wang et al., "Auxiliary-Loss-Free Load Balancing Strategy for Mixture-of-Experts" (2024), in the
variant whose step is proportional to the error. Unlike the error's sign, that does not turn one token's rounding into a
whole step, and it comes to rest, so a short run can use a higher rate.

A block only notes its router's choices, which leaves it compilable. They are counted after the stack of blocks has run,
where the attention mask is known. Activation checkpointing repeats a block later, so its second pass is not counted.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.models.experts.layers import ExpertLayer
from trainingkit.models.forward_wrappers import Forward, Slot, is_wrapped, wrap_forward
from trainingkit.models.step_statistics import StepStatistic, set_step_statistic, step_statistics

PUBLISHED_BIAS_RATE = 0.001
"""The largest change of a bias per step in DeepSeek-V3's training."""
MAX_BIAS_RATE = 0.01
SHORT_RUN_STEPS = 300

_REAL_TOKENS = "_trainingkit_real_tokens"


def pretraining_bias_rate(steps: int | None) -> float:
    """Return the bias rate for new routers. A shorter run has a higher learning rate, with which it must keep up."""
    length = max(1.0, (steps or 0) / SHORT_RUN_STEPS)
    return max(PUBLISHED_BIAS_RATE, MAX_BIAS_RATE / math.sqrt(length))


class ExpertLoad(StepStatistic):
    """The tokens per expert of one layer.

    Attributes:
        name: The path of the experts in the whole model.
    """

    def __init__(self, layer: ExpertLayer, bias_rate: float) -> None:
        self.name = layer.name
        self._experts: Any = layer.experts
        self._bias = layer.bias if bias_rate else None
        self._bias_rate = bias_rate
        # A bias also covers experts without weights. Expert parallelism will reduce `num_experts` to this rank's.
        self.width = layer.bias.tensor.numel() if layer.bias else self._experts.num_experts
        self._unreported: Tensor | None = None
        self._is_counting = False
        self._experts.chosen_experts = None

    def begin(self) -> None:
        """Start counting from zero."""
        self._is_counting = True
        device = next(self._experts.parameters()).device
        self._experts.token_counts = torch.zeros(self.width, dtype=torch.long, device=device)

    def count(self, is_real: Tensor | None) -> None:
        """Count the choices of the pass that has just run, for the tokens that the flat mask `is_real` selects."""
        chosen = self._experts.chosen_experts
        self._experts.chosen_experts = None
        if chosen is None or not self._is_counting:
            return
        chosen = chosen.flatten(0, -2).long()
        ones = torch.ones_like(chosen)
        if is_real is not None and len(is_real) == len(chosen):  # A packed row has a mask of its own, and no padding.
            ones = ones * is_real.to(chosen.device)[:, None]
        counts = self._experts.token_counts.to(chosen.device)
        # Unlike `bincount`, this does not wait for the GPU.
        self._experts.token_counts = counts.scatter_add(0, chosen.flatten(), ones.flatten())

    def end(self) -> Tensor:
        """Stop counting, and return the tokens per expert."""
        self._is_counting = False
        self._experts.chosen_experts = None  # Activation checkpointing may have noted them again.
        return self._experts.token_counts

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count the enclosed passes."""
        was_counting = self._is_counting
        self._is_counting = False
        try:
            yield
        finally:
            self._is_counting = was_counting

    def apply(self, sums: Tensor) -> None:
        """Raise the bias of the experts that got less than an equal share of the step's tokens, and lower the rest."""
        if self._unreported is None:
            self._unreported = sums.clone()
        else:
            self._unreported = self._unreported.to(sums.device) + sums
        if self._bias is None:
            return
        # The sums are whole numbers, so every kind of device computes the same bits. Without tokens, nothing changes.
        total = sums.sum()
        shortfall = (total - sums * self.width).clamp(min=-total)
        # Only the differences matter. Centering keeps the bias small, and so precise, over a long run.
        centered = shortfall * self.width - shortfall.sum()
        change = centered * self._bias_rate / (total * self.width).clamp(min=1)
        bias = self._bias.tensor
        bias.add_(change.to(bias.dtype).to(bias.device, non_blocking=bias.is_cuda).view_as(bias))

    def buffers(self) -> list[Tensor]:
        """Return the router's bias, if it is updated."""
        return [] if self._bias is None else [self._bias.tensor]

    def take_tokens(self) -> list[float]:
        """Return each expert's tokens on all ranks since the previous call."""
        tokens = self._unreported
        self._unreported = None
        return [0.0] * self.width if tokens is None else tokens.tolist()


def count_load(model: nn.Module, layers: Sequence[ExpertLayer], *, bias_rate: float) -> None:
    """Give these layers an `ExpertLoad`, which moves their bias by about `bias_rate` per step at most."""
    stacks: dict[nn.Module, list[ExpertLoad]] = {}
    for layer in layers:
        if layer.shows_choices:
            layer.experts.register_forward_pre_hook(_note_choices)
        elif layer.returns_logits:
            layer.block.register_forward_hook(_note_largest_logits)
        else:
            continue
        load = ExpertLoad(layer, bias_rate)
        set_step_statistic(layer.experts, load)
        stacks.setdefault(_find_stack(model, layer.name), []).append(load)
    for stack, loads in stacks.items():
        wrap_forward(stack, Slot.EXPERT_LOAD, _LoadCounter(loads))


def counts_load(model: nn.Module) -> bool:
    """Return whether the model's load is counted. This also holds on a pipeline stage that has no experts itself."""
    return any(is_wrapped(module, Slot.EXPERT_LOAD) for module in model.modules())


def expert_loads(model: nn.Module) -> list[ExpertLoad]:
    """Return the counters of the layers that this rank runs."""
    return [statistic for statistic in step_statistics(model) if isinstance(statistic, ExpertLoad)]


def mark_real_tokens(attention_mask: Tensor, is_real: Tensor) -> None:
    """State which of a stack's tokens to count, if its attention mask does not describe them."""
    setattr(attention_mask, _REAL_TOKENS, is_real)


class _LoadCounter:
    """Wraps a stack of blocks, inside packing and context parallelism, so that its mask is that of its tokens."""

    def __init__(self, loads: Sequence[ExpertLoad]) -> None:
        self._loads = loads

    def __call__(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        mask = kwargs.get("attention_mask")
        mask = getattr(mask, _REAL_TOKENS, mask)
        is_real = mask.flatten() != 0 if isinstance(mask, Tensor) and mask.dim() <= 2 else None
        try:
            return forward(*args, **kwargs)
        finally:  # A pipeline stage ends its pass with an exception.
            for load in self._loads:
                load.count(is_real)


def _note_choices(experts: Any, args: tuple[Any, ...]) -> None:
    experts.chosen_experts = args[1]


def _note_largest_logits(block: Any, _args: Any, output: tuple[Tensor, Tensor]) -> None:
    block.experts.chosen_experts = output[1].detach().topk(block.top_k).indices


def _find_stack(model: nn.Module, path: str) -> nn.Module:
    """Return the innermost transformers model that contains the module at `path`."""
    from transformers import PreTrainedModel

    while path := path.rpartition(".")[0]:
        if isinstance(module := model.get_submodule(path), PreTrainedModel):
            return module
    return model
