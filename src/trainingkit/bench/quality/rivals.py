"""Compare codecs with plain DDP and PyTorch's PowerSGD hook, by bytes sent and by validation loss."""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from trainingkit.bench.quality.runs import measure
from trainingkit.bench.quality.trial import LEARNING_RATES, START_STEPS, Outcome, Task, Trial, powersgd_rank
from trainingkit.bench.quality.workload import BATCH_ROWS, SEQ_LEN, VALIDATION_ROWS
from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval
from trainingkit.core.errors import StepError
from trainingkit.core.section import check
from trainingkit.core.status import Show, ignore
from trainingkit.sync.every import takes_local_steps
from trainingkit.sync.section import NO_CODEC, SyncSection

LOW_RANK, LOCAL_STEPS = "lowrank(48)|int4+embeddings", "every(16)|all|int4+embeddings"
DEFAULT_CONTENDERS: dict[Task, tuple[str, ...]] = {
    "full": (LOW_RANK, LOCAL_STEPS, "powersgd-8", "powersgd-32"),
    "lora": (LOW_RANK, "all|int2+normalise", LOCAL_STEPS),
    "scratch": (LOW_RANK, LOCAL_STEPS),
}
PER_STEP_GOALS, LOCAL_STEPS_GOALS = (20, 0.99), (100, 0.98)
"""The least compression ratio and share of DDP's improvement in full fine-tuning."""
BOUNDS = "range over seeds"
NOTES = [
    "Kept is the fall of the validation loss divided by its fall under plain DDP (none) with the same seed.",
    f"Bytes are the kernel's count of what a rank writes per step after the first {START_STEPS} steps, without TCP/IP "
    "headers. The ratio with start covers all steps.",
    "CPU seconds are those of one rank per step, including forward and backward.",
]


def run(
    base: Trial, contenders: Sequence[str], *, seeds: int, cache: Path, command: str, show: Show = ignore
) -> Result:
    """Run `base` with plain DDP and each contender, for the seeds 0 to `seeds` - 1.

    Raises:
        ConfigError: If a contender, the model or the text is invalid.
        StepError: If plain DDP did not lower the loss, or a contender diverged.
    """
    names = list(dict.fromkeys((NO_CODEC, *(name.strip().lower() for name in contenders))))
    codecs = {name: check(SyncSection, {"codec": name}).codec for name in names[1:] if powersgd_rank(name) is None}
    trials = [base.model_copy(update={"contender": name, "seed": seed}) for seed in range(seeds) for name in names]
    outcomes = dict(zip(trials, measure(trials, cache, show), strict=True))
    rows = [
        _row(trial, outcomes[trial], outcomes[trial.model_copy(update={"contender": NO_CODEC})]) for trial in trials
    ]
    local = {name for name, codec in codecs.items() if takes_local_steps(codec)}
    facts = {
        **base.model_dump(include={"task", "model", "steps", "ranks"}),
        "text": Path(base.text).name if base.text else "the Python reference manual",
        "seeds": seeds,
        "batch": f"{BATCH_ROWS} x {SEQ_LEN} tokens per rank",
        "validation": f"{VALIDATION_ROWS} x {SEQ_LEN} tokens",
        "lr": LEARNING_RATES[base.task],
    }
    checks = list(_checks(rows, list(codecs), local)) if base.task == "full" else []
    return make_result("quality", command=command, checks=checks, rows=rows, facts=facts, notes=NOTES)


def _row(trial: Trial, outcome: Outcome, plain: Outcome) -> dict[str, Any]:
    if plain.first_loss is None or plain.loss is None or plain.loss >= plain.first_loss:
        raise StepError(
            "Plain DDP did not lower the validation loss, so there is nothing to compare with.",
            found=f"{plain.first_loss} before and {plain.loss} after training",
            next_step="Raise --steps, or choose another --text.",
        )
    if outcome.loss is None:
        raise StepError(
            "The validation loss is NaN or Inf.",
            field="--codec",
            found=f"{trial.contender} with seed {trial.seed}",
            next_step="Leave out this contender. The other runs are cached.",
        )
    return {
        "codec": trial.contender,
        "seed": trial.seed,
        "first_loss": plain.first_loss,
        "loss": outcome.loss,
        "kept": (plain.first_loss - outcome.loss) / (plain.first_loss - plain.loss),
        "bytes": round(outcome.later_bytes / (trial.steps - START_STEPS)),
        "ratio": plain.later_bytes / outcome.later_bytes,
        "ratio_with_start": (plain.start_bytes + plain.later_bytes) / (outcome.start_bytes + outcome.later_bytes),
        "cpu_s": outcome.cpu_s,
    }


def _checks(rows: Sequence[dict[str, Any]], codecs: Sequence[str], local: set[str]) -> Iterator[Check]:
    """Check each codec against its goals, and each per-step codec against PowerSGD's bytes and loss."""

    def column(contender: str, key: str) -> list[float]:
        return [row[key] for row in rows if row["codec"] == contender]

    rivals = dict.fromkeys(row["codec"] for row in rows if powersgd_rank(row["codec"]))
    for codec in codecs:
        ratio, kept = LOCAL_STEPS_GOALS if codec in local else PER_STEP_GOALS
        yield _check(f"ratio[{codec}]", column(codec, "ratio"), f">= {ratio}")
        yield _check(f"kept[{codec}]", column(codec, "kept"), f">= {kept}")
        for rival in () if codec in local else rivals:
            for key in ("bytes", "loss"):
                pairs = zip(column(codec, key), column(rival, key), strict=True)
                yield _check(f"{key}_vs_{rival}[{codec}]", [ours / theirs for ours, theirs in pairs], "<= 1")


def _check(name: str, values: Sequence[float], goal: str) -> Check:
    return make_check(name, Interval(statistics.fmean(values), min(values), max(values)), goal, bounds=BOUNDS)
