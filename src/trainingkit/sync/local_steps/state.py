"""Save, load and convert the state of local steps. Tensors are flat and keyed by parameter name.

    spec         the codec string
    replaced     in a converted state, the parameters that may differ between ranks; the next round aligns them
    unreported   the steps that a script has skipped on this rank, and that `steps` does not count yet
    fragments    per fragment: the keys of its slices, the weight and steps since its last round, the round in flight,
                 and the residual lost to decay
    correction   under `stream`, what this rank has measured for its learning rate (`lr_correction`)
    pull         what this rank has measured of a pull away from the others (`pull`)
    update       this rank's residuals `own` and `answer` (`sync.gradients.residuals`), in parameter units
    local        this rank's weights
    launched     this rank's weights when the round in flight started, in fp32
    agreed       equal on all ranks, in fp32: the global `parameters`, the outer `momentum`, and the `mean` in flight

Saving waits for a round in flight and stores its mean, which is applied at its scheduled step after a resume.

The state is converted for a different world size, and for a run that continues with gradient exchange. Every new rank
computes the same result from the states of all old ranks, and starts from the shared weights. Updates that had not
reached it become residuals, or are applied in one last outer step.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch

from trainingkit.core.errors import CheckpointError
from trainingkit.core.logging import LOG
from trainingkit.exchange.messages import mean_factors
from trainingkit.sync.contract import was_detached
from trainingkit.sync.every import Every, EverySpec, is_sparse_stream, parse_every
from trainingkit.sync.gradients.residuals import (
    Pieces,
    ResidualState,
    check_residual_sizes,
    extract_residuals,
    load_residuals,
    on_host,
    residual_views,
    sum_pending_error,
)
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.fragment import Fragment, named_parameters
from trainingkit.sync.local_steps.outer import OuterOptimizer, OuterSettings
from trainingkit.sync.local_steps.slices import (
    WeightSlice,
    join_slices,
    parse_key,
    select,
)
from trainingkit.sync.state import CORRECTION, GRADIENTS_KEY, PULL, SyncState

Tensors = dict[str, torch.Tensor]

SavedState = Mapping[str, Any]


def collect_state_views(fragments: Sequence[Fragment], spec: EverySpec, rank: int) -> dict[str, Any]:
    """Return views of the state, or copies for parameters that are cut. All sync rounds must have been awaited."""
    buckets = [bucket for fragment in fragments for bucket in fragment.buckets]
    in_flight = [bucket for fragment in fragments if fragment.in_flight for bucket in fragment.buckets]
    parameters = named_parameters(fragments)

    def zeros(name: str) -> torch.Tensor:
        return torch.zeros(parameters[name].numel(), dtype=torch.float32, device="cpu")

    residuals = residual_views((part for bucket in buckets for part in bucket.parts), rank)
    global_weights = join_slices(_by_key((bucket, bucket.global_weights) for bucket in buckets), zeros)
    launched = _by_key((bucket, bucket.launched) for bucket in in_flight)
    # Where only a slice is in flight, the rest of its parameter is stored as a round that changes nothing.
    return {
        "spec": str(spec),
        "fragments": [_fragment_counters(fragment) for fragment in fragments],
        "update": {"own": join_slices(residuals["own"], zeros), "answer": _join_answers(residuals["answer"])},
        "local": {name: parameter.detach().flatten() for name, parameter in parameters.items()},
        "launched": join_slices(launched, lambda name: global_weights[name].clone()),
        "agreed": {
            "parameters": global_weights,
            "momentum": _by_key((bucket, bucket.outer.momentum) for bucket in buckets),
            "mean": join_slices(_by_key((bucket, bucket.mean()) for bucket in in_flight), zeros),
        },
    }


def load_fragments(state: Mapping[str, Any], fragments: Sequence[Fragment], spec: EverySpec, rank: int) -> None:
    """Load a state. If its fragments, period or outer optimizer differ, pending sync rounds are applied immediately."""
    same = fragments[0].all_agree(_has_same_schedule(state, fragments, spec.every))
    saved_settings = OuterSettings.from_every(parse_every(state["spec"]).every)
    if not same or saved_settings != OuterSettings.from_every(spec.every):
        if any(each["flying"] for each in state["fragments"]):
            LOG.info("the snapshot used different settings (%s), so its pending rounds are applied now", state["spec"])
        state = apply_pending_rounds(state)
    counters = state["fragments"] if same else [_merge_counters(state)] * len(fragments)
    for fragment, counts in zip(fragments, counters, strict=True):
        fragment.restore(**{key: counts[key] for key in ("tokens", "since", "flying", "weight")})
    _restore_decay_totals(fragments, [each.get("decayed", []) for each in state["fragments"]])
    for fragment in fragments:
        for bucket in fragment.buckets:
            _load_bucket_state(bucket, state)
    if not merges_residuals(state) and not is_sparse_stream(spec.every, spec.codec):
        state = {**state, "update": {"own": {}, "answer": {}}}  # A dense round would send them at once.
    dropped = _fill_residuals(fragments, state, rank)
    if dropped:
        LOG.warning("%d residuals were dropped: another rank sums these values since the buckets changed", dropped)


def apply_pending_rounds(state: Mapping[str, Any]) -> dict[str, Any]:
    """Return the state with its pending sync rounds applied, using the outer optimizer settings saved in it."""
    every = parse_every(state["spec"]).every
    agreed = {key: dict(tensors) for key, tensors in state["agreed"].items()}
    local = dict(state["local"])
    for name, mean in agreed["mean"].items():
        parameter = agreed["parameters"][name].clone()
        outer = OuterOptimizer.from_stored(every, agreed["momentum"].get(name))
        outer.step(parameter, mean.clone())
        local[name] = (local[name].float() + (parameter - state["launched"][name])).to(local[name].dtype)
        agreed["parameters"][name] = parameter
        if outer.momentum is not None:
            agreed["momentum"][name] = outer.momentum
    counts = [{**each, "flying": False} for each in state["fragments"]]
    return {**state, "fragments": counts, "local": local, "launched": {}, "agreed": {**agreed, "mean": {}}}


def check_model(state: Mapping[str, Any], fragments: Sequence[Fragment]) -> None:
    """Raise CheckpointError unless the state matches the names and sizes of these parameters."""
    sizes = {name: parameter.numel() for name, parameter in named_parameters(fragments).items()}
    saved = {name: tensor.numel() for name, tensor in state["agreed"]["parameters"].items()}
    mismatched = sorted(name for name in sizes | saved if sizes.get(name) != saved.get(name))
    if mismatched:
        raise CheckpointError(
            "The snapshot's shared weights do not match this model.",
            field=f"sync.agreed.{mismatched[0]}",
            found=f"{saved[mismatched[0]]} elements" if mismatched[0] in saved else "no such parameter",
            expected=f"{sizes[mismatched[0]]} elements" if mismatched[0] in sizes else "no such parameter",
            next_step="Resume with the model that made the snapshot.",
        )
    check_residual_sizes(extract_residuals(state["update"]), sizes)


def merges_residuals(state: SavedState) -> bool:
    """Return whether a merge of the replicas includes their residuals. See `is_sparse_stream` for the exception."""
    spec = parse_every(state["spec"])
    return is_settled(state) or not is_sparse_stream(spec.every, spec.codec)


def _mean_residuals(states: Sequence[SavedState]) -> Tensors:
    return sum_pending_error([extract_residuals(state["update"]) for state in states])


def outstanding_updates(states: Sequence[SavedState]) -> Tensors:
    """Return the mean update that has not reached the shared weights yet, as flat float64 tensors by name.

    It sums the residuals that count, the rounds in flight, and each rank's weighted steps since its last round.

    Args:
        states: The states of all ranks, in rank order.
    """
    total = _mean_residuals(states) if merges_residuals(states[0]) else {}
    for name, parameter in states[0]["agreed"]["parameters"].items():
        total.setdefault(name, torch.zeros(parameter.numel(), dtype=torch.float64))
    for name, mean in states[0]["agreed"]["mean"].items():
        total[name] += mean
    # Kept progress counts with the weight of the round that has left it, as in `Fragment.count_kept_progress`.
    counters = ("tokens", "weight") if parse_every(states[0]["spec"]).every.kept_fraction else ("tokens",)
    for number, fragment in enumerate(states[0]["fragments"]):
        factors = mean_factors([sum(state["fragments"][number][key] for key in counters) for state in states])
        for name, span in map(parse_key, fragment["names"]):
            for state, factor in zip(states, factors, strict=True):
                total[name][span] += _since_last_round(state, name)[span].double() * (factor / len(states))
    return total


def redistribute(states: Sequence[SavedState], *, alone: bool) -> dict[str, Any]:
    """Return the state that every rank loads after a change of the world size.

    Rounds in flight are applied, and the remaining updates become residuals. A single rank (`alone`) sends no messages,
    so they are applied to its local weights instead. After sparse streaming, every rank gets the mean of the weights
    and the mean of the residuals.
    """
    others = {GRADIENTS_KEY: gradient_state(states, None)} if GRADIENTS_KEY in states[0] and not alone else {}
    states = [apply_pending_rounds(state) for state in states]
    parameters = states[0]["agreed"]["parameters"]
    local = states[0]["local"]
    mean = {name: values.float() for name, values in outstanding_updates(states).items()}
    is_sparse = not merges_residuals(states[0])
    weights = {name: values - mean[name] for name, values in parameters.items()} if alone or is_sparse else parameters
    residuals = mean
    if is_sparse:
        residuals = {name: values.float() for name, values in _mean_residuals(states).items()}
    fragments = []
    for by_rank in zip(*(state["fragments"] for state in states), strict=True):
        by_bucket = zip(*(counts.get("decayed", ()) for counts in by_rank), strict=True)
        fragments.append({**by_rank[0], "tokens": 0.0, "decayed": [statistics.fmean(each) for each in by_bucket]})
    return {
        **{name: value for name, value in states[0].items() if name not in (GRADIENTS_KEY, CORRECTION, PULL)},
        **others,
        "fragments": fragments,
        "update": {"own": {} if alone else residuals, "answer": {}},
        "local": {name: values.to(local[name].dtype) for name, values in weights.items()},
    }


def gradient_state(states: Sequence[SavedState], rank: int | None) -> dict[str, Any]:
    """Return the gradient synchronizer's state that was saved alongside local steps, or an empty dict.

    Args:
        states: The states of all old ranks, in rank order.
        rank: The rank whose state to return, or None to average the residuals for a different world size.
    """
    saved = [state.get(GRADIENTS_KEY, {}) for state in states]
    return SyncState.resize(saved) if rank is None else dict(saved[rank])


def is_settled(state: SavedState) -> bool:
    """Return whether the shared weights include every step, so that only residuals are outstanding."""
    return not any(fragment["since"] or fragment["flying"] for fragment in state["fragments"])


def final_model(states: Sequence[SavedState]) -> Tensors:
    """Apply all outstanding updates in one last outer step, and return flat fp32 weights by name.

    The outer momentum is ignored after `detach`, because training has moved on without it.
    """
    states = [apply_pending_rounds(state) for state in states]
    every = parse_every(states[0]["spec"]).every
    agreed = states[0]["agreed"]
    model: Tensors = {}
    for name, mean in outstanding_updates(states).items():
        model[name] = agreed["parameters"][name].clone()
        momentum = agreed["momentum"].get(name) if not was_detached(states[0]) else None
        OuterOptimizer.from_stored(every, momentum).step(model[name], mean.float())
    return model


def _restore_decay_totals(fragments: Sequence[Fragment], decayed: Sequence[Sequence[float]]) -> None:
    """Restore the decay totals per bucket. If the buckets have changed, assign their sum to the first one."""
    same_buckets = [len(fragment.buckets) for fragment in fragments] == [len(each) for each in decayed]
    total = sum(sum(each) for each in decayed)
    for number, fragment in enumerate(fragments):
        for index, bucket in enumerate(fragment.buckets):
            bucket.decayed = decayed[number][index] if same_buckets else total if (number, index) == (0, 0) else 0.0


def _fragment_counters(fragment: Fragment) -> dict[str, Any]:
    return {
        "names": list(fragment.names),
        "tokens": fragment.tokens,
        "since": fragment.since,
        "flying": fragment.in_flight,
        "weight": fragment.weight,
        "decayed": [bucket.decayed for bucket in fragment.buckets],
    }


def _merge_counters(state: Mapping[str, Any]) -> dict[str, Any]:
    """Merge the saved counters of all layer groups (fragments), taking the largest token and step counts."""
    counts = state["fragments"]
    tokens = max(each["tokens"] for each in counts)
    since = max(each["since"] for each in counts)
    return {"tokens": tokens, "since": since, "flying": False, "weight": 0.0}


def _has_same_schedule(state: Mapping[str, Any], fragments: Sequence[Fragment], every: Every) -> bool:
    saved = parse_every(state["spec"]).every
    names = [each["names"] for each in state["fragments"]]
    return (saved.steps, saved.lag) == (every.steps, every.lag) and names == [list(f.names) for f in fragments]


def _load_bucket_state(bucket: ModelBucket, state: Mapping[str, Any]) -> None:
    agreed = state["agreed"]
    for flat, tensors in (
        (bucket.global_weights, agreed["parameters"]),
        (bucket.outer.momentum, agreed["momentum"]),
        (bucket.delta, agreed["mean"]),
        (bucket.launched, state["launched"]),
    ):
        for key, view in _by_key([(bucket, flat)]).items():
            if bucket.slices[key].name in tensors:
                view.copy_(select(tensors, key))
            else:
                view.zero_()
    for key, piece in bucket.slices.items():
        piece.values.copy_(select(state["local"], key).view(piece.values.shape))


def _fill_residuals(fragments: Sequence[Fragment], state: Mapping[str, Any], rank: int) -> int:
    """Load residuals, zeroing missing ones. Returns the number of elements that this rank no longer owns."""
    dropped = 0
    for bucket in (bucket for fragment in fragments for bucket in fragment.buckets):
        saved = state["update"]
        own = {key: select(saved["own"], key) for key, piece in bucket.slices.items() if piece.name in saved["own"]}
        answer = {key: _select_answers(saved["answer"], piece) for key, piece in bucket.slices.items()}
        residuals = on_host(ResidualState(own=own, answer=answer), copy=True)  # they may be views of this bucket
        bucket.forget_residuals()
        dropped += sum(load_residuals(part, rank, residuals, fold_ranks=bucket.fold_ranks) for part in bucket.parts)
    return dropped


def _join_answers(by_key: Mapping[str, Pieces]) -> dict[str, Pieces]:
    """Return a shard owner's residuals by parameter name, with offsets in the whole parameter."""
    by_name: dict[str, Pieces] = {}
    for key, pieces in by_key.items():
        name, span = parse_key(key)
        by_name.setdefault(name, []).extend((span.start + start, values) for start, values in pieces)
    return by_name


def _select_answers(by_name: Mapping[str, Pieces], piece: WeightSlice) -> Pieces:
    """Return a shard owner's residuals that lie within a slice, with offsets in that slice."""
    first, stop, _ = piece.span.indices(piece.parameter.numel())
    selected: Pieces = []
    for start, values in by_name.get(piece.name, ()):
        low = max(first, start)
        high = min(stop, start + values.numel())
        if low < high:
            selected.append((low - first, values[low - start : high - start]))
    return selected


def _by_key(pairs: Iterable[tuple[ModelBucket, torch.Tensor | None]]) -> Tensors:
    """Return each slice's part of its bucket's flat tensor, skipping tensors that are None."""
    return {name: flat[span] for bucket, flat in pairs if flat is not None for name, span in bucket.spans.items()}


def _since_last_round(state: SavedState, name: str) -> torch.Tensor:
    """Return a rank's weights at its last sync round minus its current weights, as a flat fp32 tensor."""
    local = state["local"][name]
    begin = state["launched"].get(name, state["agreed"]["parameters"][name])
    return begin.to(local.dtype).float() - local.float()
