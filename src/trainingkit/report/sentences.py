"""Format the report's numbers as text."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from trainingkit.core.records import EventRecord
from trainingkit.core.summary import format_loss
from trainingkit.core.units import format_bytes, format_count, format_seconds
from trainingkit.report.summary import Comparison, LossChange, SnapshotCost, TimeShares

GLOSSARY: dict[str, str] = {
    "input": "Waiting for the next batch. When this is large, reading or preparing the data is the bottleneck.",
    "forward": "The model computes its predictions and the loss.",
    "backward": "The gradients are computed. Communication that overlaps with this phase is not counted separately.",
    "encode": "Gradients are packed into messages (compressed), excluding time that overlaps with backward.",
    "wire": "Messages are sent between ranks, excluding time that overlaps with backward.",
    "decode": "Received messages are unpacked and summed, excluding time that overlaps with backward.",
    "stall": "Waiting for other ranks or for the network after the rank's own backward was done. In a pipeline, "
    "all of a stage's idle time.",
    "update": "The optimizer changes the parameters.",
    "other": "Everything else: bookkeeping, control messages between ranks, staging a snapshot "
    "just before the step, and your own code between two steps.",
    "script": "Under `launch`, all of a step except its stall.",
    "hidden work": "Encode, wire and decode time that overlapped with backward and so did not lengthen the step.",
    "between steps": "Evaluation, one full pass of Python's garbage collector early on, and your own code "
    "between two epochs.",
    "MFU": "Model FLOPs utilization: the matmul FLOPs of forward and backward per second, without padding and "
    "recomputation, as a share of the GPU's dense 16-bit peak.",
    "own work": "A rank's step time excluding stall. The rank with the highest value limits the speed.",
    "rank": "One worker process. All ranks take each step together, on different samples.",
}


def percent(share: float) -> str:
    """Format 0.481 as '48 %'. Values below one percent keep one decimal."""
    return f"{share * 100:.1f} %" if 0 < abs(share) < 0.00995 else f"{share * 100:.0f} %"


def plural(count: int, word: str) -> str:
    """Format a count with its noun: '1 step', '160 steps'."""
    return f"{count} {word}" if count == 1 else f"{count:,} {word}s".replace(",", " ")


def join_words(words: list[str]) -> str:
    """Join words as in 'a, b and c'."""
    return words[0] if len(words) == 1 else f"{', '.join(words[:-1])} and {words[-1]}"


def format_money(amount: float) -> str:
    """Format an amount in any currency. A small one keeps two significant digits."""
    return f"{amount:,.2f}" if amount >= 0.1 else f"{amount:.2g}"


def format_timestamp(time_s: float) -> str:
    """Format a Unix time as in '2026-11-30 13:35 UTC'."""
    try:
        return datetime.fromtimestamp(time_s, UTC).strftime("%Y-%m-%d %H:%M UTC")
    except OverflowError, OSError, ValueError:
        return "at an unknown time"


def loss_sentence(change: LossChange | None, steps: int, total_s: float) -> str:
    """Describe how the loss changed."""
    if change is None:
        return "No step was recorded, so there is no loss."
    name = f"{change.source.capitalize()} {change.unit}"
    span = f"in {plural(steps, 'step')} ({format_seconds(total_s)})"
    if change.last is None:
        return f"{name} is NaN or Inf at the end: training diverged {span}.{_best_loss_sentence(change)}"
    if change.first is None:
        return f"{name} was NaN or Inf at first and is {format_loss(change.last)} {span}."
    ends = f"from {format_loss(change.first)} to {format_loss(change.last)}"
    verbs = {"fell": f"fell {ends}", "rose": f"rose {ends}", "flat": f"stayed flat, {ends},"}
    verb = verbs.get(change.direction, f"went {ends}")
    return f"{name} {verb} {span}.{_best_loss_sentence(change)}{_evaluation_sentence(change)}"


def loss_trend_sentence(change: LossChange) -> str:
    """Say in few words whether the model is improving, as in 'The validation loss fell from 3.91 to 0.66.'."""
    name = f"The {change.source} loss" if change.unit == "loss" else f"The {change.source} loss in {change.unit}"
    if change.last is None:
        return f"{name} is NaN or Inf: training has diverged."
    if change.first is None:
        return f"{name} is {format_loss(change.last)}."
    if change.direction == "flat":
        return f"{name} stayed at about {format_loss(change.last)}.{_best_loss_sentence(change)}"
    verb = "went" if change.direction == "unknown" else change.direction
    return f"{name} {verb} from {format_loss(change.first)} to {format_loss(change.last)}.{_best_loss_sentence(change)}"


def _best_loss_sentence(change: LossChange) -> str:
    if change.source != "validation" or change.best is None:
        return ""
    if change.last is not None and change.last - change.best <= 0.01 * abs(change.best):
        return ""
    return f" Its best was {format_loss(change.best)}, at step {change.best_step}."


def _evaluation_sentence(change: LossChange) -> str:
    if change.source == "validation":
        return "" if change.outdated_step is None else f" It was last measured at step {change.outdated_step}."
    if change.evaluations == 0:
        return " No evaluation on held-out data is recorded."
    return " Held-out data was evaluated only once, so it shows no change."


def loss_headline(change: LossChange | None) -> str:
    """Return the loss card's headline, such as '7.98 → 2.41'."""
    if change is None:
        return "no steps"
    first, last = (("NaN" if v is None else format_loss(v)) for v in (change.first, change.last))
    return f"{first} → {last}"


def time_sentence(shares: TimeShares | None) -> str:
    """Describe how the step time divides into phases."""
    if shares is None:
        return "No step was recorded, so no time was measured."
    parts = [f"{name} {percent(share)}" for name, share in shares.shares.items() if share >= 0.005][:6]
    return f"Of each step's {format_seconds(shares.step_s)}: {join_words(parts) if parts else 'nothing was measured'}."


def between_steps_sentence(shares: TimeShares) -> str:
    """Describe the time spent between steps, or return "" if it is under 2%."""
    between = shares.total_s - shares.steps_s
    if between < 0.02 * shares.total_s:
        return ""
    evaluation = min(shares.evaluation_s, between)
    evaluation_text = f", {format_seconds(evaluation)} of it evaluation" if evaluation > 0 else ""
    share = percent(between / shares.total_s)
    return f"Between steps: {format_seconds(between)} ({share} of {format_seconds(shares.total_s)}){evaluation_text}."


def snapshots_sentence(cost: SnapshotCost) -> str:
    """Describe how long training waited for snapshots, or return "" if that was not recorded."""
    if cost.count == 0:
        return ""
    return f"Training waited {format_seconds(cost.waited_s)} in total for {plural(cost.count, 'snapshot')} to disk."


def time_headline(shares: TimeShares | None) -> str:
    """Return the time card's headline, such as 'backward 48 %'."""
    if shares is None or not shares.shares:
        return "no steps"
    name, share = next(iter(shares.shares.items()))
    return f"{name} {percent(share)}"


def rank_sentence(comparison: Comparison, world_size: int = 1) -> str:
    """Describe which rank was slowest, and by how much."""
    count = len(comparison.ranks)
    if count == 0:
        return "No rank recorded a step."
    if count == 1 < world_size:
        return f"Only 1 of {world_size} ranks has records in this folder, so the ranks cannot be compared."
    if count == 1:
        return "One process did all the work: there is no other rank to compare with."
    if comparison.slowest is None:
        return f"The {count} ranks were balanced: their own work differed by {percent(comparison.spread)}."
    slowest = comparison.slowest
    name = f"Rank {slowest.rank} on {slowest.host}" if slowest.host else f"Rank {slowest.rank}"
    peer = next(rank for rank in comparison.ranks if rank is not slowest)
    other = f"rank {peer.rank}'s" if count == 2 else "the median of the others"
    text = f"{name} was slowest: its own work took {comparison.ratio:.2f}x {other}"
    waited = comparison.others_stall_s
    if waited <= slowest.stall_s or waited < 0.005 * slowest.step_s:
        return f"{text}."
    verb = "which waited" if count == 2 else "and they waited"
    return f"{text}, {verb} {format_seconds(waited)} per step for it and the network."


def rank_headline(comparison: Comparison, world_size: int = 1) -> str:
    """Return the rank card's headline, such as 'rank 1 · 1.08x'."""
    if comparison.slowest is not None:
        return f"rank {comparison.slowest.rank} · {comparison.ratio:.2f}x"
    return {0: "no ranks", 1: "one process" if world_size == 1 else "unknown"}.get(len(comparison.ranks), "balanced")


def model_name(model: Mapping[str, Any]) -> str:
    """Name a model as in 'llama, 6.3 M parameters'."""
    name = str(model.get("name") or model.get("kind") or "model not recorded")
    count = model.get("parameters")
    return f"{name}, {format_count(count)} parameters" if isinstance(count, (int, float)) else name


def run_sentence(
    model: Mapping[str, Any], data: Mapping[str, Any], workers: int, steps: int, planned: int | None
) -> str:
    """Summarize the model, data, workers and steps."""
    on = f" on {data['name']}" if data.get("name") else ""
    of = f" of {planned:,} planned".replace(",", " ") if planned is not None and planned != steps else ""
    return f"{model_name(model)}{on}; {plural(workers, 'worker')}, {plural(steps, 'step')}{of}."


def attempts_sentence(attempts: int, early: str = "") -> str:
    """Say why the run stopped early and how often it was started, or return "" if there is nothing to say."""
    parts = [f"It stopped early: {early}"] if early else []
    if attempts > 1:
        parts.append(f"It was started {attempts} times.")
    return " ".join(parts)


def member_sentences(changes: Sequence[EventRecord]) -> list[str]:
    """Describe how often workers left and joined without a restart, or return an empty list if they never did."""
    left, joined = (sum(event.event == kind for event in changes) for kind in ("leave", "join"))
    counts = [f"{verb} {plural(count, 'time')}" for verb, count in (("left", left), ("joined", joined)) if count]
    return [f"Workers {join_words(counts)} without a restart."] if counts else []


def total_bytes_sentence(total_bytes: float, codec: str) -> str:
    """Name the traffic of the whole run, and its codec if that is known."""
    text = f"All ranks together sent {format_bytes(total_bytes)}."
    return f"{text} Codec: {codec}." if codec else text


def bytes_sentence(mean_bytes: float, sync: Mapping[str, Any]) -> str:
    """Compare the bytes sent per rank and step with those of plain DDP."""
    text = f"On average a rank sent {format_bytes(mean_bytes)} per step."
    if boundary := sync.get("boundary"):
        return f"{text} This includes the messages between pipeline stages (parallel.boundary: {boundary})."
    others = []
    for wire in ("bf16", "fp32"):
        plain = sync.get(f"{wire}_bytes")
        if isinstance(plain, (int, float)) and plain > 1.02 * mean_bytes > 0:
            others.append(f"{format_bytes(plain)} with a {wire} wire ({plain / mean_bytes:.1f}x)")
    return f"{text} Plain DDP would send {' and '.join(others)}." if others else text
