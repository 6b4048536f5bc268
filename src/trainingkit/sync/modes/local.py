"""The local mode: each rank trains alone, and sync rounds average the ranks' changes to the weights.

    LocalMode.end_step       training thread       counts the step
    Rounds.step_done         training thread       applies and starts the rounds that are due
    ModelBucket.launch       training thread       queues the difference global - local
    Round.stages[0]          queue thread 0        adds the residuals, encodes and sends
    Round.stages[1]          queue thread 1        sums in rank order and sends the encoded mean (three or more ranks)
    ModelBucket._decode      queue thread 1 or 2   decodes the mean
    Fragment.apply           training thread       takes the outer step and updates the local model

Under `stream(H)`, every step applies an earlier round and starts the next one, for one H-th of the weights.
The algorithm is DiLoCo (arXiv:2311.08105) with the error feedback of SparseLoCo (arXiv:2508.15706).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import (
    ddp_process_group,
    first_exchange_done,
    forget_used_parameters,
    set_first_exchange_done,
)
from trainingkit.core.errors import StepError
from trainingkit.core.logging import LOG
from trainingkit.core.ring import ring_bytes
from trainingkit.sync.contract import SyncStats, is_local_steps, log_detached, was_detached
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.every import EverySpec, is_sparse_stream
from trainingkit.sync.hooks import clear_sync_flag
from trainingkit.sync.local_steps.bucket import sample_crc32
from trainingkit.sync.local_steps.fragment import Fragment, group_by_holders, named_parameters
from trainingkit.sync.local_steps.lr_correction import LrCorrection, scales_mean
from trainingkit.sync.local_steps.merge_optimizers import add_residuals, merge_optimizer_states
from trainingkit.sync.local_steps.rounds import Rounds, StepCosts
from trainingkit.sync.local_steps.state import GRADIENTS_KEY, check_model, collect_state_views, load_fragments
from trainingkit.sync.merge_rule import Backlog
from trainingkit.sync.modes import Mode
from trainingkit.sync.protocols import FragmentMessages, RoundMessages, RoundTap
from trainingkit.sync.script.loop_checks import check_weight
from trainingkit.sync.state import CORRECTION, PULL
from trainingkit.sync.transport import RoundTransport

EXCHANGE_OFF = "_trainingkit_exchange_off"
"""The attribute set on DDP during local steps. It holds the hook's handle and the result of `first_exchange_done`."""


class LocalMode(Mode):
    """Lets ranks train alone between sync rounds.

    A rank's weight in a round is the sum of its step weights. A skipped step still counts as a step, with weight zero.
    NaN and Inf are never sent: the affected rank restarts from the shared weights.

    Args:
        module: The module to call for a forward pass. If it is DDP, its gradient exchange is turned off.
        fragments: The trainable parameters, split in the same way on all ranks.
        wire: The transport, or None for a single rank.
        correction: Corrects the learning rate under `stream`.
        is_bypassed: Whether the caller bypasses DDP's exchange instead, and watches for unfrozen parameters.

    Attributes:
        steps: Number of steps so far, including skipped ones.
        schedule: Starts and applies the sync rounds.
        backlog: Follows how far this rank is ahead of the shared weights since the last merge.
        detached: Whether `detach` has switched to plain DDP.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizers: Sequence[Optimizer],
        spec: EverySpec,
        fragments: Sequence[Fragment],
        wire: RoundTransport | None,
        *,
        ranks: int,
        correction: LrCorrection | None = None,
        is_bypassed: bool = False,
    ) -> None:
        self._is_bypassed = is_bypassed
        self.module = module
        self.ranks = ranks
        self.steps = 0
        self.spec = spec
        self.correction = correction
        self.optimizers = optimizers
        self._wire = wire
        self._costs = StepCosts(wire)
        self.schedule = Rounds(fragments, None if is_bypassed else module, optimizers, self._costs)
        self._costs.report_unused_settings(spec, ranks)
        self.backlog = Backlog()
        self.detached = False
        self.last_stats = SyncStats()
        if not is_bypassed:
            disable_gradient_sync(module)

    @property
    def fragments(self) -> tuple[Fragment, ...]:
        """The groups of layers, each with its own schedule of sync rounds."""
        return self.schedule.fragments

    @property
    def rounds(self) -> int:
        """The number of sync rounds started so far, summed over fragments."""
        return self.schedule.started

    @property
    def owner(self) -> int:
        """The index of the shard whose mean this rank re-encodes."""
        return self._wire.owner if self._wire is not None else 0

    @property
    def compresses(self) -> bool:
        """Whether there are other ranks and the spec names a codec."""
        return self._wire is not None and self.spec.codec is not None

    @property
    def is_offloaded(self) -> bool:
        """Whether the model is on a GPU, and the shared weights are stored on the host."""
        return any(bucket.workspace.offload for bucket in self.schedule.buckets)

    @property
    def is_pulled_apart(self) -> bool:
        """Whether sync rounds have kept correcting this rank in one direction. It stays true, and ranks may differ."""
        return self.schedule.pull.is_pulled_apart

    @property
    def elements(self) -> int:
        """The number of synchronized values on this rank."""
        return sum(len(bucket.global_weights) for bucket in self.schedule.buckets)

    @property
    def has_surged(self) -> bool:
        """Whether this rank's latest steps have taught much more than the sync rounds have delivered."""
        return self.backlog.has_surged(self.schedule.pull.backlog)

    def begin(self) -> None:
        """Start a step."""
        if self.correction is not None and not self.detached:
            self.correction.begin_step(scales_mean=scales_mean(self.spec))

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Count a step and run the sync rounds that are due. `weight` counts only if the step was `taken`."""
        if self.detached:
            return SyncStats()
        check_weight(weight)
        self.steps += 1
        if not taken:
            self.schedule.reset_non_finite()
            weight = 0.0
        self.schedule.count_step(weight)
        self.schedule.pull.count_step(1.0 if self.correction is None else self.correction.relative_share)
        if self.correction is not None:  # Its small message goes ahead of the fragment.
            with self._costs.time_network_wait():
                self.correction.step_done(weight, self._costs.report, exchanges=self.steps % self.spec.every.lag == 0)
        scale_mean = self.correction.find_mean_scale() if self.correction and scales_mean(self.spec) else None
        if self.correction is not None:
            self.correction.forget_weights()
        self.schedule.step_done(self.steps, scale_mean)
        if self.steps % self.spec.every.steps == 0:
            self.backlog.add_period(self.schedule.pull.backlog)
        self.last_stats = self._costs.close_step(alone=not taken)
        return self.last_stats

    @cpu_default_device()
    def settle(self) -> bool:
        """Merge outstanding local steps so that all ranks hold the same model. All ranks must call this.

        This applies the sync rounds in flight, and runs a final round for the steps since. If that round fails twice,
        its steps are lost and a warning is logged. Each rank keeps its own optimizer state.

        Returns:
            Whether there was anything to merge.
        """
        self.backlog = Backlog()
        return not self.detached and self.schedule.finish()

    def merge_replicas(self) -> None:
        """Merge the optimizer states of a DDP model, and apply the residuals. All ranks must call this after `settle`.

        Raises:
            StepError: On every rank, if the optimizer states cannot be merged. Ranks then keep their residuals.
            PeerLost: If another rank has failed.
        """
        assert isinstance(self.module, DistributedDataParallel)
        group = ddp_process_group(self.module)
        device = next(self.module.parameters()).device
        # A ring's rounding depends on an element's position, which must be the same in all copies of a parameter.
        by_holders = group_by_holders(named_parameters(self.fragments))
        with detect_lost_peers():
            for optimizer in self.optimizers:
                for covered in by_holders:
                    merge_optimizer_states(optimizer, group, device, set(covered.values()))
            add_residuals(self.schedule.buckets, self.spec.every, self.owner, group, device)

    def sync_period(self) -> tuple[int, int]:
        """Return the steps between sync rounds, and the steps until the next point with the fewest rounds pending."""
        every = self.spec.every
        quietest_offset = min(every.lag, every.steps - 1)
        return every.steps, (quietest_offset - self.steps) % every.steps

    @property
    def has_unmerged_steps(self) -> bool:
        """Whether this rank's own weights are ahead of the shared ones."""
        return not self.detached and any(fragment.since or fragment.in_flight for fragment in self.fragments)

    def stop_streaming(self) -> None:
        """Note that the caller merges after the next step and all later ones. All ranks must call this."""
        if not self.has_unmerged_steps:  # Otherwise the next merge still has to end the stream.
            self.schedule.stop_streaming()

    def adopt(self) -> None:
        """Copy the own weights into the shared ones. They must be equal on all ranks, with no sync round pending."""
        self._costs.restart()
        self.schedule.reset_counters()
        self.schedule.copy_local_to_global()

    @cpu_default_device()
    def detach(self) -> None:
        """Merge the models and optimizer states, and switch permanently to plain DDP. All ranks must call this.

        Raises:
            StepError: If the optimizer states cannot be merged, or there is no DDP wrapper that can take over.
        """
        self.check_detachable()
        if self.detached:
            return
        self.settle()
        if self.ranks > 1:
            self.merge_replicas()
        self.detached = True
        self.last_stats = SyncStats()
        self.remove_hooks()

    def remove_hooks(self) -> None:
        """Let DDP exchange gradients again, and the optimizers use their own learning rates."""
        if not self._is_bypassed:
            enable_gradient_sync(self.module)
        if self.correction is not None:
            self.correction.remove()

    def check_detachable(self) -> None:
        """Raise StepError if there is no DDP wrapper that can take over."""
        if not isinstance(self.module, DistributedDataParallel) and self.ranks > 1:
            raise StepError(
                "detach() requires a model wrapped in DistributedDataParallel.",
                found=type(self.module).__name__,
                expected="a model that was in DistributedDataParallel when it was compressed",
                next_step="Call settle() on all ranks, then wrap the model in DDP.",
            )
        if never_exchanged(self.module):
            raise StepError(
                "detach() cannot start gradient exchange in a static-graph DDP.",
                found="static_graph=True, and local steps from the first one on",
                expected="a model that was wrapped without static_graph",
                next_step="Call settle() on all ranks, then wrap the model in a new DDP object.",
            )

    def describe(self) -> dict[str, Any]:
        """Return the settings, and the bytes per step of plain DDP in fp32 and bf16."""
        fp32_bytes = ring_bytes(4 * self.elements, self.ranks)
        return {
            "name": str(self.spec),
            **({"embeddings": True} if self.spec.every.embeddings else {}),
            "exempt": str(self._wire.exempt.spec) if self._wire is not None else "",
            "exchange": self._wire.exchange if self._wire is not None else "",
            "fp32_bytes": round(fp32_bytes),
            "bf16_bytes": round(fp32_bytes / 2),
            **(self._wire.network if self._wire is not None else {}),
        }

    def stats(self) -> dict[str, Any]:
        """Return the details from `describe`, the totals so far, and where the rounds compute and store."""
        decayed = sum(bucket.decayed for bucket in self.schedule.buckets)
        sent_bytes = self._costs.sent_bytes
        totals = {"steps": self.steps, "rounds": self.rounds, "sent_bytes": sent_bytes, "decayed": decayed}
        placement = self._wire.describe_placement() if self._wire is not None else {}
        return {**self.describe(), **totals, **placement}

    def state_views(self) -> dict[str, Any]:
        """Wait for sync rounds in flight, and return the full state (see `sync.local_steps.state`).

        After `detach`, the current weights are stored as the shared weights.
        """
        self.rest()
        if self.detached:
            self.schedule.copy_local_to_global()
        counts: dict[str, Any] = {"steps": self.steps, "rounds": self.rounds, "detached": self.detached}
        if self.correction is not None:
            counts[CORRECTION] = self.correction.state_dict()
        return {
            **counts,
            PULL: self.schedule.pull.state_dict(),
            **collect_state_views(self.fragments, self.spec, self.owner),
        }

    def rest(self) -> None:
        """Wait for sync rounds in flight. They are still applied at their scheduled step."""
        self.schedule.rest()

    @property
    def tap(self) -> RoundTap | None:
        """The callback that records each sync round before it is applied (see `sync.protocols.RoundMessages`)."""
        return self.schedule.tap

    @tap.setter
    def tap(self, tap: RoundTap | None) -> None:
        self.schedule.tap = tap

    @property
    def round_messages(self) -> RoundMessages | None:
        """`self` if the journal can record sync rounds, or None for a single rank or a hierarchical exchange."""
        return self if all(bucket.is_replayable for bucket in self.schedule.buckets) else None

    @property
    def wire_format(self) -> list[Any]:
        """The exchange, settings and bucket layout, which determine how recorded messages are decoded."""
        buckets = [[list(bucket.slices) for bucket in fragment.buckets] for fragment in self.fragments]
        return [*(self._wire.names if self._wire is not None else ()), str(self.spec), buckets]

    def progress(self) -> dict[str, Any]:
        """Return the step and sync round counters, which are equal on all ranks."""
        return {"steps": self.steps, "rounds": self.rounds}

    def global_crc32(self) -> int:
        """Return a checksum of a sample of the shared weights."""
        return sample_crc32(self.schedule.buckets)

    def replay_round(self, messages: FragmentMessages) -> None:
        """Replay a recorded sync round's outer step, leaving the local model and the residuals unchanged."""
        fragment = self.fragments[messages.fragment]
        for bucket, rows in zip(fragment.buckets, messages.rows, strict=True):
            bucket.replay_round(rows)

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Restore the counters from `progress`, and reset the local model to the replayed global one."""
        self.schedule.drop()
        self.schedule.copy_global_to_local()
        if is_sparse_stream(self.spec.every, self.spec.codec):  # The replayed rounds have sent much of them.
            for bucket in self.schedule.buckets:
                bucket.forget_residuals()
        self.steps = progress["steps"]
        self.schedule.started = progress["rounds"]

    @cpu_default_device()
    def restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state saved by the same rank, including its local weights. All ranks must call this.

        Rounds in flight are discarded. A state from gradient exchange makes the current weights the shared weights.
        The state may contain tensors of `state_views` that the caller has overwritten in place.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        self.schedule.drop()
        local_steps = is_local_steps(state_dict)
        if (state_dict.get(GRADIENTS_KEY, {}) if local_steps else state_dict).get("own"):
            LOG.warning("the snapshot's residuals were dropped: local steps cannot use gradient residuals")
        if not local_steps:
            for bucket in self.schedule.buckets:
                bucket.forget_residuals()
            self.adopt()
        else:
            check_model(state_dict, self.fragments)
            load_fragments(state_dict, self.fragments, self.spec, self.owner)
            self.steps = state_dict["steps"]
            self.schedule.started = state_dict["rounds"]
            if "replaced" in state_dict:
                self.schedule.adopt_replaced(set(state_dict["replaced"]))
        self.schedule.pull.load_state_dict(state_dict.get(PULL, {}))
        if was_detached(state_dict) and not local_steps:
            log_detached(state_dict)
        self.detached = was_detached(state_dict) and local_steps
        if self.correction is not None:
            self.correction.load_state_dict(state_dict.get(CORRECTION, {}))
            self.correction.install()
        if self.detached:
            self.remove_hooks()
        elif not self._is_bypassed:
            disable_gradient_sync(self.module)

    def close(self) -> None:
        """Stop correcting the learning rate, and stop the exchange threads."""
        if self.correction is not None:
            self.correction.remove()
        if self._wire is not None:
            self._wire.queue.close()

    def salvage(self) -> dict[str, Any]:
        """After a rank was lost, apply completed sync rounds and cancel the others. See `Sync.salvage`."""
        self.close()
        self.correction = None  # The shares are about to change, and its message may never arrive.
        abandoned = self.schedule.salvage()
        return {**self.state_views(), "landed": self.rounds, "abandoned": abandoned}


def disable_gradient_sync(module: nn.Module) -> None:
    """Stop a DDP module from exchanging gradients. Other modules are left unchanged.

    A script may set `require_backward_grad_sync` itself for gradient accumulation, so a hook clears the flag before
    every forward pass.
    """
    if not isinstance(module, DistributedDataParallel) or hasattr(module, EXCHANGE_OFF):
        return
    handle = module.register_forward_pre_hook(clear_sync_flag, prepend=True)
    setattr(module, EXCHANGE_OFF, (handle, first_exchange_done(module)))
    module.require_backward_grad_sync = False
    set_first_exchange_done(module, True)


def enable_gradient_sync(module: nn.Module) -> None:
    """Resume DDP's gradient exchange. Call this between steps.

    DDP treats local steps as one long accumulation. It would expect a gradient for every parameter used in any of them,
    so its record of used parameters is reset.
    """
    if not isinstance(module, DistributedDataParallel):
        return
    if hasattr(module, EXCHANGE_OFF):
        handle, first_exchanged = getattr(module, EXCHANGE_OFF)
        handle.remove()
        delattr(module, EXCHANGE_OFF)
        set_first_exchange_done(module, first_exchanged)
    module.require_backward_grad_sync = True
    if module.find_unused_parameters:
        forget_used_parameters(module)


def never_exchanged(module: nn.Module) -> bool:
    """Return whether a static-graph DDP missed its first backward pass, and so can never exchange gradients."""
    return (
        isinstance(module, DistributedDataParallel)
        and module.static_graph
        and not getattr(module, EXCHANGE_OFF, (0, True))[1]
    )


_clear_flag = clear_sync_flag  # Files of `torch.save(model)` name it so.
