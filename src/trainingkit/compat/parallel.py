"""The private parts of DTensor, FSDP2 and PyTorch's pipeline stages, and the conversions that depend on them."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed._functional_collectives import all_to_all_single_autograd
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Placement
from torch.distributed.tensor.placement_types import _StridedShard


def all_to_all(parts: Tensor, mesh: DeviceMesh) -> Tensor:
    """Send `parts[i]` to rank i, and return what each rank has sent. Autograd and `torch.compile` support this."""
    return all_to_all_single_autograd(parts.contiguous(), None, None, mesh)


def local_shard(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor, or a plain tensor as it is, detached."""
    shard = tensor._local_tensor if isinstance(tensor, DTensor) else tensor  # `to_local` would go through autograd.
    return shard.detach()


def shard_offsets(tensor: Tensor) -> tuple[int, ...]:
    """Return the offsets of this rank's shard in the full tensor, from DTensor's private checkpointing hook."""
    if isinstance(tensor, DTensor):
        return tuple(int(offset) for offset in tensor.__create_chunk_list__()[0].offsets)
    return (0,) * tensor.dim()


def shard_storage(tensor: DTensor) -> Tensor:
    """Return the tensor in which a DTensor holds its shard. The public `to_local` returns a view of it."""
    return tensor._local_tensor


def replace_shard_storage(tensor: DTensor, shard: Tensor) -> None:
    """Make a DTensor hold its shard in another tensor, which may have another type. There is no public setter."""
    tensor._local_tensor = shard


def local_bytes(tensors: Iterable[Tensor]) -> int:
    """Return the bytes that the tensors occupy on this rank. `DTensor.nbytes` would count all ranks."""
    parts = map(local_shard, tensors)
    return sum(part.numel() * part.element_size() for part in parts)


def dtensor_like(shard: Tensor, template: DTensor) -> DTensor:
    """Wrap a local `shard` in a DTensor with the placement of `template`.

    The public `DTensor.from_local` would move the shard to the mesh's device.
    """
    spec = copy.copy(template._spec)
    assert spec.tensor_meta is not None
    spec.tensor_meta = spec.tensor_meta._replace(dtype=shard.dtype)
    return DTensor(shard.detach(), spec, requires_grad=False)  # pyright: ignore[reportCallIssue]


def packed_shard(dim: int, projections: int) -> Placement:
    """Return the placement that gives a rank one slice of each of the projections that are packed along `dim`."""
    return _StridedShard(dim, split_factor=projections)


class ScaledReduceScatter:
    """Multiplies this rank's gradients by `factor()` before one FSDP parameter group reduces them.

    That makes the reduction a weighted mean, for ranks of one replica that have unequal batch sizes. FSDP has a public
    setter for its reduce-scatter but no getter, so the private one is wrapped, to keep what a script has chosen.
    """

    def __init__(self, parameter_group: Any, factor: Callable[[], float]) -> None:
        self._parameter_group = parameter_group
        self._factor = factor
        self._wrapped = parameter_group._reduce_scatter_comm
        self.allocate = self._wrapped.allocate
        parameter_group._reduce_scatter_comm = self

    def __call__(self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, **options: Any) -> Any:
        """Scale the gradients in FSDP's staging buffer, then reduce them."""
        factor = self._factor()
        if factor == 0.0:
            input_tensor.zero_()  # the mean loss of an empty batch is NaN
        elif factor != 1.0:
            input_tensor.mul_(factor)
        return self._wrapped(output_tensor=output_tensor, input_tensor=input_tensor, **options)

    def remove(self) -> None:
        """Restore the original reduce-scatter."""
        self._parameter_group._reduce_scatter_comm = self._wrapped


def scale_reductions(model: nn.Module, factor: Callable[[], float]) -> list[ScaledReduceScatter]:
    """Wrap the reduce-scatter of every FSDP parameter group in a model."""
    return [ScaledReduceScatter(group, factor) for group in _list_parameter_groups(model)]


FSDP_ENTRY_POINTS = {
    "torch.distributed.fsdp": "fully_shard",
    "torch.distributed._composable.replicate_with_fsdp": "replicate",
}
"""The functions that put a module under FSDP2, by the module that exports them."""


class FsdpAllReduce:
    """The all-reduce between the replicas of one FSDP parameter group.

    Attributes:
        parameters: The sharded parameters, by their names in the root module.
        obstacle: Why the gradients must be exact as soon as FSDP has reduced them, or "".
    """

    def __init__(self, parameter_group: Any) -> None:
        self._mesh_info = parameter_group.mesh_info
        self.group: dist.ProcessGroup = self._mesh_info.replicate_process_group
        self.ranks = dist.get_process_group_ranks(self.group)
        self.device: torch.device = parameter_group.device
        self.parameters = {entry._param_fqn: entry.sharded_param for entry in parameter_group.fsdp_params}
        self.obstacle = ""
        for name, parameter in self.parameters.items():
            axes = zip(parameter.placements, parameter.device_mesh.shape, strict=True)
            if parameter._post_accumulate_grad_hooks or parameter_group._all_reduce_hook is not None:
                self.obstacle = "the script's hooks read them during backward"
            elif sum(placement.is_replicate() and size > 1 for placement, size in axes) > 1:
                self.obstacle = "tensor parallelism also replicates their parameters"
            elif name is None:
                self.obstacle = "their parameters are outside the root module"

    @contextlib.contextmanager
    def redirected(self, group: dist.ProcessGroup) -> Iterator[None]:
        """Let the all-reduce use another process group in this context."""
        self._mesh_info.replicate_process_group = group
        try:
            yield
        finally:
            self._mesh_info.replicate_process_group = self.group


def find_all_reduces(module: Any) -> list[FsdpAllReduce]:
    """Return the all-reduces of an FSDP module that has run as a root, and none for any other."""
    if not module._get_fsdp_state()._is_root:
        return []
    groups = _list_parameter_groups(module)
    return [FsdpAllReduce(group) for group in groups if hasattr(group.mesh_info, "replicate_process_group")]


def adopt_replaced_shards(module: nn.Module) -> None:
    """Make FSDP pad and use the tensors that have replaced its shards. `to_empty` does so too, but discards values."""
    for group in _list_parameter_groups(module):
        for entry in group.fsdp_params:
            with torch.no_grad():
                entry.reset_sharded_param()


def reconnect_fsdp(model: nn.Module) -> None:
    """Make FSDP use its meshes' current process groups, and discard the state of an interrupted pass."""
    from torch.distributed.fsdp import FSDPModule

    for group in _list_parameter_groups(model):
        for info in (group.mesh_info, group.post_forward_mesh_info):
            if info is not None:
                info.shard_process_group = info.mesh.get_group(info.shard_mesh_dim)
    modules: list[Any] = [module for module in model.modules() if isinstance(module, FSDPModule)]
    for module in modules:
        if module._get_fsdp_state()._is_root:
            module.reset_iter_state()


def _list_parameter_groups(model: nn.Module) -> list[Any]:
    from torch.distributed.fsdp import FSDPModule

    groups: dict[int, Any] = {}
    for module in model.modules():
        if isinstance(module, FSDPModule):
            state: Any = module._get_fsdp_state()
            groups |= {id(group): group for group in state._fsdp_param_groups}
    return list(groups.values())


def allow_schedule_in_backward(stage: Any) -> None:
    """Let a pipeline schedule run a sharded module from within another graph's backward pass.

    The schedules switch FSDP to manual finalization, whose public setter refuses during any backward pass.
    """

    def set_mode(enabled: bool) -> None:
        stage._get_fsdp_state()._state_ctx.manual_backward_finalization = enabled

    if hasattr(stage, "set_manual_backward_finalization"):
        stage.set_manual_backward_finalization = set_mode


class HandshakeOnHost:
    """A mixin for `PipelineStage` that agrees on shapes in host memory if `uses_gloo` is set.

    PyTorch's private methods allocate these messages on the stage's device, from which Gloo cannot send.
    """

    uses_gloo = False

    @contextlib.contextmanager
    def _on_host(self: Any) -> Iterator[Any]:
        device = self.device
        self.device = torch.device("cpu") if self.uses_gloo else device
        try:
            yield super()
        finally:
            self.device = device

    def _send_meta(self, *args: Any, **kwargs: Any) -> Any:
        with self._on_host() as stage:
            return stage._send_meta(*args, **kwargs)

    def _recv_meta(self, *args: Any, **kwargs: Any) -> Any:
        with self._on_host() as stage:
            return stage._recv_meta(*args, **kwargs)


class ResizableBuffers:
    """A mixin for `PipelineStage` whose micro-batches may differ in shape. PyTorch infers one shape for all of them."""

    def resize_buffers(self: Any, direction: str, shape_of: Callable[[int, Tensor], tuple[int, ...]]) -> None:
        """Replace the "forward" or "backward" receive buffers. `shape_of` gets a micro-batch's index and old buffer."""
        for index, infos in (self.args_recv_info if direction == "forward" else self.grad_recv_info).items():
            for info in infos:
                if (old := getattr(info, "buffer", None)) is not None:
                    is_input = direction == "forward" and old.requires_grad
                    info.buffer = old.new_empty(shape_of(index, old)).requires_grad_(is_input)
                elif (meta := getattr(info, "tensor_meta", None)) is not None and not info.is_root_arg:
                    # PyTorch 2.16 allocates each buffer from this metadata just before receiving.
                    new = torch.empty(shape_of(index, torch.empty(meta.shape, device="meta")), device="meta")
                    info.tensor_meta = dataclasses.replace(meta, shape=new.shape, stride=new.stride())

    def _validate_stage_tensors(self, *_args: Any, **_kwargs: Any) -> None:
        """Skip the comparison with the inferred shapes."""


def skip_preconnection(schedule: Any) -> None:
    """Skip a new schedule's opening of NCCL's channels. It sends a GPU tensor, which Gloo cannot do."""
    schedule._p2p_initialized = True


def extend_warm_up(schedule: Any) -> None:
    """Let stage i of p in a new `Schedule1F1B` hold 2(p - i) - 1 micro-batches instead of p - i.

    The schedule derives its warm-up from a private count of the stages.
    """
    schedule._num_stages = 2 * schedule._stage.num_stages - schedule._stage.stage_index - 1
