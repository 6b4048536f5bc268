"""Save snapshots asynchronously, and choose how often to save them.

A save copies as many tensors as fit to host memory and writes them in a thread. The next call reports any failure.

The interval balances the cost of saving against the work lost in a failure. It follows J. T. Daly, "A higher order
estimate of the optimum checkpoint interval for restart dumps", FGCS 22 (2006), equation 37, which refines J. W. Young's
sqrt(2 d M) (CACM 17, 1974). With d seconds that a snapshot costs training and M seconds between failures,

    t = sqrt(2 d M) (1 + sqrt(d / 2M) / 3 + d / 18M) - d     for d < 2M, else M
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import torch
from torch import Tensor
from torch.distributed import ProcessGroup

from trainingkit.cluster.disks import Disks
from trainingkit.compat.parallel import local_shard
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.logging import LOG
from trainingkit.device import Event
from trainingkit.recovery import jsonstate
from trainingkit.recovery.all_ranks import any_rank, wrap_unexpected_error
from trainingkit.recovery.diskspace import PartlyWritten
from trainingkit.recovery.file_plan import owner_of, select_files_within
from trainingkit.recovery.in_memory import rank_folder, write_in_memory
from trainingkit.recovery.manifest import FROZEN
from trainingkit.recovery.staging import FrozenTensors, LiveFiles, Staging
from trainingkit.recovery.store import TensorStream
from trainingkit.recovery.writing import (
    SHARED,
    Assignment,
    SnapshotContent,
    SnapshotTarget,
    assign_files,
    rank_file,
    write_snapshot,
)

MIN_DURATION_S = 1e-3
"""Lower bound for measured durations, which can be negative after a clock change."""


class Snapshots:
    """Writes the snapshots of one run. Every rank has one, and calls `save` for the same steps in the same order.

    Args:
        folder: This rank's `RunFolder.snapshots`.
        keep: The number of complete snapshots to keep, at least 1. Writing a snapshot needs space for one more.
        rank, world_size: This process's rank and the number of processes that save together.
        group: A dedicated Gloo process group for the writer thread, or None for a single process. A lost peer is
            detected within the group's timeout.
        disks: Which ranks see the same `folder`. By default, all do.
        after_write: Runs in the writer thread of every rank after each snapshot, and may use `group`. Its argument
            says whether the snapshot went to memory.
        after_publish: Runs likewise after each snapshot on disk, also if some disks have failed.
        warn: Called in the writer thread, once for each kept snapshot that is found damaged or unreadable.

    Attributes:
        stageable_bytes: The smallest `staging_bytes` that would have let the latest save return without waiting for the
            disk.

    Raises:
        ConfigError: If `keep` is less than 1.
    """

    def __init__(
        self,
        folder: Path,
        *,
        keep: int,
        rank: int = 0,
        world_size: int = 1,
        group: ProcessGroup | None = None,
        disks: Disks | None = None,
        after_write: Callable[[bool], None] = lambda _in_memory: None,
        after_publish: Callable[[], object] = bool,
        warn: Callable[[str], None] = LOG.warning,
    ) -> None:
        if keep < 1:
            raise ConfigError(
                "At least one snapshot must be kept.",
                field="snapshot.keep",
                found=keep,
                expected="1 or more",
                next_step="Set snapshot.keep = 1.",
            )
        assert group is not None or world_size == 1, "a process group goes with several ranks"
        warn_once = functools.cache(warn)
        self._target = SnapshotTarget(folder, keep, disks or Disks.single(rank, world_size), group, warn=warn_once)
        self._after_write = after_write
        self._after_publish = after_publish
        self._frozen_digests: dict[str, str | None] = {}
        self._staging = Staging()
        self.stageable_bytes = 0
        self._thread: threading.Thread | None = None
        self._is_written = threading.Event()
        self._error: CheckpointError | None = None

    def save(
        self,
        step: int,
        tensors: Mapping[str, Tensor],
        state: Mapping[str, Any],
        *,
        shared: Mapping[str, Any] | None = None,
        wait: bool = False,
        memory: Path | None = None,
        frozen: Collection[str] = (),
        best_steps: Sequence[int] = (),
        stable_step: int = 0,
        pinned_steps: Sequence[int] = (),
        dtypes: Mapping[str, torch.dtype] | None = None,
        staging_bytes: float = math.inf,
        before_pruning: Callable[[], None] | None = None,
    ) -> float:
        """Start a snapshot after waiting for the previous one, and return as soon as the tensors may change again.

        Args:
            step: The number of steps committed so far, which names the folder. A snapshot of the same step is replaced.
            tensors: The tensors by name. Names that start with `rank-{rank}/` belong to this rank. Any other tensor
                must be equal on all ranks that use its name, and is written once.
            state: This rank's non-tensor state. See `jsonstate` for the supported types.
            shared: State that is equal on all ranks. Rank 0's copy is stored.
            wait: If True, skip staging and return only when the snapshot is durable.
            memory: If given, write to this in-memory folder (see `recovery.in_memory`) instead of the disk.
            frozen: Names of tensors that are not expected to change (`FrozenTensors`). They are written without
                a copy, so the first save that includes them waits for the disk.
            best_steps: Steps ordered by validation loss, best first. Retention keeps the first one that is on disk.
            stable_step: Retention also keeps the newest snapshot up to this step.
            pinned_steps: Retention also keeps the snapshots of these steps.
            dtypes: The dtype to store a tensor in, if not its own.
            staging_bytes: Limit of the host memory for copies. Files that exceed it are written before this returns.
            before_pruning: Runs in the writer thread while the older snapshots still exist, and may use `group`.

        Returns:
            The seconds for which the caller was blocked, as an estimate for later saves. This excludes waiting for an
            earlier save, waiting because of `wait`, and waiting in a save that writes frozen tensors for the first
            time.

        Raises:
            CheckpointError: If an earlier save failed, in which case this one is not started, or if this save fails
                with `wait`. Also raised on all ranks if the state is not JSON-serializable, a name belongs to another
                rank, or a tensor is not dense.
        """
        self.wait()
        start = time.perf_counter()
        try:
            self._check_saveable(tensors)
            texts = {rank_file(self._target.rank): jsonstate.dumps(state, where="state")}
            if self._target.rank == 0:
                texts[SHARED] = jsonstate.dumps(shared or {}, where="shared")
            unchanged = self._find_unchanged_tensors({name: tensors[name] for name in frozen if owner_of(name) is None})
            changing = {name: tensor for name, tensor in tensors.items() if name not in unchanged.tensors}
            streams = {name: TensorStream.from_tensor(t, (dtypes or {}).get(name)) for name, t in changing.items()}
            content = SnapshotContent(
                step,
                streams,
                texts,
                unchanged,
                best_steps,
                stable_step=stable_step,
                pinned_steps=pinned_steps,
                before_pruning=before_pruning,
            )
        except Exception as problem:  # The other ranks wait for an answer, so it is raised on all of them.
            content = SnapshotContent(step, problem=problem)
        target, writes_frozen = self._target, False
        with self._deferring_errors(step):
            work = assign_files(target, content, target.folder if memory is None else rank_folder(memory, target.rank))
            writes_frozen = bool(work.index.files(FROZEN, rank=target.rank) - work.linked)
            content, work = self._stage(content, work, 0 if wait else staging_bytes)
            if memory is None:
                live = [file.name for file in work.files if content.live.is_pending(file.name)]
                if any_rank(target.group, bool(live) and not wait, doing=f"saving the snapshot of step {step}"):
                    content = dataclasses.replace(content, live=LiveFiles(live, is_shared=True))
            for device in {local_shard(tensor).device for tensor in tensors.values()}:
                Event(device).synchronize()  # the writer thread does not use this thread's stream
            thread = threading.Thread(target=self._write, args=(content, work, memory), name="snapshot-writer")
            thread.start()
            self._thread = thread
        staging_s = time.perf_counter() - start
        if self._thread is not None:
            content.live.wait()
        if wait or content.problem is not None:
            self.wait()
        return staging_s if wait or writes_frozen else time.perf_counter() - start

    def wait(self) -> None:
        """Block until the pending save is durable. If it failed, raise its error once."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
            self._is_written.clear()
        error, self._error = self._error, None
        if error is not None:
            raise error

    def wait_until_durable(self) -> None:
        """Do what `wait` does, but return while `after_write` is still running."""
        while self.writing and not self._is_written.wait(0.01):
            pass
        self.check()

    def check(self) -> None:
        """Raise the error of a finished save once, without waiting for a pending one."""
        if not self.writing:
            self.wait()

    @property
    def target(self) -> SnapshotTarget:
        """Where snapshots are written, and by which ranks."""
        return self._target

    @property
    def writing(self) -> bool:
        """Whether a save is under way."""
        return self._thread is not None and self._thread.is_alive()

    def close(self) -> None:
        """Wait for the pending save, raising its error if any, and free the staging buffers."""
        try:
            self.wait()
        finally:
            self._staging = Staging()

    def __enter__(self) -> Snapshots:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def _find_unchanged_tensors(self, tensors: Mapping[str, Tensor]) -> FrozenTensors:
        """Return the frozen tensors that have not changed between saves. An EMA, for example, does change."""
        known = self._frozen_digests
        candidates = {name: tensor for name, tensor in tensors.items() if known.get(name, "") is not None}
        current = FrozenTensors.from_tensors(candidates).digests
        known |= {name: digest if known.get(name, digest) == digest else None for name, digest in current.items()}
        digests = {name: digest for name, digest in current.items() if known[name]}
        return FrozenTensors({name: tensors[name] for name in digests}, digests)

    def _stage(
        self, content: SnapshotContent, work: Assignment, limit_bytes: float
    ) -> tuple[SnapshotContent, Assignment]:
        """Copy tensors to host memory up to `limit_bytes`, and order the files so that uncopied ones go first."""
        changing = [file for file in work.files if not file.name.startswith(FROZEN)]
        self.stageable_bytes = sum(file.bytes for file in changing)
        tensors = {name: content.tensors[name] for file in changing for name in file.tensors}
        live = {file.name for file in work.files} - work.linked
        if staged := select_files_within(changing, limit_bytes):
            try:
                tensors |= self._staging.copy({name: tensors[name] for file in staged for name in file.tensors})
                live -= {file.name for file in staged}
            except (RuntimeError, MemoryError) as error:
                LOG.warning("the snapshot could not be staged, so training waits for the disk: %s", error)
        return (
            dataclasses.replace(content, tensors=tensors, live=LiveFiles(live)),
            dataclasses.replace(work, files=sorted(work.files, key=lambda file: file.name not in live)),
        )

    def _write(self, content: SnapshotContent, work: Assignment, memory: Path | None) -> None:
        try:
            with self._deferring_errors(content.step, BaseException):
                if memory is None:
                    try:
                        write_snapshot(self._target, content, work)
                    except PartlyWritten:
                        self._after_publish()
                        raise
                else:
                    write_in_memory(self._target, memory, content, work)
                self._is_written.set()
                self._after_write(memory is not None)
                if memory is None:
                    self._after_publish()
        finally:
            content.live.release()

    @contextlib.contextmanager
    def _deferring_errors(self, step: int, caught: type[BaseException] = Exception) -> Iterator[None]:
        """Log an error, and keep it for the next call to `wait`."""
        try:
            yield
        except CheckpointError as error:
            self._error = error
        except caught as error:
            self._error = wrap_unexpected_error(error)
            self._error.__cause__ = error
        else:
            return
        LOG.error("snapshot of step %d: %s", step, self._error, exc_info=self._error.__cause__)

    def _check_saveable(self, tensors: Mapping[str, Tensor]) -> None:
        for name, tensor in tensors.items():
            if owner_of(name) not in (None, self._target.rank):
                raise CheckpointError(
                    "Cannot save a tensor whose name has another rank's prefix.",
                    field="tensors",
                    found=name,
                    expected=f"rank-{self._target.rank}/... or a name without a rank",
                    next_step="Use this rank's prefix, or no prefix if all ranks hold the same tensor.",
                )
            if tensor.layout is not torch.strided or tensor.is_meta:
                raise CheckpointError(
                    "Only dense tensors with data can be saved.",
                    field=name,
                    found="a meta tensor" if tensor.is_meta else str(tensor.layout),
                    expected="torch.strided",
                    next_step="Make it dense, or leave it out.",
                )


def best_interval_s(cost_s: float, between_failures_s: float) -> float:
    """Return the optimal seconds between snapshots, given the cost of one and the job's mean time between failures."""
    cost_s, between_failures_s = max(cost_s, MIN_DURATION_S), max(between_failures_s, MIN_DURATION_S)
    if cost_s >= 2.0 * between_failures_s:
        return between_failures_s
    share = cost_s / (2.0 * between_failures_s)
    return math.sqrt(2.0 * cost_s * between_failures_s) * (1.0 + math.sqrt(share) / 3.0 + share / 9.0) - cost_s


def between_failures_s(stated_s: float, trained_s: float, failures: int) -> float:
    """Estimate the mean time between failures from the run's history, counting the configured value as one sample."""
    return (stated_s + trained_s) / (1 + failures)
