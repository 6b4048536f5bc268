"""The policy of the codec "auto": when to choose a compression level (`sync.auto.decision`), and from which timings.

    before step 1      plain DDP, or on a slow link the rule's choice for an estimated compute time
    after step 1       on a slow link, the rule's choice for the measured compute time
    after step 6       one check without warm-up, which also uses the measured codec time and rate
    later              if the link, the ranks, the compute time, the trainable parameters or the allowed levels change

The ranks gather their measurements asynchronously, so a change lags by one step, except after step 1.
Where streaming lets the ranks be several steps apart, they gather them once in that many steps.
"""

from __future__ import annotations

import contextlib
import math
import statistics
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from trainingkit.codec import parse
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.logging import LOG
from trainingkit.core.units import format_rate, format_seconds
from trainingkit.sync.auto.decision import Decision, Job, find_remedy, forecast_hosts
from trainingkit.sync.auto.estimates import JobCosts
from trainingkit.sync.auto.forecast import ASSUMED_OVERLAP, ComputeWindow, ExchangeLoad, Link, PredictLoad
from trainingkit.sync.auto.levels import (
    JOURNAL_CODECS,
    MAX_EVERY,
    PLAIN,
    Level,
    LevelChange,
    LevelSchedule,
    adapt_levels,
    all_levels,
    within_limits,
)
from trainingkit.sync.auto.link_probe import Network, RateProbe
from trainingkit.sync.auto.measurement import Measurement, combine_measurements
from trainingkit.sync.auto.observations import RECENT_STEPS, LinkMonitor
from trainingkit.sync.auto.policy import AutoSettings, Policy
from trainingkit.sync.auto.policy_state import (
    Assumptions,
    LoopReview,
    Observations,
    Outlook,
    PolicyState,
    SavedConditions,
    Startup,
)
from trainingkit.sync.auto.rule import SLACK, Choice, forecast_choice, is_accurate, quality_note
from trainingkit.sync.auto.shard_traffic import ShardTraffic
from trainingkit.sync.control import RowExchange
from trainingkit.sync.loop_contract import LoopContract
from trainingkit.upgrade.sync_states import upgrade_policy_state

CHECK_STEPS = 5
"""The number of timed steps after which the first choice is checked."""
MAX_COLD_FACTOR = 4.0
"""The first step counts as at most this multiple of the estimate, because it may include compilation."""
STABLE_STEPS = 200
"""After this many consecutive committed steps, a run may exceed `max_ratio` and `min_density`."""
CHANGE_FACTOR = 2.0
"""The factor by which two probes, or the bytes of two gradients, must differ for a new decision."""
COMPUTE_FACTOR = 1.25
"""The same for the compute time."""
SPREAD_TOLERANCE = 0.25
"""The fraction of a step by which the spread between the ranks' steps must change for a new decision."""
BALANCING_STEPS = 2 * RECENT_STEPS
"""For this many steps, decisions assume the shares that load balancing aims at. Later they use the measured ones."""
GAIN_TOLERANCE = 0.1
"""Within `BALANCING_STEPS`, a predicted speedup is reported again if it has changed by this fraction."""
MIN_BITS_WITHOUT_GAIN = 0.2
"""If one host alone would be faster anyway, fewer bits per value and step are not worth their risk to quality."""
MAX_MERGE_STEPS = 20
MERGE_BYTES_RATIO = 1.5
"""Ending local steps sends this multiple of an uncompressed exchange, and may take `MAX_MERGE_STEPS` at most."""
ONE_HOST_LINK = Link(1e12)
"""Stands for the link between the ranks of one host, which is not probed."""


class AutoPolicy(Policy):
    """Chooses each step's compression level with `forecast_hosts`, identically on all ranks.

    Args:
        levels: The result of `possible_levels`. The rule may also choose their hidden forms.
        contract: If it names no optimizers, local steps wait for `review_loop`.
        load: Predicts the traffic at one of `levels`, until DDP has formed its buckets.
        rows_exchange: Gathers the measurements of all ranks.
        probe: Measures the link again, on the group of `rows_exchange`.
        prepare: Compiles a level's kernels. All ranks call it before the level's first exchange.
        embeddings: The user's setting. With None, embeddings are compressed.
        traffic: Makes the ranks of a split replica decide alike. `load` must then be that of its `model`.

    Attributes:
        changes: The decisions in this process, including the initial level. Some may confirm the level in use.
        on_change: Called with each decision. By default, rank 0 logs it.
    """

    needs_measurements = True
    journal_codecs = JOURNAL_CODECS

    def __init__(
        self,
        levels: Sequence[Level],
        settings: AutoSettings,
        network: Network,
        costs: JobCosts,
        *,
        contract: LoopContract,
        load: PredictLoad,
        rows_exchange: RowExchange,
        probe: RateProbe,
        prepare: Callable[[Level], None],
        embeddings: bool | None = None,
        traffic: ShardTraffic | None = None,
    ) -> None:
        self.levels = tuple(levels)
        self.slow_link = network.slow_link is not None
        self.on_change: Callable[[LevelChange], None] = self._log_change
        self._settings = settings
        self._contract = contract
        self._network = network
        self._costs = costs
        self._predict_load = load
        self._rows_exchange = rows_exchange
        self._probe = probe
        self._prepare = prepare
        self._embeddings = embeddings
        self._traffic = traffic
        self._unprepared: Level | None = None
        self._review = LoopReview(is_awaited=not contract.names_optimizers)
        self._restart()
        self.changes = [self.first_change(0)]

    @property
    def embeddings(self) -> bool:
        """Whether embeddings and the output head are compressed."""
        return self._embeddings is not False

    @property
    def extra_steps(self) -> float:
        """The additional steps to a loss that the latest choice is expected to need, as a fraction."""
        return self._outlook.extra_steps

    @property
    def has_ruled_out_local_steps(self) -> bool:
        """Whether local steps were refused or ended because of the loop."""
        return self._state.no_local_steps

    @property
    def is_starting(self) -> bool:
        """Whether the initial compression level has yet to be checked against measured steps."""
        return not self._startup.is_checked

    @property
    def level(self) -> Level:
        """The compression level of the latest decision."""
        return self._state.schedule.latest

    @property
    def link(self) -> Link:
        """The current estimate of the link's bandwidth and latency."""
        return self._observed.monitor.link

    @property
    def measured_link(self) -> Link | None:
        """The current estimate of the link's bandwidth and latency, or None if all ranks are on one host."""
        return self._network.link and self.link

    @property
    def transfer_link(self) -> Link | None:
        """The measured link, unless `Network.link_rate` accounts for the delay of a transfer."""
        plan = self._network.plan
        return None if plan is not None and plan.has_few_owners else self.measured_link

    def first_change(self, step: int) -> LevelChange:
        """Return the record of the initial compression level, which a replay starts from."""
        link = self._network.link
        reason = "all ranks are on one host"
        if link is not None:
            plain = format_seconds(self._network.plain_bytes / link.bytes_per_s)
            reason = f"at about {format_rate(link.bytes_per_s)}, an uncompressed exchange would take {plain}"
            if not self.slow_link:
                reason += ". Compression starts later if the measured steps predict a gain"
        return LevelChange(step, self.level, reason, self.embeddings, self.slow_link)

    def listen(self, on_change: Callable[[LevelChange], None]) -> None:
        """Replace the callback for decisions."""
        self.on_change = on_change

    def set_local_steps_check(self, refusal: Callable[[], str]) -> None:
        """Set the check that runs before a switch to local steps."""
        self._review.find_refusal = refusal

    def review_loop(self, step: int, refusal: str) -> None:
        """Allow local steps in a loop that has been watched, or give the reason why not. All ranks must call this."""
        self._review.is_awaited = False
        self._state.no_local_steps = False
        self._review.find_refusal = lambda: refusal
        if self._observed.history.steps:
            self._decide(step, "", checks_loop=True)

    def rule_out_local_steps(self, reason: str) -> None:
        """Exchange gradients from the end of the next step on. All ranks must call this."""
        self._review.pending_refusal = reason

    def add_update_time(self, seconds: float) -> None:
        """Record the part of this rank's last step that one host would need too, whatever its share of the batch."""
        self._observed.updates.add(seconds)

    def at(self, step: int) -> Level:
        """Return the level of the zero-based `step`. After a change, all ranks compile the new level here."""
        if self._unprepared is not None:
            self._prepare(self._unprepared)
            self._unprepared = None
        return self._state.schedule.at(step)

    def step_done(self, step: int, measurement: Measurement, load: PredictLoad | None) -> None:
        """Gather the measurements of all ranks, and reconsider the compression level if that is due.

        Raises:
            RuntimeError: If another rank has failed.
        """
        if load is not None and self._traffic is None:  # The ranks of a split replica have different buckets.
            self._predict_load = load
        if self._state.unrecorded:
            self._record(LevelChange(step - 1, self.level, self._state.unrecorded))
            self._state.unrecorded = ""
        self._observed.has_skipped_step |= not measurement.committed
        if not self.gathers_timings(step):
            return
        committed = float(not self._observed.has_skipped_step)
        measurement = replace(measurement, committed=committed, update_s=self._observed.updates.mean_s())
        self._observed.has_skipped_step = False
        if self._traffic is not None:
            measurement = self._traffic.combine(measurement)
        waits = self._startup.awaits_first_step
        if waits:
            self._rows_exchange.start(measurement.row())
        rows = self._rows_exchange.finish()
        # A late host has a row of zeros, and has also disturbed the timings of the others.
        if rows is not None and all(any(row) for row in rows):
            self._observe(step, [Measurement(*row) for row in rows])
        if self._review.pending_refusal and self._observed.history.steps:
            self.review_loop(step, self._review.pending_refusal)
            self._review.pending_refusal = ""
        if not waits:
            self._rows_exchange.start(measurement.row())

    def gathers_timings(self, step: int) -> bool:
        """Return whether the ranks exchange their measurements after `step` steps."""
        return bool(self._review.pending_refusal) or step % self._steps_per_measurement == 0

    @property
    def _steps_per_measurement(self) -> int:
        return self.level.steps_per_measurement if self._startup.is_checked and self._observed.history.steps else 1

    def choose(self, link: Link, *, local_steps: bool = True) -> Choice:
        """Return the best level for `link` without applying it. If `local_steps` is false, exclude local steps."""
        return self._forecast(link, local_steps=local_steps).choice

    def allowed_levels(self, *, local_steps: bool = True) -> list[Level]:
        """Return the levels that the settings, the loop and the floor on quality allow now."""
        settings = self._settings
        limits = {} if self._state.limits_lifted else self._limits()
        local_steps = local_steps and settings.may_take_local_steps and not self._state.no_local_steps
        max_every = settings.max_every if local_steps else 1
        saves_shared_weights = not self._contract.shares_between_steps
        levels = all_levels(max_every, embeddings=self.embeddings, saves_shared_weights=saves_shared_weights)
        levels = adapt_levels(levels, self._network.replicas, is_lockstep=self._contract.agrees_every_step)
        levels = [level for level in levels if level in self.levels and self._state.floor.allows(level)]
        return [level for level in levels if within_limits(level, **limits)]

    def step_s(self, link: Link) -> float:
        """Forecast the seconds per step of the current level on `link`."""
        load = self._load_with_codec_time(self.level.synchronous)
        return forecast_choice(self.level, load, link, self._assumed.window, self._costs.trial_s).step_s

    def predict_merge_s(self) -> float | None:
        """Return the seconds that the link needs for a dense merge, or None without a link or local steps."""
        level = self.level.base
        if self.measured_link is None or not level.local_steps:
            return None
        return self._load(level).transfer_s(self.link) * level.final_bytes_per_value * level.ratio / 4

    def settled(self, step: int) -> bool:
        """Return whether the initial compression level has been checked against measured steps."""
        return self._startup.is_checked

    def describe(self) -> dict[str, Any]:
        """Return the current compression level."""
        level = self.level
        return {"name": f"auto: {level}", "normalise": level.normalise}

    def state_dict(self) -> dict[str, Any]:
        """Return the changes that affect future steps, and the conditions under which they were decided."""
        conditions = SavedConditions(
            ranks=self._network.ranks,
            probed_rate=(self._network.link or ONE_HOST_LINK).bytes_per_s,
            link=self.link,
            window=self._assumed.window,
            code_scale=self._assumed.code_scale,
            startup=self._startup,
        )
        return self._state.to_stored() | conditions.to_stored()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the compression level, unless the ranks or the link differ from the saved ones. Nothing is sent.

        Raises:
            CheckpointError: If the saved level is not available.
        """
        self._rows_exchange.finish()
        self._restart()
        if state:
            state = upgrade_policy_state(state)
            self._state = PolicyState.from_stored(state)
            self._check_restored_level()
            self._revise_restored_level(SavedConditions.from_stored(state))
        self._unprepared = self.level

    def can_resume(self, level: Level) -> bool:
        """Return whether a run that was saved at `level` can continue with it, even if the rule would not choose it."""
        if not level.local_steps:
            return True
        has_local_levels = any(each.local_steps for each in self.levels)
        return has_local_levels and level.every <= (self._settings.max_every or MAX_EVERY)

    def _check_restored_level(self) -> None:
        """Raise CheckpointError unless this run can use the restored level."""
        with contextlib.suppress(ConfigError):
            if self.level.codec != PLAIN:
                parse(self.level.codec)
            if self.can_resume(self.level):
                return
        raise CheckpointError(
            "This run does not have the snapshot's compression level.",
            field="compression level",
            found=str(self.level),
            expected="a known codec, and local steps only as far as sync.max_every and the loop allow them",
            next_step="Resume with a codec that is named, for example --set sync.codec='all|int4'.",
        )

    def _restart(self) -> None:
        """Discard all measurements, and choose the initial compression level again."""
        compute_s = self._costs.compute_s
        window = ComputeWindow(compute_s, ASSUMED_OVERLAP * compute_s, self._settings.shared)
        self._state = PolicyState()
        self._startup = Startup(awaits_first_step=self.slow_link, is_checked=self._network.link is None)
        self._observed = Observations(LinkMonitor(self._network.link or ONE_HOST_LINK, self._probe_rate))
        self._assumed = Assumptions(window, self._network.plain_bytes)
        self._outlook = Outlook()
        if self.slow_link:
            self._state.schedule = LevelSchedule(self._choose_before_local_steps().choice.level)

    def _revise_restored_level(self, saved: SavedConditions | None) -> None:
        """Replace the restored level if it does not suit this run's conditions or settings."""
        level = self.level
        if saved is None:
            self._startup = Startup()
            cause = "the link is slow" if level.codec == PLAIN and self.slow_link else ""
        else:
            cause = self._restore_conditions(saved)
        if level.synchronous not in self.levels:  # It serves until the check after a few steps decides again.
            self._startup.is_checked = False
        if level.hidden and not self._costs.can_hide:
            cause = cause or "this run cannot hide its exchange"
        elif level.accumulate > (self._settings.max_every or MAX_EVERY):
            cause = cause or "the level exceeded sync.max_every"
        elif not (level.local_steps or self._state.limits_lifted or within_limits(level, **self._limits())):
            cause = cause or "the level exceeded the new compression limits"
        # Local steps neither start nor end here, because a journal may still be replayed on top of this state.
        if cause and not level.local_steps and (new := self.choose(self.link, local_steps=False).level) != level:
            self._state.schedule = LevelSchedule(new)
            self._state.unrecorded = cause

    def _restore_conditions(self, saved: SavedConditions) -> str:
        """Restore the saved measurements. Return how the world size or the link has changed since, or ""."""
        ranks = self._network.ranks
        rate = self.link.bytes_per_s
        share = min(1.0, saved.ranks / ranks)  # more ranks may divide the same batch
        self._assumed.window = replace(
            self._assumed.window, compute_s=share * saved.window.compute_s, hide_s=share * saved.window.hide_s
        )
        self._assumed.code_scale = saved.code_scale
        if saved.is_timed:
            self._startup.awaits_first_step = False
        if ranks != saved.ranks:
            return f"there are {ranks} ranks instead of {saved.ranks}"
        for before in (saved.probed_rate, max(rate, saved.link.bytes_per_s)):
            if self._network.is_slow(min(before, rate)) and _differ_significantly(before, rate):
                return f"the link has changed to {format_rate(rate)}" if self._network.link else "there is one host"
        self._observed.monitor = LinkMonitor(saved.link, self._probe_rate)
        self._startup = saved.startup
        return ""

    def _observe(self, step: int, ranks: Sequence[Measurement]) -> None:
        """Record one step's measurements, and choose the compression level again if necessary."""
        combined = combine_measurements(ranks)
        steps = self._steps_per_measurement
        if combined.committed:
            self._state.stable_steps += steps * self.level.accumulate
        else:
            self._state.stable_steps = 0
        is_timed = self._observed.history.add(ranks, steps)
        if self._observed.history.steps and (cause := self._state.floor.observe(self.level, combined.error)):
            self._decide(step, cause)
        if not is_timed:
            return
        if self._observed.history.steps == 1:
            if self._startup.awaits_first_step:
                self._startup.awaits_first_step = False
                self._decide(step, "")
            return
        level = self.level
        if not self._startup.is_checked and combined.code_s > 0 and self._costs.code_s(level) > 0:
            self._observed.code_scales.append(combined.code_s / self._costs.code_s(level))
        cause = self._detect_link_change(combined, [each.rate for each in ranks]) or self._detect_job_change()
        is_check = not self._startup.is_checked and self._observed.history.steps >= CHECK_STEPS
        if is_check:
            self._startup.is_checked = True
            self._assumed.code_scale = statistics.median_low(self._observed.code_scales or [self._assumed.code_scale])
            self._observed.monitor.refine(may_lower=not self._network.understates_rate(level))
        if cause or is_check or self._startup.awaits_warm_step:
            self._decide(step, cause)

    def _detect_link_change(self, combined: Measurement, rates: Sequence[float]) -> str:
        """Return how the link has changed, or "". `rates` has each rank's measured rate. This may probe the link."""
        level = self.level
        before = self.link
        monitor = self._observed.monitor
        load = self._load(level.synchronous)
        if level.streams:  # Each step measures one fragment.
            load = replace(load, bucket_bytes=(load.step_bytes,))
        stretched = replace(combined, rate=self._network.combine_rates(level, load, rates, before))
        if monitor.observe(stretched, load.stretch * load.sent_bytes, at_once=level.hidden or level.local_steps):
            return "the link has become " + ("slower" if self.link.bytes_per_s < before.bytes_per_s else "faster")
        steps = self._steps_per_measurement * level.accumulate
        would_gain = self._network.link is not None and (level.hidden or not is_accurate(level))
        if monitor.recheck(steps, self._assumed.window.compute_s, would_gain=would_gain):
            return "the link has become faster"
        return ""

    def _detect_job_change(self) -> str:
        """Return what else has changed since the last decision, or ""."""
        plain = self._load(self.levels[0])
        if _differ_significantly(plain_bytes := plain.stretch * plain.sent_bytes, self._assumed.plain_bytes):
            self._assumed.plain_bytes = plain_bytes
            return "the trainable parameters have changed"
        if self._state.stable_steps >= STABLE_STEPS and not self._state.limits_lifted and any(self._limits().values()):
            self._state.limits_lifted = True
            return f"the compression limits have expired after {STABLE_STEPS} stable steps"
        if self._network.link is not None and self._observed.history.steps % RECENT_STEPS < self._steps_per_measurement:
            return self._detect_timing_change()
        return ""

    def _detect_timing_change(self) -> str:
        """Return which of a step's times no longer matches the last decision, or ""."""
        history = self._observed.history
        assumed = self._assumed
        window = self._expected_window()
        compute_s = window.compute_s
        if _differ_significantly(compute_s, assumed.window.compute_s, COMPUTE_FACTOR):
            return "the compute time has changed"
        if abs(window.spread_s - assumed.window.spread_s) > SPREAD_TOLERANCE * compute_s:
            return "the spread between the hosts' steps has changed"
        if abs(history.update_s() - assumed.update_s) > GAIN_TOLERANCE * (compute_s + assumed.update_s):
            return "the time of the update has changed"
        if abs(history.blocked_s() - assumed.blocked_s) > GAIN_TOLERANCE * (compute_s + assumed.blocked_s):
            return "the time in the script's own collectives has changed"
        return ""

    def _probe_rate(self, link: Link) -> float:
        """Measure the link once the messages in flight have had their time on `link`. All ranks must call this."""
        level = self.level
        drain_s = 0.0
        if level.streams:
            drain_s = self._load(level).transfer_s(link) / level.every
        elif level.hidden or level.local_steps:
            drain_s = self._load(level.synchronous).transfer_s(link)
        measure = partial(self._probe.measure, drain_s)
        return measure() if self._traffic is None else self._traffic.probe_rate(measure)

    def _expected_window(self) -> ComputeWindow:
        """Return the measured compute times, or the shorter ones that load balancing is about to reach."""
        window = self._observed.history.window()
        if self._contract.agrees_every_step:  # Its ranks wait for each other at every level.
            window = replace(window, spread_s=0.0)
        if not self._settings.balances or self._observed.history.steps >= BALANCING_STEPS:
            return window
        speed = math.fsum(1.0 / batch_s for batch_s in self._observed.history.batch_seconds(self._network.hosts))
        return window.scaled(1.0 / max(1.0, speed * window.compute_s)) if speed else window

    def _describe_job(self, levels: Sequence[Level]) -> Job:
        """Return the job with these levels, and with the compute time that the ranks' shares give it."""
        window = self._assumed.window
        loads = {level: self._load_with_codec_time(level) for level in levels}
        pretraining = None if self._costs.finetuning else self._settings.pretraining
        return Job(
            lambda _ranks: loads,
            update_s=self._costs.trial_s,
            fixed_s=max(0.0, self._assumed.update_s - self._costs.trial_s),
            imbalance=window.compute_s * math.fsum(1.0 / batch_s for batch_s in self._hosts),
            can_hide=self._costs.can_hide,
            overlap=window.hide_s / window.compute_s,
            shared=window.shared,
            spread=window.spread_s / window.compute_s,
            finetuning=self._costs.finetuning,
            pretraining=pretraining,
            prefers_local_steps=self._settings.max_every is not None,
            blocked_s=self._assumed.blocked_s,
        )

    @property
    def _hosts(self) -> list[float]:
        """Each host's seconds for a whole batch. Until two hosts have been timed, the ranks count as equal hosts."""
        ranks = self._network.replicas
        if len(self._assumed.batch_seconds) > 1:
            return self._assumed.batch_seconds
        return [ranks * self._assumed.window.compute_s] * ranks

    def _forecast(self, link: Link, *, local_steps: bool = True) -> Decision:
        """Return the best level for the current hosts, which the policy cannot change."""
        if self.level == Level(PLAIN):
            uncompressed = self._forecast_levels([self.level], link)
            if uncompressed.choice.step_s <= self._assumed.window.compute_s * (1.0 + SLACK):
                return uncompressed  # The rule would say the same, after predicting all other levels.
        allowed = self.allowed_levels(local_steps=local_steps)
        merge_s = MERGE_BYTES_RATIO * self._network.plain_bytes / link.bytes_per_s
        if (
            self.level.local_steps
            and not self._state.no_local_steps
            and merge_s > MAX_MERGE_STEPS * self._assumed.window.compute_s
        ):
            allowed = [level for level in allowed if level.local_steps] or [self.level]
        best = self._forecast_levels(allowed, link)
        if best.gain < 1.0 and best.choice.level.streams and best.choice.level.bits_per_step < MIN_BITS_WITHOUT_GAIN:
            milder = [level for level in allowed if not level.streams or level.bits_per_step >= MIN_BITS_WITHOUT_GAIN]
            return self._forecast_levels(milder or allowed, link)
        return best

    def _forecast_levels(self, levels: Sequence[Level], link: Link) -> Decision:
        job = self._describe_job(levels)
        return forecast_hosts(job, self._hosts, link, ranks=self._network.replicas, current=self.level)

    def _choose_before_local_steps(self) -> Decision:
        """Choose a gradient level. If local steps will probably follow, avoid the memory of normalization."""
        best = self._forecast(self.link)
        if not best.choice.level.local_steps:
            return best
        levels = self.allowed_levels(local_steps=False)
        if not self._startup.is_checked:
            levels = [level for level in levels if not level.normalise]
        return self._forecast_levels(levels, self.link)

    def _decide(self, step: int, cause: str, *, checks_loop: bool = False) -> None:
        """Choose a compression level from the measured steps, and record the decision if it is new.

        Args:
            checks_loop: Ask whether the loop permits local steps, even if they are in use.
        """
        window = self._expected_window()
        is_cold = self._observed.history.steps == 1
        share = min(1.0, MAX_COLD_FACTOR * self._assumed.window.compute_s / window.compute_s) if is_cold else 1.0
        self._assumed.window = replace(window.scaled(share), shared=self._settings.shared)
        self._assumed.batch_seconds = [
            share * batch_s for batch_s in self._observed.history.batch_seconds(self._network.hosts)
        ]
        self._assumed.blocked_s = self._observed.history.blocked_s()
        self._assumed.update_s = self._observed.history.update_s()
        current = self.level
        decision = self._forecast(self.link)
        # Local steps that cannot be changed later must not rest on the first step.
        is_too_early = self._review.is_awaited or not (self._contract.takes_equal_steps or self._startup.is_checked)
        # Ending them may take minutes, so they do not rest on a guess about the warm-up either.
        self._startup.awaits_warm_step = share < 1.0 and decision.choice.level.local_steps and not current.local_steps
        is_provisional = self._startup.awaits_warm_step or (is_too_early and decision.choice.level.local_steps)
        refusal = ""
        if is_provisional:
            decision = self._choose_before_local_steps()
        elif decision.choice.level.local_steps and (checks_loop or not current.local_steps):
            refusal = self._review.find_refusal()
        if refusal:
            self._state.no_local_steps = True
            cause = refusal
            decision = self._forecast(self.link)
        choice = decision.choice
        gain = None if is_provisional or len(self._assumed.batch_seconds) < 2 else decision.gain
        self._outlook.extra_steps = choice.extra_steps
        if choice.level == current and not (self._is_worth_reporting(gain) or refusal):
            return
        if choice.level != current:
            if self._outlook.is_reported and not cause and choice.step_s > self.step_s(self.link):
                cause = "its better accuracy is worth a longer step"
            self._state.schedule.change(step, choice.level)
            self._unprepared = choice.level
            self._observed.code_scales.clear()
        self._outlook.gain = gain
        self._outlook.is_reported = self._network.link is not None
        self._record(LevelChange(step, choice.level, self._explain(decision, cause)))

    def _is_worth_reporting(self, gain: float | None) -> bool:
        """Return whether to report a decision that keeps the level: the first on several hosts, or a new speedup."""
        if not self._outlook.is_reported:
            return self._network.link is not None
        if gain is None or self._outlook.gain is None:
            return gain is not None
        changes_advice = (gain < 1.0) != (self._outlook.gain < 1.0)
        is_settling = self._observed.history.steps <= BALANCING_STEPS
        return changes_advice or (is_settling and abs(gain - self._outlook.gain) > GAIN_TOLERANCE * self._outlook.gain)

    def _explain(self, decision: Decision, cause: str) -> str:
        link = self.link
        choice = decision.choice
        level = choice.level
        exchange = "a sync round" if level.local_steps else "an exchange"
        text = f"at {format_rate(link.bytes_per_s)}, {exchange} takes {format_seconds(choice.wire_s)}"
        if level.codec != PLAIN:
            text += f" (uncompressed: {format_seconds(self._assumed.plain_bytes / link.bytes_per_s)})"
        text += f" and a step computes for {format_seconds(self._assumed.window.compute_s)}"
        blocked_s = self._assumed.blocked_s
        if blocked_s > GAIN_TOLERANCE * self._assumed.window.compute_s:
            text += f". Other waits, such as for any collectives in the script, add {format_seconds(blocked_s)}"
        if level.accumulate > 1:
            text += f". Each update combines the batches of {level.accumulate} steps"
        is_from_scratch = self._settings.pretraining is not None and not self._costs.finetuning
        if is_from_scratch and choice.extra_steps >= 0.01:
            text += f". From scratch, this level needs about {choice.extra_steps:.0%} more steps to the same loss"
        elif note := quality_note(level):
            text += f". {note}"
        if self._outlook.gain is not None:
            text += f". Expect {decision.gain:.2f} times the speed of the fastest host alone"
            if choice.extra_steps:
                text += f" to the same loss ({decision.speedup:.2f} per step)"
            if self._outlook.gain < 1.0:
                job = self._describe_job(self.allowed_levels())
                remedy = find_remedy(job, self._hosts, link, ranks=self._network.replicas)
                text += f". One host alone would be faster. {remedy}"
        return f"{cause}; {text}" if cause else text

    def _limits(self) -> dict[str, float | None]:
        return {"max_ratio": self._settings.max_ratio, "min_density": self._settings.min_density}

    def _load(self, level: Level) -> ExchangeLoad:
        return self._network.route(level, self._predict_load(level))

    def _load_with_codec_time(self, level: Level) -> ExchangeLoad:
        code_s = self._assumed.code_scale * self._costs.code_s(level)
        return replace(self._load(level), code_s=code_s, buffer_bytes=self._costs.buffer_bytes)

    def _record(self, change: LevelChange) -> None:
        self.changes.append(change)
        self.on_change(change)

    def _log_change(self, change: LevelChange) -> None:
        if self._rows_exchange.rank == 0:
            log = LOG.warning if self._outlook.gain is not None and self._outlook.gain < 1.0 else LOG.info
            log("%s from step %d: %s", change.level.description, change.step + 1, change.reason)


def _differ_significantly(one: float, other: float, factor: float = CHANGE_FACTOR) -> bool:
    return one > factor * other or other > factor * one
