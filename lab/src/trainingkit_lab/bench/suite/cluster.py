"""Train GPT, BERT, ResNet and ViT on two split replicas, of which one is slower and loses a rank.

Each workload runs the bundled recipe `cluster` twice, on two simulated hosts with a slow link between them. In the
second run, one host has half the CPU time, and one of its workers is killed and replaced. It needs Linux, two cores,
root, and the Debian packages dataset-fashion-mnist and wordnet-base, which it can download.

Examples:
  trainingkit bench cluster --json cluster.json
  trainingkit bench cluster --workloads vit --link 100mbit --delay 5ms
  trainingkit bench cluster --workloads gpt-3d --pauses-only
"""

from __future__ import annotations

import contextlib
import json
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.core.status import Status
from trainingkit.core.units import parse_seconds
from trainingkit_lab.bench.benchmark import Benchmark, CachedSettings, Context, one_of, parsed_by
from trainingkit_lab.bench.launcher import DIRECT, RUN_FOLDER, START_S, Hang, cpu_share, lab_spec
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.workers import create_log_folder
from trainingkit_lab.netlab import parse_rate

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.chaos.lab_run import LabRun, Step

HEALTHY, VICTIM = 0, 1
SLOW_SHARE = 0.5
KILL_AT = 0.3
"""The fraction of the steps after which a worker is killed."""
EARLY_KILL_STEP = 20
STEPS_AFTER_JOIN = 5
"""With `--pauses-only`, these steps show the usual step time, which a pause does not include."""
FINISH_S = 3600.0
"""It only detects a hang. The long runs of `bench papers` may share a busy machine."""
CORPUS_CHARACTERS = 2_000_000
MODEL, DATA = "model.json", "data"
NOTES = [
    "A pause is the healthy replica's longest gap between two steps, minus its usual step time.",
    "steps_lost counts the steps that the healthy replica repeated. The other one's unsent progress is lost with it.",
    "sample_ratio compares the samples of the healthy and the slow replica after the replacement has joined.",
]


@dataclass(frozen=True)
class Workload:
    """A model, and the layout of each of its replicas.

    Attributes:
        config: The model's configuration for transformers.
        axes: The axes of model parallelism, each of which has two ranks.
    """

    config: Mapping[str, Any]
    axes: tuple[str, ...]
    has_images: bool = False

    def arguments(self, steps: int) -> list[str]:
        """Return the arguments of `trainingkit train`."""
        batch = 48 if self.has_images else 24
        settings: dict[str, Any] = {"run.folder": RUN_FOLDER, "run.steps": steps, "run.threads": 1}
        settings |= {"batch.global": batch, "batch.size": 24, "eval.every": steps, "eval.samples": 2000}
        settings |= {f"parallel.{axis}": 2 for axis in self.axes}
        if not self.has_images:
            settings["data.seq_len"] = 32
        overrides = [word for key, value in settings.items() for word in ("--set", f"{key}={value}")]
        return ["cluster", "--model", MODEL, "--data", DATA, "--no-tune", *self.worker_option, *overrides]

    @property
    def replica_ranks(self) -> int:
        """The number of workers on each host."""
        return 2 ** len(self.axes)

    @property
    def worker_option(self) -> list[str]:
        """The option that starts one replica on a host."""
        return ["--workers", str(self.replica_ranks)]


ENCODER = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4, "intermediate_size": 128}
GPT = {"model_type": "gpt2", "vocab_size": 512, "n_positions": 32, "n_embd": 64, "n_layer": 2, "n_head": 4}
GPT |= {"n_inner": 128, "attn_pdrop": 0, "embd_pdrop": 0, "resid_pdrop": 0, "bos_token_id": 0, "eos_token_id": 0}
BERT = {"model_type": "bert", "vocab_size": 511, "max_position_embeddings": 32, **ENCODER}
BERT |= {"hidden_dropout_prob": 0, "attention_probs_dropout_prob": 0}
RESNET = {"model_type": "resnet", "embedding_size": 16, "hidden_sizes": [16, 32], "depths": [1, 1]}
WORKLOADS = {
    "gpt": Workload(GPT, ("tensor",)),
    "bert": Workload(BERT, ("pipeline",)),
    "resnet": Workload(RESNET | {"layer_type": "basic"}, ("shard",), has_images=True),
    "vit": Workload({"model_type": "vit", "patch_size": 7, **ENCODER}, ("shard",), has_images=True),
    "gpt-3d": Workload(GPT, ("tensor", "pipeline")),
}


class ClusterSettings(CachedSettings):
    """The options of `bench cluster`."""

    UNRECORDED = (*CachedSettings.UNRECORDED, "folder")

    workloads: tuple[Annotated[str, one_of(WORKLOADS)], ...] = Field(default=tuple(WORKLOADS), min_length=1)
    """Separated by commas: gpt, bert, resnet, vit, and gpt-3d, which has eight ranks. Default: all."""
    steps: int = Field(default=200, ge=50, le=100_000)
    """Steps of each run. The replacement must join before they end."""
    pauses_only: bool = False
    """Skip the undisturbed run, kill the worker early, and end soon after the join. No loss is compared."""
    link: Annotated[str, parsed_by(parse_rate)] = "20mbit"
    """Rate of each host's link."""
    delay: Annotated[str, parsed_by(parse_seconds)] = "30ms"
    """One-way delay between the hosts."""
    cache: Path | None = None
    """Where downloaded data is kept. Default: the user's cache folder."""
    folder: Path | None = None
    """Keep the hosts' logs and records in this new folder."""


def measure(settings: ClusterSettings, context: Context) -> list[dict[str, Any]]:
    """Run each workload with and without the disturbances, and return one row for each.

    Raises:
        ClusterError: If this machine cannot simulate hosts, or a run fails.
    """
    rows = []
    with tempfile.TemporaryDirectory(prefix="cluster-") as temporary:
        folder = create_log_folder(settings.folder) if settings.folder else Path(temporary)
        for number, name in enumerate(settings.workloads):
            workload = WORKLOADS[name]
            row: dict[str, Any] = {"workload": name, "layout": " x ".join(workload.axes)}
            if not settings.pauses_only:
                context.show(Status(name, number / len(settings.workloads), text="undisturbed"))
                with _start_run(settings, workload, folder / f"{name}-undisturbed", victim_share=1.0) as run:
                    row["undisturbed_loss"] = wait_for_final_loss(run)
            context.show(Status(name, (number + 0.5) / len(settings.workloads), text="with a kill"))
            with _start_run(settings, workload, folder / name, victim_share=SLOW_SHARE) as run:
                row |= _kill_and_replace(run, workload, settings)
            rows.append(row)
    return rows


@contextlib.contextmanager
def _start_run(settings: ClusterSettings, workload: Workload, folder: Path, *, victim_share: float) -> Iterator[LabRun]:
    """Yield a run on two new hosts, each of which has one core and one replica."""
    from trainingkit_lab.bench.suite.chaos.lab_run import open_lab_run
    from trainingkit_lab.bench.suite.chaos.settings import Findings

    spec = lab_spec(DIRECT, [settings.link] * 2, delay_s=parse_seconds(settings.delay, field="--delay"))
    with (
        cpu_share(1.0, core=HEALTHY) as on_first_core,
        cpu_share(victim_share, core=VICTIM) as on_second_core,
        open_lab_run(spec, {}, folder, folder.name, Findings(), DIRECT) as run,
    ):
        for host in run.lab.hosts:
            _write_inputs(workload, run.lab.disk(host).work, settings.cache_folder("tasks"))
        wraps = [on_first_core, lambda argv: on_second_core([*argv, *workload.worker_option])]
        try:
            run.launch("1:2", wraps, workload.arguments(settings.steps))
            yield run
        except Hang as error:
            raise run.failure(VICTIM, str(error)) from error


def _write_inputs(workload: Workload, folder: Path, cache: Path) -> None:
    """Put the model's configuration and its data on a host's disk."""
    from trainingkit_lab.bench.tasks import debian_folder, resnet

    (folder / MODEL).write_text(json.dumps(workload.config), encoding="utf-8")
    if workload.has_images:
        shutil.copytree(debian_folder(resnet.PACKAGE, resnet.FOLDER, cache), folder / DATA)
        return
    nouns = (debian_folder("wordnet-base", "/usr/share/wordnet", cache) / "data.noun").read_text(encoding="utf-8")
    definitions = "\n\n".join(line.partition(" | ")[2].strip() for line in nouns.splitlines() if " | " in line)
    (folder / DATA).mkdir()
    (folder / DATA / "definitions.txt").write_text(definitions[:CORPUS_CHARACTERS], encoding="utf-8")


def _kill_and_replace(run: LabRun, workload: Workload, settings: ClusterSettings) -> dict[str, Any]:
    """Kill one of the victim's workers, let the run continue, and return what that has cost the healthy replica."""
    healthy = run.names([HEALTHY])

    def first_step(world_size: int, since_s: float, number: int = 0) -> Step | None:
        later = (step for step in run.history.steps(healthy) if step.time_s > since_s and step.number >= number)
        return next((step for step in later if step.world_size == world_size), None)

    ranks = 2 * workload.replica_ranks
    kill_step = EARLY_KILL_STEP if settings.pauses_only else round(KILL_AT * settings.steps)
    before = run.until(lambda: first_step(ranks, 0.0, kill_step), "steps", deadline_s=FINISH_S)
    assert before is not None
    killed_s = time.time()
    run.kill_worker(VICTIM, before.attempt, rank=ranks - 1)
    alone = run.until(lambda: first_step(workload.replica_ranks, killed_s), "step of the healthy replica")
    assert alone is not None
    together = run.until(lambda: first_step(ranks, alone.time_s), "step with the replacement", deadline_s=START_S)
    assert together is not None
    loss = None
    if settings.pauses_only:
        last_step = together.number + STEPS_AFTER_JOIN
        run.until(lambda: first_step(ranks, alone.time_s, last_step), "steps after the join", deadline_s=START_S)
    else:
        loss = wait_for_final_loss(run)
    history = run.history
    samples = history.tokens_by_host(together.attempt)
    return {
        "loss": loss,
        "steps_lost": history.steps_lost(killed_s, together, healthy),
        "kill_pause_s": history.pause(killed_s, alone, healthy)[0],
        "join_pause_s": history.pause(alone.time_s, together, healthy)[0],
        "steps_alone": together.number - alone.number,
        "sample_ratio": samples[healthy[0]] / max(1, samples[run.lab.name(VICTIM)]),
    }


def wait_for_final_loss(run: LabRun) -> float:
    """Wait until both hosts have finished, and return the last validation loss."""
    run.until(lambda: run.exit_codes() == [0, 0], "end of the run", deadline_s=FINISH_S)
    evaluation = run.history.last_eval
    assert evaluation is not None
    return evaluation.metrics["loss"]


def summarize(settings: ClusterSettings, rows: list[dict[str, Any]]) -> Result:
    """Check the lost steps, the longer of the two pauses, and the final loss of each workload."""
    checks = []
    for row in rows:
        name = row["workload"]
        pause_s = max(row["kill_pause_s"], row["join_pause_s"])
        checks.append(make_check(f"steps_lost@{name}", row["steps_lost"], "<= 1", unit="count"))
        checks.append(make_check(f"pause_s@{name}", pause_s, "<= 3", unit="s"))
        if not settings.pauses_only:
            checks.append(make_check(f"loss_gap@{name}", abs(row["loss"] / row["undisturbed_loss"] - 1), "<= 0.03"))
    rounded = [
        {key: round(value, 4) if isinstance(value, float) else value for key, value in row.items()} for row in rows
    ]
    facts = {"link": settings.link, "delay": settings.delay, "steps": settings.steps}
    return make_result("cluster", checks=checks, rows=rounded, facts=facts, notes=NOTES)


BENCHMARK = Benchmark(ClusterSettings, measure, summarize, smallest="--workloads vit")
