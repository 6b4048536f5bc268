"""Give a host's samples to the others while its messages miss the deadline (`cluster.deadline`).

The root names the late hosts in the control all-reduce, so all ranks act after the same step. A late host then takes
its steps without samples, which lets it catch up, and sends no values. It gets samples again once it has been on time
for a while. If it is late again at once, as on a link that has stayed slow, it idles for longer.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from trainingkit.cluster.deadline import RECENT_STEPS, Deadline
from trainingkit.cluster.membership.membership import Membership, describe_members
from trainingkit.config.sections import is_adaptive_split
from trainingkit.core.exchange_plan import MIN_HOSTS_FOR_OWNERS, plan_exchange
from trainingkit.core.topology import Topology
from trainingkit.sync.transport import prefers_host_replicas
from trainingkit.trainer.balance.batch_split import MAX_GROUP_RANKS
from trainingkit.trainer.loop.topology import may_choose_owners
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.train_state import TrainState

IDLE_STEPS = (8, 64, 512)
"""The steps on time after which a host gets samples again: at first, and after each relapse."""
RELAPSE_STEPS = 24
"""A host has relapsed if it is late within this many steps of its return."""
MAX_LATE_STEPS = 64
"""A host that is late in this many steps without samples cannot even receive the replies in time."""
UNUSUAL_STEPS = 64
"""The timings of this many steps after a return may still include those of the absence."""


def make_deadline(state: TrainState, session: Session, topology: Topology | None) -> Deadline | None:
    """Return a deadline if this run's sync rounds may go ahead without a host. The answer is equal on all ranks."""
    if topology is None or topology.hub is None or not _may_skip_hosts(state, session):
        return None
    if topology.slowest_upload is None or len(topology.training_hosts) < MIN_HOSTS_FOR_OWNERS:
        return None
    # No round can go ahead without an owner, so there must be no other one than the hub.
    owners = plan_exchange(topology, by_host=True, choose_owners=may_choose_owners(state)).owners
    if owners != topology.hosts[topology.hub].ranks[:1]:
        return None
    if state.driver.deals_samples and owners != (0,):  # A Trainer's workers follow the messages of rank 0.
        return None
    return Deadline([host.ranks for host in topology.hosts], topology.hub)


def _may_skip_hosts(state: TrainState, session: Session) -> bool:
    """Return whether the run's result may depend on timing, and other hosts can take over a host's samples."""
    config = state.config
    sync = config.sync
    if config.run.deterministic or sync.replay or not (sync.setting.is_auto and sync.setting.chooses_mode):
        return False
    if not session.is_elastic or session.data_per_host or session.world_size > MAX_GROUP_RANKS:
        return False
    is_dealt = state.driver.deals_samples or state.balance.by_length
    return is_dealt and is_adaptive_split(config.balance) and prefers_host_replicas(sync.setting, sync.islands)


@dataclass
class _Absence:
    """A host's latest time without samples.

    Attributes:
        relapses: How many absences in a row have preceded it.
        steps_on_time, late_steps: The steps since it was last late, and the number of its late steps.
        ended_at: The step after which it got samples again, or None while it idles.
    """

    relapses: int = 0
    steps_on_time: int = 0
    late_steps: int = 0
    ended_at: int | None = None

    @property
    def idle_steps(self) -> int:
        return IDLE_STEPS[min(self.relapses, len(IDLE_STEPS) - 1)]

    @property
    def is_persistent(self) -> bool:
        return self.late_steps >= MAX_LATE_STEPS or self.relapses >= len(IDLE_STEPS)


class LateHosts:
    """Decides which hosts idle. All ranks pass the same values, and reach the same decisions.

    Args:
        notify: Receives notices for the user.
    """

    def __init__(self, deadline: Deadline, membership: Membership, notify: Callable[[str], None]) -> None:
        self._deadline = deadline
        self._membership = membership
        self._roster = membership.roster
        self._own_host = deadline.host_of(self._roster.members.index(membership.member))
        self._notify = notify
        self._absences: dict[int, _Absence] = {}
        self._step_times: deque[float] = deque(maxlen=RECENT_STEPS)

    @property
    def root(self) -> int:
        """The rank that is never late."""
        return self._deadline.hosts[self._deadline.root_host][0]

    @property
    def idle_ranks(self) -> frozenset[int]:
        """The ranks that get no samples in the next step."""
        return frozenset(rank for host in self._idle_hosts() for rank in self._deadline.hosts[host])

    def has_recent_absence(self, step: int) -> bool:
        """Return whether the timings up to this step say little about the hosts' usual speeds."""
        ends = [absence.ended_at for absence in self._absences.values()]
        return any(ended_at is None or step - ended_at < UNUSUAL_STEPS for ended_at in ends)

    def find_persistently_late_ranks(self) -> list[int]:
        """Return the ranks of the hosts that cannot keep up even without samples, or are late after every absence."""
        hosts = [host for host in self._idle_hosts() if self._absences[host].is_persistent]
        return [rank for host in hosts for rank in self._deadline.hosts[host]]

    def after_step(self, step: int, seconds: float, late: Sequence[float], lag: int) -> None:
        """Act on the summed `Control.late`. A `lag` of 1 means that the next step needs all hosts."""
        self._deadline.step_done(seconds, lag)
        self._step_times.append(seconds)
        for host in range(len(self._deadline.hosts)):
            if lag == 1:
                self._expect(host, step)  # It may have missed a round that has not been reported yet.
            elif host < len(late) and late[host] and not self._has_returned_since(host, step - lag):
                self._count_late_step(host, step)
            elif host in self._idle_hosts():
                absence = self._absences[host]
                absence.steps_on_time += 1
                if absence.steps_on_time >= absence.idle_steps:
                    self._expect(host, step)
        idle_members = [self._roster.members[rank] for rank in self.idle_ranks]
        self._membership.expect_step(idle_members, within_s=max(self._step_times))

    def _idle_hosts(self) -> list[int]:
        return [host for host, absence in self._absences.items() if absence.ended_at is None]

    def _has_returned_since(self, host: int, step: int) -> bool:
        absence = self._absences.get(host)
        return absence is not None and absence.ended_at is not None and absence.ended_at >= step

    def _count_late_step(self, host: int, step: int) -> None:
        absence = self._absences.get(host)
        if absence is None or absence.ended_at is not None:
            absence = self._begin_absence(host, step, absence)
        absence.steps_on_time = 0
        absence.late_steps += 1

    def _begin_absence(self, host: int, step: int, earlier: _Absence | None) -> _Absence:
        absence = _Absence()
        if earlier is not None and earlier.ended_at is not None and step - earlier.ended_at <= RELAPSE_STEPS:
            absence.relapses = earlier.relapses + 1
        self._absences[host] = absence
        name = self._describe(host)
        if absence.relapses:
            self._notify(
                f"The messages of {name} are late again, so its link has probably become slow. The others take its "
                f"samples for the next {absence.idle_steps} steps."
            )
        else:
            self._notify(f"The messages of {name} are late. The others take its samples until it has caught up.")
        return absence

    def _expect(self, host: int, step: int) -> None:
        """Wait for a host's values from the next step on, and end its absence if it has one."""
        self._deadline.expect(host)
        if host == self._own_host:
            self._deadline.withholds = False
        if host in self._idle_hosts():
            self._absences[host].ended_at = step
            self._notify(f"{self._describe(host)} gets samples again.")

    def _describe(self, host: int) -> str:
        return describe_members([self._roster.members[rank] for rank in self._deadline.hosts[host]], self._roster)
