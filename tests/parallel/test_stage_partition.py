"""Pipeline blocks are partitioned by rank speed, and training still matches one process."""

from __future__ import annotations

import itertools
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from parallel.mesh_runs import losses, write_recipe
from parallel.one_process import worst_difference
from parallel.tiny_models import llama, plain
from ranks import Context, Pool
from support.clocks import ManualTime, shifted_step_clock
from support.small_runs import open_alone
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.section import Degrees
from trainingkit.parallel.stage_partition import StagePartition, partition_blocks
from trainingkit.parallel.stage_planning import plan_stages
from trainingkit.trainer.balance.build import explain_partition
from trainingkit.trainer.balance.stages import WINDOW, RepartitionPolicy, StageBalancer
from trainingkit.trainer.trainer import Trainer


@settings(deadline=None, max_examples=60)
@given(st.lists(st.integers(1, 9), min_size=4, max_size=8), st.lists(st.sampled_from([1.0, 2.0, 5.0]), min_size=4))
def test_partition_minimizes_the_slowest_stage(costs: list[int], speeds: list[float]) -> None:
    speeds = speeds[:4]

    def slowest_stage_time(ends: tuple[int, ...]) -> float:
        parts = itertools.pairwise((0, *ends, len(costs)))
        return max(sum(costs[a:b]) / speed for (a, b), speed in zip(parts, speeds, strict=True))

    found = partition_blocks([float(cost) for cost in costs], speeds)
    assert [*itertools.chain.from_iterable(found)] == [*range(len(costs))] and all(found)
    every = itertools.combinations(range(1, len(costs)), 3)
    assert slowest_stage_time(tuple(part.stop for part in found[:-1])) == min(map(slowest_stage_time, every))


@pytest.mark.parametrize(
    ("layers", "speeds", "blocks"),
    [(12, [2.0, 1.0], (8, 4)), (7, [2.0, 1.0], (5, 2)), (12, [2.0, 2.0, 1.0, 1.0], (4, 4, 2, 2)), (4, None, (2, 2))],
)
def test_blocks_are_assigned_by_rank_speed(layers: int, speeds: list[float] | None, blocks: tuple[int, ...]) -> None:
    with torch.device("meta"):
        model = llama(num_hidden_layers=layers, vocab_size=8)
    ranks = 2 if speeds is None else len(speeds)
    assert plan_stages(model, outline_model(model), "1f1b", ranks, tokens=8, speeds=speeds).blocks == blocks


def test_fast_stage_is_capped_at_its_block_limit() -> None:
    model = plain()
    for most, blocks in (([2, 4], (2, 2)), ([1, 1], (3, 1))):
        assert plan_stages(model, outline_model(model), "1f1b", 2, speeds=[9.0, 1.0], max_blocks=most).blocks == blocks


def test_head_cost_counts_toward_the_last_stage() -> None:
    """A head that costs about as much as 20 layers leaves one block for the last stage."""
    with torch.device("meta"):
        model = llama(num_hidden_layers=12, vocab_size=4000, tie_word_embeddings=True)
    assert plan_stages(model, outline_model(model), "1f1b", 2).blocks == (11, 1)


def test_heterogeneous_blocks_have_unknown_costs() -> None:
    sizes = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 8), nn.Linear(8, 8))
    assert not plan_stages(sizes, outline_model(sizes), "1f1b", 2).known
    assert plan_stages(plain(), outline_model(plain()), "1f1b", 2).known


@pytest.mark.parametrize(
    ("family", "ranks", "schedule", "speeds"),
    [
        ("tied", 2, "1f1b", [3.0, 1.0]),
        ("five layers", 2, "interleaved", [1.0, 2.0]),
        ("five layers", 3, "1f1b", [1.0, 3.0, 1.0]),
    ],
)
@pytest.mark.long_variants
def test_uneven_stages_match_one_process(
    pool: Pool, family: str, ranks: int, schedule: str, speeds: list[float]
) -> None:
    options = {"schedule": schedule, "micro_batches": 4, "speeds": speeds}
    assert max(pool.run(worst_difference, ranks, family, {"pipeline": ranks}, options)) < 1e-5


EVEN = StagePartition((1.0,) * 12, (6, 6), "1f1b", 4)


def run_policy(seconds: list[list[float]], *, cost_s: float = 0.0, left: int | None = None) -> list[Any]:
    """Feed each step's stage times to a `RepartitionPolicy`, and return the changes that it proposes."""
    follower = RepartitionPolicy(EVEN, [0, 1], cost_s=cost_s)
    return [found for each in seconds if (found := follower.observe(each, left=left)) is not None]


def test_repartition_must_repay_the_restart_cost() -> None:
    """Rank 1 is half as fast as rank 0, so equal stages lose about 0.6 s per step."""
    slow = [[1.0, 2.0]] * 100
    first = run_policy(slow)[0]
    assert str(first.partition) == "8:4"
    assert first.reason.startswith("rank 1: 2.0x slower for the same blocks; using 8:4 blocks per stage instead of 6:6")
    assert len(run_policy(slow, cost_s=20.0)) < len(run_policy(slow, cost_s=1.0)) == 100 // WINDOW - 1
    assert not run_policy(slow, cost_s=1000.0)
    assert not run_policy(slow, cost_s=20.0, left=10)
    assert not run_policy([[1.0, 1.05]] * 100)


def test_repartitioning_respects_stage_memory_limits() -> None:
    """Rank 0 has memory for seven blocks, and starts with six."""
    follower = RepartitionPolicy(EVEN, [0, 1], cost_s=0.0)
    found = [follower.observe([1.0, 2.0], left=None, headroom=[1.2, 9.0]) for _ in range(2 * WINDOW)]
    assert {str(each.partition) for each in found if each} == {"7:5"}


def test_transient_straggler_causes_no_repartition() -> None:
    assert not run_policy([[1.0, 9.0 if step % 20 < 4 else 1.0] for step in range(100)])


def test_replicated_pipeline_can_iterate_its_loader_twice(tmp_path: Path) -> None:
    """Rank 0 tracks the stages' speeds from the first step, and never changes the batch split."""
    mesh: Any = SimpleNamespace(degrees=Degrees(replicate=2, pipeline=2), data_rank=0)
    session = replace(open_alone(tmp_path), mesh=mesh)
    balance = StageBalancer(session, EVEN, places=[("a", "cpu")] * 4, notify=lambda event, text: None)
    loader = [1, 2]
    for _ in range(2):
        assert balance.wrap_loader(loader) == (loader, None)
        assert balance.record_step(1, {}, balance.control_values(), left=None) is None
    assert not balance.can_shrink_batch


def test_partition_explanation_names_the_source_of_speeds() -> None:
    assert (
        explain_partition(EVEN, "off")
        == explain_partition(EVEN, "auto")
        == "equalizes stage times, assuming ranks of equal speed"
    )
    uneven = EVEN.with_speeds([2.0, 1.0])
    assert explain_partition(uneven, "auto").endswith("using the speeds measured earlier")
    assert explain_partition(uneven, [2.0, 1.0]).endswith("using the speeds in `balance`")


BLOCK_S = 10.0


def train(context: Context, folder: str, recipe: str, balance: str, slow_s: float) -> int:
    """Train two stages, with a delay in each block of rank 0 to simulate a slower machine."""
    sets = ["parallel.pipeline=2", "batch.size=8", f"balance={balance}", "run.device=cpu", "eval.samples=8"]
    clock = ManualTime()

    def forward(_self: object, x: torch.Tensor) -> torch.Tensor:
        clock.sleep(BLOCK_S + slow_s * (1 - context.rank))
        return torch.tanh(x)

    with shifted_step_clock(clock.monotonic), mock.patch.object(torch.nn.Tanh, "forward", forward):
        return Trainer(load_recipe(recipe, sets), run=RunFolder(Path(folder))).fit().steps


def read_decisions(folder: Path, choice: str) -> list[Any]:
    lines = [json.loads(line) for line in (folder / "decisions.jsonl").read_text().splitlines()]
    return [row["value"] for row in lines if row["choice"] == choice]


@pytest.mark.long
def test_run_repartitions_its_pipeline_and_continues(pool: Pool, tmp_path: Path) -> None:
    """The head dominates the work, so at equal speeds the first stage has three of the four blocks."""
    recipe = write_recipe(tmp_path, steps=30, model=f"{Path(__file__).with_name('mortal.py')}:mortal")
    recipe.write_text(recipe.read_text().replace("every = 2,", "every = 0,"))
    one, other = tmp_path / "off", tmp_path / "auto"
    assert pool.run(train, 2, str(one), str(recipe), "off", 0.0) == [30, 30]
    env = {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    assert pool.run(train, 2, str(other), str(recipe), "auto", 20 * BLOCK_S, env=env) == [30, 30]
    assert read_decisions(one, "blocks by stage") == [[3, 1]] and read_decisions(other, "blocks by stage") == [
        [3, 1],
        [1, 3],
    ]
    assert read_decisions(other, "speeds")[0][0] < 0.5
    taken = [*losses(other, attempt=1), *losses(other, attempt=2)]
    assert taken == pytest.approx(losses(one), rel=1e-5)
    recipe.write_text(recipe.read_text().replace("steps = 30", "steps = 31"))
    assert pool.run(train, 2, str(other), str(recipe), "auto", 20 * BLOCK_S, env=env) == [31, 31]
    assert read_decisions(other, "blocks by stage")[2:] == [[1, 3]]
    recipe.write_text(recipe.read_text().replace("steps = 31", "steps = 1"))
    assert pool.run(train, 2, str(tmp_path / "next"), str(recipe), "auto", 0.0, env=env) == [1, 1]
    assert read_decisions(tmp_path / "next", "blocks by stage") == [[1, 3]], "an earlier run on these machines has told"


def test_explicit_speeds_need_one_value_per_stage(pool: Pool, tmp_path: Path) -> None:
    recipe = write_recipe(tmp_path, steps=1, model=f"{Path(__file__).with_name('mortal.py')}:mortal")
    assert pool.run(train, 2, str(tmp_path / "run"), str(recipe), "[1,30]", 0.0) == [1, 1]
    assert read_decisions(tmp_path / "run", "blocks by stage") == [[1, 3]]
    with pytest.raises(Exception, match="3 speeds for a pipeline of 2 ranks") as caught:
        pool.run(train, 2, str(tmp_path / "refused"), str(recipe), "[3,1,1]", 0.0)
    assert ConfigError.__name__ in str(caught.value)
