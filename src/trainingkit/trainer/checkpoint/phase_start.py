"""Load the weights and the optimizer state with which a phase begins, from the snapshot of an earlier run.

Each disk links or copies its part of that snapshot into `RUN/phase-start/`. The disks then complete each other as they
do for a resume, so the earlier run is only read, and one host with a whole copy is enough.
"""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Callable, Container, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn
from torch.optim import Optimizer

from trainingkit.config.local_settings import find_moved
from trainingkit.config.phase import PhaseSection
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import CheckpointError, ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.urls import is_url
from trainingkit.data.loader import EARLIER_SOURCES, EXCESS, SOURCES
from trainingkit.parallel.parallel_model import ParallelModel
from trainingkit.recovery import layout, manifest, restore_training
from trainingkit.recovery.all_ranks import run_together
from trainingkit.recovery.bucket import locate_at_url, open_run
from trainingkit.recovery.locate import LocatedSnapshot, locate
from trainingkit.recovery.staging import link_or_copy
from trainingkit.recovery.writing import SnapshotTarget, explained_write_errors
from trainingkit.trainer.checkpoint import rank_state
from trainingkit.trainer.session.session import Session

_DOING = "reading the earlier run's snapshot"


def phase_of(config: KitConfig) -> PhaseSection | None:
    """Return the `[phase]` table of a run that starts from another one."""
    return config.phase if isinstance(config, Recipe) and config.phase.run is not None else None


def open_earlier_run(location: str) -> RunFolder:
    """Return the run folder at a path or a URL."""
    return RunFolder.existing(open_run(location).root if is_url(location) else location)


@contextlib.contextmanager
def earlier_snapshot(
    phase: PhaseSection, run: RunFolder, target: SnapshotTarget, notify: Callable[[str, str], None]
) -> Iterator[LocatedSnapshot]:
    """Yield the verified snapshot that a phase starts from, and then delete the copies. All ranks must call this.

    Raises:
        CheckpointError: If it is damaged, or the hosts together lack a part of it.
    """
    if phase.snapshot_time is None:
        raise ConfigError(
            "Only `trainingkit train` can start a phase.",
            field="phase.run",
            next_step="Use `trainingkit train --from RUN`, or `trainingkit.train(from_run=RUN)`.",
        )
    target = dataclasses.replace(target, folder=run.phase_start, distrusted=set())

    def on_each_disk(action: Callable[[], None]) -> None:
        run_together(target.group, action if target.disks.is_leader else lambda: None, doing=_DOING)

    on_each_disk(partial(_copy_snapshot, phase, target.folder))
    snapshot, damaged = locate(target, notify)
    if phase.run is not None and phase.step is not None and is_url(phase.run):
        snapshot = locate_at_url(phase.run, target, (phase.step, phase.snapshot_time), notify)
    if snapshot is None:
        on_each_disk(partial(_delete_copies, target.folder))
        raise CheckpointError(
            f"The snapshot of step {phase.step} of the earlier run cannot be used.",
            field="--from",
            found=damaged[0].problem if damaged else f"no such snapshot in {phase.run} on any host",
            next_step="Choose another snapshot with --step, or start on the hosts that have this one.",
        )
    yield snapshot
    on_each_disk(partial(_delete_copies, target.folder))


def _copy_snapshot(phase: PhaseSection, folder: Path) -> None:
    source = None if is_url(phase.run or "") else _find_local_snapshot(phase)
    with explained_write_errors(folder, 0):
        _delete_copies(folder)  # An earlier start may have been killed here.
        folder.mkdir(exist_ok=True)
        if source is None:
            return
        contents = manifest.read(source)
        layout.begin(folder, contents.step)
        for name in (*contents.files, manifest.MANIFEST):
            with contextlib.suppress(FileNotFoundError):  # Verifying the copy reports it.
                link_or_copy(source / name, layout.hidden_path(folder, contents.step, "partial") / name)
        layout.publish(folder, contents.step)


def _find_local_snapshot(phase: PhaseSection) -> Path | None:
    """Return this host's copy of the snapshot, which may be below the current folder instead of at the same path."""
    assert phase.run is not None and phase.step is not None
    for root in filter(None, (Path(phase.run), find_moved(Path(phase.run), [Path.cwd()]))):
        path = layout.published_path(RunFolder(root).snapshots, phase.step)
        with contextlib.suppress(manifest.BadManifest, OSError):
            # The recipe may come from another host, which must not get any other snapshot by naming its folder.
            if manifest.read(path).time_s == phase.snapshot_time:
                return path
    return None


def _delete_copies(folder: Path) -> None:
    for entry in layout.list_snapshot_folders(folder):
        layout.remove(folder, entry.step, entry.path)
    with contextlib.suppress(OSError):
        folder.rmdir()


def load_training_state(
    snapshot: LocatedSnapshot,
    session: Session,
    parallel: ParallelModel | None,
    model: nn.Module,
    optimizer: Optimizer,
    omitted: Container[str],
) -> dict[str, Any]:
    """Load the weights and the optimizer's state, but not its settings. Return a rank's saved loop state.

    All replicas get the same state, also after local steps. All ranks must call this.
    """
    if parallel is not None or rank_state.was_model_parallel(snapshot):
        restored, state, _, _ = rank_state.read_mesh_state(
            snapshot, session, parallel, model, optimizer, omitted, may_continue=False
        )
    else:
        tensors, state = rank_state.read_rank(snapshot, 0)
        restored = rank_state.restore_rank_state(tensors, state, 0)
    groups = optimizer.param_groups
    settings = [{key: copy.deepcopy(value) for key, value in group.items() if key != "params"} for group in groups]
    restore = partial(restore_training, model, optimizer, restored.training, restored.rest, omitted=omitted)
    run_together(session.snapshot_group, restore, doing=_DOING)
    for group, own in zip(groups, settings, strict=True):
        for key in group.keys() - own.keys() - {"params"}:
            del group[key]
        group.update(own)
    return state


def data_position(saved: Mapping[str, Any], phase: PhaseSection, seed: int, data: DataInfo) -> dict[str, Any] | None:
    """Return the data position at which a phase begins, or None if it has no source whose order can continue.

    Args:
        saved: The earlier run's loop state.
        seed, data: Those of the phase.
    """
    feed = saved["feed"]
    if not feed:
        return None
    loader = feed.get("loader") or {}
    places = loader.get(SOURCES, [])
    # A streamed source must count the samples that this phase takes from zero.
    if phase.continues_data and not any("group" in place for place in places):
        return {"feed": {**feed, "mark": None}}
    lengths = [source["train_samples"] for source in data.sources] or [data.train_samples]
    earlier: list[Mapping[str, Any] | None] = []
    for number, length in zip(phase.earlier_sources or [-1] * len(lengths), lengths, strict=True):
        place = places[number] if 0 <= number < len(places) else None
        # Only a stream has an order of shards, which holds for any length of the samples.
        earlier.append(place if place and ("group" in place or place["length"] == length) else None)
    if not any(earlier):
        return None
    start = {"samples": 0, "seed": seed, "length": data.train_samples, SOURCES: None, EXCESS: None}
    return {"feed": {**feed, "batches": 0, "mark": None, "loader": loader | start | {EARLIER_SOURCES: earlier}}}
