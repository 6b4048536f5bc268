"""Set up one process for a run: its rank, process groups, device, run folder and tuner."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import shutil
import socket
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.distributed as dist

from trainingkit.cluster.allocator import keep_freed_memory, return_freed_memory
from trainingkit.cluster.backends import GLOO, WITH_NCCL, agree_backends, backends_in_use
from trainingkit.cluster.contention import ContentionMonitor
from trainingkit.cluster.devices import DeviceChoice, agree_device
from trainingkit.cluster.disks import Disks, detect_disks
from trainingkit.cluster.groups import GROUP_SOCKETS, close_groups, new_group
from trainingkit.cluster.interface import own_address
from trainingkit.cluster.machine import has_fast_bf16, host_key, thread_limit, threads_per_worker
from trainingkit.cluster.membership.liveness import PeerWatch
from trainingkit.cluster.membership.membership import ARRIVING, LAUNCHER, Elastic, Membership
from trainingkit.cluster.messages import all_gather_json, broadcast_json, max_over_ranks
from trainingkit.cluster.nccl import keep_survivors_alive
from trainingkit.cluster.rank import ALONE, Place, find_place
from trainingkit.cluster.rendezvous import JoinedRanks, Rendezvous, find_ranks
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.compat.distributed import default_store, master_address
from trainingkit.config.outputs import check_output_paths
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError, PeerLost, RunFolderError
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import capture_output, print_detail, to_file
from trainingkit.core.runfolder import RunFolder, new_run_path
from trainingkit.core.units import format_seconds
from trainingkit.device import is_gpu
from trainingkit.device.gpus import deterministic_algorithms, prepare_deterministic_matmuls
from trainingkit.parallel.mesh import Mesh
from trainingkit.precision.compute import choose_compute
from trainingkit.recovery.mirror import reconcile_folders
from trainingkit.sync.codec_setting import AUTO_CODEC
from trainingkit.sync.control import ControlSum
from trainingkit.trainer.session.agreement import check_ranks_agree, optimizer_fingerprint, settings_fingerprint
from trainingkit.trainer.session.earlier_attempts import begin_attempt
from trainingkit.trainer.session.liveness import (
    LostRankHandler,
    exit_if_stuck_without_replica,
    find_replica,
    joining_membership,
    joining_place,
    read_elastic_settings,
    start_membership,
)
from trainingkit.tuning import Tuner, TuningBudget, Winner, users_cache

TUNING_NOTICE = "Autotuning for this machine; the results are cached for later runs."
THREADS_CHOICE = "threads per worker"
SESSION_GROUPS, AUTO_GROUPS = 3, 3
"""How many Gloo groups of all ranks a session creates, and how many the codec "auto" usually adds."""
OWN_GPU_VARIABLE = "TRAININGKIT_OWN_GPU"
"""Set in a worker that sees only its own GPU, which therefore has the index 0."""
RUNS = Path("runs")
_OPENED = itertools.count()
"""Numbers this process's sessions, so that a restarted script gets the same run folder for each."""
_UNWATCHED = contextlib.nullcontext()


@dataclass(frozen=True)
class Session:
    """The process groups, device and run folder of one rank.

    Args:
        group: The group for the training step's collectives. None in a single process.
        control_group, snapshot_group: Separate Gloo groups, so that their collectives are ordered independently.
        compute: The default compute dtype: "bf16", "fp16" or "fp32".
        attempt: 1 for a new run, incremented on each resume.
        disks: Which ranks see the same run folder.
        data_per_host: Whether each host reads its own dataset.
        mesh: The device mesh if a replica spans several ranks, otherwise None.
        tuner: Selects implementations by timing them. If None, a fixed order of preference applies.
        notes: (event, text) pairs to show the user at the start.
        peers: Detects dead ranks for backends that do not (NCCL).
        loss_group: On GPUs, a Gloo group for the thread that sums the loss.
        membership: Names silent workers on other hosts and, in an elastic run, agrees on new members.
        joins: For a worker that has yet to join a running job, its run folder. `run` is a temporary one until then.
        stage_blocks: For such a worker, the number of blocks in each of the run's pipeline stages.
        on_close: Releases the log file and the folder lock.
        on_leave: Destroys the process groups.
        tuning_budget: Limits all measurements before the first step, also those that are made without `tuner`.
        contention: Notices other work on the CPUs.
        unused: Why the model's preparation has not installed a speed-up, by its name in `models.speedups`.
        inputs: The data and arguments of a Trainer script, which a joining worker must also have.
    """

    place: Place
    group: dist.ProcessGroup | None
    control_group: dist.ProcessGroup | None
    snapshot_group: dist.ProcessGroup | None
    device: torch.device
    compute: str
    threads: int
    run: RunFolder
    disks: Disks
    attempt: int
    data_per_host: bool = False
    mesh: Mesh | None = None
    tuner: Tuner | None = None
    notes: tuple[tuple[str, str], ...] = ()
    peers: PeerWatch | None = None
    loss_group: dist.ProcessGroup | None = None
    membership: Membership | None = None
    joins: RunFolder | None = None
    stage_blocks: tuple[int, ...] = ()
    on_close: Callable[[], None] = lambda: None
    on_leave: Callable[[], None] = lambda: None
    tuning_budget: TuningBudget = dataclasses.field(default_factory=TuningBudget)
    contention: ContentionMonitor = dataclasses.field(default_factory=ContentionMonitor)
    unused: dict[str, str] = dataclasses.field(default_factory=dict)
    inputs: dict[str, object] = dataclasses.field(default_factory=dict)

    @property
    def rank(self) -> int:
        """This process's rank."""
        return self.place.rank

    @property
    def world_size(self) -> int:
        """Number of ranks."""
        return self.place.world_size

    @property
    def training_ranks(self) -> int:
        """The number of ranks, including at least one other replica if this split replica has yet to join a run."""
        return 2 * self.world_size if self.joins is not None and self.mesh is not None else self.world_size

    @property
    def data_rank(self) -> int:
        """This rank's data-parallel rank."""
        return self.mesh.data_rank if self.mesh else self.rank

    @property
    def data_ranks(self) -> int:
        """The data-parallel world size."""
        return self.mesh.degrees.data_ranks if self.mesh else self.world_size

    @property
    def counts_samples(self) -> bool:
        """Whether this rank counts its samples. Of the ranks that process the same samples, only the first does."""
        return self.mesh is None or self.mesh.counts_samples

    @property
    def data_shard(self) -> tuple[int, int]:
        """This rank's index among the data-parallel ranks that read the same dataset, and their number."""
        if self.data_per_host:
            return self.place.local_rank, self.place.local_world_size
        return self.data_rank, self.data_ranks

    @property
    def is_elastic(self) -> bool:
        """Whether the members may change while this process trains."""
        return self.membership is not None and self.membership.elastic is not None

    @property
    def has_room_for_third_host(self) -> bool:
        """Whether this is an elastic run that allows more than two hosts. Always false for an open run."""
        elastic = self.membership and self.membership.elastic
        return elastic is not None and not elastic.open_run and (not elastic.max_hosts or elastic.max_hosts > 2)

    def expects_joiner(self) -> bool:
        """Return whether the launcher of an open run has seen another host that prepares for the first step."""
        elastic = self.membership and self.membership.elastic
        return elastic is not None and bool(elastic.read_report(LAUNCHER, ARRIVING))

    def has_joiner(self) -> bool:
        """Return whether this is rank 0 of an elastic run, and a worker is ready to be admitted."""
        return self.rank == 0 and self.membership is not None and self.is_elastic and self.membership.has_joiner()

    def check_peers(self, *, exchanged: bool = True) -> None:
        """Raise `PeerLost` if another rank has died, which invalidates the results of recent NCCL collectives.

        Args:
            exchanged: Whether the caller is about to use such results.
        """
        if self.peers is not None:
            self.peers.check()
        if exchanged and self.membership is not None and is_gpu(self.device):
            self.raise_if_interrupted()

    def vote_on_collectives(self) -> None:
        """In an elastic run, confirm that no rank has aborted NCCL. All ranks call this once they have its results.

        An aborted kernel still signals its neighbors, so a rank that has noticed nothing may have received garbage.

        Raises:
            PeerLost: If the results must not be used.
        """
        job = backends_in_use() if self.is_elastic else None
        replica_ranks = 1 if self.mesh is None else self.mesh.replica_ranks  # See `updating_together` for those.
        if job is not None and job.most_nccl_ranks > replica_ranks:
            self.raise_if_interrupted()
            votes = ControlSum(self.control_group, width=1)
            votes.start([1.0])
            votes.finish()

    def raise_if_interrupted(self) -> None:
        """Raise `PeerLost` if the collectives of an elastic run have been aborted."""
        if self.membership is not None and self.membership.interrupted:
            raise PeerLost(
                "The collectives were aborted, because another rank was lost.",
                next_step="If the run does not continue by itself, use `trainingkit resume`.",
            )

    @contextlib.contextmanager
    def updating_together(self) -> Iterator[None]:
        """Wrap the optimizer's step, so that all ranks of a split replica take it even if another replica is lost.

        Raises:
            PeerLost: On entry, if the loss has interrupted any of these ranks. None of them takes the step then.
        """
        assert self.membership is not None and self.mesh is not None
        with self.membership.interruption.updating():
            self.raise_if_interrupted()
            dist.all_reduce(torch.zeros(1, device="cpu"), group=self.mesh.replica_group())
            yield

    def record_decision(self, step: int, choice: str, value: object, reason: str) -> None:
        """Append an automatic choice and its reason to `decisions.jsonl`, on rank 0. A failed write raises."""
        if self.rank == 0:
            with self.run.written():
                decisions.record(self.run.decisions, step=step, choice=choice, value=value, reason=reason)

    def watched(self) -> contextlib.AbstractContextManager[None]:
        """Return a context that converts errors caused by a dead rank into a `PeerLost` that names it."""
        return self.peers.translate_errors() if self.peers is not None else _UNWATCHED

    def timed_step(self) -> contextlib.AbstractContextManager[None]:
        """Return a context in which an elastic run's NCCL collectives are aborted if the step is long overdue."""
        job = backends_in_use() if self.is_elastic else None
        # A slow link can make a step take any time, but NCCL connects all ranks only on a fast one.
        if self.membership is not None and job is not None and job.default == WITH_NCCL and self.world_size > 1:
            return self.membership.interruption.timing_step()
        return _UNWATCHED

    def close(self) -> None:
        """Destroy the process groups, close the log file and unlock the run folder."""
        if self.peers is not None:
            self.peers.close()
        self.on_leave()
        self.on_close()

    def fail(self) -> None:
        """Report this rank's failure to its peers and release its files. Destroying the groups would need all ranks."""
        if self.peers is not None:
            self.peers.close(failed=True)
        self.on_close()


def open_session(
    config: KitConfig,
    *,
    run: RunFolder | None = None,
    capture: bool = False,
    joins: bool = False,
    optimizer: torch.optim.Optimizer | None = None,
    place: Place | None = None,
    is_fixed: bool = False,
) -> Session:
    """Join the other ranks, check that their settings match, and set up this process.

    Args:
        run: The run folder. Defaults to `run.folder` of the config, or a new folder in `runs/`.
        capture: Redirect stderr to the log file, and also stdout except on each host's first rank. This marks the
            process as TrainingKit's own, which is ended if it hangs after the loss of a rank.
        joins: The launcher already holds the folder lock. Otherwise each disk's leader holds it for the session.
        optimizer: A script's optimizer, whose hyperparameters must also match on all ranks.
        place: This process's place in an earlier session, if members have changed since the launcher assigned one.
        is_fixed: Keep the members of this session fixed, also in an elastic run.

    Raises:
        ClusterError, ConfigError, RunFolderError: If the rendezvous, the settings or the folder fail their checks.
    """
    check_output_paths(config, run)
    elastic = None if is_fixed else read_elastic_settings(config)
    if config.run.deterministic:
        prepare_deterministic_matmuls()
    if elastic is not None:
        keep_survivors_alive()
    if elastic is not None and elastic.is_joiner and place is None:
        return _open_joining(config, elastic, run, capture=capture)
    GROUP_SOCKETS.reset(enabled=elastic is not None)
    with GROUP_SOCKETS.recording():
        rendezvous = find_ranks(place or find_place(), join_s=config.sync.join_s)
    place = rendezvous.place if rendezvous else ALONE
    chosen = agree_device(config.run.device, rendezvous)
    joined, backend_note = _connect(config, rendezvous, chosen.device) if rendezvous else (None, "")
    if backend_note:
        chosen = dataclasses.replace(chosen, note=f"{chosen.note} {backend_note}".strip())
    number = next(_OPENED)
    if joined is not None:
        _check_settings(config, optimizer, joined)
    folder = run or RunFolder(_agree_on_run_folder(joined, number, config, place))
    folder.create()
    with folder.written():
        disks = detect_disks(folder.root, joined.store, place.rank, place.world_size) if joined else Disks.single()
    with contextlib.ExitStack() as closing:
        _lock_folder(folder, joined, place, disks, closing, joins=joins, join_s=config.sync.join_s)
        attempt = begin_attempt(folder, disks, joined.group if joined else None)
        closing.callback(to_file(folder.log(place.rank)))
        if config.run.deterministic:
            closing.enter_context(deterministic_algorithms())
        session = _set_up(config, folder, joined, place, chosen, disks, closing, attempt=attempt, capture=capture)
        membership = start_membership(config, elastic, rendezvous, session.device) if rendezvous else None
        if membership is not None:
            if capture:
                exit_if_stuck_without_replica(membership, closing, config.run.grace_s)
            closing.callback(membership.close)
        if elastic is not None and session.mesh is not None:
            session.mesh.replica_group()  # Connecting it in the first step could not be interrupted.
        deadline_s = config.run.grace_s if capture else None
        peers = None if elastic else _watch_peers(joined, session, closing, deadline_s=deadline_s)
        return dataclasses.replace(session, peers=peers, membership=membership, on_close=closing.pop_all().close)


def _connect(config: KitConfig, rendezvous: Rendezvous, device: torch.device) -> tuple[JoinedRanks, str]:
    """Create the model's process group, and return it with a note about its backend."""
    place = rendezvous.place
    # Ranks that differ are refused once they are connected.
    codec = rendezvous.collect("codec", config.sync.setting.message_codec)[0]
    backends = agree_backends(rendezvous.store, place.rank, place.world_size, device, codec)
    is_invited = active_agent() is not None and place.local_world_size < place.world_size
    if is_invited and backends.default == GLOO and isinstance(config, Recipe) and not config.parallel.spreads:
        # Separately, each group would take about ten round trips.
        rendezvous.connect_ahead(SESSION_GROUPS + AUTO_GROUPS * (codec == AUTO_CODEC), timeout_s=config.sync.timeout_s)
    joined = rendezvous.open(timeout_s=config.sync.timeout_s, backend=backends.default)
    backends.use()
    return joined, backends.note


def _open_joining(config: KitConfig, elastic: Elastic, run: RunFolder | None, *, capture: bool) -> Session:
    """Set up a worker in a temporary folder, so that the running members need not wait for it.

    It starts alone, or with the other workers of its split replica as a job of their own.
    """
    place = joining_place()
    chosen = agree_device(
        config.run.device, None, first_index=0 if OWN_GPU_VARIABLE in os.environ else place.local_rank
    )
    folder = run or RunFolder((config.run.folder or new_run_path(RUNS, config.name)).absolute())
    folder.create()
    with contextlib.ExitStack() as closing:
        with contextlib.suppress(RunFolderError):  # a member holds the lock if it has the same disk
            closing.enter_context(folder.locked(joins=True))
        scratch = RunFolder(Path(closing.enter_context(tempfile.TemporaryDirectory())))
        scratch.create()
        with contextlib.suppress(OSError):
            shutil.copy(folder.choices, scratch.choices)
        log = folder.logs_folder / f"joined-{place.local_rank}.log"
        closing.callback(to_file(log))
        if capture:
            capture_output(log, keep_stdout=place.local_rank == 0)
        if config.run.deterministic:
            closing.enter_context(deterministic_algorithms())
        membership = joining_membership(config, elastic, place, chosen.device)
        if capture:
            exit_if_stuck_without_replica(membership, closing, config.run.grace_s)
        closing.callback(membership.close)
        joined = None
        disks = Disks.single()
        blocks: tuple[int, ...] = ()
        if isinstance(config, Recipe) and config.parallel.spreads:
            place = find_replica(config, elastic, place, membership)
            blocks = membership.wait_for_stages() if config.parallel.pipeline > 1 else ()
            config = config.with_any_replicas()
            rendezvous = find_ranks(place, join_s=config.sync.join_s)
            assert rendezvous is not None
            joined, _ = _connect(config, rendezvous, chosen.device)
            disks = detect_disks(scratch.root, joined.store, place.rank, place.world_size)
        # The run has begun, so settings that depend on the number of ranks are not errors.
        session = _set_up(config, scratch, joined, place, chosen, disks, closing, attempt=2, capture=False)
        return dataclasses.replace(
            session,
            membership=membership,
            joins=folder,
            stage_blocks=blocks,
            on_leave=close_groups,
            on_close=closing.pop_all().close,
        )


def _set_up(
    config: KitConfig,
    folder: RunFolder,
    joined: JoinedRanks | None,
    place: Place,
    chosen: DeviceChoice,
    disks: Disks,
    closing: contextlib.ExitStack,
    *,
    attempt: int,
    capture: bool,
) -> Session:
    """Choose threads and compute dtype, and create the session's process groups. All ranks must call this."""
    group, device = joined.group if joined else None, chosen.device

    def own_group() -> dist.ProcessGroup | None:
        return new_group(range(place.world_size), config.sync.timeout_s) if joined else None

    if capture:
        capture_output(folder.log(place.rank), keep_stdout=place.local_rank == 0)
    threads, cores = _choose_threads(config.run.threads, place)
    # Only a host's first rank shows notes, and this one has to search the run's decisions.
    thread_note = _thread_note(config.run.threads, threads, folder) if place.local_rank == 0 else ""
    notes = [("device", note) for note in (chosen.note, thread_note) if note]
    contention = ContentionMonitor()
    if device.type == "cpu":
        keep_freed_memory()
        if config.run.threads is not None:  # Otherwise the threads are the script's.
            closing.enter_context(contention.watching(threads))
    compute, why = choose_compute(config.precision, device, cpu_has_bf16=has_fast_bf16())
    reconcile_folders(folder, disks, group)
    if place.rank == 0:
        with folder.written():
            decisions.record(folder.decisions, step=0, choice=THREADS_CHOICE, value=threads, reason=cores)
            decisions.record(folder.decisions, step=0, choice="compute type", value=compute, reason=why)
    return Session(
        place=place,
        group=group,
        control_group=own_group(),
        snapshot_group=own_group(),
        device=device,
        compute=compute,
        threads=threads,
        run=folder,
        disks=disks,
        attempt=attempt,
        data_per_host=isinstance(config, Recipe) and config.data_section().per_host,
        mesh=build_mesh(config, place, device),
        tuner=make_tuner(folder, place, shown=config.run.log_every > 0) if config.run.tune else None,
        notes=tuple(notes),
        contention=contention,
        loss_group=own_group() if is_gpu(device) else None,
        on_leave=joined.leave if joined else lambda: None,
    )


def _watch_peers(
    joined: JoinedRanks | None, session: Session, closing: contextlib.ExitStack, *, deadline_s: float | None
) -> PeerWatch | None:
    """On GPUs, start monitoring the other ranks, so that pending NCCL collectives are aborted when one dies."""
    if joined is None or session.world_size == 1 or not is_gpu(session.device):
        return None
    handler = LostRankHandler(session.run, session.rank, session.device, deadline_s=deadline_s)
    closing.callback(handler.close)
    return PeerWatch(joined.store, session.rank, address=own_address(master_address(default_store())), on_lost=handler)


def build_mesh(config: KitConfig, place: Place, device: torch.device) -> Mesh | None:
    """Build the device mesh, or return None without model parallelism. All ranks must call this."""
    if not isinstance(config, Recipe) or not config.parallel.spreads:
        return None
    if device.type == "cpu":
        return_freed_memory()
    return Mesh(config.degrees(place.world_size), device.type, timeout_s=config.sync.timeout_s)


def _choose_threads(wanted: int | None, place: Place) -> tuple[int, str]:
    """Set torch's thread count unless `wanted` is None, and return the count and the reason for it."""
    if wanted is None:
        return torch.get_num_threads(), "set by the script"
    threads = threads_per_worker(place.local_world_size, wanted=wanted)
    torch.set_num_threads(threads)
    if not wanted and threads == thread_limit():
        return threads, "set by OMP_NUM_THREADS"
    users = f"{place.local_world_size} workers share" if place.local_world_size > 1 else "1 worker has"
    return threads, "set in the recipe" if wanted else f"{users} this host's cores"


def _thread_note(wanted: int | None, threads: int, folder: RunFolder) -> str:
    """Return a line for the user if `OMP_NUM_THREADS` is too high, or changes the thread count of a resumed run."""
    limit = thread_limit()
    if wanted != 0 or limit is None:
        return ""
    if threads < limit:
        return (
            f"Note: OMP_NUM_THREADS is {limit}, but a worker's share of the CPUs is {threads}. "
            f"To exceed it, set run.threads={limit}."
        )
    earlier = [row.get("value") for row in decisions.read(folder.decisions, THREADS_CHOICE)]
    if not earlier or earlier[-1] == threads:
        return ""
    return (
        f"Note: OMP_NUM_THREADS changes the threads per worker from {earlier[-1]} to {threads}, so sums may be rounded "
        f"differently. To prevent that, set run.threads={earlier[-1]}."
    )


def _agree_on_run_folder(joined: JoinedRanks | None, number: int, config: KitConfig, place: Place) -> Path:
    """Return this rank's run folder, which stays the same across restarts.

    Ranks on one host use the path of its first rank. Each resolves a relative path against its own working folder.

    Raises:
        ConfigError: If a generated folder name could not be recovered after a restart.
    """
    if config.run.folder is None and place.max_restarts > 0 and not place.agent_store:
        raise ConfigError(
            "A job that may be restarted needs a run folder: a generated name would change on each restart.",
            field="run.folder",
            found="nothing",
            expected="a folder",
            next_step="Add it, for example with --set run.folder=runs/NAME.",
        )
    names_the_run = joined is None or joined.rank == 0  # Another rank would reserve the name that rank 0 wants.
    own = config.run.folder or (new_run_path(RUNS, config.name) if names_the_run else RUNS)
    if joined is None:
        return own.absolute()
    number = broadcast_json(number, joined.group)  # ranks may have opened different numbers of sessions before
    first = Path(joined.share_across_restarts(f"run/{number}", str(own)))
    local = _local_path(config.run.folder, first, place.rank)
    if not max_over_ranks(joined.group, local != first)[0]:
        return first.absolute()
    paths = all_gather_json([host_key(), str(local)], joined.group)
    return Path(next(path for host, path in paths if host == host_key())).absolute()


def _local_path(configured: Path | None, first: Path, rank: int) -> Path:
    """Choose a host's run folder from its own `run.folder` and the path that rank 0 uses."""
    if rank == 0:
        return first
    return configured or (RUNS / first.name if first.is_absolute() else first)


def _check_settings(config: KitConfig, optimizer: torch.optim.Optimizer | None, joined: JoinedRanks) -> None:
    """Leave the job and raise `ConfigError` on all ranks if their settings differ."""
    fingerprint = settings_fingerprint(config) | (optimizer_fingerprint(optimizer) if optimizer else {})
    try:
        check_ranks_agree(fingerprint, joined.group)
    except ConfigError:
        joined.leave()
        raise


def _lock_folder(
    folder: RunFolder,
    joined: JoinedRanks | None,
    place: Place,
    disks: Disks,
    closing: contextlib.ExitStack,
    *,
    joins: bool,
    join_s: float,
) -> None:
    """Lock the run folder on every disk until `closing` is closed.

    Each disk's leader waits briefly for the processes of a killed job to exit. If the launcher restarts workers, it
    waits for half of `join_s`, because a file server keeps the lock of a lost host for some time.

    Raises:
        RunFolderError: On all ranks, if another job is using the folder on any disk.
    """
    refusal: RunFolderError | None = None
    if disks.is_leader:
        wait_s = join_s / 2 if place.max_restarts else min(RELEASE_WAIT_S, join_s / 2)
        try:
            closing.enter_context(folder.locked(wait_s=wait_s, joins=joins))
        except RunFolderError as error:
            refusal = error
    if joined is not None and not max_over_ranks(joined.group, refusal is not None)[0]:
        return
    own = [refusal.problem, f"{folder.root} on {socket.gethostname()}", refusal.next_step] if refusal else None
    refusals = [each for each in all_gather_json(own, joined.group if joined else None) if each]
    if refusals:
        if joined is not None:
            joined.leave()
        problem, where, next_step = refusals[0]
        raise refusal or RunFolderError(problem, field="run.folder", found=where, next_step=next_step)


def make_tuner(run: RunFolder, place: Place, *, shown: bool, anew: bool = False) -> Tuner:
    """Create one rank's tuner, which caches results for the user and records them for the HTML report.

    Args:
        shown: Whether to print a notice before the first benchmark.
        anew: Whether to ignore cached results.
    """
    is_rank_zero = place.rank == 0
    announced: list[str] = []

    def announce(name: str) -> None:
        if is_rank_zero and shown and not announced:
            print_detail(TUNING_NOTICE, brief="Autotuning for this machine.")
        announced.append(name)

    def note(winner: Winner) -> None:
        if not is_rank_zero:
            return
        reason = "no other candidate " + ("matches the reference result" if winner.refused else "was timed")
        if winner.instead_of:
            reason = f"{winner.speedup:.3g} times as fast as {winner.instead_of}"
        with run.written():
            choice = decisions.TUNED + winner.choice
            decisions.record(run.decisions, step=0, choice=choice, value=winner.to_table(), reason=reason)

    return Tuner(users_cache(), anew=anew and place.local_rank == 0, on_winner=note, before_measuring=announce)


def summarize_tuning(tuner: Tuner | None) -> str | None:
    """Return one line with the tuning time and the winners, or None if nothing was benchmarked."""
    if tuner is None or not tuner.measured_s:
        return None
    names = ", ".join(f"{winner.choice}: {winner.taken}" for winner in tuner.winners.values())
    return f"Autotuning took {format_seconds(tuner.measured_s)} ({names})."
