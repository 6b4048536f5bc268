"""Plan and summarize `bench efficiency --cases pretrain`, which times training runs from launch to exit.

A learning-rate schedule depends on the length of its run, so the time to a loss cannot be read from a longer run's
curve. Each contender instead gets a token budget that is predicted from an earlier run, and is launched again with a
corrected budget if it misses the target or clearly overshoots it. Every reported time is that of one real launch.

Tuning compares only losses and bytes, with a seed of its own, so it may run on a busy machine.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from typing import Any

from trainingkit.core.section import Section
from trainingkit_lab.bench.result import Check, finite_or_none, interval_columns, make_check
from trainingkit_lab.bench.stats import total_ratio
from trainingkit_lab.bench.suite.efficiency.stages import NotMeasured

CASE = "pretrain"
GPT, ONE_HOST, TWO_HOSTS, POWERSGD, LOCAL_SGD, DDP = "gpt", "one-host", "two-hosts", "powersgd", "local-sgd", "plain"
TITLES = {
    GPT: "Plain GPT",
    ONE_HOST: "One host",
    TWO_HOSTS: "Two hosts",
    POWERSGD: "PowerSGD",
    LOCAL_SGD: "Local SGD",
}
PARTS = ("tune-gpt", "tune-rivals", ONE_HOST, TWO_HOSTS, "rivals")
SEEDS, TUNING_SEED = 3, 0
WAIT_SHARE = 0.9
"""The share of its step for which fp32 DDP waits on the slow link."""
TOKEN_EXPONENT = 7.0
"""A loss that is 1% lower takes about this many percent more tokens. It only guides the searches."""
MAX_OVERSHOOT, MAX_LAUNCHES = 0.015, 3
CLEAR_LOSS = 1.3
"""After the first seed, a rival's first budget is limited to about this multiple of our time."""
PROBE_STEPS = 12
BOUNDS = "90 % interval over seeds"


@dataclass(frozen=True)
class Launch:
    """The settings of one pretraining run of a contender.

    Attributes:
        link: The rate of both hosts' links, or "" for no limit.
        max_steps: Ends a probe of the step time early.
        lr, batch, compiled: The settings of the plain GPT. The other contenders take theirs from the recipe.
        rank, period, outer_momentum: The settings of PowerSGD and local SGD.
    """

    method: str
    tokens: int
    seed: int = TUNING_SEED
    link: str = ""
    max_steps: int = 0
    lr: float = 0.0
    batch: int = 0
    compiled: bool = False
    rank: int = 0
    period: int = 1
    outer_momentum: float = 0.0

    def describe(self, *omitted: str) -> str:
        """Format the non-default fields, except `omitted`. With none omitted, this is the run's storage key."""
        names = [each.name for each in fields(self) if getattr(self, each.name) != each.default]
        return ", ".join(f"{name} {getattr(self, name)}" for name in names if name not in omitted)


class Outcome(Section):
    """The measurements of one launch.

    Attributes:
        loss: The final validation loss in nats per token, or None if the run diverged.
        total_s, train_s, step_s: The time from launch to exit, of all steps, and of the median step.
        wait_s, update_s: The parts of `train_s` that the first host waited for the other, and spent on updates.
        sent_share: The bytes that a rival sent, relative to fp32 DDP.
        setting: The tuned settings, or the codec that "auto" chose.
        times_our_code: Whether a change of TrainingKit's source outdates it.
    """

    loss: float | None
    tokens: int
    train_s: float
    step_s: float
    total_s: float = 0.0
    wait_s: float = 0.0
    update_s: float = 0.0
    sent_share: float = 0.0
    setting: str = ""
    times_our_code: bool = False

    @classmethod
    def from_clock(cls, clock_s: Sequence[float], loss: float, step_tokens: int, **more: Any) -> Outcome:
        """Build an outcome from the start of the first step and the end of each step."""
        steps_s = [end - start for start, end in itertools.pairwise(clock_s)]
        more |= {"train_s": sum(steps_s), "step_s": statistics.median(steps_s)}
        return cls(loss=finite_or_none(loss), tokens=step_tokens * len(steps_s), **more)

    @property
    def final_loss(self) -> float:
        """The loss, which is infinite if the run diverged."""
        return math.inf if self.loss is None else self.loss

    def tokens_to(self, target: float) -> int:
        """Predict the token count needed to reach the loss `target`, clamped to 0.5 to 2 times this run's count."""
        ratio = self.final_loss / (target * (1 - MAX_OVERSHOOT / 2))
        return round(self.tokens * min(2.0, max(0.5, ratio**TOKEN_EXPONENT)))


@dataclass(frozen=True)
class Comparison:
    """Chooses which training runs to launch, based only on earlier results, so that stored runs can be replayed.

    Attributes:
        tokens: The budget of the plain GPT, and of the one host that two hosts are compared with.
        run: Returns a launch's stored or new outcome, or raises `NotMeasured`.
        rate: The rate of the link between two hosts, or "" to derive it from `WAIT_SHARE`.
    """

    parameters: int
    tokens: int
    seeds: int
    run: Callable[[Launch], Outcome]
    rate: str = ""

    def measure(self, parts: Sequence[str]) -> None:
        """Launch the runs that the selected `PARTS` need, alternating between the contenders."""
        if "tune-gpt" in parts:
            self.tuned(GPT)
        for method in (ONE_HOST, POWERSGD, LOCAL_SGD) if "tune-rivals" in parts else ():
            self.run(self.tuned(method))
        methods = [each for each in (ONE_HOST, TWO_HOSTS) if each in parts]
        if "rivals" in parts:
            methods += [POWERSGD, LOCAL_SGD]
        for seed, method in itertools.product(range(1, self.seeds + 1), methods):
            self.to_target(method, seed)

    def tuned(self, method: str) -> Launch:
        """Return a contender's best settings from a grid search. TrainingKit is not tuned, and gets one short run."""
        if method == GPT:
            start = Launch(GPT, self.tokens, lr=2e-3, batch=4)
            grid = {"lr": [2e-3 * 2.0**power for power in range(-5, 5)], "batch": _powers_of_two(2, 1024)}
            return _coordinate_descent(start, grid, lambda launch: self.run(launch).final_loss)
        start = Launch(method, self.tokens // 4)
        if method == POWERSGD:
            return _coordinate_descent(replace(start, rank=8), {"rank": _powers_of_two(1, 256)}, self._relative_time)
        if method == LOCAL_SGD:
            grid = {"period": _powers_of_two(2, 256), "outer_momentum": [0.0, 0.4, 0.8]}
            return _coordinate_descent(replace(start, period=16), grid, self._relative_time)
        return start

    def reference(self, method: str, seed: int) -> Outcome:
        """Return the run whose final loss a contender must reach."""
        if method == ONE_HOST:
            return self.run(replace(self._gpt_launch, seed=seed))
        return self.run(Launch(ONE_HOST, self.tokens, seed))

    def to_target(self, method: str, seed: int) -> Outcome:
        """Return a contender's shortest run that reaches the target loss, or its last run if none does.

        A baseline is not retried if it missed the target and already took longer than TrainingKit on two hosts.
        """
        reference, is_rival = self.reference(method, seed), method in (POWERSGD, LOCAL_SGD)
        target, limit_s = reference.final_loss, self.to_target(TWO_HOSTS, seed).total_s if is_rival else math.inf
        launch = replace(self.tuned(method), seed=seed, link="" if method == ONE_HOST else self.link[0])
        if seed > 1:
            first = self.to_target(method, 1)
            tokens = min(first.tokens_to(target), round(first.tokens * min(2.0, CLEAR_LOSS * limit_s / first.total_s)))
        elif method == ONE_HOST:
            tokens = self.run(self.tuned(method)).tokens_to(target)
        else:
            tokens = self.to_target(TWO_HOSTS, seed).tokens if is_rival else reference.tokens_to(target)
        runs: list[Outcome] = []
        for _ in range(MAX_LAUNCHES):
            runs.append(last := self.run(replace(launch, tokens=tokens)))
            has_lost = last.final_loss > target and last.total_s > limit_s
            if has_lost or (1 - MAX_OVERSHOOT) * target <= last.final_loss <= target:
                break
            tokens = last.tokens_to(target)
        return min((each for each in runs if each.final_loss <= target), key=lambda each: each.tokens, default=runs[-1])

    @cached_property
    def link(self) -> tuple[str, float]:
        """The slow link's rate, and the measured fraction of an fp32 DDP step that is spent waiting for the link."""
        probe = Launch(DDP, self.reference(TWO_HOSTS, 1).tokens, seed=1, max_steps=PROBE_STEPS)
        free_s = self.run(probe).step_s
        rate = self.rate or f"{32e-6 * self.parameters / free_s * (1 - WAIT_SHARE) / WAIT_SHARE:.1f}mbit"
        return rate, 1 - free_s / self.run(replace(probe, link=rate, max_steps=PROBE_STEPS // 2)).step_s

    @cached_property
    def _gpt_launch(self) -> Launch:
        """The settings of the tuned GPT's full run. It uses `torch.compile` if a short test predicts a speedup."""
        eager = replace(self.tuned(GPT), tokens=self.tokens, seed=1)

        def predicted_s(launch: Launch) -> float:
            probe = self.run(replace(launch, max_steps=5 * PROBE_STEPS))
            return probe.total_s + probe.step_s * 5 * PROBE_STEPS * max(0.0, self.tokens / probe.tokens - 1)

        return min((eager, replace(eager, compiled=True)), key=predicted_s)

    def _relative_time(self, launch: Launch) -> float:
        """Return a tuning score that is proportional to a baseline's predicted training time on the slow link."""
        outcome = self.run(launch)
        slowdown = 1 + outcome.sent_share * WAIT_SHARE / (1 - WAIT_SHARE)
        return outcome.tokens * outcome.final_loss**TOKEN_EXPONENT * slowdown


def _powers_of_two(low: int, high: int) -> list[float]:
    return [2**power for power in range(low.bit_length() - 1, high.bit_length())]


def _coordinate_descent(best: Launch, grid: Mapping[str, Sequence[float]], cost: Callable[[Launch], float]) -> Launch:
    """Minimize `cost` by coordinate descent on a hyperparameter grid, starting from `best`."""
    for name, values in grid.items():
        index = values.index(getattr(best, name))
        for value in values[max(0, index - 1) : index + 2]:
            if cost(best) > cost(neighbor := replace(best, **{name: value})):
                return _coordinate_descent(neighbor, grid, cost)
    return best


def summarize(comparison: Comparison, bytes_per_token: float) -> tuple[list[Check], list[dict[str, Any]], list[str]]:
    """Return checks, rows and notes for the finished seeds. A check is omitted if TrainingKit missed the target."""
    checks, rows, notes, seeds = [], [], [], comparison.seeds
    for ours, other, goal in (
        (ONE_HOST, GPT, 2.0),
        (TWO_HOSTS, ONE_HOST, 1.6),
        (TWO_HOSTS, POWERSGD, 1.0),
        (TWO_HOSTS, LOCAL_SGD, 1.0),
    ):
        name, pairs = f"{ours}_vs_{other}@{CASE}".replace("-", "_"), list(_paired_runs(comparison, ours, other, seeds))
        notes += [f"{name} was measured with {len(pairs)} of {seeds} seeds."] if len(pairs) < seeds else []
        if not pairs:
            continue
        own, others, targets = zip(*pairs, strict=True)
        row = {"case": CASE, "name": TITLES[ours], "against": TITLES[other], "seeds": len(pairs)}
        for prefix, runs in (("", own), ("other_", others)):
            row |= {prefix + key: value for key, value in _mean_columns(runs, targets, bytes_per_token).items()}
        speedup = total_ratio([each.total_s for each in others], [each.total_s for each in own])
        training = total_ratio([each.train_s for each in others], [each.train_s for each in own])
        saved = total_ratio([b.tokens - a.tokens for a, b, _ in pairs], [each.tokens for each in others])
        for key, interval in (("factor", speedup), ("train_factor", training), ("tokens_saved", saved)):
            row |= interval_columns(interval, key, f"{key}_low", f"{key}_high")
        if ours == TWO_HOSTS:
            row["link"], row["waits"] = comparison.link
        if other == ONE_HOST:
            gaps = [split_gap(two_hosts, one_host) for two_hosts, one_host, _ in pairs]
            row |= {key: statistics.fmean(each[key] for each in gaps) for key in gaps[0]}
        rows.append(row)
        if row["reached"]:
            checks.append(make_check(name, speedup, f">= {goal:g}", bounds=BOUNDS))
        else:
            notes.append(f"{name} has no value, because TrainingKit missed the target loss.")
    return checks, rows, notes


def split_gap(two_hosts: Outcome, one_host: Outcome) -> dict[str, float]:
    """Split by cause the seconds that two hosts took beyond half of one host's time."""
    scale = two_hosts.tokens / one_host.tokens / 2
    gaps = {
        "gap_startup_s": two_hosts.total_s - two_hosts.train_s - (one_host.total_s - one_host.train_s) / 2,
        "gap_tokens_s": (scale - 1 / 2) * one_host.train_s,
        "gap_waiting_s": two_hosts.wait_s - scale * one_host.wait_s,
        "gap_updates_s": two_hosts.update_s - scale * one_host.update_s,
    }
    gaps["gap_other_s"] = two_hosts.total_s - one_host.total_s / 2 - sum(gaps.values())
    return gaps


def _paired_runs(comparison: Comparison, ours: str, other: str, seeds: int) -> Iterator[tuple[Outcome, Outcome, float]]:
    """Yield (our run, the other run, target loss) for each seed, stopping at the first seed with a missing run."""
    with contextlib.suppress(NotMeasured):
        for seed in range(1, seeds + 1):
            reference = comparison.reference(ours, seed)
            theirs = reference if other in (GPT, ONE_HOST) else comparison.to_target(other, seed)
            yield comparison.to_target(ours, seed), theirs, reference.final_loss


def _mean_columns(runs: Sequence[Outcome], targets: Sequence[float], bytes_per_token: float) -> dict[str, Any]:
    loss = statistics.fmean(each.final_loss for each in runs)
    return {
        "seconds": statistics.fmean(each.total_s for each in runs),
        "tokens": statistics.fmean(each.tokens for each in runs),
        "bits_per_byte": finite_or_none(loss / math.log(2) / bytes_per_token),
        "setting": "; ".join(dict.fromkeys(each.setting for each in runs)),
        "reached": all(each.final_loss <= target < math.inf for each, target in zip(runs, targets, strict=True)),
    }
