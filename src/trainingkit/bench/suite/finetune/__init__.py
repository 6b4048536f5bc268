"""Time `trainingkit train finetune` against TRL's defaults and its fastest settings, on the same batches.

Reports real tokens per second, start-up, peak memory and the share of the measured matmul peak. Runs on the first
GPU if there is one. Takes about 10 minutes on two idle CPU cores. Needs TRL: pip install 'trainingkit[bench]'.

Examples:
  trainingkit bench finetune --json finetune.json
  trainingkit bench finetune --data chats.jsonl --cases lora --rounds 3
  trainingkit bench finetune --json finetune.json --contenders trainingkit
"""

from __future__ import annotations

import contextlib
import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from trainingkit.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit.bench.paired import order
from trainingkit.bench.result import Check, Result, make_check, make_result, read, write
from trainingkit.bench.stats import FEWEST, Interval, figure_interval
from trainingkit.bench.suite.finetune.contenders import CONTENDERS, DEFAULT, OURS, Launch, launch, require_trl
from trainingkit.bench.workers import STOPPED
from trainingkit.cluster.machine import VERSIONED, describe_versions
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import check_json_path
from trainingkit.core.status import Status

GOALS = {"lora": ">= 2", "full": ">= 1.6"}
"""The required speedup in each case."""
LOSS_GOAL = "<= 0.03"
PAIRED, RANGE = "90 % interval over paired steps", "range over launches"


class FinetuneSettings(Settings):
    """The options of `bench finetune`."""

    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct"
    """A causal language model with a chat template: a Hugging Face Hub name or a folder."""
    data: str | None = None
    """A file of chats. By default, chats of realistic lengths are built from Python's standard library."""
    cases: tuple[Annotated[str, one_of(GOALS)], ...] = Field(default=("lora", "full"), min_length=1)
    """What is trained, separated by commas: lora, full (all weights)."""
    contenders: tuple[Annotated[str, one_of(CONTENDERS)], ...] | None = Field(default=None, min_length=1)
    """Separated by commas: trainingkit, trl-default, trl-unpadded, trl-padding-free, trl-padded. Default: all of them,
    except trl-padded on a CPU."""
    steps: int | None = Field(default=None, ge=2, le=10_000)
    """Steps per launch, of which the first is not timed. An interval needs five timed steps over all rounds.
    Default: 6 on a CPU and 30 on a GPU."""
    rounds: int = Field(default=1, ge=1, le=100)
    """Launches of each contender in each case."""
    threads: int | None = Field(default=None, ge=1, le=1024)
    """CPU threads of every contender. Default: one per physical core."""
    json_: Path | None = None
    """Write the result to this JSON file after each launch. If it holds a result with the same settings, the cases
    and contenders that do not run now are kept."""


@dataclass(frozen=True)
class Measurements:
    """The finished launches, the settings that they share, and caveats."""

    launches: list[Launch]
    facts: dict[str, Any]
    notes: Sequence[str] = ()


def measure(settings: FinetuneSettings, context: Context) -> Measurements:
    """Launch the contenders one at a time. After Ctrl-C, return the launches that have finished.

    Raises:
        ConfigError, DataError, ModelError: If TRL is missing, or an input cannot be used.
        ClusterError: If a contender fails.
    """
    check_json_path(settings.json_)
    context.show(Status("preparing the model and the batches"))
    require_trl()
    from trainingkit.bench.suite.finetune import workload
    from trainingkit.device import find_cuda

    on_gpu = find_cuda().count > 0
    steps = settings.steps or (30 if on_gpu else FEWEST + 1)
    names = list(dict.fromkeys(settings.contenders or (CONTENDERS if on_gpu else CONTENDERS[:-1])))
    with tempfile.TemporaryDirectory() as temporary:
        default_chats = Path(temporary, "chats.jsonl")
        if settings.data is None:
            workload.write_default_chats(default_chats)
        data = settings.data or str(default_chats)
        cases = [workload.prepare_case(name, settings.model, data, steps) for name in dict.fromkeys(settings.cases)]
        machine = workload.measure_machine(cases[0].recipe, settings.threads, on_gpu=on_gpu)
        facts = workload.describe_work(settings.model, settings.data, cases[0], machine)
        earlier, notes = _earlier_launches(settings.json_, facts)
        launches = [each for each in earlier if each.case not in settings.cases or each.contender not in names]
        plan = [(case, name) for case in cases for number in range(settings.rounds) for name in order(names, number, 0)]
        try:
            for index, (case, name) in enumerate(plan, start=1):
                launches.append(launch(case, name, machine, context, f"{index} of {len(plan)}"))
                if settings.json_ is not None:
                    write(summarize(settings, Measurements(launches, facts, notes)), settings.json_)
        except KeyboardInterrupt:
            if not launches:
                raise
            return Measurements(launches, facts | {STOPPED: True}, [*notes, "The benchmark was interrupted."])
    return Measurements(launches, facts, notes)


def _earlier_launches(path: Path | None, facts: dict[str, Any]) -> tuple[list[Launch], list[str]]:
    """Return the launches of an earlier result with the same settings, and a note if they differ."""
    with contextlib.suppress(ConfigError, KeyError, TypeError):
        if path is not None and (earlier := read(path)).bench == "finetune":
            if changed := [name for name, value in facts.items() if earlier.facts[name] != value]:
                return [], [f"An earlier result was replaced, because it differed in: {', '.join(changed)}."]
            return [Launch(**each) for each in earlier.facts["launches"]], []
    return [], []


def summarize(settings: FinetuneSettings, measured: Measurements) -> Result:
    """Build the result: a row for each case and contender, and the checks whose contenders have run."""
    launches, facts = measured.launches, measured.facts
    rows, checks, remarks = [], [], []
    peak_flops = max(each.peak_flops for each in launches)
    for case in GOALS:
        of_case = [each for each in launches if each.case == case]
        by_contender = {name: own for name in CONTENDERS if (own := [e for e in of_case if e.contender == name])}
        rows += [_row(own, peak_flops) for own in by_contender.values()]
        if OURS in by_contender and len(by_contender) > 1:
            rival_step_s = {name: _mean_step_s(own) for name, own in by_contender.items() if name != OURS}
            best = min(rival_step_s, key=lambda name: rival_step_s[name])
            checks += _compare(case, by_contender, best)
            remarks.append(f"In the case {case}, the fastest TRL contender that ran is {best}.")
    work = "{model} on {data}: {steps} steps of {samples_per_step} samples, with {tokens} real tokens, of which "
    work += "{labeled_tokens} carry a loss. Device {device}, {compute}, threads: {threads}."
    remarks.insert(0, f"{work.format(**facts)} The matmul peak is {peak_flops / 1e9:.0f} GFLOP/s.")
    return make_result(
        "finetune",
        command="; ".join(dict.fromkeys(each.command for each in launches)),
        checks=checks,
        rows=rows,
        facts=facts | {"launches": [asdict(each) for each in launches]},
        notes=[*remarks, *measured.notes],
        versions=describe_versions((*VERSIONED, "trl", "peft")),
    )


def _mean_step_s(launches: Sequence[Launch]) -> float:
    return statistics.fmean(seconds for each in launches for seconds in each.step_s)


def _row(launches: Sequence[Launch], peak_flops: float) -> dict[str, Any]:
    first = launches[0]
    timed_s = _mean_step_s(launches) * len(first.step_s)
    gpu = {"peak_gpu_gb": max(each.gpu_bytes for each in launches) / 1e9} if first.gpu_bytes else {}
    return {
        "case": first.case,
        "trainer": first.contender,
        "tokens_per_s": first.tokens / timed_s,
        "share_of_matmul_peak": first.flops / timed_s / peak_flops,
        "start_up_s": statistics.median(each.startup_s for each in launches),
        "evaluation_s": statistics.median(each.evaluation_s for each in launches) or None,
        "launch_to_exit_s": statistics.median(each.total_s for each in launches),
        "peak_ram_gb": max(each.host_bytes for each in launches) / 1e9,
        **gpu,
        "first_loss": first.losses[0],
        "last_loss": first.losses[-1],
    }


def _compare(case: str, by_contender: dict[str, list[Launch]], best: str) -> list[Check]:
    import numpy as np

    ours = by_contender[OURS]
    rivals = [each for name, own in by_contender.items() if name != OURS for each in own]

    def speedup(label: str, name: str) -> Check:
        pairs = [
            pair
            for a, b in zip(by_contender[name], ours, strict=False)  # a part may have had fewer rounds
            for pair in zip(a.step_s, b.step_s, strict=True)
        ]
        interval = figure_interval(list(zip(*pairs, strict=True)), np.divide, statistic=np.mean)
        return make_check(f"{label}[{case}]", interval, GOALS[case], bounds=PAIRED)

    def at_most(label: str, own: Sequence[float], other: Sequence[float]) -> Check:
        ratio = statistics.median(own) / statistics.median(other)
        interval = Interval(ratio, min(own) / max(other), max(own) / min(other))
        return make_check(f"{label}[{case}]", interval, "<= 1", bounds=RANGE)

    def memory(launches: Sequence[Launch]) -> list[int]:
        return [each.gpu_bytes or each.host_bytes for each in launches]

    gaps = [float(np.max(np.abs(np.divide(each.losses, ours[0].losses) - 1))) for each in rivals]
    return [
        *([speedup("vs_trl_best", best)] if set(by_contender) != {OURS, DEFAULT} else []),
        *([speedup("vs_trl_default", DEFAULT)] if DEFAULT in by_contender else []),
        at_most("startup_vs_trl", [each.startup_s for each in ours], [each.startup_s for each in rivals]),
        at_most("memory_vs_trl_best", memory(ours), memory(by_contender[best])),
        make_check(f"loss_gap[{case}]", Interval(max(gaps), min(gaps), max(gaps)), LOSS_GOAL, bounds=RANGE),
    ]


BENCHMARK = Benchmark(FinetuneSettings, measure, summarize, smallest="--cases lora --contenders trainingkit --steps 2")
