"""`Sync`, the base class of all synchronizers, which keep the gradients or weights of all ranks in agreement.

A subclass implements `describe` and overrides `micro_batch`, `commit`, `abort` and `state_dict` as needed. The other
members support compression, local steps and policies, and do nothing by default. Clipping removes the loss scale in the
same multiplication. `tests/sync/test_sync_contract.py` tests the shared behavior.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.compat.tensors import multiply, norms
from trainingkit.core.plainsum import plain_sum
from trainingkit.models.parameters import ModuleCache
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.script.steps import ScriptModel

if TYPE_CHECKING:
    from trainingkit.sync.auto.levels import FormatChoice, LevelChange
    from trainingkit.sync.auto.policy import Policy
    from trainingkit.sync.protocols import GradientMessages, RoundMessages


def clip_to_norm(parameters: Iterable[nn.Parameter], limit: float | None, found: torch.Tensor, scale: float) -> float:
    """Unscale and clip gradients, matching `clip_grad_norm_` bitwise. Returns the unscaled norm before clipping.

    Args:
        limit: Maximum norm, or None for no clipping.
        found: The norm of the scaled gradients.
        scale: The loss scale, a power of two.
    """
    norm = found / scale if scale != 1.0 else found
    value = float(norm)  # on a GPU, this is where a step waits
    if not math.isfinite(value):
        return value
    if scale == 1.0:
        if limit is not None:
            torch.nn.utils.clip_grads_with_norm_(parameters, limit, norm)
        return value
    norm = torch.tensor(value, dtype=norm.dtype, device="cpu")
    factor = torch.ones_like(norm) if limit is None else torch.clamp(limit / (norm + 1e-6), max=1.0)
    gradients = [parameter.grad for parameter in parameters if parameter.grad is not None]
    multiply(gradients, [float(factor) / scale] * len(gradients))
    return value


def multiply_each(gradients: Mapping[str, torch.Tensor], factors: Mapping[str, float], scale: float = 1.0) -> None:
    """Multiply each gradient by its own factor, and divide all of them by the loss scale."""
    chosen = [(gradient, factors[name] / scale) for name, gradient in gradients.items()]
    chosen = [(gradient, factor) for gradient, factor in chosen if factor != 1.0]
    multiply([gradient for gradient, _ in chosen], [factor for _, factor in chosen])


@dataclass(frozen=True)
class SyncStats:
    """The communication cost of one step on this rank.

    Args:
        wire_bytes: Bytes that this rank sent.
        hidden: Seconds that overlapped with backward, by phase (encode, wire, decode).
        exposed: Seconds of encoding and decoding after this rank's last gradient was ready.
        waited_s: Seconds that `commit` or `abort` waited for a sync round.
        alone: Whether this rank skipped a step that others may have taken. Schedules still advance.
        events: Messages for the user.
        intervals: Phase, start and end (`time.perf_counter`) of each piece of exchange work.
    """

    wire_bytes: int = 0
    hidden: dict[str, float] = field(default_factory=dict)
    exposed: dict[str, float] = field(default_factory=dict)
    waited_s: float = 0.0
    alone: bool = False
    events: tuple[str, ...] = ()
    intervals: tuple[tuple[str, float, float], ...] = ()


NOTHING_SENT = SyncStats()
NULL_CONTEXT = contextlib.nullcontext()


class Sync:
    """Synchronizes the replicas of one model.

    After a step's last backward pass, `.grad` holds the mean over ranks, bitwise equal on every rank. The exception is
    `local_steps`, where each rank keeps its own gradients.

    Args:
        module: The module to call for a forward pass.
        ranks: Number of synchronized ranks.
    """

    def __init__(self, module: nn.Module, *, ranks: int) -> None:
        self._module = module
        self._walk = ModuleCache(module)
        self._weight = 1.0
        self._scaler: Any = None
        self.ranks = ranks

    @property
    def module(self) -> nn.Module:
        """The module to call for a forward pass."""
        return self._module

    @property
    def weight(self) -> float:
        """This rank's weight in the mean, such as its token count. Set it before the step's last backward pass."""
        return self._weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self._weight = weight

    @property
    def weighs(self) -> bool:
        """Whether the mean uses `weight`. If not, the training loop must scale the losses itself."""
        return False

    def loss_factor(self, weight: float) -> float | None:
        """Return the factor for a micro-batch's loss, if every micro-batch is reduced across ranks immediately.

        None means that gradients accumulate locally until the last micro-batch, and the loop weights them itself.
        """
        return None

    @property
    def scaler(self) -> Any:
        """The loop's GradScaler, or None."""
        return self._scaler

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        self._scaler = scaler

    # A step

    def micro_batch(self, *, last: bool) -> contextlib.AbstractContextManager[object]:
        """Return the context for one forward and backward pass. Only the `last` one exchanges gradients."""
        return NULL_CONTEXT

    def begin(self) -> None:
        """Start a step."""

    def clip(self, norm: float | None, *, scale: float = 1.0) -> float:
        """Unscale the exchanged gradients and clip their total norm.

        Args:
            norm: Maximum norm, or None for no clipping.
            scale: The loss scale to divide out.

        Returns:
            The unscaled norm before clipping, bitwise equal on all ranks.
        """
        if self._walk.model is not self.module:
            self._walk = ModuleCache(self.module)
        self._walk.changed()
        gradients = [grad for parameter in self._walk.parameters if (grad := parameter.grad) is not None]
        try:
            together = norms(gradients) if norm is None and scale == 1.0 and gradients else None
        except RuntimeError:  # the gradients are on several devices
            together = None
        if together is not None:  # faster, and only clipping needs to match torch's norm bitwise
            return math.hypot(*together)
        found = torch.nn.utils.get_total_norm(gradients)
        return clip_to_norm(self._walk.parameters, norm, found, scale)

    def named_gradients(self) -> dict[str, torch.Tensor]:
        """Return this rank's gradients by parameter name. Tied parameters appear once."""
        model = self.module.module if isinstance(self.module, nn.parallel.DistributedDataParallel) else self.module
        return {name: each.grad for each, name in parameter_names(model).items() if each.grad is not None}

    def norms(self) -> tuple[dict[str, float], float]:
        """Return the norm of each full (unsharded) gradient by name, and the total norm."""
        gradients = self.named_gradients()
        if not gradients:
            return {}, 0.0
        alone = len({gradient.device for gradient in gradients.values()}) > 1
        each = [[gradient] for gradient in gradients.values()] if alone else [list(gradients.values())]
        found = [norm for together in each for norm in norms(together)]
        return dict(zip(gradients, found, strict=True)), math.sqrt(plain_sum(norm * norm for norm in found))

    def commit(self) -> SyncStats:
        """Finish a step that the optimizer has applied."""
        return NOTHING_SENT

    def abort(self) -> SyncStats:
        """Finish a skipped step, restoring the state from before `begin`."""
        return SyncStats()

    # Statistics, state and shutdown

    def describe(self) -> dict[str, Any]:
        """Return JSON-serializable details for the report, including `name` and plain DDP's `fp32_bytes` per step."""
        raise NotImplementedError

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, plus running totals if there are any."""
        return self.describe()

    def state_dict(self) -> dict[str, Any]:
        """Return the state to store in a checkpoint."""
        return {}

    def state_views(self) -> dict[str, Any]:
        """Return the contents of `state_dict` without copying its tensors.

        They may be on a GPU and may be slices of a larger storage. They are valid until the next step, `settle`,
        `global_weights` or `load_state_dict`.
        """
        return self.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a state from `state_dict`."""

    def salvage(self) -> dict[str, Any]:
        """Close this synchronizer after a rank was lost, and return `state_views` without the exchanges in flight.

        Its collectives must have finished or failed. With local steps, the state also has `landed`, the number of
        rounds in the global model, and `abandoned`, which describes the rounds that did not arrive.
        """
        self.close()
        return self.state_views()

    def detach(self) -> None:
        """Switch permanently to plain DDP."""

    def close(self) -> None:
        """Remove hooks and stop background threads. No backward pass may follow."""

    # Local steps (`sync.every`): between sync rounds each rank's gradients and model are its own

    @property
    def local_steps(self) -> bool:
        """Whether the next step is local, in which case each rank decides alone whether to skip it."""
        return False

    def follow_script(self, group: dist.ProcessGroup | None, model: ScriptModel | None = None) -> None:
        """Detect steps automatically, for a script that calls neither `commit` nor `abort`.

        Args:
            group: A dedicated Gloo group of the synchronized ranks. Only local steps on several ranks need it.
            model: The script's model, if this synchronizer sees only its local shards.
        """

    def sync_period(self) -> tuple[int, int]:
        """Return the steps between exchanges, and the steps left until the fewest rounds are in flight."""
        return 1, 0

    def rest(self) -> None:
        """Wait for sync rounds in flight. They are still applied at their scheduled step."""

    def settle(self) -> bool:
        """Merge outstanding local steps so that all ranks hold the same model. All ranks must call this.

        Returns:
            Whether there was anything to merge.
        """
        return False

    def global_weights(self) -> contextlib.AbstractContextManager[None]:
        """Temporarily replace this rank's weights with the global model's, for example to evaluate it."""
        return contextlib.nullcontext()

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether a state saved during local steps can be loaded without conversion."""
        return False

    # Aliases from earlier releases

    @property
    def apart(self) -> bool:
        """Alias of `local_steps`."""
        return self.local_steps

    def rhythm(self) -> tuple[int, int]:
        """Call `sync_period` by its former name."""
        return self.sync_period()

    def agreed_weights(self) -> contextlib.AbstractContextManager[None]:
        """Call `global_weights` by its former name."""
        return self.global_weights()

    def goes_on_from(self, state_dict: Mapping[str, Any]) -> bool:
        """Call `continues` by its former name."""
        return self.continues(state_dict)

    # Compression, and the policy that chooses its level

    @property
    def compresses(self) -> bool:
        """Whether a codec compresses the weight matrices' gradients or updates."""
        return False

    @property
    def policy(self) -> Policy | None:
        """The policy that chooses each step's compression level, or None."""
        return None

    @property
    def exchanges(self) -> int:
        """The number of steps that the policy has counted."""
        return 0

    def report_loss(self, loss: float) -> None:
        """Pass this rank's loss to the policy. Call this before `commit` or `abort`."""

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Set the callbacks that every rank runs before a new compression level or bucket format takes effect."""

    # Messages that the journal records and replays

    @property
    def gradient_messages(self) -> GradientMessages | None:
        """The journal's access to compressed gradients, or None if they cannot be recorded."""
        return None

    @property
    def round_messages(self) -> RoundMessages | None:
        """The journal's access to sync rounds, or None if they cannot be recorded."""
        return None

    @property
    def no_messages(self) -> str:
        """A phrase that names this kind of run in the notice that it cannot be journaled."""
        return "a run that sends no compressed gradients"
