"""The hidden mode: each gradient exchange overlaps with the next step (the codecs `hidden|...`).

S is the weights and the optimizer state, which are bitwise equal on all ranks. `Step(S, g, t)` clips g and applies the
optimizer with the hyperparameters of step t. In step t, while exchange t-1 is in flight, a rank computes:

    g[t] = the gradient at y                                  `micro_batch`
    S    = Step(S, the mean of exchange t-1, t-1)             `end_backward`, which waits for that exchange
    start exchange t, with g[t] and error feedback            `end_step`
    y    = the weights of Step(S, g[t], t)                    `end_step`; a trial step, which leaves S unchanged

The ranks' y average to about the next S, so the mean gradient is almost fresh. In the trainer's loop, the model holds y
only within `micro_batch`; `sync.driver` describes a script's loop. The next gradient depends only on y, so any rank
may apply the mean earlier (`finish_update`) without changing the run. Snapshots and evaluations do that. See
docs/design/compression.md.

One exchange is in flight at a time, and it does not involve DDP's hook. The cost is two copies of the trainable
weights: y, and the buffers that hold this rank's gradients until the mean overwrites them.

With `hidden(K)`, g is the mean over a period of K steps (`accumulation`). With `lookahead=corrected`, the trial step is
replaced by y = 2 S - the previous S, which is the error-feedback correction of Zmushko et al., arXiv:2606.30634.
With `lookahead=half`, the mean is applied in the middle of the period, whose remaining gradients are computed at S.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.machine import total_memory
from trainingkit.compat.ddp import assign_buckets
from trainingkit.core.errors import ConfigError, PeerLost
from trainingkit.core.units import format_names
from trainingkit.device import is_gpu, total_bytes
from trainingkit.models.step_statistics import step_statistics
from trainingkit.optim.check_optimizer import find_missing_parameters
from trainingkit.optim.trial_step import (
    Settings,
    TrialWeights,
    copied_state_bytes,
    read_settings,
    using_gradients,
    using_settings,
    wraps_another_optimizer,
)
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.contract import AHEAD, EXTRAPOLATED, UNFINISHED, UNSENT, SyncStats
from trainingkit.sync.control import ControlSum, detect_lost_peers
from trainingkit.sync.every import Hidden
from trainingkit.sync.footprint import RESIDUAL_BYTES
from trainingkit.sync.gradients.accumulation import Accumulation
from trainingkit.sync.gradients.buckets import BucketShape
from trainingkit.sync.modes import Mode
from trainingkit.sync.modes.synchronous import SynchronousMode
from trainingkit.sync.parameters import trainable_parameters
from trainingkit.sync.script.loop_checks import check_weight
from trainingkit.sync.transport import UPDATE_BYTES, model_device

MAX_MEMORY_SHARE = 0.7
"""With "auto", the share of memory that weights, gradients and all state may take if the exchange is hidden."""
BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)


def has_stateful_buffers(model: nn.Module) -> bool:
    """Return whether buffers may affect training. An overlapped exchange lets them differ between ranks.

    This is assumed of all persistent buffers except BatchNorm's statistics, which only evaluation uses, and those
    that a `StepStatistic` keeps equal.
    """
    estimated = {id(buffer) for statistic in step_statistics(model) for buffer in statistic.buffers()}
    names = {
        name
        for prefix, module in model.named_modules()
        if not isinstance(module, BATCH_NORMS)
        for name, buffer in module.named_buffers(prefix, recurse=False)
        if id(buffer) not in estimated
    }
    return bool(names) and not names.isdisjoint(model.state_dict())


def has_room_to_hide(
    model: nn.Module, optimizer: Optimizer, local_workers: int = 1, *, accumulates: bool = False
) -> bool:
    """Return whether the buffers of an overlapped exchange leave enough of this rank's memory for activations.

    It depends on the total memory and not on what is free, so that a resumed run decides alike.

    Args:
        accumulates: Whether several steps may share an exchange, which takes another copy of the gradients.
    """
    device = model_device(model)
    weights = sum(each.nbytes for each in model.parameters() if each.requires_grad or each.device == device)
    capacity = total_bytes(device) if is_gpu(device) else total_memory() / local_workers
    per_element = UPDATE_BYTES + 2 * RESIDUAL_BYTES
    copies = 3 if accumulates else 2
    training = sum(copies * each.nbytes + per_element * each.numel() for each in trainable_parameters(model))
    return weights + training + copied_state_bytes(optimizer) <= MAX_MEMORY_SHARE * capacity


def check_hiding(model: nn.Module, optimizer: Optimizer | None, *, adaptive: bool) -> None:
    """Raise ConfigError unless a codec with the prefix `hidden|` can work with these settings."""
    if optimizer is None or isinstance(optimizer, torch.optim.LBFGS) or adaptive:
        raise ConfigError(
            "The hidden exchange needs an optimizer that takes one gradient per step, and fixed number formats.",
            field="sync.adaptive" if adaptive else "optimizer",
            found=True if adaptive else type(optimizer).__name__,
            expected="an optimizer such as AdamW, without sync.adaptive",
            next_step="Pass such an optimizer, or remove the prefix 'hidden' from the codec.",
        )
    if wraps_another_optimizer(optimizer):
        raise ConfigError(
            "The hidden exchange cannot undo a trial step of an optimizer that wraps another one.",
            field="optimizer",
            found=type(optimizer).__name__,
            expected="an optimizer that keeps all its state in `state` and `param_groups`",
            next_step="Use the inner optimizer, or remove the prefix 'hidden' from the codec.",
        )
    if missing := find_missing_parameters(model, optimizer):
        raise ConfigError(
            "The hidden exchange needs one optimizer for all trainable parameters.",
            field="optimizer",
            found=f"an optimizer without {format_names(missing, 3)}",
            expected="all parameters that require a gradient",
            next_step="Add them to the optimizer, freeze them, or remove the prefix 'hidden' from the codec. To "
            "combine Muon with AdamW, use trainingkit.muon(model).",
        )


@dataclass
class PendingUpdate:
    """A step whose mean gradient has not been applied yet.

    Attributes:
        settings: The optimizer's hyperparameters in that step.
        present: The parameters for which this rank has a gradient.
        weight: This rank's weight in the mean.
        means: The mean gradients of the parameters that any rank used, or None until they have arrived.
        is_corrected: Whether the next gradients are computed as if this update had been applied twice.
    """

    settings: Settings
    present: set[Tensor]
    weight: float = 0.0
    futures: list[Future[Tensor]] = field(default_factory=list)
    means: dict[Tensor, Tensor] | None = None
    is_corrected: bool = False


class GradientBuffers:
    """Flat buffers for the gradients of a model, divided like the buckets of the trainer's DDP.

    Attributes:
        buckets: The shape and the buffer of each bucket.
        views: Each parameter's part of its buffer, with the parameter's strides.
        wire_bytes: Caches the bytes of one exchange, by its level and by whether embeddings are compressed.
    """

    def __init__(self, ddp: DistributedDataParallel, names: Mapping[nn.Parameter, str]) -> None:
        self.trainable = set(trainable_parameters(ddp.module))
        self.buckets: list[tuple[BucketShape, Tensor]] = []
        self.views: dict[Tensor, Tensor] = {}
        self.wire_bytes: dict[tuple[Level, bool], int] = {}
        for parameters in assign_buckets(ddp):
            sizes = {names[parameter]: parameter.numel() for parameter in parameters}
            flat = parameters[0].detach().new_zeros(sum(sizes.values()))
            self.buckets.append((BucketShape(tuple(sizes), sizes, flat.element_size()), flat))
            for parameter, piece in zip(parameters, flat.split(list(sizes.values())), strict=True):
                strides = torch.empty_like(parameter, device="meta").stride()
                self.views[parameter] = piece.as_strided(parameter.shape, strides)


class HiddenMode(Mode):
    """Overlaps a step's gradient exchange with the next step.

    In a hidden step, the loop calls `end_backward`, clips its own gradients, and ends the step. It does not step the
    optimizer: the function given to `set_update` does that, one step later.

    Args:
        exchange: The synchronous mode, whose codecs and residuals carry the gradients.
        group: A dedicated Gloo group, on which ranks say which parameters they have used.
        prefix: The settings with which every step is hidden, or None to hide only those at a hidden level.

    Attributes:
        trial: The weights at which the next gradient is computed.
        pending: The step whose mean gradient has not been applied yet, or None.
    """

    def __init__(
        self, exchange: SynchronousMode, optimizer: Optimizer, group: dist.ProcessGroup, prefix: Hidden | None
    ) -> None:
        self.exchange = exchange
        self.optimizer = optimizer
        self._names = exchange.names
        self._group = group
        self._always = prefix is not None
        self.prefix = prefix or Hidden()
        self.update_age = 0
        self._accumulation = Accumulation()
        self._extrapolated: dict[Tensor, Tensor] = {}
        self._update: Callable[[], object] = optimizer.step
        self.trial = TrialWeights(optimizer)
        self._buffers: GradientBuffers | None = None
        self._usage = ControlSum(None, width=0)
        self._staged: PendingUpdate | None = None
        self.pending: PendingUpdate | None = None

    def set_update(self, update: Callable[[], object], trial_step: Callable[[], object] | None = None) -> None:
        """Set the function that clips and applies `.grad`, and optionally the step function for `TrialWeights`."""
        self._update = update
        self.trial = TrialWeights(self.optimizer, trial_step)

    @property
    def hides(self) -> bool:
        """Whether the next step's exchange overlaps with the step after it. All ranks must read this together."""
        return not self.exchange.detached and (self._always or self.exchange.policy.at(self.exchange.steps).hidden)

    @property
    def ends_period(self) -> bool:
        """Whether this step starts an exchange, and so must wait for the previous one."""
        return self._accumulation.steps + 1 >= self.prefix.steps

    @property
    def _shares_exchange(self) -> bool:
        return self.prefix.steps > 1 or self._accumulation.steps > 0

    # A step

    def begin(self) -> None:
        """Start a step. First apply the pending update, unless this step overlaps it by using `TrialWeights`."""
        if not self._always:
            self.prefix = self.exchange.policy.at(self.exchange.steps).prefix
        if not self.trial.weights:
            began_s = time.perf_counter()
            self.wait()
            self.exchange.timer.add_wait(time.perf_counter() - began_s)
            self.finish_update()
        self.exchange.begin()

    @contextlib.contextmanager
    def micro_batch(self, *, last: bool) -> Iterator[None]:
        """Wrap a forward and backward pass, which uses `TrialWeights` and sends nothing."""
        with self.exchange.ddp.no_sync(), self.trial.loaded():
            yield

    def wait(self) -> None:
        """Block until the exchange in flight has finished, and keep its residuals.

        Raises:
            PeerLost: If another rank has failed.
        """
        pending = self.pending
        if pending is None or pending.means is not None:
            return
        assert self._buffers is not None
        with detect_lost_peers():
            for future in pending.futures:
                future.wait()
        views = self._buffers.views.items()
        pending.means = {p: view for (p, view), users in zip(views, self._usage.finish(), strict=True) if users}
        self.exchange.keep_buffer_residuals({name for p, name in self._names.items() if p not in pending.means})

    def mark_computed(self) -> None:
        """Record that this rank's gradients are complete, so that any later time counts as waiting."""
        self.exchange.timer.bucket_ready()

    def end_backward(self) -> None:
        """Apply the previous update if it is due. With an exchange per step, copy the gradients before clipping."""
        if self.ends_period:
            self.finish_update()
            if self._buffers is not None:  # the previous exchange was hidden too, and all ranks have now applied it
                self.exchange.exchange_check.count_hidden_step()
        if self._shares_exchange:
            self._accumulation.record_settings(self.optimizer)  # The schedule advances before `end_step`.
        else:
            self.stage(self.own_gradients(), self.exchange.read_scale())

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Start the step's exchange, and compute `TrialWeights` for the next step. A rank may skip a step alone."""
        if self._shares_exchange:
            return self._accumulate(weight) if taken else replace(self._accumulate(0.0), alone=True)
        if not taken:
            self.trial.discard()
            self._extrapolated = {}
            return self.send(None)
        stats = self.send(weight)
        self._look_ahead(self.own_gradients() if weight else {})
        return stats

    def finish_update(self) -> bool:
        """Wait for the exchange in flight and apply its mean. See `LoopHooks.finish_update`."""
        pending = self.take_pending()
        if pending is None:
            return False
        before = {p: p.detach().clone() for p in pending.means or ()} if pending.is_corrected else {}
        with (
            using_gradients(self.optimizer, pending.means or {}, list(self._names)),
            using_settings(self.optimizer, pending.settings),
            self.exchange.step_tracker.paused(),
        ):
            self._update()
        self.update_age = 0
        self._extrapolated |= {p: weights.lerp_(p.detach(), 2.0) for p, weights in before.items()}
        return True

    def take_pending(self) -> PendingUpdate | None:
        """Wait for the exchange in flight, and hand over its update, which the caller applies or drops."""
        self.wait()
        pending = self.pending
        self.pending = None
        return pending

    def stop_hiding(self) -> None:
        """Apply the pending update, and free the buffers used to overlap the exchange with the next step."""
        self.finish_update()
        self._finish_period()
        self.trial.discard(free=True)
        self._buffers = None
        self._extrapolated = {}

    def settle(self) -> bool:
        """Apply all gradients that are still pending, and return whether there were any. All ranks must call this."""
        was_pending = self.finish_update()
        return self._finish_period() or was_pending

    def rest(self) -> None:
        """Wait for the pending exchange and apply its update."""
        self.finish_update()

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Apply the pending update on entry, so that the model holds the latest weights common to all ranks."""
        self.finish_update()
        yield

    def detach(self) -> None:
        """Apply the pending update, and switch permanently to plain DDP."""
        self.stop_hiding()
        self.exchange.detach()

    def close(self) -> None:
        """Stop the exchange threads."""
        self.exchange.close()

    # State

    def describe(self) -> dict[str, Any]:
        """Return the details of `SynchronousMode.describe`, adding the prefix `hidden|` to a fixed codec's name."""
        facts = self.exchange.describe()
        return {**facts, "name": f"{self.prefix}|{facts['name']}", "hidden": True} if self._always else facts

    def stats(self) -> dict[str, Any]:
        """Return the totals of `SynchronousMode.stats`, in which an exchange in flight counts as sent."""
        stats = self.exchange.stats() | self.describe()
        if self._buffers is not None:
            stats["sent_bytes"] = self.exchange.counted_bytes
        return stats

    def state_views(self) -> dict[str, Any]:
        """Apply the pending update, and return the residuals and this rank's trial weights."""
        self.finish_update()
        return self.state_with_trial_weights()

    def restore(self, state_dict: dict[str, Any]) -> None:
        """Restore a saved state. All ranks must call this, because a state from `salvage` may restart an exchange."""
        self.wait()
        self.pending = None
        self.update_age = 0
        self.trial.discard()
        self.exchange.restore(state_dict)
        self._accumulation = Accumulation.from_state(state_dict, self._names)
        self._extrapolated = {p: torch.empty_like(p).copy_(y) for p, y in self._by_parameter(state_dict, EXTRAPOLATED)}
        self.trial.weights = {p: self.trial.buffer(p).copy_(y) for p, y in self._by_parameter(state_dict, AHEAD)}
        if UNFINISHED in state_dict:
            self._resend(state_dict[UNFINISHED], state_dict.get(UNSENT) or {})

    def restore_pending(self, stored: Mapping[str, Any]) -> None:
        """Make stored mean gradients the pending update. `stored` has their "means" by name and their "settings"."""
        pending = self.stage(dict(self._by_parameter(stored, "means")))
        assert self._buffers is not None
        pending.settings = stored["settings"]
        pending.means = {p: view for p, view in self._buffers.views.items() if p in pending.present}
        self.pending = pending

    def salvage(self) -> dict[str, Any]:
        """Apply the pending update if its exchange succeeded. Otherwise return the state needed to repeat it.

        A bucket that did arrive is sent again as the mean, which is as good an estimate as this rank's gradient.
        """
        self.close()
        pending = self.pending
        unfinished = {}
        if pending is not None and pending.futures:  # without them, the exchange could not even start
            with contextlib.suppress(PeerLost, RuntimeError):
                self.wait()
        if pending is not None and pending.means is None:
            assert self._buffers is not None
            gradients = {self._names[p]: self._buffers.views[p] for p in self._names if p in pending.present}
            level = {"codec": self.exchange.level.codec, "normalise": self.exchange.level.normalise}
            unfinished = {
                UNFINISHED: {"settings": pending.settings, "age": self.update_age, **level},
                UNSENT: {"gradients": gradients, "weight": pending.weight},
                "landed": -1,
            }
            self.pending = None
        accumulated = self._accumulation.state(self._names)
        self._accumulation = Accumulation()  # The next synchronizer finishes the period.
        self.stop_hiding()
        return self.exchange.salvage() | unfinished | accumulated

    def state_with_trial_weights(self) -> dict[str, Any]:
        """Return the state without the pending update, whose exchange must have finished."""
        state = self.exchange.state_views() | self._accumulation.state(self._names)
        for key, weights in ((AHEAD, self.trial.weights), (EXTRAPOLATED, self._extrapolated)):
            if weights:
                state[key] = {name: weights[p] for p, name in self._names.items() if p in weights}
        return state

    def _by_parameter(self, state: Mapping[str, Any], key: str) -> Sequence[tuple[Tensor, Tensor]]:
        stored = state.get(key, {})
        return [(p, stored[name]) for p, name in self._names.items() if name in stored and p.requires_grad]

    # The exchange

    def own_gradients(self) -> dict[Tensor, Tensor]:
        """Return the gradients that the parameters hold now."""
        return {parameter: parameter.grad for parameter in self._names if parameter.grad is not None}

    def _accumulate(self, weight: float) -> SyncStats:
        """Add this step's clipped gradients to the period's, and start their exchange if the period ends."""
        ends_period = self.ends_period
        period = self._accumulation
        period.add(self.own_gradients(), weight)
        if ends_period:
            means = self._stage_period()
            stats = self.send(period.weight)
            self._look_ahead(means)
            return stats
        self.exchange.steps += 1
        self.exchange.timer.skip_step()
        if self.pending is None:
            # An update without gradients changes nothing, but lets the loop add this step to its backlog.
            self.pending = PendingUpdate(period.settings, set(), means={})
        else:
            self.update_age += 1
        if self.prefix.lookahead == "half" and 2 * period.steps >= self.prefix.steps:
            self.trial.discard()  # `begin` then waits for the update.
        return SyncStats()

    def _stage_period(self) -> dict[Tensor, Tensor]:
        """End the period, copy this rank's mean gradients in it into the buffers, and return them."""
        period = self._accumulation
        self._accumulation = Accumulation()
        means = period.take_means()
        self.stage(means).settings = period.update_settings()
        return means

    def _finish_period(self) -> bool:
        """Exchange and apply an incomplete period, and return whether there was one. No update may be pending."""
        if not self._accumulation.steps:
            return False
        weight = self._accumulation.weight
        level = self.exchange.policy.at(self.exchange.steps)
        self._stage_period()
        self._make_pending(self.exchange.sendable_level(level.codec, normalise=level.normalise), weight)
        self._start_exchange()
        self.finish_update()
        self.exchange.exclude_sent_bytes()
        self.trial.discard()
        return True

    def _look_ahead(self, gradients: Mapping[Tensor, Tensor]) -> None:
        """Predict the weights after the update that is being exchanged. The next gradients are computed there."""
        extrapolated = self._extrapolated
        self._extrapolated = {}
        if self.prefix.lookahead in ("trial", "half"):
            self.take_trial_step(gradients)
        else:
            self.trial.discard(free=True)
            self.trial.weights = extrapolated  # Without any, `begin` waits for the update.

    def take_trial_step(self, gradients: Mapping[Tensor, Tensor]) -> None:
        """Compute `TrialWeights` from local gradients, with the hyperparameters of the step being exchanged."""
        assert self.pending is not None
        with using_settings(self.optimizer, self.pending.settings), self.exchange.step_tracker.paused():
            self.trial.compute(gradients)

    @torch.no_grad()
    def stage(self, gradients: Mapping[Tensor, Tensor], scale: float = 1.0) -> PendingUpdate:
        """Copy gradients into the buffers, without their loss scale. No exchange may be in flight."""
        if self._buffers is None or self._buffers.trainable != set(trainable_parameters(self.exchange.ddp.module)):
            self.exchange.register_new_parameters()
            self._buffers = GradientBuffers(self.exchange.ddp, self._names)
            self._usage = ControlSum(self._group, width=len(self._buffers.views))
        for parameter, view in self._buffers.views.items():
            if parameter not in gradients:
                view.zero_()
            elif scale == 1.0:
                view.copy_(gradients[parameter])
            else:
                torch.mul(gradients[parameter], 1.0 / scale, out=view)
        self._staged = PendingUpdate(read_settings(self.optimizer), gradients.keys() & self._buffers.views.keys())
        return self._staged

    def send(self, weight: float | None) -> SyncStats:
        """Start exchanging the buffered gradients. Return the bytes to send and the previous exchange's timings.

        Args:
            weight: This rank's weight in the mean, or None if it skips the step.
        """
        self._make_pending(self.exchange.policy.at(self.exchange.steps), weight or 0.0)
        # The policy's messages go ahead of the gradients.
        stats = self.exchange.record_hidden_step(committed=weight is not None)
        self._start_exchange()
        assert self._buffers is not None
        expected = self.exchange.count_bytes_in_flight(self._buffers.wire_bytes)
        return replace(stats, wire_bytes=max(0, stats.wire_bytes + expected), alone=weight is None)

    def _resend(self, unfinished: Mapping[str, Any], unsent: Mapping[str, Any]) -> None:
        """Repeat an interrupted exchange among the current ranks. Those without that step's gradient send zeros."""
        self.stage(dict(self._by_parameter(unsent, "gradients"))).settings = unfinished["settings"]
        level = self.exchange.sendable_level(unfinished["codec"], normalise=unfinished["normalise"])
        self._make_pending(level, unsent.get("weight", 0.0))
        self._start_exchange()

    def _make_pending(self, level: Level, weight: float) -> None:
        check_weight(weight)
        assert self._staged is not None and self._buffers is not None and self.pending is None
        self.pending = self._staged
        self._staged = None
        self.pending.weight = weight
        self.pending.is_corrected = self.prefix.lookahead == "corrected"
        self.exchange.prepare_buffers([shape for shape, _ in self._buffers.buckets], level, weight)
        if not weight:
            self.pending.present = set()
            for _, flat in self._buffers.buckets:
                flat.zero_()

    def _start_exchange(self) -> None:
        assert self.pending is not None and self._buffers is not None
        self._usage.start([parameter in self.pending.present for parameter in self._buffers.views])
        self.pending.futures = self.exchange.send_buffers(self._buffers.buckets)
