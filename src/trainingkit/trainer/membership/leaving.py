"""Let hosts leave an elastic run between two steps, while the others continue.

    StopRequest.leaves   a signal or `Loop.drop_host` has asked this worker to leave
    Control.leave        all ranks learn of that with the step's all-reduce
    hand_over            before the next batch, they merge the work in flight and copy the records
    leave                the leaving workers save alone, while the others already rebuild their process groups

The leaving workers' error-feedback residuals are dropped, because sending them would take as long as sending the model.
All hosts save and stop instead if none would remain, or if the others reach each other only through a leaving hub
and need a majority.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Container, Sequence
from dataclasses import dataclass
from functools import partial

from trainingkit.cluster.channel import printable
from trainingkit.cluster.membership.membership import LEFT, Membership, describe_members, host_names
from trainingkit.cluster.membership.roster import Member, Policy
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.core import exitcodes
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import Detail
from trainingkit.core.outcome import Outcome
from trainingkit.recovery.mirror import mirror_records
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.loop.loop import OTHER_RANK, Loop
from trainingkit.trainer.session.session import Session

AGENT_S = 1.0
OTHER_BRANCH = "a branch with more steps"
"""The reason for which a host of an open run leaves on `YIELD_SIGNAL`."""


@dataclass(frozen=True)
class Departure:
    """The workers that leave after the current step.

    Args:
        reason: What has asked the first of them to leave, such as "SIGTERM".
    """

    members: Sequence[Member]
    reason: str


def hand_over(loop: Loop, membership: Membership) -> Departure | None:
    """Agree on which workers leave, and hand over their work. Return None if the run stops. All members call this.

    Raises:
        PeerLost: If a member is lost. The request to leave then still holds, and is served after the next step.
    """
    state = loop.state
    runtime = loop.runtime
    session = loop.session
    roster = membership.roster
    elastic = membership.elastic
    assert elastic is not None
    loop.is_leave_due = False
    runtime.saving.save_due()
    runtime.engine.wait_for_control()
    own_request = loop.stop.requested if loop.stop.leaves else None
    own_routes = find_routes(roster.members, membership.member)
    answers = runtime.collectives.gather((own_request, *own_routes), doing="letting a host leave")
    requests, hub_ips, relayed = zip(*answers, strict=True)
    reasons = {member: reason for member, reason in zip(roster.members, requests, strict=True) if reason}
    hosts = {member.host_id for member in reasons} if elastic.host_id else ()  # a launcher's workers leave together
    leaving = membership.whole_replicas_of(each for each in roster.members if each in reasons or each.host_id in hosts)
    staying = {rank: member for rank, member in enumerate(roster.members) if member not in leaving}
    names = describe_members(leaving, roster)
    hub_leaves = any(member.ip == hub_ips[0] for member in leaving)
    needs_hub = hub_leaves and any(other in staying for rank in staying for other in relayed[rank])
    needs_hub = needs_hub and membership.policy == Policy.MAJORITY
    if needs_hub:
        text = (
            f"The other hosts reach each other only through {names}, which is leaving, so all hosts save and stop. "
            "With `trainingkit relay` as the hub, any host can leave."
        )
        loop.events.notify("handover", text)
    if needs_hub or not staying or not reasons:  # without reasons, a request to stop has replaced the leave
        state.stopped = loop.stop.requested or OTHER_RANK
        return None
    reason = next(iter(reasons.values()))
    shortage = elastic.shortage(list(staying.values()))
    sequel = "The run continues on the remaining hosts."
    if shortage:
        sequel = f"Only {shortage} remain, so they save and wait for a host to join."
    if hub_leaves and reason != OTHER_BRANCH:
        sequel += " No host can join until the inviting one resumes the run."
    if session.data_per_host:
        sequel += " With data.per_host, the leaving host's data is no longer trained on."
    text = f"{names} leaves after step {state.step} because of {reason}. {sequel}"
    brief = printable(f"{' and '.join(host_names(leaving))} leaves after step {state.step}. {sequel}")
    loop.events.notify("handover", Detail(text, brief=brief) if hosts else text)  # Otherwise only some ranks leave.
    failpoint("leave.agreed")
    merge_work(loop, [roster.members.index(member) for member in leaving])
    return Departure(leaving, reason)


def merge_work(loop: Loop, leaving: Container[int]) -> None:
    """Merge the work in flight, and copy what only the `leaving` ranks have. All members call this."""
    runtime = loop.runtime
    session = loop.session
    runtime.saving.save_due()
    runtime.engine.wait_for_control()
    runtime.weights.share_writes()
    with detect_lost_peers():
        runtime.sync.settle()
    runtime.checkpointer.wait()
    save = partial(runtime.saving.save, loop.state.step, wait=True)
    runtime.checkpointer.share_best(loop.state.step, is_last=True, leaving=leaving, before_copy=save)
    if runtime.checkpointer.uploads.ends_without(leaving):  # The hosts that stay have no access to the bucket.
        save()
        loop.upload_last(must_succeed=False)
    mirror_records(session.run, session.disks, session.snapshot_group, barrier=False)
    runtime.collectives.barrier()


def is_last_on_disk(session: Session, members: Sequence[Member], leaving: Sequence[Member]) -> bool:
    """Return whether this worker must save when it leaves. A disk that a remaining worker uses gets its snapshots."""
    return session.disks.is_leader and all(members[rank] in leaving for rank in session.disks.local_ranks)


def leave(loop: Loop, membership: Membership, departure: Departure, close: Callable[[bool], object]) -> None:
    """End this worker's membership after `hand_over`, without any collective.

    Args:
        close: Closes the runtime and, if its argument is true, writes a snapshot of this worker alone.
    """
    state = loop.state
    session = loop.session
    members = membership.roster.members
    assert membership.elastic is not None
    state.stopped = loop.stop.requested or departure.reason
    membership.close()  # first, because the others regroup as soon as this worker's port is closed
    membership.elastic.report(LEFT, f"This host left the run after step {state.step}.")
    saves = is_last_on_disk(session, members, departure.members)
    close(saves)
    if saves:
        session.run.record_copied_step(state.step)  # The remaining hosts continue from it.
        with contextlib.suppress(OSError):
            for rank in range(session.world_size):
                Outcome(rank, "preempted", exitcodes.PREEMPTED, state.step).write(session.run)
    loop.events.flush()


def find_routes(members: Sequence[Member], own: Member) -> tuple[str, list[int]]:
    """Return the hub's address, and the ranks that this worker reaches only through it. Both are empty without one."""
    with contextlib.suppress(OSError):
        if (agent := active_agent()) is not None:
            state = agent.state(timeout_s=AGENT_S)
            return state.hub_ip, [rank for rank, each in enumerate(members) if each.ip not in (own.ip, *state.direct)]
    return "", []
