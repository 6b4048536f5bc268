"""Save and load error-feedback residuals, and redistribute them when the world size changes.

    own       name -> [elements] fp32: the compression error of this rank's gradients
    answer    name -> list of (start, [count] fp32): the error from re-encoding the shard of the mean that it owns
    moment    name -> [elements] fp32: the second moment (`bucket_parts.SecondMoment`), equal on all ranks

A parameter with a second moment stores its residuals normalized, which avoids rounding. All others use gradient units.
`own` enters the mean with the factor 1/N and `answer` with the factor 1. Redistribution preserves that weighted sum.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Any, NotRequired, TypedDict

import torch

from trainingkit.core.errors import CheckpointError
from trainingkit.sync.gradients.bucket_parts import BucketPart, Segment, normalization_unit

Pieces = list[tuple[int, torch.Tensor]]


class ResidualState(TypedDict):
    """Residuals by parameter name. `moment` is present only with normalization."""

    own: dict[str, torch.Tensor]
    answer: dict[str, Pieces]
    moment: NotRequired[dict[str, torch.Tensor]]


def extract_residuals(state_dict: Mapping[str, Any]) -> ResidualState:
    """Extract the residuals from a synchronizer's state dict. They are empty for plain DDP."""
    return _new_state(state_dict.get("own", {}), state_dict.get("answer", {}), state_dict.get("moment", {}))


def moments(state: ResidualState) -> dict[str, torch.Tensor]:
    """Return the second moments by name, or an empty dict."""
    return state.get("moment", {})


def residual_views(parts: Iterable[BucketPart], rank: int) -> ResidualState:
    """Return views of all residuals by name."""
    own: dict[str, torch.Tensor] = {}
    answer: dict[str, Pieces] = {}
    moment: dict[str, torch.Tensor] = {}
    for part in parts:
        part.finish_commit()
        for segment in part.segments:
            own[segment.name] = part.residuals.own[segment.part_slice]
            if part.moment is not None:
                moment[segment.name] = part.moment.square[segment.part_slice]
            piece = _answer_piece(part, segment, rank)
            if piece is not None:
                answer[segment.name] = [piece]
    return _new_state(own, answer, moment)


def on_host(state: Any, *, copy: bool) -> Any:
    """Return a nested state with its tensors in host memory. With `copy`, they share no memory with the original."""
    if isinstance(state, torch.Tensor):
        return state.to("cpu", copy=copy)
    if isinstance(state, dict):
        return {key: on_host(value, copy=copy) for key, value in state.items()}
    if type(state) in (list, tuple):
        return type(state)(on_host(value, copy=copy) for value in state)
    return state


def load_residuals(part: BucketPart, rank: int, state: ResidualState, *, fold_ranks: int = 0) -> int:
    """Copy a state's residuals and second moments into a part. Parameters missing from the state are unchanged.

    Args:
        fold_ranks: The number of ranks, if the owners may have changed. `answer` elements that this rank no longer owns
            are then added to its own residuals instead of being dropped.

    Returns:
        The number of `answer` elements that were dropped because this rank no longer owns them.
    """
    dropped, own_device = 0, part.residuals.own.device
    for index, segment in enumerate(part.segments):
        if segment.name in state["own"]:
            part.residuals.own[segment.part_slice] = state["own"][segment.name]
        if segment.name in moments(state):
            assert part.moment is not None, "residuals in a unit that this part does not have"
            part.moment.load(index, moments(state)[segment.name])
        target = _answer_piece(part, segment, rank)
        for start, values in state["answer"].get(segment.name, ()):
            if fold_ranks and (target is None or (target[0], len(target[1])) != (start, len(values))):
                part.residuals.own[segment.part_slice][start : start + len(values)] += fold_ranks * values.to(
                    own_device
                )
            else:
                dropped += values.numel() - (_copy_overlap(*target, start, values) if target is not None else 0)
    return dropped


def merge_residuals(base: ResidualState, overrides: ResidualState) -> ResidualState:
    """Combine two states. Entries of `overrides` take precedence."""
    own, answer = {**base["own"], **overrides["own"]}, {**base["answer"], **overrides["answer"]}
    return _new_state(own, answer, {**moments(base), **moments(overrides)})


def fold_owner_residuals(state: ResidualState, ranks: int) -> ResidualState:
    """Add the shard owner's residuals (`answer`) to this rank's (`own`), times `ranks` to offset the averaging."""
    own = dict(state["own"])
    for name in state["answer"].keys() & own.keys():
        own[name] = own[name].clone()
        for start, values in state["answer"][name]:
            own[name][start : start + values.numel()].add_(values, alpha=ranks)
    return _new_state(own, {}, moments(state))


def to_gradient_units(state: ResidualState, *, keep: Container[str] = ()) -> ResidualState:
    """Convert residuals to gradient units and drop their second moments, except for the names in `keep`."""
    units = {name: normalization_unit(square) for name, square in moments(state).items() if name not in keep}
    own = {name: values * units[name] if name in units else values for name, values in state["own"].items()}
    answer = {
        name: [(start, values * units[name][start : start + values.numel()]) for start, values in pieces]
        if name in units
        else pieces
        for name, pieces in state["answer"].items()
    }
    return _new_state(own, answer, {name: square for name, square in moments(state).items() if name in keep})


def check_residual_sizes(state: ResidualState, sizes: Mapping[str, int]) -> None:
    """Raise CheckpointError unless the state matches `sizes`, the element counts of the model's parameters."""
    for kind, values in (("own", state["own"]), ("moment", moments(state))):
        for name, tensor in values.items():
            _check_end(f"{kind}.{name}", tensor.numel(), sizes.get(name), whole=True)
    for name, pieces in state["answer"].items():
        end = max((start + values.numel() for start, values in pieces), default=0)
        _check_end(f"answer.{name}", end, sizes.get(name), whole=False)


def redistribute_residuals(states: Sequence[ResidualState], world_size: int) -> list[ResidualState]:
    """Convert the states of all old ranks, in rank order, into one state per new rank.

    Every new rank gets the mean of the old residuals, with the `answer` residuals folded in. The second moments come
    from the first old rank, and the residuals are normalized by them again.
    """
    square = moments(states[0])
    pending = sum_pending_error(states)
    mean = {
        n: (values / normalization_unit(square[n]) if n in square else values).float() for n, values in pending.items()
    }
    return [
        _new_state({n: t.clone() for n, t in mean.items()}, {}, {n: t.clone() for n, t in square.items()})
        for _ in range(world_size)
    ]


def mean_residuals(states: Sequence[ResidualState]) -> ResidualState:
    """Return one rank's result of `redistribute_residuals`, converting one parameter at a time."""
    own: dict[str, torch.Tensor] = {}
    for name in dict.fromkeys(name for state in states for name in state["own"]):
        own |= redistribute_residuals([residuals_of(state, name) for state in states], 1)[0]["own"]
    return _new_state(own, {}, moments(states[0]))


def residuals_of(state: Mapping[str, Any], name: str) -> ResidualState:
    """Select one parameter's residuals, so that converting them needs no model-sized temporaries."""
    return extract_residuals({kind: {name: values[name]} for kind, values in state.items() if name in values})


def without_residuals(sync_state: Any) -> Any:
    """Return a sync state with zero error-feedback residuals, for a rank that borrows it from another."""
    if not isinstance(sync_state, Mapping):
        return sync_state
    if "own" in sync_state and "answer" in sync_state:
        zeros = {name: torch.zeros((), dtype=t.dtype).expand(t.shape) for name, t in sync_state["own"].items()}
        return {**sync_state, "own": zeros, "answer": {}}
    return {key: without_residuals(item) for key, item in sync_state.items()}


def sum_pending_error(states: Sequence[ResidualState]) -> dict[str, torch.Tensor]:
    """Return the compression error that has not been sent yet, by name: the mean of `own` plus the sum of `answer`.

    The results are flat float64 tensors in gradient units. Normalized residuals are converted in fp32.
    """
    pending: dict[str, torch.Tensor] = {}
    states = [to_gradient_units(state) for state in states]
    for state in states:
        for name, residual in state["own"].items():
            pending.setdefault(name, torch.zeros(residual.numel(), dtype=torch.float64)).add_(residual)
    for total in pending.values():
        total.div_(len(states))
    for state in states:
        for name, pieces in state["answer"].items():
            for start, values in pieces:
                pending[name][start : start + values.numel()] += values
    return pending


def _new_state(
    own: dict[str, torch.Tensor], answer: dict[str, Pieces], moment: dict[str, torch.Tensor]
) -> ResidualState:
    return ResidualState(own=own, answer=answer, moment=moment) if moment else ResidualState(own=own, answer=answer)


def _check_end(field: str, end: int, size: int | None, *, whole: bool) -> None:
    """Raise CheckpointError if `end` exceeds the parameter's size, or differs from it when `whole` is set."""
    if size is not None and (end == size or (end < size and not whole)):
        return
    raise CheckpointError(
        f"A {'second moment' if field.startswith('moment.') else 'residual'} in the snapshot does not fit the model.",
        field=f"sync.{field}",
        found=f"{end} elements",
        expected=f"{size} elements" if size is not None else "no such parameter",
        next_step="Resume with the model that made the snapshot.",
    )


def _answer_piece(part: BucketPart, segment: Segment, rank: int) -> tuple[int, torch.Tensor] | None:
    """Return (offset in the parameter, shard owner's residual) for the elements of `segment` in this rank's shard."""
    residual = part.residuals.reply
    if residual is None:
        return None
    first = rank * part.layout.shard
    low = max(segment.in_part, first)
    high = min(segment.in_part + segment.elements, first + part.layout.shard)
    if low >= high:
        return None
    return low - segment.in_part, residual[low - first : high - first]


def _copy_overlap(target_start: int, target: torch.Tensor, start: int, values: torch.Tensor) -> int:
    """Copy the overlapping range from `values` into `target`, and return its length."""
    low = max(target_start, start)
    high = min(target_start + target.numel(), start + values.numel())
    if low < high:
        target[low - target_start : high - target_start] = values[low - start : high - start]
    return max(0, high - low)
