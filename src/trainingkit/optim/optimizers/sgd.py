"""PyTorch's SGD with momentum (Sutskever et al., "On the importance of initialization and momentum", ICML 2013).

The momentum, if enabled, takes 4 bytes per parameter, or 1 with 8-bit states (`optim.small_states`). Weight decay
applies to matrices, but not to vectors such as norms and biases.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Literal

from pydantic import Field, ValidationInfo, field_validator

from trainingkit.optim.registry import OPTIMIZERS, OptimizerSection

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer


@OPTIMIZERS.register("sgd")
class SGDSection(OptimizerSection):
    """Settings of SGD."""

    FINETUNING_RATES: ClassVar[dict[str, float]] = {"lr": 1e-3}

    lr: float = Field(default=0.05, gt=0, description="peak learning rate")
    momentum: float = Field(default=0.9, ge=0, lt=1, description="momentum factor")
    nesterov: bool = Field(default=False, description="use Nesterov momentum")
    weight_decay: float = Field(default=5e-4, ge=0, description="weight decay of matrices and convolution filters")
    states: Literal["fp32", "8bit"] = Field(default="fp32", description="storage format of the momentum")

    @field_validator("nesterov")
    @classmethod
    def _require_momentum(cls, nesterov: bool, others: ValidationInfo) -> bool:
        if nesterov and others.data.get("momentum") == 0:
            raise ValueError("false, or a momentum above 0")
        return nesterov

    def build(self, model: nn.Module) -> Optimizer:
        """Build SGD, with weight decay only on tensors of two or more dimensions."""
        from torch.optim import SGD

        trainable = [p for p in model.parameters() if p.requires_grad]
        groups = [
            {"params": [p for p in trainable if p.dim() >= 2], "weight_decay": self.weight_decay},
            {"params": [p for p in trainable if p.dim() < 2], "weight_decay": 0.0},
        ]
        groups = [group for group in groups if group["params"]] or groups[:1]
        sgd = SGD(groups, lr=self.lr, momentum=self.momentum, nesterov=self.nesterov)
        if self.states == "fp32":
            return sgd
        from trainingkit.optim.small_states import SmallStates

        return SmallStates(sgd)
