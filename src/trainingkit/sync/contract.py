"""`Sync`, the base class of all synchronizers, which keep the gradients or weights of all ranks in agreement.

The class defines what a script needs. It inherits what only the trainer uses from the protocols in `sync.protocols`.
A subclass implements `describe` and overrides `micro_batch`, `commit`, `abort`, `_copy_state` and `_restore` as needed.
The other members do nothing by default. `tests/sync/test_sync_contract.py` tests the shared behavior.

The functions at the end clip gradients, and tell which kind of synchronizer saved a state.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch import nn

from trainingkit.compat.tensors import multiply, norms
from trainingkit.core.logging import LOG
from trainingkit.models.parameters import ModuleCache
from trainingkit.sync.protocols import JournalHooks, LoopHooks, PolicyHooks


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
        stage_bytes: The part of `wire_bytes` that went to other pipeline stages.
        computed_tokens, real_tokens: The tokens that a pipeline computed, and those of its samples without padding.
    """

    wire_bytes: int = 0
    hidden: dict[str, float] = field(default_factory=dict)
    exposed: dict[str, float] = field(default_factory=dict)
    waited_s: float = 0.0
    alone: bool = False
    events: tuple[str, ...] = ()
    intervals: tuple[tuple[str, float, float], ...] = ()
    stage_bytes: int = 0
    computed_tokens: int = 0
    real_tokens: int = 0


NOTHING_SENT = SyncStats()
NULL_CONTEXT = contextlib.nullcontext()

# Keys in the state of the hidden exchange (`sync.modes.hidden`).
AHEAD = "ahead"
"""One rank's trial weights. The state is complete without them."""
UNFINISHED, UNSENT = "unfinished", "unsent"
"""A step whose exchange a lost rank has interrupted, and one rank's gradients in that step."""
PERIOD, ACCUMULATED = "period", "accumulated"
"""The steps since the last exchange of `hidden(K)`, and one rank's summed gradients in them."""
EXTRAPOLATED = "extrapolated"
"""The weights that replace `AHEAD` at the next exchange, under the corrected late update."""


class Checkpoints(Protocol):
    """Converts between a synchronizer's state and the state that a script stores (`sync.resume`)."""

    rank_name: str

    def pack(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the synchronizer's `state` together with this rank's other training state."""
        ...

    def load(self, state_dict: dict[str, Any], restore: Callable[[dict[str, Any]], None]) -> None:
        """Load a result of `pack`, and pass the synchronizer's part to `restore`."""
        ...


class Sync(LoopHooks, PolicyHooks, JournalHooks):
    """Synchronizes the replicas of one model.

    After a step's last backward pass, `.grad` holds the mean over ranks, bitwise equal on every rank. The exceptions
    are `local_steps`, where each rank keeps its own gradients, and the hidden exchange (`sync.modes.hidden`).

    Args:
        module: The module to call for a forward pass.
        ranks: Number of synchronized ranks.
    """

    _checkpoints: Checkpoints | None = None

    def __init__(self, module: nn.Module, *, ranks: int) -> None:
        self._module = module
        self._module_cache = ModuleCache(module)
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

    def mark_forward(self) -> None:
        """Start timing a step whose forward passes do not call `module`."""

    def clip(self, norm: float | None, *, scale: float = 1.0) -> float:
        """Unscale the exchanged gradients and clip their total norm.

        Args:
            norm: Maximum norm, or None for no clipping.
            scale: The loss scale to divide out.

        Returns:
            The unscaled norm before clipping, bitwise equal on all ranks.
        """
        if self._module_cache.model is not self.module:
            self._module_cache = ModuleCache(self.module)
        gradients = self._module_cache.list_gradients()
        try:
            tensor_norms = norms(gradients) if norm is None and scale == 1.0 and gradients else None
        except RuntimeError:  # the gradients are on several devices
            tensor_norms = None
        if tensor_norms is not None:  # faster, and only clipping needs to match torch's norm bitwise
            return math.hypot(*tensor_norms)
        scaled_norm = torch.nn.utils.get_total_norm(gradients)
        return clip_to_norm(self._module_cache.parameters, norm, scaled_norm, scale)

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
        """Return a copy of this rank's state in host memory, to store in a checkpoint.

        After `compress`, it includes whatever else differs between ranks, such as the optimizer state under local
        steps. Save it on every rank, in a file per rank or with `torch.distributed.checkpoint`.
        """
        state = self._copy_state()
        return state if self._checkpoints is None else self._checkpoints.pack(state)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Restore a state from `state_dict`. All ranks must call this.

        After `compress`, the state of another rank or of another number of ranks is converted, with a warning.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        if self._checkpoints is None:
            self._restore(state_dict)
        else:
            self._checkpoints.load(state_dict, self._restore)

    def use_checkpoints(self, checkpoints: Checkpoints) -> None:
        """Let `checkpoints` add a script's per-rank state to `state_dict`, and restore it in `load_state_dict`."""
        self._checkpoints = checkpoints

    @property
    def rank_name(self) -> str:
        """After `compress`, the key of this rank's entry in `state_dict`, such as "rank-1-of-2". Otherwise empty."""
        return "" if self._checkpoints is None else self._checkpoints.rank_name

    def _copy_state(self) -> dict[str, Any]:
        """Return a copy of the synchronizer's own state."""
        return {}

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore the synchronizer's own state."""

    def detach(self) -> None:
        """Switch permanently to plain DDP."""

    def close(self) -> None:
        """Remove hooks and stop background threads. No backward pass may follow."""

    # Local steps (`sync.local_steps`): the ranks' gradients and models differ between sync rounds

    @property
    def local_steps(self) -> bool:
        """Whether the next step is local, in which case each rank decides alone whether to skip it."""
        return False

    def settle(self) -> bool:
        """Merge outstanding local steps so that all ranks hold the same model. All ranks must call this.

        Returns:
            Whether there was anything to merge.
        """
        return False

    def global_weights(self) -> contextlib.AbstractContextManager[None]:
        """Temporarily replace this rank's weights with the shared ones, for example to evaluate it."""
        return contextlib.nullcontext()


def clip_to_norm(
    parameters: Iterable[nn.Parameter], limit: float | None, scaled_norm: torch.Tensor, scale: float
) -> float:
    """Unscale and clip gradients in one multiplication, and return the unscaled norm before clipping.

    The result matches `clip_grad_norm_` bitwise.

    Args:
        limit: Maximum norm, or None for no clipping.
        scaled_norm: The norm of the scaled gradients.
        scale: The loss scale, a power of two.
    """
    norm = scaled_norm / scale if scale != 1.0 else scaled_norm
    value = float(norm)  # on a GPU, this is where a step waits
    if not math.isfinite(value):
        return value
    if scale == 1.0:
        # Well below the limit, the factor is exactly 1 in any dtype, and the pass over the gradients can be saved.
        if limit is not None and value + 1e-6 > 0.98 * limit:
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


def is_local_steps(state: Mapping[str, Any]) -> bool:
    """Return whether a state was saved during local steps."""
    return "agreed" in state


def was_detached(state: Mapping[str, Any]) -> bool:
    """Return whether a state was saved after `detach` had switched to plain DDP."""
    return bool(state.get("detached", False))


def log_detached(state: Mapping[str, Any]) -> None:
    """Warn that compression is enabled again, although the loaded state was saved after `detach`.

    This happens when a run switches between local steps and gradient exchange on resume.
    """
    before, now = "gradients", "ranks take local steps"
    if is_local_steps(state):
        before, now = "local steps", "gradients are compressed"
    has_residuals = any(bool(values.any()) for values in state.get("update", {}).get("own", {}).values())
    dropped = "; its residuals are dropped" if has_residuals else ""
    LOG.warning("the snapshot's synchronizer (%s) was detached, but from now on %s%s", before, now, dropped)
