"""Collect the shards of a model that spans several disks into one run folder."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Sequence
from pathlib import Path

from trainingkit.cluster.transfer import transfer_progress
from trainingkit.core.errors import ConfigError
from trainingkit.recovery import layout, manifest
from trainingkit.recovery.find_snapshots import find
from trainingkit.recovery.frozen import link_or_copy
from trainingkit.recovery.index import FROZEN, MODEL, STATE, read_index
from trainingkit.recovery.locate import commit_copied
from trainingkit.recovery.manifest import Manifest
from trainingkit.recovery.writing import begin_partial, explained_write_errors


@dataclasses.dataclass(frozen=True)
class Collected:
    """The result for one snapshot. `missing` names the hosts whose shards are still absent, if any."""

    step: int
    added_bytes: int
    missing: str


def collect_shards(folder: Path, sources: Sequence[Path]) -> Iterator[Collected]:
    """Add to each snapshot in `folder` the files that only the snapshot folders `sources` have.

    Raises:
        ConfigError: If a source has no intact snapshot in common with `folder`. Nothing has been changed then.
    """
    own, others = _find_intact_snapshots(folder), [_find_intact_snapshots(source) for source in sources]
    for source, other in zip(sources, others, strict=True):
        if not own.keys() & other.keys():
            raise ConfigError(
                "This folder has no intact snapshot in common with the run.",
                field="--collect",
                found=str(source.parent),
                expected="a complete copy of the same run's folder from another host",
                next_step="Stop the run, then copy the folder again.",
            )
    for key, (path, listed) in own.items():
        copies = [*(other[key] for other in others if key in other), (path, listed)]
        files = {name: (where / name, record) for where, each in copies for name, record in each.files.items()}
        merged = dataclasses.replace(listed, files={name: record for name, (_, record) in files.items()})
        index, added = read_index(path), merged.total_bytes - listed.total_bytes
        if added:
            progress = transfer_progress(f"Collecting step {listed.step}", merged.total_bytes)
            with explained_write_errors(folder, added), progress as show:
                begin_partial(folder, listed.step, 0)
                done = 0
                for name, (source, record) in files.items():
                    link_or_copy(source, layout.aside(folder, listed.step, "partial") / name)
                    done += record.bytes
                    show(done)
            commit_copied(folder, merged, set(files) - set(listed.files))
        missing = index.hosts_of(index.files(MODEL, FROZEN, STATE) - set(files)) if index else ""
        yield Collected(listed.step, added, missing)


def _find_intact_snapshots(folder: Path) -> dict[tuple[int, float], tuple[Path, Manifest]]:
    """Return the newest intact snapshot of each step, keyed by the step and time that identify it across disks."""
    paths = {found.step: found.path for found in reversed(find(folder)) if found.problem is None}
    manifests = {path: manifest.read(path) for path in paths.values()}
    return {(listed.step, listed.time_s): (path, listed) for path, listed in manifests.items()}
