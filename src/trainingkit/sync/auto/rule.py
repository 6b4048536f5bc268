"""The rule by which "auto" chooses a compression level (docs/design/auto.md).

1. Among the levels that learn as much per step as plain DDP, take the mildest that is nearly the fastest. That is plain
   DDP if the link keeps up. A hidden exchange counts as less mild than a synchronous one.
2. If none of them fits into a step, streaming, int2 and low ranks compete with that level. They may learn less per
   step, so their step times are multiplied by the steps that they need (`extra_steps`).

From scratch, hiding and low rank cost steps too. The rule then takes the mildest level whose time to a loss is nearly
the shortest. Its options include larger batches, in which several steps share one exchange and one update.

`choose_level` is pure, and uses only sums, products and comparisons, so all ranks decide identically.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from trainingkit.sync.auto.extra_steps import PER_HALVING, Pretraining, typical_extra_steps
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Forecast, Link, forecast_level
from trainingkit.sync.auto.levels import MIN_ACCURATE_RANK, PLAIN, START_CODEC, Level

SLACK = 0.03
"""A milder level is preferred if its step time is within this fraction of the shortest."""
SWITCH_MARGIN = 0.02
"""The level in use is kept if a change would gain neither accuracy nor this fraction of the step time."""
MIN_WAIT_S = 0.01
"""Plain DDP is kept if it waits less than this per step, since compressing costs about as much in thread switches."""
MIN_TRANSFER_S = 0.1
"""Local steps are considered only if the link needs this long for the bytes of an uncompressed exchange."""
LOCAL_STEPS_MARGIN, REQUESTED_LOCAL_STEPS_MARGIN = PER_HALVING, 0.05
"""The gain that `every(2)` must bring, usually and if the user prefers local steps. Other periods scale alike."""
MIN_WIRE_SHARE = 0.2
"""From scratch, local steps compete with a level that fits only if sending int4 takes this fraction of a step."""
MAX_EXTRA_STEPS, EXCESS_FACTOR = 0.3, 1.5
"""A level that needs more extra steps must reach a loss this many times as soon, because a run's length is fixed."""
JITTER = 0.03
"""The assumed fraction of a step that is lost to random delays of a rank, unless an overlapped exchange absorbs it."""
HOST_RATE = 2e9
"""The assumed limit, in bytes per second, on compressed messages, which pass through host memory."""

_INT4_RATIO = Level(START_CODEC).ratio
_HIDDEN_BF16, _HIDDEN_INT8 = Level("all|bf16", hidden=True), Level("all|int8(block=64)", hidden=True)


@dataclass(frozen=True)
class Choice:
    """A compression level with its predicted times.

    Args:
        wire_s: Seconds that the link needs for one exchange.
        extra_steps: The additional steps to a loss, as a fraction.
    """

    level: Level
    forecast: Forecast
    wire_s: float
    extra_steps: float = 0.0

    @property
    def step_s(self) -> float:
        """The predicted seconds per step."""
        return self.forecast.step_s


def choose_level(
    loads: Mapping[Level, ExchangeLoad],
    link: Link,
    window: ComputeWindow,
    *,
    trial_s: float | None = None,
    prefers_local_steps: bool = False,
    current: Level | None = None,
    finetuning: bool = False,
    pretraining: Pretraining | None = None,
    replicas: int = 2,
) -> Choice:
    """Return the mildest compression level that reaches the same quality about as soon as any other.

    Args:
        loads: The bytes and codec seconds of each allowed level, mildest first, in its synchronous form.
        link: The rate and latency of the network.
        window: The compute time of a step.
        trial_s: The seconds of a trial step, or None if the exchange cannot be hidden.
        prefers_local_steps: Whether the user has asked for them by setting `max_every`.
        current: The level in use, which is kept if it is about as good.
        finetuning: Whether the weights are pretrained. Hiding then costs no measurable loss, so it ends only if
            that saves time. The same holds for a change between formats of 4 bits and more.
        pretraining: Describes the run if it is known to start from random weights.
        replicas: The number of ranks or hosts that would take local steps independently.
    """
    if pretraining is not None:
        window = replace(window, drained=pretraining.drained_share)
    options = list_choices(loads, link, window, trial_s)
    options = [replace(each, extra_steps=typical_extra_steps(each.level, replicas)) for each in options]
    if options[0].level.codec == PLAIN and options[0].step_s <= window.compute_s + MIN_WAIT_S:
        return options[0]
    if any(each.level == _HIDDEN_INT8 for each in options):
        # Hiding loses more than rounding to int8 does, so bf16 would only leave the exchange less time to spare.
        options = [each for each in options if each.level != _HIDDEN_BF16]
    if Level(PLAIN) in loads and loads[Level(PLAIN)].transfer_s(link) < MIN_TRANSFER_S and not prefers_local_steps:
        options = [each for each in options if not each.level.local_steps]
    local_steps_weight = REQUESTED_LOCAL_STEPS_MARGIN / LOCAL_STEPS_MARGIN if prefers_local_steps else 1.0
    accurate = _list_nearly_fastest([each for each in options if is_accurate(each.level)] or options[:1])
    fits = any(each.forecast.fits and is_accurate(each.level) for each in accurate)
    if pretraining is not None:
        int4 = loads.get(Level(START_CODEC))
        if fits and (int4 is None or int4.transfer_s(link) < MIN_WIRE_SHARE * window.compute_s):
            options = [each for each in options if not each.level.local_steps]
        elif trial_s is not None and int4 is not None:
            levels = _list_period_levels(pretraining.periods)
            options += [forecast_choice(level, int4, link, window, trial_s) for level in levels]
        options = [replace(each, extra_steps=pretraining.extra_steps(each.level, loads)) for each in options]
        return _choose_by_time_to_loss(options, trial_s or 0.0, local_steps_weight, current)

    def cost_s(choice: Choice) -> float:
        return choice.step_s * (1.0 + choice.extra_steps * (local_steps_weight if choice.level.local_steps else 1.0))

    best = accurate[0]
    if not fits:
        best = min([best, *(each for each in options if not is_accurate(each.level))], key=cost_s)
    if finetuning and current is not None:
        # An equivalent number format gains nothing, and compiling its kernels may stall training for seconds.
        twin = next((each for each in options if each.level == replace(current, hidden=best.level.hidden)), best)
        best = twin if _is_same_kind(twin.level, best.level) and twin.step_s <= best.step_s else best
    held = next((each for each in options if each.level == current), None)
    if held is not None and cost_s(held) <= cost_s(best) * (1.0 + SWITCH_MARGIN):
        is_as_accurate = options.index(held) < options.index(best) or _is_same_kind(held.level, best.level)
        if finetuning and held.level.hidden and not best.level.hidden and held.step_s <= best.step_s:
            is_as_accurate |= is_accurate(held.level) or held.level.codec == best.level.codec
        return held if is_as_accurate else best
    return best


def forecast_choice(level: Level, load: ExchangeLoad, link: Link, window: ComputeWindow, trial_s: float) -> Choice:
    """Forecast one level's times, without its extra steps. `load` is that of its synchronous form."""
    path = link if level.codec == PLAIN else replace(link, bytes_per_s=min(link.bytes_per_s, HOST_RATE))
    return Choice(level, forecast_level(level, window, path, load, trial_s), load.wire_s(path))


def list_choices(
    loads: Mapping[Level, ExchangeLoad], link: Link, window: ComputeWindow, trial_s: float | None
) -> list[Choice]:
    """Forecast each level and, if `trial_s` is given, its overlapped variant. The least lossy come first."""
    choices: list[Choice] = []
    for level, load in loads.items():
        choices.append(forecast_choice(level, load, link, window, 0.0))
        if trial_s is not None and level.codec != PLAIN and not level.local_steps:
            choices.append(forecast_choice(replace(level, hidden=True), load, link, window, trial_s))
    # Formats of 4 bits and more lose less than hiding does, so all of them come before their hidden forms.
    return sorted(choices, key=lambda each: each.level.hidden or not _is_accurate_format(each.level))


def _list_period_levels(periods: Sequence[int]) -> list[Level]:
    """Return int4 with each period, whose exchange overlaps with none, half or all of the next period.

    Waiting after a single step gives DDP's update, without the many round trips in which DDP finds unused parameters.
    """
    waiting = [Level(START_CODEC, hidden=True, accumulate=period, lookahead="none") for period in (1, *periods)]
    hidden = [Level(START_CODEC, hidden=True, accumulate=period) for period in periods]
    return [*waiting, *(replace(level, lookahead="half") for level in hidden), *hidden]


def is_accurate(level: Level) -> bool:
    """Return whether a level has been measured to learn about as much per step as plain DDP."""
    return level.rank >= MIN_ACCURATE_RANK if level.low_rank and not level.local_steps else _is_accurate_format(level)


def quality_note(level: Level) -> str:
    """Return a sentence, without its period, on what a level may cost in quality, or "" if no cost is known."""
    if is_accurate(level):
        return ""
    if level.streams and (level.keep or level.ratio <= _INT4_RATIO):
        return "Streaming can learn less per step than plain DDP, mainly from scratch or at a high learning rate"
    return "This level can learn less per step than plain DDP. The codec 'all|int4' is accurate, but slower"


def _choose_by_time_to_loss(
    options: Sequence[Choice], update_s: float, local_steps_weight: float, current: Level | None
) -> Choice:
    """Return the least lossy option with a near-minimal time to loss, or the current one if it is about as good."""

    def cost_s(choice: Choice) -> float:
        weight = local_steps_weight if choice.level.local_steps else 1.0
        extra_steps = weight * choice.extra_steps
        penalty = EXCESS_FACTOR if extra_steps > MAX_EXTRA_STEPS else 1.0
        step_s = choice.step_s + update_s / choice.level.accumulate
        if not (choice.level.is_stale or choice.level.local_steps):
            step_s *= 1.0 + JITTER
        return penalty * step_s * (1.0 + extra_steps)

    limit_s = min(map(cost_s, options)) * (1.0 + SLACK)
    best = min((each for each in options if cost_s(each) <= limit_s), key=lambda each: each.extra_steps)
    held = next((each for each in options if each.level == current), best)
    return held if best.level.codec != PLAIN and cost_s(held) <= cost_s(best) * (1.0 + SWITCH_MARGIN) else best


def _list_nearly_fastest(options: Sequence[Choice]) -> list[Choice]:
    shortest_s = min(each.step_s for each in options)
    return [each for each in options if each.step_s <= shortest_s * (1.0 + SLACK)]


def _is_accurate_format(level: Level) -> bool:
    return not (level.low_rank or level.local_steps or level.density < 1.0) and level.ratio <= _INT4_RATIO


def _is_same_kind(one: Level, other: Level) -> bool:
    """Return whether two levels differ only in a number format that does not affect the loss."""
    compressed = PLAIN not in (one.codec, other.codec)
    return compressed and one.hidden == other.hidden and _is_accurate_format(one) and _is_accurate_format(other)
