"""Compare the final loss of training with and without gradient compression.

Each measurement is a full run of `trainingkit train`; the default takes a quarter of an hour on two cores. The seed
fixes the initial weights and the data order, so paired runs differ only in the codec.

With --ranks, the recipe runs on that many ranks and is compared with one worker that takes the same global batches.
With --task, a language model is trained in a plain DDP loop instead. That also counts the bytes, and compares with
PyTorch's PowerSGD hook. Both cache finished runs, so you can interrupt them or add seeds and codecs later.

Examples:
  trainingkit bench quality --json quality.json
  trainingkit bench quality --codec 'all|int8' --seeds 1 --set run.steps=50
  trainingkit bench quality --recipe finetune --model ./base --data chats.jsonl --ranks 2 --codec 'hidden|all|int8'
  trainingkit bench quality --task full --seeds 1
  trainingkit bench quality --task lora --model gpt2 --text book.txt --codec 'all|int2+normalise' --codec powersgd-1
"""

from __future__ import annotations

import statistics
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, Self

from pydantic import Field, model_validator

from trainingkit.core.errors import StepError
from trainingkit.core.files import cache_folder
from trainingkit.core.records import EvalRecord, StepRecord
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.core.section import check
from trainingkit.core.status import ShowStatus, Status
from trainingkit.sync.codec_setting import NO_CODEC
from trainingkit.sync.section import SyncSection
from trainingkit_lab.bench import DEFAULT_CODEC
from trainingkit_lab.bench.benchmark import Benchmark, Context, Flag, Settings
from trainingkit_lab.bench.result import INTERVAL, Check, Result, make_check, make_result
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.workers import run_records, train_arguments

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.quality.trials import Trial

Rows = list[dict[str, Any]]
UNCHECKED_CODEC = "topk(density=0.05, chunk=4096)|int4(block=64)"
"""It is shown beside the default codec, without a goal."""
RECIPE_NOTES = [
    "The bounds are the smallest and the largest ratio over the seeds, not a 90 % interval.",
    "Sparse codecs send 8-bit gradients during their warm-up steps. The byte counts include these steps.",
]
LOW_RANK, LOCAL_STEPS = "lowrank(48)|int4+embeddings", "every(16)|all|int4+embeddings"
TASK_CONTENDERS = {
    "full": (LOW_RANK, LOCAL_STEPS, "powersgd-8", "powersgd-32"),
    "lora": (LOW_RANK, "all|int2+normalise", LOCAL_STEPS),
    "scratch": (LOW_RANK, LOCAL_STEPS),
}
PER_STEP_GOALS, LOCAL_STEPS_GOALS = (20, 0.99), (100, 0.98)
"""The least compression ratio and share of DDP's improvement in full fine-tuning."""


class QualitySettings(Settings):
    """The options of `bench quality`."""

    recipe: str = "default"
    """A TOML file, or the name of a bundled recipe."""
    codec: list[str] | None = None
    """A codec that must stay within 1 % of plain DDP's loss. May be repeated. Default: the default codec, plus the top
    5 % in int4 for comparison only. With --task: a codec or powersgd-RANK; default: the recommended codecs.
    With --ranks: a codec that must keep 99 % of one worker's loss improvement."""
    seeds: int = Field(default=3, ge=1)
    """Number of seeds, starting at seed 0."""
    set_: list[str] | None = None
    """Override a setting of the recipe in all runs, as section.key=value. May be repeated."""
    folder: Path = Path("runs/bench-quality")
    """Where the runs are kept; each needs a new folder in it."""
    task: Literal["full", "lora", "scratch"] | None = None
    """Fine-tune all weights of --model (full) or adapters (lora), or train a small untied decoder (scratch)."""
    model: str | None = None
    """With --task or --ranks: a causal language model on the Hub or in a folder. Default: distilbert/distilgpt2, or
    the recipe's."""
    data: str | None = None
    """With --ranks and without --task: the training data, as for `trainingkit train`."""
    text: Path | None = None
    """With --task: a UTF-8 text file. Default: the Python reference manual."""
    steps: int | None = None
    """With --task or --ranks: steps per run. Default: 100, or the recipe's."""
    ranks: int | None = Field(default=None, ge=1, le=64)
    """Number of processes. Without --task, 1 trains only the baselines of a recipe that sets batch.global. Default with
    --task: 2."""
    extra_steps: Flag = False
    """With --ranks and --steps: estimate the extra steps that each codec needs, from a shorter run of one worker."""
    cache: Path | None = None
    """With --task or --ranks: where finished runs are kept. Default: ~/.cache/trainingkit/quality."""

    @model_validator(mode="after")
    def _refuse_options_without_effect(self) -> Self:
        unused: dict[str, str]
        if self.task:
            unused = dict.fromkeys(("recipe", "set_", "folder", "data"), "has no effect with --task")
        elif self.ranks:
            unused = {"text": "needs --task", "folder": "has no effect with --ranks"}
        else:
            unused = dict.fromkeys(("model", "steps", "cache"), "needs --task or --ranks")
            unused |= {"text": "needs --task", "data": "needs --ranks"}
        if self.task or not (self.ranks and self.steps):
            unused["extra_steps"] = "needs --ranks and --steps, without --task"
        self.refuse_unused(unused)
        return self

    def trials(self) -> list[Trial]:
        """Return the runs of --task: plain DDP and each contender, for each seed."""
        from trainingkit_lab.bench.suite.quality.trials import Trial

        given = self.model_dump(include={"task", "model", "steps", "ranks"}, exclude_none=True)
        base = check(Trial, given | {"text": self.text and str(self.text.absolute())})
        names = dict.fromkeys((NO_CODEC, *(name.strip().lower() for name in self.codec or TASK_CONTENDERS[base.task])))
        return [base.model_copy(update={"contender": name, "seed": n}) for n in range(self.seeds) for name in names]


def measure(settings: QualitySettings, context: Context) -> Rows:
    """Train with plain DDP and with each codec for each seed, and return one row per run."""
    cache = settings.cache or cache_folder("quality")
    if settings.task is None and settings.ranks:
        from trainingkit.config.recipe import source_overrides
        from trainingkit_lab.bench.suite.quality import one_host

        overrides = source_overrides(settings.recipe, model=settings.model, data=settings.data)
        overrides += [*([f"run.steps={settings.steps}"] if settings.steps is not None else []), *(settings.set_ or ())]
        codecs = settings.codec or [DEFAULT_CODEC]
        runs = settings.ranks, settings.seeds, cache, context
        rows = one_host.measure(settings.recipe, overrides, codecs, *runs)
        if settings.extra_steps and settings.steps:
            shorter = [*overrides, f"run.steps={max(1, settings.steps // 2)}"]
            return one_host.with_extra_steps(rows, one_host.measure(settings.recipe, shorter, (), *runs))
        return rows
    if settings.task is None:
        return _measure_recipe(settings, context.show)
    from trainingkit_lab.bench.suite.quality import trials

    runs = settings.trials()
    for trial in (trial for trial in runs if trial.powersgd_rank is None):
        check(SyncSection, {"codec": trial.contender})
    outcomes = dict(zip(runs, trials.measure(runs, cache, context), strict=True))
    plain = {trial.seed: outcome for trial, outcome in outcomes.items() if trial.contender == NO_CODEC}
    return [trials.compare(trial, outcome, plain[trial.seed]) for trial, outcome in outcomes.items()]


def _measure_recipe(settings: QualitySettings, show: ShowStatus) -> Rows:
    folder = new_run_path(settings.folder.parent.absolute(), settings.folder.name)
    codecs, rows = (NO_CODEC, *(settings.codec or (DEFAULT_CODEC, UNCHECKED_CODEC))), []
    for seed in range(settings.seeds):
        for codec in codecs:
            show(Status("training", len(rows) / (settings.seeds * len(codecs)), text=f"seed {seed}, codec {codec}"))
            rows.append({"codec": codec, "seed": seed, **_train_recipe(settings, folder, codec, seed)})
    plain_losses = {row["seed"]: row["loss"] for row in rows if row["codec"] == NO_CODEC}
    return [row | {"loss_vs_plain": row["loss"] / plain_losses[row["seed"]]} for row in rows]


def _train_recipe(settings: QualitySettings, folder: Path, codec: str, seed: int) -> dict[str, Any]:
    """Run `trainingkit train`, and return the final metrics, the step count and the bytes sent per step."""
    place = folder / f"seed-{seed}-{''.join(c if c.isalnum() else '-' for c in codec)}"
    overrides = [f"sync.codec={codec!r}", f"run.seed={seed}", f"run.folder={str(place)!r}", *(settings.set_ or ())]
    command = [sys.executable, *train_arguments(settings.recipe, overrides)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise StepError(
            f"A benchmark run exited with code {done.returncode}.",
            field="codec",
            found=codec,
            next_step=done.stderr.strip() or done.stdout.strip()[-500:],
        )
    last = run_records(RunFolder(place), EvalRecord)[-1]
    sent = [record.wire_bytes for record in run_records(RunFolder(place), StepRecord)]
    return {"steps": last.step, **last.metrics, "sent_bytes": round(sum(sent) / len(sent))}


def summarize(settings: QualitySettings, rows: Rows) -> Result:
    """Build the result. A check's bounds are the smallest and largest value over the seeds."""
    if settings.task is None and settings.ranks:
        from trainingkit_lab.bench.suite.quality import one_host

        codecs = dict.fromkeys(row["codec"] for row in rows if row["codec"] != one_host.ONE_HOST)
        checks = [_check(f"kept[{codec}]", _column(rows, codec, "kept"), f">= {PER_STEP_GOALS[1]}") for codec in codecs]
        facts = {"recipe": settings.recipe, "hosts": settings.ranks}
        return make_result("quality", checks=checks, rows=rows, facts=facts, notes=one_host.NOTES)
    if settings.task is None:
        checks = [
            _check(f"loss_vs_plain[{codec}]", _column(rows, codec, "loss_vs_plain"), "<= 1.01", bounds=INTERVAL)
            for codec in settings.codec or (DEFAULT_CODEC,)
        ]
        return make_result("quality", checks=checks, rows=rows, facts={"recipe": settings.recipe}, notes=RECIPE_NOTES)
    from trainingkit_lab.bench.suite.quality.trials import NOTES

    runs = settings.trials()
    first_seed = [trial for trial in runs[1:] if trial.seed == 0]
    checks = list(_task_checks(rows, first_seed)) if settings.task == "full" else []
    return make_result("quality", checks=checks, rows=rows, facts=runs[0].facts(settings.seeds), notes=NOTES)


def _task_checks(rows: Rows, trials: Sequence[Trial]) -> Iterator[Check]:
    """Check each codec against its goals, and each per-step codec against PowerSGD's bytes and loss."""

    rivals = [trial.contender for trial in trials if trial.powersgd_rank]
    for codec in (trial.contender for trial in trials if not trial.powersgd_rank):
        is_local = check(SyncSection, {"codec": codec}).setting.local_steps is not None
        for key, goal in zip(("ratio", "kept"), LOCAL_STEPS_GOALS if is_local else PER_STEP_GOALS, strict=True):
            yield _check(f"{key}[{codec}]", _column(rows, codec, key), f">= {goal}")
        for rival in () if is_local else rivals:
            for key in ("bytes", "loss"):
                pairs = zip(_column(rows, codec, key), _column(rows, rival, key), strict=True)
                yield _check(f"{key}_vs_{rival}[{codec}]", [ours / theirs for ours, theirs in pairs], "<= 1")


def _column(rows: Rows, codec: str, key: str) -> list[float]:
    return [row[key] for row in rows if row["codec"] == codec]


def _check(name: str, values: Sequence[float], goal: str, *, bounds: str = "range over seeds") -> Check:
    return make_check(name, Interval.spanning(values, statistics.fmean), goal, bounds=bounds)


BENCHMARK = Benchmark(
    QualitySettings, measure, summarize, smallest="--recipe quickstart --codec 'all|int8' --seeds 1 --set run.steps=4"
)
