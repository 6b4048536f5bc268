"""Time TrainingKit on one or several hosts against TRL and stock PyTorch.

--cases selects one comparison below. The README's fine-tuning figures come from long-job, which is not the default.

whole-job times a LoRA fine-tune with the defaults from launch to exit, in three alternating rounds: TRL's fastest
settings, one host, and two invited hosts at 10 Mbit/s, with and without int8. It takes about an hour.
long-job trains for 48 steps with empty caches, and its second host joins an open run. Each host has one core.
With --all-cores, it compares one host with TRL over 24 steps, and both have their default threads.

The script cases time an unchanged TRL script under `trainingkit train`. script-sft and script-dpo compare one host with
`python SCRIPT`, at TRL's default and fastest settings. script-dpo-hosts and script-grpo-hosts compare the steps of two
hosts at 10 Mbit/s with those of one. Together they take about 35 minutes.

launch times your own torchrun scripts, which the TOML file --data describes, to DDP's validation loss under
`trainingkit launch`, with PowerSGD and on one host. It also compares their steps with torchrun's on a fast link.

The chat cases measure the start-up and throughput of the finetune recipe against TRL on one host and with bf16 DDP,
PowerSGD and local SGD. They use no invitation, and evaluate only at the start and the end. Local SGD has one round per
launch, and would be faster with a longer period. A skipped rival is bounded by its transfer time plus its share of
TRL's time on one host, minus their possible overlap. Together they take about 45 minutes. A repeated command runs only
the launches that its --json file lacks for the installed code. The intervals omit the variation between launches.

scratch, full and lora are the default. They measure the time from launch to a target loss with hand-picked codecs, and
compose most rivals' times from steps and step times. Run --part tune first. Each of the two commands takes about an
hour, and caches its measurements. Expect no gain over tuned stock PyTorch in these jobs of a minute or two.

All cases need an idle machine and the right to create network namespaces. Most download models, and those that
compare with TRL need it installed.

Examples:
  trainingkit bench headline --cases long-job --all-cores --json default.json
  trainingkit bench headline --cases whole-job --cold --json job.json
  trainingkit bench headline --cases script-sft,script-dpo --data chats.jsonl --json scripts.json
  trainingkit bench headline --cases launch --data scripts.toml --json launch.json
  trainingkit bench headline --cases chat-lora,chat-full,chat-lora-4 --json chats.json
  trainingkit bench headline --cases scratch,full,lora --json headline.json

Exits with 0 if all checks were measured with tuned settings and pass, and otherwise with 1.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Self

from pydantic import Field, model_validator

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import cache_folder
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Flag, Settings, one_of, option_name
from trainingkit_lab.bench.result import Result, finite_or_none, make_check, make_result, require_writable
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.headline import chats, launched, long_job, scripts, whole_job
from trainingkit_lab.bench.suite.headline.cases import DELAY_S, FREE, LABELS, LINKS, PLANS, SLOW, STOCK, Job, Plan
from trainingkit_lab.bench.suite.headline.chats import CHAT_CASES, CHAT_LINKS, CONTENDERS, SLOWEST, ChatResults
from trainingkit_lab.bench.suite.headline.scripts import SCRIPT_CASES
from trainingkit_lab.bench.workers import TimeLimit

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.headline.measurements import Cache, Timing

PARTS = ("tune", "curves", "times", "clock", "free", "auto")
JOB = whole_job.CASE.name
LONG_JOB = long_job.CASE.name
JOB_DEFAULTS = {JOB: whole_job.DEFAULTS, LONG_JOB: long_job.DEFAULTS}
CASES = [*CHAT_CASES, *JOB_DEFAULTS, *SCRIPT_CASES, launched.CASE, *PLANS]
AUTO = "auto_vs_recipe"
GOALS = {"vs_best_stock": ">= 3", "vs_one_host": ">= 1.5", "of_free_network": ">= 0.85", AUTO: "<= 1.15"}
CASE_GOALS = {"vs_best_stock@lora": ">= 1"}
BOUNDS = "range over repeats"
CHAT_OPTIONS = ("model", "data", "steps", "contenders", "again", "side_by_side")
JOB_OPTIONS = ("cold", "trl_dtype", "report", "all_cores")
TARGET_OPTIONS = ("part", "repeats", "cache")


class HeadlineSettings(Settings):
    """The options of `bench headline`."""

    cases: tuple[Annotated[str, one_of(CASES)], ...] = Field(default=tuple(PLANS), min_length=1)
    """The cases of one comparison, separated by commas. Chat cases: chat-lora (SmolLM2-135M on 2 hosts), chat-full
    (distilgpt2 on 2 hosts) and chat-lora-4 (4 hosts). whole-job takes their options too. The script cases take --model,
    --data, --steps, --repeats, --trl-dtype and --again, and launch takes --data and --repeats. scratch trains a small
    decoder on 4 hosts, and full and lora train distilgpt2 on 2."""
    model: str | None = None
    """Chat cases: a causal language model on the Hub or in a folder, in place of each case's own."""
    data: str | None = None
    """Chat cases: a file of chats. By default, chats of realistic lengths are built from Python's standard library."""
    steps: int = Field(default=chats.DEFAULT_STEPS, ge=2, le=10_000)
    """Chat cases: steps per launch. Those after the first step with the final codec are timed, and an interval needs
    two of them. whole-job defaults to 8, and long-job to 48."""
    contenders: tuple[Annotated[str, one_of(CONTENDERS)], ...] | None = Field(default=None, min_length=1)
    """Chat cases: what to launch, separated by commas: trainingkit-one-host, trl-one-host, trainingkit, local-sgd,
    powersgd, ddp. Default: all. A rival is skipped if its lower bound shows that it cannot be the fastest. whole-job
    has only the first three."""
    again: Flag = False
    """Chat cases: repeat the launches that the --json file already holds."""
    side_by_side: bool = True
    """Chat cases: run two one-host contenders at once, on neighboring hosts."""
    cold: Flag = False
    """whole-job: start without cached tokens or kernels, and send the data to the second host with --share-data.
    long-job does so by default."""
    trl_dtype: Annotated[str, one_of(["fp32", "bf16"])] | None = None
    """whole-job and long-job: skip the trials of TRL's settings, and run it in fp32 or bf16, on one chat at a time.
    Script cases: fp32 runs the plain script with bf16=False, for CPUs whose emulated bf16 is too slow to measure."""
    report: Path | None = None
    """long-job: add a run whose second host is killed and returns, and save its HTML report in this file."""
    all_cores: Flag = False
    """long-job: run only TRL and one host, one after the other, with a thread per core."""
    part: tuple[Annotated[str, one_of(PARTS)], ...] = PARTS[1:]
    """Parts, separated by commas: curves (loss curves), times (the rivals' step times), clock (whole runs of
    trainingkit train and the best rival), free (the former on an unshaped link), auto (the former with
    sync.codec = "auto"), and tune (the loss curves of all tuning trials)."""
    links: tuple[Annotated[str, one_of((SLOWEST, *LINKS))], ...] = LINKS
    """The links of the parts clock and auto, separated by commas. All have a delay of 20 ms. The chat cases default to
    2.5mbit,100mbit instead, and whole-job and long-job to 10mbit."""
    repeats: int = Field(default=1, ge=1)
    """How often each whole run is timed. A check needs at least two repeats to have bounds and pass. whole-job
    defaults to 3, and long-job to 2."""
    minutes: float | None = Field(default=None, gt=0)
    """Total time limit. Measurements that do not fit are skipped. Default: no limit."""
    no_run: Flag = False
    """Build the result from cached measurements or the --json file only, and list what is missing."""
    cache: Path | None = None
    """Where measurements are kept. Default: the user's cache folder."""

    @model_validator(mode="after")
    def _refuse_options_without_effect(self) -> Self:
        if len(set(map(_kind_of, self.cases))) > 1:
            raise ConfigError(
                "whole-job, the other chat cases, script cases and cases with a target loss cannot share a result.",
                field="--cases",
                found=",".join(self.cases),
                next_step="Run the kinds separately, each with its own --json file.",
            )
        is_job = self.cases[0] in JOB_DEFAULTS
        refused = ("part", "cache") if is_job else TARGET_OPTIONS
        if JOB in self.cases:
            refused += ("report", "all_cores")
        if self.all_cores:
            refused += ("report", "links", "side_by_side")
        if self.cases[0] in SCRIPT_CASES:
            refused = ("part", "cache", "contenders", "links", "side_by_side")
        refused = (*(refused if self.is_chat else CHAT_OPTIONS), *(() if is_job else JOB_OPTIONS))
        if self.cases[0] in SCRIPT_CASES:
            refused = tuple(name for name in refused if name != "trl_dtype")
        if launched.CASE in self.cases:
            refused = ("part", "cache", "links", *(name for name in refused if name != "data"))
        unused = [name for name in refused if name in self.model_fields_set]
        if is_job and set(self.contenders or ()) & set(chats.DISTRIBUTED_RIVALS):
            unused.append("contenders")
        if unused or (SLOWEST in self.links and not self.is_chat):
            option = option_name(unused[0] if unused else "links")
            case = f"{LONG_JOB} with --all-cores" if self.all_cores and LONG_JOB in self.cases else self.cases[0]
            raise ConfigError(
                f"{option if unused else SLOWEST} does not apply to the case {case}.",
                field=option,
                next_step="Remove it, or choose other --cases.",
            )
        return self

    @property
    def is_chat(self) -> bool:
        """Whether the selected workloads fine-tune on chats."""
        return self.cases[0] in (*CHAT_CASES, *JOB_DEFAULTS, *SCRIPT_CASES)

    @property
    def chat_request(self) -> chats.ChatRequest:
        """The options of the chat workloads, with chat-specific defaults for those that the user omitted."""
        own = JOB_DEFAULTS.get(self.cases[0], {"links": CHAT_LINKS})
        if self.all_cores:
            own = long_job.ALL_CORES_DEFAULTS
        values = self.model_dump(include={"cases", "links", "repeats", *CHAT_OPTIONS, *JOB_OPTIONS})
        values.update({name: value for name, value in own.items() if name not in self.model_fields_set})
        return chats.ChatRequest(**values)

    @property
    def plans(self) -> list[Plan]:
        """The selected workloads, each with the training methods and hyperparameters to try."""
        return [PLANS[name] for name in dict.fromkeys(self.cases)]


def _kind_of(case: str) -> str:
    """Return a name that is equal for the cases that can share a result."""
    kinds = {"chats": CHAT_CASES, "scripts": SCRIPT_CASES, "targets": PLANS}
    return next((kind for kind, cases in kinds.items() if case in cases), case)


def measure(settings: HeadlineSettings, context: Context) -> tuple[Cache | ChatResults | MeasurementStore, TimeLimit]:
    """Take the measurements that are missing from the cache, or from the `--json` file for chat workloads."""
    if launched.CASE in settings.cases:
        context.store.resume(settings.json_, "headline", launched.unpack, lambda: launched.summarize(context.store))
        with TimeLimit(settings.minutes) as limit:
            if not settings.no_run:
                launched.measure(context, settings.data, settings.repeats)
        return context.store, limit
    if settings.cases[0] in SCRIPT_CASES:
        context.store.resume(settings.json_, "headline", scripts.unpack, lambda: scripts.summarize(context.store))
        with TimeLimit(settings.minutes) as limit:
            if not settings.no_run:
                context.show(Status("preparing the model and the rows"))
                from trainingkit_lab.bench.suite.headline import script_launches

                options = {"model", "steps", "repeats", "again", "trl_dtype"}
                given = settings.model_dump(include=options, exclude_unset=True)
                script_launches.measure(context, settings.cases, settings.data, **given)
        return context.store, limit
    if settings.is_chat:
        if settings.report is not None:
            _require_report_path(settings.report)
        results = ChatResults(context.store)
        context.store.resume(settings.json_, "headline", chats.unpack, lambda: _summarize_chats(results))
        with TimeLimit(settings.minutes) as limit:
            if not settings.no_run:
                context.show(Status("preparing the model and the batches"))
                from trainingkit_lab.bench.suite.headline import chat_launches

                chat_launches.measure(settings.chat_request, context, results)
        return results, limit
    from trainingkit_lab.bench.suite.headline.measurements import Cache, measure_part

    cache = Cache(settings.cache or cache_folder("headline"), context.store)
    parts = [part for part in PARTS if part in settings.part and not settings.no_run]
    if parts:
        require_writable(cache.folder)
    with TimeLimit(settings.minutes) as limit:
        for part in parts:
            for plan in settings.plans:
                measure_part(part, plan, cache, context.show, links=settings.links, repeats=settings.repeats)
    return cache, limit


def summarize(settings: HeadlineSettings, measured: tuple[Cache | ChatResults | MeasurementStore, TimeLimit]) -> Result:
    """Build the result from the measurements. Whatever has not been measured is named in the notes."""
    cache, limit = measured
    if isinstance(cache, MeasurementStore):
        kind = launched if launched.CASE in settings.cases else scripts
        return limit.annotate(kind.summarize(cache), "launches")
    if isinstance(cache, ChatResults):
        return limit.annotate(_summarize_chats(cache), "launches")
    checks, rows, notes, cases = [], [], [], {}
    for plan in map(cache.with_target, settings.plans):
        case, ngram = plan.case, cache.ngram(plan.case)
        cases[case.name] = case.model_dump() | {"ngram": ngram.model_dump() if ngram else None}
        if not plan.tuned:
            notes.append(f"The settings of {case.name} are starting points and have not been tuned.")
        for link in LINKS:
            ratios = _ratios(cache, plan, link)
            for name in GOALS if link == SLOW else (AUTO,):
                title = f"{name}@{case.name}" + (f",{link}" if name == AUTO else "")
                if name in ratios:
                    checks.append(make_check(title, ratios[name][0], CASE_GOALS.get(title, GOALS[name]), bounds=BOUNDS))
                else:
                    notes.append(f"Not measured: {title}.")
            rows += [_ratio_row(link, name, *ratio) for name, ratio in ratios.items()]
        rows += [*_time_rows(cache, plan), *_trial_rows(cache, plan)]
    facts = {"delay_s": DELAY_S, "cases": cases}
    return limit.annotate(make_result("headline", checks=checks, rows=rows, facts=facts, notes=notes), "runs")


def _require_report_path(path: Path) -> None:
    """Raise `ConfigError` now if the report could not be saved after hours of measurements."""
    if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ConfigError(
            "The report cannot be saved there.",
            field="--report",
            found=str(path),
            expected="a file in a writable folder that exists",
            next_step="Create the folder, or choose another path.",
        )


def _summarize_chats(results: ChatResults) -> Result:
    result = chats.summarize(results)
    for job in (whole_job, long_job):
        if job.CASE.name in results.cases:
            result = job.extend(result, results)
    return result


def _ratios(cache: Cache, plan: Plan, link: str) -> dict[str, tuple[Interval, Timing, Timing]]:
    """Return each time ratio with its numerator and denominator. A run that misses the target loss has speedup 0."""
    from trainingkit_lab.bench.suite.headline.measurements import fastest

    rivals, ours = cache.rival_timings(plan, link), cache.clock_timing(plan.ours, link)
    compressed = fastest(rivals, ("compressed",))
    wanted = compressed and (compressed.job.trial.optimizer, compressed.job.trial.batch)
    like_compressed = [each for each in rivals if (each.job.trial.optimizer, each.job.trial.batch) == wanted]
    pairs = {
        "vs_best_stock": (fastest(rivals), ours),
        "vs_best_distributed": (fastest(rivals, [method for method in STOCK if method != "one-host"]), ours),
        "vs_one_host": (fastest(rivals, ("one-host",)), ours),
        "vs_plain_ddp": (next((each for each in rivals if each.job.trial.method == "plain"), None), ours),
        "of_free_network": (cache.clock_timing(plan.ours, FREE), ours),
        AUTO: (cache.clock_timing(plan.auto, link), ours),
        "compression_alone": (fastest(like_compressed, ("ddp",)), compressed),
    }
    return {
        name: (top.divide_by(bottom) if bottom.reached else Interval.exact(0.0), top, bottom)
        for name, (top, bottom) in pairs.items()
        if top is not None and bottom is not None and (bottom.reached or name != AUTO)
    }


def _ratio_row(link: str, name: str, ratio: Interval, numerator: Timing, denominator: Timing) -> dict[str, Any]:
    return {
        "kind": "ratio",
        "case": numerator.job.case.name,
        "link": link,
        "name": name,
        "value": ratio.value,
        "low": finite_or_none(ratio.low),
        "high": finite_or_none(ratio.high),
        "against": LABELS[numerator.job.trial.method],
        "composed": {numerator.source, denominator.source} != {"clock"},
        "at_least": not numerator.reached or numerator.source == "bound",
    }


def _time_rows(cache: Cache, plan: Plan) -> Iterator[dict[str, Any]]:
    for link in (*LINKS, FREE):
        ours = filter(None, (cache.clock_timing(job, link) for job in (plan.ours, plan.auto)))
        for timing in [*ours, *(cache.rival_timings(plan, link) if link != FREE else ())]:
            composed = cache.composed_timing(timing.job, link) if timing.source == "clock" else None
            yield {
                "kind": "time",
                "link": link,
                **_job_columns(timing.job),
                "seconds": timing.seconds,
                "samples_s": list(timing.samples_s),
                "source": timing.source,
                "composed_s": composed.seconds if composed else None,
                "start_s": timing.start_s,
                "reached": timing.reached,
                "steps_taken": timing.steps,
                "loss": finite_or_none(timing.loss),
                "sent_bytes": timing.sent_bytes,
            }


def _trial_rows(cache: Cache, plan: Plan) -> Iterator[dict[str, Any]]:
    for job in plan.jobs:
        if curve := cache.curve(job):
            yield {
                "kind": "trial",
                **_job_columns(job),
                "chosen": job.trial in plan.chosen,
                "steps_to_target": curve.steps_to(plan.case.target, job.trial.period),
                "sent_bytes": curve.sent_bytes if job.for_curve() == job else None,
                "final_loss": curve.final_loss,
                "losses": curve.losses,
            }


def _job_columns(job: Job) -> dict[str, Any]:
    trial = job.trial
    names = {
        "case": job.case.name,
        "method": trial.method,
        "label": LABELS[trial.method],
        "auto": trial.codec == "auto",
    }
    return names | {"settings": trial.describe(), "batch": trial.batch, "steps": trial.steps}


BENCHMARK = Benchmark(
    HeadlineSettings,
    measure,
    summarize,
    smallest="--cases scratch --part times --cache cache",
    passed=lambda result: result.holds and not result.notes,
)
