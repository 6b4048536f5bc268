"""Copying the records of a run between the disks of real ranks."""

import random

import pytest

from trainingkit.cluster.disks import Disks
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.mirror import MAX_GATHERED_BYTES, mirror_records

RANKS = 3


def mirror(context, root):
    run = RunFolder(root / str(context.rank))
    mirror_records(run, Disks(context.rank, tuple(range(RANKS))), context.group, training=False)


@pytest.mark.parametrize("seed", range(6))
def test_every_disk_gets_the_longest_copy_of_each_file(pool, tmp_path, seed):
    rng = random.Random(seed)
    runs = [RunFolder(tmp_path / str(rank)) for rank in range(RANKS)]
    names = [
        path.relative_to(runs[0].root)
        for rank in range(RANKS)
        for path in (runs[0].metrics(rank), runs[0].timeline(rank))
    ]
    # Random bytes do not compress, so the larger files cannot be gathered.
    contents = {
        name: rng.randbytes(rng.choice((100, 2 * MAX_GATHERED_BYTES, 9 * MAX_GATHERED_BYTES))) for name in names
    }
    for name, content in contents.items():
        complete = rng.choice(runs[:2])
        for run in runs:
            size = len(content) if run is complete else rng.choice((0, len(content) // 3, len(content)))
            (run.root / name).parent.mkdir(parents=True, exist_ok=True)
            (run.root / name).write_bytes(content[:size])

    pool.run(mirror, RANKS, tmp_path)

    for run in runs:
        assert {name: (run.root / name).read_bytes() for name in names} == contents
