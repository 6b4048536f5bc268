"""The internal protocols between a synchronizer and the trainer. A script needs none of them.

    LoopHooks       weighting, gradient norms, the period of local steps, and state for snapshots
    PolicyHooks     the policy that chooses the compression level
    JournalHooks    access to the messages that the journal records: `GradientMessages` or `RoundMessages`

`Sync` inherits all three, with defaults for a synchronizer that compresses nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import ProcessGroup

from trainingkit.compat.tensors import norms
from trainingkit.sync.auto.levels import PLAIN, FormatChoice, Level, LevelChange
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.replica import SINGLE_RANK, Replica
from trainingkit.sync.script.steps import ScriptModel

if TYPE_CHECKING:
    from trainingkit.sync.auto.policy import Policy
    from trainingkit.sync.every import Hidden


class HiddenExchange(Protocol):
    """The trainer's interface for overlapping a gradient exchange with the next step. `HiddenMode` implements it."""

    @property
    def hides(self) -> bool:
        """Whether the next step's gradient exchange overlaps with the step after it."""
        ...

    @property
    def ends_period(self) -> bool:
        """Whether this step starts an exchange, and so must wait for the previous one."""
        ...

    @property
    def update_age(self) -> int:
        """The number of steps that have finished since the step whose update is pending or being applied."""
        ...

    @property
    def prefix(self) -> Hidden:
        """The settings of the current or latest step."""
        ...

    def set_update(self, update: Callable[[], object], trial_step: Callable[[], object] | None = None) -> None:
        """Set the functions that step the optimizer."""
        ...

    def mark_computed(self) -> None:
        """Record that this rank's gradients are complete."""
        ...

    def wait(self) -> None:
        """Block until the exchange in flight has finished."""
        ...

    def end_backward(self) -> None:
        """Apply the previous step's update, and copy this rank's gradients for sending."""
        ...

    def stop_hiding(self) -> None:
        """Apply the pending update, and free the buffers used to overlap the exchange with the next step."""
        ...


class LoopHooks:
    """The synchronizer methods that the trainer needs. `Sync` implements the first four."""

    @property
    def module(self) -> nn.Module:
        """The module to call for a forward pass."""
        raise NotImplementedError

    def state_dict(self) -> dict[str, Any]:
        """Return the state to store in a checkpoint."""
        raise NotImplementedError

    def global_weights(self) -> AbstractContextManager[None]:
        """Temporarily replace this rank's weights with the shared ones."""
        raise NotImplementedError

    def close(self) -> None:
        """Remove hooks and stop background threads."""
        raise NotImplementedError

    @property
    def weighs(self) -> bool:
        """Whether the mean uses `weight`. If not, the training loop must scale the losses itself."""
        return False

    def loss_factor(self, weight: float) -> float | None:
        """Return the factor for a micro-batch's loss, if every micro-batch is reduced across ranks immediately.

        None means that gradients accumulate locally until the last micro-batch, and the loop weights them itself.
        """
        return None

    def named_gradients(self) -> dict[str, torch.Tensor]:
        """Return this rank's gradients by parameter name. Tied parameters appear once."""
        model = self.module.module if isinstance(self.module, nn.parallel.DistributedDataParallel) else self.module
        return {name: each.grad for each, name in parameter_names(model).items() if each.grad is not None}

    def norms(self) -> tuple[dict[str, float], float]:
        """Return the norm of each full (unsharded) gradient by name, and the total norm."""
        gradients = self.named_gradients()
        if not gradients:
            return {}, 0.0
        if len({gradient.device for gradient in gradients.values()}) > 1:
            values = [norms([gradient])[0] for gradient in gradients.values()]
        else:
            values = norms(list(gradients.values()))
        return dict(zip(gradients, values, strict=True)), math.sqrt(math.fsum(norm * norm for norm in values))

    @property
    def replica(self) -> Replica:
        """The ranks that train one copy of the model together with this one."""
        return SINGLE_RANK

    @property
    def has_neighbors(self) -> bool:
        """Whether other ranks of this host take the same local and hidden steps (`sync.host_replica`)."""
        return self.replica.exchange_ranks > 1

    @property
    def host_group(self) -> ProcessGroup | None:
        """The group of this rank and those neighbors, or None without any."""
        return self.replica.host_group

    def average_in_host(self, scale: float = 1.0) -> None:
        """Average the gradients of such a step, which have this loss scale. All ranks of the host must call this."""

    def any_in_host(self, condition: bool) -> bool:
        """Return whether a condition holds on any rank of this replica. All of them must call this."""
        return self.replica.on_any_rank(condition)

    def mark_gradients(self) -> None:
        """End the timing of a local step whose gradients were not computed for the parameters of `module`."""

    @property
    def message_lag(self) -> int:
        """How many steps late the ranks read a local step's messages. They can be that far apart without waiting."""
        return 1

    def before_unhooked_update(self) -> None:
        """Do the work of the optimizer's step pre-hooks now, for an update that changes weights before they run."""

    def shared_weights(self) -> AbstractContextManager[None]:
        """Return the context for user code, in which the model holds the weights that all ranks share.

        Unlike under `global_weights`, changes to them are kept. All ranks must make the same changes.
        """
        return self.global_weights()

    def sync_period(self) -> tuple[int, int]:
        """Return the steps between exchanges, and the steps until the next point with the fewest rounds pending."""
        return 1, 0

    @property
    def hidden(self) -> HiddenExchange | None:
        """The interface for overlapping a gradient exchange with the next step, or None if that is unsupported."""
        return None

    def finish_update(self) -> bool:
        """Apply the delayed update of an overlapped gradient exchange now, and return whether one was pending.

        This does not change the course of the run and starts no collective, so a single rank may call it.
        """
        return False

    def rest(self) -> None:
        """Wait for all exchanges in flight. This may apply a delayed gradient update early, but not a sync round."""

    def state_views(self) -> dict[str, Any]:
        """Return the contents of `state_dict` without copying its tensors.

        They may be on a GPU and may be slices of a larger storage. They are valid until the next step, `settle`,
        `global_weights` or `load_state_dict`.
        """
        return self.state_dict()

    def salvage(self) -> dict[str, Any]:
        """Close this synchronizer after a rank was lost, and return `state_views` without the exchanges in flight.

        Its collectives must have finished or failed. With local steps, the state also has `landed`, the number of
        rounds in the shared weights, and `abandoned`, which describes the rounds that did not arrive.
        """
        self.close()
        return self.state_views()

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether a state saved during local steps can be loaded without conversion."""
        return False

    def follow_script(self, group: dist.ProcessGroup | None, model: ScriptModel | None = None) -> None:
        """Detect steps automatically, for a script that calls neither `commit` nor `abort`.

        Args:
            group: A dedicated Gloo group of the synchronized ranks. Only local steps on several ranks need it.
            model: The script's model, if this synchronizer sees only its local shards.
        """


class PolicyHooks:
    """The synchronizer members that expose the policy which chooses the compression level."""

    @property
    def compresses(self) -> bool:
        """Whether a codec compresses the weight matrices' gradients or updates."""
        return False

    @property
    def policy(self) -> Policy | None:
        """The policy that chooses each step's compression level, or None."""
        return None

    @property
    def current_level(self) -> Level:
        """The compression level of the latest step, in any mode."""
        return Level(PLAIN)

    @property
    def exchanges(self) -> int:
        """The number of steps that the policy has counted."""
        return 0

    def listen(self, on_change: Callable[[LevelChange], None], on_format: Callable[[FormatChoice], None]) -> None:
        """Set the callbacks that every rank runs before a new compression level or bucket format takes effect."""


class JournalHooks:
    """The synchronizer members through which the journal records and replays exchanged messages."""

    @property
    def gradient_messages(self) -> GradientMessages | None:
        """The interface for recording and replaying compressed gradients, or None if they cannot be recorded."""
        return None

    @property
    def round_messages(self) -> RoundMessages | None:
        """The interface for recording and replaying sync rounds, or None if they cannot be recorded."""
        return None

    @property
    def no_messages(self) -> str:
        """The feature to name when telling the user that the journal cannot record this run."""
        return "a run that sends no compressed gradients"


class _Journaled(Protocol):
    """The metadata that the journal stores with the messages of gradient exchanges and of sync rounds."""

    @property
    def wire_format(self) -> list[Any]:
        """The JSON-serializable settings that determine how recorded messages are decoded and applied."""
        ...

    def progress(self) -> dict[str, Any]:
        """Return the JSON-serializable, non-tensor state after a step."""
        ...

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Restore the state from `progress` without communication. Local steps also reset to the shared weights."""
        ...


@dataclass(frozen=True)
class BucketMessages:
    """The messages of all ranks for one bucket.

    Args:
        names: The bucket's parameter names, in order.
        level: The step's compression level.
        codec: The codec of the bucket's matrices.
        scale: The loss scale of the gradients.
        rows: [ranks, bytes] uint8, one row per rank. This view is valid only during the callback.
    """

    names: tuple[str, ...]
    level: Level
    codec: str
    scale: float
    rows: torch.Tensor


BucketTap = Callable[[BucketMessages], None]
"""Called on the exchange's last thread, bucket after bucket in the same order on all ranks."""


class GradientMessages(_Journaled, Protocol):
    """A synchronizer whose gradients can be reconstructed from recorded messages.

    `tap` receives each bucket's messages as soon as they are decoded. From those, `replay_gradients` reproduces the
    optimizer's gradients bitwise, without a forward or backward pass.
    """

    @property
    def tap(self) -> BucketTap | None:
        """The callback that receives messages as soon as they are decoded."""
        ...

    @tap.setter
    def tap(self, tap: BucketTap | None) -> None: ...

    def replay_gradients(self, messages: Iterable[BucketMessages]) -> dict[str, torch.Tensor]:
        """Reconstruct one step's mean gradients, by name, from its recorded messages."""
        ...


@dataclass(frozen=True)
class FragmentMessages:
    """The messages of one fragment's sync round.

    Args:
        fragment: The fragment's index.
        rows: One [ranks, bytes] uint8 tensor per bucket. These views are valid only during the callback.
        loaded_age: For a round that was loaded from a snapshot, the steps since it started. Its rows are zero, and a
            replay needs a snapshot that is at most this old.
    """

    fragment: int
    rows: tuple[torch.Tensor, ...]
    loaded_age: int | None = None


RoundTap = Callable[[FragmentMessages], None]


class RoundMessages(_Journaled, Protocol):
    """A synchronizer whose shared weights can be reconstructed from recorded sync rounds.

    `tap` receives each round on the training thread just before it is applied, in the same order on all ranks.
    `replay_round` reproduces the outer step bitwise from the recorded messages.
    """

    @property
    def tap(self) -> RoundTap | None:
        """The callback that receives each sync round's messages."""
        ...

    @tap.setter
    def tap(self, tap: RoundTap | None) -> None: ...

    @property
    def fragments(self) -> Sequence[Any]:
        """The groups of layers (`sync.local_steps.fragment.Fragment`), each with its own schedule of sync rounds."""
        ...

    def global_crc32(self) -> int:
        """Return a checksum of a sample of the shared weights."""
        ...

    def replay_round(self, messages: FragmentMessages) -> None:
        """Replay the outer step of a recorded sync round."""
        ...
