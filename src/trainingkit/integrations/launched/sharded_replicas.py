"""Compress the gradients that FSDP2 would all-reduce between invited hosts, under hybrid `fully_shard` or `replicate`.

The model keeps the script's mesh, so its checkpoints and its clipping are unchanged. During a backward pass, FSDP only
reduces within each replica. Afterwards the local shards take the path of `compress` (`parallel.sharded_script`).
That is also correct if the pass has reached a block several times. In every other case, FSDP's own all-reduce runs.
"""

from __future__ import annotations

import contextlib
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.amp.grad_scaler import GradScaler

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.rank import Place
from trainingkit.compat.distributed import work_from_future
from trainingkit.compat.parallel import FSDP_ENTRY_POINTS, FsdpAllReduce, find_all_reduces
from trainingkit.compat.tensors import current_backward
from trainingkit.device import synchronize
from trainingkit.integrations.launched.loop_driver import WAITS_BECAUSE
from trainingkit.integrations.launched.messages import notify
from trainingkit.integrations.launched.replicas import Totals, compress_replica
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit.sync.hooks import ModuleHook, call_uncompiled, keep_with_model, weak_hook
from trainingkit.sync.synchronizer import NO_LOCAL_STEPS
from trainingkit.trainer.state.rng import preserved_random_state

USES_FSDP = "FSDP manages the model"


class ShardedReplicas:
    """Compresses every FSDP2 model that has replicas on other hosts, until `undo` closes.

    Attributes:
        totals: The traffic of each such model.
    """

    def __init__(self, codec: str, place: Place, undo: contextlib.ExitStack) -> None:
        self.totals: list[Totals] = []
        self._codec = codec
        first_rank = place.rank - place.local_rank
        self._local_ranks = set(range(first_rank, first_rank + place.local_world_size))
        self._undo = undo
        self._modules: list[weakref.ref[nn.Module]] = []
        self._replicas: weakref.WeakValueDictionary[int, LocalReplica] = weakref.WeakValueDictionary()
        self._scaler: GradScaler | None = None
        self._is_active = True  # The script keeps the wrappers that it has imported.
        undo.callback(setattr, self, "_is_active", False)
        for name in FSDP_ENTRY_POINTS:
            undo.enter_context(after_import(name, self._patch))

    def _patch(self, package: Any) -> None:
        self._undo.enter_context(wrapped(package, FSDP_ENTRY_POINTS[package.__name__], self._record_module))

    def _record_module(self, original: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        module = original(*arguments, **options)
        if not (self._is_active and isinstance(module, nn.Module)):
            return module
        if not self._modules:
            self._undo.enter_context(wrapped(torch.autograd, "backward", self._backward))
            self._undo.enter_context(wrapped(GradScaler, "scale", self._scale))
        self._modules.append(weakref.ref(module))
        return module

    def _scale(self, original: Callable[..., Any], scaler: GradScaler, outputs: Any) -> Any:
        self._scaler = scaler if scaler.is_enabled() else None
        return original(scaler, outputs)

    def _backward(self, original: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        if current_backward() >= 0:  # Reentrant checkpointing nests backward passes.
            original(*arguments, **keywords)
            return
        deferred = []
        with contextlib.ExitStack() as stack:
            for model in (reference() for reference in self._modules):
                if model is not None and (reductions := self._find_compressible(model)):
                    stand_in = _DeferringGroup(reductions[0].group)
                    deferred.append((model, reductions, stand_in))
                    for reduction in reductions:
                        stack.enter_context(reduction.redirected(stand_in))
            original(*arguments, **keywords)
        for model, reductions, stand_in in deferred:
            if stand_in.was_used:
                self._exchange(model, reductions)

    def _find_compressible(self, model: nn.Module) -> list[FsdpAllReduce]:
        """Return a root module's all-reduces that can wait until backward has ended. They have the same ranks."""
        reductions: list[FsdpAllReduce] = []
        for reduction in find_all_reduces(model):
            if self._local_ranks.issuperset(reduction.ranks):
                continue
            obstacle = reduction.obstacle
            if reductions and reduction.ranks != reductions[0].ranks:
                obstacle = "they are replicated over other ranks than the rest of the model"
            if obstacle:
                notify(f"Note: FSDP sends some gradients without compression, because {obstacle}.")
            else:
                reductions.append(reduction)
        return reductions

    @cpu_default_device()
    def _exchange(self, model: nn.Module, reductions: Sequence[FsdpAllReduce]) -> None:
        named = {name: parameter for reduction in reductions for name, parameter in reduction.parameters.items()}
        for device in {reduction.device for reduction in reductions}:
            synchronize(device)  # FSDP's streams may still be writing gradients.
        replica = self._replicas.get(id(model))
        if replica is None or not replica.covers(named):
            from trainingkit.parallel.local_shards import embedding_and_head_names

            embeddings = embedding_and_head_names(model)
            totals = Totals()
            with preserved_random_state(), torch.enable_grad():
                replica = LocalReplica(
                    named, embeddings, reductions[0].group, self._codec, reason=USES_FSDP, totals=totals
                )
            model.register_forward_pre_hook(ModuleHook(weak_hook(replica.before_forward)))
            keep_with_model(model, "launched_sharded_replica", replica)
            self._replicas[id(model)] = replica
            self.totals.append(totals)
        replica.exchange(self._scaler)
        replica.release_gradients()  # The script frees its gradients when it wants to.


class _DeferringGroup(dist.ProcessGroup):
    """Reduces as if all replicas had this one's gradients. The mean of such results is the true sum or mean."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        super().__init__(group.rank(), group.size())  # pyright: ignore[reportCallIssue] - missing from the stub
        self.was_used = False

    def allreduce(self, tensors: list[torch.Tensor], options: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        self.was_used = True
        if options.reduceOp == dist.ReduceOp.SUM:
            tensors[0].mul_(self.size())
        done: torch.futures.Future[Any] = torch.futures.Future()
        done.set_result(tensors)
        return work_from_future(done)


class LocalReplica:
    """Averages the gradients of this rank's parameters or shards over `group`, whose ranks must all construct it.

    Args:
        embeddings: The names of the embedding and head parameters.
        reason: Why every step waits for its exchange.
        totals: Receives its traffic.
    """

    def __init__(
        self,
        named: dict[str, nn.Parameter],
        embeddings: set[str],
        group: dist.ProcessGroup,
        codec: str,
        *,
        reason: str,
        totals: Totals,
    ) -> None:
        # This imports DTensor, which would delay the start of every other script.
        from trainingkit.parallel.local_shards import LocalShards

        self._totals = totals
        self._named = named
        self._shards = LocalShards(named, {}, embeddings)
        ddp = wrap_in_ddp(self._shards, group, bucket_mb=None, kind=StepDDP, bucket_views=False)
        assert isinstance(ddp, StepDDP)
        self._ddp = ddp
        self._sync = compress_replica(ddp, codec)
        if self._sync is None:
            return
        weakref.finalize(self, self._sync.gradients.queue.close).atexit = False
        if isinstance(self._sync.policy, AutoPolicy):
            self._sync.policy.review_loop(0, NO_LOCAL_STEPS + reason)
        elif parse_setting(codec).names_mode:
            notify(f"{WAITS_BECAUSE}{reason}.")

    def covers(self, named: dict[str, nn.Parameter]) -> bool:
        """Return whether these are still the parameters from which the shards were taken."""
        return list(map(id, named.values())) == list(map(id, self._named.values()))

    def exchange(self, scaler: GradScaler | None) -> None:
        """Replace the gradients with their mean over the replicas."""
        began_s = time.perf_counter()
        self._shards.refresh_views()
        for shard, parameter in self._shards.pairs():
            shard.requires_grad_(shard.requires_grad or parameter.requires_grad)
        self._shards.take_gradients()
        if self._sync is not None:
            self._sync.scaler = scaler
        with torch.enable_grad():
            self._ddp.exchange()
        self._shards.write_back_gradients()
        if self._sync is not None:
            self._sync.commit()
            self._totals.read(self._sync)
            if self._sync.gradients.uses_link:
                self._totals.plain_bytes += self._sync.describe()["fp32_bytes"]
        self._totals.waited_s += time.perf_counter() - began_s

    def release_gradients(self) -> None:
        """Drop the shards' references to the gradients."""
        self._shards.zero_grad()

    def mark_forward(self) -> None:
        """Start timing a step's computation."""
        if self._sync is not None:
            self._sync.mark_forward()

    def before_forward(self, _module: nn.Module, _inputs: object) -> None:
        """Call `mark_forward` in a training pass. This is a hook for the model."""
        if torch.is_grad_enabled():
            call_uncompiled(self.mark_forward)
