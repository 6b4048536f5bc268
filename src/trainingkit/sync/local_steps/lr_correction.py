"""Correct the learning rate of Adam and Muon for the smaller batch of a local step.

Adam divides by the root of the gradient's second moment, which is mostly noise. A rank with the share s of the global
batch has 1 / s times the variance, so it makes only sqrt(s) of DDP's progress per step. Multiplying its learning rate
by 1 / sqrt(s) restores that. This is the square-root scaling rule (Malladi et al., 2022, arXiv:2205.10287). Muon
normalizes its update too. SGD does not, and needs no correction.

The rate is raised only inside `optimizer.step()`, so schedulers, logs and checkpoints see the script's own values.

The factor is limited, so more than four replicas still fall short. With `scale_mean`, the outer step makes up for that
(`outer_rate`). The best outer rate also grows with the replicas in Charles et al., 2025, arXiv:2503.09799.
"""

from __future__ import annotations

import math
import re
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, ClassVar

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.cluster.deadline import Deadline
from trainingkit.cluster.groups import new_group
from trainingkit.core.logging import Detail
from trainingkit.exchange.messages import MeanScale
from trainingkit.sync.control import ControlSum
from trainingkit.sync.every import EverySpec, Stream
from trainingkit.sync.hooks import before_update_hook, call_uncompiled
from trainingkit.sync.replica import SINGLE_RANK, Replica
from trainingkit.sync.script.shard_optimizer import underlying_optimizer

MAX_FACTOR = 2.0
"""The limit on the correction. It also multiplies the noise, which drives the replicas apart between sync rounds."""
MAX_CORRECTED_REPLICAS = 4
"""Up to this many equal replicas, the correction stays within `MAX_FACTOR`."""
MAX_RELATIVE_LR = 0.2
"""Adam moves a weight by about its rate. The correction never lifts that above this fraction of the weights' RMS."""
SHARE_DECAY = 0.9
"""Shares are averaged over about ten steps, because the number of tokens varies from batch to batch."""
REPORTED_CHANGE = 0.15
PEAK_RATES = ("lr", "initial_lr", "max_lr")
"""The keys of a parameter group that show how high its rate goes. PyTorch's schedulers add the last two."""
SECOND_MOMENTS = ("exp_avg_sq", "max_exp_avg_sq")
DECOUPLED_DECAY = re.compile("adamw|lion|muon", re.IGNORECASE)
"""Matches the classes of optimizers that multiply their weight decay by the learning rate."""

Group = dict[str, Any]


def correction_factor(share: float) -> float:
    """Return the factor for a rank that computes this share of the global batch.

    >>> round(correction_factor(0.5), 2), correction_factor(0.01)
    (1.41, 2.0)
    """
    return max(share, MAX_FACTOR**-2) ** -0.5


def outer_rate(shares: Sequence[float], limit: float = math.inf) -> float:
    """Return the factor on the mean of replicas with these shares of the batch that restores DDP's progress.

    For N equal replicas, it is sqrt(N) / 2. Replicas with small shares count little.

    >>> outer_rate([1 / 16] * 16), outer_rate([1.0] + [0.0] * 15), outer_rate([1 / 16] * 16, limit=1.5)
    (2.0, 1.0, 1.5)
    """
    if len(shares) <= MAX_CORRECTED_REPLICAS:
        return 1.0
    progress = math.fsum(share * min(1.0, MAX_FACTOR * math.sqrt(share)) for share in shares)
    return max(1.0, min(limit, 1.0 / progress))


class LrCorrection:
    """Measures this rank's share of the batch, and applies its correction in hooks of the optimizers.

    The ranks' weights are summed in the background and read at the next exchange, so no step waits for them.

    An optimizer that trains several models is corrected once. A parameter group is corrected only if sync rounds
    cover all its trainable parameters, because the gradients of the others do not come from a smaller batch.

    Args:
        parameters: The parameters that this model's sync rounds cover.
        group: A dedicated Gloo group of the synchronized ranks.
        replica: The ranks that take the same steps as this one. They must all report the same weight.
        deadline: The shares do not count a host that misses it.

    Attributes:
        is_paused: Whether this rank takes steps that no other rank shares, which need no correction.
    """

    _installed: ClassVar[weakref.WeakSet[LrCorrection]] = weakref.WeakSet()

    def __init__(
        self,
        optimizers: Sequence[Optimizer],
        parameters: Iterable[Tensor],
        group: dist.ProcessGroup,
        replica: Replica = SINGLE_RANK,
        deadline: Deadline | None = None,
    ) -> None:
        self.is_paused = False
        self._deadline = deadline
        self._parameters = set(parameters)
        self._optimizers = optimizers
        self._ranks = group.size()
        self._total = ControlSum(group, width=1)
        self._sent_weight: float | None = None
        self._recent_weight = 0.0
        self._replica = replica
        self._split_rms: Callable[[], float] | None = None  # It stays None in a script, which has no `begin_step`.
        self._rms: dict[Optimizer, Callable[[], float]] = {}  # The measurements of the current step.
        self._equal_share = 1 / replica.count_replicas(group)
        self._share = self._equal_share
        self._next_share = self._share
        self._reported_factor = 0.0
        self._peak_lr = 0.0
        self._corrects_all_groups = False
        self._own_settings: list[tuple[Group, Group]] = []
        self._pre_hooks: list[RemovableHandle] = []
        self._post_hooks: dict[Optimizer, RemovableHandle] = {}
        self.install()

    @property
    def relative_share(self) -> float:
        """This replica's share of the batch, divided by an equal share."""
        return self._share / self._equal_share

    def install(self) -> None:
        """Hook the optimizers. Calling this again moves the correction behind step pre-hooks that were added since."""
        self._installed.add(self)
        for handle in self._pre_hooks:
            handle.remove()
        hook = before_update_hook(lambda optimizer: call_uncompiled(lambda: self.apply(optimizer)))
        self._pre_hooks = [optimizer.register_step_pre_hook(hook) for optimizer in self._optimizers]
        self._post_hooks = {
            optimizer: self._post_hooks.get(optimizer) or optimizer.register_step_post_hook(self._restore_settings)
            for optimizer in self._optimizers
        }

    def begin_step(self, *, scales_mean: bool = False) -> None:
        """Renew the hooks, and measure the weights. The ranks of a split replica do that together, for equal factors.

        Args:
            scales_mean: Whether `find_mean_scale` follows the step.
        """
        self.install()
        if self._replica.is_split:
            self._split_rms = self._replica.start_weight_rms(_list_trained(self._optimizers))
            if scales_mean:
                self._observe_rates()
        else:
            for optimizer in self._optimizers:
                self.measure_weights(optimizer)

    def measure_weights(self, optimizer: Optimizer) -> None:
        """Start measuring the weights that limit an optimizer's next correction. The model must hold its own weights.

        If the caller waits for the GPU before the update, the correction then needs no wait of its own.
        """
        if not self._replica.is_split and _normalizing_groups(optimizer):
            self._rms[optimizer] = self._replica.start_weight_rms(_list_trained([optimizer]))

    def forget_weights(self) -> None:
        """Drop the measurements of a step that has ended."""
        self._rms = {}

    def remove(self) -> None:
        """Remove the hooks."""
        self._installed.discard(self)
        self._restore_settings()
        for handle in (*self._pre_hooks, *self._post_hooks.values()):
            handle.remove()
        self._post_hooks = {}

    def apply(self, optimizer: Optimizer) -> None:
        """Raise an optimizer's rates until its step ends, unless that has been done. Weights decay as before."""
        corrections = {other for other in self._installed if optimizer in other._optimizers}
        # Local steps can end inside the closure of a step whose hook has already run.
        if self.is_paused or self not in corrections or any(correction._own_settings for correction in corrections):
            return
        covered = set[Tensor]().union(*(correction._parameters for correction in corrections))
        groups = [group for group in _normalizing_groups(optimizer) if covered.issuperset(_trained_weights(group))]
        max_lr = MAX_RELATIVE_LR * self._weight_rms(optimizer) if groups else 0.0
        for group in groups:
            factor = correction_factor(self._share)
            if not _is_muon(optimizer, group) and factor * group["lr"] > max_lr:  # Muon's rate has another unit.
                factor = max(1.0, max_lr / float(group["lr"]))
            corrected = {"lr": group["lr"] * factor}
            is_decoupled = group.get("decoupled_weight_decay") or DECOUPLED_DECAY.search(_class_name(optimizer))
            if is_decoupled and group.get("weight_decay"):
                corrected["weight_decay"] = group["weight_decay"] / factor
            self._own_settings.append((group, {name: group[name] for name in corrected}))
            group.update(corrected)

    def step_done(self, weight: float, notify: Callable[[str], None], *, exchanges: bool = True) -> None:
        """Count this rank's weight in a step, and announce a new factor. All ranks must call this.

        Args:
            exchanges: Whether to read the previous sum and start the next one. It must be equal on all ranks.
        """
        self._recent_weight = SHARE_DECAY * self._recent_weight + weight
        if exchanges:
            self._receive_share()
            self._share = self._next_share
            self._total.start([self._recent_weight], self._deadline)
            self._sent_weight = self._recent_weight
        factor = correction_factor(self._share)
        is_new = abs(factor - self._reported_factor) > REPORTED_CHANGE * factor
        is_speaker = self._replica.is_first_rank or not self._replica.is_split
        if is_new and is_speaker and any(map(_normalizing_groups, self._optimizers)):
            self._reported_factor = factor
            text = (
                f"This {self._replica.noun} computes {self._share:.0%} of the batch, so its local steps use up to "
                f"{factor:.2f} times the learning rate. Schedules and logs keep their values."
            )
            notify(Detail(text, brief=f"Local steps use up to {factor:.2f} times your learning rate."))

    def find_mean_scale(self) -> MeanScale | None:
        """Return the `outer_rate` for the round that starts now, or None if an optimizer needs no correction.

        Together with the correction, it obeys `MAX_RELATIVE_LR` at the highest rate so far. Comparing with the current
        rate would let the factor grow while the schedule decays, which undoes the decay.
        """
        if self._split_rms is None:  # Otherwise `begin_step` has done this.
            self._observe_rates()
        if not self._corrects_all_groups:
            return None
        if not self._peak_lr:
            return outer_rate
        max_lr = MAX_RELATIVE_LR * min(map(self._weight_rms, self._optimizers))
        return partial(outer_rate, limit=max_lr / (MAX_FACTOR * self._peak_lr))

    def rescale_second_moments(self) -> None:
        """Shrink Adam's merged second moments after the ranks have pulled apart, equally on all ranks.

        They come from small batches with opposed gradients, whose mean is much smaller. Adam would remember them for
        about a thousand steps, and move too slowly. This lengthens its steps by at most `MAX_FACTOR`.
        """
        for optimizer in self._optimizers:
            for parameter in self._parameters:
                state = optimizer.state.get(parameter, {})
                for moment in map(state.get, SECOND_MOMENTS):
                    if type(moment) is Tensor and moment.is_floating_point():  # Quantized state stays as it is.
                        moment.div_(MAX_FACTOR**2)

    def state_dict(self) -> dict[str, Any]:
        """Wait for the sum in flight, and return this rank's measurements."""
        self._receive_share()
        state = {"ranks": self._ranks, "weight": self._recent_weight, "shares": [self._share, self._next_share]}
        if self._peak_lr:
            state["peak_lr"] = self._peak_lr
        return state

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Restore the measurements, unless there are none or the number of ranks has changed."""
        self._receive_share()
        self._peak_lr = state_dict.get("peak_lr", 0.0)
        if state_dict.get("ranks") == self._ranks:
            self._recent_weight = state_dict["weight"]
            self._share, self._next_share = state_dict["shares"]

    def _observe_rates(self) -> None:
        """Record Adam's highest rate so far, and whether all parameter groups need the correction."""
        rates = [self._peak_lr]
        has_other_groups = False
        for optimizer in self._optimizers:
            groups = _normalizing_groups(optimizer)
            has_other_groups |= len(groups) < len(optimizer.param_groups)
            adam_groups = [group for group in groups if not _is_muon(optimizer, group)]
            rates += [float(group.get(key) or 0.0) for group in adam_groups for key in PEAK_RATES]
        observed = [max(rates), float(has_other_groups)]
        if self._replica.is_split:  # Its parts may have different groups, but copies of a parameter must stay equal.
            observed = self._replica.max(observed)
        self._peak_lr = observed[0]
        self._corrects_all_groups = not observed[1]

    def _weight_rms(self, optimizer: Optimizer) -> float:
        read = self._split_rms or self._rms.get(optimizer) or self._replica.start_weight_rms(_list_trained([optimizer]))
        return read()

    def _receive_share(self) -> None:
        if self._sent_weight is not None:
            own = self._sent_weight
            self._sent_weight = None
            (total,) = self._total.finish()
            self._next_share = self._replica.exchange_ranks * own / total if total else self._equal_share

    def _restore_settings(self, *_: object) -> None:
        for group, own in self._own_settings:
            group.update(own)
        self._own_settings = []


def corrects_lr(spec: EverySpec) -> bool:
    """Return whether a codec asks for the correction."""
    return isinstance(spec.every, Stream) and spec.every.correct_lr


def scales_mean(spec: EverySpec) -> bool:
    """Return whether a codec asks for the `outer_rate`."""
    return isinstance(spec.every, Stream) and spec.every.scale_mean


def build_correction(
    spec: EverySpec,
    optimizers: Sequence[Optimizer],
    parameters: Iterable[Tensor],
    group: dist.ProcessGroup,
    timeout_s: float,
    replica: Replica = SINGLE_RANK,
) -> LrCorrection | None:
    """Return the correction, if the codec asks for one. All ranks of `group` must call this."""
    if not corrects_lr(spec):
        return None
    return LrCorrection(optimizers, parameters, new_group(dist.get_process_group_ranks(group), timeout_s), replica)


def _normalizing_groups(optimizer: Optimizer) -> list[Group]:
    """Return the parameter groups whose update does not grow with the gradient."""
    groups = [group for group in optimizer.param_groups if group.get("lr") is not None]
    return [group for group in groups if "betas" in group or "eps" in group or _is_muon(optimizer, group)]


def _is_muon(optimizer: Optimizer, group: Group) -> bool:
    return "muon" in _class_name(optimizer).lower() and "betas" not in group


def _class_name(optimizer: Optimizer) -> str:
    return type(underlying_optimizer(optimizer)).__name__


def _trained_weights(group: Group) -> list[Tensor]:
    return [weight for weight in group["params"] if weight.requires_grad]


def _list_trained(optimizers: Sequence[Optimizer]) -> list[Tensor]:
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return [weight for group in groups for weight in _trained_weights(group)]
