"""Copying the records of a run between the disks of real ranks."""

import random

import pytest

from support.shared_files import TOKEN, limited_file_size, read, write
from trainingkit.cluster.disks import Disks
from trainingkit.core.file_copier import BLOCK_BYTES
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.mirror import MAX_GATHERED_BYTES, mirror_records
from trainingkit_lab.process_memory import PeakRam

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


def mirror_to_writers(context, root, wishes):
    run = RunFolder(root / str(context.rank))
    disks = Disks(context.rank, tuple(range(RANKS)))
    mirror_records(run, disks, context.group, training=False, writers_only=wishes[context.rank])


def mirror_in_training(context, root):
    mirror_records(RunFolder(root / str(context.rank)), Disks(context.rank, tuple(range(RANKS))), context.group)


@pytest.mark.parametrize("wishes", [(True, True, True), (True, False, True)])
def test_survivors_get_the_files_that_they_extend_at_once_and_the_others_later(pool, tmp_path, wishes):
    # Rank 1 of four is lost, so the former ranks 2 and 3 continue in the files 1 and 2.
    names = [f"metrics/rank-{rank}.jsonl" for rank in range(RANKS + 1)]
    mirrored = dict.fromkeys(names, "old\n")
    newest = dict.fromkeys(names, "old\nnew\n") | {names[1]: "old\n"}
    for disk, former_rank in enumerate((0, 2, 3)):
        write(tmp_path / str(disk), mirrored | {names[former_rank]: "old\nnew\n"})

    pool.run(mirror_to_writers, RANKS, tmp_path, wishes)

    for disk in range(RANKS):
        files = read(tmp_path / str(disk))
        assert files[names[disk]] == newest[names[disk]]
        assert files[names[RANKS]] == newest[names[RANKS]]
    assert (read(tmp_path / "1")[names[0]] == "old\n") == all(wishes)

    pool.run(mirror_in_training, RANKS, tmp_path)

    assert [read(tmp_path / str(disk)) for disk in range(RANKS)] == [newest] * RANKS


def mirror_to_shared_writers(context, root):
    leaders = (0, 0, 2)
    run = RunFolder(root / str(leaders[context.rank]))
    mirror_records(run, Disks(context.rank, leaders), context.group, training=False, writers_only=True)


def test_second_worker_of_a_disk_gets_the_file_that_it_extends(pool, tmp_path):
    write(tmp_path / "0", {"metrics/rank-0.jsonl": "first\n"})
    write(tmp_path / "2", {"metrics/rank-1.jsonl": "second\n", "metrics/rank-2.jsonl": "third\n"})
    pool.run(mirror_to_shared_writers, RANKS, tmp_path)
    assert read(tmp_path / "0") == {"metrics/rank-0.jsonl": "first\n", "metrics/rank-1.jsonl": "second\n"}


def mirror_to_small_disk(context, root):
    with limited_file_size(500_000 if context.rank == 1 else 10**9):
        mirror(context, root)


def test_interrupted_update_keeps_the_old_file_and_spares_other_files_and_disks(pool, tmp_path):
    text = random.Random(0).randbytes(500_000).hex()
    new = {"timeline/rank-0.json": text, "metrics/rank-1.jsonl": text[:300_000]}
    old = {"timeline/rank-0.json": "{}"}
    write(tmp_path / "0", new)
    write(tmp_path / "1", old)
    pool.run(mirror_to_small_disk, RANKS, tmp_path)
    assert read(tmp_path / "1") == new | old
    assert read(tmp_path / "2") == new


def test_token_across_two_blocks_is_masked(pool, tmp_path):
    padding = " " * (BLOCK_BYTES - 10)
    write(tmp_path / "0", {"decisions.jsonl": padding + TOKEN})
    pool.run(mirror, RANKS, tmp_path)
    assert read(tmp_path / "1") == {"decisions.jsonl": padding + "*" * len(TOKEN)}


def measure_mirror(context, root):
    peak = PeakRam()
    mirror(context, root)
    return peak.grown


@pytest.mark.long
def test_no_rank_holds_a_whole_record_in_memory(pool, tmp_path):
    text = '{"loss": 1.25}\n' * 4_000_000
    write(tmp_path / "0", {"decisions.jsonl": text})
    assert max(pool.run(measure_mirror, RANKS, tmp_path)) < len(text) / 3
    assert (tmp_path / "1/decisions.jsonl").stat().st_size == len(text)
