"""Save the full training state in snapshots, and restore it from them.

Replicas that have drifted apart must not be saved as if they were one model. Before each snapshot, the ranks therefore
compare a digest of some elements of every trainable parameter. Only if the digests differ do they exchange the
elements, because different hardware may round an update differently.
"""

from __future__ import annotations

import contextlib
import json
import math
import shutil
import socket
import time
from collections.abc import Callable, Container, Mapping
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from trainingkit.cluster.machine import staging_limit
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat.ddp import ignored_names
from trainingkit.compat.parallel import local_shard
from trainingkit.config.phase import PhaseSection
from trainingkit.config.recipe import Recipe
from trainingkit.core import records
from trainingkit.core.errors import CheckpointError, StepError, StorageError
from trainingkit.core.failpoints import failpoint
from trainingkit.core.logging import Detail
from trainingkit.core.space_wait import SpaceWait
from trainingkit.core.units import format_bytes, format_seconds, parse_seconds
from trainingkit.device import is_gpu
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.recovery import (
    Snapshots,
    SnapshotStatus,
    attach_tensors,
    detach_tensors,
    read_shared,
    restore_training,
    training_tensors,
)
from trainingkit.recovery.all_ranks import any_rank, on_all_ranks, run_together
from trainingkit.recovery.bucket import DamagedInBucket, KeptSteps, Uploads, locate_in_bucket
from trainingkit.recovery.diskspace import DiskFull, NotWritten, PartlyWritten
from trainingkit.recovery.in_memory import has_memory_id, memory_folder, restore_from_memory, retired_memory_folders
from trainingkit.recovery.layout import published_path
from trainingkit.recovery.locate import LocatedSnapshot, find_together, locate
from trainingkit.recovery.mirror import mirror_records, reconcile_folders
from trainingkit.recovery.pretrained import PRETRAINED, agreed_digests, check_pretrained, pretrained_digests
from trainingkit.recovery.reading import IMPROVEMENTS, VALIDATION, materialize
from trainingkit.recovery.snapshots import between_failures_s
from trainingkit.recovery.training_state import model_tensors, unwrap_model
from trainingkit.recovery.writing import explained_write_errors
from trainingkit.sync.contract import ACCUMULATED, PERIOD, Sync, is_local_steps
from trainingkit.sync.local_steps.state import GRADIENTS_KEY, is_settled
from trainingkit.sync.script.drift import exceeds_rounding
from trainingkit.trainer.checkpoint import rank_state
from trainingkit.trainer.checkpoint.collection import ShardCollector, spans_disks
from trainingkit.trainer.checkpoint.optimizer_settings import sample_elements
from trainingkit.trainer.checkpoint.phase_start import earlier_snapshot, load_training_state
from trainingkit.trainer.checkpoint.rank_state import (
    MESH,
    REFERENCE_WEIGHT,
    read_rank,
    seed_new_rank,
    was_model_parallel,
)
from trainingkit.trainer.checkpoint.snapshot_interval import failure_history, make_schedule
from trainingkit.trainer.checkpoint.stored_groups import StoredGroups
from trainingkit.trainer.evaluate import eval_limit
from trainingkit.trainer.resume_advice import no_snapshot_error
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.state.rng import random_state, set_random_state
from trainingkit.trainer.state.train_state import TENSORS, TrainState

SAMPLE_ELEMENTS = 32
_COMPARING = "comparing the replicas"


class Checkpointer:
    """Saves and restores the model, optimizer, LR schedule, sync state, RNG state and loop state.

    Args:
        notify: Called with (event, text) for notices to the user, for example about a damaged snapshot.

    Attributes:
        stored_groups: Keeps the restored snapshot's parameter groups until its journal has been replayed.
        uploads: Copies the snapshots to the run's bucket, if it has one.
        without_sync_state: The restored snapshot, if its synchronizer's state was dropped because the mesh has changed
            or a disk of a split model is lost.
    """

    def __init__(self, session: Session, state: TrainState, sync: Sync, notify: Callable[[str, str], None]) -> None:
        config, section, data = state.config, state.config.snapshot, state.data
        self._validation = ""  # identifies the validation samples, without which losses are not comparable
        if data and isinstance(config, Recipe):
            self._validation = f"{data.sha256}:{eval_limit(config, data, state.model) or 0}"
        self._stable_step = 0  # the last step before the learning rate decays, if its snapshot is kept
        if section.keep_stable and isinstance(config, Recipe) and config.run.steps:
            self._stable_step = config.schedule_section().decay_start(config.run.steps) or 0
        self._session = session
        self._config = config
        self._model = state.local_model
        self._parallel = state.parallel
        self._optimizer = state.optimizer
        self.stored_groups = StoredGroups(state.local_model, state.optimizer, state.rate)
        self._rate = state.rate
        self.without_sync_state: LocatedSnapshot | None = None
        self._sync = sync
        self._has_reported_staging = False
        self._notify = notify
        self.saved_step = 0
        self._writing_step = 0
        self._pretrained = pretrained_digests(state.model)
        self._improvements: list[tuple[int, float]] = []
        self._may_lack_best = False
        self._has_evaluated = False
        self._last_failure: str | None = None
        self._has_failed = False  # Whether no disk has the snapshot of `saved_step`.
        self._replicas = ReplicaCheck(session, dict(unwrap_model(self._model).named_parameters()))
        self._mirror_records = partial(mirror_records, session.run, session.disks, session.snapshot_group)
        self._memory_every = section.memory_every
        self._partly_written: PartlyWritten | None = None
        self._frees_memory = session.place.local_rank == 0 or session.disks.is_leader
        self._memory: Path | None = None
        self._schedule = make_schedule(
            section.every,
            between_failures_s=self._between_failures_s,
            decides=session.rank == 0,
            notify=self._report_interval,
            max_interval=section.max_interval,
        )
        self._snapshots = Snapshots(
            session.run.snapshots,
            keep=section.keep,
            rank=session.rank,
            world_size=session.world_size,
            group=session.snapshot_group,
            disks=session.disks,
            after_write=self._after_write,
            after_publish=lambda: self.uploads.after_save(self._writing_step, self._kept_steps),
            warn=lambda text: notify("damaged", f"Warning: {text}"),
        )
        self.uploads = Uploads(session.run, self._snapshots.target, notify, is_elastic=session.membership is not None)
        self._kept_steps = self._list_kept_steps()
        self._collector: ShardCollector | None = None
        if isinstance(config, Recipe) and section.collect and spans_disks(session):
            has_adapters = config.lora.rank > 0 and config.model_section().is_pretrained()
            self._collector = ShardCollector(session, self._snapshots, notify, has_adapters=has_adapters)

    def state_dict(self) -> dict[str, Any]:
        """Return the state that a replacement checkpointer needs, such as the best validation loss so far."""
        return {PRETRAINED: self._pretrained, IMPROVEMENTS: self._improvements, "memory": self._memory}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Take over from the checkpointer of a runtime that was rebuilt in mid-run."""
        self._pretrained, self._improvements = state_dict[PRETRAINED], state_dict[IMPROVEMENTS]
        self._may_lack_best = True
        self._memory = state_dict.get("memory")
        if "memory" not in state_dict and self._memory_every:
            self._memory, _ = self._find_in_memory_snapshots()

    def abandon(self) -> None:
        """Wait until the pending snapshot finishes or fails because of a lost rank, then free the staging buffers."""
        with contextlib.suppress(CheckpointError):
            self._snapshots.close()

    def requests_snapshot(self) -> bool:
        """Return whether this rank requests a snapshot after the current step."""
        return self._schedule.requests_snapshot()

    def due(self, step: int, step_s: float, *, agreed: bool) -> bool:
        """Record the step time and return whether a snapshot is due. `agreed` means that some rank requested one."""
        self._schedule.after_step(step_s, writing=self._snapshots.writing)
        return self._schedule.due(step, agreed=agreed) or 0 < step == self._stable_step

    def due_in_memory(self, step: int) -> bool:
        """Return whether an in-memory snapshot is due after this step."""
        return self._memory is not None and step % self._memory_every == 0

    def improves(self, step: int, loss: float) -> bool:
        """Record a validation loss, and return whether `snapshot.keep_best` requires a snapshot of this step."""
        self._has_evaluated = True
        best = self._improvements[0][1] if self._improvements else math.inf
        if not (self._config.snapshot.keep_best and step > 0 and loss < best):
            # A lost rank may have interrupted this step's snapshot.
            return self.saved_step == 0 and self._improvements[:1] == [(step, loss)]
        self._improvements.insert(0, (step, loss))
        return True

    def finish_update(self) -> None:
        """Apply the delayed update of an overlapped exchange, so that a snapshot includes its own step's update."""
        self._sync.finish_update()

    def save(
        self, step: int, extra: dict[str, Any], *, wait: bool = False, in_memory: bool = False, is_last: bool = False
    ) -> None:
        """Take a snapshot after `step`. The model's buffers must already be equal on all ranks.

        If the previous snapshot could not be written, this reports it and proceeds.

        Args:
            extra: This rank's loop state. It holds JSON values, and tensors under the key `TENSORS`.
            is_last: Whether the run ends here. It is then enough that some disk has the snapshot; see `close`.

        Raises:
            CheckpointError: If `wait` is set and this save fails, or if an earlier save failed permanently.
            StepError: If the replicas have drifted apart.
        """
        self.wait()
        training, rest = training_tensors(self._model, self._optimizer)
        dtypes = {
            name: tensor.dtype for name, tensor in training.items()
        }  # local steps keep the shared weights in fp32
        if self._parallel is None:
            tensors, sync = rank_state.collect_rank_state(training, self._sync.state_views(), self._session.rank)
        else:
            tensors, sync = rank_state.collect_mesh_state(
                self._parallel, training, self._sync.state_views(), self._session
            )
            assert isinstance(self._sync, MeshSync)
            extra = {**extra, MESH: str(self._parallel.mesh.degrees), REFERENCE_WEIGHT: self._sync.reference_weight}
        own, extra_outline = detach_tensors(extra.get(TENSORS) or {}, f"rank-{self._session.rank}/kept")
        state = {
            "training": rest,
            "rate": self._rate.state_dict() if self._rate else None,
            "sync": sync,
            "random": random_state(),
            **extra,
            TENSORS: extra_outline,
        }
        self._replicas.verify(step, self._select_trainable(tensors))
        omitted = {f"model/{name}" for name in self._pretrained}
        self._kept_steps = kept = self._list_kept_steps()
        save = partial(
            self._snapshots.save,
            step,
            {name: tensor for name, tensor in tensors.items() if name not in omitted} | own,
            state,
            shared={PRETRAINED: self._pretrained, IMPROVEMENTS: self._improvements, VALIDATION: self._validation},
            frozen=list(self._select_frozen()),
            best_steps=kept.best,
            stable_step=kept.stable,
            pinned_steps=kept.pinned,
            dtypes=dtypes,
            staging_bytes=0 if wait else self._staging_bytes,
            before_pruning=self._collector and partial(self._collector.share_adapters, step, shows_progress=wait),
        )
        if in_memory:
            save(memory=self._memory)
            return
        started_s = time.perf_counter()
        self._writing_step = step
        self._partly_written = None
        try:
            self._schedule.saved(save(wait=wait))
        except PartlyWritten as error:
            if not is_last:
                raise
            self._partly_written = error
        if not wait and not self._has_reported_staging:
            self._report_staging_limit(self._snapshots.stageable_bytes, time.perf_counter() - started_s)
        self.saved_step = step
        self._has_failed = False

    def _list_kept_steps(self) -> KeptSteps:
        best = [step for step, _ in self._improvements]
        pinned = [step for step, loss in self._improvements if loss == math.inf]
        return KeptSteps(self._config.snapshot.keep, best, self._stable_step, pinned)

    def upload_last(self, time_left_s: Callable[[], float], notify: Callable[[str], None]) -> StorageError | None:
        """Wait until the run's bucket has the last snapshot. All ranks must call this. See `Uploads.finish`."""
        self._wait_for_last()
        if not self.saved_step:
            return None
        kept = self._list_kept_steps()
        patience_s = self._config.sync.timeout_s
        return self.uploads.finish(self.saved_step, kept, patience_s=patience_s, time_left_s=time_left_s, notify=notify)

    def save_only_copy(self, step: int, extra: dict[str, Any], notify: Callable[[str], None]) -> None:
        """Take the snapshot with which the run ends, and repeat it until a disk has room. All ranks must call this.

        Args:
            notify: Shows a message at once.

        Raises:
            DiskFull: If the user has ended the wait on any rank. See `save` for the other errors.
        """
        with SpaceWait(self._session.run, step, notify) as space:
            while True:
                try:
                    self.save(step, extra, wait=True, is_last=True)
                    return
                except DiskFull as error:
                    pause = partial(space.pause, error)
                    if not all(on_all_ranks(self._session.snapshot_group, pause, doing="waiting for disk space")):
                        raise

    def is_saved(self, step: int) -> bool:
        """Return whether some disk has `step`, after waiting for its snapshot. This is the same on all ranks."""
        if step > self.saved_step:
            return False
        if self._collector is not None:
            self._collector.announce_pending()
        try:
            self._wait_for_last()
        except NotWritten:
            self._has_failed = True
        return not self._has_failed

    @cached_property
    def _staging_bytes(self) -> int:
        """The byte limit from `snapshot.staging`. Free memory is measured on first use, once training has started."""
        on_gpu, local_ranks = is_gpu(self._session.device), self._session.place.local_world_size
        budgeted = self._config.memory.budget is not None
        setting, elastic = self._config.snapshot.staging, self._session.is_elastic
        return staging_limit(setting, on_gpu=on_gpu, budgeted=budgeted, elastic=elastic, local_ranks=local_ranks)

    def _report_staging_limit(self, needed_bytes: int, blocked_s: float) -> None:
        """Tell the user if a snapshot exceeded `snapshot.staging`, which makes training wait for the disk."""
        if needed_bytes <= self._staging_bytes:
            return
        self._has_reported_staging = True
        enough_mb = math.ceil(1.1 * needed_bytes / 1e6)  # other ranks may write a little more
        settings = f"snapshot.staging = '{enough_mb}MB'"
        if (budget := self._config.memory.budget_bytes) and not is_gpu(self._session.device):
            # On a CPU, the staged copy counts against the budget, and exceeding that stops the run.
            settings += f" and memory.budget = '{math.ceil(budget / 1e6) + enough_mb}MB'"
        self._notify(
            "snapshot",
            f"Training waited {format_seconds(blocked_s)} for the disk: this worker writes "
            f"{format_bytes(needed_bytes)} per snapshot and may stage {format_bytes(self._staging_bytes)} in memory. "
            f"If memory allows, set {settings} to write in the background.",
        )

    def _select_trainable(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Select the parameters that the replicas train together from a snapshot's tensors."""
        module = unwrap_model(self._model)
        ignored = ignored_names(module)
        names = [name for name, p in module.named_parameters() if p.requires_grad and name not in ignored]
        return {name: tensors[f"model/{name}"] for name in names if f"model/{name}" in tensors}

    def _select_frozen(self) -> dict[str, torch.Tensor]:
        """Return the frozen parameters that snapshots must store, because the recipe cannot load them again."""
        return {
            f"model/{name}": tensor
            for name, tensor in model_tensors(unwrap_model(self._model)).items()
            if isinstance(tensor, nn.Parameter) and not tensor.requires_grad and name not in self._pretrained
        }

    def _after_write(self, in_memory: bool) -> None:
        if not in_memory:
            self._last_failure = None
            disks = self._session.disks
            if disks.is_leader and not disks.shared:  # This runs only if the save has succeeded on every disk.
                self._session.run.record_copied_step(self._writing_step)
        self._mirror_records()

    def check(self) -> None:
        """Report a failed background write without blocking. Raise errors that a retry cannot fix."""
        self._report_failed_save(self._snapshots.check)
        if self._collector is not None:
            self._collector.report_problem()

    def wait(self) -> None:
        """Block until the pending snapshot is on disk or has failed."""
        self._report_failed_save(self._snapshots.wait)

    def _report_failed_save(self, check_write: Callable[[], None]) -> None:
        try:
            check_write()
        except NotWritten as error:
            self._partly_written = error if isinstance(error, PartlyWritten) else None
            self._has_failed = self._partly_written is None
            if error.problem == self._last_failure:
                return
            self._last_failure = error.problem
            self._notify(
                "snapshot",
                f"{error.problem} Found: {error.found}. Training continues, and the next snapshot tries again.",
            )

    def restore(self) -> tuple[int, dict[str, Any]] | None:
        """Load the newest intact snapshot and return its step and this rank's loop state, or None for a new run.

        Raises:
            CheckpointError: If snapshots exist but all of them are damaged.
        """
        while True:
            try:
                restored = self._restore_newest()
            except DamagedInBucket as error:  # It shows only in a download, and those precede any change of the model.
                self.uploads.reject(str(error.field))
                self._notify("damaged", f"A snapshot in the bucket is damaged and is not used: {error.problem}")
            else:
                self.uploads.begin(restored and restored[0], self._list_kept_steps())
                return restored

    def _restore_newest(self) -> tuple[int, dict[str, Any]] | None:
        session = self._session
        snapshot = self._find_newest()
        if snapshot is None:
            self._pretrained = agreed_digests(self._pretrained, session.snapshot_group)
            return None
        old = snapshot.world_size
        self._restore_shared(snapshot)
        if snapshot.lost_ranks:
            self._notify("resume", rank_state.describe_lost(snapshot))
        if self._parallel is not None or was_model_parallel(snapshot):
            restored, state, tensors, text = rank_state.read_mesh_state(
                snapshot, session, self._parallel, self._model, self._optimizer, self._pretrained
            )
            if text:
                self._notify("resume", text)
            self.without_sync_state = snapshot if text or snapshot.lost_ranks else None
        else:
            tensors, state = read_rank(snapshot, session.rank % old)
            restored = rank_state.restore_rank_state(tensors, state, session.rank % old)
            restored = self._adapt_to_ranks(snapshot, old, restored)
        restored = self.stored_groups.enter(state, restored)
        restore = partial(
            restore_training, self._model, self._optimizer, restored.training, restored.rest, omitted=self._pretrained
        )
        for note in run_together(session.snapshot_group, restore, doing="reading a snapshot"):
            self._notify("resume", note)
        self._replicas = ReplicaCheck(session, dict(unwrap_model(self._model).named_parameters()))
        if self._rate is not None and state["rate"] is not None:
            self._rate.load_state_dict(state["rate"])
        load_sync = partial(_with_gradient_state_loaded, restored.sync)
        self._sync.load_state_dict(run_together(session.snapshot_group, load_sync, doing="reading a snapshot"))
        if isinstance(self._sync, MeshSync):
            self._sync.restore_reference_weight(state[REFERENCE_WEIGHT])
        if rank_state.keeps_place(session, state, old):
            set_random_state(state["random"])
        else:
            seed_new_rank(self._config.run.seed, session.data_rank, snapshot.step)
        self.saved_step = snapshot.step
        kept = materialize(attach_tensors(state.get(TENSORS) or {}, tensors))
        if self._collector is not None:
            for step in sorted({snapshot.step, *(best for best, _ in self._improvements[:1])}):
                self._collector.share_adapters(step)
        return snapshot.step, {**state, TENSORS: kept}

    def load_earlier_run(self, phase: PhaseSection) -> dict[str, Any]:
        """Load the weights and the optimizer state with which a phase begins, and return a saved loop state."""
        with earlier_snapshot(phase, self._session.run, self._snapshots.target, self._notify) as snapshot:
            self._fetch_and_verify(snapshot)
            state = load_training_state(
                snapshot, self._session, self._parallel, self._model, self._optimizer, self._pretrained
            )
        self._replicas = ReplicaCheck(self._session, dict(unwrap_model(self._model).named_parameters()))
        self._sync.load_state_dict({})  # Local steps then take their shared weights from the model.
        return state

    def verify_snapshots(self) -> list[SnapshotStatus]:
        """Verify the snapshots on this rank's disk, newest first. All ranks must call this while none is saving."""
        return find_together(self._snapshots.target)

    def _find_newest(self) -> LocatedSnapshot | None:
        """Find the newest usable snapshot in the hosts' memory or on their disks, and report those that are skipped."""
        session = self._session
        reconcile_folders(session.run, session.disks, session.snapshot_group)
        self._recover_from_memory()
        snapshot, damaged = locate(self._snapshots.target, self._notify)
        if access := self.uploads.agree():
            target, rejected = self._snapshots.target, self.uploads.damaged
            snapshot = locate_in_bucket(session.run, target, access, snapshot, rejected, self._notify)
            if snapshot is not None:  # The disks need not have all shards of a snapshot that is in the bucket.
                damaged = [candidate for candidate in damaged if candidate.step > snapshot.step and not rejected]
        for candidate in damaged:
            how = "was not finished" if candidate.unfinished else "is damaged"
            self._notify("damaged", f"Snapshot of step {candidate.step} {how} and is not used: {candidate.problem}")
        if snapshot is None and any(not candidate.unfinished for candidate in damaged):
            raise no_snapshot_error(session.run, damaged)
        return snapshot

    def _fetch_and_verify(self, snapshot: LocatedSnapshot) -> dict[str, Any]:
        """Fetch the files that all ranks need, verify the pretrained weights, and return the shared state."""
        replicated = self._parallel is None
        if replicated:
            own = snapshot.own_files(snapshot.surviving(self._session.rank % snapshot.world_size))
            snapshot.fetch(snapshot.common_files() | own, self._select_frozen())
        else:
            snapshot.fetch(set())
        shared = read_shared(snapshot.path)
        # Weights that the snapshot does store replace the loaded ones, so later snapshots must store them too.
        loaded, self._pretrained = self._pretrained, shared.get(PRETRAINED, {})
        verify = partial(check_pretrained, loaded, self._pretrained)
        run_together(self._session.snapshot_group, verify, doing="verifying the pretrained weights")
        return shared

    def _restore_shared(self, snapshot: LocatedSnapshot) -> None:
        """Fetch and verify what all ranks need, and restore the keep-best state."""
        shared = self._fetch_and_verify(snapshot)
        self._improvements = shared.get(IMPROVEMENTS, []) if self._config.snapshot.keep_best else []
        validation = on_all_ranks(self._session.snapshot_group, lambda: self._validation, doing="resuming")[0]
        if self._improvements and shared.get(VALIDATION) != validation:
            # Later losses cannot show that a snapshot is as good as the previous best, so retention keeps that one.
            best, *others = self._improvements
            self._improvements = [(best[0], math.inf), *(each for each in others if each[1] == math.inf)]
            self._notify("resume", "The data or eval.samples has changed, so the best validation loss is reset.")
        if self._has_earlier_best(snapshot.step):
            if not self._session.disks.shared:
                self._fetch_best()
            self._look_for_best()

    def share_best(
        self,
        step: int,
        *,
        is_last: bool = False,
        leaving: Container[int] = (),
        before_copy: Callable[[], object] = bool,
    ) -> None:
        """After a change of members, copy the best snapshot to the disks that lack it. All ranks must call this.

        Where "auto" takes local steps, a copy takes minutes. It then waits for an evaluation, which may replace it.

        Args:
            is_last: Whether these members take no further step together, so that the copy cannot wait.
            leaving: The ranks that the run continues without. It does not pause if only they lack the snapshot.
            before_copy: Saves the state, if the copy may outlast `run.grace_s`.
        """
        is_slow = self._config.sync.setting.is_auto and self._sync.local_steps
        if is_slow and not (self._has_evaluated or is_last):
            return
        may_lack_best = self._may_lack_best
        self._may_lack_best = False
        if not (may_lack_best and self._has_earlier_best(step)):
            return
        self.wait()
        has_best = self._look_for_best()
        if self._session.disks.shared or not any(has_best):
            return
        if all(found or rank in leaving for rank, found in enumerate(has_best)):
            return
        failpoint("best.copy")
        try:
            before_copy()
            self._fetch_best()
        except NotWritten as error:
            self._notify("snapshot", f"The best snapshot could not be copied to every host. {error.problem}")

    def _has_earlier_best(self, step: int) -> bool:
        """Return whether each disk needs a whole best snapshot, besides the snapshot of `step`."""
        return self._parallel is None and bool(self._improvements) and self._improvements[0][0] != step

    def _look_for_best(self) -> list[bool]:
        """Return whether each rank's disk has the best snapshot, and tell the user if none has it."""
        step = self._improvements[0][0]
        path = published_path(self._session.run.snapshots, step)
        has_best = on_all_ranks(self._session.snapshot_group, path.exists, doing="looking for the best snapshot")
        if not any(has_best):
            text = f"No current host has the best snapshot (step {step}), so the run continues without it."
            self._notify("snapshot", f"{text} It is copied if a host that has it joins again.")
        return has_best

    def _fetch_best(self) -> None:
        best, _ = locate(self._snapshots.target, self._notify, step=self._improvements[0][0])
        if best is not None:
            files = set[str]() if best.is_local else best.common_files() | best.own_files(best.surviving(0))
            best.fetch(files, self._select_frozen())

    def secure_best(self) -> None:
        """In an elastic run, wait for a best snapshot. If a lost rank interrupts it, it can then be taken again."""
        if self._session.is_elastic and self._session.world_size > 1:
            self._report_failed_save(self._snapshots.wait_until_durable)

    def _adapt_to_ranks(
        self, snapshot: LocatedSnapshot, old_world_size: int, restored: rank_state.RestoredState
    ) -> rank_state.RestoredState:
        """Convert the restored state if the number of ranks or the sync method has changed."""
        rank, ranks = self._session.rank, self._session.world_size
        if PERIOD in restored.sync and self._sync.hidden is None:
            updated = snapshot.step - restored.sync[PERIOD]["steps"]
            self._notify("resume", f"The snapshot's samples after step {updated} are skipped: their update is missing.")
        if is_local_steps(restored.sync):
            if old_world_size == ranks and self._sync.continues(restored.sync):
                return restored
            if rank_state.has_finished(snapshot, self._config.run.steps) and is_settled(restored.sync):
                # The shared weights are the run's result. Adding the residuals would give this host a different one.
                return replace(restored, sync={})
            restored, text = rank_state.convert_local_steps(
                partial(read_rank, snapshot), old_world_size, (rank, ranks), self._sync
            )
        elif old_world_size != ranks:
            # Plain DDP keeps nothing per rank, so one old rank stands for all.
            sync_tensors, _ = detach_tensors(restored.sync, "sync")
            has_own_state = bool(sync_tensors or restored.sync.get(ACCUMULATED))
            has_state = any_rank(self._session.snapshot_group, has_own_state, doing="reading a snapshot")
            is_stateless = not (has_state or snapshot.has_rank_tensors)
            sync = rank_state.resize_sync_state(partial(read_rank, snapshot), 1 if is_stateless else old_world_size)
            is_global = self._config.batch.global_size is not None
            text = rank_state.describe_resize(old_world_size, ranks, scales_batch=not is_global)
            restored = replace(restored, sync=sync)
        else:
            return restored
        self._notify("resume", text)
        return restored

    def _recover_from_memory(self) -> None:
        """Move a newer in-memory snapshot to disk, even if `snapshot.memory_every` has been turned off since."""
        target = self._snapshots.target
        doing = "opening the memory"
        has_id = run_together(
            target.group, lambda: target.disks.is_leader and has_memory_id(target.folder), doing=doing
        )
        if not any_rank(target.group, has_id or bool(self._memory_every), doing=doing):
            return
        memory, former = self._find_in_memory_snapshots()
        assert memory is not None
        self._memory = memory if self._memory_every else None
        try:
            rescued = restore_from_memory(target, memory, frees_memory=self._frees_memory, former=former)
        except NotWritten as error:
            self._notify("snapshot", f"{error.problem} Found: {error.found}. A snapshot in memory was not used.")
            return
        if rescued is not None:
            step, on_disk = rescued
            older = f"the newest on disk was from step {on_disk}" if on_disk else "there was none on disk"
            self._notify("snapshot", f"Snapshot of step {step} was restored from the hosts' memory: {older}.")

    def _find_in_memory_snapshots(self) -> tuple[Path | None, list[Path]]:
        group, leader = self._session.snapshot_group, self._session.disks.leader
        return on_all_ranks(group, self._memory_folders, doing="opening the memory")[leader]

    def _memory_folders(self) -> tuple[Path | None, list[Path]]:
        """Return the current and pre-rollback folders of in-memory snapshots. Only one rank per disk looks them up."""
        target = self._snapshots.target
        if not target.disks.is_leader:
            return None, []
        with explained_write_errors(target.folder, 0):
            target.folder.mkdir(parents=True, exist_ok=True)
            return memory_folder(target.folder), retired_memory_folders(target.folder)

    def _between_failures_s(self) -> float:
        """Estimate the mean time between failures from `snapshot.mtbf` and the run's records."""
        history = records.read_outline(self._session.run.metrics(self._session.rank))
        stated_s = parse_seconds(self._config.snapshot.mtbf, field="snapshot.mtbf")
        return between_failures_s(stated_s, *failure_history(history, attempt=self._session.attempt))

    def _report_interval(self, interval_s: float, reason: str) -> None:
        self._notify("snapshot", Detail(f"The snapshot interval is now {format_seconds(interval_s)}: {reason}."))
        self._session.record_decision(self.saved_step, "snapshot interval", interval_s, reason)

    @property
    def missing_snapshot(self) -> PartlyWritten | None:
        """The write error that left this rank's disk without the latest snapshot while others have it, or None."""
        return None if self._partly_written is None or self._partly_written.is_local else self._partly_written

    def collect(self, *, has_finished: bool) -> None:
        """Gather the last snapshot's shards if they are spread over several disks. All ranks must call this."""
        if self._collector is not None:
            self._wait_for_last()
            if has_finished:
                self._collector.collect_weights(self.saved_step)
            self._collector.report_problem()

    def _wait_for_last(self) -> None:
        try:
            self._snapshots.wait()
        except PartlyWritten as error:
            self._partly_written = error

    def close(self) -> None:
        """Wait for the last snapshot, update the records on all disks and free the memory. All ranks must call this.

        A snapshot that only some disks have is not an error here. Check `missing_snapshot` afterwards.
        """
        self._wait_for_last()
        self._snapshots.close()
        self._mirror_records()
        if self._memory is not None and self._frees_memory:
            shutil.rmtree(self._memory, ignore_errors=True)


class ReplicaCheck:
    """Compares how each replica's weights have changed since `initial`, the weights at the start of this attempt."""

    def __init__(self, session: Session, initial: Mapping[str, Tensor]) -> None:
        self._session = session
        self._initial = _sample_weights(initial) if session.world_size > 1 else {}

    def verify(self, step: int, weights: Mapping[str, Tensor]) -> None:
        """Raise StepError on all ranks if the replicas' `weights` differ by more than rounding errors."""
        session = self._session
        if session.world_size == 1:
            return
        group = session.snapshot_group
        sample = {name: values.to(self._initial.get(name, values)) for name, values in _sample_weights(weights).items()}
        places = session.mesh.coordinates() if session.mesh else {}
        shard = str([place for axis, place in places.items() if axis != "replicate"])
        summary = shard, combined_digest(map(tensor_digest, sample.values()))
        summaries = on_all_ranks(group, lambda: summary, doing=_COMPARING)
        shards = [each for each, _ in summaries]
        if len(set(summaries)) == len(set(shards)):  # Each shard has one digest.
            return
        first = shards.index(shard)
        changes = {name: values.float() - self._initial.get(name, 0.0) for name, values in sample.items()}
        is_disputed = any(each[0] == shard and each != summary for each in summaries)
        published = {name: change.tolist() for name, change in changes.items() if is_disputed and session.rank == first}
        # As text, so that a rank parses only the elements of its own shard.
        text = json.dumps(published)
        reference = json.loads(on_all_ranks(group, lambda: text, doing=_COMPARING)[first])
        shared = (name for name in reference if name in sample)
        drifted = (n for n in shared if exceeds_rounding(changes[n], changes[n].new_tensor(reference[n]), sample[n]))
        for rank, name in enumerate(on_all_ranks(group, lambda: next(drifted, None), doing=_COMPARING)):
            if name is not None:
                other = shards.index(shards[rank])
                hosts = on_all_ranks(group, socket.gethostname, doing=_COMPARING)
                raise StepError(
                    f"The replicas have drifted apart, so step {step} was not saved.",
                    found=f"{name} differs between rank {other} (host {hosts[other]}) and rank {rank} "
                    f"(host {hosts[rank]})",
                    expected="the same weights on all ranks",
                    next_step="Use the same optimizer settings and learning rate on every host, then resume. "
                    "Earlier snapshots are intact.",
                )


def _sample_weights(weights: Mapping[str, Tensor]) -> dict[str, Tensor]:
    parts = {name: local_shard(tensor) for name, tensor in weights.items()}
    return {n: sample_elements(p, SAMPLE_ELEMENTS).real.to("cpu", copy=True) for n, p in parts.items() if p.numel()}


def _with_gradient_state_loaded(sync_state: dict[str, Any]) -> dict[str, Any]:
    """Read a gradient synchronizer's saved tensors into memory. Those of local steps are read later, from disk."""
    lazy = set(sync_state) - {GRADIENTS_KEY} if is_local_steps(sync_state) else ()
    return {key: value if key in lazy else materialize(value) for key, value in sync_state.items()}
