"""Compare the step times that `trainingkit advise` predicts with measured ones.

The same ranks measure compute, codecs and the link, make their prediction, and then time each compression level. A
level's error is |predicted / measured - 1|, using the median over trials. The check `advise_error` is the largest error
on a link, with bounds from the medians' 90 % confidence intervals. Needs root or user namespaces; about ten minutes.

Examples:
  trainingkit bench advise --json advise.json
  trainingkit bench advise --link 25mbit --rounds 7
  trainingkit bench advise --hosts 2 --scale tiny --link 100mbit
"""

from __future__ import annotations

import dataclasses
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

from pydantic import Field

from trainingkit.core.errors import ClusterError
from trainingkit.core.section import choose
from trainingkit.core.status import ProgressEstimator
from trainingkit.sync.auto.advice import Advice, LevelForecast, advise
from trainingkit.sync.auto.levels import PLAIN, RELEASED_MAX_RATIO, Level, released_levels
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of, parsed_by
from trainingkit_lab.bench.paired import ContenderFailed, Turns, shuffle_round
from trainingkit_lab.bench.result import Check, Result, interval_columns, make_check, make_result
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.stats import Interval, largest_of, median_interval, prediction_error
from trainingkit_lab.bench.workers import Worker, run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.spec import UNSHAPED, parse_rate

if TYPE_CHECKING:
    from torch import nn

    from trainingkit.advise.facts import ForecastInputs
    from trainingkit.advise.step_time import Workload
    from trainingkit_lab.bench.contenders import BuildContext, Contender
    from trainingkit_lab.bench.rank import Rank, Replica

GOAL = "<= 0.15"
TIMED_LEVELS = released_levels(1)[:7]
"""A fixed set of gradient levels, so that results stay comparable when "auto" gets new ones."""
NO_EXCHANGE = "none"
"""The contender that does not communicate."""
DEFAULT_LINKS = ["100mbit", "25mbit"]
WARM_STEPS, BATCHES = 3, 4
TIMEOUT_S, DEADLINE_S = 240.0, 3600.0


class AdviseSettings(Settings):
    """The options of `bench advise`."""

    hosts: int = Field(default=4, ge=2)
    """Number of emulated hosts, each with one process."""
    link: list[Annotated[str, parsed_by(parse_rate)]] | None = None
    """Rate of each host's link, both ways. May be repeated. Default: 100mbit and 25mbit."""
    rounds: int = Field(default=5, ge=1)
    """Trials per compression level and link. Checks need at least five for a confidence interval."""
    scale: Annotated[str, one_of(SCALES)] = "full"
    """Size of the model, "full" or "tiny", as in `trainingkit bench network`."""
    seed: int = Field(default=0, ge=0)
    """Random seed for the weights, the data order and the order of trials."""

    @property
    def links(self) -> list[str]:
        """The links to measure."""
        return self.link or DEFAULT_LINKS


@dataclass
class Comparison:
    """The predicted and measured step times of all compression levels at one link rate.

    Attributes:
        facts_json: The inputs of the prediction, from `ForecastInputs.to_json`.
        turns: The trials of `NO_EXCHANGE` and of each level; see `level_name`.
        reported_bytes: For each contender, the bytes that rank 0 reported sending in its last trial.
    """

    link: str
    facts_json: str
    turns: Turns
    reported_bytes: dict[str, float]

    @property
    def facts(self) -> ForecastInputs:
        """The inputs of the prediction."""
        from trainingkit.advise.facts import ForecastInputs

        return ForecastInputs.from_json(self.facts_json)

    @property
    def advice(self) -> Advice:
        """The advice that `trainingkit advise` gives for these measurements."""
        return advise(self.facts.situation, max_ratio=RELEASED_MAX_RATIO)

    def seconds(self, name: str) -> list[float]:
        """Return a contender's trial times."""
        return list(self.turns.seconds[name].values())


def level_name(level: Level) -> str:
    """Return a compression level's name in the results. "none" is reserved for the step without communication."""
    return "plain DDP" if level.codec == PLAIN else str(level)


def measure(settings: AdviseSettings, context: Context) -> list[Comparison]:
    """Measure every link rate on emulated hosts. Raise `ClusterError` if they cannot be created or a rank fails."""
    with Lab(LabSpec(hosts=settings.hosts, link=UNSHAPED)) as lab:
        pace = ProgressEstimator(context.show)
        return run_in_lab(lab, compare_links, settings, deadline_s=DEADLINE_S, on_report=pace)


def compare_links(settings: AdviseSettings, worker: Worker) -> list[Comparison]:
    """Predict and time all compression levels on one rank. Every rank returns the same comparisons.

    Contenders warm up on unshaped links. For each link, the codecs and the link are then measured as in `advise`. Every
    round times the levels and a step without communication, so that changes in machine speed affect both equally.
    """
    from trainingkit.advise.measure import combine_measurements, measure_costs
    from trainingkit.advise.step_time import StepTimer
    from trainingkit_lab.bench.rank import RankSettings, open_rank

    def report(part: str, done: float, contender: str = "") -> None:
        worker.report(part, done, contender=contender)

    with open_rank(RankSettings(settings.hosts, settings.scale, settings.seed, timeout_s=TIMEOUT_S)) as rank:
        replicas, group, comparisons = _warm_up_contenders(rank, worker), rank.joined.group, []
        timer = StepTimer(_describe_step(rank), group)
        timer.warm()
        trials, total_trials = 0, len(settings.links) * settings.rounds * len(replicas)
        for link in settings.links:
            rank.set_links(worker.files, link)
            costs = measure_costs(timer, group, TIMED_LEVELS, ranks=rank.world_size, link=None, report=report)
            turns, steps = Turns(), []
            for number in range(settings.rounds):
                steps.append(timer.step())
                working = [name for name in replicas if name not in turns.failed]
                for name in shuffle_round(working, number, settings.seed):
                    report("timing", trials / total_trials, name)
                    trials += 1
                    try:
                        turns.add(name, number, rank.time_trial(replicas[name], 1).seconds)
                    except ContenderFailed as error:
                        turns.failed[name] = str(error)
            facts = combine_measurements(timer, steps, costs, TIMED_LEVELS, ranks=rank.world_size)
            reported_bytes = {name: replica.reported_bytes for name, replica in replicas.items()}
            comparisons.append(Comparison(link, facts.to_json(), turns, reported_bytes))
        for replica in replicas.values():
            replica.contender.close()
    return comparisons


def _warm_up_contenders(rank: Rank, worker: Worker) -> dict[str, Replica]:
    builders = {NO_EXCHANGE: None} | {level_name(level): partial(_build_contender, level) for level in TIMED_LEVELS}
    replicas: dict[str, Replica] = {}
    for name, build in builders.items():
        worker.report("warm-up", len(replicas) / len(builders), contender=name)
        replicas[name] = rank.build_replica(name, build)
        for _ in range(WARM_STEPS):
            rank.time_trial(replicas[name], 1)
    worker.report("warm-up", 1.0)
    return replicas


def _build_contender(level: Level, model: nn.Module, context: BuildContext) -> Contender:
    """Build a level's contender without a warm-up codec. Plain DDP gets the same buckets as the compressed levels."""
    from trainingkit.sync.build import build_sync
    from trainingkit_lab.bench.contenders import Contender, bucketed_data_parallel, dense_ring_bytes, local_steps

    if level.local_steps:
        return local_steps(model, context, codec=str(level))
    ddp = bucketed_data_parallel(model, context.group)
    if level.codec == PLAIN:
        sent_bytes = dense_ring_bytes(model, context.ranks)
        return Contender("plain DDP", ddp, finish=lambda: sent_bytes)
    sync = build_sync(ddp, level.codec, timeout_s=context.timeout_s, warmup_steps=0, normalise=level.normalise)
    return Contender(str(level), ddp, finish=lambda: sync.commit().wire_bytes, close=sync.close, sync=sync)


def _describe_step(rank: Rank) -> Workload:
    """Describe the network benchmark's training step for the advisor."""
    from trainingkit.advise.step_time import Workload
    from trainingkit.data.batch import gather
    from trainingkit.data.order import SampleOrder
    from trainingkit.models import MODELS
    from trainingkit.optim.registry import OPTIMIZERS
    from trainingkit.trainer.state.rng import seed_all
    from trainingkit_lab.bench.contenders import bucketed_data_parallel
    from trainingkit_lab.bench.rank import CLIP_NORM, PEAK_LR

    seed_all(rank.settings.seed)
    model = choose(MODELS, rank.scale.model, field="model").build(rank.corpus.info)
    size, samples = rank.scale.batch_size, SampleOrder(len(rank.corpus.train), rank.settings.seed)
    offsets = [(number * rank.world_size + rank.joined.rank) * size for number in range(BATCHES)]
    return Workload(
        model=model,
        optimizer=choose(OPTIMIZERS, {"kind": "adamw", "lr": PEAK_LR}, field="optimizer").build(model),
        batches=[gather(rank.corpus.train, samples.indices(first, size)) for first in offsets],
        wrap=bucketed_data_parallel,
        clip_norm=CLIP_NORM,
        compute=rank.compute,
    )


def summarize(settings: AdviseSettings, comparisons: list[Comparison]) -> Result:
    """Build one check per link and one row per link and level. Raise `ClusterError` if a level failed."""
    for comparison in comparisons:
        for name, reason in comparison.turns.failed.items():
            raise ClusterError(
                "A compression level could not be timed.",
                field=name,
                found=reason,
                expected=f"steps on a link of {comparison.link}",
                next_step="Fix that, or try a smaller --scale.",
            )
    facts = {"hosts": settings.hosts, "rounds": settings.rounds, **comparisons[0].facts.notes}
    facts |= {comparison.link: _link_facts(comparison) for comparison in comparisons}
    rows = [row for comparison in comparisons for row in link_rows(comparison)]
    return make_result("advise", checks=list(map(link_check, comparisons)), rows=rows, facts=facts)


def link_check(comparison: Comparison) -> Check:
    """Build the check for a link's largest prediction error."""
    errors = [prediction_error(row.step_s, comparison.seconds(level_name(row.level))) for row in comparison.advice.rows]
    return make_check(f"advise_error@{comparison.link}", largest_of(errors), GOAL)


def link_rows(comparison: Comparison) -> list[dict[str, Any]]:
    """Return one table row for the step without communication and one per compression level."""
    advice = comparison.advice
    none_s = median_interval(comparison.seconds(NO_EXCHANGE))
    none = {"link": comparison.link, "rung": "no exchange", **_timing_columns(advice.situation.none_s, none_s)}
    return [none, *(_level_row(comparison, row) for row in advice.rows)]


def _link_facts(comparison: Comparison) -> dict[str, Any]:
    """Return the link's measurements, the recommended compression level and the level that was fastest."""
    advice = comparison.advice
    situation = advice.situation
    medians = {level_name(row.level): comparison.turns.median_s(level_name(row.level)) for row in advice.rows}
    return {
        "link_mbit_s": 8e-6 * situation.link.bytes_per_s,
        "latency_s": situation.link.latency_s,
        **dataclasses.asdict(situation.window),
        "rest_s": situation.rest_s,
        "stretch": situation.loads[-1].stretch,
        "stretch of plain": situation.loads[0].stretch,
        "rho": advice.rho,
        "advised": level_name(advice.chosen.level),
        "quickest": min(medians, key=lambda name: medians[name]),
    }


def _level_row(comparison: Comparison, row: LevelForecast) -> dict[str, Any]:
    name = level_name(row.level)
    return {
        "link": comparison.link,
        "rung": name,
        **_timing_columns(row.step_s, median_interval(comparison.seconds(name))),
        "exposed_s": row.exposed_s,
        "code_s": row.code_s,
        "sent_mb": row.sent_bytes / 1e6,
        "said_mb": comparison.reported_bytes[name] / 1e6,
        "turns": len(comparison.seconds(name)),
    }


def _timing_columns(predicted_s: float, measured: Interval) -> dict[str, Any]:
    bounds = interval_columns(measured, "measured_s", "low_s", "high_s")
    return {"predicted_s": predicted_s, **bounds, "error": predicted_s / measured.value - 1.0}


BENCHMARK = Benchmark(AdviseSettings, measure, summarize, smallest="--hosts 2 --scale tiny --link 100mbit --rounds 1")
