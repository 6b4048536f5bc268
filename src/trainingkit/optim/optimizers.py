"""The optimizers of a recipe's [optimizer] section, and `muon` for a script. Settings are checked without torch.

A parameter's role (`optim.roles`) decides whether it has weight decay, and whether Muon updates it.

- `adamw` is PyTorch's fused AdamW (Loshchilov & Hutter, "Decoupled Weight Decay Regularization", ICLR 2019). Its two
  moments take 8 bytes per parameter, or 2 with 8-bit states (`optim.small_states`).
- `sgd` is PyTorch's SGD with momentum (Sutskever et al., "On the importance of initialization and momentum", ICML
  2013). The momentum, if enabled, takes 4 bytes per parameter, or 1 with 8-bit states.
- `muon` is Muon for hidden matrices (K. Jordan et al., 2024), and AdamW for all other parameters. With
  `ns_form = "iterated"` and no `block_rows`, a dense model's results are bitwise equal to torch's. Muon's
  defaults are Jordan's (learning rate 0.02, Nesterov momentum 0.95, five iterations), and the others are those of
  `adamw`. `adjust_lr_fn = "match_rms_adamw"` (Liu et al., "Muon is Scalable for LLM Training", 2025) scales the update
  to the size of AdamW's, so that `muon_lr` can equal AdamW's learning rate.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

from pydantic import Field, ValidationInfo, field_validator

from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.section import check
from trainingkit.optim.registry import OPTIMIZERS, OptimizerSection

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from torch import Tensor, nn
    from torch.optim import Optimizer

    from trainingkit.optim.matrix_layout import Layout
    from trainingkit.optim.muon_adamw import MuonAdamW


@OPTIMIZERS.register("adamw")
class AdamWSection(OptimizerSection):
    """Settings of AdamW."""

    FINETUNING_RATES: ClassVar[dict[str, float]] = {"lr": 2e-5}

    lr: float = Field(default=3e-3, gt=0, description="peak learning rate")
    beta1: float = Field(default=0.9, ge=0, lt=1, description="decay rate of the first moment")
    beta2: float = Field(default=0.95, ge=0, lt=1, description="decay rate of the second moment")
    eps: float = Field(default=1e-8, gt=0, description="added to the denominator")
    weight_decay: float = Field(default=0.1, ge=0, description="weight decay of matrices and convolution filters")

    states: Literal["fp32", "8bit"] = Field(default="fp32", description="storage format of the two moments")

    def build(self, model: nn.Module) -> Optimizer:
        """Build AdamW, with one group that has weight decay and one that has none."""
        from torch.optim import AdamW

        groups = _decay_groups(model, self.weight_decay)
        adamw = AdamW(groups, lr=self.lr, betas=(self.beta1, self.beta2), eps=self.eps, fused=True)
        return _with_state_format(adamw, self.states)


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
    def _require_momentum(cls, nesterov: bool, info: ValidationInfo) -> bool:
        if nesterov and info.data.get("momentum") == 0:
            raise ValueError("false, or a momentum above 0")
        return nesterov

    def build(self, model: nn.Module) -> Optimizer:
        """Build SGD, with one group that has weight decay and one that has none."""
        from torch.optim import SGD

        groups = _decay_groups(model, self.weight_decay)
        sgd = SGD(groups, lr=self.lr, momentum=self.momentum, nesterov=self.nesterov)
        return _with_state_format(sgd, self.states)


def _decay_groups(model: nn.Module, weight_decay: float) -> list[dict[str, Any]]:
    from trainingkit.optim.roles import Role, parameter_roles

    roles = parameter_roles(model)
    groups = [
        {"params": [p for p, role in roles.items() if role is not Role.UNDECAYED], "weight_decay": weight_decay},
        {"params": [p for p, role in roles.items() if role is Role.UNDECAYED], "weight_decay": 0.0},
    ]
    return [group for group in groups if group["params"]] or groups[:1]  # a pipeline stage may be fully frozen


def _with_state_format(optimizer: Optimizer, states: str) -> Optimizer:
    from trainingkit.optim.roles import mark_grouped_by_role

    if states == "8bit":
        from trainingkit.optim.small_states import SmallStates

        optimizer = SmallStates(optimizer)
    return mark_grouped_by_role(optimizer)


@OPTIMIZERS.register("muon")
class MuonSection(OptimizerSection):
    """Settings of Muon, and of the AdamW that updates all other parameters."""

    FINETUNING_RATES: ClassVar[dict[str, float]] = {"lr": 2e-5, "muon_lr": 2e-4}

    lr: float = Field(default=3e-3, gt=0, description="peak learning rate of AdamW")
    muon_lr: float = Field(default=2e-2, gt=0, description="peak learning rate of Muon")
    momentum: float = Field(default=0.95, ge=0, lt=1, description="momentum factor of Muon")
    nesterov: bool = Field(default=True, description="use Nesterov momentum in Muon")
    ns_steps: int = Field(default=5, ge=1, lt=100, description="Newton-Schulz iterations")
    ns_polynomials: Literal["fixed", "polar_express"] = Field(
        default="fixed", description="'fixed' matches torch; 'polar_express' is batched and needs fewer iterations"
    )
    block_rows: int | None = Field(
        default=None,
        ge=1,
        description="orthogonalize blocks of this many rows in matrices at least that wide; default: the whole matrix",
    )
    ns_form: Literal["auto", "iterated", "gram"] = Field(
        default="auto",
        description="'iterated' computes whole matrices in bf16, and 'gram' in fp32; 'auto' uses 'gram' if a device "
        "lacks bf16",
    )
    split_qkv: bool = Field(default=False, description="split a fused QKV projection into three square matrices")
    adjust_lr_fn: Literal["original", "match_rms_adamw"] = Field(
        default="original", description="how Muon's learning rate is scaled by the shape of a matrix"
    )
    beta1: float = Field(default=0.9, ge=0, lt=1, description="AdamW: decay rate of the first moment")
    beta2: float = Field(default=0.95, ge=0, lt=1, description="AdamW: decay rate of the second moment")
    eps: float = Field(default=1e-8, gt=0, description="AdamW: added to the denominator")
    weight_decay: float = Field(default=0.1, ge=0, description="weight decay of matrices, in both optimizers")

    def build(self, model: nn.Module) -> MuonAdamW:
        """Build a group for each role: Muon for hidden matrices, AdamW for other weights, and AdamW without decay.

        Raises:
            ConfigError: If a hidden matrix is a DTensor with placements that Muon cannot gather.
        """
        from trainingkit.optim.matrix_layout import layouts
        from trainingkit.optim.muon_adamw import MuonAdamW
        from trainingkit.optim.roles import Role, mark_grouped_by_role, parameter_roles

        members: dict[Role, list[nn.Parameter]] = {role: [] for role in Role}
        for parameter, role in parameter_roles(model).items():
            members[role].append(parameter)
        matrices = members[Role.HIDDEN_MATRIX]
        weight_layouts = layouts(model, split_qkv=self.split_qkv)
        _check_shards(matrices, weight_layouts)
        if self.split_qkv and list(weight_layouts.values()) == list(layouts(model).values()):
            LOG.warning(
                "optimizer.split_qkv changes nothing: the model has no fused projection with equally sized queries, "
                "keys and values in that order"
            )
        if not matrices:
            LOG.warning("optimizer muon: the model has no hidden matrix, so AdamW updates all parameters")
        groups = [
            {"params": matrices, **self._muon_settings()},
            {"params": members[Role.OTHER_WEIGHT], **self._adamw_settings(self.weight_decay)},
            {"params": members[Role.UNDECAYED], **self._adamw_settings(0.0)},
        ]
        groups = [group for group in groups if group["params"]] or groups[-1:]
        return mark_grouped_by_role(MuonAdamW(groups, weight_layouts))

    def _muon_settings(self) -> dict[str, Any]:
        form = {} if self.ns_form == "iterated" else {"ns_form": self.ns_form}  # torch's Muon has no such key.
        form |= {} if self.ns_polynomials == "fixed" else {"ns_polynomials": self.ns_polynomials}
        return {
            "algorithm": "muon",
            "lr": self.muon_lr,
            "momentum": self.momentum,
            "nesterov": self.nesterov,
            "ns_steps": self.ns_steps,
            "block_rows": self.block_rows,
            "adjust_lr_fn": self.adjust_lr_fn,
            "weight_decay": self.weight_decay,
            **form,
        }

    def _adamw_settings(self, weight_decay: float) -> dict[str, Any]:
        return {
            "algorithm": "adamw",
            "lr": self.lr,
            "betas": (self.beta1, self.beta2),
            "eps": self.eps,
            "weight_decay": weight_decay,
            "fused": True,
        }


def _check_shards(matrices: Iterable[nn.Parameter], layouts: Mapping[Tensor, Layout]) -> None:
    from trainingkit.optim.muon_update import matrix_sharding

    for matrix in matrices:
        try:
            matrix_sharding(matrix, layouts)
        except ValueError as error:
            raise ConfigError(
                "Muon cannot gather the sharded matrices of this model.",
                field="optimizer.kind",
                found=f"'muon', with a matrix {error}",
                expected="matrices that are replicated, or sharded by fully_shard, tensor parallelism or both",
                next_step="Use AdamW (in a recipe: optimizer.kind = 'adamw'), or shard the model in one of these ways.",
            ) from None


def muon(model: nn.Module, *, lr: float = 3e-3, muon_lr: float = 2e-2, **settings: Any) -> MuonAdamW:
    """Create a combined Muon and AdamW optimizer for your own loop, like `[optimizer] kind = "muon"` in a recipe.

    Muon (K. Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024) updates hidden matrices
    [out, in], convolution filters [out, in, ...], routers, and each of stacked experts. AdamW updates embeddings, the
    head, the first convolution and all other parameters. Biases, scales, positions, class tokens and state-space
    parameters have no weight decay. The state takes 4 bytes per parameter for Muon and 8 for AdamW.

    Args:
        model: The full model, including embeddings and head. It may be wrapped in DistributedDataParallel or sharded
            with `fully_shard`.
        lr: Peak learning rate of AdamW.
        muon_lr: Peak learning rate of Muon. A scheduler keeps the ratio between the two rates.
        settings: Other keys of the recipe's section: `weight_decay`, `momentum`, `nesterov`, `ns_steps`, `block_rows`,
            `ns_form`, `ns_polynomials`, `split_qkv`, `adjust_lr_fn`, `beta1`, `beta2` and `eps`
            (see docs/reference/recipes.md).

    Returns:
        An ordinary torch optimizer, for `trainingkit.attach`, `trainingkit.compress` or a plain loop.

    Raises:
        ConfigError: If a setting is unknown or invalid, or Muon cannot gather a sharded matrix.

    Example:
        optimizer = trainingkit.muon(model, muon_lr=0.02, weight_decay=0.01)
    """
    from torch.nn.parallel import DistributedDataParallel

    from trainingkit.optim.earlier_groups import accept_earlier_groups

    inner = model.module if isinstance(model, DistributedDataParallel) else model
    optimizer = check(MuonSection, {"lr": lr, "muon_lr": muon_lr, **settings}).build(inner)
    accept_earlier_groups(optimizer, inner)
    return optimizer
