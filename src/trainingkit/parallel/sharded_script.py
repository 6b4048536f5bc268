"""`compress` for a model that a script has sharded with FSDP2 (`fully_shard`), as a compressed form of HSDP.

FSDP reduces gradients within a replica. During backward, each rank then exchanges its gradient shards with the matching
ranks of the other replicas. Nothing is exchanged under `set_requires_gradient_sync(False)`. With `every(H)` and
`stream(H)`, or when "auto" chooses so, the replicas take local steps and exchange weight updates instead. Steps are
detected by `sync.script`, as for DDP.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.groups import new_group
from trainingkit.compat.ddp import after_backward
from trainingkit.compat.distributed import root_mesh
from trainingkit.compat.parallel import dtensor_like, scale_reductions
from trainingkit.compat.tensors import current_backward
from trainingkit.core.errors import ConfigError
from trainingkit.parallel.local_shards import LocalShards, embedding_and_head_names
from trainingkit.parallel.replica_sync import EarlyExchange, ReplicaSync
from trainingkit.sync.build import build_sync, can_choose_together
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.codec_setting import CodecSetting
from trainingkit.sync.contract import Sync
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.loop_contract import COMPRESS
from trainingkit.sync.options import SyncOptions
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.replica import SplitReplica
from trainingkit.sync.resume.checkpoints import add_checkpoints
from trainingkit.sync.script.loop_checks import check_weight
from trainingkit.sync.script.shard_optimizer import ShardOptimizerView
from trainingkit.sync.script.steps import BeforeGradient, ScriptModel

Replicas = dist.ProcessGroup | DeviceMesh


def compress_sharded(
    model: nn.Module,
    setting: CodecSetting,
    options: SyncOptions,
    *,
    replicas: Replicas | None,
    optimizer: Optimizer | None,
) -> Sync:
    """Build a synchronizer between the replicas of a sharded model. All ranks must call this.

    Args:
        replicas: The ranks that hold this rank's shards in all replicas. By default they are inferred from the mesh.
        optimizer: The model's optimizer, required for local steps.

    Raises:
        ConfigError: If there is only one replica, or FSDP already reduces gradients across replicas.
    """
    sharded = {name: parameter for parameter, name in parameter_names(model).items() if isinstance(parameter, DTensor)}
    _check_sharding(model, sharded)
    mesh = next(iter(sharded.values())).device_mesh
    group = replicas.get_group() if isinstance(replicas, DeviceMesh) else replicas
    if group is None:
        group = _replica_group(mesh)
    shards = LocalShards(sharded, {}, embedding_and_head_names(model))
    script_model = ShardedScriptModel(model, optimizer, shards, mesh, options.timeout_s)
    replica = script_model.replica
    view: Any = None
    if optimizer is not None:
        view = ShardOptimizerView(optimizer, dict(shards.pairs()), script_model.from_shard)
    if setting.local_steps:
        inner = build_local_steps(
            shards, view, setting.local_steps, options, group=group, replica=replica, contract=COMPRESS
        )
        status_group = new_group(dist.get_process_group_ranks(group), options.timeout_s) if group.size() > 1 else None
        inner.follow_script(status_group, script_model)
    else:
        # The script owns its gradients, and may keep them across exchanges.
        ddp = wrap_in_ddp(shards, group, bucket_mb=None, kind=StepDDP, bucket_views=False)
        build = partial(build_sync, ddp, setting, options, contract=COMPRESS, script_model=script_model)
        may_stream = view is not None and setting.chooses_mode and group.size() > 1
        if may_stream and can_choose_together(shards, replica):
            inner = build(optimizer=view, replica=replica)
        else:
            inner = build()
    return add_checkpoints(ShardedSync(script_model, shards, inner), script_model, group)


class ShardedScriptModel(ScriptModel):
    """Adapts an FSDP2 model to the step detection in `sync.script`.

    Args:
        mesh: The ranks that hold the shards of this replica.
        timeout_s: Timeout of one collective.
    """

    is_sharded = True

    def __init__(
        self, module: nn.Module, optimizer: Optimizer | None, shards: LocalShards, mesh: DeviceMesh, timeout_s: float
    ) -> None:
        super().__init__(module, optimizer)
        self._shards = shards
        groups = [mesh.get_group(axis) for axis in range(mesh.ndim)]
        if mesh.device_type != "cpu":  # summing a few numbers with NCCL would make the host wait for the GPU
            groups = [new_group(dist.get_process_group_ranks(group), timeout_s) for group in groups]
        self.replica = SplitReplica(groups)
        self._names = {p: name for p, name in parameter_names(module).items() if isinstance(p, DTensor)}

    def names(self) -> dict[nn.Parameter, str]:
        """Return the sharded parameters and their names, even while FSDP has swapped in unsharded ones."""
        return dict(self._names.items())

    def hook_gradients(self, parameters: Sequence[nn.Parameter], callback: BeforeGradient) -> list[RemovableHandle]:
        """Call back when a backward pass reaches the model's output. Autograd never visits sharded parameters."""

        def before_backward(_gradient: Any) -> None:
            for parameter in parameters:
                callback(parameter)

        def after_forward(_module: nn.Module, _inputs: Any, output: Any) -> None:
            if tensors := [tensor for tensor in _tensors_in(output) if tensor.grad_fn is not None]:
                torch.autograd.graph.register_multi_grad_hook(tensors, before_backward, mode="any")

        return [self.module.register_forward_hook(ModuleHook(after_forward))]

    def before_read(self) -> None:
        """Point the local shards at the parameters' current storage, which FSDP may have reallocated."""
        self._shards.refresh_views()

    def after_write(self) -> None:
        """Free the unsharded parameters that FSDP has cached, which are now stale."""
        for module in self.module.modules():
            if isinstance(module, FSDPModule):
                module.reshard()

    def from_shard(self, shard: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
        """Wrap a local shard in a DTensor with the placement of `like`."""
        return dtensor_like(shard.to(like.device), like) if isinstance(like, DTensor) else shard

    def union_over_shards(self, names: set[str]) -> set[str]:
        """Return the union of `names` over all ranks of this replica."""
        counts = self.replica.sum([name in names for name in self._names.values()])
        return {name for name, count in zip(self._names.values(), counts, strict=True) if count}

    def replica_weight(self, weight: float) -> float:
        """Return the mean weight of this replica's ranks."""
        check_weight(weight)
        return self.replica.sum([weight])[0] / self.replica.ranks


def _tensors_in(output: Any) -> Iterator[torch.Tensor]:
    if isinstance(output, torch.Tensor):
        yield output
    elif isinstance(output, Mapping | list | tuple):
        for value in output.values() if isinstance(output, Mapping) else output:
            yield from _tensors_in(value)
    elif dataclasses.is_dataclass(output):
        yield from _tensors_in([getattr(output, field.name) for field in dataclasses.fields(output)])


class ShardedSync(ReplicaSync):
    """The synchronizer that `compress` returns for an FSDP2 model.

    Args:
        inner: Synchronizes `shards` with the matching shards of the other replicas.
    """

    def __init__(self, model: ShardedScriptModel, shards: LocalShards, inner: Sync) -> None:
        super().__init__(model.module, inner, model.replica, ranks=inner.ranks)
        self._model = model
        self._shards = shards
        self._exchanging = False
        self._cached_backward_id: int | None = None
        self._cached_replica_weight = 1.0
        self._reductions = scale_reductions(model.module, self._gradient_factor) if inner.weighs else []
        self._handles: list[RemovableHandle] = []
        self._exchange: EarlyExchange | None = None
        if isinstance(inner.module, StepDDP):
            # These hooks open the exchange, so they must be registered before its own.
            trainable = [parameter for parameter in model.names() if parameter.requires_grad]
            self._handles = [each.register_post_accumulate_grad_hook(self._open_exchange) for each in trainable]
            # A change of mode may write the weights, so it must precede FSDP's all-gather.
            self._handles.append(model.module.register_forward_pre_hook(self._before_forward, prepend=True))
            self._exchange = EarlyExchange(shards, inner.module, lambda: 1.0)

    @property
    def weight(self) -> float:
        """This rank's weight in the mean, both within its replica and across replicas."""
        return self._weight

    @weight.setter
    def weight(self, weight: float) -> None:
        self._weight = self._inner.weight = weight

    @property
    def weighs(self) -> bool:
        """Whether gradients are averaged with per-rank weights, unlike in plain DDP."""
        return self._inner.weighs

    @contextlib.contextmanager
    def micro_batch(self, *, last: bool) -> Iterator[None]:
        """Accumulate gradients locally unless this is the step's last micro-batch."""
        sharded: Any = self.module
        sharded.set_requires_gradient_sync(last)
        try:
            yield
        finally:
            sharded.set_requires_gradient_sync(True)

    def _restore(self, state_dict: dict[str, Any]) -> None:
        """Restore the state, which includes this rank's shards under local steps."""
        self._model.before_read()
        super()._restore(state_dict)

    def detach(self) -> None:
        """Switch permanently to an uncompressed, unweighted mean."""
        super().detach()
        for reduction in self._reductions:
            reduction.remove()

    def close(self) -> None:
        """Remove all hooks and stop the exchange threads."""
        for handle in (*self._handles, *self._reductions):
            handle.remove()
        if self._exchange is not None:
            self._exchange.detach()
        super().close()

    def _before_forward(self, module: nn.Module, _inputs: object) -> None:
        if module.training and torch.is_grad_enabled():
            self._inner.module()  # runs the forward hooks that time and check a step, and may change the mode
            if self.local_steps:
                self._shards.zero_grad()  # The shards would otherwise keep the gradients of the last exchange.

    def _open_exchange(self, _parameter: torch.Tensor) -> None:
        if self._exchanging or self._exchange is None or self.local_steps:
            return
        self._exchanging = True
        self._model.before_read()
        self._shards.take_gradients()  # an unused parameter must not resend its gradient from the previous step
        if self.weighs:
            self._inner.weight = self._replica_weight()
        self._exchange.open()
        after_backward(self._close_exchange)

    @cpu_default_device()
    def _close_exchange(self) -> None:
        assert self._exchange is not None
        self._exchanging = False
        self._exchange.close()
        self._shards.write_back_gradients()

    def _gradient_factor(self) -> float:
        mean = self._replica_weight()
        return self.weight / mean if mean else 1.0

    def _replica_weight(self) -> float:
        """Return the mean weight of this replica's ranks, using one all-reduce per backward pass."""
        if self._cached_backward_id != current_backward():
            self._cached_backward_id = current_backward()
            self._cached_replica_weight = self._model.replica_weight(self.weight)
        return self._cached_replica_weight


def _replica_group(shard_mesh: DeviceMesh) -> dist.ProcessGroup:
    """Return the process group of the only mesh dimension that the model is not sharded over."""
    root, sharded_axes = root_mesh(shard_mesh), shard_mesh.mesh_dim_names or ()
    others = [name for name in root.mesh_dim_names or () if name not in sharded_axes and root[name].size() > 1]
    if len(others) == 1:
        return root[others[0]].get_group()
    raise ConfigError(
        "The replica ranks cannot be inferred from the model's mesh.",
        field="replicas",
        found=f"a model on {shard_mesh}, and {len(others)} other axes of {root}",
        expected="a mesh with exactly one more dimension, for the replicas",
        next_step="Make the mesh with init_device_mesh(device, (replicas, shards), "
        'mesh_dim_names=("replicate", "shard")), and shard with fully_shard(module, mesh=mesh["shard"]); or name the '
        "ranks: compress(model, replicas=group). "
        "With one replica there is nothing to compress.",
    )


def _check_sharding(model: nn.Module, sharded: Mapping[str, Any]) -> None:
    if not isinstance(model, FSDPModule):
        raise ConfigError(
            "fully_shard was not applied to the root module.",
            field="model",
            found=type(model).__name__,
            expected="a model on which fully_shard was called after its submodules",
            next_step="Call fully_shard(model, mesh=...) last, then compress(model).",
        )
    for name, parameter in sharded.items():
        if parameter.device_mesh.ndim > 1 and parameter.placements[0].is_replicate():
            raise ConfigError(
                "The model uses HSDP, which already all-reduces uncompressed gradients across replicas.",
                field="model",
                found=f"{name} on {parameter.device_mesh}",
                expected="a model that is sharded over the ranks of one replica",
                next_step='Pass only the shard dimension: fully_shard(module, mesh=mesh["shard"]).',
            )
        if parameter.is_meta:
            raise ConfigError(
                "The model's weights are not initialized.",
                field="model",
                found=f"{name} on the meta device",
                expected="parameters on a real device",
                next_step="Call compress after initializing or loading the weights.",
            )
