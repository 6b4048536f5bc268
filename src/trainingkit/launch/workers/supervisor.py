"""Start this host's workers, so that they find those of the other hosts. A single host is a group of one.

One of two policies then runs them: the `survivors` of a loss continue, or all workers end `together`.

Each launch has a new pool and store, so no worker can read a dead worker's address. A worker that the kernel's OOM
killer has ended cannot report an error itself, so `MemoryKills` diagnoses that.
"""

from __future__ import annotations

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from trainingkit.cluster.channel import parse_body, printable
from trainingkit.cluster.machine import available_memory, memory_kills, threads_per_worker
from trainingkit.cluster.network import DEFAULT_PORT, serve_store
from trainingkit.cluster.rank import HostSlot, find_place
from trainingkit.config.recipe import Recipe
from trainingkit.core import outcome, timeline
from trainingkit.core.errors import OutOfMemory
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.space_wait import describe_space_wait
from trainingkit.core.units import format_bytes
from trainingkit.launch.hosts.access import Access
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.hosts.host_record import is_model_parallel
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.workers.ending import Attempt
from trainingkit.launch.workers.pool import WorkerPool
from trainingkit.launch.workload import Workload


class MemoryKills:
    """Detects OOM kills during one launch. Create it before the launch."""

    def __init__(self, recipe: Recipe, run: RunFolder) -> None:
        self._recipe = recipe
        self._run = run
        self._before = memory_kills()
        self._worker_bytes = available_memory() // recipe.workers

    def explain_verdict(self, verdict: Verdict, crashed: dict[int, str]) -> Verdict:
        """Add a memory breakdown and advice to the verdict if the OOM killer ended a worker."""
        kills = memory_kills()
        if verdict.rank not in crashed or "SIGKILL" not in crashed[verdict.rank] or kills.count <= self._before.count:
            return verdict
        from trainingkit.trainer.memory.launch_estimate import explain_kill

        certain = f"Rank {verdict.rank} ran out of memory: the kernel has killed it."
        probable = f"{verdict.message} It probably ran out of memory: the kernel has killed a process for that."
        recorded = timeline.read(self._run.timeline(verdict.rank))
        sizes, advice = explain_kill(self._recipe, recorded.memory if recorded else {}, self._worker_bytes)
        parts = ", ".join(f"{name} {format_bytes(size)}" for name, size in sizes.items() if size)
        error = OutOfMemory(
            certain if kills.own else probable,
            field="memory",
            found=f"{parts}, in about {format_bytes(self._worker_bytes)}",
            expected="a total within one worker's share of the machine's memory or the job's limit",
            next_step=advice,
        )
        return Verdict(verdict.exit_code, verdict.status, str(error), verdict.rank, verdict.step, advised=True)


SILENCE_POLL_S = 1.0

Conclude = Callable[[RunFolder, Verdict], int]
"""Reports the end of a run to the user, while its folder is still locked, and returns the exit code."""


class Supervisor:
    """This host's part in a run, for as long as it stays with one group of hosts.

    Args:
        offer: What the hosts of a run with `--hosts` have agreed on. None for a run on this host only.
        owns_folder: False if another host maintains the run folder on a shared disk.
        access: How this host reaches the others. It is required with an offer.
    """

    def __init__(
        self,
        workload: Workload,
        run: RunFolder,
        group: HostGroup,
        offer: Offer | None = None,
        *,
        owns_folder: bool = True,
        access: Access | None = None,
    ) -> None:
        self.workload = workload
        self.run = run
        self.group = group
        self.offer = offer
        self.owns_folder = owns_folder
        self.access = access
        self._kills: MemoryKills | None = None
        self._listened_at = 0.0
        self._store: object = None  # referenced here, because other hosts' workers may outlive this host's pool

    @property
    def recipe(self) -> Recipe | None:
        """The recipe that the workers train, or None if they run a script."""
        config = self.workload.config
        return config if isinstance(config, Recipe) else None

    @contextlib.contextmanager
    def open_pool(
        self, host_of_rank: list[int], *, needs_store: bool, joins_late: bool = False
    ) -> Iterator[WorkerPool]:
        """Yield the worker pool for one launch attempt. All participating hosts must call this.

        Args:
            needs_store: Whether the coordinator serves the store at which the workers meet. Otherwise they meet at the
                store of their pool, or join a run that is already training.
        """
        config = self.workload.config
        group = self.group
        self._kills = MemoryKills(self.recipe, self.run) if self.recipe else None
        workers = host_of_rank.count(group.index)
        if self.owns_folder and not joins_late:
            outcome.clear(self.run)
        slot = HostSlot(0, workers, group.local_ip, DEFAULT_PORT, group.local_ip) if joins_late else None
        if needs_store:
            store = serve_store(group.local_ip) if group.index == 0 else None
            self._store = store
            ports = group.gather_from_all(store.port if store else 0, among=host_of_rank)
            port = parse_body(int, ports[0])
            first_rank = host_of_rank.index(group.index)
            slot = HostSlot(first_rank, len(host_of_rank), group.coordinator_ip, port, group.local_ip)
        with contextlib.ExitStack() as stack:
            command = self.workload.worker_command(self.run, stack, has_peers=self.offer is not None)
            pool = WorkerPool(
                command.arguments,
                workers,
                threads=threads_per_worker(workers, wanted=config.run.threads),
                grace_s=config.run.grace_s,
                slot=slot,
                variables=command.variables,
                folder=command.folder,
                interrupt_notice=self.workload.interrupt_notice,
                needs_time=lambda: bool(describe_space_wait(self.run)),
            )
            yield stack.enter_context(pool)

    def should_kill(self, *, may_be_saving: bool = True) -> bool:
        """Return whether another host has failed or is gone, so that this one's workers wait in vain.

        Args:
            may_be_saving: Whether the workers need `run.grace_s` for a snapshot after a launcher has disconnected.
        """
        config = self.workload.config
        if self.access is not None and time.monotonic() > self._listened_at + SILENCE_POLL_S:
            self._listened_at = time.monotonic()
            if self.awaits_lost_hosts():
                heard = [each.host for each in self.access.reachable_hosts()]
                self.group.drop_silent(heard, config.membership.grace_s)
        return self.group.should_kill_workers(config.run.grace_s if may_be_saving else 0.0)

    def awaits_lost_hosts(self) -> bool:
        """Return whether to wait for a lost host, as a model-parallel run with an invitation and a fixed size does."""
        if self.recipe is None or self.offer is None or self.access is None:
            return False
        if not self.access.invited or self.offer.rules.optional_hosts:
            return False
        parallel = self.recipe.parallel
        return parallel.spreads or (parallel.auto and is_model_parallel(self.run))  # the workers store their choice

    def explain(self, attempt: Attempt, crashed: dict[int, str]) -> Attempt:
        """Return the result of the last launch with the message for the user. `crashed` has this host's crashes."""
        verdict = self._kills.explain_verdict(attempt.verdict, crashed) if self._kills else attempt.verdict
        if self.offer is not None:  # the message may come from another host
            verdict = replace(verdict, message=printable(verdict.message))
        return replace(attempt, verdict=verdict)


class RunInterrupted(KeyboardInterrupt):
    """Raised when Ctrl-C ends a run without saving. `advice` says what to do if the run has no snapshot."""

    def __init__(self, run: RunFolder, advice: str, cause: str = "Ctrl-C") -> None:
        super().__init__()
        self.cause = cause
        self.run = run
        self.advice = advice


@contextlib.contextmanager
def interruptible(run: RunFolder, advice: str = "train again") -> Iterator[None]:
    """Turn Ctrl-C into `RunInterrupted`, except under an external launcher, whose ranks may choose another folder."""
    try:
        yield
    except KeyboardInterrupt as interrupt:
        if not find_place().alone or isinstance(interrupt, RunInterrupted):
            raise
        raise RunInterrupted(run, advice, *interrupt.args[:1]) from None


@contextlib.contextmanager
def ignore_stop_signals() -> Iterator[None]:
    """Ignore SIGTERM and SIGUSR1 while finishing, so that a late signal cannot change the exit code."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {number: signal.signal(number, signal.SIG_IGN) for number in (signal.SIGTERM, signal.SIGUSR1)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler or signal.SIG_DFL)
