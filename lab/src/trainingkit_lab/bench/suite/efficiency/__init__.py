"""Measure what each technique saves in machine-seconds to the same validation loss.

The baseline is tuned fp32 DDP with AdamW, padded batches and restarts from checkpoints, on two unequal hosts. Packing
and fused kernels, mixed precision, Muon, compression, overlap, load balancing and elastic recovery are added in turn.
Times are composed from loss curves, step times and recovery times, and the final configuration is also timed whole.
Each technique's factor depends on the order of the stages.

It takes about 30 minutes on two idle cores, downloads a model, and needs root. The --json file is rewritten after each
trial, and a later command runs only the trials that it lacks. Trials of other inputs, code or CPUs are measured afresh.
`trainingkit bench page` draws the waterfall chart.

The case "pretrain" instead times whole runs of that recipe: on one host against a tuned plain PyTorch GPT, and on two
hosts against one host, PowerSGD and local SGD. Its tuning takes 20 minutes, needs no idle machine, and is kept when the
code changes. Its timed launches take another hour.

Examples:
  trainingkit bench efficiency --cases pretrain --json efficiency-pretrain.json
  trainingkit bench efficiency --json efficiency.json
  trainingkit bench efficiency --cases finetune --links half --data chats.jsonl --json efficiency.json
  trainingkit bench efficiency --no-run --price-per-hour 0.80 --watts 700 --json efficiency.json
"""

from __future__ import annotations

import contextlib
import hashlib
import statistics
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from trainingkit.cluster.machine import cpu_name, has_fast_bf16
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Flag, Settings, one_of, parsed_by
from trainingkit_lab.bench.result import Check, Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.store import Cases, MeasurementStore, stdlib_digest
from trainingkit_lab.bench.suite.efficiency import pretraining
from trainingkit_lab.bench.suite.efficiency.pretraining import CASE, ONE_HOST, PARTS, Comparison, Launch, Outcome
from trainingkit_lab.bench.suite.efficiency.stages import (
    HALF,
    HEADLINE,
    RIVALS,
    SPEEDS,
    Cost,
    Measurement,
    NotMeasured,
    Trial,
    Waterfall,
    Workload,
    fastest,
)
from trainingkit_lab.bench.workers import TimeLimit
from trainingkit_lab.netlab import parse_rate

BOUNDS = "range over seeds, widened by the 90 % intervals of the step times"
_DECODER = {"kind": "llama", "layers": 3, "hidden": 64, "feed_forward": 176, "heads": 4, "kv_heads": 4}
WORKLOADS = {
    "finetune": Workload(
        title="Fine-tune",
        samples=8,
        steps=20,
        eval_every=4,
        eval_samples=16,
        timed_steps=5,
        share=0.95,
        lr=1e-4,
        muon_lr=1e-3,
        rival="powersgd",
    ),
    "scratch": Workload(
        title="From scratch",
        samples=64,
        steps=128,
        eval_every=8,
        eval_samples=128,
        timed_steps=24,
        share=1.0,
        lr=6e-3,
        muon_lr=0.02,
        rival="local-sgd",
        model=_DECODER,
    ),
}
COMPOSITION = {"seeds", "failure_minutes", "price_per_hour", "watts"}
"""The options that determine how stored trials are summarized."""
TINY_TOKENS = 20_000
TINY = {"samples": 2, "steps": 4, "eval_every": 2, "eval_samples": 2, "timed_steps": 3}


class EfficiencySettings(Settings):
    """The options of `bench efficiency`."""

    cases: tuple[Annotated[str, one_of([*WORKLOADS, CASE])], ...] = Field(default=tuple(WORKLOADS), min_length=1)
    """Separated by commas: finetune (all weights of --model, on chats), scratch (a tiny decoder) and pretrain."""
    links: tuple[Annotated[str, one_of((HALF, HEADLINE))], ...] = Field(default=(HALF, HEADLINE), min_length=1)
    """Separated by commas: half (the baseline waits for half of its step) and 2.5mbit. Both have 20 ms of delay."""
    model: str = "EleutherAI/pythia-14m"
    """The fine-tune's causal language model, on the Hub or in a folder."""
    data: Path | None = None
    """The fine-tune's chats, as a .jsonl file. By default, chats are built from Python's standard library."""
    seeds: int = Field(default=2, ge=1, le=100)
    """Loss curves per configuration. For pretrain, the default is three whole runs."""
    corpus: Path | None = None
    """pretrain: a text file or folder. Default: the source of Python's standard library."""
    size: str = "1M"
    """pretrain: the number of parameters."""
    tokens: int = Field(default=1_300_000, ge=10_000)
    """pretrain: the token budget of the plain GPT, and of the one host that two hosts must match."""
    rate: Annotated[str, parsed_by(parse_rate)] | None = None
    """pretrain: the link between two hosts, such as 25mbit. Default: one at which fp32 DDP waits for 90% of a step."""
    keep_one_host: Flag = False
    """pretrain: keep the stored runs on one host although the code has changed, to tune what only two hosts use."""
    parts: tuple[Annotated[str, one_of(PARTS)], ...] = Field(default=PARTS, min_length=1)
    """pretrain: what to run, separated by commas. A part also runs the missing launches that it depends on."""
    failure_minutes: float = Field(default=10.0, ge=1, le=1e6)
    """The mean time between two failures of either host."""
    price_per_hour: float | None = Field(default=None, gt=0)
    """The price of both hosts together, in any currency. Adds the cost per million tokens."""
    watts: float | None = Field(default=None, gt=0)
    """The power of both hosts together. Adds an estimate of the energy, which is not metered."""
    scale: Annotated[str, one_of(["full", "tiny"])] = "full"
    """"tiny" takes a few steps of two samples, to test the benchmark."""
    minutes: float | None = Field(default=None, gt=0)
    """Total time limit. Default: no limit."""
    no_run: Flag = False
    """Build the result from the trials in the --json file only, for example with another price or failure rate.
    Those options and --seeds then default to the stored values."""


@dataclass(frozen=True)
class Progress:
    """The benchmark's state: its context, its time limit, and the options that `--no-run` reads from `--json`."""

    context: Context
    limit: TimeLimit
    inherited: dict[str, Any]


def measure(settings: EfficiencySettings, context: Context) -> Progress:
    """Run the trials whose results are not yet in the `--json` file."""
    progress = Progress(context, TimeLimit(settings.minutes), {})
    stored = context.store.resume(settings.json_, "efficiency", _unpack_cases, partial(summarize, settings, progress))
    if settings.no_run:
        inherited = {name: stored.facts[name] for name in COMPOSITION - settings.model_fields_set} if stored else {}
        return Progress(context, progress.limit, inherited)
    with progress.limit, tempfile.TemporaryDirectory() as folder:
        for case in dict.fromkeys(settings.cases):
            context.show(Status("preparing the model and the data"))
            if case == CASE:
                _measure_pretraining(settings, context, Path(folder))
            else:
                _measure_case(case, settings, context, Path(folder, "chats.jsonl"))
    return progress


def _unpack_cases(stored: Result) -> Cases:
    return {
        case: (
            trials["workload"] if case == CASE else check(Workload, trials["workload"]).model_dump(),
            {
                name: check(Outcome if case == CASE else Measurement, each)
                for name, each in trials.get("measurements", {}).items()
            },
        )
        for case, trials in stored.facts["trials"].items()
    }


def open_waterfall(
    store: MeasurementStore,
    case: str,
    link: str,
    settings: EfficiencySettings,
    run: Callable[[Trial], Measurement] | None = None,
) -> Waterfall:
    """Build a workload's ablation from stored trials. A missing trial calls `run`, or else raises `NotMeasured`."""
    workload = WORKLOADS[case].model_copy(update=store.work.get(case))
    mtbf_s = 60 * settings.failure_minutes
    return Waterfall(workload, link, settings.seeds, mtbf_s, partial(_load_or_run, store, case, run))


def _load_or_run(store: MeasurementStore, case: str, run: Callable[[Any], Any] | None, trial: Trial | Launch) -> Any:
    name = trial.describe() if isinstance(trial, Launch) else trial.name
    if name not in store.cases.get(case, ()):
        if run is None:
            raise NotMeasured
        store.add(case, name, run(trial))
    return store.cases[case][name]


def _open_comparison(store: MeasurementStore, run: Callable[[Launch], Outcome] | None = None) -> Comparison:
    work = store.work[CASE]
    return Comparison(work["parameters"], run=partial(_load_or_run, store, CASE, run), **work["plan"])


def _measure_pretraining(settings: EfficiencySettings, context: Context, folder: Path) -> None:
    from trainingkit_lab.bench.suite.efficiency.whole_runs import WholeRuns

    store = context.store
    plan: dict[str, Any] = {"tokens": TINY_TOKENS if settings.scale == "tiny" else settings.tokens}
    plan["rate"] = settings.rate or ""
    plan["seeds"] = settings.seeds if "seeds" in settings.model_fields_set else pretraining.SEEDS
    runs = WholeRuns(settings.corpus, settings.size, plan["tokens"], folder, context.show)
    store.begin(CASE, runs.work, runs.work["data"])
    store.work[CASE] = runs.work | {"plan": plan}  # Another plan selects other launches, but outdates none.
    timed = [name for name, outcome in store.cases[CASE].items() if outcome.times_our_code]
    if settings.keep_one_host:
        timed = [name for name in timed if not name.startswith(f"method {ONE_HOST},")]
    store.discard(CASE, *(name for name in timed if not store.is_current(CASE, name)))
    _open_comparison(store, runs.run).measure(settings.parts)


def _measure_case(case: str, settings: EfficiencySettings, context: Context, chats: Path) -> None:
    facts = {"cpu": cpu_name(), "has_bf16": has_fast_bf16(), **(TINY if settings.scale == "tiny" else {})}
    if case == "finetune":
        chats = _find_chats(settings.data, chats)
        facts["title"] = f"Fine-tune of {Path(settings.model).name}"
        facts["data"] = hashlib.sha256(chats.read_bytes()).hexdigest()[:16]
    workload = WORKLOADS[case].model_copy(update=facts)
    from trainingkit_lab.bench.suite.efficiency.launches import Launcher

    with contextlib.ExitStack() as stack:
        launcher = Launcher(workload, settings.model, chats, stack, context.show)
        context.store.begin(case, workload.model_dump(), workload.data or stdlib_digest(), same_code=True)
        for link in settings.links:
            waterfall = open_waterfall(context.store, case, link, settings, launcher.measure)
            _ = waterfall.free, waterfall.stages, waterfall.rivals


def _find_chats(data: Path | None, default: Path) -> Path:
    if data is None:
        from trainingkit_lab.bench.suite.finetune.workload import write_default_chats

        write_default_chats(default)
        return default
    if data.suffix != ".jsonl" or not data.is_file():
        raise ConfigError(
            "The chats must be in one JSON Lines file.",
            field="--data",
            found=str(data),
            expected="an existing file whose name ends with .jsonl",
            next_step="Write one chat per line into such a file, or omit --data.",
        )
    return data.absolute()


def summarize(settings: EfficiencySettings, progress: Progress) -> Result:
    """Build the result for each fully measured workload and link, and list the incomplete ones in the notes."""
    settings, store = settings.model_copy(update=progress.inherited), progress.context.store
    checks, rows, notes = [], [], []
    if CASE in store.work:
        checks, rows, notes = pretraining.summarize(_open_comparison(store), store.work[CASE]["bytes_per_token"])
    elif CASE in settings.cases:
        notes.append(f"Not measured: {CASE}.")
    for case, link in ((case, link) for case in WORKLOADS for link in (HALF, HEADLINE)):
        try:
            waterfall = open_waterfall(store, case, link, settings)
            rows += [{"case": case, "link": link, **row} for row in list(_rows(waterfall, settings))]
            checks += _checks(waterfall, f"{case},{link}")
            if waterfall.whole_run(waterfall.final) is None:
                notes.append(f"Not measured: the whole run and the recovery of {case},{link}.")
        except NotMeasured:
            notes += [f"Not measured: {case},{link}."] if case in settings.cases and link in settings.links else []
    facts = settings.model_dump(include=COMPOSITION) | {"trials": {}}
    for case, work in store.work.items():
        measurements = {name: each.model_dump(exclude_defaults=True) for name, each in store.cases[case].items()}
        facts["trials"][case] = {"workload": work, "measurements": measurements}
    command = store.commands(progress.context.command)
    result = make_result("efficiency", command=command, checks=checks, rows=rows, facts=facts, notes=notes)
    return progress.limit.annotate(result, "trials")


def _checks(waterfall: Waterfall, name: str) -> list[Check]:
    final, rival = waterfall.final, fastest(waterfall.rivals)
    return [
        make_check(f"total_factor@{name}", final.gain_over(waterfall.baseline), ">= 20", bounds=BOUNDS),
        make_check(f"vs_best_stock@{name}", final.gain_over(rival), ">= 1", bounds=BOUNDS),
    ]


def _rows(waterfall: Waterfall, settings: EfficiencySettings) -> Iterator[dict[str, Any]]:
    """Yield table rows for the baseline, each technique, the total and the rivals. "factor" is a row's speedup."""

    def row(kind: str, name: str, cost: Cost, before: Cost) -> dict[str, Any]:
        steps, hours = statistics.fmean(cost.steps), cost.seconds * cost.machines / sum(SPEEDS) / 3600
        price = settings.price_per_hour and settings.price_per_hour * hours
        return {
            **{"kind": kind, "name": name, "reached": cost.reached, "steps": steps, "step_s": cost.step_s.value},
            **{"slowdown": cost.slowdown, "seconds": cost.seconds, "machine_s": cost.seconds * cost.machines},
            **interval_columns(cost.gain_over(before), "factor", "factor_low", "factor_high"),
            "price": price,
            "price_per_million_tokens": price and price * 1e6 / (steps * waterfall.free.tokens),
            "estimated_wh": settings.watts and settings.watts * hours,
        }

    baseline, final = waterfall.baseline, waterfall.final
    waits = 1 - statistics.fmean(waterfall.free.step_s) / baseline.step_s.value
    about = {"title": waterfall.workload.title, "rate": waterfall.link, "waits": waits, "target": waterfall.target}
    yield row("baseline", "fp32 DDP, AdamW", baseline, baseline) | about
    for stage in waterfall.stages:
        measured = row("stage", stage.name, stage.cost, stage.before) if stage.cost else {}
        yield measured | {"kind": "stage", "name": stage.name, "kept": stage.kept, "note": stage.note}
    total = row("total", "TrainingKit", final, baseline)
    if (whole := waterfall.whole_run(final)) is not None:
        steps, loss = whole.losses[0]
        total |= {"whole_s": whole.whole_s, "composed_s": steps * final.step_s.value, "whole_loss": loss}
    yield total
    for rival in waterfall.rivals:
        about = {"best": rival is fastest(waterfall.rivals), "note": "Muon" if rival.trial.muon_lr else "AdamW"}
        yield row("rival", RIVALS[rival.trial.method], rival, baseline) | about


BENCHMARK = Benchmark(
    EfficiencySettings,
    measure,
    summarize,
    smallest="--cases scratch --links half --scale tiny --seeds 1",
    passed=lambda result: result.holds and not result.notes,
)
