"""A rank plans, writes, verifies and reads only its own share of a snapshot, and slow work sends heartbeats."""

from __future__ import annotations

import datetime
import json
import random
import time
from collections import Counter
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.distributed.tensor import DeviceMesh, DTensor
from torch.distributed.tensor import Shard as ShardPlacement

from ranks import Context, Pool
from trainingkit.core.errors import CheckpointError, PeerLost
from trainingkit.recovery import Snapshots, file_plan, find, heartbeat, manifest, store
from trainingkit.recovery.all_ranks import on_all_ranks, run_together
from trainingkit.recovery.file_plan import CommonPlan, Shard
from trainingkit.recovery.locate import find_together, locate
from trainingkit.recovery.reading import SameShards, materialize
from trainingkit.recovery.store import TensorStream
from trainingkit_lab.whole_snapshots import load_new

RANKS = 3


def plan_on_each_rank(shards_by_rank: list[list[Shard]]) -> list[CommonPlan]:
    ranks = len(shards_by_rank)
    keys = np.zeros((ranks, max(map(len, shards_by_rank))), np.int64)
    for row, shards in zip(keys, shards_by_rank, strict=True):
        row[: len(shards)] = file_plan.shard_keys(shards)
    groups = [file_plan.group_shards(shards, keys, ranks) for shards in shards_by_rank]
    announcements = [file_plan.announce("host", rank, each, ranks) for rank, each in enumerate(groups)]
    return [file_plan.plan_common_files(announcements, each) for each in groups]


@pytest.mark.parametrize("seed", range(10))
def test_each_shard_is_in_one_file_whatever_the_ranks_hold(seed: int) -> None:
    rng = random.Random(seed)
    shards = [
        Shard(f"{kind}/{number}", (0,), rng.choice([0, 4, 9 << 20, 40 << 20]), None, rng.choice(["", "", "digest"]))
        for kind in ("model", "optim")
        for number in range(30)
    ]
    held = [rng.sample(shards, rng.choice([0, 20, 55, 60])) for _ in range(4)]
    plans = plan_on_each_rank(held)
    contents = {file.name: file.tensors for plan in plans for file in plan.held}
    assert contents.keys() == plans[0].holders.keys()
    assert Counter(name for names in contents.values() for name in names) == Counter(
        {shard.name for each in held for shard in each}
    )
    for plan, own in zip(plans, held, strict=True):
        assert plan.holders == plans[0].holders
        assert all(file.tensors == contents[file.name] for file in plan.held)
        assert {name for file in plan.held for name in file.tensors} == {shard.name for shard in own}


@pytest.mark.parametrize("ranks", [256, 1024])
def test_a_rank_of_a_large_job_writes_four_files(ranks: int) -> None:
    shard_bytes = 847_000_000_000 // 2169 // ranks
    names = [f"{kind}/{number}" for number in range(723) for kind in ("model", "optim/first", "optim/second")]
    shards = [Shard(name, (0,), shard_bytes, [ranks], "") for name in names]
    keys = np.ones((ranks, len(shards)), np.int64)
    keys[0] = file_plan.shard_keys(shards)
    announcement = file_plan.announce("host", 0, file_plan.group_shards(shards, keys, ranks), ranks)
    assert [(group.holders, len(group.sizes)) for group in announcement.groups] == [([0], 2), ([0], 2)]


def test_the_index_of_earlier_releases_opens_and_a_new_one_lists_the_ranks_once() -> None:
    everyone = list(range(8000))
    holders = {f"model-{number}": everyone for number in range(100)} | {"rank-1-0": [1]}
    index = manifest.Index(["host"], holders, {"w": [2, 3]})
    assert manifest.Index.parse(index.render()) == index
    assert index.render().count("7999") == 1
    released = manifest.Index.parse(json.dumps({"hosts": ["a"], "holders": {"model-0": [0, 2]}, "shapes": {}}))
    assert [released.files("model", rank=rank) for rank in range(4)] == [{"model-0"}, set(), {"model-0"}, set()]


@pytest.mark.parametrize("chunk_bytes", [4, 50, 1 << 20])
def test_any_box_is_read_from_shards_with_one_header_parse_per_file(tmp_path: Path, monkeypatch, chunk_bytes) -> None:
    monkeypatch.setattr(store, "CHUNK_BYTES", chunk_bytes)
    full = torch.randn(5, 6, 4)
    for number, (rows, columns) in enumerate((r, c) for r in ((0, 3), (3, 5), (5, 5)) for c in ((0, 4), (4, 6))):
        stream = TensorStream.from_tensor(full[slice(*rows), slice(*columns)])
        placed = TensorStream(stream.shape, stream.dtype, stream.device, (rows[0], columns[0], 0), None, stream.chunks)
        store.write(tmp_path / f"{number}.safetensors", {"w": placed})
    reader, box = store.Reader(tmp_path), torch.empty(3, 3, 2)
    with (
        mock.patch.object(store, "shard_offsets", return_value=(1, 2, 1)),
        mock.patch.object(store, "local_shard", return_value=box),
        mock.patch.object(store.json, "loads", side_effect=AssertionError),
    ):
        reader.read({"w": full})
    assert box.equal(full[1:4, 2:5, 1:3])


def sharded_state(context: Context, step: int) -> dict[str, torch.Tensor]:
    mesh = DeviceMesh.from_group(context.group, "cpu")
    local = torch.full((2, 5000), 10.0 * step + context.rank)
    tensors: dict[str, torch.Tensor] = {
        name: DTensor.from_local(local, mesh, [ShardPlacement(0)]) for name in ("model/w", "optim/w/exp_avg")
    }
    return tensors | {"optim/w/step": torch.tensor(step), f"rank-{context.rank}/residual": torch.ones(9)}


def open_snapshots(context: Context, folder: Path) -> Snapshots:
    return Snapshots(folder, keep=2, rank=context.rank, world_size=context.world_size, group=context.group)


def save_and_resume(context: Context, folder: Path, interval_s: float) -> set[str]:
    """Save four times and resume. Return the files that this rank has verified."""
    with (
        mock.patch.object(heartbeat, "INTERVAL_S", interval_s),
        mock.patch.object(file_plan, "gather_keys", wraps=file_plan.gather_keys) as gather_keys,
        open_snapshots(context, folder) as snapshots,
    ):
        for step, plans in ((1, 1), (2, 1), (3, 2), (4, 2)):
            added = {"model/late": torch.ones(3)} if step > 2 and context.rank == 1 else {}
            state = sharded_state(context, step) | added
            snapshots.save(step, state, {}, staging_bytes=0 if context.rank == 2 else 1e9, wait=context.rank == 0)
            assert gather_keys.call_count == plans
        snapshots.wait()
        with mock.patch.object(manifest, "checksum", wraps=manifest.checksum) as checksum:
            snapshot, skipped = locate(snapshots.target, print)
        assert snapshot is not None and (snapshot.step, skipped) == (4, [])
        parse = store.Reader._parse_header
        with mock.patch.object(store.Reader, "_parse_header", autospec=True, side_effect=parse) as parse_header:
            opened = snapshot.open(context.rank, lambda name, _: state.get(name), SameShards(context.rank, state))
        assert parse_header.call_count == 4  # The model, the moments, the step and the residual.
        for name, tensor in state.items():
            assert materialize(store.local_shard(opened[name])).equal(store.local_shard(tensor))
        moved = snapshot.open(context.rank, same=SameShards(context.rank, ["model/w"]))
        assert moved["model/w"].clone()[::2, 0].tolist() == [40, 41, 42]
    return {call.args[0].name for call in checksum.call_args_list}


@pytest.mark.parametrize("interval_s", [1e9, 0], ids=["quick", "heartbeat_at_every_chance"])
def test_ranks_keep_the_plan_and_verify_and_open_only_their_files(pool: Pool, tmp_path: Path, interval_s) -> None:
    verified = pool.run(save_and_resume, RANKS, tmp_path, interval_s)
    assert [(each.step, each.problem) for each in find(tmp_path)] == [(4, None), (3, None)]
    newest = tmp_path / "step-00000004"
    files = manifest.read(newest).files
    assert Counter(name for names in verified for name in names) == Counter([*files, *2 * [manifest.HOLDERS]])
    assert all(sum(files[name].bytes for name in names) < 1.1 * 2 * 40_000 for names in verified)
    assert load_new(newest)[0]["optim/w/exp_avg"][::2, 0].tolist() == [40, 41, 42]


def damage_each_file(context: Context, folder: Path) -> list[str]:
    with open_snapshots(context, folder) as snapshots:
        for step in (1, 2):
            snapshots.save(step, sharded_state(context, step), {}, wait=True)
    problems = []
    for path in sorted((folder / "step-00000002").iterdir()):
        raw = run_together(context.group, path.read_bytes, doing="testing")
        if context.rank == 0:
            path.write_bytes(raw[:-1] + bytes([raw[-1] ^ 1]))
        snapshot, (skipped,) = locate(snapshots.target, print)
        assert snapshot is not None and snapshot.step == 1 and path.name in str(skipped.problem)
        assert find_together(snapshots.target) == find(folder)
        problems.append(str(skipped.problem))
        dist.barrier(context.group)
        if context.rank == 0:
            path.write_bytes(raw)
    return problems


def test_all_ranks_fall_back_if_any_file_is_damaged(pool: Pool, tmp_path: Path) -> None:
    first, *others = pool.run(damage_each_file, RANKS, tmp_path)
    assert len(first) == 4 * RANKS + 4 and all(other == first for other in others)


def fail_after_heartbeats(context: Context) -> None:
    def work(fails: bool) -> int:
        for _ in range(2 * context.rank):
            heartbeat.keep_alive()
        if fails and context.rank == 1:
            raise OSError("disk")
        return context.rank

    with mock.patch.object(heartbeat, "INTERVAL_S", 0):
        for run, expected in ((on_all_ranks, [0, 1, 2]), (run_together, context.rank)):
            with pytest.raises(CheckpointError, match="OSError: disk"):
                run(context.group, lambda: work(fails=True), doing="testing")
            assert run(context.group, lambda: work(fails=False), doing="testing") == expected


def test_results_and_errors_follow_unequal_numbers_of_heartbeats(pool: Pool) -> None:
    pool.run(fail_after_heartbeats, RANKS)


def outlast_the_timeout(context: Context) -> None:
    group = dist.new_group(backend="gloo", timeout=datetime.timedelta(seconds=2))

    def work(*, makes_progress: bool) -> None:
        end_s = time.monotonic() + 4
        while context.rank == 0 and time.monotonic() < end_s:
            if makes_progress:
                heartbeat.keep_alive()

    with mock.patch.object(heartbeat, "INTERVAL_S", 0.1):
        run_together(group, lambda: work(makes_progress=True), doing="testing")
        with pytest.raises(PeerLost):
            run_together(group, lambda: work(makes_progress=False), doing="testing")


@pytest.mark.slow
def test_only_a_rank_that_makes_progress_may_outlast_the_timeout(pool: Pool) -> None:
    pool.run(outlast_the_timeout, 2)
