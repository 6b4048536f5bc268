"""Plan the chat fine-tuning runs of `bench headline`, and compute their speedups.

Every figure comes from a whole launch (`chat_launches.py`). A distributed rival that has not run is represented by a
lower bound on its step time, so a speedup over the best rival is never overstated, whichever launches are missing.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.core.section import Section, check
from trainingkit.core.units import parse_rate
from trainingkit_lab.bench.result import Check, Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.store import Cases, MeasurementStore
from trainingkit_lab.bench.suite.headline.cases import DELAY_S, FAST, FREE, SLOW
from trainingkit_lab.bench.throughput import PAIRED, RunTimes, speedup

OURS, OURS_ALONE, TRL_ALONE = "trainingkit", "trainingkit-one-host", "trl-one-host"
ALONE = (OURS_ALONE, TRL_ALONE)
DISTRIBUTED_RIVALS = ("local-sgd", "powersgd", "ddp")
CONTENDERS = (*ALONE, OURS, *DISTRIBUTED_RIVALS)
SLOWEST = "2.5mbit"
CHAT_LINKS = (SLOWEST, FAST)
DEFAULT_STEPS = 4
SMOL_LM = "HuggingFaceTB/SmolLM2-135M-Instruct"


@dataclass(frozen=True)
class ChatCase:
    """A fine-tune on chats with the bundled recipe.

    Attributes:
        trained: "lora" or "full", as in `bench finetune`.
        goal: The speedup over one host that is required on the slowest link.
        powersgd_rank: The lowest rank that reached the target loss in the matching case of `cases.py`.
    """

    name: str
    model: str
    trained: str
    hosts: int
    goal: float
    powersgd_rank: int


CHAT_CASES = {
    case.name: case
    for case in (
        ChatCase("chat-lora", SMOL_LM, "lora", hosts=2, goal=1.8, powersgd_rank=1),
        ChatCase("chat-full", "distilbert/distilgpt2", "full", hosts=2, goal=1.6, powersgd_rank=4),
        ChatCase("chat-lora-4", SMOL_LM, "lora", hosts=4, goal=3.2, powersgd_rank=1),
    )
}


@dataclass(frozen=True)
class ChatRequest:
    """The options of `bench headline` that apply to the chat cases."""

    cases: tuple[str, ...]
    links: tuple[str, ...]
    model: str | None
    data: str | None
    steps: int
    contenders: tuple[str, ...] | None
    again: bool
    side_by_side: bool
    repeats: int
    cold: bool = False
    trl_dtype: str | None = None
    report: Path | None = None
    all_cores: bool = False


@dataclass(frozen=True)
class Turn:
    """The runs to launch on one emulated network: one distributed run, or several single-host runs in start order.

    Attributes:
        limit_s: If given, they are short trials. With a finite limit, one that fails or exceeds it is only recorded.
        report: If given, the second host is killed and returns, and the run's HTML report is saved here.
    """

    names: list[str]
    link: str
    round: int = 0
    keeps_cores_busy: bool = False
    limit_s: float | None = None
    report: Path | None = None


class Launch(Section):
    """One contender's run, from its launch to the exit of its last host."""

    case: str
    contender: str
    link: str
    command: str = Field(description="the benchmark command that launched it")
    side_by_side: bool = Field(description="whether the other one-host contender ran on a neighboring host")
    startup_s: float = Field(description="until the first step began")
    total_s: float
    sent_bytes: float = Field(description="what the first host's interface sent, divided by the steps")
    times: RunTimes
    round: int = Field(default=0, description="counted from 1 in a case that repeats its launches")
    step_work_s: list[float] = Field(default=[], description="each step of the first host, without evaluations")
    int8: bool = Field(default=False, description="whether TrainingKit multiplied frozen weights in int8")
    bound_s: float = Field(default=0.0, description="a mean step's matmuls on one host, at their peak rates")
    failure: str = Field(default="", description="why a short trial did not finish")
    validation_loss: float | None = Field(default=None, description="after the last step, if the run evaluates")
    initial_loss: float | None = Field(default=None, description="the validation loss after at most one step")
    was_joined: bool = Field(default=True, description="false if an open run ended before its second host had joined")
    killed_at_step: int = Field(
        default=0, description="the step after which the second host was killed, if it returned"
    )

    @property
    def name(self) -> str:
        """The key under which this run is stored among its workload's measurements."""
        return launch_name(self.contender, self.link, self.round)


def launch_name(contender: str, link: str, number: int = 0) -> str:
    """Return a run's storage key, "contender,link,round". Single-host runs have the same key for every link."""
    return f"{contender},{FREE if contender.startswith(ALONE) else link},{number}"


def unpack(stored: Result) -> Cases:
    """Extract each chat workload's settings and runs from a stored result."""
    launches = [check(Launch, each) for each in stored.facts["launches"]]
    return {
        case: (facts, {each.name: each for each in launches if each.case == case})
        for case, facts in stored.facts["chats"].items()
    }


class ChatResults:
    """The stored runs of the chat workloads. `cases` holds each workload's shared settings."""

    def __init__(self, store: MeasurementStore) -> None:
        self.store, self.cases = store, store.work

    @property
    def launches(self) -> list[Launch]:
        """The stored runs of all workloads."""
        return [launch for launches in self.store.cases.values() for launch in launches.values()]

    def find(self, case: str, contender: str, link: str, number: int = 0) -> Launch | None:
        """Return a contender's stored run for a workload, link and repetition `number`, or None."""
        return self.store.cases[case].get(launch_name(contender, link, number))

    def add(self, launch: Launch) -> None:
        """Store a run, replacing any with the same workload, contender, link and repetition."""
        self.store.add(launch.case, launch.name, launch)

    def as_result(self, checks: list[Check], rows: list[dict[str, Any]], notes: list[str]) -> Result:
        """Build a result that includes the raw runs, so that `unpack` can restore them."""
        facts = {"delay_s": DELAY_S, "chats": self.cases, "launches": [each.model_dump() for each in self.launches]}
        command = "; ".join(dict.fromkeys(each.command for each in self.launches))
        notes = notes if self.cases else ["Nothing was measured."]
        return make_result("headline", command=command, checks=checks, rows=rows, facts=facts, notes=notes)

    def step_s(self, case: str, contender: str, link: str) -> dict[str, float]:
        """Return the seconds of each timed step: measured, or a lower bound for a rival that has not run."""
        facts, launch = self.cases[case], self.find(case, contender, link)
        if launch is None:
            return self._lower_bound(case, contender, link) if contender in DISTRIBUTED_RIVALS else {}
        if contender != "local-sgd":
            return launch.times.step_s
        # The timed steps are one period. Its time is spread over them, so that any of them carry their share.
        tokens = {step: facts["step_tokens"][int(step) - 1] for step in launch.times.step_s}
        token_s = sum(launch.times.step_s.values()) / sum(tokens.values())
        return {step: count * token_s for step, count in tokens.items()}

    def _lower_bound(self, case: str, rival: str, link: str) -> dict[str, float]:
        """Return a lower bound on each of a rival's step times: transfer time plus perfectly parallel compute."""
        facts, alone = self.cases[case], self.step_s(case, TRL_ALONE, link)
        wire_s, bounds = 8 * facts["rival_bytes"][rival] / parse_rate(link, field="--links"), {}
        for index in range(1, facts["steps"]):
            alone_s = alone.get(str(index + 1), 0.0)
            # Only DDP overlaps its exchange, and only with the last micro-batch, which is one chat.
            overlap_s = alone_s * facts["last_chat_tokens"][index] / facts["step_tokens"][index] * (rival == "ddp")
            bounds[str(index + 1)] = max(wire_s, alone_s / facts["hosts"] + max(0.0, wire_s - overlap_s))
        return bounds

    def is_hopeless(self, case: str, rival: str, link: str) -> bool:
        """Return whether a baseline can be skipped, because its best possible time exceeds another's measured time."""
        measured = [name for name in (TRL_ALONE, *DISTRIBUTED_RIVALS) if self.find(case, name, link)]
        bound_s = sum(self._lower_bound(case, rival, link).values())
        return any(bound_s > sum(self.step_s(case, name, link).values()) for name in measured if name != rival)


def plan_launches(request: ChatRequest, case: str, results: ChatResults) -> Iterator[tuple[list[str], str]]:
    """Yield (contenders, link) for each run to launch, skipping rivals that cannot beat the results so far."""

    def is_wanted(name: str, link: str) -> bool:
        is_due = request.again or not results.store.is_current(case, launch_name(name, link))
        return is_due and name in (request.contenders or CONTENDERS)

    alone = [name for name in ALONE if is_wanted(name, FREE)]
    groups = [alone] if request.side_by_side else [[name] for name in alone]
    yield from ((names, FREE) for names in groups if names)
    for link in request.links:
        if is_wanted(OURS, link):
            yield [OURS], link
        for rival in sorted(DISTRIBUTED_RIVALS, key=lambda name: sum(results.step_s(case, name, link).values())):
            if is_wanted(rival, link) and not results.is_hopeless(case, rival, link):
                yield [rival], link


def summarize(results: ChatResults) -> Result:
    """Build the result of all cases that were started. The notes name the checks that could not be computed."""
    checks, rows, notes = [], [], []
    for case in (name for name in CHAT_CASES if name in results.cases):
        goals = {
            (SLOWEST, "vs_one_host"): CHAT_CASES[case].goal,
            (SLOWEST, "vs_best_stock"): 2,
            (FAST, "vs_best_stock"): 1,
        }
        links = [link for link in (SLOWEST, SLOW, FAST) if link in CHAT_LINKS or results.find(case, OURS, link)]
        ratios = {(link, name): found for link in links for name, found in _ratios(results, case, link).items()}
        for (link, name), goal in goals.items():
            title = f"{name}@{case}" + ("" if link == SLOWEST else f",{link}")
            if (link, name) in ratios:
                checks.append(make_check(title, ratios[link, name][0], f">= {goal:g}", bounds=PAIRED))
            else:
                notes.append(f"Not measured: {title}.")
        rows += [_ratio_row(results, case, link, name, *found) for (link, name), found in ratios.items()]
        rows += [_launch_row(results, case, name, FREE) for name in ALONE if results.find(case, name, FREE)]
        for link in links:
            names = [*([OURS] if results.find(case, OURS, link) else []), *DISTRIBUTED_RIVALS]
            rows += [_launch_row(results, case, name, link) for name in names]
    for each in (each for each in results.launches if each.case in CHAT_CASES and not each.times.step_s):
        why = f"it chose {each.times.codec} too late, or local steps, whose rounds a short run does not complete"
        notes.append(f'No step of {each.case} was timed at {each.link}, because "auto" has no steady state: {why}.')
    return results.as_result(checks, rows, notes)


def _ratios(results: ChatResults, case: str, link: str) -> dict[str, tuple[Interval, str]]:
    """Return TrainingKit's speedups over one host and over the best rival, each with that baseline's name."""
    ours, ratios = results.step_s(case, OURS, link), {}
    over = {name: ratio for name in CONTENDERS if (ratio := speedup(results.step_s(case, name, link), ours))}
    if OURS_ALONE in over:
        ratios["vs_one_host"] = over[OURS_ALONE], OURS_ALONE
    if TRL_ALONE in over:
        best = min((TRL_ALONE, *DISTRIBUTED_RIVALS), key=lambda name: over[name].value)
        ratios["vs_best_stock"] = over[best], best
    return ratios


def _ratio_row(results: ChatResults, case: str, link: str, name: str, ratio: Interval, against: str) -> dict[str, Any]:
    ours, rivals = results.find(case, OURS, link), [OURS_ALONE] if against == OURS_ALONE else [TRL_ALONE]
    rivals += () if against == OURS_ALONE else DISTRIBUTED_RIVALS
    totals_s = {rival: launch.total_s for rival in rivals if (launch := results.find(case, rival, link))}
    first_to_exit = min(totals_s, key=lambda rival: totals_s[rival])
    assert ours is not None
    return {
        **{"kind": "chat-ratio", "case": case, "link": link, "name": name, "against": against},
        **interval_columns(ratio, "value", "value_low", "value_high"),
        "at_least": results.find(case, against, link) is None,
        "launch_to_exit": totals_s[first_to_exit] / ours.total_s,
        "launch_to_exit_against": first_to_exit,
    }


def _launch_row(results: ChatResults, case: str, name: str, link: str) -> dict[str, Any]:
    facts, launch, step_s = results.cases[case], results.find(case, name, link), results.step_s(case, name, link)
    row = {"kind": "chat-launch", "case": case, "link": link, "contender": name, "is_bound": launch is None}
    row |= _throughput(step_s, facts)
    if launch is None:
        return row | {"sent_bytes": facts["rival_bytes"][name]}
    return row | {
        **launch.model_dump(include={"startup_s", "total_s", "side_by_side"}),
        **launch.times.model_dump(include={"codec", "reason"}),
        "sent_bytes": None if name in ALONE else launch.sent_bytes,
        "last_exchange_s": None if name in ALONE else launch.times.last_exchange_s,
        "first_loss": launch.times.losses[0],
        "last_loss": launch.times.losses[-1],
    }


def _throughput(step_s: Mapping[str, float], facts: Mapping[str, Any]) -> dict[str, Any]:
    tokens = sum(facts["step_tokens"][int(step) - 1] for step in step_s)
    return {
        "timed_steps": len(step_s),
        "step_s": statistics.fmean(step_s.values()) if step_s else None,
        "tokens_per_s": tokens / sum(step_s.values()) if step_s else None,
    }
