"""One launcher's part in a run whose workers continue without each other (`MIN:MAX`).

The workers agree on the members themselves. The launcher only starts them, replaces dead ones within `run.restarts`,
and tells joining hosts where they are.
"""

from __future__ import annotations

import signal
import tempfile
import time
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.membership.roster import Member
from trainingkit.cluster.network import Address
from trainingkit.cluster.rank import HostSlot
from trainingkit.core.outcome import Outcome
from trainingkit.launch.pool import Worker, WorkerPool, open_pool

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

POLL_S = 0.1
WORKER_MODULE = "trainingkit.trainer.worker"
INTERRUPT_NOTICE = "Finishing this step and saving. Ctrl-C again exits immediately, without saving."


@dataclass
class ElasticResult:
    """How this host's workers ended, by the ranks with which they started.

    Args:
        outcomes, crashed: Only of the workers that decide the result. The run has continued without the others.
        signal: The name of the signal that stopped the launcher, if any.
    """

    outcomes: dict[int, Outcome] = field(default_factory=dict)
    crashed: dict[int, str] = field(default_factory=dict)
    signal: str | None = None


class ElasticJob:
    """Runs this host's workers until all of them have ended.

    Args:
        elastic: The limits of the run. With `join`, the workers join running members.
        notify: Prints a message.

    Attributes:
        members: The run's members as this host's workers last reported them. Empty until they have met.
    """

    def __init__(self, recipe: Recipe, elastic: Elastic, notify: Callable[[str], None]) -> None:
        self.members: list[Member] = []
        self.host_id = uuid.uuid4().hex[:12]
        self._recipe = recipe
        self._elastic = replace(elastic, host_id=self.host_id)
        self._notify = notify
        self._replacements = 0

    @property
    def addresses(self) -> list[Address]:
        """Where a new worker can reach the members."""
        return [Address(member.ip, member.port) for member in self.members]

    def run(
        self,
        paths: Sequence[Path],
        workers: int,
        slot: HostSlot,
        *,
        should_kill: Callable[[], bool] = bool,
        on_change: Callable[[], None] = lambda: None,
    ) -> ElasticResult:
        """Start the workers and wait for them.

        Args:
            paths: The worker's arguments.
            should_kill: Polled until the workers have met. It returns whether another host has failed to start.
            on_change: Called after `members` has changed.
        """
        run, result, fatal = self._recipe.run, ElasticResult(), None
        with (
            tempfile.TemporaryDirectory() as reports,
            open_pool(
                ("-m", WORKER_MODULE, *map(str, paths)),
                slot,
                size=workers,
                threads=threads_per_worker(workers, wanted=run.threads),
                grace_s=run.grace_s,
                on_interrupt=lambda: self._notify(INTERRUPT_NOTICE),
            ) as pool,
        ):
            self._elastic = replace(self._elastic, reports=reports)
            for index in range(workers):
                pool.start(index, self._elastic.environment())
            while pool.running:
                time.sleep(POLL_S)
                if self._read_members(pool.running):
                    on_change()
                if not self.members and should_kill():
                    pool.stop(signal.SIGKILL)
                    fatal = fatal or ElasticResult()
                for worker in pool.poll():
                    ended = self._result_of(worker, slot.first_rank + worker.slot)
                    if fatal is None and not self._continues_without(worker, ended, pool):
                        fatal = ended
                        pool.stop(signal.SIGTERM if self.members else signal.SIGKILL)
                    if any(each.status != "failed" for each in ended.outcomes.values()):
                        pool.kill_after_grace()  # the run is over, and a dropped worker may be frozen
                    result.outcomes |= ended.outcomes
                    result.crashed |= ended.crashed
        finished = {rank: each for rank, each in result.outcomes.items() if each.status != "failed"}
        result = fatal or (ElasticResult(finished) if finished else result)
        return replace(result, signal=pool.signal.name if pool.signal else None)

    def _read_members(self, workers: Sequence[Worker]) -> bool:
        reports = filter(None, (self._elastic.read_report(worker.process.pid, "members") for worker in workers))
        _, newest = max(reports, key=lambda report: report[0], default=(0, None))
        before, self.members = self.members, parse_body(list[Member], newest) if newest else self.members
        return self.members != before

    def _result_of(self, worker: Worker, rank: int) -> ElasticResult:
        report = self._elastic.read_report(worker.process.pid, "outcome")
        return (
            ElasticResult({rank: Outcome(**report)}) if report else ElasticResult(crashed={rank: worker.how_it_ended})
        )

    def _continues_without(self, worker: Worker, ended: ElasticResult, pool: WorkerPool) -> bool:
        """Handle a worker's end, and return False if this host's other workers must stop too."""
        failure = next((each for each in ended.outcomes.values() if each.status == "failed"), None)
        if pool.signal is not None or not (failure or ended.crashed):
            return True
        is_only_host = self._elastic.max_hosts == 1
        if not self.members or (is_only_host and failure and not failure.secondary):  # the error would only recur
            return False
        if failure is not None:
            if pool.running and not failure.secondary:
                self._notify(f"A worker on this host has failed: {failure.message}")
            return True
        is_needed = not is_only_host or len(pool.running) < self._elastic.min_workers
        text, most = f"Worker {worker.slot} of this host died: {worker.how_it_ended}.", self._recipe.run.restarts
        if is_needed and self._replacements < most and (pool.running or not is_only_host):
            self._replacements += 1
            self._notify(f"{text} Starting replacement {self._replacements} of at most {most}.")
            pool.start(worker.slot, replace(self._elastic, join=tuple(self.addresses)).environment())
            return True
        if pool.running:
            self._notify(text)
        return not (is_only_host and is_needed)
