"""PyTorch's fused AdamW (Loshchilov & Hutter, "Decoupled Weight Decay Regularization", ICLR 2019).

The two moments take 8 bytes per parameter, or 2 with 8-bit states (`optim.small_states`). Weight decay applies to
matrices, but not to vectors such as norms and biases.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, ClassVar, Literal

from pydantic import Field

from trainingkit.optim.registry import OPTIMIZERS, OptimizerSection

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer


@OPTIMIZERS.register("adamw")
class AdamWSection(OptimizerSection):
    """Settings of AdamW."""

    FINETUNING_RATES: ClassVar[dict[str, float]] = {"lr": 2e-5}

    lr: float = Field(default=3e-3, gt=0, description="peak learning rate")
    beta1: float = Field(default=0.9, ge=0, lt=1, description="decay rate of the first moment")
    beta2: float = Field(default=0.95, ge=0, lt=1, description="decay rate of the second moment")
    eps: float = Field(default=1e-8, gt=0, description="added to the denominator")
    weight_decay: float = Field(default=0.1, ge=0, description="weight decay, applied to matrices only")

    states: Literal["fp32", "8bit"] = Field(default="fp32", description="storage format of the two moments")

    def build(self, model: nn.Module) -> Optimizer:
        """Build AdamW, with weight decay only on tensors of two or more dimensions."""
        from torch.optim import AdamW

        trainable = [p for p in model.parameters() if p.requires_grad]
        groups = [
            {"params": [p for p in trainable if p.dim() >= 2], "weight_decay": self.weight_decay},
            {"params": [p for p in trainable if p.dim() < 2], "weight_decay": 0.0},
        ]
        groups = [group for group in groups if group["params"]] or groups[:1]  # a pipeline stage may be fully frozen
        adamw = AdamW(groups, lr=self.lr, betas=(self.beta1, self.beta2), eps=self.eps, fused=True)
        if self.states == "fp32":
            return adamw
        from trainingkit.optim.small_states import SmallStates

        return SmallStates(adamw)
