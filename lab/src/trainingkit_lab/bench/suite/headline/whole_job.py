"""Time a default LoRA fine-tune from launch to exit against TRL's fastest settings (the case "whole-job").

Short trials choose TRL's settings. Each round then launches TRL, and TrainingKit on one and on two hosts. TrainingKit
runs with its defaults, and again with the opposite choice about int8: "+exact" or "+int8" in a contender's name is the
value of `precision.frozen`. Every other round reverses the order, which cancels a steady drift of the machine's speed.
With `--cold`, two hosts run only with the defaults.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any

from trainingkit_lab.bench.result import Result, finite_or_none, interval_columns, make_check
from trainingkit_lab.bench.suite.headline.cases import FREE, SLOW
from trainingkit_lab.bench.suite.headline.chats import (
    OURS,
    OURS_ALONE,
    SMOL_LM,
    TRL_ALONE,
    ChatCase,
    ChatRequest,
    ChatResults,
    Launch,
    Turn,
    launch_name,
)
from trainingkit_lab.bench.throughput import speedup

CASE = ChatCase("whole-job", SMOL_LM, "lora", hosts=2, goal=1.7, powersgd_rank=1)
COLD_GOAL = 1.55
STEPS, ROUNDS = 8, 3
DEFAULTS = {"links": (SLOW,), "steps": STEPS, "repeats": ROUNDS}
TRIAL_STEPS, TRIAL_CHATS = 3, 4
BOUNDS = "90 % interval over rounds"
WHOLE, STEP = "launch to exit", "step"
SECONDS: dict[str, Callable[[Launch], float]] = {
    WHOLE: lambda launch: launch.total_s,
    STEP: lambda launch: statistics.fmean(launch.step_work_s[1:]),
}


def projected_s(trial: Launch, facts: Mapping[str, Any]) -> float:
    """Extrapolate a short trial to the full run's time, using the throughput of its fastest step."""
    if trial.failure:
        return math.inf
    token_s = min(seconds / count for seconds, count in zip(trial.step_work_s, facts["trial_tokens"], strict=True))
    return trial.total_s + token_s * (facts["tokens"] - sum(facts["trial_tokens"]))


class JobPlan:
    """Finds the launches that a job's result lacks. The constructor discards those of other code."""

    def __init__(self, case: ChatCase, request: ChatRequest, results: ChatResults) -> None:
        store = results.store
        self._request = request
        self._facts = results.cases[case.name]
        self._wanted = request.contenders or (OURS, OURS_ALONE, TRL_ALONE)
        self._launches: dict[str, Launch] = store.cases[case.name]
        # A change of our code leaves TRL's trials valid. Its launches are repeated, because they alternate with ours.
        stale = [name for name, each in self._launches.items() if each.round and not store.is_current(case.name, name)]
        store.discard(case.name, *(self._launches if request.again else stale))

    def missing(
        self, names: Sequence[str], link: str = FREE, number: int = 0, limit_s: float | None = None
    ) -> list[Turn]:
        """Return the turns of those contenders that are wanted and have no launch in the round `number`."""
        names = [name for name in dict.fromkeys(names) if launch_name(name, link, number) not in self._launches]
        names = [name for name in names if name.partition("+")[0] in self._wanted]
        together = self._request.side_by_side and link == FREE
        groups = [names] if together else [[name] for name in names]
        return [Turn(group, link, number, together, limit_s) for group in groups if group]

    def choose_rival(self) -> Generator[Turn, None, str]:
        """Yield the missing trials of TRL's settings, and return the name of the fastest variant."""
        if self._request.trl_dtype == "bf16":
            return f"{TRL_ALONE}+bf16"
        if self._request.trl_dtype is not None or TRL_ALONE not in self._wanted:
            return TRL_ALONE
        layouts = [TRL_ALONE, f"{TRL_ALONE}+padding-free"]
        yield from self.missing(layouts, limit_s=math.inf)
        plain = self._fastest(*layouts)
        # A slower trial would have to double the speed to win.
        limit_s = (plain.total_s + projected_s(plain, self._facts)) / 2
        bf16 = f"{plain.contender}+bf16"
        variants = [f"{plain.contender}+compile"]
        if "bf16" in self._facts["instructions"]:  # Emulated bf16 cannot win, and its trial would take the whole limit.
            variants.append(bf16)
        yield from self.missing(variants, limit_s=limit_s)
        if bf16 in variants and self._fastest(plain.contender, bf16) is not plain:
            variants.append(f"{bf16}+compile")
            yield from self.missing(variants, limit_s=limit_s)
        return self._fastest(plain.contender, *variants).contender

    def _fastest(self, *names: str) -> Launch:
        trials = (self._launches[launch_name(name, FREE)] for name in names)
        return min(trials, key=lambda trial: projected_s(trial, self._facts))


def plan_turns(request: ChatRequest, results: ChatResults) -> Iterator[Turn]:
    """Yield the missing trials and full runs. Add each one's result to `results` before requesting the next."""
    plan = JobPlan(CASE, request, results)
    rival = yield from plan.choose_rival()
    # The first launch shows whether the defaults take int8. Without it, they are assumed to.
    yield from plan.missing([OURS], request.links[0], 1)
    known = results.find(CASE.name, OURS, request.links[0], 1)
    other = "+exact" if known is None or known.int8 else "+int8"
    on_two_hosts = [OURS] if request.cold else [OURS, OURS + other]
    for number in range(1, request.repeats + 1):
        order = 1 if number % 2 else -1
        first, second = [OURS_ALONE, OURS_ALONE + other][::order]
        distributed = [turn for link in request.links for turn in plan.missing(on_two_hosts, link, number)]
        yield from [*distributed, *plan.missing([*[rival, first][::order], second], FREE, number)][::order]


def extend(result: Result, results: ChatResults) -> Result:
    """Add the end-to-end job's checks, rows and notes to `result`. Its time goals apply to the default settings."""
    facts, checks, rows, notes = results.cases[CASE.name], [], [], []
    series: dict[tuple[str, str], list[Launch]] = {}
    for each in results.store.cases[CASE.name].values():
        if each.round:
            series.setdefault((each.contender, each.link), []).append(each)
        else:
            trial = {"kind": "job-trial", "projected_s": finite_or_none(projected_s(each, facts))}
            rows.append(trial | each.model_dump(include={"contender", "total_s", "failure"}))

    def compare(slow: list[Launch], fast: list[Launch], of: str, title: str = "", goal: float = 0.0) -> None:
        slow_s, fast_s = ({str(each.round): SECONDS[of](each) for each in own} for own in (slow, fast))
        if ratio := speedup(slow_s, fast_s):
            about = {"kind": "job-ratio", **_contender_columns(fast), "against": slow[0].contender, "of": of}
            rows.append(about | interval_columns(ratio, "value", "value_low", "value_high"))
            checks.extend([make_check(f"{title}@{CASE.name}", ratio, f">= {goal:g}", bounds=BOUNDS)] if title else [])
        if title and (count := len(slow_s.keys() & fast_s.keys())) < ROUNDS:
            notes.append(f"{title}@{CASE.name} was measured in {count} of the {ROUNDS} rounds that it needs.")

    rival = next((own for (name, _), own in series.items() if name.startswith(TRL_ALONE)), [])
    goal = COLD_GOAL if facts.get("cold") else CASE.goal
    for variant in ("", "+exact", "+int8"):
        alone = series.get((OURS_ALONE + variant, FREE), [])
        compare(rival, alone, WHOLE, "" if variant else "vs_trl_best", 2)
        for link in dict.fromkeys([SLOW, *(link for _, link in series)]):
            title = "vs_one_host" if link == SLOW and not variant else ""
            compare(alone, series.get((OURS + variant, link), []), WHOLE, title, goal)
    ours = [each for (name, _), own in series.items() if name.startswith(OURS_ALONE) for each in own]
    exact, int8 = ([each for each in ours if each.int8 == wanted] for wanted in (False, True))
    compare(exact, int8, STEP, "int8_step", 1.7 if facts["vnni"] else 1.3)
    rows += [_launch_row(series[key]) for key in sorted(series)]
    notes += [f"The checks of {CASE.name} need at least {STEPS} steps."] if facts["steps"] < STEPS else []
    return results.as_result([*result.checks, *checks], [*result.rows, *rows], [*result.notes, *notes])


def _contender_columns(launches: list[Launch]) -> dict[str, Any]:
    count = sum(each.int8 for each in launches)
    int8 = {0: "no", len(launches): "yes"}.get(count, f"{count} of {len(launches)}")
    return {"contender": launches[0].contender, "link": launches[0].link, "int8": int8}


def _launch_row(launches: list[Launch]) -> dict[str, Any]:
    return {
        "kind": "job-launch",
        **_contender_columns(launches),
        "samples_s": [each.total_s for each in launches],
        "startup_s": statistics.fmean(each.startup_s for each in launches),
        "step_s": statistics.fmean(map(SECONDS[STEP], launches)),
        "outside_s": statistics.fmean(each.total_s - sum(each.step_work_s) for each in launches),
        "bound_s": statistics.fmean(each.bound_s for each in launches),
        "last_loss": statistics.fmean(each.times.losses[-1] for each in launches),
    }
