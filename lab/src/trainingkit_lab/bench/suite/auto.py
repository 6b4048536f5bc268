"""Compare the throughput of sync.codec = "auto" with hand-picked codecs, and with plain DDP on an unshaped link.

Two emulated hosts fine-tune on chats with the bundled recipe. Short runs of all contenders alternate in the same
processes, on the same batches. It takes about 7 minutes on two idle cores, and needs root or user namespaces.

Examples:
  trainingkit bench auto --json auto.json
  trainingkit bench auto --data chats.jsonl --links 2.5mbit --rounds 4 --json auto.json
  trainingkit bench auto --case full --links 10mbit --codec 'hidden|lowrank(8)|int4+embeddings'
"""

from __future__ import annotations

import os
import statistics
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from pydantic import Field

from trainingkit.config.local_settings import as_overrides
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import Section, check
from trainingkit.core.status import ProgressEstimator, Status
from trainingkit.sync.codec_setting import AUTO_CODEC, NO_CODEC
from trainingkit.sync.section import SyncSection
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.paired import shuffle_round
from trainingkit_lab.bench.result import Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.store import Cases
from trainingkit_lab.bench.throughput import PAIRED, STEADY, RunTimes, read_step_times, speedup
from trainingkit_lab.bench.workers import TimeLimit, Worker, run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.spec import UNSHAPED

HOSTS, DELAY_S, DEADLINE_S = 2, 0.02, 7200.0
CASE = "links"
LOW_RANK = "lowrank({})|int4+embeddings"
HAND_PICKED = {
    "lora": (NO_CODEC, "all|int4", "hidden|all|int8"),
    "full": (LOW_RANK.format(16), f"hidden|{LOW_RANK.format(16)}", f"hidden|{LOW_RANK.format(4)}"),
}


class AutoSettings(Settings):
    """The options of `bench auto`."""

    model: str = "EleutherAI/pythia-14m"
    """A causal language model on the Hub or in a folder."""
    data: str | None = None
    """A file of chats. By default, chats of realistic lengths are built from Python's standard library."""
    case: Literal["lora", "full"] = "lora"
    """Whether adapters or all weights are trained."""
    links: tuple[str, ...] = Field(default=("2.5mbit", "10mbit", "100mbit", UNSHAPED), min_length=1)
    """Rates, separated by commas. All but unshaped have a delay of 20 ms."""
    codec: list[str] | None = None
    """A hand-picked codec for the shaped links, without local steps. May be repeated. Default: three for each case."""
    steps: int = Field(default=8, ge=2, le=10_000)
    """Steps per run. Those after the first step with the final codec are timed."""
    rounds: int = Field(default=2, ge=1, le=100)
    """Runs of each contender on each link."""
    json_: Path | None = None
    """Write the result to this JSON file after each link. The other links of a result with the same work are kept."""


class LinkRuns(Section):
    """Each contender's runs on one link, and the command that measured them."""

    command: str
    runs: dict[str, list[RunTimes]]


@dataclass(frozen=True)
class Measurements:
    """The workload's settings, the training runs by link, and whether the benchmark was interrupted."""

    work: dict[str, Any]
    links: dict[str, LinkRuns]
    limit: TimeLimit


def measure(settings: AutoSettings, context: Context) -> Measurements:
    """Time the contenders in one launch per link. After Ctrl-C, return the links that have finished."""
    store, limit = context.store, TimeLimit(None)

    def so_far() -> Measurements:
        return Measurements(store.work[CASE], store.cases[CASE], limit)

    store.resume(settings.json_, "auto", _unpack_cases, lambda: summarize(settings, so_far()))
    specs = [LabSpec(HOSTS, link, delay_s=0.0 if link == UNSHAPED else DELAY_S) for link in settings.links]
    hand_picked = _hand_picked_codecs(settings)
    context.show(Status("preparing the model and the batches"))
    from trainingkit_lab.bench.suite.finetune import workload

    with workload.open_chats(settings.data) as data:
        fixed = as_overrides(STEADY | {"run.threads": 1, "run.device": "cpu"})
        case = workload.prepare_case(settings.case, settings.model, data, settings.steps, settings=fixed)
        machine = workload.measure_machine(case.recipe, 1, on_gpu=False)
        work = {"case": settings.case, **workload.describe_work(settings.model, settings.data, case, machine)}
        store.begin(CASE, work, work["batches"])
        with limit:
            for spec in specs:
                codecs = [AUTO_CODEC, *([NO_CODEC] if spec.link == UNSHAPED else hand_picked)]
                order = shuffle_round(codecs, 0, 0)
                # Reversing the order in every other round cancels a steady drift of the machine's speed.
                plan = [codec for number in range(settings.rounds) for codec in order[:: -1 if number % 2 else 1]]
                with Lab(spec) as lab:
                    job, pace = (case.overrides, plan, spec.link), ProgressEstimator(context.show)
                    runs = run_in_lab(lab, train_in_turn, job, deadline_s=DEADLINE_S, on_report=pace)
                store.add(CASE, spec.link, LinkRuns(command=context.command, runs={c: runs[c] for c in codecs}))
    return so_far()


def _hand_picked_codecs(settings: AutoSettings) -> list[str]:

    codecs = list(dict.fromkeys(settings.codec or HAND_PICKED[settings.case]))
    for codec in codecs:
        setting = check(SyncSection, {"codec": codec}).setting
        if setting.is_auto or setting.local_steps:
            raise ConfigError(
                "A hand-picked codec must be fixed, and exchange gradients in every step.",
                field="--codec",
                found=codec,
                next_step="Choose another. `bench network` times local steps.",
            )
    return codecs


def _unpack_cases(stored: Result) -> Cases:
    return {CASE: (stored.facts["work"], {link: check(LinkRuns, each) for link, each in stored.facts["links"].items()})}


def train_in_turn(job: tuple[list[str], list[str], str], worker: Worker) -> dict[str, list[RunTimes]]:
    """Train once per codec, pinned to one core. `job` is (recipe overrides, codecs in order, link)."""
    from trainingkit.trainer.trainer import Trainer

    overrides, plan, link = job
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[worker.rank % len(cores)]})
    runs: dict[str, list[RunTimes]] = {}
    for number, codec in enumerate(plan):
        worker.report(link, number / len(plan), contender=codec)
        folder = RunFolder(worker.folder / f"run-{number}")
        Trainer("finetune", [*overrides, *as_overrides({"sync.codec": codec})], run=folder).fit()
        runs.setdefault(codec, []).append(read_step_times([folder]))
    return runs


def summarize(settings: AutoSettings, measured: Measurements) -> Result:
    """Compare "auto" with each contender on each link, and check it against the fastest."""
    checks, rows, notes = [], [], []
    for link, of_link in measured.links.items():
        step_s = {
            codec: {f"{number}/{step}": s for number, run in enumerate(runs) for step, s in run.step_s.items()}
            for codec, runs in of_link.runs.items()
        }
        auto_s = step_s[AUTO_CODEC]
        ratios = {codec: r for codec, own in step_s.items() if codec != AUTO_CODEC and (r := speedup(own, auto_s))}
        for codec, runs in of_link.runs.items():
            chosen = ", ".join(dict.fromkeys(run.codec for run in runs if run.codec))
            row = {"link": link, "codec": f"auto: {chosen}" if chosen else codec, "timed_steps": len(step_s[codec])}
            row["step_s"] = statistics.fmean(step_s[codec].values()) if step_s[codec] else None
            rows.append(
                row | (interval_columns(ratios[codec], "speed_of_auto", "low", "high") if codec in ratios else {})
            )
        name, goal = ("vs_plain", ">= 0.98") if link == UNSHAPED else ("vs_best_hand_picked", ">= 0.95")
        if ratios:
            checks.append(
                make_check(f"{name}@{link}", min(ratios.values(), key=lambda r: r.value), goal, bounds=PAIRED)
            )
        else:
            notes.append(f'Not measured: {name}@{link}. "auto" chose local steps, or decided too late for --steps.')
    about = "{model} ({case}) on {data}: runs of {steps} steps of {samples_per_step} chats, with {tokens:,} tokens."
    links = {link: each.model_dump() for link, each in measured.links.items()}
    result = make_result(
        "auto",
        command="; ".join(dict.fromkeys(each.command for each in measured.links.values())),
        checks=checks,
        rows=rows,
        facts={"hosts": HOSTS, "work": measured.work, "links": links},
        notes=[about.format(**measured.work), *notes],
    )
    return measured.limit.annotate(result, "links")


BENCHMARK = Benchmark(
    AutoSettings,
    measure,
    summarize,
    smallest="--links unshaped --steps 4 --rounds 1",
    passed=lambda result: result.holds and len(result.checks) == len(result.facts["links"]),
)
