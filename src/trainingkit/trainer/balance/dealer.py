"""Load balancing: estimate the ranks' speeds, and keep long samples and large batches off small devices.

A `GlobalLoader` deals its samples by length, and any other loader by count (`counted_batches.py`).
The ranks count as equally fast unless their fitted speeds clearly shorten the step, so that equal machines always get
the same deal. Only unequal ranks follow the fit, and use the slack of a hidden exchange.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch.distributed as dist

from trainingkit.config.sections import is_adaptive_split
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import Detail
from trainingkit.sync.control import max_over_ranks
from trainingkit.trainer.balance.balancer import EARLIER_RUNS, STORED_AFTER, Balancer, RankReport, RewindableLoader
from trainingkit.trainer.balance.batch_split import (
    MIN_STEPS,
    TIMING_NOISE,
    Speed,
    StepTiming,
    Work,
    ideal_shares,
    split_batch,
    step_s,
)
from trainingkit.trainer.balance.counted_batches import CountedBatches, SplittableLoader
from trainingkit.trainer.balance.deal import Hosts, MicroBatchLimit, deal, deal_seconds
from trainingkit.trainer.balance.global_loader import GlobalLoader
from trainingkit.trainer.balance.split_policy import (
    CHANGE_COST_S,
    ERROR_MARGIN,
    MAX_WINDOW,
    MIN_GAIN,
    MIN_LATER_GAIN,
    MIN_WINDOW,
    IdleRank,
    SpeedTracker,
    SplitChange,
    is_worthwhile,
    window_length,
)
from trainingkit.trainer.balance.torch_loader import UnevenBatchSampler, prefetched_batches, with_unequal_batches
from trainingkit.upgrade.balance import upgrade_balance

SPEEDS_KEY, SLACK_KEY, TOKENS_KEY = "deal_speeds", "deal_slack_s", "micro_batch_tokens"
"""The snapshot keys of what the deal assumes, and of this rank's limit after it ran out of memory."""
USED_SLACK, MAX_SLACK = 0.7, 0.5
"""The deal uses this share of the time that a hidden exchange leaves of a step, and at most this share of the step."""
FIRST_REFRESH, MAX_REFRESH = 4, 64
"""Unequal ranks adopt the latest fit silently, at intervals that double between these numbers of steps."""
EARLY_GAIN, EARLY_GAIN_S = 0.5, 5.0
"""After a membership change, one step's timings cause a rebalance if it saves both this fraction and these seconds."""
REPEATED_EARLY_GAIN = 0.25
"""The gain that suffices for such a rebalance, if two steps in a row show it for the same slow rank."""
OTHER_LOADER = "batch.global has no effect, and batches are not balanced, because this loop has a loader of its own."
UNSUPPORTED_LOADER = (
    "Batches are split equally because this loader does not support load balancing. Use a DataLoader with a "
    "DistributedSampler."
)
LOADERS_DIFFER = (
    "Batches are split equally because the ranks' loaders differ. To balance by speed, give every rank the "
    "same num_workers and prefetch_factor."
)
LOSS_COMMUNICATES = (
    "Batches are split equally, because the loss function runs a collective. "
    'If that accepts unequal shapes, pass {"balance": "auto"} in the settings of attach.'
)
BATCHES_DIFFER = (
    "Faster ranks now get more samples. If the loss compares the samples of a batch, as a contrastive loss does, "
    'pass {"balance": "off"} in the settings of attach.'
)


def check_sample_count(required: int, global_batch: int) -> None:
    """Raise ConfigError if a step has fewer samples than there are workers that cannot idle."""
    if required > global_batch:
        raise ConfigError(
            "Every worker needs a sample in each step, because of SyncBatchNorm.",
            field="batch.global",
            found=global_batch,
            expected=f"at least {required}",
            next_step="Raise batch.global, or use fewer workers.",
        )


class Dealer(Balancer):
    """Tells a loader how fast the ranks are, and how large their samples and micro-batches may be.

    The ranks in `may_idle` can take a step without samples. A single rank is timed too, for later runs with others.

    Args:
        by_length: Whether the run has a `GlobalLoader`. Otherwise samples are dealt by count.
        batch_growth, has_batch_norm: See `CountedBatches`.
        is_unrequested: Whether a script's loop is balanced only by default. Its loss function may need equal batches,
            so the loop must call `note_loss_call`.
        options: The other arguments of `Balancer`.

    Attributes:
        speeds: The speeds that the deal assumes. They are the same on all ranks, and equal until `wrap_loader`.
        longest: The longest sample that each rank has offered to take. It is also the same on all ranks.
    """

    def __init__(
        self,
        setting: str | Sequence[float],
        *,
        rank: int,
        ranks: int,
        may_idle: Collection[int] = (),
        by_length: bool = True,
        batch_growth: Callable[[], float] | None = None,
        has_batch_norm: bool = False,
        is_unrequested: bool = False,
        **options: Any,
    ) -> None:
        tracker = SpeedTracker(ranks, may_idle, rank) if is_adaptive_split(setting) else None
        super().__init__(setting, tracker, rank=rank, ranks=ranks, **options)
        self.by_length = by_length
        self.is_unrequested = is_unrequested
        self._loss_communicates: bool | None = None  # It is unknown until the loss function has returned.
        self._has_announced_shares = False
        self._persistent: tuple[object, tuple[Any, UnevenBatchSampler] | None] | None = None
        self._exchanges_limits = by_length or tracker is not None  # Fixed shares by count ignore the ranks' memory.
        self._batch_growth = batch_growth
        self._has_batch_norm = has_batch_norm
        self.speeds = (Speed(1.0),) * ranks
        self.longest: Sequence[float] = (math.inf,) * ranks
        self._own_longest = math.inf
        self._required = frozenset(each for each in range(ranks) if each not in may_idle)
        self._dealt: GlobalLoader | None = None
        self._counted: CountedBatches | None = None
        self._restored: Sequence[Speed] | None = None
        self._tokens: int | None = None
        self._on_trial: set[int] = set()
        self._slack_s = self._exchange_s = 0.0
        self._spare_s: deque[float] = deque(maxlen=MIN_WINDOW)
        self._batches: deque[tuple[Work, ...]] = deque(maxlen=2)
        self._age, self._refresh_at = 0, FIRST_REFRESH
        self._has_new_members = False
        self._early_slow_rank: int | None = None
        self._has_late_ranks = False

    @property
    def width(self) -> int:
        """The number of values in the control all-reduce: the timings, plus each rank's limit for its memory."""
        timings = 0 if self._tracker is None else self._slots.width
        return timings + self._ranks if self._exchanges_limits else 0

    @property
    def adapts(self) -> bool:
        """Whether balancing is adaptive, so the loop must report each step and each out-of-memory error."""
        return self.width > 0

    @property
    def is_idle(self) -> bool:
        """Whether this rank has no samples in the current step."""
        if self._counted is not None:
            return self._counted.work is None
        return self._dealt is not None and self._dealt.latest is not None and self._dealt.latest.work is None

    @property
    def splits_unequally(self) -> bool:
        """Whether samples are dealt by count, and the ranks' next batches differ in size. All ranks agree on this."""
        return self._counted is not None and len(set(self._counted.next_sizes)) > 1

    @property
    def can_shrink_batch(self) -> bool:
        """Whether a rank that runs out of memory can take fewer samples, and the loader can repeat the step."""
        if self._counted is None or self._tracker is None:
            return False
        if self.is_unrequested and self._loss_communicates is not False:
            return False  # The other ranks may be waiting for this one in a collective of the loss function.
        return isinstance(self._counted.loader, RewindableLoader)

    def note_loss_call(self, *, has_communicated: bool) -> None:
        """Record whether a call of a script's loss function has run a collective."""
        self._loss_communicates = self._loss_communicates or has_communicated

    @property
    def limit(self) -> MicroBatchLimit | None:
        """The loader's bounds on this rank's micro-batches, or None if the loop has another kind of loader."""
        return None if self._dealt is None else self._dealt.limit

    def limit_tokens(self, tokens: int) -> bool:
        """Lower the padded size of this rank's micro-batches, also after a resume. Return whether it changed."""
        if self._dealt is None or tokens >= self._dealt.limit.tokens:
            return False
        self._tokens = tokens
        self._dealt.limit_tokens(tokens)
        return True

    def raise_token_limit(self, most: int) -> None:
        """Double the limit that `limit_tokens` has set, if any. Remove it once it exceeds `most`."""
        if self._dealt is not None and self._tokens is not None:
            self._tokens = 2 * self._tokens if 2 * self._tokens <= most else None
            self._dealt.limit_tokens(self._tokens or math.inf)

    def offer_longest_sample(self, tokens: float) -> None:
        """Set the maximum sample length that fits on this rank. It is sent to the other ranks in the next step."""
        self._own_longest = tokens

    def agree_on_limits(self, group: dist.ProcessGroup | None) -> SplitChange | None:
        """Exchange the ranks' memory limits now, and return a resulting change. Every rank must call this.

        Raises:
            StepError: If a batch that is dealt by count does not fit in the ranks' combined memory.
        """
        if not self._exchanges_limits:
            return None
        return self._apply_limits(max_over_ranks(group, self._limit_slots()), "the step is repeated")

    def fits_elsewhere(self, tokens: int) -> bool:
        """Return whether another rank is known to have enough memory for samples of this length."""
        return self.by_length and any(tokens <= each for rank, each in enumerate(self.longest) if rank != self._rank)

    def pass_on(self, tokens: int) -> bool:
        """Let other ranks take what has not fit here, once they know this rank's limit. Return whether they may.

        Args:
            tokens: The length that has failed, which `offer_longest_sample` has already excluded.
        """
        if self._counted is not None and self.can_shrink_batch:
            self._counted.halve_own_batch()
            return True
        is_dealt = self._dealt is not None and self._dealt.deals_by_length
        return is_dealt and tokens <= self.longest[self._rank] and self.fits_elsewhere(tokens)

    def control_values(self) -> list[float]:
        """Return this rank's timings and its limit, with zeros in the other ranks' slots."""
        return [*super().control_values(), *self._limit_slots()] if self._exchanges_limits else []

    def load(self, saved: Mapping[str, Any] | None) -> None:
        """Restore the speeds and this rank's limit, if they were saved with the same number of ranks."""
        saved = upgrade_balance(saved or {})
        speeds = saved.get(SPEEDS_KEY) or ()
        if len(speeds) == self._ranks:
            self._restored = [Speed(*map(float, values)) for values in speeds]
            self._slack_s, self._tokens = float(saved.get(SLACK_KEY, 0.0)), saved.get(TOKENS_KEY)

    def state_dict(self) -> dict[str, Any]:
        """Return the speeds used to assign samples to ranks, and this rank's token limit per micro-batch."""
        if not self._exchanges_limits:
            return {}
        # `astuple` would make 25 calls for each of thousands of ranks.
        speeds = [list(vars(each).values()) for each in self._restored or self.speeds]
        return {SPEEDS_KEY: speeds, SLACK_KEY: self._slack_s, TOKENS_KEY: self._tokens}

    def take_over(self, previous: Dealer) -> None:
        """Copy the previous balancer's state, including this rank's limits on micro-batch size and sample length."""
        self.restart_s = previous.restart_s
        self.set_workload(previous.workload)
        self._has_new_members = True
        self._has_announced_shares = previous._has_announced_shares
        self._tokens, self._own_longest = previous._tokens, previous._own_longest

    def wrap_loader(
        self, loader: Iterable[Any], group: dist.ProcessGroup | None = None
    ) -> tuple[Iterable[Any], SplitChange | None]:
        """Start distributing the samples of `loader` across ranks. Every rank must call this.

        Returns:
            The loader to iterate over, wrapped if necessary, and the initial shares if they are unequal.

        Raises:
            ConfigError: If more ranks need a sample than a step has.
        """
        if not self.by_length:
            return self._deal_by_count(loader, group)
        if not isinstance(loader, GlobalLoader):
            self._warn_once(OTHER_LOADER)
            self._dealt = None
            return loader, None
        check_sample_count(len(self._required), loader.global_batch)
        if self._dealt is None and self._ranks > loader.global_batch:
            text = f"Only {loader.global_batch} of the {self._ranks} workers get a sample in each step."
            self._notify("balance", f"{text} To use all of them, raise batch.global.")
        self._dealt = loader
        if self._tokens is not None:
            loader.limit_tokens(self._tokens)
        if self._tracker is None:
            self._slack_s = 0.0
            self.agree_on_limits(group)
        return loader, self._begin_dealing(group)

    def set_streaming_hosts(self, hosts: Hosts) -> None:
        """Name the hosts that need not wait for each other in the next step. Fixed shares ignore them."""
        if self._dealt is not None and self._tracker is not None:
            self._dealt.set_streaming_hosts(hosts)

    def can_rely_on(self, rank: int) -> bool:
        """Return whether this rank can take any sample, and no other one needs a sample in each step."""
        return self._dealt is not None and self._required <= {rank} and self.longest[rank] == max(self.longest)

    def set_late_ranks(self, ranks: frozenset[int]) -> None:
        """Give these ranks no samples from the next step on. They must not include the one of `can_rely_on`."""
        self._has_late_ranks = bool(ranks)
        if self._dealt is not None:
            self._dealt.exclude_ranks(ranks)

    def record_hidden_exchange(self, intervals: Sequence[tuple[str, float, float]]) -> None:
        """Note how long the exchange took on this rank, including any wait for ranks that began it later."""
        if intervals:
            self._exchange_s = max(end for _, _, end in intervals) - min(begin for _, begin, _ in intervals)

    def record_step(
        self, step: int, phases: Mapping[str, float], agreed: Sequence[float], *, left: int | None
    ) -> SplitChange | None:
        """Record a finished step, and return the new shares if they change. All ranks reach the same decision.

        Args:
            phases: This rank's seconds in each phase of the step.
            agreed: The result of `control_values`, summed over ranks.
            left: The number of remaining steps, if known.

        Raises:
            StepError: If a batch that is dealt by count does not fit in the ranks' combined memory.
        """
        if self._counted is not None:
            work = self._counted.work
        elif self._dealt is not None and self._dealt.latest is not None:
            work = self._dealt.latest.work
        else:
            return None
        shrinking = self._apply_limits(agreed[-self._ranks :], "its gradients were discarded")
        if self._tracker is None:
            return shrinking
        change = self._record_timing(self._tracker, step, work or Work(0.0), phases, agreed, left)
        return shrinking or change

    @property
    def _loader(self) -> GlobalLoader | CountedBatches:
        loader = self._counted or self._dealt
        assert loader is not None
        return loader

    def _warn_once(self, text: str) -> None:
        if not self._warned:
            self._notify("balance", text)
        self._warned = True

    def _deal_by_count(
        self, loader: Iterable[Any], group: dist.ProcessGroup | None
    ) -> tuple[Iterable[Any], SplitChange | None]:
        if self._tracker is None and self._manual_shares is None:
            return loader, None
        splittable = (loader, loader) if isinstance(loader, SplittableLoader) else None
        splittable = splittable or self._with_unequal_batches(loader)
        loaders_match = True
        if self._tracker is not None:
            # With unequal prefetching, a new split would start at a different batch on each rank.
            ahead = -1 if splittable is None else prefetched_batches(loader)
            most, negated_least = max_over_ranks(group, [ahead, -ahead])
            loaders_match = most == -negated_least
        if splittable is None or not loaders_match:
            reason = UNSUPPORTED_LOADER if loaders_match else LOADERS_DIFFER
            self._warn_once(Detail(reason) if self.is_unrequested else reason)
            self._counted = None
            return loader, None
        wrapped, sizes = splittable
        return wrapped, self._begin_counting(sizes, group)

    def _with_unequal_batches(self, loader: object) -> tuple[Any, UnevenBatchSampler] | None:
        """Return the result of `with_unequal_batches`. Persistent workers belong to it, so later epochs reuse it."""
        if not getattr(loader, "persistent_workers", False):
            return with_unequal_batches(loader, self._ranks)
        if self._persistent is None or self._persistent[0] is not loader:
            self._persistent = loader, with_unequal_batches(loader, self._ranks)
        return self._persistent[1]

    def _begin_counting(self, sizes: SplittableLoader, group: dist.ProcessGroup | None) -> SplitChange | None:
        if self._counted is None or self._counted.global_batch != sizes.global_batch:
            self._counted = CountedBatches(
                sizes, self._rank, self._ranks, self._batch_growth, has_batch_norm=self._has_batch_norm
            )
        self._counted.loader = sizes  # A script wraps its loader in every epoch, and the ranks keep their limits.
        return self._begin_dealing(group)

    def _begin_dealing(self, group: dist.ProcessGroup | None) -> SplitChange | None:
        change = None
        if self._manual_shares is not None:
            self.speeds = tuple(Speed(1.0 / share) for share in self._manual_shares)
        elif self._tracker is not None:
            change = self._adopt_initial_speeds(group)
        self._loader.deal_by(self.speeds, self._required, self._slack_s)
        return change

    def _record_timing(
        self,
        tracker: SpeedTracker,
        step: int,
        work: Work,
        phases: Mapping[str, float],
        agreed: Sequence[float],
        left: int | None,
    ) -> SplitChange | None:
        fitting_size = 0.0 if self._counted is None else self._counted.measure_fitting_size()
        own = RankReport(self._exchange_s, fitting_size, bool(self._loss_communicates))
        self._exchange_s = 0.0
        timings, reports = self._exchange_timings(agreed, step, work, phases, own)
        if not any(timing.samples for timing in timings):
            return None  # This is the first step, or some turns are still to come.
        if any(report.loss_communicates for report in reports):
            # A collective such as a contrastive loss's all-gather needs the same shapes on all ranks.
            self._warn_once(LOSS_COMMUNICATES)
            self.speeds = (Speed(1.0),) * self._ranks
            self._loader.deal_by(self.speeds, self._required, 0.0)
            return None
        if self._counted is not None:
            self._counted.set_fitting_sizes([report.fitting_size for report in reports])
        if self._has_late_ranks:
            return None  # They would count as too slow for a sample, and not as absent.
        is_due, change = tracker.record(timings), None
        # With turns, only the first senders' timings would include warming up.
        if self._has_new_members and not tracker.step_s and not self._slots.takes_turns:
            change = self._rebalance_early(timings)
        elif self._ranks > 1 and tracker.step_s:
            self._record_slack(tracker.step_s, reports)
            self._age += 1
            self._schedule_trials(tracker, timings)
            change = self._update_speeds(tracker, left) if is_due else None
        self._loader.deal_by(self.speeds, self._required | self._on_trial, self._slack_s)
        if self.is_unrequested and not (self._is_equal or self._has_announced_shares):
            self._has_announced_shares = True
            self._notify("balance", BATCHES_DIFFER)
        self._conclude_step(is_equal=self._is_equal)
        return change

    def _record_slack(self, step_s: float, reports: Sequence[RankReport]) -> None:
        """Note the latest batch, and the time that its hidden exchange left. A deal by count cannot use that time."""
        if self._dealt is None or self._dealt.latest is None:
            return
        exchange_s = min(report.exchange_s for report in reports)  # The last rank to begin it waits for no other.
        self._spare_s.append(max(0.0, step_s - exchange_s) if exchange_s > 0 else 0.0)
        self._batches.append(self._dealt.latest.costs)

    def _limit_slots(self) -> list[float]:
        """Return one all-reduce slot per rank. This rank's holds its limit plus 1, so that 0 means unknown.

        The limit is the length of a sample, or the size of a batch if samples are dealt by count.
        """
        limit = self._own_longest if self.by_length else math.inf
        if self._counted is not None:
            limit = self._counted.own_limit
        return [limit + 1.0 if rank == self._rank else 0.0 for rank in range(self._ranks)]

    def _apply_limits(self, slots: Sequence[float], consequence: str = "") -> SplitChange | None:
        """Apply the summed `_limit_slots`, and return a change if some rank's batch has to shrink."""
        if len(slots) != self._ranks or not all(slots):
            return None
        limits = tuple(each - 1.0 for each in slots)
        if self._counted is None:
            self._apply_length_limits(limits)
            return None
        if not (lowered := self._counted.set_limits(limits, self.name)):
            return None
        reason = f"{' and '.join(map(self.name, lowered))} ran out of memory: its batch size is halved"
        message = f"{reason[0].upper()}{reason[1:]}, and {consequence}."
        return SplitChange(self._counted.next_sizes, reason, message, is_warning=True)

    def _apply_length_limits(self, limits: Sequence[float]) -> None:
        if self._dealt is None:
            return
        before = self.longest
        self.longest = limits
        self._dealt.limit_lengths(self.longest)
        if self.longest == before or not self._dealt.deals_by_length:
            return
        highest, highest_before = max(self.longest), max(before)
        for rank, tokens in enumerate(self.longest):
            if tokens < highest and before[rank] == highest_before:
                text = (
                    f"Samples of more than {tokens:,.0f} tokens do not fit on {self.name(rank)}, so others take them."
                )
                self._notify("memory", text)

    @property
    def _is_equal(self) -> bool:
        return len(set(self.speeds)) == 1

    def _adopt_initial_speeds(self, group: dist.ProcessGroup | None) -> SplitChange | None:
        """Start from rank 0's restored or known speeds. Ranks that assumed different speeds would repeat samples."""
        assert self._tracker is not None
        known, speeds, is_known = self._known, self._restored or self.speeds, False
        if known is not None and self._restored is None:
            # Without a workload, nothing says what the fixed times of another model mean for this one.
            expected = known.speeds if known.source == EARLIER_RUNS else [Speed(each.sample_s) for each in known.speeds]
            is_known = self._gain(self.speeds, expected) > MIN_GAIN + max(each.error for each in known.speeds)
            speeds = expected if is_known else speeds
        self._known = self._restored = None
        own = [float(is_known), self._slack_s] if self._rank == 0 else [0.0, 0.0]
        agreed, (from_known, self._slack_s, *offers) = self._broadcast_speeds(speeds, own + self._limit_slots(), group)
        self._apply_limits(offers)
        self.speeds = agreed or self.speeds
        self._tracker.expect(self.speeds)
        return self._describe_speeds(f" {known.source if known else EARLIER_RUNS}") if from_known else None

    def _rebalance_early(self, timings: Sequence[StepTiming]) -> SplitChange | None:
        """Relieve a far slower rank before speeds are fitted. It keeps a sample, as it may only be warming up."""
        if not all(each.samples and each.samples_s for each in timings):
            return None
        speeds = tuple(Speed(each.samples_s / each.dealt.samples) for each in timings)
        gain = self._gain(self.speeds, speeds)
        seconds = [each.samples_s for each in timings]
        gain_s = gain * max(seconds)
        has_gain = gain >= REPEATED_EARLY_GAIN and gain_s >= CHANGE_COST_S
        slow_rank = seconds.index(max(seconds)) if has_gain else None
        is_repeated = has_gain and slow_rank == self._early_slow_rank
        self._early_slow_rank = slow_rank
        is_large = gain >= EARLY_GAIN and gain_s >= EARLY_GAIN_S
        if not (is_large or is_repeated):
            return None
        self.speeds = speeds
        highest = max(self.longest)
        self._on_trial = {rank for rank, tokens in enumerate(self.longest) if tokens == highest}
        return self._describe_speeds(" in its first steps")

    def _schedule_trials(self, tracker: SpeedTracker, timings: Sequence[StepTiming]) -> None:
        """Periodically give an idle rank samples to measure its speed again, as in `split_policy`."""
        highest = max(self.longest)
        for rank, timing in enumerate(timings):
            if timing.samples:
                tracker.idle.pop(rank, None)
                if tracker.estimates[rank].steps >= MIN_STEPS:
                    self._on_trial.discard(rank)
            elif rank in self._on_trial or self._loader.global_batch < self._ranks:
                continue
            elif self.longest[rank] < highest:  # A trial could force a sample on it that does not fit.
                tracker.idle.pop(rank, None)
            elif rank not in tracker.idle:
                speed = tracker.estimates[rank].speed(MAX_WINDOW) or Speed(tracker.step_s, timing.fixed_s)
                tracker.idle[rank] = IdleRank(speed, CHANGE_COST_S)
            elif tracker.idle[rank].trial_due:
                del tracker.idle[rank]
                tracker.begin_trial(rank)
                self._on_trial.add(rank)

    def _update_speeds(self, tracker: SpeedTracker, left: int | None) -> SplitChange | None:
        """Adopt the measured speeds if that clearly shortens the step or a refresh is due. Equalize similar speeds."""
        if (speeds := self._estimate_speeds(tracker)) is None:
            return None
        equal = (Speed(1.0),) * self._ranks
        fewest = max(MIN_STEPS, min(each.steps for each in tracker.estimates))  # A few steps may agree by chance.
        error = max(TIMING_NOISE / math.sqrt(fewest), *(each.error for each in speeds))
        margin = (MIN_GAIN if self._is_equal else MIN_LATER_GAIN) + ERROR_MARGIN * error
        gain = self._gain(self.speeds, speeds)
        is_better = is_worthwhile(gain * tracker.step_s, tracker.step_s, margin, left)
        if is_better and not self._slack_s:  # Without slack, whole samples decide.
            knows_lengths = self.by_length and tracker.fits_all
            gain = self._gain_on_recent_batches(speeds) if knows_lengths else self._gain_on_equal_samples(speeds)
            is_better = gain > margin
        if not is_better and (self._is_equal or self._age < self._refresh_at):
            return None
        if not self._is_equal and self._gain(equal, speeds) < MIN_GAIN / 2 + error:
            self.speeds, self._slack_s, self._store_after = equal, 0.0, STORED_AFTER
            text = "the ranks are equally fast now"
            return SplitChange(self._recorded_shares(), text, f"Equal shares, as {text}.")
        self.speeds = speeds
        self._slack_s = min(USED_SLACK * statistics.median(self._spare_s or [0.0]), MAX_SLACK * tracker.step_s)
        self._age, self._refresh_at = 0, FIRST_REFRESH if is_better else min(2 * self._refresh_at, MAX_REFRESH)
        if not is_better:
            return None
        self._store_after = STORED_AFTER
        return self._describe_speeds(f", and the step gets about {gain:.0%} shorter")

    def _estimate_speeds(self, tracker: SpeedTracker) -> tuple[Speed, ...] | None:
        """Return every rank's measured speed. A rank with too few timings keeps its speed relative to the others."""
        window = window_length(tracker.step_s)
        fitted = {rank: speed for rank, each in enumerate(tracker.estimates) if (speed := each.speed(window))}
        if not fitted:
            return None
        scale = statistics.median([each.sample_s / self.speeds[rank].sample_s for rank, each in fitted.items()])
        least = min(fitted.values(), key=lambda each: each.fixed_s)

        def scaled(speed: Speed) -> Speed:
            fixed = replace(speed, fixed_s=scale * speed.fixed_s, pass_s=scale * speed.pass_s)
            return replace(fixed if fixed.fixed_s else least, sample_s=scale * speed.sample_s, error=0.0)

        return tuple(fitted.get(rank) or scaled(each) for rank, each in enumerate(self.speeds))

    def _gain(self, assumed: Sequence[Speed], speeds: Sequence[Speed]) -> float:
        """Return the fraction of step time saved by an ideal split based on `speeds` instead of `assumed`."""
        now_s, then_s = (step_s(ideal_shares(self._loader.global_batch, each), speeds) for each in (assumed, speeds))
        return 1 - then_s / now_s

    def _gain_on_recent_batches(self, speeds: Sequence[Speed]) -> float:
        now_s, then_s = (
            math.fsum(deal_seconds(deal(costs, each, self._required), costs, speeds) for costs in set(self._batches))
            for each in (self.speeds, speeds)
        )
        return 1 - then_s / now_s

    def _gain_on_equal_samples(self, speeds: Sequence[Speed]) -> float:
        """Return the gain with whole samples of unknown length. A large job's ranks know only those in their groups."""
        samples = self._loader.global_batch
        optional = set(range(self._ranks)) - self._required
        current = split_batch(samples, self.speeds, optional=optional)
        proposed = split_batch(samples, speeds, optional=optional)
        return 1 - step_s(proposed, speeds) / step_s(current, speeds)

    def _recorded_shares(self) -> tuple[int, ...]:
        """Return the ranks' batch sizes, or their shares in percent if samples are dealt by length."""
        if self._counted is not None:
            return self._counted.wanted_sizes(self.speeds, self._required | self._on_trial)
        samples = self._loader.global_batch
        return tuple(round(100 * each / samples) for each in ideal_shares(samples, self.speeds))

    def _describe_speeds(self, detail: str) -> SplitChange:
        """Describe the ranks' shares of the work in percent, and the slowest rank."""
        samples, rates = self._loader.global_batch, [each.sample_s for each in self.speeds]
        ideal = ideal_shares(samples, self.speeds)
        shares = tuple(round(100 * each / samples) for each in ideal)
        slowest = rates.index(max(rates))
        reason = f"{self.name(slowest)} takes {max(rates) / min(rates):.1f}x the time of the fastest rank{detail}"
        listed = ", ".join(f"{each}%" for each in shares)
        if self._ranks > 16:
            listed = f"{100 * min(ideal) / samples:.2g}% to {100 * max(ideal) / samples:.2g}%"
        return SplitChange(
            self._recorded_shares(), reason, f"New shares of the work: {listed}. {reason[0].upper()}{reason[1:]}."
        )
