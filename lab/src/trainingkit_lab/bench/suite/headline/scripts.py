"""The script cases, which compare `trainingkit train SCRIPT` with `python SCRIPT`, and two hosts with one."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from trainingkit.core.section import Section, check
from trainingkit_lab.bench.result import Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.store import Cases, MeasurementStore
from trainingkit_lab.bench.suite.headline.chats import OURS, OURS_ALONE
from trainingkit_lab.bench.suite.headline.whole_job import BOUNDS, STEP, WHOLE
from trainingkit_lab.bench.throughput import PAIRED, speedup

PLAIN, TUNED = "trl-defaults", "trl-fastest"
GRPO_SETTINGS = {"gradient_accumulation_steps": 2, "max_completion_length": 64}
"""By default, a step takes minutes on a CPU, and has only one group for two hosts."""


@dataclass(frozen=True)
class ScriptCase:
    """A TRL script, and the speedup `goal` of its last contender over its first. `settings` replace TRL's defaults."""

    trainer: str
    contenders: tuple[str, ...]
    goal: float
    steps: int
    rounds: int
    settings: dict[str, Any] = field(default_factory=dict)


SCRIPT_CASES = {
    "script-sft": ScriptCase("SFT", (PLAIN, TUNED, OURS_ALONE), goal=3, steps=3, rounds=2),
    "script-dpo": ScriptCase("DPO", (PLAIN, TUNED, OURS_ALONE), goal=2, steps=2, rounds=2),
    "script-dpo-hosts": ScriptCase("DPO", (OURS_ALONE, OURS), goal=1.7, steps=5, rounds=1),
    "script-grpo-hosts": ScriptCase("GRPO", (OURS_ALONE, OURS), goal=1.7, steps=5, rounds=1, settings=GRPO_SETTINGS),
}


class ScriptLaunch(Section):
    """One run of a script. `step_s` has the steps after every host's first one, by their numbers."""

    contender: str
    round: int
    total_s: float
    step_s: dict[str, float]
    losses: list[float]

    def seconds(self, of: str) -> dict[str, float]:
        """Return the time of the whole run or of each step, by keys that pair them with another contender's."""
        return {f"{self.round}/{n}": each for n, each in ({of: self.total_s} if of == WHOLE else self.step_s).items()}


def unpack(stored: Result) -> Cases:
    """Extract each case's work and launches from a stored result."""
    return {
        case: (work, {name: check(ScriptLaunch, each) for name, each in stored.facts["launches"][case].items()})
        for case, work in stored.facts["scripts"].items()
    }


def summarize(store: MeasurementStore) -> Result:
    """Build the result. One host is judged from launch to exit, and two hosts by their steps."""
    checks, rows, notes = [], [], [] if store.cases else ["Nothing was measured."]
    for name in filter(store.cases.__contains__, SCRIPT_CASES):
        case, launches = SCRIPT_CASES[name], list(store.cases[name].values())
        *rivals, ours = case.contenders
        judged, bounds = (STEP, PAIRED) if ours == OURS else (WHOLE, BOUNDS)
        for rival, of in ((rival, of) for rival in rivals for of in (WHOLE, STEP)):
            if ratio := speedup(_seconds(launches, rival, of), _seconds(launches, ours, of)):
                about = {"kind": "script-ratio", "case": name, "against": rival, "of": of}
                rows.append(about | interval_columns(ratio, "value", "value_low", "value_high"))
                if (rival, of) == (rivals[0], judged):
                    checks.append(make_check(f"speedup@{name}", ratio, f">= {case.goal:g}", bounds=bounds))
        rows += [{"kind": "script-launch", "case": name, **each.model_dump()} for each in launches]
        if not all(each.step_s for each in launches):
            notes.append(f"The second host of {name} joined too late for a timed step. Use more --steps.")
        if len(launches) < (needed := case.rounds * len(case.contenders)):
            notes.append(f"{name} has {len(launches)} of the {needed} launches that it needs.")
    raw = {name: {key: each.model_dump() for key, each in own.items()} for name, own in store.cases.items()}
    facts = {"scripts": store.work, "launches": raw}
    return make_result("headline", command=store.commands(), checks=checks, rows=rows, facts=facts, notes=notes)


def _seconds(launches: list[ScriptLaunch], contender: str, of: str) -> dict[str, float]:
    return {key: value for each in launches if each.contender == contender for key, value in each.seconds(of).items()}
