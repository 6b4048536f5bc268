"""Split replicas take unequal shares of a step, and the result is that of one process."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from parallel.replica_runs import LENGTH, SAMPLE_S, make_recipe, update_error, write_recipe
from ranks import Context, Pool
from support.balance_runs import Words
from support.clocks import ManualTime, shifted_step_clock
from trainingkit.config.shares import Shares, check_shares, read_shares
from trainingkit.core import decisions
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.loader import Loader
from trainingkit.parallel import Degrees
from trainingkit.trainer.balance.replica_loader import ReplicaLoader, ReplicaShares
from trainingkit.trainer.trainer import Trainer

SHARD, TENSOR, PIPELINE = {"parallel.shard": 2}, {"parallel.tensor": 2}, {"parallel.pipeline": 2}
long, slow = pytest.mark.long, pytest.mark.slow


@pytest.mark.parametrize(
    ("balance", "degrees", "expected"),
    [
        ([2, 1], Degrees(replicate=2, shard=2), Shares(replicas=[2, 1])),
        ([4, 2, 1, 3], Degrees(replicate=2, tensor=2), Shares(replicas=[2, 1])),
        ([2, 1], Degrees(replicate=2, pipeline=2), Shares(stages=[2, 1])),
        ([3, 2, 1], Degrees(replicate=3, pipeline=2), Shares(replicas=[3, 2, 1])),
        ([4, 2, 2, 1], Degrees(replicate=2, pipeline=2), Shares(replicas=[4, 2], stages=[1, 0.5])),
    ],
)
def test_a_list_names_stages_replicas_or_ranks(balance: list[float], degrees: Degrees, expected: Shares) -> None:
    check_shares(balance, degrees)
    assert read_shares(balance, degrees) == expected


def test_a_list_of_another_length_is_refused() -> None:
    with pytest.raises(ConfigError, match="2 numbers, one for each replica, or 4 numbers, one for each rank"):
        check_shares([1, 2, 3], Degrees(replicate=2, shard=2))


def rows_of(batches: list[dict[str, torch.Tensor]]) -> list[list[list[int]]]:
    return [batch["input_ids"].tolist() for batch in batches]


def test_equal_shares_give_the_plain_micro_batches_and_others_keep_the_samples(tmp_path: Path) -> None:
    recipe = make_recipe(tmp_path, SHARD | {"batch.size": 3, "step.accumulate": 2})
    loaders: list[Any] = [ReplicaLoader(Words(), recipe, rank=rank, world_size=4) for rank in range(4)]
    plain = [Loader(Words(), 3, recipe.run.seed, rank, 4, threads=0) for rank in range(4)]
    for counts in ((6, 6), (11, 1), (4, 8), (6, 6), (6, 6)):
        for loader in loaders:
            ReplicaShares(loader, 2).deal(counts)
        found = [rows_of(next(loader).micro_batches) for loader in loaders]
        expected = [rows_of([next(loader), next(loader)]) for loader in plain]
        assert found == expected or counts != (6, 6)
        own_rows = [[row for batch in batches for row in batch] for batches in (*found, *expected)]
        assert sorted(row for rows in own_rows[:4] for row in rows) == sorted(r for rows in own_rows[4:] for r in rows)
        assert [len(rows) for rows in own_rows[:4]] == [counts[0], counts[0], counts[1], counts[1]]
        assert len(found[0]) == len(found[1]) and len(found[2]) == len(found[3])
        assert max(len(batch) for batches in found for batch in batches) <= 3


@long
@given(samples=st.integers(6, 40), size=st.integers(1, 5), replicas=st.integers(1, 3), moved=st.integers(0, 1))
def test_a_batch_that_the_ranks_do_not_divide_has_each_of_its_samples_once(
    tmp_path_factory: pytest.TempPathFactory, samples: int, size: int, replicas: int, moved: int
) -> None:
    recipe = make_recipe(tmp_path_factory.mktemp("recipe"), SHARD | {"batch.global": samples, "batch.size": size})
    loaders: list[Any] = [ReplicaLoader(Words(), recipe, rank=r, world_size=2 * replicas) for r in range(2 * replicas)]
    whole = Loader(Words(), samples, recipe.run.seed, threads=0)
    for shares in (ReplicaShares(loader, replicas) for loader in loaders):
        counts = list(shares.counts)
        shift = min(moved, counts[0] - 1)
        counts[0] -= shift
        counts[-1] += shift
        shares.deal(counts)
    for _ in range(2):
        steps = [next(loader) for loader in loaders]
        weighted = [rows_of(step.micro_batches[: len(step.micro_batches) - step.has_filler]) for step in steps]
        rows = [row for batches in weighted for batch in batches for row in batch]
        assert sorted(rows) == sorted(next(whole)["input_ids"].tolist())
        passes = [len(step.micro_batches) for step in steps]
        assert passes[::2] == passes[1::2]
        assert all(1 <= len(batch) <= size for batches in weighted for batch in batches)


@pytest.mark.parametrize("size", [2, 3, 4])
def test_batch_norm_gets_no_micro_batch_of_one_sample(tmp_path: Path, size: int) -> None:
    model = torch.nn.BatchNorm1d(1)
    for samples in range(4, 24):
        recipe = make_recipe(tmp_path, SHARD | {"batch.global": samples, "batch.size": size})
        loaders: list[Any] = [ReplicaLoader(Words(), recipe, rank=r, world_size=2, model=model) for r in range(2)]
        first, second = (rows_of(next(loader).micro_batches) for loader in loaders)
        whole = next(Loader(Words(), samples, recipe.run.seed, threads=0))
        assert sorted(row for batch in first + second for row in batch) == sorted(whole["input_ids"].tolist())
        assert len(first) == len(second) and min(map(len, first + second)) >= 2


def test_ranks_without_a_sample_take_a_filler(tmp_path: Path) -> None:
    recipe = make_recipe(tmp_path, SHARD | {"batch.global": 3})
    loaders: list[Any] = [ReplicaLoader(Words(), recipe, rank=rank, world_size=8) for rank in range(8)]
    whole = Loader(Words(), 3, recipe.run.seed, threads=0)
    assert not any(loader.shares_vary for loader in loaders)
    for _ in range(2):
        steps = [next(loader) for loader in loaders]
        batches = [rows_of(step.micro_batches) for step in steps]
        assert [step.has_filler for step in steps] == [False] * 3 + [True] * 5
        assert batches[:3] == [[[row]] for row in next(whole)["input_ids"].tolist()]
        assert all(filler in batches[:3] for filler in batches[3:])


def test_the_global_batch_survives_a_change_of_replicas(tmp_path: Path) -> None:
    loader: Any = ReplicaLoader(Words(), make_recipe(tmp_path, SHARD | {"batch.global": 24}), rank=3, world_size=4)
    ReplicaShares(loader, 2).deal((8, 4))
    next(loader)
    loader.resize(1, 2)
    assert sum(map(len, rows_of(next(loader).micro_batches))) == 12
    assert loader.state_dict()["samples"] == 48


def train(context: Context, folder: str, recipe: str, slowdown: float = 0.0) -> list[int]:
    """Train, and return this rank's samples in each step. With a `slowdown`, the second replica's clock runs faster."""
    from transformers.models.llama.modeling_llama import LlamaMLP

    clock = ManualTime()
    sample_s = SAMPLE_S * (slowdown if 2 * context.rank >= context.world_size else bool(slowdown))
    forward = LlamaMLP.forward
    samples: list[int] = []

    def slow_forward(self: Any, hidden: torch.Tensor) -> torch.Tensor:
        clock.sleep(sample_s * hidden.shape[:-1].numel() / LENGTH)
        return forward(self, hidden)

    with shifted_step_clock(clock.monotonic), mock.patch.object(LlamaMLP, "forward", slow_forward):
        trainer = Trainer(recipe, run=RunFolder(Path(folder)))
        kit, corpus = trainer.begin()
        with kit:
            for batch in kit.batches(trainer.loader(kit, corpus)):
                samples.append(sum(len(each["labels"]) for each in batch.micro_batches))
                kit.step(lambda model, inputs: model(**inputs), batch)
    return samples


@pytest.mark.parametrize(
    ("ranks", "layout"),
    [
        pytest.param(4, SHARD, id="shard", marks=long),
        pytest.param(4, TENSOR, id="tensor", marks=long),
        pytest.param(4, PIPELINE, id="pipeline", marks=long),
        pytest.param(8, TENSOR | PIPELINE, id="3d", marks=slow),
    ],
)
def test_equal_shares_match_one_process(pool: Pool, tmp_path: Path, ranks: int, layout: dict[str, Any]) -> None:
    recipe = write_recipe(tmp_path, layout | {"batch.global": 16, "balance": "auto"})
    taken = pool.run(train, ranks, str(tmp_path / "run"), recipe, env={"XDG_CACHE_HOME": str(tmp_path / "cache")})
    assert taken == [[4 if layout == SHARD else 8] * 3] * ranks
    assert update_error(tmp_path / "run", 16, 3) < 1e-3


@pytest.mark.parametrize(
    ("ranks", "settings", "samples", "shares"),
    [
        pytest.param(4, SHARD | {"batch.size": 3, "balance": [2, 1]}, 12, (4, 2), id="shard", marks=long),
        pytest.param(4, TENSOR | {"batch.global": 10, "balance": [1, 4]}, 10, (2, 8), id="tensor", marks=long),
        pytest.param(
            4, PIPELINE | {"batch.global": 16, "balance": [7, 7, 1, 1]}, 16, (14, 2), id="pipeline", marks=long
        ),
        pytest.param(
            4,
            PIPELINE
            | {"batch.size": 4, "step.accumulate": 2, "parallel.schedule": "interleaved", "balance": [11, 11, 5, 5]},
            16,
            (11, 5),
            id="interleaved",
            marks=slow,
        ),
        pytest.param(
            8, SHARD | PIPELINE | {"batch.size": 4, "balance": [3] * 4 + [1] * 4}, 16, (6, 2), id="3d-shard", marks=slow
        ),
        pytest.param(
            8, TENSOR | PIPELINE | {"batch.size": 4, "balance": [5] * 4 + [3] * 4}, 8, (5, 3), id="3d", marks=long
        ),
        pytest.param(8, SHARD | TENSOR | {"batch.global": 12, "balance": [5, 1]}, 12, (5, 1), id="2d", marks=slow),
    ],
)
def test_fixed_shares_match_one_process(
    pool: Pool, tmp_path: Path, ranks: int, settings: dict[str, Any], samples: int, shares: tuple[int, int]
) -> None:
    recipe = write_recipe(tmp_path, settings)
    taken = pool.run(train, ranks, str(tmp_path / "run"), recipe)
    assert taken == [[share] * 3 for share in shares for _ in range(ranks // 2)]
    assert update_error(tmp_path / "run", samples, 3) < 1e-3


@long
@pytest.mark.parametrize(
    ("ranks", "settings"),
    [
        pytest.param(2, SHARD | {"batch.global": 7}, id="shard"),
        pytest.param(2, SHARD | {"batch.global": 3, "batch.size": 1}, id="filler"),
        pytest.param(2, PIPELINE | {"batch.global": 7}, id="pipeline"),
        pytest.param(4, PIPELINE | SHARD | {"batch.global": 7}, id="pipeline-shard"),
        pytest.param(4, PIPELINE | {"batch.global": 11, "balance": "off"}, id="pipeline-replicas"),
        pytest.param(4, TENSOR | {"batch.global": 11, "balance": [1, 4]}, id="tensor-shares"),
        pytest.param(4, SHARD | {"batch.global": 1, "balance": "auto"}, id="idle-replica"),
        pytest.param(4, PIPELINE | {"batch.global": 1}, id="idle-pipeline"),
    ],
)
def test_a_batch_that_the_layout_does_not_divide_matches_one_process(
    pool: Pool, tmp_path: Path, ranks: int, settings: dict[str, Any]
) -> None:
    pool.run(train, ranks, str(tmp_path / "run"), write_recipe(tmp_path, settings))
    assert update_error(tmp_path / "run", settings["batch.global"], 3) < 1e-3


@long
def test_a_replica_without_samples_does_not_dilute_a_compressed_mean(pool: Pool, tmp_path: Path) -> None:
    settings = SHARD | {"batch.global": 2, "sync.codec": "all|int8"}
    pool.run(train, 4, str(tmp_path / "run"), write_recipe(tmp_path, settings))
    assert update_error(tmp_path / "run", 2, 3) < 0.1


@pytest.mark.parametrize(
    "layout", [pytest.param(SHARD, id="shard", marks=long), pytest.param(PIPELINE, id="pipeline", marks=long)]
)
def test_a_slower_replica_gets_fewer_samples_also_after_a_resume(
    pool: Pool, tmp_path: Path, layout: dict[str, Any]
) -> None:
    run = tmp_path / "run"
    settings = layout | {"batch.size": 4, "step.accumulate": 2, "balance": "auto"}
    env = {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    taken = pool.run(train, 4, str(run), write_recipe(tmp_path, settings | {"run.steps": 9}), 3.0, env=env)
    assert [(each[0], each[-1]) for each in taken] == [(8, 12), (8, 12), (8, 4), (8, 4)]
    (decision,) = decisions.read(RunFolder(run).decisions, "balance")
    assert "replica 1" in decision["reason"]
    resumed = pool.run(train, 4, str(run), write_recipe(tmp_path, settings | {"run.steps": 10}), 3.0, env=env)
    assert resumed == [[12], [12], [4], [4]]
    assert update_error(run, sum(decision["value"]), 10) < 1e-3
