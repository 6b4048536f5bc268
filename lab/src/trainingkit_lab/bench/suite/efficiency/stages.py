"""Estimate the time to a target loss after each technique ("stage") that `bench efficiency` adds to plain DDP.

    seconds to the target = steps to the target x seconds per step x slowdown from failures

`Waterfall` gets every measurement through one function. The same code therefore drives the benchmark, and rebuilds its
result from stored measurements. This module does not import torch.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, Literal

from pydantic import Field

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section
from trainingkit.core.units import parse_rate
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.every import split_hidden
from trainingkit_lab.bench.stats import Interval, first_crossing, mean_interval

HALF, HEADLINE = "half", "2.5mbit"
SPEEDS = (1.0, 0.5)
"""The share of a core that each host has. A machine-second is one second of the first host."""
RIVALS = {"one-host": "One host", "bf16": "DDP in bf16", "powersgd": "PowerSGD", "local-sgd": "Local SGD"}
LOCAL_SGD_PERIOD = 16
RATE_FACTOR, MAX_TRIALS = 2.5, 5
MAX_LENGTH = 4
"""A run that has not reached the target loss stops after this multiple of `Workload.steps`."""
MAX_WHOLE_S = 600.0
"""The longest predicted time of an end-to-end run. Slower configurations skip it and the recovery measurement."""
FAILURE_WINDOW_S = 90.0
"""How long a whole run is observed after the kill, unless the host is back earlier."""
MIN_STATE_BITS = 64
"""The fewest bits per parameter that a restarted host must receive: the weight and one optimizer moment."""
Method = Literal["trainer", "none", "plain", "one-host", "bf16", "powersgd", "local-sgd"]


class NotMeasured(Exception):
    """Raised when a summary needs a trial that has no stored measurement."""


class Workload(Section):
    """The model, batch size and run lengths that all trials of a benchmark case share."""

    title: str
    samples: int = Field(description="samples per step, over both hosts")
    steps: int = Field(description="length of a tuning trial")
    share: float = Field(description="the share of the baseline's improvement in those steps that is the target")
    eval_every: int
    eval_samples: int
    timed_steps: int
    lr: float = Field(description="where the search for AdamW's rate starts")
    muon_lr: float = Field(description="the same for Muon")
    rival: Method = Field(description="the fastest distributed rival of the matching case in `bench headline`")
    model: dict[str, Any] = Field(default={}, description="the [model] table; empty for a pretrained model")
    data: str = Field(default="", description="a digest of the chats")
    cpu: str = ""
    has_bf16: bool = False


class Trial(Section):
    """The settings of one run. `kind` selects a loss curve, step timing, or a full run followed by a host failure."""

    kind: Literal["curve", "steps", "whole"] = "steps"
    method: Method = Field(default="trainer", description="TrainingKit's trainer, or a stock loop; 'none' never syncs")
    compute: str = "fp32"
    lr: float = 1e-4
    muon_lr: float = Field(default=0.0, description="0: AdamW for all parameters")
    codec: str = "none"
    balance: bool = False
    link: str = ""
    kill: bool = Field(default=True, description="whether a whole run is followed by a failure")
    seed: int = 0
    steps: int = Field(default=0, description="the most steps of a curve, or the steps of a whole run")
    target: float | None = Field(default=None, description="the loss at which a curve ends")

    @property
    def name(self) -> str:
        """The name under which the trial's measurement is stored."""
        return self.model_dump_json(exclude_defaults=True)

    @property
    def period(self) -> int:
        """The number of steps between two exchanges."""
        local_steps = re.match(r"every\((\d+)", self.codec)
        return int(local_steps[1]) if local_steps else LOCAL_SGD_PERIOD if self.method == "local-sgd" else 1

    @property
    def dense_bits(self) -> float:
        """The bits sent per parameter and step by an fp32 or bf16 exchange, or 0 for other methods."""
        if (self.method, self.codec) == ("trainer", "none"):
            return 32
        return {"plain": 32, "bf16": 16, "local-sgd": 16 / LOCAL_SGD_PERIOD}.get(self.method, 0)

    def using(self, **changes: Any) -> Trial:
        """Return a copy with other settings."""
        return self.model_copy(update=changes)


class Measurement(Section):
    """The results of one trial. Which fields are set depends on `Trial.kind`."""

    losses: list[list[float]] = Field(default=[], description="[steps taken, validation loss]")
    step_s: list[float] = Field(default=[], description="seconds per step, for each timed step or period")
    codec: str = Field(default="", description='the codec that "auto" chose')
    parameters: int = 0
    tokens: float = Field(default=0.0, description="tokens per step, without padding")
    restart_s: list[float] = Field(default=[], description="by host, from a stock script's launch to its first step")
    save_s: list[float] = Field(default=[], description="by host, the time to write a stock checkpoint")
    whole_s: float = Field(default=0.0, description="from the beginning of the first step to the end of the last")
    failure_s: float = Field(default=0.0, description="the time for which the run was observed after the kill")
    failure_steps: int = Field(default=0, description="the steps that it completed in that time")
    rejoined: bool = Field(default=False, description="whether the killed host was training again by then")


@dataclass(frozen=True)
class Cost:
    """The parts of a configuration's time to the target loss.

    Attributes:
        steps: The steps to the target for each seed. A seed that misses it counts with the length of its curve.
        slowdown: The factor by which checkpoints and failures lengthen the run.
    """

    trial: Trial
    steps: list[float]
    reached: bool
    step_s: Interval
    slowdown: float

    @property
    def seconds(self) -> float:
        """The wall-clock time, which is a lower bound unless all seeds have reached the target."""
        return statistics.fmean(self.steps) * self.step_s.value * self.slowdown

    @property
    def machines(self) -> float:
        """The number of machines in use, weighted by their speeds."""
        return SPEEDS[0] if self.trial.method == "one-host" else sum(SPEEDS)

    def gain_over(self, other: Cost) -> Interval:
        """Return the speedup over `other` in machine-seconds, with bounds for seed and step-time variation."""
        value = other.seconds * other.machines / (self.seconds * self.machines)
        by_seed = [theirs / own for theirs, own in zip(other.steps, self.steps, strict=True)]
        per_step = value * sum(self.steps) / sum(other.steps)
        errors = [each.high / each.value - 1 for each in (self.step_s, other.step_s)]
        margin = 1.0 if self.trial == other.trial else 1 + math.hypot(*errors)
        low, high = per_step * min(by_seed) / margin, per_step * max(by_seed) * margin
        return Interval(value, low if self.reached else math.nan, high if other.reached else math.nan)


@dataclass(frozen=True)
class Stage:
    """The cost before and after adding one technique. If it was not measured, `note` says why."""

    name: str
    before: Cost
    cost: Cost | None
    kept: bool
    note: str = ""


def restart_slowdown(step_s: float, save_s: float, restart_s: float, mtbf_s: float) -> float:
    """Return the expected slowdown of a run that restarts from checkpoints, with Young's interval between them.

    The formula is that for exponentially distributed failures in Daly, "A higher order estimate of the optimum
    checkpoint interval for restart dumps" (2006).
    """
    interval_s = _checkpoint_interval_s(step_s, save_s, mtbf_s)
    return mtbf_s * math.exp(restart_s / mtbf_s) * math.expm1((interval_s + save_s) / mtbf_s) / interval_s


def elastic_slowdown(step_s: float, save_s: float, failure: Measurement, mtbf_s: float) -> float:
    """Estimate an elastic run's slowdown from checkpoints and failures, given one measured failure and rejoin."""
    lost_s = max(0.0, failure.failure_s - failure.failure_steps * step_s)
    lost_share = lost_s / max(failure.failure_s, mtbf_s)
    return (1 + save_s / _checkpoint_interval_s(step_s, save_s, mtbf_s)) / max(0.01, 1 - lost_share)


def _checkpoint_interval_s(step_s: float, save_s: float, mtbf_s: float) -> float:
    return step_s * max(1, round(math.sqrt(2 * save_s * mtbf_s) / step_s))


@dataclass(frozen=True)
class Waterfall:
    """A cumulative ablation that adds techniques to the baseline one by one, for one workload and link rate.

    Attributes:
        link_name: `HALF` or a rate.
        mtbf_s: The mean time between two failures of either host.
        measure: Returns a trial's measurement. It is called many times with the same trial.
    """

    workload: Workload
    link_name: str
    seeds: int
    mtbf_s: float
    measure: Callable[[Trial], Measurement]

    @cached_property
    def free(self) -> Measurement:
        """The measurement of the baseline with gradient synchronization turned off."""
        return self.measure(Trial(method="none"))

    @cached_property
    def half_link(self) -> str:
        """The link on which the baseline's step takes twice as long as without communication."""
        free_s, bits = statistics.fmean(self.free.step_s), 32 * self.free.parameters
        guess = _format_link(bits / free_s)
        step_s = statistics.fmean(self.measure(Trial(method="plain", link=guess)).step_s)
        if abs(free_s / step_s - 0.5) <= 0.05:
            return guess
        return _format_link(bits / max(free_s / 4, 3 * free_s - step_s))  # Overlap and delay have shifted the wait.

    @property
    def link(self) -> str:
        """The network link rate at which this ablation is measured."""
        return self.half_link if self.link_name == HALF else self.link_name

    @cached_property
    def adamw(self) -> Trial:
        """The settings of a `Trainer` run with AdamW at its tuned learning rate."""
        return self._tune_learning_rate(Trial(), "lr", self.workload.lr)

    @cached_property
    def muon_lr(self) -> float:
        """Muon's tuned learning rate. Parameters that Muon does not handle use AdamW's tuned rate."""
        return self._tune_learning_rate(self.adamw, "muon_lr", self.workload.muon_lr).muon_lr

    @cached_property
    def target(self) -> float:
        """The validation loss that all stages must reach."""
        losses = self.measure(self._tuning_trial(self.adamw)).losses
        first, best = losses[0][1], min(loss for _, loss in losses)
        if best >= first:
            raise ConfigError(
                "The baseline did not lower the validation loss at any learning rate.",
                field="--data",
                found=f"a loss of {first:.3f} before training",
                next_step="Choose chats that the model has not learned yet.",
            )
        return math.ceil(1000 * (first - self.workload.share * (first - best))) / 1000

    @cached_property
    def baseline(self) -> Cost:
        """Stock fp32 DDP with AdamW, padded batches and restarts from checkpoints."""
        return self._cost(self.adamw.using(method="plain"))

    @cached_property
    def stages(self) -> list[Stage]:
        """The result of adding each technique in turn. A technique that saves no time is dropped again."""
        # The later techniques need the trainer, so the first one stays in any case.
        stages = [Stage("Packing, fused kernels", self.baseline, self._cost(self.adamw), kept=True)]

        def add(name: str, note: str, **changes: Any) -> None:
            before = _last_kept_cost(stages)
            cost = self._cost(before.trial.using(**changes)) if changes else None
            stages.append(Stage(name, before, cost, _is_improvement(cost, before), note))

        if self.workload.has_bf16:
            add("Mixed precision", "bf16", compute="bf16")
        else:
            add("Mixed precision", "this CPU has no fast bf16")
        add("Optimizer", "Muon", muon_lr=self.muon_lr)
        chosen = self.measure(_last_kept_cost(stages).trial.using(codec="auto", balance=True, link=self.link)).codec
        if parse_setting(chosen).streams:
            add("Compression", chosen, codec=chosen)
            add("Overlap", "part of streaming")
        else:
            exposed = split_hidden(chosen)[0].replace(", tau=1", "")
            overlapped = exposed.replace(")", ", tau=1)", 1) if exposed.startswith("every(") else f"hidden|{exposed}"
            add("Compression", exposed, codec=exposed)
            add("Overlap", overlapped, codec=overlapped)
        add("Load balancing", "", balance=True)
        before = _last_kept_cost(stages)
        if (whole := self.whole_run(before)) is None:
            return [*stages, Stage("Recovery", before, None, False, "not run")]
        if not self._can_rejoin:
            return [*stages, Stage("Recovery", before, None, False, "not run: state too large")]
        if not whole.rejoined:  # The pause for admitting the host is still to come, so no gain can be claimed.
            return [*stages, Stage("Recovery", before, None, False, "the host was not back in time")]
        slowdown = elastic_slowdown(before.step_s.value, max(self.free.save_s), whole, self.mtbf_s)
        cost = replace(before, slowdown=slowdown)
        return [*stages, Stage("Recovery", before, cost, _is_improvement(cost, before))]

    @property
    def final(self) -> Cost:
        """The cost of training with all techniques that were kept."""
        return _last_kept_cost(self.stages)

    @cached_property
    def rivals(self) -> list[Cost]:
        """The costs of the plain PyTorch baselines with `final`'s settings. One host uses its faster optimizer."""
        stock = self.final.trial.using(codec="none", balance=False)
        alone = fastest(self._cost(stock.using(method="one-host", muon_lr=rate)) for rate in (0.0, self.muon_lr))
        return [alone, *(self._cost(stock.using(method=method)) for method in ("bf16", self.workload.rival))]

    def whole_run(self, cost: Cost) -> Measurement | None:
        """Measure a full run with the first seed's steps to the target loss. Then kill a host if it can rejoin.

        Return None if that would be too slow, or if a stored result lacks it. The other stages do not depend on it.
        """
        trial = cost.trial.using(kind="whole", link=self.link, steps=math.ceil(cost.steps[0]), kill=self._can_rejoin)
        try:
            return self.measure(trial) if trial.steps * cost.step_s.value <= MAX_WHOLE_S else None
        except NotMeasured:
            return None

    @property
    def _can_rejoin(self) -> bool:
        """Whether the link is fast enough to send the training state to a restarted host in `FAILURE_WINDOW_S`."""
        return MIN_STATE_BITS * self.free.parameters < FAILURE_WINDOW_S * parse_rate(self.link, field="--links")

    def _tuning_trial(self, trial: Trial) -> Trial:
        return trial.using(kind="curve", steps=self.workload.steps)

    def _tune_learning_rate(self, trial: Trial, name: str, start: float) -> Trial:
        """Return the trial with the best learning rate. Try three, and widen the range while an endpoint is best."""

        def candidate(power: int) -> Trial:
            return trial.using(**{name: float(f"{start * RATE_FACTOR**power:.2g}")})

        def loss(power: int) -> float:
            step, last = self.measure(self._tuning_trial(candidate(power))).losses[-1]
            return last if step == self.workload.steps else math.inf

        powers = [0, -1, 1]
        while (best := min(powers, key=loss)) in (min(powers), max(powers)) and len(powers) < MAX_TRIALS:
            powers.append(best + (1 if best > 0 else -1))
        return candidate(best)

    def _cost(self, trial: Trial) -> Cost:
        steps, reached = zip(*(self._steps_to_target(trial, seed) for seed in range(self.seeds)), strict=True)
        step_s, hosts = self._estimate_step_time(trial), 1 if trial.method == "one-host" else len(SPEEDS)
        save_s, restart_s = max(self.free.save_s[:hosts]), max(self.free.restart_s[:hosts])
        slowdown = restart_slowdown(step_s.value, save_s, restart_s, self.mtbf_s * len(SPEEDS) / hosts)
        return Cost(trial, list(steps), all(reached), step_s, slowdown)

    def _steps_to_target(self, trial: Trial, seed: int) -> tuple[float, bool]:
        """Return the steps to the target loss, and whether it was reached. Exact-gradient methods share one curve."""
        method = trial.method if trial.method in ("powersgd", "local-sgd") else "trainer"
        curve, period = trial.using(method=method, balance=False, seed=seed), trial.period
        limit = period * math.ceil(MAX_LENGTH * self.workload.steps / period)
        crossing = None
        if curve.using(muon_lr=0.0) == self.adamw:  # The rate is constant, so a tuning trial is the curve's beginning.
            crossing = first_crossing(self.measure(self._tuning_trial(curve)).losses, self.target)
        if crossing is None:
            losses = self.measure(curve.using(kind="curve", steps=limit, target=self.target)).losses
            crossing = first_crossing(losses, self.target)
        if crossing is None:
            return limit, False
        if period == 1:
            return max(1.0, crossing), True
        # A delayed round is applied one step after it starts, but the curve shows it only a period later.
        return period * math.ceil(crossing / period) - (period - 1) * ("tau=1" in trial.codec), True

    def _estimate_step_time(self, trial: Trial) -> Interval:
        """Return the step time. For fp32 or bf16 exchange on a slow link, extrapolate it from `half_link`."""
        if trial.method == "one-host":
            return mean_interval(self.measure(trial).step_s)
        link, extra_s = self.link, 0.0
        bit_s, half_bit_s = (1 / parse_rate(each, field="--links") for each in (link, self.half_link))
        if trial.dense_bits and bit_s > half_bit_s:
            link, extra_s = self.half_link, trial.dense_bits * self.free.parameters * (bit_s - half_bit_s)
        if trial.method == "plain":
            trial = Trial(method="plain")  # It was timed in the search for the link, and its rate does not matter.
        return mean_interval([seconds + extra_s for seconds in self.measure(trial.using(link=link)).step_s])


def fastest(costs: Iterable[Cost]) -> Cost:
    """Return the configuration that reaches the target in the fewest machine-seconds."""
    return min(costs, key=lambda cost: (not cost.reached, cost.seconds * cost.machines))


def _last_kept_cost(stages: list[Stage]) -> Cost:
    return next(stage.cost for stage in reversed(stages) if stage.kept and stage.cost is not None)


def _is_improvement(cost: Cost | None, before: Cost) -> bool:
    return cost is not None and cost.reached and cost.seconds < before.seconds


def _format_link(bits_per_s: float) -> str:
    return f"{float(f'{bits_per_s / 1e6:.2g}'):g}mbit"
