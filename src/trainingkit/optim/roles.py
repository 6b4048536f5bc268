"""Decide each parameter's role, which selects its optimizer and whether it has weight decay.

Muon gets the matrices that map one hidden representation to another (K. Jordan et al., "Muon: An optimizer for hidden
layers in neural networks", 2024). In a mixture of experts, these include each expert and the router (Liu et al., "Muon
is Scalable for LLM Training", 2025).

Decay pulls a parameter towards zero. That regularizes a weight, but zero is no neutral value for a scale, a position or
a state-space model's time constant, whatever its shape. The reference code of Mamba, DeiT and Swin exempts them too.

A role follows from the class of the module, the parameter's name and its full shape, so it is the same in any parallel
layout and on the meta device. A parameter that no rule recognizes is `OTHER_WEIGHT`, since AdamW suits any tensor.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Sequence
from enum import Enum

from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.models.parameters import EMBEDDINGS, embeddings, head, parameter_ids
from trainingkit.optim.matrix_layout import expert_layout

CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
"""Layers with weights of shape [out, in, ...]. Transposed convolutions start with `in`, so AdamW updates them."""
COLOR_CHANNELS = 3

POSITIONS = re.compile(r"(?<![a-z])(pos|wpe|rel|relative|distance)(?![a-z])|position|posemb|pos_?embed", re.IGNORECASE)
"""Matches the path or class of a table of absolute or relative positions."""
STATE_SPACE = re.compile(r"(^|\.)(A_log|A|D|log_dt|dt_\w+(\.weight)?)$")
"""Matches the paths of a state-space layer's transition, skip connection and step size."""
TOKENS_AND_SCALES = re.compile(r"token|cls|latent|quer(y|ies)$|bias|scale|gamma|lambda|norm")
"""Matches the names of learned inputs, biases and scales that have several dimensions."""

_BY_ROLE = "_trainingkit_groups_by_role"


class Role(Enum):
    """What a parameter does, as far as an optimizer is concerned."""

    HIDDEN_MATRIX = "hidden matrix"
    """A hidden layer's matrix or filters, a router, or a stack of experts. It has decay, and Muon can update it."""
    OTHER_WEIGHT = "other weight"
    """An embedding, the head, a layer that reads the raw input, or an unknown tensor. It has decay."""
    UNDECAYED = "undecayed"
    """A bias, scale, position, learned token or state-space parameter."""


def parameter_roles(model: nn.Module) -> dict[nn.Parameter, Role]:
    """Return the role of each trainable parameter, in the order of `model.parameters()`.

    A part of a model, such as a pipeline stage, cannot tell which layers are the first and the last. It lists its
    hidden matrices in a `hidden_matrices` method.
    """
    override = getattr(model, "hidden_matrices", None)
    if inspect.ismethod(override):
        outer = parameter_ids([model]) - {id(parameter) for parameter in override()}
    else:
        outer = parameter_ids([*embeddings(model), *_first_convolution(model), *head(model)])

    roles: dict[nn.Parameter, Role] = {}
    for path, module in model.named_modules():
        for name, parameter in module.named_parameters(recurse=False):
            if not parameter.requires_grad or parameter in roles:
                continue
            role = _role_in_module(module, path, name, parameter)
            is_outer_matrix = role is Role.HIDDEN_MATRIX and id(parameter) in outer
            roles[parameter] = Role.OTHER_WEIGHT if is_outer_matrix else role
    return roles


def hidden_matrices(model: nn.Module) -> list[nn.Parameter]:
    """Return the trainable parameters that Muon updates."""
    return [parameter for parameter, role in parameter_roles(model).items() if role is Role.HIDDEN_MATRIX]


def _role_in_module(module: nn.Module, path: str, name: str, parameter: Tensor) -> Role:
    """Return the role that a parameter has unless its module is the model's input or output layer."""
    kind = type(module).__name__
    is_weight = name == "weight"
    is_norm = is_weight and kind.endswith(("Norm", "NormGated"))
    if parameter.dim() < 2 or is_norm or STATE_SPACE.search(f"{path}.{name}"):
        return Role.UNDECAYED
    if isinstance(module, CONVOLUTIONS) and is_weight:
        return _role_of_filters(module, parameter)
    if isinstance(module, EMBEDDINGS) or (is_weight and "Embed" in kind):
        return Role.UNDECAYED if _is_position_table(module, path) else Role.OTHER_WEIGHT
    if expert_layout(module, name, parameter) is not None:
        return Role.HIDDEN_MATRIX
    if parameter.dim() == 2 and (is_weight or isinstance(module, (nn.MultiheadAttention, nn.RNNBase, nn.RNNCellBase))):
        return _role_of_matrix(parameter)
    return _role_outside_layers(name, parameter)


def _role_outside_layers(name: str, parameter: Tensor) -> Role:
    """Return the role of a parameter that is not the weight of a known kind of layer."""
    # A first dimension of 1 is broadcast over the batch, so such a tensor is added to activations or scales them.
    is_broadcast = len(parameter) == 1 or parameter.numel() == max(parameter.shape)
    if is_broadcast or POSITIONS.search(name) or TOKENS_AND_SCALES.search(name):
        return Role.UNDECAYED
    return Role.OTHER_WEIGHT


def _role_of_filters(convolution: nn.Conv1d | nn.Conv2d | nn.Conv3d, weight: Tensor) -> Role:
    is_1d = isinstance(convolution, nn.Conv1d)
    if 1 < convolution.groups == convolution.in_channels:
        # Depthwise filters mix no channels, so they form no matrix. Along a sequence, they are part of a recurrence.
        return Role.UNDECAYED if is_1d else Role.OTHER_WEIGHT
    if convolution.in_channels == COLOR_CHANNELS and not is_1d:  # It reads the pixels, also in a multimodal model.
        return Role.OTHER_WEIGHT
    return _role_of_matrix(weight)


def _role_of_matrix(weight: Tensor) -> Role:
    """Return the role of a layer's weight. A single row or column has nothing to orthogonalize."""
    return Role.HIDDEN_MATRIX if 1 < len(weight) < weight.numel() else Role.OTHER_WEIGHT


def _is_position_table(embedding: nn.Module, path: str) -> bool:
    return bool(POSITIONS.search(f"{path} {type(embedding).__name__}"))


def _first_convolution(model: nn.Module) -> Sequence[nn.Module]:
    """Return the convolution that reads the raw input, unless the model's input consists of tokens."""
    modules = dict(model.named_modules())
    if any(isinstance(each, EMBEDDINGS) and not _is_position_table(each, path) for path, each in modules.items()):
        return []
    return [module for module in modules.values() if isinstance(module, CONVOLUTIONS)][:1]


def mark_grouped_by_role[OptimizerT: Optimizer](optimizer: OptimizerT) -> OptimizerT:
    """Record that the optimizer's groups follow from `parameter_roles` rather than from the user, and return it."""
    setattr(optimizer, _BY_ROLE, True)
    return optimizer


def is_grouped_by_role(optimizer: Optimizer) -> bool:
    """Return whether `mark_grouped_by_role` was called on the optimizer."""
    return hasattr(optimizer, _BY_ROLE)
