"""The synchronizer for local steps: each rank trains alone, and every H-th step starts a sync round of its updates.

    LocalStepsSync.commit    training thread       counts the step
    Rounds.step_done         training thread       applies and starts the rounds that are due
    ModelBucket.launch       training thread       queues the difference global - local
    Round.stages[0]          queue thread 0        adds the residuals, encodes and sends
    Round.stages[1]          queue thread 1        sums in rank order and sends the encoded mean (three or more ranks)
    ModelBucket._decode      queue thread 1 or 2   decodes the mean
    Fragment.apply           training thread       takes the outer step and updates the local model

The algorithm is DiLoCo (arXiv:2311.08105) with the error feedback of SparseLoCo (arXiv:2508.15706).
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist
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
from trainingkit.sync.contract import Sync, SyncStats, is_local_steps, log_detached, was_detached
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.every import EverySpec
from trainingkit.sync.gradients.residuals import on_host
from trainingkit.sync.local_steps.bucket import sample_crc32
from trainingkit.sync.local_steps.fragment import Fragment
from trainingkit.sync.local_steps.merge_optimizers import add_residuals, merge_optimizer_states
from trainingkit.sync.local_steps.rounds import Rounds, StepCosts
from trainingkit.sync.local_steps.script_loop import ScriptLoop
from trainingkit.sync.local_steps.state import GRADIENTS_KEY, check_model, collect_state_views, load_fragments
from trainingkit.sync.protocols import FragmentMessages, RoundMessages, RoundTap
from trainingkit.sync.script.loop_checks import check_weight
from trainingkit.sync.script.steps import ScriptModel
from trainingkit.sync.transport import RoundTransport

EXCHANGE_OFF = "_trainingkit_exchange_off"
"""The attribute set on DDP during local steps. It holds the hook's handle and the result of `first_exchange_done`."""


class LocalStepsSync(Sync):
    """Lets ranks train alone between sync rounds. Create it with `sync.local_steps.build`.

    A rank's weight in a round is the sum of its step weights. A skipped step still counts as a step, with weight zero.
    NaN and Inf are never sent: the affected rank restarts from the global model.

    Args:
        module: The module to call for a forward pass. If it is DDP, its gradient exchange is turned off.
        fragments: The trainable parameters, split in the same way on all ranks.
        wire: The transport, or None for a single rank.

    Attributes:
        steps: Number of steps so far, including skipped ones.
    """

    def __init__(
        self,
        module: nn.Module,
        optimizer: Optimizer,
        spec: EverySpec,
        fragments: Sequence[Fragment],
        wire: RoundTransport | None,
        *,
        ranks: int,
    ) -> None:
        super().__init__(module, ranks=ranks)
        self.steps = 0
        self.spec = spec
        self._optimizer = optimizer
        self._wire = wire
        self._costs = StepCosts(wire)
        self._rounds = Rounds(fragments, module, optimizer, self._costs)
        self._detached = False
        self._loop: ScriptLoop | None = None
        self._last_stats = SyncStats()
        disable_gradient_sync(module)

    @property
    def local_steps(self) -> bool:
        """True until `detach` is called."""
        return not self._detached

    @property
    def fragments(self) -> tuple[Fragment, ...]:
        """The groups of layers, each with its own schedule of sync rounds."""
        return self._rounds.fragments

    @property
    def rounds(self) -> int:
        """The number of sync rounds started so far, summed over fragments."""
        return self._rounds.started

    @property
    def owner(self) -> int:
        """The index of the shard whose mean this rank re-encodes."""
        return self._wire.owner if self._wire is not None else 0

    @property
    def weighs(self) -> bool:
        """Always true: each sync round takes a weighted mean."""
        return True

    @property
    def compresses(self) -> bool:
        """Whether there are other ranks and the spec names a codec."""
        return self._wire is not None and self.spec.codec is not None

    @property
    def scaler(self) -> Any:
        """The script's GradScaler. It is used only to detect the steps that it skips."""
        return self._loop.steps.scaler if self._loop is not None else None

    @scaler.setter
    def scaler(self, scaler: Any) -> None:
        if self._loop is not None:
            self._loop.steps.set_scaler(scaler)

    def follow_script(self, group: dist.ProcessGroup | None, model: ScriptModel | None = None) -> None:
        """Detect steps automatically. Ranks exchange their step counts on `group`."""
        inner = self.module.module if isinstance(self.module, DistributedDataParallel) else self.module
        self._loop = ScriptLoop(
            self, model or ScriptModel(inner, self._optimizer), self._optimizer, self._rounds, group
        )

    def leave_script(self) -> None:
        """Stop detecting steps, for a synchronizer that is being replaced."""
        if self._loop is not None:
            self._loop.leave()
            self._loop = None

    def commit(self) -> SyncStats:
        """Finish a step that the optimizer has applied. Every rank calls this or `abort` once per step.

        Raises:
            ConfigError: If `weight` is negative or not finite.
            StepError: If the optimizer trains parameters that were frozen at construction.
            PeerLost: If another rank has failed.
        """
        return self._last_stats if self._loop is not None else self.end_step(taken=True, weight=self.weight)

    def abort(self) -> SyncStats:
        """Finish a step that this rank skipped. It still counts towards the next sync round."""
        if self._loop is None:
            return self.end_step(taken=False, weight=self.weight)
        self._loop.steps.skip()
        return self._last_stats

    @cpu_default_device()
    def settle(self) -> bool:
        """Merge outstanding local steps so that all ranks hold the same model. All ranks must call this.

        This applies the sync rounds in flight, and runs a final round for the steps since. In a script, a rank that
        runs out of batches early waits here, and takes part in the other ranks' rounds with weight zero. If the final
        round fails twice, its steps are lost and a warning is logged. A script's ranks also get rank 0's buffers,
        unless DDP's buffer broadcast is off. Each rank keeps its own optimizer state.

        Returns:
            Whether there was anything to merge.
        """
        if self._detached:
            return False
        if self._loop is None:
            return self._rounds.finish()
        self._loop.pause()
        self._loop.join_remaining_rounds()
        merged = self._rounds.finish()
        if not isinstance(self.module, DistributedDataParallel) or self.module.broadcast_buffers:
            self._loop.align_buffers()
        self._loop.record_weights()
        return merged

    def join(self, group: dist.ProcessGroup, device: torch.device) -> None:
        """Merge the ranks' weights and optimizer states, and apply the residuals. All ranks must call this.

        Args:
            device: The device for the group's collectives.

        Raises:
            StepError: On every rank, if the optimizer states cannot be merged. Ranks then share weights but keep
                their residuals.
            PeerLost: If another rank has failed.
        """
        self.settle()
        with detect_lost_peers():
            merge_optimizer_states(self._optimizer, group, device)
            add_residuals(self._rounds.buckets, self.spec.every, self.owner, group, device)

    def sync_period(self) -> tuple[int, int]:
        """Return the steps between sync rounds, and the steps until the next point with the fewest rounds pending."""
        every = self.spec.every
        quietest_offset = min(every.lag, every.steps - 1)
        return every.steps, (quietest_offset - self.steps) % every.steps

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Temporarily replace this rank's weights with the global model's, for example to evaluate it."""
        if self._loop is not None and self.local_steps:
            self._loop.pause()
        buckets = self._rounds.buckets if self.local_steps else []
        for fragment in self.fragments:
            fragment.trim_heap()
        own = {
            parameter: parameter.detach().to(bucket.global_weights.device, copy=True)
            for bucket in buckets
            for parameter in bucket.named.values()
        }
        for bucket in buckets:
            bucket.write(bucket.global_weights)
        try:
            yield
        finally:
            with torch.no_grad():
                for parameter, copy in own.items():
                    parameter.copy_(copy)

    def adopt(self) -> None:
        """Copy the local weights into the global model. They must be equal on all ranks, with no sync round pending."""
        self._costs.restart()
        self._rounds.reset_counters()
        self._rounds.copy_local_to_global()

    def continues(self, state_dict: Mapping[str, Any]) -> bool:
        """Return whether the state was saved during local steps, with any settings."""
        return is_local_steps(state_dict)

    @cpu_default_device()
    def detach(self) -> None:
        """Merge the models and optimizer states, and switch permanently to plain DDP. All ranks must call this.

        Raises:
            StepError: If the optimizer states cannot be merged, or there is no DDP wrapper that can take over.
        """
        if not isinstance(self.module, DistributedDataParallel) and self.ranks > 1:
            raise StepError(
                "detach() requires a model wrapped in DistributedDataParallel.",
                found=type(self.module).__name__,
                expected="a model that was in DistributedDataParallel when it was compressed",
                next_step="Call settle() on all ranks, then wrap the model in DDP.",
            )
        if self._detached:
            return
        if never_exchanged(self.module):
            raise StepError(
                "detach() cannot start gradient exchange in a static-graph DDP.",
                found="static_graph=True, and local steps from the first one on",
                expected="a model that was wrapped without static_graph",
                next_step="Call settle() on all ranks, then wrap the model in a new DDP object.",
            )
        if isinstance(self.module, DistributedDataParallel) and self.ranks > 1:
            self.join(ddp_process_group(self.module), next(self.module.parameters()).device)
        else:
            self.settle()
        self._detached = True
        self._last_stats = SyncStats()
        enable_gradient_sync(self.module)
        if self._loop is not None:
            self._loop.record_weights()

    def describe(self) -> dict[str, Any]:
        """Return the settings, and the bytes per step of plain DDP in fp32 and bf16."""
        elements = sum(bucket.global_weights.numel() for bucket in self._rounds.buckets)
        fp32_bytes = ring_bytes(4 * elements, self.ranks)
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
        """Return the details from `describe`, plus steps, sync rounds, bytes sent and the residual lost to decay."""
        decayed = sum(bucket.decayed for bucket in self._rounds.buckets)
        sent_bytes = self._costs.sent_bytes + (self._loop.sent_bytes if self._loop is not None else 0)
        totals = {"steps": self.steps, "rounds": self.rounds, "sent_bytes": sent_bytes, "decayed": decayed}
        return {**self.describe(), **totals}

    def _copy_state(self) -> dict[str, Any]:
        """Return a copy of `state_views` in host memory."""
        return on_host(self.state_views(), copy=True)

    def state_views(self) -> dict[str, Any]:
        """Wait for sync rounds in flight, and return the full state (see `sync.local_steps.state`).

        After `detach`, the current weights are stored as the global model.
        """
        self.rest()
        if self._detached:
            self._rounds.copy_local_to_global()
        counts = {"steps": self.steps, "rounds": self.rounds, "detached": self._detached}
        if self._loop is not None and self._loop.steps.unreported:
            counts["unreported"] = self._loop.steps.unreported
        return {**counts, **collect_state_views(self.fragments, self.spec, self.owner)}

    def rest(self) -> None:
        """Wait for sync rounds in flight. They are still applied at their scheduled step."""
        self._rounds.rest()

    @property
    def tap(self) -> RoundTap | None:
        """The callback that records each sync round before it is applied (see `sync.protocols.RoundMessages`)."""
        return self._rounds.tap

    @tap.setter
    def tap(self, tap: RoundTap | None) -> None:
        self._rounds.tap = tap

    @property
    def round_messages(self) -> RoundMessages | None:
        """`self` if the journal can record sync rounds, or None for a single rank or a hierarchical exchange."""
        return self if all(bucket.is_replayable for bucket in self._rounds.buckets) else None

    @property
    def no_messages(self) -> str:
        """The reason why this run cannot be journaled: islands, or no compression."""
        return "the exchange on islands" if self.compresses else super().no_messages

    @property
    def wire_format(self) -> list[Any]:
        """The exchange, settings and bucket layout, which determine how recorded messages are decoded."""
        buckets = [[list(bucket.named) for bucket in fragment.buckets] for fragment in self.fragments]
        return [*(self._wire.names if self._wire is not None else ()), str(self.spec), buckets]

    def progress(self) -> dict[str, Any]:
        """Return the step and sync round counters, which are equal on all ranks."""
        return {"steps": self.steps, "rounds": self.rounds}

    def global_crc32(self) -> int:
        """Return a checksum of a sample of the global weights."""
        return sample_crc32(self._rounds.buckets)

    def replay_round(self, messages: FragmentMessages) -> None:
        """Replay a recorded sync round's outer step, leaving the local model and the residuals unchanged."""
        fragment = self.fragments[messages.fragment]
        for bucket, rows in zip(fragment.buckets, messages.rows, strict=True):
            bucket.replay_round(rows)

    apply_again = replay_round  # the released name

    def catch_up(self, progress: Mapping[str, Any]) -> None:
        """Restore the counters from `progress`, and reset the local model to the replayed global one."""
        self._rounds.drop()
        self._rounds.copy_global_to_local()
        self.steps, self._rounds.started = progress["steps"], progress["rounds"]

    @cpu_default_device()
    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a state saved by the same rank, including its local weights. All ranks must call this.

        Rounds in flight are discarded. A state from gradient exchange makes the current weights the global model.
        The state may contain tensors of `state_views` that the caller has overwritten in place.

        Raises:
            CheckpointError: If the state belongs to a different model.
        """
        self._rounds.drop()
        local_steps = is_local_steps(state_dict)
        if (state_dict.get(GRADIENTS_KEY, {}) if local_steps else state_dict).get("own"):
            LOG.warning("the snapshot's residuals were dropped: local steps cannot use gradient residuals")
        if not local_steps:
            for bucket in self._rounds.buckets:
                bucket.forget_residuals()
            self.adopt()
        else:
            check_model(state_dict, self.fragments)
            load_fragments(state_dict, self.fragments, self.spec, self.owner)
            self.steps, self._rounds.started = state_dict["steps"], state_dict["rounds"]
            if "replaced" in state_dict:
                self._rounds.adopt_replaced(set(state_dict["replaced"]))
        if was_detached(state_dict) and not local_steps:
            log_detached(state_dict)
        self._detached = was_detached(state_dict) and local_steps
        if self._detached:
            enable_gradient_sync(self.module)
        else:
            disable_gradient_sync(self.module)
        if self._loop is not None:
            self._loop.steps.restart(unreported=state_dict.get("unreported", 0))
            self._loop.record_weights()

    def close(self) -> None:
        """Remove the step hooks and stop the exchange threads."""
        if self._loop is not None:
            self._loop.close()
        if self._wire is not None:
            self._wire.queue.close()

    def salvage(self) -> dict[str, Any]:
        """After a rank was lost, apply completed sync rounds and cancel the others. See `Sync.salvage`."""
        self.close()
        abandoned = self._rounds.salvage()
        return {**self.state_views(), "landed": self.rounds, "abandoned": abandoned}

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Count a step and run the sync rounds that are due. `weight` counts only if the step was `taken`."""
        if self._detached:
            return SyncStats()
        check_weight(weight)
        self.steps += 1
        if not taken:
            self._rounds.reset_non_finite()
        self._rounds.step_done(self.steps, weight if taken else 0.0)
        self._last_stats = self._costs.close_step(alone=not taken)
        return self._last_stats


def disable_gradient_sync(module: nn.Module) -> None:
    """Stop a DDP module from exchanging gradients. Other modules are left unchanged.

    A script may set `require_backward_grad_sync` itself for gradient accumulation, so a hook clears the flag before
    every forward pass.
    """
    if not isinstance(module, DistributedDataParallel) or hasattr(module, EXCHANGE_OFF):
        return
    setattr(
        module, EXCHANGE_OFF, (module.register_forward_pre_hook(_clear_flag, prepend=True), first_exchange_done(module))
    )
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


def _clear_flag(module: DistributedDataParallel, _inputs: object) -> None:
    module.require_backward_grad_sync = False
