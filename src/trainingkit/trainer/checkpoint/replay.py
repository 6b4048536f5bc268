"""Replay the journal on top of a snapshot, without forward or backward passes.

Each step's messages are decoded into gradients, clipped with the recorded norm and applied by the optimizer.
Parameters, buffers, optimizer, LR schedule, data position and RNG state end up bitwise equal to those after the last
complete step. Error-feedback residuals remain those of the snapshot, and the user is told so.

With local steps, the sync rounds are applied to the shared weights instead. Ranks resume from them with the snapshot's
optimizer state, and repeat the steps after the last round.

With model parallelism, each rank replays the messages of its shard. The ranks of a replica do so in lockstep, because
the gradient norm, tied weights and some optimizers need collectives.
"""

from __future__ import annotations

import json
import time
import warnings
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.core.errors import CheckpointError
from trainingkit.core.units import format_plural
from trainingkit.parallel.mesh_replica import MeshReplica
from trainingkit.recovery.all_ranks import on_all_ranks, run_together
from trainingkit.recovery.journal import Base, Coverage, Entry, Scan, Step, cover, row_name, until
from trainingkit.recovery.journal.survey import JournalScan, journal_base
from trainingkit.recovery.locate import LocatedSnapshot
from trainingkit.recovery.training_state import unwrap_model
from trainingkit.sync.auto.levels import Level
from trainingkit.sync.contract import Sync
from trainingkit.sync.gradients.residuals import extract_residuals, residuals_of, to_gradient_units
from trainingkit.sync.parameters import parameter_names
from trainingkit.sync.protocols import BucketMessages, FragmentMessages, LoopHooks
from trainingkit.sync.replay import GradientDecoder
from trainingkit.trainer.checkpoint.journal import (
    BATCH_KEY,
    LAYOUT_KEY,
    NoGradients,
    describe_layout,
    gradient_messages,
    shard_peers,
    unsupported_feature,
)
from trainingkit.trainer.checkpoint.optimizer_settings import OPTIMIZER, PARAMETERS, probe, set_hyperparameters
from trainingkit.trainer.checkpoint.rank_state import read_second_moments
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.buffers import ModelBuffers
from trainingkit.trainer.state.lr_schedule import PlateauSchedule, RecipeSchedule
from trainingkit.trainer.state.rng import random_state, set_random_state
from trainingkit.trainer.state.train_state import TrainState
from trainingkit.trainer.state.update import apply_update, repeat_clipping

NORM_TOLERANCE = 1e-4
"""Relative tolerance of the gradient norm, whose summation order depends on the number of threads."""

RATES_KEY = "rates"
"""The key of `unscheduled_rates` in the loop state of a journal record."""

_REPLAYING = "replaying the journal"

Decode = Callable[[list[BucketMessages]], dict[str, torch.Tensor]]


@dataclass(frozen=True)
class ReplayTarget:
    """The objects that a replay updates."""

    sync: Sync
    state: TrainState
    buffers: ModelBuffers


@dataclass(frozen=True)
class ReplayResult:
    """The result of a replay.

    Args:
        step: The last replayed step.
        attempt: The attempt that originally ran that step.
        state: This rank's loop state after that step.
        seconds: The duration of the replay, including reading.
        text: A summary for the user.
        batch: The samples of each replayed step, if the run may continue with another number.
    """

    step: int
    attempt: int
    state: dict[str, Any]
    steps: int
    seconds: float
    text: str
    batch: int | None = None


def replay(
    session: Session,
    target: ReplayTarget,
    step: int,
    state: Mapping[str, Any],
    notify: Callable[[str, str], None],
    *,
    without_sync_state: LocatedSnapshot | None = None,
) -> ReplayResult | None:
    """Apply the journal's steps to the snapshot that has just been restored. All ranks must call this.

    Args:
        step: The snapshot's step.
        state: This rank's loop state in the snapshot.
        notify: Called with (event, text) for notices to the user.
        without_sync_state: The snapshot, if a change of the mesh or a lost disk has kept the synchronizer from loading
            its state. The messages are then decoded without the synchronizer, by any number of replicas.

    Returns:
        The result, or None if there is nothing to replay.

    Raises:
        CheckpointError: If the decoded gradients differ from those that were originally applied.
    """
    began = time.perf_counter()
    base = journal_base(step, state, session.world_size)
    if base is None:
        return None
    if without_sync_state is not None:
        base = replace(base, world_size=without_sync_state.world_size)
    journal = JournalScan(session.run.journal, session.disks, session.snapshot_group, base)
    covered = _find_coverage(journal, base, notify)
    if not covered.steps:
        return None
    check = partial(_why_incompatible, session, target, covered, uses_sync=without_sync_state is None)
    reasons = on_all_ranks(session.snapshot_group, check, doing=_REPLAYING)
    why = next((each for each in reasons if each is not None), None)
    if why is not None:
        notify("journal", f"{len(covered.steps)} steps of the journal were not replayed: {why}.")
        return None
    covered = journal.fetch(covered)
    residual = _sum_of_residuals(session, target.sync) if without_sync_state is None else None
    shard_steps = [each.shard_of(session.rank) for each in covered.steps]
    peers = shard_peers(session)
    old_peers = range(peers.start, base.world_size, peers.step)
    decode = _make_decoder(target, shard_steps[0], old_peers, without_sync_state)
    batch = shard_steps[0].shared.get(BATCH_KEY) if without_sync_state is not None else None
    if batch is not None and isinstance(target.state.rate, RecipeSchedule):
        target.state.rate.set_batch(batch)
    if session.mesh is not None and decode is not None:
        replayed, why = _replay_in_lockstep(session, target, shard_steps, len(old_peers), decode)
    else:
        replayed, why = _replay_steps(session, target, shard_steps)
    if batch is not None:
        target.state.resize(session.data_ranks)
    if why is not None:
        notify("journal", f"The replay ends at step {step + replayed}: {why}.")
    covered = until(covered, step + replayed)
    if not covered.steps:
        return None
    covered = replace(covered, steps=tuple(shard_steps[: len(covered.steps)]))
    common = find_common_state(session, covered, state)
    if without_sync_state is None:
        _catch_up(session, target, covered.steps[-1])
    final_state = _restore_final_state(session, target, covered, state, common)
    _restore_rates(target.state, final_state.get(RATES_KEY))
    seconds = time.perf_counter() - began
    count = len(covered.steps)
    text = _describe_replay(step, count, seconds, residual, has_rounds=target.sync.round_messages is not None)
    last = covered.steps[-1]
    text += _describe_lost_records(covered, step, common)
    return ReplayResult(last.step, last.attempt, final_state, count, seconds, text, batch)


def _find_coverage(journal: JournalScan, base: Base, notify: Callable[[str, str], None]) -> Coverage:
    """Return the complete steps after the snapshot, and tell the user about damage and about steps that are missing."""
    scans = journal.scans
    for segment in scans:
        if segment.problem is not None and not segment.cut:
            notify(
                "damaged",
                f"The journal of rank {segment.slot.rank}, {segment.slot.path.name}, is damaged {segment.problem}",
            )
    covered = cover(base, scans)
    _report_other_attempts(scans, base, notify)
    if not journal.has_segments:
        notify("journal", f"The journal has no steps after this snapshot: training continues after step {base.step}.")
    if covered.why is not None:
        notify("journal", f"The journal ends at step {covered.end or base.step}: {covered.why}.")
    return covered


def _make_decoder(
    target: ReplayTarget, first: Step, old_peers: range, snapshot: LocatedSnapshot | None
) -> Decode | None:
    """Return the decoder of this rank's gradient messages, or None for sync rounds. All ranks must call this.

    Args:
        old_peers: The ranks that exchanged the messages.
        snapshot: If given, the decoder continues from its second moments instead of using the synchronizer.
    """
    if snapshot is None:
        messages = None if target.sync.round_messages else gradient_messages(target.sync, target.state)
        return None if messages is None else messages.replay_gradients
    moments = read_second_moments(snapshot, old_peers)
    if not first.shared["wire"]:
        return NoGradients().replay_gradients
    return GradientDecoder(target.state.local_model, first.shared["wire"], len(old_peers), moments)


def _replay_in_lockstep(
    session: Session, target: ReplayTarget, steps: Sequence[Step], replicas: int, decode: Decode
) -> tuple[int, str | None]:
    """Like `_replay_steps`, for the gradients of shards. No rank enters a collective that another has given up on."""
    group = session.snapshot_group
    replica_ranks = shard_peers(session).step
    for index, step in enumerate(steps):
        reasons = on_all_ranks(group, partial(state_mismatch, target, step, session.rank), doing=_REPLAYING)
        if why := next(filter(None, reasons), None):
            if any(bool(each) != bool(reasons[rank % replica_ranks]) for rank, each in enumerate(reasons)):
                raise _diverged_error(why, step.step - 1)
            return index, why
        run_together(group, partial(_decode_gradients, target.state, step, replicas, decode), doing=_REPLAYING)
        run_together(group, partial(_prepare_update, target.state, step), doing=_REPLAYING)
        _finish_update(target.state, step)
    return len(steps), None


def _replay_steps(session: Session, target: ReplayTarget, steps: Sequence[Step]) -> tuple[int, str | None]:
    """Replay steps until a state checksum differs. Return their number, and the reason for stopping early.

    Raises:
        CheckpointError: If a step cannot be applied, or the ranks stop at different steps.
    """
    replay_step = replay_rounds if target.sync.round_messages is not None else replay_gradients

    def replay_own() -> tuple[int, str | None]:
        for index, each in enumerate(steps):
            why = state_mismatch(target, each, session.rank)
            if why is not None:
                return index, why
            replay_step(target, each, session)
        return len(steps), None

    ends = on_all_ranks(session.snapshot_group, replay_own, doing=_REPLAYING)
    replayed, why = min(ends, key=lambda end: end[0])
    if any(end != replayed for end, _ in ends):
        raise _diverged_error(why, steps[0].step + replayed - 1)
    return replayed, why


def _diverged_error(why: str | None, last: int) -> CheckpointError:
    return CheckpointError(
        "The ranks could not replay the journal to the same step.",
        field="journal",
        found=f"{why} on one of them, and not on all",
        expected="the same state on every rank",
        next_step=f"Continue before that step: trainingkit recover RUN --to-step {last}",
    )


def replay_gradients(target: ReplayTarget, step: Step, session: Session) -> None:
    """Decode one recorded step's gradients with the current synchronizer, and apply them. See `apply_recorded`."""
    messages = target.sync.gradient_messages
    assert messages is not None
    apply_recorded(target.state, step, session.world_size, messages.replay_gradients)


def apply_recorded(state: TrainState, step: Step, ranks: int, decode: Decode) -> None:
    """Decode and clip one step's gradients, then step the optimizer and the LR schedule.

    Raises:
        CheckpointError: If the gradients or the optimizer's settings differ from the recorded ones.
    """
    _decode_gradients(state, step, ranks, decode)
    _prepare_update(state, step)
    _finish_update(state, step)


def _decode_gradients(state: TrainState, step: Step, ranks: int, decode: Decode) -> None:
    if step.numbers["committed"]:
        _set_gradients(state.local_model, step, decode(_recorded_messages(step, ranks)))


def _prepare_update(state: TrainState, step: Step) -> None:
    """Clip the decoded gradients, and give the optimizer its recorded settings."""
    if not step.numbers["committed"]:
        return
    if state.parallel is not None:
        MeshReplica(state.parallel).equalize_gradients()
    _verify_norm_and_clip(state, step)
    for group, lr in zip(state.optimizer.param_groups, step.numbers["lrs"], strict=True):
        set_learning_rate(group, float.fromhex(lr))
    other = set_hyperparameters(state.optimizer, list(step.shared["groups"].values()))
    if other is not None:
        raise _changed_setting_error(step.step, other)


def _finish_update(state: TrainState, step: Step) -> None:
    if step.numbers["committed"]:
        apply_update(state.optimizer, state.bf16_updates, state.rate)
    state.optimizer.zero_grad(set_to_none=True)


def state_mismatch(target: ReplayTarget, step: Step, rank: int) -> str | None:
    """Describe how the current state differs from the one recorded before `step`, or return None if it matches.

    Args:
        rank: This rank. If its record is lost, only the parameters are compared, using another rank's record.
    """
    own = step.entries.get(rank)
    entry = own or next(iter(step.entries.values()))
    recorded = entry.head.get("probe") or {}
    current = probe(target.state.optimizer) if recorded else {}
    for part in (PARAMETERS, OPTIMIZER) if own is not None else (PARAMETERS,):
        if recorded.get(part) != current.get(part):
            return (
                f"before step {step.step} the loop itself changed {part}, which the journal does not keep (checksum of "
                f"a sample: found {current[part]:08x}, expected {recorded[part]:08x})"
            )
    return None


def _changed_setting_error(step: int, name: str) -> CheckpointError:
    return CheckpointError(
        f"Step {step} used a different optimizer setting, which the journal cannot restore.",
        field=name,
        found="another value",
        expected="the value of that step",
        next_step="Set it before the loop begins, or continue before that step: "
        f"trainingkit recover RUN --to-step {step - 1}",
    )


def _set_gradients(model: nn.Module, step: Step, gradients: dict[str, torch.Tensor]) -> None:
    absent = set(step.shared["absent"])
    for parameter, name in parameter_names(unwrap_model(model)).items():
        if name in gradients and name not in absent:
            gradient = torch.empty_like(parameter)
            gradient.detach().as_strided((gradient.numel(),), (1,)).copy_(gradients.pop(name))
            parameter.grad = gradient.detach()
        elif parameter.requires_grad and not parameter.numel() and name not in absent:
            parameter.grad = torch.empty_like(parameter)  # The optimizer also counts the steps of an empty shard.


def _recorded_messages(step: Step, ranks: int) -> list[BucketMessages]:
    buckets: list[BucketMessages] = []
    for index, (names, encoding) in enumerate(zip(step.shared["buckets"], step.shared["ways"], strict=True)):
        codec, level, normalise, _ = encoding  # gradients are wanted without the loss scale
        buckets.append(
            BucketMessages(tuple(names), Level(level, normalise), codec, 1.0, _message_rows(step, index, ranks))
        )
    return buckets


def _verify_norm_and_clip(state: TrainState, step: Step) -> None:
    model = state.local_model
    if state.parallel is None:
        norm = torch.nn.utils.get_total_norm([p.grad for p in model.parameters() if p.grad is not None])
    else:
        norm = state.parallel.norm()
    recorded = float.fromhex(step.numbers["norm"])
    if not abs(float(norm) - recorded) <= NORM_TOLERANCE * recorded:
        raise CheckpointError(
            f"The journal's gradient of step {step.step} is not the one that was applied.",
            field="journal",
            found=f"a norm of {float(norm):.6g}",
            expected=f"{recorded:.6g}",
            next_step=f"Resume with the recipe that wrote it, or roll back: trainingkit recover RUN --to-step "
            f"{step.step - 1}",
        )
    factors = step.numbers.get("factors")
    repeat_clipping(
        unwrap_model(model),
        norm.new_tensor(recorded),
        limit=step.shared["clip_norm"],
        factors=None if factors is None else {name: float.fromhex(factor) for name, factor in factors.items()},
        scale=next((scale for *_, scale in step.shared["ways"]), 1.0),
    )


def set_learning_rate(group: dict[str, Any], lr: float) -> None:
    """Set the learning rate of a parameter group. A tensor is filled in place."""
    if isinstance(group["lr"], torch.Tensor):
        group["lr"].fill_(lr)
    else:
        group["lr"] = lr


def unscheduled_rates(state: TrainState) -> dict[str, Any] | None:
    """Return the learning rates if the script or a plateau scheduler sets them, since replay cannot recompute those."""
    if state.rate is not None and not isinstance(state.rate, PlateauSchedule):
        return None
    lrs = [float(group["lr"]).hex() for group in state.optimizer.param_groups]
    return {"lrs": lrs, "plateau": state.rate and state.rate.state_dict()}


def _restore_rates(state: TrainState, saved: Mapping[str, Any] | None) -> None:
    if saved is None or unscheduled_rates(state) is None:
        return
    if state.rate is not None and saved["plateau"] is not None:
        state.rate.load_state_dict(saved["plateau"])
    for group, lr in zip(state.optimizer.param_groups, saved["lrs"], strict=False):
        set_learning_rate(group, float.fromhex(lr))


def replay_rounds(target: ReplayTarget, step: Step, session: Session) -> None:
    """Apply a step's sync rounds to the shared weights and step the LR schedule. The local optimizer is unchanged.

    Raises:
        CheckpointError: If the result differs from the recorded shared weights.
    """
    messages = target.sync.round_messages
    assert messages is not None
    fragments = step.shared["buckets"]
    start = 0
    while start < len(fragments):
        count = len(messages.fragments[fragments[start]].buckets)
        rows = tuple(_message_rows(step, index, len(shard_peers(session))) for index in range(start, start + count))
        messages.replay_round(FragmentMessages(fragments[start], rows))
        start += count
    if target.state.rate is not None:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", message=r"Detected call of `lr_scheduler\.step\(\)` before")
            target.state.rate.step()
    checksum = messages.global_crc32()
    if step.ends and checksum != step.numbers["agreed"]:
        raise CheckpointError(
            f"Replaying step {step.step} does not reproduce the recorded shared weights.",
            field="journal",
            found=f"{checksum:08x}, the checksum of a sample",
            expected=f"{step.numbers['agreed']:08x}",
            next_step="Resume with the recipe that wrote it, or roll back to an earlier step: "
            "trainingkit recover RUN --inspect",
        )


def _message_rows(step: Step, index: int, ranks: int) -> torch.Tensor:
    """Return the recorded messages of bucket `index` as bytes, with one row per rank or owner."""
    messages = [message for row in range(ranks) if (message := step.blob(row_name(index, row)))]
    return torch.frombuffer(bytearray(b"".join(messages)), dtype=torch.uint8).view(len(messages), -1)


def _report_other_attempts(scans: list[Scan], base: Base, notify: Callable[[str, str], None]) -> None:
    """Report steps that cannot be decoded because a different number of ranks recorded them."""
    others = [
        (segment.entries[-1].step, segment.origin.world_size)
        for segment in scans
        if segment.origin is not None and segment.entries and segment.origin.run == base.run
    ]
    last, ranks = max((each for each in others if each[1] != base.world_size), default=(base.step, 0))
    if last > base.step:
        count = last - base.step
        steps = f"{count} step{'s' if count > 1 else ''} after {base.step}"
        text = f"The journal was written by {ranks} ranks, and {base.world_size} continue: {steps} were not replayed."
        notify("journal", f"{text} To keep them, resume with {ranks} workers first.")


def _why_incompatible(session: Session, target: ReplayTarget, coverage: Coverage, *, uses_sync: bool) -> str | None:
    """Return why the recorded steps do not fit the current configuration, or None if they do.

    Args:
        uses_sync: Whether the synchronizer has the snapshot's state, and is to decode the messages.
    """
    layout = describe_layout(target.state)
    if any(step.shared.get(LAYOUT_KEY) != layout for step in coverage.steps):
        return "the model is now split differently than when it was written"
    steps = [step.shard_of(session.rank) for step in coverage.steps]
    rounds = target.sync.round_messages
    if uses_sync:
        messages = rounds or gradient_messages(target.sync, target.state)
        if messages is None:
            return f"it does not cover {unsupported_feature(target.sync, target.state)}"
        wire_format = messages.wire_format
    elif target.sync.local_steps or "ends" in steps[0].numbers:
        return "with local steps, that needs as many replicas as wrote it, and all their snapshot files"
    else:
        wire_format = steps[0].shared["wire"]
    if any(step.shared["wire"] != wire_format for step in steps):
        what = "model changes" if rounds is not None else "gradients"
        return f"{what} are now compressed or exchanged differently than when it was written"
    return None if rounds is not None else _why_other_optimizer(target.state.optimizer, steps)


def _why_other_optimizer(optimizer: torch.optim.Optimizer, steps: Sequence[Step]) -> str | None:
    groups = len(optimizer.param_groups)
    if any("groups" not in step.shared for step in steps):
        return "it lacks the optimizer's hyperparameters"
    if any(len(step.numbers["lrs"]) != groups for step in steps):
        return f"it was not written for an optimizer with {groups} group{'s' if groups > 1 else ''}"
    return None


def _catch_up(session: Session, target: ReplayTarget, last: Step) -> None:
    """Restore the synchronizer's progress after the last replayed step. All ranks must call this."""
    messages = target.sync.round_messages or gradient_messages(target.sync, target.state)
    assert messages is not None
    run_together(session.snapshot_group, partial(messages.catch_up, last.shared["sync"]), doing=_REPLAYING)


def _restore_final_state(
    session: Session, target: ReplayTarget, covered: Coverage, state: Mapping[str, Any], common: CommonState
) -> dict[str, Any]:
    """Restore the buffers and RNG states of the last replayed step. All ranks must call this.

    Returns:
        This rank's loop state after that step.
    """
    restore = partial(_restore_local_state, session, target, covered, state, common)
    final_state, changed_rng_states = run_together(session.snapshot_group, restore, doing=_REPLAYING)
    target.sync.begin()
    set_random_state({**random_state(), **changed_rng_states})
    return final_state


def _restore_local_state(
    session: Session, target: ReplayTarget, covered: Coverage, state: Mapping[str, Any], common: CommonState
) -> tuple[dict[str, Any], dict[str, Any]]:
    """Restore the buffers. This uses no collectives, because it may fail on a single rank.

    Returns:
        This rank's loop state, and the RNG states that have changed.
    """
    last = covered.steps[-1]
    peers = shard_peers(session)
    has_first = peers[0] in last.entries and peers[0] in session.disks.local_ranks
    aligned = peers[:1] if has_first else covered.ranks
    for name, data in _latest_blobs(covered, "buffer/", aligned).items():
        buffer = target.buffers.persistent()[name]
        if not data:
            continue
        values = torch.frombuffer(bytearray(data), dtype=torch.uint8).view(buffer.dtype)
        with torch.no_grad():
            buffer.copy_(values.view(buffer.shape))
    if session.rank not in last.own:
        return (reconstruct_state(state, next(iter(last.own.values()))["extra"], common), {})
    # Tensor-parallel ranks must draw the same numbers, so a replica takes all its RNG states from one source.
    is_complete = all(rank // peers.step != session.rank // peers.step for rank in covered.lost)
    rng_states = _latest_blobs(covered, "random/", (session.rank,) if is_complete else ())
    return ({**state, **last.own[session.rank]["extra"]}, {n: json.loads(data) for n, data in rng_states.items()})


def _latest_blobs(coverage: Coverage, prefix: str, ranks: Container[int]) -> dict[str, bytes]:
    """Return the latest blob of each name that starts with `prefix`, keyed by the rest of the name."""
    latest: dict[str, Entry] = {}
    for step in coverage.steps:
        for entry in (entry for rank, entry in step.entries.items() if rank in ranks):
            latest |= {name: entry for name in entry.blobs if name.startswith(prefix)}
    return {name.removeprefix(prefix): entry.blob(name) for name, entry in latest.items()}


def _sum_of_residuals(session: Session, sync: LoopHooks) -> float:
    """Return the sum of absolute residuals over all ranks, in gradient units."""

    def own_sum() -> float:
        state = sync.state_views()
        residuals = extract_residuals(state.get("update", state))
        own = (to_gradient_units(residuals_of(residuals, name))["own"][name] for name in residuals["own"])
        return sum(float(values.abs().sum()) for values in own)

    return sum(on_all_ranks(session.snapshot_group, own_sum, doing=_REPLAYING))


def _describe_replay(step: int, count: int, seconds: float, residual: float | None, *, has_rounds: bool) -> str:
    """Summarize a replay after the snapshot of `step`. `residual` is None if the residuals were dropped."""
    text = (
        f"Snapshot of step {step}, then {format_plural(count, 'step')} replayed from the journal in {seconds:.1f} s. "
    )
    if has_rounds:
        text += (
            f"All ranks continue from the shared weights of the last sync, with the optimizer state of step {step}. "
        )
    if residual is None:
        return f"{text}Error-feedback residuals start from zero."
    return (
        f"{text}Error-feedback residuals are those of step {step}; what later steps added to them is lost (the "
        f"snapshot's sum of |residual| is {residual:.4g})."
    )


def _describe_lost_records(coverage: Coverage, step: int, common: CommonState) -> str:
    if not coverage.lost:
        return ""
    ranks = ", ".join(str(rank) for rank in coverage.lost)
    text = f" The records of rank {ranks} are lost: it resumes with its RNG state from step {step} and "
    return text + (
        "another rank's data position." if common.same_position else f"repeats its batches since step {step}."
    )


@dataclass(frozen=True)
class CommonState:
    """The parts of the loop state that are equal on all ranks, so that a rank with a lost journal can copy them.

    Args:
        same_position: Whether all ranks have the same data position, which per-rank loaders may not.
        kept: The names of the `kit.keep` states that are equal on all ranks.
    """

    same_position: bool = True
    kept: frozenset[str] = frozenset()


def find_common_state(session: Session, covered: Coverage, state: Mapping[str, Any]) -> CommonState:
    """Compare the ranks' states in the snapshot and in their last records. All ranks must call this."""
    if not covered.lost:
        return CommonState()
    before = on_all_ranks(session.snapshot_group, lambda: _extract_common_state(state), doing=_REPLAYING)
    after = [_extract_common_state(own["extra"]) for own in covered.steps[-1].own.values()]
    names = {name for each in after for name in each["kept"]}

    def same(name: str, *, within: str | None = None) -> bool:
        groups = [[each[within].get(name) if within else each[name] for each in some] for some in (before, after)]
        return all(value == values[0] for values in groups for value in values)

    return CommonState(same("feed") and same("epoch"), frozenset(name for name in names if same(name, within="kept")))


def _extract_common_state(state: Mapping[str, Any]) -> dict[str, Any]:
    feed = {name: value for name, value in (state.get("feed") or {}).items() if name != "pass_random"}
    return {"feed": feed, "epoch": state.get("epoch"), "kept": state.get("kept") or {}}


def reconstruct_state(state: Mapping[str, Any], others: Mapping[str, Any], common: CommonState) -> dict[str, Any]:
    """Reconstruct the loop state of a rank whose journal is lost.

    Args:
        state: The rank's state in the snapshot, used for the parts that differ between ranks.
        others: Another rank's state after the last step, used for the remaining parts.
    """
    copied = {name: value for name, value in (others.get("kept") or {}).items() if name in common.kept}
    extra_states = {**(state.get("kept") or {}), **copied}
    if not common.same_position:
        return {**state, **{name: others[name] for name in (RATES_KEY,) if name in others}, "kept": extra_states}
    feed = dict(others.get("feed") or {})
    if "pass_random" in feed:
        feed["pass_random"] = (state.get("feed") or {}).get("pass_random")
    return {**state, **others, "feed": feed or None, "kept": extra_states}
