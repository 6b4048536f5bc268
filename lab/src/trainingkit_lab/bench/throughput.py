"""Read a run's steady-state step times from its metrics files, and compare two runs on the same batches.

A step ends when its last rank has finished it. The emulated hosts share one clock, so their timestamps are comparable.

Timing starts at the end of the first step that uses the run's final codec. A hidden exchange of step t is awaited in
step t + 1, so that first step waits for no exchange, and each later step waits for exactly one. The timed steps
therefore contain as many exchanges as steps. The last exchange follows them, and is reported separately.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from pydantic import Field

from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section
from trainingkit_lab.bench.stats import Interval, total_ratio

PAIRED = "90 % interval over paired steps"
STEADY = {"eval.first_step": 0, "eval.every": 0}
"""Recipe settings that keep evaluations out of the timed steps, where they would give an exchange time to finish."""


class RunTimes(Section):
    """The timing of one run."""

    began_s: float = Field(description="the Unix time at which the last rank began the first step")
    step_s: dict[str, float] = Field(description="the seconds of each timed step, by its number from 1")
    last_exchange_s: float | None = Field(description="from the last step to the final evaluation, if there is one")
    losses: list[float] = Field(description="the loss of each step's global batch; NaN and Inf are left out")
    codec: str = Field(description='the codec that "auto" chose last; empty in other runs')
    reason: str = Field(description="why it chose that codec")


def read_step_times(folders: Sequence[RunFolder]) -> RunTimes:
    """Read a run's step times and losses from its hosts' folders. With local steps, no step times are returned."""
    from trainingkit.sync.codec_setting import parse_setting

    by_step: dict[int, dict[str, StepRecord]] = {}
    evaluations: list[EvalRecord] = []
    for path in (path for folder in folders for path in folder.metrics(0).parent.glob("rank-*.jsonl")):
        for record in read_records(path)[0]:
            if isinstance(record, StepRecord):
                by_step.setdefault(record.step, {})[path.name] = record
            elif isinstance(record, EvalRecord):
                evaluations.append(record)
    ends_s = {step: max(record.time_s for record in by_step[step].values()) for step in sorted(by_step)}
    last = max(ends_s)
    codec, reason, first_step = _final_codec_choice(folders[0])
    timed = () if codec and parse_setting(codec).local_steps else range(first_step + 1, last + 1)
    final = next((record for record in evaluations if record.step == last), None)
    losses = [_mean_loss(list(by_step[step].values())) for step in ends_s]
    return RunTimes(
        began_s=max(record.time_s - record.step_s for record in by_step[1].values()),
        step_s={str(step): ends_s[step] - ends_s[step - 1] for step in timed},
        last_exchange_s=None if final is None else max(0.0, final.time_s - final.seconds - ends_s[last]),
        losses=[loss for loss in losses if math.isfinite(loss)],
        codec=codec,
        reason=reason,
    )


def _final_codec_choice(folder: RunFolder) -> tuple[str, str, int]:
    """Return the last codec that "auto" chose, its reason, and the first step that used it."""
    from trainingkit.sync.auto.levels import has_changes, read_changes

    codec, reason, first_step = "", "", 1
    for change in read_changes(folder.decisions) if has_changes(folder.decisions) else ():
        setting = change.level.setting + "+normalise" * change.level.normalise
        if setting != codec:
            codec, first_step = setting, change.step + 1
        reason = change.reason
    return codec, reason, first_step


def _mean_loss(records: Sequence[StepRecord]) -> float:
    counted = [record for record in records if record.tokens]
    total = sum(record.tokens * (math.nan if record.loss is None else record.loss) for record in counted)
    return total / sum(record.tokens for record in counted) if counted else math.nan


def speedup(slow_s: Mapping[str, float], fast_s: Mapping[str, float]) -> Interval | None:
    """Return the ratio of two runs' times over the steps that both have timed, or None if there is no such step."""
    shared = [step for step in slow_s if step in fast_s]
    return total_ratio([slow_s[step] for step in shared], [fast_s[step] for step in shared]) if shared else None
