"""Copy files between the ranks of a process group: snapshots, the journal, and a script's checkpoints.

Files leave through the `Gate`, and `core.file_copier` copies them over a `RankStream`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from torch.distributed import ProcessGroup

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.transfer import RankStream
from trainingkit.core.errors import CheckpointError, PeerLost
from trainingkit.core.file_copier import Transport, read_blocks, read_file, write_file
from trainingkit.core.gate import Gate
from trainingkit.recovery.all_ranks import on_all_ranks, peer_lost, try_task
from trainingkit.recovery.diskspace import require_space
from trainingkit.recovery.writing import explained_write_errors

MAX_OPEN_FILES = 512
"""Files per transfer. They are opened first, so that they may be replaced or deleted meanwhile."""
_COPYING = "copying files between hosts"


def copy_from_peers(
    group: ProcessGroup, wanted: Mapping[str, int], offered: Mapping[str, Path], folder: Path, *, label: str
) -> None:
    """Fetch files from other ranks into `folder`, in which only TrainingKit writes. All ranks must call this.

    Args:
        wanted: The rank to fetch each file from, by the file's path relative to `folder`.
        offered: The files that other ranks may request from this one, by the same names.
        label: Title of the progress bar.

    Raises:
        CheckpointError: On every rank, if a file is withheld or cannot be read or written, or a peer is lost.
    """
    batches: dict[tuple[int, int], list[str]] = defaultdict(list)
    for receiver, requests in enumerate(on_all_ranks(group, lambda: wanted, doing=_COPYING)):
        for name, source in requests.items():
            batches[source, receiver].append(name)
    for (source, receiver), names in batches.items():
        title = label and f"{label} to rank {receiver}"
        send_files(group, names, offered, folder, source=source, receivers=[receiver], label=title)


@cpu_default_device()
def send_files(
    group: ProcessGroup,
    names: Sequence[str],
    offered: Mapping[str, Path],
    folder: Path,
    *,
    source: int,
    receivers: Collection[int],
    label: str,
) -> None:
    """Copy files as `copy_from_peers` does, if all ranks already know their names, their source and the receivers."""
    stream = RankStream(group, source, receivers, label)
    for start in range(0, len(names), MAX_OPEN_FILES):
        _send_batch(group, stream, names[start : start + MAX_OPEN_FILES], offered, folder)


def _send_batch(
    group: ProcessGroup, stream: RankStream, names: Sequence[str], offered: Mapping[str, Path], folder: Path
) -> None:
    contents: list[Iterator[bytes]] = []
    gate = Gate()

    def open_source(name: str) -> int:
        path = offered[name]
        if not gate.admits(path):
            raise CheckpointError(
                "Another host needs a file that holds a credential, so it cannot be sent.",
                found=str(path),
                next_step="Keep tokens and keys out of the state that is saved, and start again.",
            )
        descriptor = open_files.enter_context(path.open("rb")).fileno()
        size = os.fstat(descriptor).st_size
        contents.append(read_file(descriptor, (0, size), gate.masks(path)))
        return size

    def receive(transport: Transport) -> None:
        with explained_write_errors(folder, sum(sizes)):
            folder.mkdir(parents=True, exist_ok=True)
            require_space(folder, sum(sizes))
            for name, size in zip(names, sizes, strict=True):
                write_file(read_blocks(transport, size), folder, name, durable=True)

    def copy() -> None:
        try:
            stream.copy(itertools.chain(*contents), receive, sum(sizes))
        except PeerLost as error:
            raise peer_lost(_COPYING, error) from error

    with contextlib.ExitStack() as open_files:
        opened = on_all_ranks(group, lambda: list(map(open_source, names)) if stream.sends else [], doing=_COPYING)
        sizes = list(itertools.chain(*opened))
        _, problem = try_task(copy)
    if isinstance(problem, PeerLost):
        raise problem  # Another collective would wait for the timeout again.
    for reported in filter(None, on_all_ranks(group, lambda: problem, doing=_COPYING)):
        raise reported
