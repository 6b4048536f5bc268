"""The controller that decides when to change the compression level.

On a slow link it leaves the initial level within the first steps (`FirstSteps`). While searching, it measures the
current level for a few steps and forecasts the others. It tries the levels that may be as fast, including plain DDP,
and settles on the least lossy one that is nearly the fastest, counting the extra steps that each level needs.

Once settled, it searches again if the link or the compute speed changes, and steps back one level if a guard trips.
After the run has proved stable, it may exceed the compression limits, if the user has set any.

All ranks feed it the same measurements, and it uses only operations that IEEE 754 rounds uniquely, so every rank makes
the same decision without communication.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from trainingkit.cluster.islands import MIN_RANKS_FOR_ISLANDS
from trainingkit.core.errors import CheckpointError
from trainingkit.sync.auto.forecast import (
    SLACK,
    ExchangeLoad,
    Forecast,
    LevelTimes,
    Link,
    level_to_try,
    local_steps_to_try,
    pick_level,
    weight_step_times,
)
from trainingkit.sync.auto.levels import LOCAL_STEPS_MARGIN, PLAIN, Level, LevelChange, initial_level, within_limits
from trainingkit.sync.auto.link_probe import SLOW_EXCHANGE_S, Network
from trainingkit.sync.auto.measurement import UNKNOWN, Measurement
from trainingkit.sync.auto.observations import (
    CLEAR_GAIN,
    RECENT_STEPS,
    STEPS_BEFORE_FINAL,
    TRIAL_STEPS,
    TRUSTED_BYTES,
    Estimates,
    FirstSteps,
    Observations,
    StabilityGuards,
    TrustedRate,
    first_level,
    format_rate,
    median,
)

SWITCH_MARGIN = 0.05
"""Outside a search, a lossier level must be faster than the current one by this fraction."""
HOST_RATE = 2e9
"""The assumed limit, in bytes per second, on messages that pass from a GPU through the host and Gloo."""
REQUESTED_LOCAL_STEPS_MARGIN = 0.05
"""Replaces `LOCAL_STEPS_MARGIN` as the threshold for local steps if the user has set `max_every`."""
HYSTERESIS = 0.5
"""Local steps end when their advantage falls below this fraction of the threshold that started them."""
LOCAL_SWITCH_MARGIN = 0.1
"""Other local steps must be faster than the current ones by this fraction, because a change costs a sync round."""
MAX_MERGE_STEPS = 20
MERGE_BYTES_RATIO = 1.5
"""Ending local steps sends this multiple of an uncompressed exchange, and may take `MAX_MERGE_STEPS` at most."""
MIN_ROUNDS = 2
"""Minimum number of sync rounds for measuring a level with local steps."""
SETTLE_STEPS = 2
"""Measurements ignored after a level change: one is from the old level, and one has cold buffers."""
MAX_TRIALS = 4
COOLDOWN_STEPS = 50
"""For this many steps after a search, only a slowdown triggers another search."""
STABLE_STEPS = 200
"""After this many consecutive committed steps, a run may exceed the compression limits."""
BAN_STEPS = 500
"""How long a level stays banned after a guard has tripped."""


class Controller:
    """Chooses the compression level from measurements of each step.

    Args:
        levels: The available levels, least lossy first.
        shared: Fraction of codec time that delays training.
        max_ratio, min_density: Compression limits that apply until the run has proved stable, or None.
        local_steps_worth: The fraction by which gradient exchange must be slower before local steps are chosen.
        try_local_steps: Measure levels with local steps instead of rejecting them on their forecast alone.
        on_gpu: Start as plain DDP, and leave it only for a clear gain, because compressed messages bypass NCCL.
        network: The result of the link probe. On a slow link, the run starts compressed even on GPUs.
        final_local_steps: Whether a switch to local steps is permanent, so that it must not rest on the first step.

    Attributes:
        one_host_notice: A message for the user, once the measurements have shown that a single host would be faster.

    Raises:
        ConfigError: If the limits exclude every level.
    """

    def __init__(
        self,
        levels: Sequence[Level],
        *,
        shared: float,
        max_ratio: float | None,
        min_density: float | None,
        local_steps_worth: float = LOCAL_STEPS_MARGIN,
        try_local_steps: bool = False,
        on_gpu: bool = False,
        network: Network | None = None,
        final_local_steps: bool = False,
    ) -> None:
        self._local_steps_worth = local_steps_worth
        self._try_local_steps = try_local_steps
        self.levels = tuple(levels)
        self._on_gpu = on_gpu
        self.network = network or Network()
        self._final_local_steps = final_local_steps
        self._limits = {"max_ratio": max_ratio, "min_density": min_density}
        self._start_index = self.index = self._initial_level_index()
        self._first_steps = self._begin_startup_phase()
        self._estimates = Estimates(levels, shared=shared, host_rate=HOST_RATE if on_gpu else math.inf)
        self._observations = Observations()
        self._trusted_rate = TrustedRate(self.network.slow_link)
        self._guards = StabilityGuards()
        self._steps_to_ignore = SETTLE_STEPS
        self._stable_steps = 0
        self._limits_lifted = False
        self._settled_at = 0
        self._banned_until: dict[int, int] = {}
        self._gradient_index = self.index
        self._no_local_steps = False
        self.one_host_notice: str | None = None

    @property
    def level(self) -> Level:
        """The current compression level."""
        return self.levels[self.index]

    @property
    def loads(self) -> Callable[[], Sequence[ExchangeLoad] | None]:
        """A function that returns the traffic at each compression level, or None while the bucket layout is unknown."""
        return self._estimates.loads

    @loads.setter
    def loads(self, loads: Callable[[], Sequence[ExchangeLoad] | None]) -> None:
        self._estimates.loads = loads

    @property
    def is_starting(self) -> bool:
        """Whether the next step's measurement is needed at once, and not one step later."""
        return self._first_steps is not None

    def ignore_steps(self, steps: int) -> None:
        """Ignore the measurements of `steps` more steps, which run before a level change takes effect."""
        self._steps_to_ignore += steps

    @property
    def _samples_per_trial(self) -> int:
        return max(MIN_ROUNDS, TRIAL_STEPS // self.level.every) if self.level.local_steps else TRIAL_STEPS

    @property
    def settled(self) -> bool:
        """Whether the search for the best compression level has finished."""
        return self._observations.settled

    def observe(self, step: int, measurement: Measurement) -> LevelChange | None:
        """Record a step's measurement, and return the resulting level change, if any.

        Args:
            step: Number of steps finished so far.
            measurement: The measurement combined over ranks. During local steps it has timings only once per round.
        """
        self._expire_bans(step)
        self._stable_steps = self._stable_steps + 1 if measurement.committed else 0
        if self._first_steps is not None:
            return self._leave_initial_level(step, self._cap_link_rate(measurement), self._first_steps)
        if self._steps_to_ignore > 0:
            self._steps_to_ignore -= 1
            return None
        return self._check_guards(step, measurement) or self._observe_timings(step, self._cap_link_rate(measurement))

    def _cap_link_rate(self, measurement: Measurement) -> Measurement:
        loads = self.loads()
        is_large = loads is not None and loads[self.index].sent_bytes >= TRUSTED_BYTES
        return self._trusted_rate.limit(measurement, trusted=is_large or self.level.codec == PLAIN)

    def _observe_timings(self, step: int, measurement: Measurement) -> LevelChange | None:
        if measurement.rate <= 0 or measurement.window_s <= 0:
            return None
        observations = self._observations
        if observations.record(measurement):
            restarts = observations.has_changed and (observations.is_slower or not self._in_cooldown(step))
            return self._restart_search(step) if restarts else None
        if observations.settled:
            return self._recheck_level(step) if len(observations.samples) == RECENT_STEPS else None
        return self._search_for_level(step) if len(observations.samples) >= self._samples_per_trial else None

    def _expire_bans(self, step: int) -> None:
        """Lift expired bans on compression levels, and restart the search if there were any."""
        banned = {index: until for index, until in self._banned_until.items() if until > step}
        if len(banned) < len(self._banned_until):
            self._observations.settled, self._observations.trials = False, 0
        self._banned_until = banned

    def _check_guards(self, step: int, measurement: Measurement) -> LevelChange | None:
        """Switch to a less lossy level if the current one exceeds the user's limits or destabilizes training."""
        if not (self._limits_lifted or self._is_allowed(self.index)):
            return self._change(step, self._clamp_to_limits(self.index), "the level exceeds the new compression limits")
        if self.level.low_rank:  # each message covers a small subspace by design, and the residual keeps the rest
            measurement = replace(measurement, cosine=UNKNOWN)
        problem = self._guards.check_step(measurement) if measurement.committed else None
        if problem is None:
            return None
        self._stable_steps, self._guards = 0, StabilityGuards()
        return self._step_back(step, problem) if self.index > 0 else None

    def forbid_local_steps(self, step: int, reason: str) -> LevelChange:
        """Disable local steps for this run, and return a change that replaces the pending switch to them.

        The change selects the last level that exchanged gradients or, if that is banned, a less lossy one.
        """
        self._no_local_steps = True
        first_banned = min(self._banned_until, default=len(self.levels))
        usable = [
            i for i in range(first_banned) if self._is_allowed(i) or (self._limits_lifted and not self._is_disabled(i))
        ]
        less_lossy = max((i for i in usable if i < self.index), default=0)
        return self._change(step, self._gradient_index if self._gradient_index in usable else less_lossy, reason)

    def forecasts(self) -> list[Forecast] | None:
        """Return the current forecast for each compression level, or None if there are too few measurements."""
        return self._estimates.forecasts(self._observations, self.index)

    def seconds_on(self, link: Link) -> list[float] | None:
        """Forecast each compression level's step time on a different link. Levels beyond the limits get infinity."""
        forecasts = self._estimates.forecasts_on(link, self._observations, self.index)
        if forecasts is None:
            return None
        return [each.step_s if self._is_allowed(index) else math.inf for index, each in enumerate(forecasts)]

    def choose(self, times: Sequence[float | None]) -> int:
        """Return the index of the least lossy level that is nearly the fastest.

        Args:
            times: Seconds per step at each level, or None if the level is not allowed.
        """
        times = weight_step_times(self.levels, times)
        shortest = min(seconds for seconds in times if seconds is not None)
        if self._on_gpu and self.index == 0 and times[0] is not None and times[0] <= shortest * (1.0 + SWITCH_MARGIN):
            return 0
        threshold = self._local_steps_worth * (HYSTERESIS if self.level.local_steps else 1.0)
        best = pick_level(times, [level.local_steps for level in self.levels], slack=SLACK, worth=threshold)
        current_s = times[self.index]
        may_hold = self.level.local_steps and self.levels[best].local_steps and not self._try_local_steps
        is_near = current_s is not None and current_s <= shortest * (1.0 + LOCAL_SWITCH_MARGIN)
        return self.index if may_hold and is_near else best

    def state_dict(self) -> dict[str, Any]:
        """Return the level, bans and guards in JSON-serializable form. Timings are measured again on resume."""
        return {
            "rung": str(self.level),
            "steady": self._stable_steps,
            "lifted": self._limits_lifted,
            "together": self._no_local_steps,
            "barred": [[str(self.levels[index]), until] for index, until in self._banned_until.items()],
            "guards": self._guards.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore a state and discard all timings. An empty state returns to the initial compression level.

        Raises:
            CheckpointError: If the saved level is not available.
        """
        names = [str(level) for level in self.levels]
        wanted = state.get("rung", str(self.levels[self._start_index]))
        if wanted not in names:
            raise CheckpointError(
                "This version does not have the snapshot's compression level.",
                field="compression level",
                found=wanted,
                expected="one of " + ", ".join(names),
                next_step="Resume with a codec that is named, for example --set sync.codec='all|int4'.",
            )
        self._stable_steps = state.get("steady", 0)
        self._limits_lifted = state.get("lifted", False)
        self._no_local_steps = state.get("together", False)
        self.index = names.index(wanted)
        self._guards = StabilityGuards(**state.get("guards", {}))
        self._banned_until = {names.index(name): int(until) for name, until in state.get("barred", []) if name in names}
        self._observations = Observations()
        self._estimates.forget()
        self._settled_at = 0
        self._steps_to_ignore = SETTLE_STEPS
        self._first_steps = None if state else self._begin_startup_phase()

    def _initial_level_index(self) -> int:
        usual = self.levels.index(initial_level(**self._limits))
        link = self.network.slow_link
        if link is None:
            return self.levels.index(Level(PLAIN)) if self._on_gpu else usual
        # Low-rank factors go to every rank, and cannot be used with islands, which are not known yet.
        allowed = [
            index >= usual
            and within_limits(level, **self._limits)
            and not (
                level.local_steps or level.normalise or (level.low_rank and self.network.ranks >= MIN_RANKS_FOR_ISLANDS)
            )
            for index, level in enumerate(self.levels)
        ]
        return first_level(self.levels, allowed, link, self.network.plain_bytes)

    def _begin_startup_phase(self) -> FirstSteps | None:
        return FirstSteps(self.network.slow_link) if self.network.slow_link is not None else None

    def _leave_initial_level(self, step: int, measurement: Measurement, first: FirstSteps) -> LevelChange | None:
        """Forecast all compression levels from one early step, and switch only if another is clearly faster."""
        sample = first.sample(measurement, self.level)
        self._observations = Observations(samples=[sample] if sample is not None else [])
        times, target = self._step_times(step), self.index
        if times is not None:
            best = self.choose(times)
            current_s, best_s = (weight_step_times(self.levels, times)[index] or 0.0 for index in (self.index, best))
            target = best if current_s > best_s * (1.0 + CLEAR_GAIN) and self._may_start_with(best, first) else target
        if first.is_over or (self._final_local_steps and self.levels[target].local_steps):
            self._first_steps = None
            if times is not None:
                self._compare_with_one_host(times, target)
        reason = self._explain(times, target) if times is not None and target != self.index else None
        self._observations = Observations()  # later forecasts must not inherit the timings of warm-up
        return None if reason is None else self._change(step, target, reason)

    def _may_start_with(self, index: int, first: FirstSteps) -> bool:
        """Return whether enough steps have been measured at startup to justify switching to level `index`."""
        loads, level = self.loads(), self.levels[index]
        if self.level.local_steps:
            return level.local_steps
        if level.local_steps and self._final_local_steps:
            return first.steps >= STEPS_BEFORE_FINAL
        return not first.is_cold or (loads is not None and loads[index].step_bytes < loads[self.index].step_bytes)

    def _compare_with_one_host(self, times: Sequence[float | None], index: int) -> None:
        """Set `one_host_notice` if the largest host alone would train faster than all hosts at level `index`."""
        network, step_s = self.network, times[index]
        if self.one_host_notice is not None or network.host_ranks == network.ranks or step_s is None:
            return
        alone_s = median(self._observations.samples, lambda each: each.window_s) * network.ranks / network.host_ranks
        extra = self.levels[index].extra_steps
        if alone_s * (1.0 + SWITCH_MARGIN) < step_s * (1.0 + extra):
            more = f", counting {extra:.0%} more steps to make up for compression" if extra else ""
            self.one_host_notice = (
                f"One host alone would be faster. The estimated time per global batch is {alone_s:.2g} s on one host, "
                f"and {step_s * (1.0 + extra):.2g} s on all hosts{more}. Train on one host, or compute more per byte "
                "sent, with larger batches, gradient accumulation or LoRA."
            )

    def _search_for_level(self, step: int) -> LevelChange | None:
        observations = self._observations
        observations.measured[self.index] = observations.step_s()
        times = self._step_times(step)
        if times is None:
            return None
        target = self.choose(times)
        if observations.trials < MAX_TRIALS:
            target = self._pick_trial_level(times, target)
        if target != self.index and (target in observations.measured or observations.trials < MAX_TRIALS):
            observations.trials += target not in observations.measured
            if target in observations.measured:
                self._end_search(step)
                self._compare_with_one_host(times, target)
            return self._change(step, target, self._explain(times, target))
        self._end_search(step)
        self._compare_with_one_host(times, self.index)
        return None

    def _pick_trial_level(self, times: Sequence[float | None], target: int) -> int:
        known = LevelTimes(self.levels, self.index, weight_step_times(self.levels, times), self._observations.measured)
        chosen, forecasts = level_to_try(known, target, local_steps=self._try_local_steps), self.forecasts()
        if chosen == target and target in known.measured and self._try_local_steps and forecasts is not None:
            return local_steps_to_try(known, target, forecasts)
        return chosen

    def _recheck_level(self, step: int) -> LevelChange | None:
        observations = self._observations
        now_s = observations.measured[self.index] = observations.step_s()
        times = self._step_times(step)
        plain_s = times[0] if times is not None and self.levels[0].codec == PLAIN else None
        if plain_s is not None and self.index != 0:
            if 0 not in observations.measured and now_s > plain_s * (1.0 + SWITCH_MARGIN):
                observations.settled, observations.trials = False, 0
                return None
            if now_s > plain_s * (1.0 + SLACK):
                return self._change(step, 0, f"a step takes {now_s:.3g} s here and {plain_s:.3g} s with plain DDP")
        if times is None or self._limits_lifted or self._stable_steps < STABLE_STEPS:
            return None
        self._limits_lifted = True
        target = self.choose(times)
        if target > self.index and not within_limits(self.levels[target], **self._limits):
            observations.settled, observations.trials = False, 0
            return self._change(step, target, f"{STABLE_STEPS} steady steps: {self._explain(times, target)}")
        return None

    def _step_times(self, step: int) -> list[float | None] | None:
        """Return each level's step time: measured under the current conditions if possible, otherwise forecast."""
        forecasts = self.forecasts()
        if forecasts is None:
            return None
        measured_s = self._observations.measured.get(self.index)
        bias = measured_s / forecasts[self.index].step_s if measured_s is not None else 1.0
        first_banned = min(self._banned_until, default=len(self.levels))
        stays_local = self._must_stay_local()
        is_slow = (
            forecasts[0].exposed_s > SLOW_EXCHANGE_S
        )  # shorter waits are often scheduling noise, and not worth extra steps
        times: list[float | None] = []
        for index, level in enumerate(self.levels):
            reachable = (level.local_steps or not stays_local) and (level.is_mild or is_slow)
            allowed = index == self.index or (self._is_allowed(index) and index < first_banned and reachable)
            times.append(self._observations.measured.get(index, forecasts[index].step_s * bias) if allowed else None)
        return times

    def _must_stay_local(self) -> bool:
        """Return whether local steps must continue because the link is too slow to merge the optimizer states."""
        if not self.level.local_steps:
            return False
        loads, link = self.loads(), self._observations.link()
        if loads is None or link is None:
            return self.network.slow_link is not None
        return (
            MERGE_BYTES_RATIO * loads[0].sent_bytes > MAX_MERGE_STEPS * self._observations.step_s() * link.bytes_per_s
        )

    def _clamp_to_limits(self, index: int) -> int:
        """Return the highest level index up to `index` that is within the limits."""
        return next((at for at in range(index, -1, -1) if self._is_within_limits(at)), self._start_index)

    def _is_within_limits(self, index: int) -> bool:
        """Return whether level `index` is within the compression limits that apply until training is stable."""
        return not self._is_disabled(index) and within_limits(self.levels[index], **self._limits)

    def _is_disabled(self, index: int) -> bool:
        """Return whether level `index` is unavailable because it needs local steps, which are disabled."""
        return self._no_local_steps and self.levels[index].local_steps

    def _is_allowed(self, index: int) -> bool:
        return self._is_within_limits(index) or (self._stable_steps >= STABLE_STEPS and not self._is_disabled(index))

    def _in_cooldown(self, step: int) -> bool:
        """Return whether the last search ended fewer than `COOLDOWN_STEPS` steps ago."""
        return self._observations.settled and step - self._settled_at < COOLDOWN_STEPS

    def _end_search(self, step: int) -> None:
        self._observations.settled = True
        self._settled_at = step

    def _restart_search(self, step: int) -> LevelChange | None:
        """Search for the best level again after link or compute speed has changed, using the steps since then."""
        cause = self._observations.describe_change()
        self._observations = Observations(
            samples=self._observations.outliers, trials=0 if self._observations.settled else self._observations.trials
        )
        times = self._step_times(step)
        if times is None:
            return None
        target = self.choose(times)
        costs = weight_step_times(self.levels, times)
        current_s = costs[self.index]
        shortest_s = min(seconds for seconds in costs if seconds is not None)
        if target > self.index and current_s is not None and current_s <= shortest_s * (1.0 + SWITCH_MARGIN):
            target = self.index
        if target == self.index:
            self._end_search(step)
            return None
        self._observations.trials += 1
        return self._change(step, target, f"{cause}: {self._explain(times, target)}")

    def _step_back(self, step: int, problem: str) -> LevelChange | None:
        """Ban the current compression level temporarily, and switch to the nearest permitted less lossy level.

        The mode (gradient exchange or local steps) is kept if possible. Local steps end only if the link allows it.
        """
        within = within_limits(self.level, **self._limits)
        less_lossy = [i for i in range(self.index) if self._is_within_limits(i) or not (within or self._is_disabled(i))]
        same_mode = [i for i in less_lossy if self.levels[i].local_steps == self.level.local_steps]
        if not same_mode and self._must_stay_local():
            return None
        self._banned_until[self.index] = step + BAN_STEPS
        self._end_search(step)
        return self._change(step, max(same_mode or less_lossy, default=0), f"{problem}: one level back")

    def _change(self, step: int, target: int, reason: str) -> LevelChange:
        self._estimates.leave(self._observations, self.index)
        self._gradient_index = self._gradient_index if self.level.local_steps else self.index
        self.index = target
        self._limits_lifted = self._limits_lifted or not self._is_within_limits(target)
        self._observations.samples, self._observations.outliers = [], []
        self._steps_to_ignore = SETTLE_STEPS
        return LevelChange(step, self.level, reason)

    def _explain(self, times: Sequence[float | None], target: int) -> str:
        link = self._observations.link()
        current_s, target_s = times[self.index], times[target]
        if current_s is None or target_s is None or link is None:
            return f"{self.levels[target]} is the least lossy level that overlaps with compute"
        source = "measured" if target in self._observations.measured else "forecast"
        if target_s > current_s and target < self.index:
            source = f"less lossy, and {source}"
        old_name, new_name = (
            "plain DDP" if level.codec == PLAIN else str(level) for level in (self.level, self.levels[target])
        )
        return (
            f"a step takes {target_s:.3g} s with {new_name} ({source}) and {current_s:.3g} s with {old_name}; "
            f"the link gives {format_rate(link.bytes_per_s)}"
        )
