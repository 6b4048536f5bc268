"""Merge the ranks' optimizer states and residuals when local steps end.

    state tensors      averaged if all of a parameter's are floating point, else copied from the first rank with them
    scalars            copied from the first rank that has them
    group options      copied from rank 0
    residuals          global -= r * mean(own + N * answer), where r = outer_lr, times (1 + momentum) with Nesterov

Ranks first exchange summaries of their optimizers, so that all run the same collectives or raise the same error. A rank
without state for a parameter contributes zeros.

Means are all-reduced in bf16, a few MB at a time, and all ranks get the same bits. bf16 preserves the range of Adam's
second moments, which fp16 or block quantization would lose.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from trainingkit.cluster.groups import interruptible
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import combined_digest, send_tensors, tensor_digest
from trainingkit.core.errors import StepError
from trainingkit.core.logging import LOG
from trainingkit.sync.alignment import same_on_all_ranks
from trainingkit.sync.every import Every
from trainingkit.sync.gradients.residuals import on_host, residual_views
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.outer import OuterSettings

PIECE_ELEMENTS = 1 << 22
SCALAR_TYPES = (bool, int, float, str)

Shape = tuple[int, ...]


def merge_optimizer_states(
    optimizer: Optimizer, group: dist.ProcessGroup, device: torch.device, only: Container[Tensor] | None = None
) -> None:
    """Give all ranks the same optimizer state. All ranks must call this.

    Args:
        device: The device for the group's collectives.
        only: The parameters whose state is merged. By default, all are.

    Raises:
        StepError: On every rank, if the optimizers hold different parameters or incompatible state.
        RuntimeError: If another rank has failed.
    """
    summaries = gather_summaries(optimizer, group, only)
    entries = merged_entries(summaries)
    _copy_group_options(optimizer, summaries[0].groups)
    means: list[Tensor] = []
    copies: dict[int, list[Tensor]] = {}
    for parameter, sources in zip(optimizer_parameters(optimizer, only), entries, strict=True):
        if not sources:
            continue
        state = optimizer.state[parameter]
        _complete_state(state, sources, parameter.device)
        tensors = {name: source for name, source in sources.items() if source.entry.shape}
        if all(state[name].is_floating_point() for name in tensors):
            means += [state[name] for name in tensors]
            continue
        for name, source in tensors.items():
            copies.setdefault(source.rank, []).append(state[name])
    for rank, states in copies.items():
        send_tensors(states, group, source=rank, label="Copying optimizer state")
    if not same_on_all_ranks(combined_digest(map(tensor_digest, means)), group):
        average(means, group, device)


def can_merge_state(optimizer: Optimizer) -> bool:
    """Return whether an optimizer's state consists of tensors and numbers."""
    states = [optimizer.state.get(parameter) or {} for parameter in optimizer_parameters(optimizer)]
    return all(isinstance(value, Tensor | int | float | None) for state in states for value in state.values())


def average(tensors: Sequence[Tensor], group: dist.ProcessGroup, device: torch.device) -> None:
    """Replace each tensor with its mean over ranks, rounded to bf16. The collectives run on `device`."""
    ranks = dist.get_world_size(group)
    for pieces in _batch_tensors(tensors):
        wire = torch.cat([(piece.reshape(-1).float() / ranks).to(device, torch.bfloat16) for piece in pieces])
        work = dist.all_reduce(wire, group=group, async_op=True)
        interruptible(work, group, wire).wait()
        for piece, mean in zip(pieces, wire.split([piece.numel() for piece in pieces]), strict=True):
            piece.copy_(mean.view(piece.shape))


def _complete_state(state: dict[str, Any], sources: Mapping[str, EntrySource], device: torch.device) -> None:
    """Create missing state tensors as zeros, and set scalars to the values of their source rank."""
    for name, (_, entry) in sources.items():
        if entry.dtype is not None and state.get(name) is None:
            place = torch.device("cpu") if entry.on_cpu else device
            state[name] = torch.zeros(entry.shape, dtype=getattr(torch, entry.dtype), device=place)
        if entry.value is not None and entry.dtype is not None:
            state[name].fill_(entry.value)
        elif entry.value is not None:
            state[name] = entry.value


def _copy_group_options(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Adopt rank 0's group options, such as the learning rate, so that the replicas stay equal."""
    for index, (mine, theirs) in enumerate(zip(optimizer.param_groups, groups, strict=True)):
        for name, value in theirs.items():
            own = mine.get(name)
            if isinstance(own, Tensor) and float(own) != value:
                own.fill_(value)
            elif not isinstance(own, Tensor) and own != value:
                mine[name] = value
            else:
                continue
            LOG.warning("group %d of the optimizer now uses rank 0's %s, %s", index, name, value)


def _batch_tensors(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield batches of tensors with at most `PIECE_ELEMENTS` elements. A larger tensor is a batch of its own."""
    pieces: list[Tensor] = []
    filled = 0
    for tensor in tensors:
        if pieces and filled + tensor.numel() > PIECE_ELEMENTS:
            yield pieces
            pieces, filled = [], 0
        pieces.append(tensor.detach())
        filled += tensor.numel()
    if pieces:
        yield pieces


class StateEntry(NamedTuple):
    """A description of one entry in a parameter's optimizer state.

    Args:
        type: The name of the value's type.
        shape: The tensor's shape, or () for a scalar.
        dtype: The name of the tensor's dtype, or None for a Python value.
        on_cpu: Whether the value is on the CPU. If not, it is on the parameter's device.
        value: The value of a scalar, otherwise None.
    """

    type: str
    shape: Shape
    dtype: str | None
    on_cpu: bool
    value: float | None

    @property
    def is_mergeable(self) -> bool:
        """Whether the entry is a tensor or a number, and so can be merged."""
        return bool(self.shape) or self.value is not None

    def same_kind(self, other: StateEntry) -> bool:
        """Return whether both entries have the same type, shape and dtype."""
        return (self.type, self.shape, self.dtype) == (other.type, other.shape, other.dtype)


class EntrySource(NamedTuple):
    """The lowest rank that has a state entry, and its description of that entry."""

    rank: int
    entry: StateEntry


class OptimizerSummary(NamedTuple):
    """A description of one rank's optimizer.

    Args:
        groups: The options of each parameter group.
        shapes: The shapes of all parameters, in group order.
        entries: The state entries of each parameter, by name.
    """

    groups: list[dict[str, Any]]
    shapes: list[Shape]
    entries: list[dict[str, StateEntry]]


def optimizer_parameters(optimizer: Optimizer, only: Container[Tensor] | None = None) -> list[nn.Parameter]:
    """Return an optimizer's parameters in group order, or those of them that are in `only`."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    return parameters if only is None else [parameter for parameter in parameters if parameter in only]


def gather_summaries(
    optimizer: Optimizer, group: dist.ProcessGroup, only: Container[Tensor] | None = None
) -> list[OptimizerSummary]:
    """Return the optimizer summaries of all ranks, in rank order. All ranks must call this."""
    parameters = optimizer_parameters(optimizer, only)
    states = [optimizer.state.get(parameter, {}) for parameter in parameters]
    mine = OptimizerSummary(
        [_options(each) for each in optimizer.param_groups],
        [tuple(parameter.shape) for parameter in parameters],
        [{str(name): _describe_entry(value) for name, value in state.items() if value is not None} for state in states],
    )
    return [_summary_from_json(*summary) for summary in all_gather_json(mine, group)]


def _summary_from_json(groups: list[Any], shapes: list[Any], states: list[Any]) -> OptimizerSummary:
    """Restore the tuples that JSON turned into lists."""
    return OptimizerSummary(
        [{name: _as_tuple(value) for name, value in options.items()} for options in groups],
        [tuple(shape) for shape in shapes],
        [{name: StateEntry(*map(_as_tuple, entry)) for name, entry in state.items()} for state in states],
    )


def _as_tuple(value: Any) -> Any:
    return tuple(value) if isinstance(value, list) else value


def merged_entries(summaries: Sequence[OptimizerSummary]) -> list[dict[str, EntrySource]]:
    """Return, for each parameter, the state entries that any rank has, sorted by name.

    Raises:
        StepError: If the optimizers hold different parameters or incompatible state.
    """
    for rank, theirs in enumerate(summaries):
        if theirs.shapes != summaries[0].shapes or len(theirs.groups) != len(summaries[0].groups):
            raise _parameter_mismatch_error(summaries, rank)
    return [
        _merge_rank_entries([theirs.entries[index] for theirs in summaries], index)
        for index in range(len(summaries[0].shapes))
    ]


def _merge_rank_entries(by_rank: Sequence[Mapping[str, StateEntry]], index: int) -> dict[str, EntrySource]:
    sources: dict[str, EntrySource] = {}
    for rank, entries in enumerate(by_rank):
        for name, entry in entries.items():
            source = sources.setdefault(name, EntrySource(rank, entry))
            if not entry.is_mergeable or not entry.same_kind(source.entry):
                raise _state_mismatch_error(name, index, source, EntrySource(rank, entry))
    return dict(sorted(sources.items()))


def _describe_entry(value: Any) -> StateEntry:
    name = type(value).__name__
    if isinstance(value, Tensor):
        number = float(value) if not value.dim() and not value.is_complex() else None
        return StateEntry(
            name, tuple(value.shape), str(value.dtype).removeprefix("torch."), value.device.type == "cpu", number
        )
    return StateEntry(name, (), None, True, value if isinstance(value, bool | int | float) else None)


def _options(group: Mapping[str, Any]) -> dict[str, Any]:
    """Return a group's options that are numbers, strings or tuples of them. Scalar tensors become floats."""
    options = {}
    for name, value in group.items():
        option = float(value) if isinstance(value, Tensor) and not value.dim() else value
        items = option if isinstance(option, tuple) else (option,)
        if name != "params" and all(isinstance(item, SCALAR_TYPES) for item in items):
            options[name] = option
    return options


def _parameter_mismatch_error(summaries: Sequence[OptimizerSummary], rank: int) -> StepError:
    first, theirs = (
        f"{len(each.shapes)} parameters in {len(each.groups)} groups" for each in (summaries[0], summaries[rank])
    )
    return StepError(
        f"The optimizers of rank 0 and rank {rank} hold different parameters.",
        field="optimizer.param_groups",
        found=f"{first} on rank 0, {theirs} on rank {rank}" + (", of other shapes" if first == theirs else ""),
        expected="the same groups of the same parameters on all ranks",
        next_step="Change the groups of an optimizer at the same step on every rank.",
    )


def _state_mismatch_error(name: str, index: int, *sources: EntrySource) -> StepError:
    kinds = {
        rank: entry.type if entry.dtype is None else f"{list(entry.shape)} {entry.dtype}" for rank, entry in sources
    }
    return StepError(
        "The optimizers' states cannot be merged.",
        field=f"optimizer.state[{index}].{name}",
        found=", ".join(f"{kind} on rank {rank}" for rank, kind in kinds.items()),
        expected="tensors of one shape and type, or numbers, on all ranks that keep any",
        next_step="Disable local steps for this optimizer with the codec 'auto+synchronous'.",
    )


def add_residuals(
    buckets: Iterable[ModelBucket], every: Every, owner: int, group: dist.ProcessGroup, device: torch.device
) -> None:
    """Apply the residuals to the global and local weights. All ranks must call this after `settle`.

    Args:
        owner: Index of the shard whose mean this rank re-encodes.
        device: The device for the group's collectives.
    """
    ranks = dist.get_world_size(group)
    rate = OuterSettings.from_every(every).first_step_rate
    for bucket in buckets:
        residuals = _residuals(bucket, ranks, owner)
        average([residuals], group, device)
        # This runs on the CPU, because a GPU may round differently.
        bucket.global_weights.copy_(bucket.global_weights.cpu().sub_(residuals, alpha=rate))
        bucket.forget_residuals()
        bucket.write_global()


def _residuals(bucket: ModelBucket, ranks: int, owner: int) -> torch.Tensor:
    """Return this rank's residuals for a bucket as one flat fp32 tensor."""
    state = on_host(residual_views(bucket.parts, owner), copy=False)
    residuals = torch.zeros_like(bucket.global_weights, device="cpu")
    for name, (_, view) in zip(bucket.slices, bucket.views(residuals), strict=True):
        flat = view.view(-1)
        flat.add_(state["own"][name])
        for start, values in state["answer"].get(name, ()):
            flat[start : start + values.numel()].add_(values, alpha=ranks)
    return residuals
