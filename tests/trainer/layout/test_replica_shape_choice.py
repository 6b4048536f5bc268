"""`parallel = "auto"` chooses the shape of one replica, once, and keeps a second replica if failures are allowed."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from trainingkit.cluster.probe.collectives import PairLink
from trainingkit.config.chosen_layout import with_chosen_layout
from trainingkit.config.recipe import Recipe, load_recipe, resolved_text, save_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.layout.auto_parallel import RankGpu, describe_gpus
from trainingkit.trainer.layout.layout_choice import LayoutChoice, choose_layout

LLAMA_1B = {"model_type": "llama", "hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16}


def large_recipe(folder: Path) -> Recipe:
    """Return a recipe whose weights, gradients and optimizer states take 17 GB."""
    (folder / "config.json").write_text(json.dumps(LLAMA_1B | {"vocab_size": 512}))
    (folder / "text.txt").write_text("one two three four\n" * 2000)
    settings = ["model.kind=hf", f"model.path={folder}", "model.from_scratch=true", "parallel=auto"]
    return load_recipe("default", [*settings, "data.kind=text", f"data.path={folder / 'text.txt'}"])


def replicas(recipe: Recipe, name: str, gib: int, count: int, *, may_lose_ranks: bool) -> tuple[int, str]:
    """Return the number of replicas that "auto" forms on one host with these GPUs, and its reason."""
    links: list[PairLink] = []
    hardware = describe_gpus([RankGpu("host", name, gib << 30)] * count, links)
    choice = choose_layout(recipe, hardware, may_lose_ranks=may_lose_ranks)
    chosen = choice.apply(recipe)
    assert chosen.parallel.replicate is None and not chosen.parallel.auto
    return chosen.degrees(count).replicate, choice.reason


@pytest.mark.long
@pytest.mark.parametrize("gpu", ["NVIDIA A100-SXM4-80GB", "a GPU that the planner does not know"])
def test_a_run_that_may_lose_ranks_gets_two_replicas_if_they_fit(tmp_path: Path, gpu: str) -> None:
    recipe = large_recipe(tmp_path)
    count, reason = replicas(recipe, gpu, 16, 8, may_lose_ranks=True)
    assert 2 <= count < 8, reason
    count, reason = replicas(recipe, gpu, 16, 2, may_lose_ranks=True)
    assert count == 1, reason


@pytest.mark.long
@pytest.mark.parametrize("gpu", ["NVIDIA A100-SXM4-80GB", "a GPU that the planner does not know"])
def test_a_sample_that_fits_no_other_way_is_split_over_context_ranks(tmp_path: Path, gpu: str) -> None:
    large_recipe(tmp_path)
    config = LLAMA_1B | {"vocab_size": 512, "num_key_value_heads": 1, "max_position_embeddings": 1 << 20}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "text.txt").write_text("one two three four\n" * 200_000)
    settings = ["model.kind=hf", f"model.path={tmp_path}", "model.from_scratch=true", "parallel=auto", "batch.size=1"]
    settings += ["data.kind=text", f"data.path={tmp_path / 'text.txt'}"]
    hardware = describe_gpus([RankGpu("host", gpu, 24 << 30)] * 8, [])
    contexts = []
    for tokens in (1024, 131_072):
        recipe = load_recipe("default", [*settings, f"data.seq_len={tokens}"])
        chosen = choose_layout(recipe, hardware).apply(recipe)
        assert chosen.samples_per_step(chosen.degrees(8).data_ranks) == 8
        contexts.append(chosen.parallel.context)
    assert contexts[0] == 1 < contexts[1]


def test_the_stored_layout_replaces_auto_with_its_micro_batches(tmp_path: Path) -> None:
    recipe = load_recipe("default", ["parallel=auto"])
    run = RunFolder(tmp_path)
    assert with_chosen_layout(recipe, run) is recipe
    save_recipe(run, recipe)
    assert with_chosen_layout(recipe, run) is recipe

    chosen = LayoutChoice({"shard": 2, "recompute": "full"}, batch_size=2, accumulate=4).apply(recipe)
    save_recipe(run, chosen)
    assert resolved_text(with_chosen_layout(recipe, run)) == resolved_text(chosen)
    assert [chosen.degrees(ranks).replicate for ranks in (2, 6)] == [1, 3]


@pytest.mark.long
def test_a_large_mixture_under_muon_gets_expert_parallelism(tmp_path: Path) -> None:
    large_recipe(tmp_path)
    config = {"model_type": "qwen3_moe", "num_hidden_layers": 8, "vocab_size": 512}
    (tmp_path / "config.json").write_text(json.dumps(config))
    settings = ["model.kind=hf", f"model.path={tmp_path}", "model.from_scratch=true", "parallel=auto", "batch.size=1"]
    settings += ["data.kind=text", f"data.path={tmp_path / 'text.txt'}", "data.seq_len=1024", "optimizer.kind=muon"]
    recipe = load_recipe("default", settings)
    choice = choose_layout(recipe, describe_gpus([RankGpu("host", "NVIDIA A100-SXM4-40GB", 40 << 30)] * 8, []))
    assert choice.apply(recipe).parallel.expert > 1, choice.reason
