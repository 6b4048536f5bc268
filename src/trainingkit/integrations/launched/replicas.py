"""Compress each DDP model of a script, watch its replicas, and measure its traffic and waiting time.

Compression starts in DDP's constructor, the last point that all ranks certainly reach together: the first forward pass
may be an evaluation on rank 0 alone. It is removed again if the script registers a communication hook of its own.
"""

from __future__ import annotations

import contextlib
import gc
import inspect
import os
import sys
import time
import weakref
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler
from torch.distributed.constants import default_pg_timeout
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.groups import destroying_groups_with
from trainingkit.cluster.speed import UNKNOWN
from trainingkit.compat import ddp as ddp_internals
from trainingkit.compat.distributed import group_timeout_s
from trainingkit.compat.tensors import current_backward, version
from trainingkit.core.errors import StepError
from trainingkit.core.ring import ring_bytes
from trainingkit.integrations.launched.comparison import CHECKPOINT_ADVICE, StartComparison
from trainingkit.integrations.launched.loop_driver import LoopDriver
from trainingkit.integrations.launched.messages import labeled_detail, notify, report_difference
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.integrations.scripts.jobs.job_reports import UNCOMPRESSED, RankReport
from trainingkit.sync.alignment import align_model
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.effects import LevelEffects
from trainingkit.sync.auto.levels import LevelChange
from trainingkit.sync.auto.rule import quality_note
from trainingkit.sync.build import NOTHING_COMPRESSED, build_sync, unused_codec_notice
from trainingkit.sync.codec_setting import AUTO_CODEC, parse_setting
from trainingkit.sync.driver.speed import LoopTimer
from trainingkit.sync.gradients.step_ddp import StepDDP
from trainingkit.sync.hooks import call_uncompiled, keep_with_model
from trainingkit.sync.loop.traits import Trait
from trainingkit.sync.loop_contract import LAUNCH
from trainingkit.sync.options import SyncOptions
from trainingkit.sync.parameters import sparse_names, unsupported_names
from trainingkit.sync.script.drift import DriftCheck
from trainingkit.sync.script.loop_checks import ExchangeCheck
from trainingkit.sync.synchronizer import NO_LOCAL_STEPS, Synchronizer
from trainingkit.sync.transport import SPARE_GPU, prefers_host_replicas
from trainingkit.trainer.state.rng import preserved_random_state

OWN_HOOK = "Note: The script has its own communication hook, so `launch` passes its gradients on unchanged."
_LEVEL_EFFECTS = LevelEffects(exact_option="--codec none")
OWN_REDUCTION = (
    "Note: The script takes steps without DDP's gradient exchange. What it reduces itself is sent unchanged, without "
    "compression."
)


def announce_own_reduction(_optimizer: Optimizer) -> None:
    """Say that the gradients which the script reduces itself stay uncompressed."""
    notify(OWN_REDUCTION)


class Replicas:
    """Compresses and monitors every DDP model that the script constructs, until `undo` closes.

    Args:
        sends_only_differences: Replace DDP's initial broadcast with one of the weights that differ.
    """

    def __init__(
        self, codec: str, comparison: StartComparison, undo: contextlib.ExitStack, *, sends_only_differences: bool
    ) -> None:
        self._codec = codec
        self._comparison = comparison
        self._sends_only_differences = sends_only_differences
        self._replicas: weakref.WeakValueDictionary[int, _Replica] = weakref.WeakValueDictionary()
        self._unreported: set[_Replica] = set()
        self._totals: list[Totals] = []
        self._cleanups: dict[weakref.ref[_Replica], contextlib.ExitStack] = {}
        undo.push(lambda _kind, error, _trace: self._wait_for_messages(error))
        undo.enter_context(wrapped(dist, "destroy_process_group", self._destroy_group))

        def patch_peft(module: Any) -> None:
            undo.enter_context(wrapped(module.LoraModel, "merge_and_unload", self._merge_adapter))

        undo.enter_context(after_import("peft.tuners.lora.model", patch_peft))
        undo.enter_context(wrapped(DistributedDataParallel, "__init__", self._construct))
        for name in ddp_internals.HOOK_METHODS:
            undo.enter_context(wrapped(DistributedDataParallel, name, self._register_hook))
        undo.enter_context(wrapped(GradScaler, "scale", self._scale))
        self._undo = undo
        self._wraps_backward = False

    @property
    def has_models(self) -> bool:
        """Whether the script has constructed a DDP model."""
        return bool(self._totals)

    def before_step(
        self, optimizer: Optimizer, on_own_reduction: Callable[[Optimizer], None] = announce_own_reduction
    ) -> None:
        """Count a step of the models that the optimizer updates, and compare their replicas if that is due.

        Args:
            on_own_reduction: Is called if a model on all ranks takes its first step without DDP's exchange.
        """
        for replica in list(self._replicas.values()):
            if replica.is_updated_by(optimizer) and not replica.is_superseded:
                replica.before_step(optimizer, self._comparison, on_own_reduction)
                self._unreported.add(replica)

    def update(self, report: RankReport, others: Iterable[Totals] = ()) -> None:
        """Put the totals of all DDP models and of `others` into the report."""
        if report.is_last:  # An earlier report may have come between the last step's start and its sync round.
            self._unreported.update(replica for replica in self._replicas.values() if replica.totals.sent_bytes)
        self._update_totals()
        models = [*self._totals, *others]
        report.codec = ", ".join(dict.fromkeys(totals.codec for totals in models if totals.sent_bytes))
        report.sent_bytes = sum(totals.sent_bytes for totals in models)
        report.plain_bytes = sum(totals.plain_bytes for totals in models)
        # Each model's timer sees the waits of the whole process.
        report.waited_s = max((totals.waited_s for totals in models), default=0.0)
        speeds = (totals.overall_solo_speed if report.is_last else totals.solo_speed for totals in models)
        measured = [speed for speed in speeds if speed != UNKNOWN]
        report.solo_speed = measured[-1] if measured else UNKNOWN
        report.quality = next((totals.quality for totals in models if totals.quality), "")
        report.link_rate = max((totals.link_rate for totals in models), default=0.0)

    def finish(self) -> None:
        """Note that training has ended, as far as the script has shown it. One rank may call this alone."""
        for replica in list(self._replicas.values()):
            if replica.driver is not None and replica.sync is not None:
                replica.sync.finish_script()

    def release(self) -> None:
        """Turn all models back into plain DDP."""
        for replica in list(self._replicas.values()):
            replica.remove_compression()
        self._replicas.clear()

    def _construct(self, original: Callable[..., None], ddp: Any, *arguments: Any, **keywords: Any) -> None:
        if isinstance(ddp, StepDDP):  # It belongs to `sharded_replicas`.
            original(ddp, *arguments, **keywords)
            return
        call = inspect.signature(original).bind(ddp, *arguments, **keywords)
        module = call.arguments["module"]
        has_diverged = any(
            replica.has_diverged and replica.shares_weights(module.parameters()) for replica in self._replicas.values()
        )
        self._retire_earlier_replicas(module, call.arguments.get("process_group"))
        aligns = self._sends_only_differences and call.arguments.get("init_sync", True)
        if aligns:
            call.arguments["init_sync"] = False
        began_s = time.monotonic()
        original(*call.args, **call.kwargs)
        group = ddp_internals.ddp_process_group(ddp)
        with cpu_default_device(), preserved_random_state():
            if aligns:
                align_model(ddp.module, group, buffers=call.arguments.get("broadcast_buffers") is not False)
            if group.size() == 1 or not hasattr(ddp, "reducer"):
                return
            cleanup = contextlib.ExitStack()
            with destroying_groups_with(cleanup):
                replica = _Replica(ddp, self._codec, self._find_coupling, has_diverged=has_diverged, began_s=began_s)
        if not self._wraps_backward:
            self._wraps_backward = True
            self._undo.enter_context(wrapped(torch.Tensor, "backward", self._backward))
        if replica.sync is not None:
            cleanup.callback(replica.sync.gradients.queue.close)
        self._cleanups[weakref.ref(replica)] = cleanup
        keep_with_model(ddp, "launched_replica", replica)
        self._replicas[id(ddp.module)] = replica  # It replaces an earlier wrapper of the same module.
        self._totals.append(replica.totals)

    def _retire_earlier_replicas(self, module: torch.nn.Module, group: dist.ProcessGroup | None) -> None:
        """Free the threads and groups of models that the script has dropped, before it wraps `module`."""
        self._update_totals()
        if self._cleanups:
            gc.collect()  # A model and its hooks refer to each other.
        if self._end_modes_of(module, group):
            gc.collect()
        for reference in [reference for reference in self._cleanups if reference() is None]:
            self._cleanups.pop(reference).close()

    def _end_modes_of(self, module: torch.nn.Module, group: dist.ProcessGroup | None) -> bool:
        """End the hidden or local steps of models that share weights with `module`, and return whether any do."""
        replicas = [replica for replica in self._replicas.values() if replica.shares_weights(module.parameters())]
        for replica in replicas:
            if group is None or group.size() > 1:  # A rank may wrap the model for itself, without the others.
                replica.supersede()
        return bool(replicas)

    def _find_coupling(self, replica: _Replica) -> set[Trait]:
        """Return the ways in which a model's local steps would make the replicas of another model differ."""
        others = [other for other in self._replicas.values() if other is not replica and not other.is_superseded]
        traits = set()
        if any(replica.shares_weights(other.parameters) for other in others):
            traits.add(Trait.SHARED_WEIGHTS)
        if replica.has_changed_gradients and any(other.has_changed_gradients for other in others):
            traits.add(Trait.JOINT_GRADIENTS)
        return traits

    def _update_totals(self) -> None:
        while self._unreported:
            self._unreported.pop().update_totals()

    def _merge_adapter(self, original: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        self.finish()  # PEFT reads the adapter's parameters directly, and then removes them.
        return original(*arguments, **keywords)

    def _destroy_group(self, original: Callable[..., None], group: dist.ProcessGroup | None = None) -> None:
        if group in (None, dist.group.WORLD):
            self._wait_for_messages(sys.exception())
            if sys.exception() is None:
                self.finish()
        original(group)

    def _wait_for_messages(self, error: BaseException | None) -> None:
        """Let the last step's messages arrive, unless the script has failed."""
        if error is not None and not (isinstance(error, SystemExit) and not error.code):
            return
        for replica in list(self._replicas.values()):
            if replica.driver is not None:
                replica.driver.wait()
        for reference, cleanup in self._cleanups.items():
            if reference() is None:
                cleanup.close()

    def _register_hook(self, original: Callable[..., None], ddp: Any, *arguments: Any, **keywords: Any) -> None:
        replica = self._replicas.get(id(ddp.module))
        if replica is not None and replica.ddp is ddp:
            if replica.sync is not None:
                notify(OWN_HOOK)
            replica.remove_compression()
        original(ddp, *arguments, **keywords)

    def _scale(self, original: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
        if scaler.is_enabled():
            for replica in self._replicas.values():
                if replica.sync is not None:
                    replica.sync.scaler = scaler
        return original(scaler, outputs)

    def _backward(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        is_outermost = current_backward() < 0
        with contextlib.ExitStack() as stack:
            for replica in list(self._replicas.values()):
                if is_outermost and replica.driver is not None:
                    stack.enter_context(replica.driver.backward())
            original(*arguments, **keywords)
        if is_outermost:
            for replica in list(self._replicas.values()):
                call_uncompiled(replica.after_backward)


@dataclass
class Totals:
    """One model's part of a `RankReport`, which outlives the model."""

    codec: str = UNCOMPRESSED
    sent_bytes: int = 0
    plain_bytes: int = 0
    waited_s: float = 0.0
    link_rate: float = 0.0
    solo_speed: float = UNKNOWN
    overall_solo_speed: float = UNKNOWN
    quality: str = ""

    def read(self, sync: Synchronizer) -> None:
        """Take the codec, the bytes and the link's rate from a synchronizer."""
        stats = sync.stats()
        policy = sync.gradients.policy
        link = policy.measured_link
        self.codec = stats["name"]
        if sync.local is not None:
            prefix = f"{AUTO_CODEC}: " if isinstance(policy, AutoPolicy) else ""
            self.codec = f"{prefix}{sync.local.spec}"
        self.sent_bytes = stats["sent_bytes"]
        self.link_rate = link.bytes_per_s if link else 0.0


class _Replica:
    """This rank's replica of one DDP model. All ranks of its group must construct it.

    Args:
        began_s: When the script called DDP's constructor, as a `time.monotonic` value.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        codec: str,
        find_coupling: Callable[[_Replica], set[Trait]],
        *,
        has_diverged: bool,
        began_s: float,
    ) -> None:
        self.ddp = ddp
        self.sync = compress_replica(ddp, codec)
        self.driver = (
            None
            if self.sync is None
            else _build_driver(self.sync, codec, partial(find_coupling, self), has_diverged=has_diverged)
        )
        self.totals = Totals()
        self.is_superseded = False
        exchanged = ddp_internals.list_exchanged_parameters(ddp)
        self.parameters = dict.fromkeys(exchanged)
        self._ranks = dist.get_process_group_ranks(ddp.process_group)
        self._exchange_bytes = round(ring_bytes(sum(each.nbytes for each in exchanged), len(self._ranks)))
        self._timer = LoopTimer(exchanged, len(self._ranks), int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
        self._drift: DriftCheck | None = DriftCheck(ddp, max_lead=0 if self.driver is None else 1)
        self._exchange_times = ddp_internals.last_exchange_times(ddp)
        self._optimizers_of_step: set[int] = set()
        self._steps = 0
        self._exchanges = 0
        self._reduces_itself = False
        self._times_after_backward = self._exchange_times
        self._synchronized_passes = 0
        self._extra_local_passes = 0
        self._gradient: tuple[weakref.ref[torch.Tensor], int] | None = None  # One gradient, and its version.
        self._start_s = time.monotonic() - began_s

    @property
    def has_diverged(self) -> bool:
        """Whether the script has seen weights that differ between the ranks."""
        return self.driver is not None and self.driver.has_diverged

    @property
    def has_changed_gradients(self) -> bool:
        """Whether the script has modified in place the gradients that the latest backward pass has synchronized."""
        if self._gradient is None:
            return False
        reference, written_version = self._gradient
        gradient = reference()
        return gradient is not None and version(gradient) != written_version

    def shares_weights(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Return whether DDP exchanges the gradient of any of these parameters."""
        return any(parameter in self.parameters for parameter in parameters)

    def is_updated_by(self, optimizer: Optimizer) -> bool:
        """Return whether the optimizer has a gradient for this model."""
        parameters = (each for group in optimizer.param_groups for each in group["params"])
        return any(each in self.parameters and each.grad is not None for each in parameters)

    def after_backward(self) -> None:
        """Count a synchronized pass. A step has several if it accumulates gradients without `no_sync`."""
        times = ddp_internals.last_exchange_times(self.ddp)
        self._gradient = None
        if times == self._times_after_backward:
            return
        self._times_after_backward = times
        self._synchronized_passes += 1
        self.is_superseded = False
        gradient = next((parameter.grad for parameter in self.parameters if parameter.grad is not None), None)
        if gradient is not None:
            self._gradient = weakref.ref(gradient), version(gradient)

    def before_step(
        self, optimizer: Optimizer, comparison: StartComparison, on_own_reduction: Callable[[Optimizer], None]
    ) -> None:
        """Count a step, in which several optimizers may update parts of the model."""
        if self.driver is not None:  # It would take the comparisons below for reads of the script.
            self.driver.enter_update()
        if self._has_exchanged():
            self._exchanges += 1
        elif self._steps and id(optimizer) not in self._optimizers_of_step:
            self._optimizers_of_step.add(id(optimizer))
            return
        elif not ddp_internals.can_detect_exchanges(self.ddp):
            self._exchanges += 1
        elif self.sync is not None and self._steps == 0 and len(self._ranks) == dist.get_world_size():
            self._reduces_itself = True
            on_own_reduction(optimizer)
        elif self.sync is not None and not self._reduces_itself:
            notify(OWN_REDUCTION)
        self._optimizers_of_step = {id(optimizer)}
        if self._steps == 0:
            align = None if self.driver is None else self.driver.align_weights
            comparison.compare(list(self.parameters), optimizer, self._ranks, are_replicas=True, align=align)
        if self.driver is not None and self.sync is not None and self.sync.local is not None:
            self._extra_local_passes += self.driver.passes_per_step - 1
        self._timer.step(self.sync)
        if self.driver is None or self.driver.has_equal_replicas:
            self._check_drift()
        self._steps += 1

    def update_totals(self) -> None:
        """Read the counters."""
        totals = self.totals
        totals.waited_s = self._timer.waited_s
        totals.solo_speed = self._timer.meter.solo_speed
        totals.overall_solo_speed = self._timer.meter.overall_solo_speed(self._start_s)
        totals.quality = quality_note(self._timer.level)
        if self.sync is not None:
            totals.read(self.sync)
            if self.sync.gradients.uses_link:
                totals.plain_bytes = (self.sync.stats()["steps"] + self._extra_local_passes) * self._exchange_bytes
        elif not self._has_own_hook():
            # A script that calls `torch.autograd.backward` is observed only at its steps.
            totals.plain_bytes = max(self._synchronized_passes, self._exchanges) * self._exchange_bytes
            totals.sent_bytes = totals.plain_bytes

    def supersede(self) -> None:
        """Leave the steps to a new wrapper of the same weights, until this one is used again. All ranks call this."""
        self.return_to_synchronous()
        self.is_superseded = True
        self._drift = None  # The new wrapper may take local steps, and has its own check.

    def return_to_synchronous(self) -> None:
        """End hidden or local steps for good. All ranks must call this."""
        if self.driver is not None:
            self.driver.close()
            self.driver = None

    def remove_compression(self) -> None:
        """Give the model a reducer without a communication hook."""
        self.return_to_synchronous()
        if self.sync is not None:
            self.sync.close()
            self.sync = None
            ddp_internals.remove_comm_hook(self.ddp)

    def _has_own_hook(self) -> bool:
        return self.sync is None and ddp_internals.has_comm_hook(self.ddp)

    def _has_exchanged(self) -> bool:
        previous = self._exchange_times
        self._exchange_times = ddp_internals.last_exchange_times(self.ddp)
        return self._exchange_times != previous

    def _check_drift(self) -> None:
        if self._drift is None or ddp_internals.is_under_join(self.ddp):
            return
        try:
            self._drift.check(self._steps)
        except StepError as error:
            self._drift = None
            # A script that handles its own gradients may let the replicas differ on purpose, as in local SGD.
            is_certain = self._exchanges > self._steps and not self._has_own_hook()
            advice = f"{error.next_step} {CHECKPOINT_ADVICE}"
            report_difference(error.problem, error.found, advice, is_certain=is_certain)


def compress_replica(ddp: DistributedDataParallel, codec: str) -> Synchronizer | None:
    """Install the synchronizer of `trainingkit.compress`, or say why the gradients stay uncompressed."""
    setting = parse_setting(codec)
    if setting.is_plain:
        return None
    if ddp_internals.has_comm_hook(ddp):
        notify(OWN_HOOK)
        return None
    if names := sparse_names(ddp.module) + unsupported_names(ddp.module):
        notify(f"Note: This model is not compressed, because codecs do not support the gradient of {names[0]}.")
        return None
    options = SyncOptions(
        timeout_s=_read_timeout_s(ddp), residuals=SPARE_GPU, host_replicas=prefers_host_replicas(setting)
    )
    sync = build_sync(ddp, setting, options, contract=LAUNCH)
    if not isinstance(sync, Synchronizer):
        sync.close()
        return None
    sync.gradients.step_tracker.remove_all(ExchangeCheck)  # It rejects loops that are valid under torchrun.
    if setting.is_auto:
        sync.gradients.policy.listen(_announce_level)
        _announce_level(sync.gradients.policy.first_change(0))
    if not setting.streams and (notice := unused_codec_notice(sync, ddp)):
        advice = f'Embeddings are sent in bf16. To compress them too, use --codec "{codec}+embeddings".'
        notify(f"Note: {notice if notice == NOTHING_COMPRESSED else advice}")
    return sync


def _build_driver(
    sync: Synchronizer, codec: str, find_coupling: Callable[[], set[Trait]], *, has_diverged: bool
) -> LoopDriver | None:
    """Return the driver if `--codec` asks for hidden or local steps, or if "auto" may need the latter."""
    setting = parse_setting(codec)
    if setting.synchronous:
        return None
    policy = sync.gradients.policy
    if not (setting.names_mode or policy.slow_link):
        if isinstance(policy, AutoPolicy):
            policy.review_loop(0, NO_LOCAL_STEPS + "an uncompressed exchange was short when the job started")
        return None
    spec = setting.local_steps
    return LoopDriver(
        sync, spec, _read_timeout_s(sync.gradients.ddp), notify, find_coupling=find_coupling, has_diverged=has_diverged
    )


def _read_timeout_s(ddp: DistributedDataParallel) -> float:
    group = ddp_internals.ddp_process_group(ddp)
    return group_timeout_s(group) if dist.get_backend(group) == "gloo" else default_pg_timeout.total_seconds()


def _announce_level(change: LevelChange) -> None:
    text = f"{change.level.description} from step {change.step + 1}: {change.reason}."
    notify(labeled_detail(text, _LEVEL_EFFECTS.take_news(change.level)))
