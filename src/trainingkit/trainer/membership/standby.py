"""Carry out the decisions of `admission.py` and `spares.py` on one worker of an open run, as a member or as a spare."""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, astuple, replace
from functools import partial
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.cluster.membership.membership import LEFT, POLL_S, STATUS, Membership, describe_members, host_names
from trainingkit.cluster.membership.roster import Member, Spare
from trainingkit.cluster.membership.states import HostStatus, State
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE, is_adaptive_split
from trainingkit.core.command_state import note_worker_wait
from trainingkit.core.errors import ClusterError
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.auto.decision import Job, job_overhead_s
from trainingkit.sync.auto.estimates import describe_job, estimate_compute_s
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import Level, all_levels
from trainingkit.sync.every import parse_every
from trainingkit.sync.parameters import trainable_elements
from trainingkit.trainer.balance.build import ranks_that_may_idle
from trainingkit.trainer.balance.dealer import check_sample_count
from trainingkit.trainer.loop.build import auto_settings
from trainingkit.trainer.loop.loop import Loop, TimedStep
from trainingkit.trainer.membership import admission, spares
from trainingkit.trainer.membership.download import Download
from trainingkit.trainer.membership.leaving import find_routes
from trainingkit.trainer.membership.spares import Load, Pace, SpareChoice, WorkerReport
from trainingkit.trainer.tuning.compute_dtype import needs_fp32_retries

MIN_DESCRIBED_STEPS = 2
"""A joiner waits for this many steps of the members, because the first one includes their warm-up."""
TOO_LATE = "its link cannot exchange progress with the other hosts in time"
SEQUEL = "It waits, takes over if it is needed after another worker is lost, and gets the result at the end."


class Standby:
    """Reviews the members, recalls spares, and waits while this worker is one.

    Only an open run has spares, and none with `balance = "off"`. With `data.per_host`, every host's data is needed.

    Attributes:
        spare: Why this worker must wait before it joins, or None.
        stream_start: How the run will stream after this worker has joined, if `check_gain` expects that.
    """

    def __init__(self, loop: Loop, membership: Membership) -> None:
        config = loop.state.config
        self.spare: Spare | None = None
        self.stream_start: admission.StreamStart | None = None
        self._loop = loop
        self._membership = membership
        is_open = bool(membership.elastic and membership.elastic.open_run)
        self._is_enabled = is_open and config.balance != NO_BALANCE and not loop.session.data_per_host
        self._judges_speed = self._is_enabled and is_adaptive_split(config.balance)
        self._max_workers = config.batch.global_size
        self._pace_before: Pace | None = None
        self._passes_before_s = 0.0
        self._was_joined_at_start = False
        self._is_new = False
        self._was_recalled = False
        self._level: Level | None = None
        self._level_step = 0
        self._has_named_faster_host = False
        self._limit_reasons: set[str] = set()
        self._announced: set[tuple[str, str]] = set()

    def review(self) -> SpareChoice | None:
        """Announce and recall spares, and return the members that become spares now. All members call this."""
        if not self._is_enabled:
            return None
        loop = self._loop
        members = self._membership.roster.members
        self._was_recalled = False
        self._announce_and_recall()
        self._note_level()
        choice = spares.find_surplus(len(members), self._max_workers)
        steps = loop.state.step - loop.state.start_step
        late_hosts = loop.runtime.late_hosts
        if choice is None and late_hosts is not None and (ranks := late_hosts.find_persistently_late_ranks()):
            # The hub queues its replies to such a host, so this cannot wait for a review.
            choice = SpareChoice(ranks, Spare(TOO_LATE, len(members) - len(ranks)))
        if choice is None and self._judges_speed and spares.is_review_due(steps) and len(host_names(members)) > 1:
            if late_hosts is None or not late_hosts.has_recent_absence(loop.state.step):
                choice = self._compare_hosts()
            if choice is None and steps >= spares.LAST_TRIAL_REVIEW:
                self.end_trial()
        if choice is not None:
            self._announce([members[rank] for rank in choice.ranks], choice.spare)
        return choice

    def begin_trial(self) -> None:
        """Remember the pace before workers are admitted, unless earlier ones have not been reviewed yet."""
        is_on_trial = self._is_new or self._pace_before is not None
        if not is_on_trial or self._loop.state.step - self._loop.state.start_step > spares.FIRST_REVIEW:
            self._pace_before = self._pace()
            self._passes_before_s = self._passes_s()
            self._was_joined_at_start = self._loop.state.step == 0
            self._is_new = False

    def end_trial(self) -> None:
        """Stop comparing with the pace before the latest join, because it was accepted or a member is gone."""
        self._pace_before = None
        self._was_joined_at_start = False
        self._is_new = False

    def describe_for_joiners(self) -> dict[str, Any]:
        """Return the entries of a donor's "hello" that `check_work` and `check_gain` read."""
        limit = self._loop.worker_limit
        if limit is not None:
            self._limit_reasons.add(limit[1])
        has_joiner = self._judges_speed and self._membership.list_outsiders()[1] > 0
        is_timed = len(self._loop.timed_steps) >= MIN_DESCRIBED_STEPS
        return {"worker_limit": limit, "speed": list(self._run_speed()) if has_joiner and is_timed else None}

    def check_count(self) -> None:
        """Become a spare if the run has no sample left for this joining worker. Without spares, it idles as a member.

        Raises:
            ConfigError: If it can do neither.
        """
        if self.spare is not None or self._max_workers is None or self._was_recalled:
            return
        workers = self._count_with_joiner()
        if self._is_enabled:
            self.spare = spares.check_count(workers, self._max_workers)
        else:
            check_sample_count(workers - len(ranks_that_may_idle(self._loop.state.model, workers)), self._max_workers)

    def check_work(self, hello: Mapping[str, Any]) -> None:
        """Become a spare if the script's own code leaves no work for this joining worker."""
        if self._judges_speed and hello.get("worker_limit"):
            workers, reason = hello["worker_limit"]
            if self._count_with_joiner() > workers:
                self.spare = Spare(reason, workers)

    def needs_steps(self, hello: Mapping[str, Any], link: Link) -> bool:
        """Return whether this joining worker must wait until the members have timed their first steps."""
        if hello["step"] > 0 or not self._must_forecast(hello, link):
            return False
        step_s = estimate_compute_s(self._loop.state.model, self._loop.session.device)
        return not admission.may_join_untimed(self._describe_job(), link, step_s)

    def prefers_late_join(self) -> bool:
        """Return whether this member should take its first step although another host is loading."""
        state = self._loop.state
        agent = active_agent()
        if agent is None or not state.config.sync.setting.is_auto or not self._judges_speed:
            return False
        try:
            ping_s = agent.state().nearest_ping_ms / 1000
        except OSError:
            return False
        step_s = estimate_compute_s(state.model, self._loop.session.device)
        return admission.prefers_late_join(self._describe_job(), ping_s, trainable_elements(state.model), step_s)

    def _must_forecast(self, hello: Mapping[str, Any], link: Link) -> bool:
        is_cheap = hello["state_bytes"] <= admission.MAX_TRIAL_S * link.bytes_per_s
        is_auto = self._loop.state.config.sync.setting.is_auto
        return is_auto and self._judges_speed and not (is_cheap or self._was_recalled)

    def check_gain(self, incoming: Download, hello: dict[str, Any]) -> dict[str, Any]:
        """Become a spare if the run would not gain from this joining worker. Return the donor's latest "hello".

        This may wait until the members have timed their steps.
        """
        state = self._loop.state
        self.stream_start = None
        link = incoming.probed_link()
        if not self._must_forecast(hello, link):
            return hello
        job = self._describe_job()
        needs_steps = self.needs_steps(hello, link)
        while hello.get("speed") is None:
            if self._loop.stop.poll() or (hello["is_waiting"] and (hello["step"] > 0 or not needs_steps)):
                return hello
            time.sleep(POLL_S)
            hello = incoming.hello(needs_steps=needs_steps)
        speed = admission.RunSpeed(*hello["speed"])
        section = state.config.sync
        # On a LAN, direct links may only be established after the admission.
        is_near = 2 * link.latency_s < admission.INTERNET_PING_S
        is_direct = is_near or not find_routes(self._membership.running_members(), self._membership.member)[1]
        has_own_levels = section.replay or section.max_ratio or section.min_density
        if hello["has_plain_moments"] and not has_own_levels:
            self.stream_start = admission.plan_streaming(job, speed, incoming.two_way_link(), is_direct=is_direct)
        if self.stream_start is None:
            pause_s = hello["rounded_bytes"] / link.bytes_per_s + admission.REGROUP_TRIPS * link.latency_s
        else:
            level = Level.from_local_steps(parse_every(self.stream_start.level))
            trained_s = hello["step"] * speed.passes_s
            job_s = trained_s + (speed.remaining_s or 0.0)
            pause_s = job_overhead_s(trainable_elements(state.model), level, link, job_s, trained_s)
        sharing_hosts = incoming.sharing_hosts
        self.spare = admission.judge_joiner(job, speed, link, pause_s, is_direct=is_direct, sharing_hosts=sharing_hosts)
        self.check_work(hello)
        return hello

    def wait(self) -> None:
        """If this worker is a spare, wait until the first member recalls it.

        Raises:
            ClusterError: If the run has ended, or this worker is asked to stop.
        """
        loop = self._loop
        membership = self._membership
        self._is_new = True
        if self.spare is None:
            return
        reason = f"This host is a spare, because {printable(self.spare.reason)}. {SEQUEL}"
        if not self.spare.is_announced:
            membership.notify(reason, ())
        membership.stand_by(self.spare)
        self._report_to_launcher(wants_snapshot=True)
        loop.is_spare = True
        run = loop.session.joins or loop.session.run
        note_worker_wait(run, reason, is_spare=True)
        while not membership.is_recalled():
            if loop.stop.poll() or run.stop.exists():
                if loop.stop.leaves and membership.elastic is not None:
                    membership.elastic.report(LEFT, "This spare has left the run.")
                raise ClusterError("This spare was asked to stop.", next_step="To wait again, repeat this command.")
            membership.running_members()
            time.sleep(POLL_S)
        self.spare = None
        loop.is_spare = False
        self._was_recalled = True
        self._report_to_launcher(wants_snapshot=False)
        membership.stand_by(None)
        membership.notify("This spare is needed now, and joins the run.", ())

    def step_aside(self, spare: Spare) -> None:
        """Leave the roster, after the members have chosen this worker as a spare."""
        self.spare = replace(spare, is_announced=True)
        self._pace_before = None
        self._was_joined_at_start = False
        self._membership.start_over()
        self._membership.stand_by(self.spare)

    def _count_with_joiner(self) -> int:
        """Return the number of workers after this one has joined, and those of its host that come before it."""
        members = self._membership.running_members()
        here = sum(each.host_id == self._membership.member.host_id for each in members)
        return len(members) + 1 + max(0, self._loop.session.place.local_rank - here)

    def _compare_hosts(self) -> SpareChoice | None:
        """Return the first member's choice of spares. Without one, say if a single host would be faster."""
        loop = self._loop
        if loop.runtime.lag > 1 and loop.runtime.speed is not None and loop.runtime.speed.are_all_hosts_useful:
            return None  # The gathers would wait for the other hosts, and behind the fragments in flight.
        gather = partial(loop.runtime.collectives.gather, doing="comparing the hosts")
        reports = gather(self._report())
        choice = None
        if loop.session.rank == 0 and (now := self._pace()) is not None:
            before = spares.estimate_pace_before(reports, now) if self._was_joined_at_start else self._pace_before
            choice = spares.choose_spares(reports, self._load(), now, before)
        choice = gather(choice)[0]
        if choice is None and not (self._has_named_faster_host or self._is_settling()):
            self._name_faster_host(reports)
        return choice

    def _name_faster_host(self, reports: Sequence[WorkerReport]) -> None:
        if faster := spares.find_faster_host(reports):
            rank, speedup = faster
            host = printable(self._membership.roster.members[rank].host)
            text = f"Warning: {host} alone would be faster. The run has {speedup:.2f} times its speed."
            self._loop.events.notify("balance", f"{text} To use only that host, stop the run and resume it there.")
            self._has_named_faster_host = True

    def _note_level(self) -> None:
        """Remember the latest step in which "auto" has changed its level, or had yet to check it."""
        policy = self._loop.runtime.sync.policy
        if isinstance(policy, AutoPolicy) and (policy.is_starting or policy.level != self._level):
            self._level = policy.level
            self._level_step = self._loop.state.step

    def _is_settling(self) -> bool:
        """Return whether the timed steps may be slower than later ones, because "auto" or balancing still adapts."""
        state = self._loop.state
        steps = state.step - state.start_step
        if steps <= spares.FIRST_REVIEW and isinstance(self._loop.runtime.sync.policy, AutoPolicy):
            return True
        changed_step = max(self._level_step, self._loop.rebalanced_step)
        return steps < spares.LAST_TRIAL_REVIEW and changed_step > state.step - len(self._timed_steps())

    def _report_to_launcher(self, *, wants_snapshot: bool) -> None:
        if (elastic := self._membership.elastic) is not None:
            elastic.report(STATUS, asdict(HostStatus(elastic.host_id, State.JOINING, wants_snapshot=wants_snapshot)))

    def _announce_and_recall(self) -> None:
        """Announce the workers that became spares before admission. On the first member, also recall spares."""
        waiting, joining = self._membership.list_outsiders()
        if not joining:  # Otherwise, other workers of the spares' hosts may yet be admitted.
            for member, spare in waiting.items():
                if not spare.is_announced and (member.host_id, spare.reason) not in self._announced:
                    self._announce([member], spare)
                    self._loop.state.save_request = True  # The spare's launcher copies that snapshot.
        if self._loop.session.rank == 0:
            workers = self._loop.session.world_size + joining
            members = list(waiting)
            recalled = spares.choose_recalls(list(waiting.values()), workers, self._pace() if waiting else None)
            if self._loop.worker_limit is None:
                recalled += [index for index, each in enumerate(waiting.values()) if each.reason in self._limit_reasons]
            self._membership.recall([members[index] for index in recalled])

    def _announce(self, members: Sequence[Member], spare: Spare) -> None:
        roster = self._membership.roster
        reason = printable(spare.reason)
        self._announced |= {(each.host_id, spare.reason) for each in members}
        staying = {each.host_id for each in roster.members if each not in members}
        is_part = any(each.host_id in staying for each in members)
        subject = describe_members(members, roster)
        if is_part:
            subject = f"Part of {subject}"
        if len({each.host_id for each in members}) > 1 and not is_part:
            subject = f"Each of {subject}"
        text = f"{subject} is a spare, because {reason}. {SEQUEL}"
        detail = {"hosts": host_names(members), "reason": reason, "is_partial": is_part}
        detail["has_left"] = self._membership.member in members and not is_part
        self._loop.events.event(self._loop.state.step, "spare", text, detail=detail)

    def _timed_steps(self) -> list[TimedStep]:
        """Return the later half of the steps since the last change. In the earlier half, the run still adapts."""
        steps = list(self._loop.timed_steps)
        return steps[max(len(steps) // 2, len(steps) - spares.MAX_TIMED_STEPS) :]

    def _passes_s(self) -> float:
        """Return this worker's mean seconds per step in forward and backward, or 0 before its first step."""
        return statistics.fmean([each.passes_s for each in self._timed_steps()] or [0.0])

    def _describe_job(self, levels: Sequence[Level] | None = None) -> Job:
        """Describe this run for `decide`. The default `levels` are all that its settings allow."""
        state = self._loop.state
        session = self._loop.session
        must_wait = needs_fp32_retries(state.config, session, has_loss_scale=state.scaler is not None)
        settings = auto_settings(state.config, session, state.driver, ranks=session.world_size, must_wait=must_wait)
        embeddings = state.config.sync.embeddings is not False
        levels = levels or all_levels(settings.max_every if settings.may_take_local_steps else 1, embeddings=embeddings)
        return replace(
            describe_job(state.model, levels, embeddings=embeddings),
            can_hide=settings.may_hide,
            finetuning=settings.finetuning,
            pretraining=None if settings.finetuning else settings.pretraining,
            prefers_local_steps=settings.max_every is not None,
        )

    def _load(self) -> Load:
        runtime = self._loop.runtime
        policy = runtime.sync.policy
        job = self._describe_job(policy.allowed_levels()) if isinstance(policy, AutoPolicy) else None
        return Load(self._max_workers is not None, runtime.traffic(), job, self._extra_steps(), self._is_settling())

    def _extra_steps(self) -> float:
        policy = self._loop.runtime.sync.policy
        return policy.extra_steps if isinstance(policy, AutoPolicy) else 0.0

    def _useful_samples(self) -> float:
        """Return the samples per step, less those that only make up for lossy compression."""
        config = self._loop.state.config
        ranks = self._loop.session.world_size
        samples = config.samples_per_step(ranks) if isinstance(config, Recipe) else self._max_workers or ranks
        return samples / (1.0 + self._extra_steps())

    def _pace(self) -> Pace | None:
        return Pace.measure([each.seconds for each in self._timed_steps()], self._useful_samples())

    def _run_speed(self) -> admission.RunSpeed:
        state = self._loop.state
        members = self._membership.roster.members
        steps = self._timed_steps()
        step_s = statistics.median(each.seconds for each in steps)
        policy = self._loop.runtime.sync.policy
        link = policy and policy.measured_link
        traffic = self._loop.runtime.traffic() if link else None
        return admission.RunSpeed(
            hosts=len({each.host_id for each in members}),
            workers=len(members),
            passes_s=statistics.median(each.seconds if each.is_idle else each.passes_s for each in steps) or step_s,
            update_s=max(0.0, statistics.median(each.busy_s - each.passes_s for each in steps)),
            sample_s=step_s / self._useful_samples(),
            remaining_s=state.config.run.steps and step_s * (state.config.run.steps - state.step),
            is_fixed=self._max_workers is not None,
            link=link and astuple(link),
            traffic=traffic and traffic.to_table(),
        )

    def _report(self) -> WorkerReport:
        own = self._membership.member
        steps = self._timed_steps()
        hub_ip, _ = find_routes((), own)
        return WorkerReport(
            own.host_id,
            must_stay=hub_ip == own.ip,
            is_new=self._is_new,
            idle_share=statistics.fmean(each.is_idle for each in steps),
            busy_s=statistics.fmean(each.busy_s for each in steps),
            tokens=statistics.fmean(each.tokens for each in steps),
            step_s=statistics.fmean(each.seconds for each in steps),
            slowdown_s=0.0 if self._pace_before is None else self._passes_s() - self._passes_before_s,
            passes_s=self._passes_s(),
        )
