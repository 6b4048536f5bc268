"""Carry out the decisions of `spares.py` on one worker of an open run, as a member or as a spare."""

from __future__ import annotations

import statistics
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from trainingkit.cluster.channel import printable
from trainingkit.cluster.membership.membership import LEFT, POLL_S, STATUS, Membership, describe_members, host_names
from trainingkit.cluster.membership.roster import Member, Spare
from trainingkit.cluster.membership.states import HostStatus, State
from trainingkit.config.recipe import Recipe
from trainingkit.config.sections import NO_BALANCE, is_adaptive_split
from trainingkit.core.errors import ClusterError
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.parameters import trainable_elements
from trainingkit.trainer.balance.build import ranks_that_may_idle
from trainingkit.trainer.balance.dealer import check_sample_count
from trainingkit.trainer.loop.loop import Loop, TimedStep
from trainingkit.trainer.membership import spares
from trainingkit.trainer.membership.leaving import find_routes
from trainingkit.trainer.membership.spares import Load, Pace, SpareChoice, WorkerReport

INT4_BYTES = 0.54
"""The bytes per value of int4 with its scales. A joiner's link must not force "auto" to compress further."""
SEQUEL = "It waits, takes over if it is needed after another worker is lost, and gets the result at the end."


class Standby:
    """Reviews the members, recalls spares, and waits while this worker is one.

    Only an open run has spares, and none with `balance = "off"`. With `data.per_host`, every host's data is needed.

    Attributes:
        spare: Why this worker must wait before it joins, or None.
    """

    def __init__(self, loop: Loop, membership: Membership) -> None:
        config = loop.state.config
        self.spare: Spare | None = None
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
        self._announced: set[tuple[str, str]] = set()

    def review(self) -> SpareChoice | None:
        """Announce and recall spares, and return the members that become spares now. All members call this."""
        if not self._is_enabled:
            return None
        loop = self._loop
        members = self._membership.roster.members
        self._was_recalled = False
        self._announce_and_recall()
        choice = spares.find_surplus(len(members), self._max_workers)
        steps = loop.state.step - loop.state.start_step
        if choice is None and self._judges_speed and spares.is_review_due(steps) and len(host_names(members)) > 1:
            rows = loop.runtime.collectives.gather(self._report(), doing="comparing the hosts")
            _, now, before, estimates_before = rows[0]  # All members use rank 0's paces, so that they choose alike.
            reports = [report for report, *_ in rows]
            if now is not None:
                before = spares.estimate_pace_before(reports, now) if estimates_before else before
                choice = spares.choose_spares(reports, self._load(), now, before)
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

    def describe_need(self) -> list[Any] | None:
        """Return the bytes per second that "auto" needs of a joiner's link, and the run's pace.

        The result is None if no worker is joining. It is also None on a single host, which has no compression level.
        """
        if not self._judges_speed:
            return None
        _, joining = self._membership.list_outsiders()
        if not joining:
            return None
        pace = self._pace()
        traffic = self._loop.runtime.traffic()
        if pace is None or traffic is None or len(host_names(self._membership.roster.members)) < 2:
            return None
        step_bytes = min(self._int4_bytes(), traffic.message_bytes / traffic.every)
        return [step_bytes / statistics.fmean(each.seconds for each in self._timed_steps()), list(pace)]

    def check_count(self) -> None:
        """Become a spare if the run has no sample left for this joining worker. Without spares, it idles as a member.

        Raises:
            ConfigError: If it can do neither.
        """
        if self.spare is not None or self._max_workers is None or self._was_recalled:
            return
        own = self._membership.member
        members = self._membership.running_members()
        here = sum(each.host_id == own.host_id for each in members)
        workers = len(members) + 1 + max(0, self._loop.session.place.local_rank - here)
        if self._is_enabled:
            self.spare = spares.check_count(workers, self._max_workers)
        else:
            check_sample_count(workers - len(ranks_that_may_idle(self._loop.state.model, workers)), self._max_workers)

    def check_link(self, bytes_per_s: float, need: Sequence[Any] | None) -> None:
        """Become a spare if this joining worker's link is too slow for `need`, a member's `describe_need`."""
        if need is not None and not self._was_recalled:
            workers = len(self._membership.running_members())
            needed_per_s, pace = need
            self.spare = spares.check_link(bytes_per_s, needed_per_s, Pace(*pace), workers)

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
        if not self.spare.is_announced:
            membership.notify(f"This host is a spare, because {self.spare.reason}. {SEQUEL}", ())
        membership.stand_by(self.spare)
        self._report_to_launcher(wants_snapshot=True)
        loop.is_spare = True
        run = loop.session.joins or loop.session.run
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

    def _int4_bytes(self) -> int:
        return round(INT4_BYTES * trainable_elements(self._loop.state.model))

    def _load(self) -> Load:
        """Describe a step. Under "auto", links are judged in int4, so that it cannot hide a slow one."""
        traffic = self._loop.runtime.traffic()
        int4_bytes = self._int4_bytes()
        policy = self._loop.runtime.sync.policy
        if traffic is not None and isinstance(policy, AutoPolicy):
            traffic = replace(traffic, message_bytes=int4_bytes, every=policy.level.accumulate, overlaps=True)
        return Load(self._max_workers is not None, traffic)

    def _pace(self) -> Pace | None:
        config = self._loop.state.config
        ranks = self._loop.session.world_size
        policy = self._loop.runtime.sync.policy
        samples = config.samples_per_step(ranks) if isinstance(config, Recipe) else self._max_workers or ranks
        extra_steps = policy.extra_steps if isinstance(policy, AutoPolicy) else 0.0
        return Pace.measure([each.seconds for each in self._timed_steps()], samples / (1.0 + extra_steps))

    def _report(self) -> tuple[WorkerReport, Pace | None, Pace | None, bool]:
        """Return this worker's report, the paces now and before the join, and whether the latter must be estimated."""
        own = self._membership.member
        steps = self._timed_steps()
        policy = self._loop.runtime.sync.policy
        hub_ip, _ = find_routes((), own)
        report = WorkerReport(
            own.host_id,
            must_stay=hub_ip == own.ip,
            is_new=self._is_new,
            idle_share=statistics.fmean(each.is_idle for each in steps),
            busy_s=statistics.fmean(each.busy_s for each in steps),
            tokens=statistics.fmean(each.tokens for each in steps),
            step_s=statistics.fmean(each.seconds for each in steps),
            slowdown_s=0.0 if self._pace_before is None else self._passes_s() - self._passes_before_s,
        )
        if isinstance(policy, AutoPolicy) and policy.is_starting:
            return report, self._pace(), None, False
        return report, self._pace(), self._pace_before, self._was_joined_at_start
