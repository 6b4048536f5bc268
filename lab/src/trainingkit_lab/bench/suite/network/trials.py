"""Time contenders in paired trials on rate-limited links between emulated hosts.

The ranks go through four phases: warm-up on unshaped links, adaptation of automatic contenders, paired trials on shaped
links, and further steps on unshaped links so that losses can be compared at equal step counts.
"""

from __future__ import annotations

import math
import statistics
import time
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from pydantic import ConfigDict, Field

from trainingkit.codec import parse
from trainingkit.core.errors import ClusterError
from trainingkit.core.section import Section
from trainingkit.core.status import ProgressEstimator, ShowStatus
from trainingkit.sync.codec_setting import AUTO_CODEC, NO_CODEC
from trainingkit_lab.bench import paired
from trainingkit_lab.bench.contenders import BF16, PLAIN, REFERENCE, TWIN, UNDER_TEST, find_builder, parse_name
from trainingkit_lab.bench.rank import Rank, RankSettings, Replica, open_rank
from trainingkit_lab.bench.result import finite_or_none, interval_columns
from trainingkit_lab.bench.stats import MIN_SAMPLES
from trainingkit_lab.bench.workers import STOPPED, Interrupted, Worker, run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec
from trainingkit_lab.netlab.spec import UNSHAPED, parse_rate

NO_TIME = "there was no time for it; raise --minutes"
"""The reason given for a contender that the time limit excluded."""
SETTLE_STEPS = 100
"""The maximum number of steps in which a contender may adapt its compression."""
START_S, CLOSING_S = 1200.0, 10.0
"""The time that the lab allows for startup and warm-up, and the time reserved for the final evaluation and shutdown."""
WARM_SHARE, SETTLED_SHARE, TRIALS_SHARE = 0.35, 0.5, 0.6
"""Fractions of the initial time after which optional contenders are skipped and adaptation stops, and the fraction
of the remaining time that goes to trials instead of losses.
"""


@dataclass(frozen=True)
class NetworkJob(RankSettings):
    """The settings of the ranks. Most are options of `bench network`.

    Attributes:
        guest_turns: The fewest trials of each of `contenders`. The default is three, or five with codec "auto", which
            must show with confidence bounds that it is not slower than plain DDP.
        minutes: Limits timing and loss measurement, excluding startup and warm-up.
        until_s: An overall deadline on the monotonic clock, which the lab's hosts share.
    """

    link: str = "100mbit"
    delay_s: float = 0.0
    contenders: tuple[str, ...] = (PLAIN, BF16, "powersgd-2", "powersgd-4")
    rounds: int = 12
    steps_per_turn: int = 1
    guest_turns: int | None = None
    minutes: float = 4.0
    until_s: float | None = None
    loss_steps: int = 40
    warm_steps: int = 3

    @property
    def is_auto(self) -> bool:
        """Whether the codec under test is "auto"."""
        return self.codec == AUTO_CODEC


class NetworkMeasurements(Section):
    """The ranks' measurements. Except for `facts`, the dictionaries are keyed by contender.

    Attributes:
        labels: Display names.
        seconds: The step time in each timing round.
        failed: The reason why a contender was dropped.
        wire_bytes: Bytes per step that rank 0's interfaces sent in each trial. Empty outside a lab.
        said_bytes: Bytes per step that rank 0 reported in each trial.
        losses: [step, validation loss] pairs.
        facts: Describes the workload, such as its parameter count, threads and compute dtype.
    """

    model_config = ConfigDict(frozen=False, strict=False, allow_inf_nan=True, ser_json_inf_nan="constants")

    labels: dict[str, str] = Field(default_factory=dict)
    seconds: dict[str, dict[int, float]] = Field(default_factory=dict)
    failed: dict[str, str] = Field(default_factory=dict)
    wire_bytes: dict[str, list[float]] = Field(default_factory=dict)
    said_bytes: dict[str, list[float]] = Field(default_factory=dict)
    losses: dict[str, list[list[float]]] = Field(default_factory=dict)
    facts: dict[str, Any] = Field(default_factory=dict)
    rounds: int = 0

    @property
    def turns(self) -> paired.Turns:
        """The step times as paired trials."""
        return paired.Turns(self.seconds, dict(self.failed), self.rounds)

    @property
    def equal_steps(self) -> int | None:
        """The last step at which all evaluated contenders have a loss."""
        steps = [{int(step) for step, _ in curve} for curve in self._loss_curves().values()]
        return max(set.intersection(*steps), default=None) if steps else None

    @property
    def equal_time_s(self) -> float | None:
        """The longest training time that all contenders' loss curves cover, given their median step times."""
        curves = self._loss_curves().items()
        ends = [curve[-1][0] * self.turns.median_s(name) for name, curve in curves if self.seconds.get(name)]
        return finite_or_none(min(ends)) if ends else None

    def row(self, name: str) -> dict[str, Any]:
        """Return a contender's row of the result, with None for values that were not measured."""
        turns, curve, steps, time_s = self.turns, self.losses.get(name, []), self.equal_steps, self.equal_time_s
        return {
            "contender": name,
            "label": self.labels[name] + (" (again)" if name == TWIN else ""),
            "turns": len(turns.seconds.get(name, {})),
            "step_s": finite_or_none(turns.median_s(name)),
            **interval_columns(turns.ratio(name, REFERENCE), "ratio", "ratio_low", "ratio_high"),
            **interval_columns(turns.kept_share(name, REFERENCE), "kept_share", "kept_low", "kept_high"),
            "wire_bytes": statistics.median(self.wire_bytes[name]) if self.wire_bytes.get(name) else None,
            "said_bytes": statistics.median(self.said_bytes[name]) if self.said_bytes.get(name) else None,
            "loss_equal_steps": loss_at(curve, steps) if steps is not None else None,
            "loss_equal_time": loss_at(curve, time_s / turns.median_s(name)) if curve and time_s else None,
            "curve": curve,
            "error": self.failed.get(name, ""),
        }

    def _loss_curves(self) -> dict[str, list[list[float]]]:
        return {name: curve for name, curve in self.losses.items() if curve and name not in self.failed}


def loss_at(curve: list[list[float]], step: float) -> float | None:
    """Interpolate the loss at a step. Return None without a curve or beyond its end."""
    finite = [(at, loss) for at, loss in curve if math.isfinite(loss)]
    if not finite or not finite[0][0] <= step <= finite[-1][0] + 1e-6:
        return None
    steps, losses = zip(*finite, strict=True)
    return float(np.interp(step, steps, losses))


def time_contenders(job: NetworkJob, show: ShowStatus) -> NetworkMeasurements:
    """Run the ranks in a lab. If an optional contender crashes its process, repeat the run without it.

    After Ctrl-C, the measurements so far are returned with the fact `STOPPED`.

    Raises:
        ClusterError: If the lab cannot be created, or the reference or the contender under test fails.
        ConfigError: If the settings are invalid.
    """
    parse_rate(job.link, field="--link")
    if job.codec not in (NO_CODEC, AUTO_CODEC):
        parse(job.codec, field="--codec")
    for name in job.contenders:
        find_builder(parse_name(name).method)
    pace, running, measured, crashed = ProgressEstimator(show), "", None, dict[str, str]()

    def on_report(part: str, contender: str, **figures: Any) -> None:
        nonlocal running
        running = contender or running
        pace(part, contender=contender, **figures)

    with Lab(LabSpec(hosts=job.hosts, link=UNSHAPED, delay_s=job.delay_s)) as lab:
        while measured is None:
            try:
                measured = run_in_lab(lab, run_rank, job, deadline_s=START_S + 120 * job.minutes, on_report=on_report)
            except Interrupted as interrupted:
                if (measured := interrupted.partial) is None:
                    raise
                measured.facts[STOPPED] = True
            except ClusterError as error:
                if running not in job.contenders:
                    raise
                crashed[running] = f"it crashed the process. {error.problem}"
                job = replace(job, contenders=tuple(name for name in job.contenders if name != running))
    measured.labels |= {name: name for name in crashed}
    measured.failed |= crashed
    return measured


def run_rank(job: NetworkJob, worker: Worker) -> NetworkMeasurements:
    """Run all phases of the network benchmark on this rank."""
    with open_rank(job) as rank:
        return Phases(job, rank, worker).run()


class Phases:
    """Runs the benchmark's phases on one rank. Rank 0's clock decides for all ranks what fits into the time limit."""

    def __init__(self, job: NetworkJob, rank: Rank, worker: Worker) -> None:
        self.job, self.rank, self.worker = job, rank, worker
        self.measured = NetworkMeasurements()
        self.replicas: dict[str, Replica] = {}
        self._end_s = math.inf if job.until_s is None else job.until_s - CLOSING_S
        self._warm_end_s, self._settle_end_s = self._deadline_at(WARM_SHARE), self._deadline_at(SETTLED_SHARE)
        self._trials_share = TRIALS_SHARE if job.loss_steps else 1.0

    def run(self) -> NetworkMeasurements:
        """Run all phases and return the measurements on every rank."""
        self.warm_up()
        self._train_until_stable(adaptive=False)
        self.rank.set_links(self.worker.files, self.job.link)
        self._train_until_stable(adaptive=True)
        self._time_contenders()
        for name, replica in self.replicas.items():
            if replica.contender.final_label is not None:
                self.measured.labels[name] = replica.contender.final_label()
        self.rank.set_links(self.worker.files, UNSHAPED)
        self._equalize_step_counts()
        for replica in self.replicas.values():
            replica.contender.close()
        return self.measured

    def warm_up(self) -> None:
        """Build each contender and run its warm-up steps, ending at a step with no communication pending."""
        names = (REFERENCE, TWIN, UNDER_TEST, *self.job.contenders)
        for name in names:
            in_time = self._is_before(self._warm_end_s)
            if name in self.job.contenders and not in_time:
                self.measured.labels[name], self.measured.failed[name] = name, NO_TIME
                continue
            self.worker.report("warm-up", len(self.replicas) / len(names), contender=name)
            replica = self.replicas[name] = self.rank.build_replica(name)
            contender = replica.contender
            self.measured.labels[name], self.measured.losses[name] = contender.label, replica.losses
            if in_time:
                self.rank.evaluate_if_due(replica)
            warm_steps = _round_up(self.job.warm_steps if in_time else 1, contender.period)
            for _ in range(warm_steps + contender.quiet_offset()):
                if name not in self.measured.failed:
                    self._try_steps(replica)
        self.measured.facts = self.rank.facts(self.replicas[REFERENCE])

    def time_trial(self, name: str) -> float:
        """Advance a contender to the start of a sync period, and then measure its step time over whole periods."""
        replica = self.replicas[name]
        self.worker.report("timing", contender=name)
        period = replica.contender.period
        if (sync_period := replica.contender.sync_period) is not None:
            for _ in range(sync_period()[1]):
                self._try_steps(replica)
            period = sync_period()[0]
        turn = self.rank.time_trial(replica, _round_up(self.job.steps_per_turn, period), drain=True)
        if turn.wire_bytes is not None:
            self.measured.wire_bytes.setdefault(name, []).append(turn.wire_bytes)
        self.measured.said_bytes.setdefault(name, []).append(turn.reported_bytes)
        self.rank.evaluate_if_due(replica)
        return turn.seconds

    def _train_until_stable(self, *, adaptive: bool) -> None:
        """Train contenders until their compression is stable. `adaptive` selects those that adapt to link speed."""
        for name, replica in self.replicas.items():
            contender, taken = replica.contender, 0
            if contender.adapts_to_link != adaptive:
                continue
            while name not in self.measured.failed and not contender.settled() and taken < SETTLE_STEPS:
                if not self._is_before(self._settle_end_s):
                    break
                self.worker.report("settling", taken / SETTLE_STEPS, contender=name)
                steps = contender.sync_period()[0] if contender.sync_period is not None else 1
                self._try_steps(replica, steps)
                taken += steps
            if taken and adaptive:
                self.measured.facts["settled_after"] = ("" if contender.settled() else "not within ") + f"{taken} steps"

    def _time_contenders(self) -> None:
        job, measured = self.job, self.measured
        if {REFERENCE, TWIN} & set(measured.failed):
            raise ClusterError(
                f"The contender without communication, which all others are compared with, failed: {measured.failed}",
                field="bench network",
                next_step="The reference does not communicate, so the cause is local. A smaller --scale needs "
                "less memory.",
            )
        plan = paired.Plan(
            reference=REFERENCE,
            twin=TWIN,
            judged=() if UNDER_TEST in measured.failed else (UNDER_TEST,),
            guests=tuple(name for name in job.contenders if name not in measured.failed),
            rounds=job.rounds,
            budget_s=60 * job.minutes * self._trials_share / job.steps_per_turn,
            guest_turns=job.guest_turns or (MIN_SAMPLES if job.is_auto else paired.Plan.guest_turns),
            seed=job.seed,
        )
        end_s, rate_bps = self._deadline_at(self._trials_share), parse_rate(job.link, field="--link")

        def fits_before_deadline(name: str) -> bool:
            times = measured.seconds.get(name, {})
            wire_s = 8 * self.replicas[name].reported_bytes / (rate_bps or math.inf)
            return self._is_before(end_s - max(times[max(times)] if times else 0.0, wire_s) * job.steps_per_turn)

        def after_round(turns: paired.Turns) -> None:
            measured.seconds, measured.rounds = turns.seconds, turns.rounds
            self.worker.save(measured)
            done = max(turns.total_s() / plan.budget_s, turns.rounds / plan.most_rounds)
            kept_share = f"{turns.kept_share(UNDER_TEST, REFERENCE).value:.3f}"
            self.worker.report("timing", done, contender="", rounds=turns.rounds, kept_share=kept_share)

        measured.failed |= paired.measure(
            plan, self.time_trial, after_round=after_round, has_time=fits_before_deadline
        ).failed

    def _equalize_step_counts(self) -> None:
        """Train the contenders on unlimited links, fewest steps first, until all reach `loss_steps` or time is up."""
        began_s = time.monotonic()
        allowed_s = max(1e-9, min(60 * self.job.minutes * (1 - self._trials_share), self._end_s - began_s))
        comparable = [replica for replica in self.replicas.values() if replica.contender.communicates]
        while running := [replica for replica in comparable if replica.name not in self.measured.failed]:
            behind = min(running, key=lambda replica: replica.steps)
            spent = self.rank.broadcast((time.monotonic() - began_s) / allowed_s)
            if behind.steps >= self.job.loss_steps or spent >= 1:
                return
            self.worker.report("losses", max(spent, behind.steps / self.job.loss_steps), contender=behind.name)
            self._try_steps(behind)

    def _try_steps(self, replica: Replica, steps: int = 1) -> None:
        try:
            self.rank.time_trial(replica, steps)
        except paired.ContenderFailed as error:
            self.measured.failed[replica.name] = str(error)
        else:
            self.rank.evaluate_if_due(replica)

    def _deadline_at(self, share: float) -> float:
        """Return the moment at which this fraction of the remaining time will have passed."""
        now_s = time.monotonic()
        return now_s + share * (self._end_s - now_s)

    def _is_before(self, moment_s: float) -> bool:
        return self.job.until_s is None or self.rank.broadcast(float(time.monotonic() < moment_s)) > 0


def _round_up(steps: int, period: int) -> int:
    return period * math.ceil(steps / period)
