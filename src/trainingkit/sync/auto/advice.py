"""Forecast the step time at each compression level before training, and recommend one.

    none_s = compute + rest        a step without communication, where rest is clipping and the optimizer update
    step_s = forecast + rest       a step at one level (see `sync.auto.forecast`)
    rho = transfer time of fp32 gradients / none_s

The recommendation is what "auto" chooses (`sync.auto.decision`).
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial

from trainingkit.core.exchange_plan import plan_exchange, plan_flat_exchange
from trainingkit.core.ring import ring_bytes
from trainingkit.core.topology import Topology
from trainingkit.core.units import format_bytes, format_seconds
from trainingkit.sync.auto.decision import (
    Decision,
    Job,
    decide,
    find_remedy,
    forecast_hosts,
    without_watched_levels,
)
from trainingkit.sync.auto.extra_steps import Pretraining, typical_extra_steps
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link, forecast, forecast_level
from trainingkit.sync.auto.host_advice import JobLength, NetworkKind, advise_on_hosts, describe_links
from trainingkit.sync.auto.levels import LEVELS, PLAIN, Level, within_limits
from trainingkit.sync.auto.rule import quality_note
from trainingkit.sync.auto.traffic import Links, adapt_loads, add_reply, count_messages, route_loads
from trainingkit.sync.codec_setting import SYNCHRONOUS_AUTO

MIN_SPEEDUP = 0.03
"""Minimum relative speedup for recommending a codec."""
AUTO_NOTE = 'With the default, sync.codec = "auto", a run chooses by the same rule from its own measurements.'
SYNCHRONOUS_NOTE = f'With "{SYNCHRONOUS_AUTO}", a run chooses by the same rule from its own measurements.'
LOCAL_STEPS_NOTE = " Ranks then train on their own between rounds, so more steps may be needed for the same loss."
TOLERABLE_SHARE = 0.1
"""The fraction of a step that is acceptable to spend waiting."""


@dataclass(frozen=True)
class RecipeLevel:
    """The fixed codec that a recipe specifies.

    Args:
        text: The codec string as written in the recipe.
        index: The index of its level.
        added: Whether it was appended to the levels because "auto" does not offer it.
    """

    text: str
    index: int
    added: bool


@dataclass(frozen=True)
class JobProfile:
    """The measurements of a job and its network that the advice is based on.

    Args:
        ranks: Number of ranks that exchange gradients.
        link: Each rank's network link.
        window: The compute times of a step.
        rest_s: Seconds of a step after the exchange.
        loads: The traffic at each level.
        levels: The levels, least lossy first.
        own: The recipe's fixed codec, if it has one.
        alone_s: Each rank's seconds to compute the whole batch alone. Without them, the ranks count as equal.
    """

    ranks: int
    link: Link
    window: ComputeWindow
    rest_s: float
    loads: tuple[ExchangeLoad, ...]
    levels: tuple[Level, ...] = LEVELS
    own: RecipeLevel | None = None
    alone_s: tuple[float, ...] = ()

    @property
    def none_s(self) -> float:
        """The duration of a step without communication."""
        return self.window.compute_s + self.rest_s

    @property
    def plain(self) -> ExchangeLoad | None:
        """The traffic of plain DDP, or None if that is not among the compression levels."""
        return next((load for level, load in zip(self.levels, self.loads, strict=True) if level.codec == PLAIN), None)


@dataclass(frozen=True)
class LevelForecast:
    """The forecast for one compression level.

    Args:
        sent_bytes: Bytes that each rank sends per step.
        exposed_s: Seconds spent waiting after the last gradient.
        vs_plain: Speedup over plain DDP.
        kept_share: Throughput as a fraction of that without communication.
        hides: Whether the exchange fits into a step.
        allowed: Whether a run may use this level before it has proved stable.
        own: The recipe's codec string if it names this level, otherwise empty.
        extra_steps: The gain that the rule requires of this level, to make up for learning less per step.
    """

    level: Level
    sent_bytes: float
    step_s: float
    exposed_s: float
    vs_plain: float
    kept_share: float
    hides: bool
    allowed: bool
    own: str = ""
    extra_steps: float = 0.0


@dataclass(frozen=True)
class Advice:
    """The forecasts for all compression levels, with a recommendation and its explanation.

    Args:
        best: Index of the level that "auto" would choose.
        keeps_own: Whether the recipe's codec is faster than every level that "auto" offers.
        rho: Transfer time of fp32 gradients divided by the step time without communication.
        answer: Says what the ranks gain over the fastest one alone, or what would help if they gain nothing.
    """

    situation: JobProfile
    rows: tuple[LevelForecast, ...]
    best: int
    keeps_own: bool
    rho: float
    sentences: tuple[str, ...]
    answer: str = ""

    @property
    def chosen(self) -> LevelForecast:
        """The forecast for the recommended compression level."""
        return self.rows[self.best]


def advise(
    profile: JobProfile,
    *,
    max_ratio: float | None = None,
    min_density: float | None = None,
    prefers_local_steps: bool = False,
    can_hide: bool = False,
    synchronous: bool = False,
    pretraining: Pretraining | None = None,
    steps: int | None = None,
    network: NetworkKind = "direct",
) -> Advice:
    """Forecast all compression levels and recommend one.

    Args:
        max_ratio, min_density: The compression limits, or None.
        prefers_local_steps: See `sync.auto.rule.choose_level`.
        can_hide: Whether to consider hidden exchanges. If one is best, it gets a row after its synchronous form.
        synchronous: Whether the recipe's codec is "auto+synchronous".
        pretraining: Describes the run if it is known to start from random weights.
        steps: The length of the job. With it, the answer counts the join and the end too.
        network: How the ranks reach each other, if each has its own host.
    """
    assert profile.plain is not None and profile.ranks > 1
    values = profile.plain.sent_bytes / ring_bytes(4, profile.ranks)
    rho = profile.plain.sent_bytes / profile.link.bytes_per_s / profile.none_s
    allowed = partial(within_limits, max_ratio=max_ratio, min_density=min_density)
    offered = {level: load for level, load in _list_auto_loads(profile).items() if allowed(level)}
    auto_loads = cache(partial(_resize_loads, offered, profile.ranks))
    links = describe_links(profile.link, profile.ranks, network)
    profile = _adapt_profile(profile, links)
    assert profile.plain is not None
    plain_s = forecast(profile.window, profile.link, profile.plain).step_s + profile.rest_s
    extra_steps = partial(typical_extra_steps, replicas=profile.ranks)
    if pretraining is not None:
        extra_steps = partial(pretraining.extra_steps, loads=dict(zip(profile.levels, profile.loads, strict=True)))
    forecast_row = partial(_forecast_level, profile, plain_s=plain_s, extra_steps=extra_steps)
    rows, added = _list_rows(profile, lambda level, load: forecast_row(level, load, allowed=allowed(level)))
    window = profile.window
    job = Job(
        auto_loads,
        update_s=profile.rest_s,
        can_hide=can_hide,
        overlap=window.hide_s / window.compute_s,
        shared=window.shared,
        pretraining=pretraining,
        prefers_local_steps=prefers_local_steps,
    )
    gradient_loads = {level: load for level, load in offered.items() if not level.local_steps}
    synchronous_job = replace(job, loads=partial(_resize_loads, gradient_loads, profile.ranks), can_hide=False)
    if synchronous:
        job = synchronous_job
    hosts = profile.alone_s or [profile.ranks * window.compute_s] * profile.ranks
    decision = forecast_hosts(job, hosts, links)
    level = decision.choice.level
    verdict = _compare_with_one_rank(decision, hosts)
    best = profile.levels.index(level.synchronous)
    if level.hidden:
        hidden_row = forecast_row(level, profile.loads[best], allowed=True)
        best += 1
        rows.insert(best, hidden_row)
    keeps_own = added is not None and _prefers_recipe_codec(added, rows[best])
    if added and keeps_own:
        text = [_advise_keeping_codec(added, rows[best])]
    else:
        text = _explain_advice(rows, best, profile, verdict, SYNCHRONOUS_NOTE if synchronous else AUTO_NOTE)
    length = JobLength(values, steps)
    gain_of = partial(length.gain, links=links)
    codec = f'"{SYNCHRONOUS_AUTO}"' if synchronous else "the default compression"
    alternatives = advise_on_hosts(job, hosts, profile.link, network, length)
    answer = _state_answer(job, hosts, links, decision, gain_of, codec, alternatives)
    if level.local_steps or level.hidden:
        text.append(_describe_synchronous(forecast_hosts(synchronous_job, hosts, links), rows))
    if steps is not None and gain_of(decision) > 1.0:
        overhead = format_seconds(length.overhead_s(decision, links))
        text.append(f"The first line also counts about {overhead} for the join, the snapshots and the end.")
    if warning := _describe_blocking_script(job, hosts, links, gain_of):
        text.append(warning)
    return Advice(profile, (*rows, added) if added else tuple(rows), best, keeps_own, rho, tuple(text), answer)


def _list_rows(
    profile: JobProfile, forecast_row: Callable[[Level, ExchangeLoad], LevelForecast]
) -> tuple[list[LevelForecast], LevelForecast | None]:
    """Return the forecasts for the levels of "auto", and the one for a codec that only the recipe names."""
    rows = list(map(forecast_row, profile.levels, profile.loads, strict=False))
    own = profile.own
    if own is None:
        return rows, None
    rows[own.index] = replace(rows[own.index], own=own.text, allowed=own.added or rows[own.index].allowed)
    added = rows.pop() if own.added else None
    return rows, added


def _describe_synchronous(decision: Decision, rows: Sequence[LevelForecast]) -> str:
    row = next(row for row in rows if row.level == decision.choice.level)
    return (
        f'To keep the weights of all ranks equal in every step, use the codec "{SYNCHRONOUS_AUTO}". '
        f"It would choose {row.level}, with a step of {format_seconds(row.step_s)}."
    )


def _list_auto_loads(profile: JobProfile) -> dict[Level, ExchangeLoad]:
    """Return the profile's loads, without that of a codec which only the recipe names."""
    pairs = list(zip(profile.levels, profile.loads, strict=True))
    return dict(pairs[:-1] if profile.own is not None and profile.own.added else pairs)


def _resize_loads(loads: dict[Level, ExchangeLoad], ranks: int, new_ranks: int) -> dict[Level, ExchangeLoad]:
    """Return the loads of "auto" for `new_ranks`, given those of the base levels for `ranks`."""
    if new_ranks == ranks:
        return adapt_loads(loads, ranks)
    resized = {}
    for level, load in loads.items():
        trips = min(load.trips, plan_flat_exchange(new_ranks).trips)
        factor = count_messages(level, new_ranks) / count_messages(level, ranks)
        resized[level] = replace(load.scaled(factor), trips=trips)
    return adapt_loads(resized, new_ranks)


def _adapt_profile(profile: JobProfile, links: Links) -> JobProfile:
    """Return the profile with the levels that "auto" has for its ranks, and with their loads on these links."""

    def on_links(loads: dict[Level, ExchangeLoad]) -> list[tuple[Level, ExchangeLoad]]:
        return list((route_loads(loads, plan_exchange(links)) if isinstance(links, Topology) else loads).items())

    loads = adapt_loads(_list_auto_loads(profile), profile.ranks)
    pairs = on_links(loads)
    own = profile.own
    if own is not None:
        level = profile.levels[own.index]
        if own.added or level not in loads:
            pairs += on_links({level: add_reply(level, profile.loads[own.index], profile.ranks)})
            own = replace(own, index=len(loads), added=True)
        else:
            own = replace(own, index=list(loads).index(level))
    return replace(profile, levels=tuple(level for level, _ in pairs), loads=tuple(load for _, load in pairs), own=own)


def _state_answer(
    job: Job,
    hosts: Sequence[float],
    links: Links,
    decision: Decision,
    gain_of: Callable[[Decision], float],
    codec: str,
    alternatives: Sequence[str],
) -> str:
    """Say whether these hosts are worth using with `codec`. `decision` is the forecast for all of them."""
    helps = decision.gain > 1.0 + MIN_SPEEDUP
    are_equal = min(hosts) == max(hosts)
    gain = f"about {gain_of(decision):.1f} times as fast as {'one' if are_equal else 'the fastest'} alone"
    if len(hosts) == 2:
        # Admission counts a joiner as being as fast as the first host.
        admission = decide(without_watched_levels(job), [min(hosts)] * 2, links)
        if len(admission.hosts) == 1 and helps:
            return (
                f"A second worker helps only with {decision.choice.level}, which may cost quality: {gain}. "
                f"`train --invite` keeps it out unless you name that codec. {admission.remedy}."
            )
        if len(admission.hosts) == 1:
            return f"A second worker would not help, so `train --invite` keeps it out by default. {admission.remedy}."
    if not helps:
        remedies = alternatives or [f"{find_remedy(job, hosts, links)}."]
        return " ".join([f"Together, {len(hosts)} workers would be no faster than one.", *remedies])
    if gain_of(decision) <= 1.0:
        answer = f"This job is too short to repay a join and a final merge. A long one would gain {decision.gain:.1f}x."
        return " ".join([answer, *alternatives])
    sentences = [f"With {codec}, {len(hosts)} workers reach the same loss {gain}."]
    if not are_equal:
        unbalanced = forecast_hosts(replace(job, shares=[1.0] * len(hosts)), hosts, links)
        sentences.append(f"Under `launch`, which cannot balance the batch, expect {gain_of(unbalanced):.1f}.")
    return " ".join([*sentences, *alternatives])


def _describe_blocking_script(
    job: Job, hosts: Sequence[float], links: Links, gain_of: Callable[[Decision], float]
) -> str:
    """Return what a script gains if it waits for one round trip per step, or "" if that changes little."""
    round_trip_s = 2 * links.latency_s
    unbalanced = replace(job, shares=[1.0] * len(hosts))
    unblocked = forecast_hosts(unbalanced, hosts, links)
    if gain_of(unblocked) <= 1.0 or round_trip_s <= TOLERABLE_SHARE * unblocked.step_s:
        return ""
    blocked = forecast_hosts(replace(unbalanced, blocked_s=round_trip_s), hosts, links)
    return (
        f"Under `launch`, a script that reduces its loss in every step is only {gain_of(blocked):.1f} times as fast "
        f"as one worker, because it waits for the round trip. Log less often to reach {gain_of(unblocked):.1f}."
    )


def _compare_with_one_rank(decision: Decision, hosts: Sequence[float]) -> str:
    if decision.gain * (1.0 + MIN_SPEEDUP) < 1.0:
        alone = format_seconds(decision.alone_s)
        return f"One rank alone would be faster: {alone} for the same global batch, and no extra steps."
    verb = "take steps" if decision.choice.extra_steps else "train"
    if min(hosts) == max(hosts):
        return f"{len(hosts)} equal ranks {verb} {decision.speedup:.2f} times as fast as one."
    return f"{len(hosts)} ranks {verb} {decision.speedup:.2f} times as fast as the fastest one."


def _forecast_level(
    profile: JobProfile,
    level: Level,
    load: ExchangeLoad,
    *,
    plain_s: float,
    extra_steps: Callable[[Level], float],
    allowed: bool,
) -> LevelForecast:
    window, link = profile.window, profile.link
    predicted = forecast_level(level, window, link, load, profile.rest_s)
    step_s = predicted.step_s + profile.rest_s / level.accumulate
    return LevelForecast(
        level=level,
        sent_bytes=load.step_bytes / level.accumulate,
        step_s=step_s,
        exposed_s=predicted.exposed_s,
        vs_plain=plain_s / step_s,
        kept_share=profile.none_s / step_s,
        hides=predicted.fits,
        allowed=allowed,
        extra_steps=extra_steps(level),
    )


def _prefers_recipe_codec(own: LevelForecast, best: LevelForecast) -> bool:
    """Return whether the recipe's codec is clearly faster than the best level, given the extra steps of each."""
    return own.step_s * (1.0 + own.extra_steps) < best.step_s * (1.0 + best.extra_steps) * (1.0 - MIN_SPEEDUP)


def _advise_keeping_codec(own: LevelForecast, best: LevelForecast) -> str:
    other = "plain DDP" if best.level.codec == PLAIN else str(best.level)
    return (
        f"Keep {own.own}, which the recipe names: a step of {format_seconds(own.step_s)}, {own.vs_plain:.2g} times as "
        f'fast as plain DDP. The best that sync.codec = "auto" has here is {other}, {format_seconds(best.step_s)}.'
        f"{_quality_sentence(own.level)}"
    )


def _explain_advice(
    rows: Sequence[LevelForecast], best: int, profile: JobProfile, verdict: str, note: str
) -> list[str]:
    chosen = rows[best]
    speed = f"{chosen.kept_share:.0%} of the speed without any exchange"
    if chosen.level.codec == PLAIN:
        return [f"Your link is fast enough: plain DDP keeps {speed}. Compression does not pay here. {verdict}"]
    plain = next(row for row in rows if row.level.codec == PLAIN)
    ratio = f"{chosen.vs_plain:.0f}" if chosen.vs_plain >= 10 else f"{chosen.vs_plain:.2g}"
    text = (
        f"The best level is {chosen.level}: "
        f"a step of {format_seconds(chosen.step_s)} instead of {format_seconds(plain.step_s)}, "
        f"{ratio} times as fast as plain DDP, {speed}; "
        f"{format_bytes(chosen.sent_bytes)} instead of {format_bytes(plain.sent_bytes)} a step."
    )
    text += _quality_sentence(chosen.level)
    return [text, *_further_advice(rows, chosen, profile), verdict, note]


def _quality_sentence(level: Level) -> str:
    if level.local_steps and not level.streams:
        return LOCAL_STEPS_NOTE
    note = quality_note(level)
    return f" {note}." if note else ""


def _further_advice(rows: Sequence[LevelForecast], chosen: LevelForecast, profile: JobProfile) -> list[str]:
    """Return more suggestions if training waits for the network even at the best compression level."""
    if chosen.hides:
        return []
    text = f"It still waits {format_seconds(chosen.exposed_s)} per step for the link. "
    beyond = min((row for row in rows if not row.allowed), key=lambda row: row.step_s, default=None)
    if beyond is not None and beyond.step_s < chosen.step_s * (1.0 - MIN_SPEEDUP):
        text += (
            f"Once a run has proved stable, {beyond.level} would take {format_seconds(beyond.step_s)}. "
            if beyond.hides
            else f"Even {beyond.level}, beyond the limits, would take {format_seconds(beyond.step_s)}. "
        )
    times = math.ceil(chosen.exposed_s / TOLERABLE_SHARE / max(profile.none_s, 1e-9))
    if times < 2:
        return [text.rstrip()]
    return [
        text + f"With {times} times as many samples (batch.global or step.accumulate), the wait is a tenth of a step."
    ]
