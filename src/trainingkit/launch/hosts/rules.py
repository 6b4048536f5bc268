"""Resolve the options of a run on several hosts into its rules, which the first host sends to all others.

    Options                         Hosts at the start  Quorum
    --invite                        1                   any host
    --hosts MIN:MAX                 MIN to MAX          a majority
    --hosts N --invite              N                   a majority
    --hosts N --trusted-network     N                   all
    launch --hosts N                N                   all

A recipe can ask for a larger quorum, for example with `membership.on_failure = "restart"`, or if its hosts share a
single replica.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from trainingkit.config.compatibility import continues_in_process, has_independent_workers
from trainingkit.config.recipe import Recipe
from trainingkit.core.logging import print_line
from trainingkit.launch.hosts.host_record import OPEN_RUN_HOSTS, HostOptions


class Quorum(enum.StrEnum):
    """Which hosts must remain for the workers to continue without a restart."""

    ANY = enum.auto()
    MAJORITY = enum.auto()
    ALL = enum.auto()


@dataclass(frozen=True)
class RunRules:
    """How the hosts of a run start, and what happens when one is lost.

    Args:
        max_hosts: N, or MAX of a range.
        min_hosts: MIN of a range, or 0 if the run starts only with `max_hosts`.
    """

    quorum: Quorum = Quorum.ALL
    max_hosts: int = 1
    min_hosts: int = 0

    @property
    def survivors_continue(self) -> bool:
        """Whether the other workers keep their state when one is lost. Otherwise all of them restart together."""
        return self.quorum != Quorum.ALL

    @property
    def is_open(self) -> bool:
        """Whether the hosts may train apart."""
        return self.quorum == Quorum.ANY

    @property
    def is_range(self) -> bool:
        """Whether the run has a MIN, even if that equals its MAX."""
        return self.min_hosts > 0

    @property
    def optional_hosts(self) -> int:
        """The number of hosts without which the run may start or restart."""
        return self.max_hosts - self.min_hosts if self.is_range else 0

    @property
    def hosts_may_leave(self) -> bool:
        """Whether the run may continue or restart without one of its hosts."""
        return self.survivors_continue or self.is_range

    def for_ranks(self, recipe: Recipe, host_of_rank: Sequence[int]) -> RunRules:
        """Return the rules of the hosts that have met, whose layout may make each of them indispensable."""
        can_continue = self.hosts_may_leave and continues_in_process(recipe, host_of_rank)
        return replace(self, quorum=Quorum.MAJORITY if can_continue else Quorum.ALL)


OPEN_RULES = RunRules(Quorum.ANY, OPEN_RUN_HOSTS, min_hosts=1)


def resolve_rules(options: HostOptions, recipe: Recipe) -> RunRules:
    """Return the rules of a recipe's run. If `--invite` alone cannot make it an open run, tell the user why."""
    hosts = options.count
    if options.is_open:
        if not has_independent_workers(recipe):
            hosts = _count_required_hosts(recipe)
        elif recipe.data_section().per_host:
            print_line(
                "Note: With data.per_host, hosts must not train apart, so the majority rule applies: only a majority "
                "that reaches the inviting host or the relay continues."
            )
            return replace(OPEN_RULES, quorum=Quorum.MAJORITY)
        else:
            return OPEN_RULES
    # Machines on the internet come and go, so invited hosts need no range. But the planner may choose one replica that
    # spans all of them, and they must then wait for a lost one.
    may_shrink = options.min_hosts > 0 or (options.invite is not None and not recipe.parallel.auto)
    quorum = Quorum.MAJORITY if may_shrink and continues_in_process(recipe) else Quorum.ALL
    return RunRules(quorum, hosts, options.min_hosts)


def resolve_job_rules(options: HostOptions) -> RunRules:
    """Return the rules of `launch --hosts`. With a range, the script's kit handles the hosts that come and go."""
    return RunRules(Quorum.MAJORITY if options.min_hosts else Quorum.ALL, options.count, options.min_hosts)


def _count_required_hosts(recipe: Recipe) -> int:
    """Return how many hosts like this one a recipe needs whose workers cannot train apart, and tell the user."""
    parallel = recipe.parallel
    replica_size = parallel.replica_ranks
    count = max(2, math.ceil((parallel.replicate or 1) * replica_size / recipe.workers))
    layout = "parallel.replicate" if parallel.replicate and replica_size == 1 else "model parallelism"
    cause = layout if recipe.membership.on_failure == "continue" else "membership.on_failure = 'restart'"
    print_line(
        f"Note: With {cause}, hosts cannot train apart. This run waits for {count} hosts, and "
        f"follows the rules of --hosts {count}. For another number, pass --hosts N."
    )
    return count
