"""Load balancing under `batch.global`: measure the ranks' speeds, and shrink micro-batches that do not fit in memory.

A rank's work differs from step to step, so its speed is its time per unit of predicted work (`deal.CostModel`). As in
`balancer.py`, the timings are exchanged in the control all-reduce, and all ranks reach the same decisions from them.
New speeds are adopted only if they clearly shorten the step, so that equal machines always get the same deal.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

import torch.distributed as dist

from trainingkit.config.sections import is_adaptive_split
from trainingkit.core.errors import ConfigError
from trainingkit.sync.control import max_over_ranks
from trainingkit.trainer.balance.balancer import FIXED_PHASES, LoadBalancer
from trainingkit.trainer.balance.batch_split import (
    MIN_STEPS,
    SCALING_PHASES,
    Speed,
    SpeedEstimate,
    StepTiming,
    ideal_step_seconds,
)
from trainingkit.trainer.balance.deal import deal, deal_seconds
from trainingkit.trainer.balance.global_loader import GlobalLoader
from trainingkit.trainer.balance.known_speeds import KnownSpeeds, SpeedCache
from trainingkit.trainer.balance.split_policy import (
    CHANGE_COST_S,
    DECISION_INTERVAL_S,
    ERROR_MARGIN,
    HORIZON_STEPS,
    MAX_WINDOW,
    MIN_GAIN,
    MIN_LATER_GAIN,
    WARMUP_STEPS,
    IdleRank,
    SplitChange,
    window_length,
)

SPEEDS_KEY, TOKENS_KEY = "deal_speeds", "micro_batch_tokens"
"""The snapshot keys of the speeds that the deal assumes, and of this rank's limit after it ran out of memory."""
VALUES_PER_RANK = 3
"""The work, the seconds that scale with it, and the fixed seconds."""
OTHER_LOADER = "batch.global has no effect, and batches are not balanced, because this loop has a loader of its own."


class Dealer(LoadBalancer):
    """Tells a `GlobalLoader` how fast the ranks are, and how large this rank's micro-batches may be.

    The arguments are those of `LoadBalancer`.

    Attributes:
        speeds: The speeds that the deal assumes. They are the same on all ranks, and equal until `wrap_loader`.
    """

    def __init__(
        self,
        setting: str | Sequence[float],
        *,
        rank: int,
        ranks: int,
        known: KnownSpeeds | None = None,
        speed_cache: SpeedCache | None = None,
        may_idle: Collection[int] = (),
        name: Callable[[int], str] = "rank {}".format,
        notify: Callable[[str, str], None] = lambda event, text: None,
    ) -> None:
        super().__init__(
            setting, rank=rank, ranks=ranks, known=known, speed_cache=speed_cache, name=name, notify=notify
        )
        self.speeds = (Speed(1.0),) * ranks
        self._measures = is_adaptive_split(setting) and ranks > 1
        self._required = frozenset(each for each in range(ranks) if each not in may_idle)
        self._dealt: GlobalLoader | None = None
        self._restored: Sequence[Speed] | None = None
        self._tokens: int | None = None
        self._estimates = [SpeedEstimate() for _ in range(ranks)]
        self._idle: dict[int, IdleRank] = {}
        self._on_trial: set[int] = set()
        self._seen = 0
        self._is_cached = False
        self._own_values = [0.0] * VALUES_PER_RANK

    @property
    def width(self) -> int:
        """The number of slots in each step's control all-reduce."""
        return self._ranks * VALUES_PER_RANK if self._measures else 0

    @property
    def adapts(self) -> bool:
        """Always true, because even a single rank can shrink its micro-batches."""
        return True

    @property
    def is_idle(self) -> bool:
        """Whether this rank has no samples in the current step."""
        return self._dealt is not None and self._dealt.latest is not None and not self._dealt.latest.work

    @property
    def can_repeat(self) -> bool:
        """Whether this rank can repeat the current step in smaller micro-batches."""
        return self._dealt is not None and self._dealt.latest is not None and self._dealt.latest.divisible_tokens > 0

    def load(self, saved: Mapping[str, Any] | None) -> None:
        """Restore the speeds and this rank's limit, if they were saved with the same number of ranks."""
        speeds = (saved or {}).get(SPEEDS_KEY) or ()
        if saved is not None and len(speeds) == self._ranks:
            self._restored = [Speed(float(sample_s), float(fixed_s)) for sample_s, fixed_s in speeds]
            self._tokens = saved.get(TOKENS_KEY)

    def state_dict(self) -> dict[str, Any]:
        """Return the speeds that the deal assumes, and this rank's limit."""
        speeds = [[each.sample_s, each.fixed_s] for each in self._restored or self.speeds]
        return {SPEEDS_KEY: speeds, TOKENS_KEY: self._tokens}

    def take_over(self, previous: LoadBalancer) -> None:
        """Also keep this rank's limit on its micro-batches."""
        super().take_over(previous)
        self._tokens = previous.state_dict().get(TOKENS_KEY)

    def wrap_loader(
        self, loader: Iterable[Any], group: dist.ProcessGroup | None = None
    ) -> tuple[Iterable[Any], SplitChange | None]:
        """Start dealing the batches of `loader`. Every rank must call this.

        Raises:
            ConfigError: If more ranks need a sample than a step has.
        """
        if not isinstance(loader, GlobalLoader):
            if not self._warned:
                self._notify("balance", OTHER_LOADER)
            self._dealt, self._warned = None, True
            return loader, None
        if len(self._required) > loader.global_batch:
            raise ConfigError(
                "Every worker needs a sample in each step, because of SyncBatchNorm or the choice of number formats.",
                field="batch.global",
                found=loader.global_batch,
                expected=f"at least {len(self._required)}",
                next_step="Raise batch.global, or use fewer workers.",
            )
        self._dealt, change = loader, None
        if self._tokens is not None:
            loader.limit_tokens(self._tokens)
        if self._manual_shares is not None:
            self.speeds = tuple(Speed(1.0 / share) for share in self._manual_shares)
        elif self._measures:
            change = self._adopt_initial_speeds(group)
        loader.deal_by(self.speeds, self._required)
        return loader, change

    def control_values(self) -> list[float]:
        """Return this rank's work and timings of the previous step, with zeros in the other ranks' slots."""
        values = [0.0] * self.width
        if self._measures:
            values[self._rank * VALUES_PER_RANK : (self._rank + 1) * VALUES_PER_RANK] = self._own_values
        return values

    def record_step(
        self,
        step: int,
        phases: Mapping[str, float],
        agreed: Sequence[float],
        *,
        left: int | None,
        ran_out: bool = False,
    ) -> SplitChange | None:
        """Record a finished step, and return the new shares if they change. See `LoadBalancer.record_step`."""
        if self._dealt is None or self._dealt.latest is None:
            return None
        if ran_out:
            self._halve_micro_batches()
            self._notify("memory", self._describe_shrinking([self._rank], "its gradients were discarded"))
        if not self._measures:
            return None
        seconds = [sum(phases.get(each, 0.0) for each in kinds) for kinds in (SCALING_PHASES, FIXED_PHASES)]
        self._own_values = [self._dealt.latest.work, *seconds]
        rows = [agreed[at : at + VALUES_PER_RANK] for at in range(0, self.width, VALUES_PER_RANK)]
        self._seen += 1
        if self._seen <= WARMUP_STEPS or not any(work for work, _, _ in rows):
            return None
        step_s = max(scaling_s + fixed_s for _, scaling_s, fixed_s in rows)
        for rank, (work, scaling_s, fixed_s) in enumerate(rows):
            self._record_timing(rank, StepTiming(step - 1, 1, (scaling_s / (work or 1.0),), fixed_s), work, step_s)
        change = None
        if not self._seen % math.ceil(DECISION_INTERVAL_S * self._ranks / max(step_s, 1e-3)):
            change = self._adopt_better_speeds(self._dealt.latest.costs, window_length(step_s), left)
        self._dealt.deal_by(self.speeds, self._required | self._on_trial)
        return change

    def shrink_after_out_of_memory(self, ran_out: bool, group: dist.ProcessGroup | None) -> SplitChange | None:
        """After an aborted step, halve the micro-batches of each rank that ran out of memory, and rewind the loader.

        Every rank must call this. Returns None if no rank ran out of memory.
        """
        if self._dealt is None:
            return None
        tokens = self._halve_micro_batches() if ran_out else 0
        limits = max_over_ranks(group, [tokens * (rank == self._rank) for rank in range(self._ranks)])
        if not any(limits):
            return None
        self._dealt.again(1)
        text = self._describe_shrinking([rank for rank, each in enumerate(limits) if each], "the step is repeated")
        return SplitChange(tuple(map(int, limits)), text, choice="micro-batch tokens", message=text)

    def _halve_micro_batches(self) -> int:
        assert self._dealt is not None and self._dealt.latest is not None
        if self._dealt.latest.divisible_tokens:
            self._tokens = self._dealt.latest.divisible_tokens // 2
            self._dealt.limit_tokens(self._tokens)
        return self._tokens or 0

    def _describe_shrinking(self, ranks: Sequence[int], consequence: str) -> str:
        return f"Out of memory on {self._format_rank_names(ranks)}: its micro-batches are halved, and {consequence}."

    def _adopt_initial_speeds(self, group: dist.ProcessGroup | None) -> SplitChange | None:
        """Start from rank 0's restored or known speeds. Ranks that assumed different speeds would repeat samples."""
        known, speeds, is_known = self._known, self._restored or self.speeds, False
        if known is not None and self._restored is None:
            rates = [each.sample_s for each in known.speeds]
            error = max(each.error for each in known.speeds)
            is_known = max(rates) / statistics.harmonic_mean(rates) > 1 + MIN_GAIN + error
            speeds = [Speed(rate) for rate in rates] if is_known else speeds  # Fixed times depend on the model.
        self._known = self._restored = None
        own = [float(is_known), *(each.sample_s for each in speeds), *(each.fixed_s for each in speeds)]
        from_known, *values = max_over_ranks(group, [value * (self._rank == 0) for value in own])
        self.speeds = tuple(map(Speed, values[: self._ranks], values[self._ranks :]))
        return self._describe_speeds(f" {known.source}") if from_known and known is not None else None

    def _record_timing(self, rank: int, timing: StepTiming, work: float, step_s: float) -> None:
        """Update a rank's speed. A rank that stays without samples gets a trial now and then, as in `split_policy`."""
        estimate = self._estimates[rank]
        if work:
            estimate.add(timing)
            self._idle.pop(rank, None)
            if estimate.steps >= MIN_STEPS:
                self._on_trial.discard(rank)
            return
        assert self._dealt is not None
        if rank in self._on_trial or self._dealt.global_batch < self._ranks:
            return
        if rank not in self._idle:
            self._idle[rank] = IdleRank(estimate.speed(MAX_WINDOW) or Speed(step_s, timing.fixed_s), CHANGE_COST_S)
        self._idle[rank].add(timing.fixed_s, step_s)
        if self._idle[rank].trial_due:
            del self._idle[rank]
            self._estimates[rank] = SpeedEstimate()
            self._on_trial.add(rank)

    def _adopt_better_speeds(self, costs: Sequence[float], window: int, left: int | None) -> SplitChange | None:
        """Switch to the measured speeds if they would have dealt the latest global batch clearly better."""
        measured = {rank: speed for rank, each in enumerate(self._estimates) if (speed := each.speed(window))}
        if not measured:
            return None
        # A rank that has had too few samples keeps its speed relative to the others.
        scale = statistics.median([each.sample_s / self.speeds[rank].sample_s for rank, each in measured.items()])
        fixed_s = statistics.median([each.fixed_s for each in measured.values()])
        speeds = [measured.get(rank) or Speed(scale * each.sample_s, fixed_s) for rank, each in enumerate(self.speeds)]
        is_equal = len(set(self.speeds)) == 1
        if not (self._is_cached or is_equal) and all(each.steps >= MAX_WINDOW for each in self._estimates):
            self._is_cached = True
            if self._speed_cache is not None:
                self._speed_cache.store(speeds, [0] * self._ranks)
        now_s = deal_seconds(deal(costs, self.speeds, self._required), costs, speeds)
        gain_s = now_s - deal_seconds(deal(costs, speeds, self._required), costs, speeds)
        margin = (MIN_GAIN if is_equal else MIN_LATER_GAIN) + ERROR_MARGIN * max(each.error for each in speeds)
        if gain_s <= margin * now_s or gain_s * min(left or HORIZON_STEPS, HORIZON_STEPS) <= CHANGE_COST_S:
            return None
        self.speeds, self._is_cached = tuple(Speed(each.sample_s, each.fixed_s) for each in speeds), False
        return self._describe_speeds(f", and the step gets about {gain_s / now_s:.0%} shorter")

    def _describe_speeds(self, detail: str) -> SplitChange:
        """Describe the ranks' shares of the work in percent, and the slowest rank."""
        assert self._dealt is not None
        end_s = ideal_step_seconds(self._dealt.global_batch, self.speeds)
        work = [max(0.0, end_s - each.fixed_s) / each.sample_s for each in self.speeds]
        shares = tuple(round(100 * each / math.fsum(work)) for each in work)
        rates = [each.sample_s for each in self.speeds]
        slowest = rates.index(max(rates))
        reason = f"{self._name(slowest)} takes {max(rates) / min(rates):.1f}x the time of the fastest rank{detail}"
        listed = ", ".join(f"{each}%" for each in shares) if self._ranks <= 16 else f"{min(shares)}% to {max(shares)}%"
        return SplitChange(shares, reason, message=f"New shares of the work: {listed}. R{reason[1:]}.")
