"""Find the layers of a mixture of experts by transformers' naming conventions."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, replace

from torch import Tensor, nn

from trainingkit.compat.modules import buffer_table

ROUTER_NAMES = ("gate", "router")
BIAS_NAMES = ("e_score_correction_bias", "expert_bias")
CHOICE_ARGUMENTS = ("top_k_index", "router_indices", "selected_experts")
"""The names of the experts' second argument if it holds each token's experts, as indices [tokens, top_k]."""


@dataclass(frozen=True)
class RouterBias:
    """The place of a buffer [experts] that is added to the router's scores for choosing experts, but not to weights."""

    owner: nn.Module
    name: str

    @property
    def tensor(self) -> Tensor:
        """The buffer. Loading and moving a model replace it, so it is looked up each time."""
        return getattr(self.owner, self.name)


@dataclass(frozen=True)
class ExpertLayer:
    """A router and its experts.

    Args:
        name: The path of the experts in the model.
        block: The module that holds both.
    """

    name: str
    block: nn.Module
    experts: nn.Module
    router: nn.Module
    bias: RouterBias | None

    @property
    def router_trains(self) -> bool:
        """Whether the router, or an adapter on it, has a trainable parameter."""
        # `from_pretrained` marks a bias parameter as trainable, but it never gets a gradient.
        weights = (parameter for name, parameter in self.router.named_parameters() if not name.endswith(BIAS_NAMES))
        return any(weight.requires_grad for weight in weights)

    @property
    def has_fixed_bias(self) -> bool:
        """Whether the router has a bias that cannot be updated, for example because it is a parameter."""
        tensors = [*self.block.named_parameters(), *self.block.named_buffers()]
        return self.bias is None and any(name.endswith(BIAS_NAMES) for name, _ in tensors)

    @property
    def routes_by_table(self) -> bool:
        """Whether a fixed table gives each token its experts, as in the first layers of DeepSeek-V4."""
        return type(self.router).__name__.endswith("HashRouter")

    @property
    def shows_choices(self) -> bool:
        """Whether the experts are called with the router's choices, so that those can be counted."""
        arguments = list(inspect.signature(type(self.experts).forward).parameters)
        return len(arguments) > 2 and arguments[2] in CHOICE_ARGUMENTS and hasattr(self.experts, "num_experts")

    @property
    def returns_logits(self) -> bool:
        """Whether the choices are the largest of the logits that the block returns beside its output."""
        return type(self.block).__name__ == "Llama4TextMoe"


def find_expert_layers(model: nn.Module) -> list[ExpertLayer]:
    """Return the model's layers of routed experts, in order."""
    layers = []
    for path, module in model.named_modules():
        children = dict(module.named_children())
        router = next((children[name] for name in ROUTER_NAMES if name in children), None)
        names = [name for name, child in children.items() if _holds_routed_experts(name, child)]
        if router is None or not names:
            continue
        layer = ExpertLayer(f"{path}.{names[0]}", module, children[names[0]], router, bias=None)
        if layer.shows_choices:  # Without the counts, a bias cannot be updated.
            layer = replace(layer, bias=_find_bias(router, module))
        layers.append(layer)
    return layers


def _holds_routed_experts(name: str, module: nn.Module) -> bool:
    return name == "experts" or ("Experts" in type(module).__name__ and "shared" not in name)


def _find_bias(*owners: nn.Module) -> RouterBias | None:
    for owner in owners:
        for name in BIAS_NAMES:
            if buffer_table(owner).get(name) is not None:
                return RouterBias(owner, name)
    return None
