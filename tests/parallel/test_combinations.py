"""Combinations that need a special model, special data or the command line. `tests/lifecycle` generates the others."""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from parallel import combinations as runs
from parallel.mesh_runs import last_metrics, losses, model_of, overrides
from parallel.one_process import find_loss
from parallel.tiny_models import batch, llama
from ranks import Context
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.sync.build import build_sync
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit_lab.parallelize import parallelize

SHARD, TENSOR, PIPELINE = ({f"parallel.{axis}": 2} for axis in ("shard", "tensor", "pipeline"))
FULL, SELECTIVE = ({"parallel.recompute": mode} for mode in ("full", "selective"))


def slow_param(*values: Any, name: str) -> Any:
    return pytest.param(*values, id=name, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("model", "data", "settings", "workers"),
    [
        pytest.param("llama", "padded", PIPELINE | {"parallel.micro_batches": 8}, 2, id="padding-pipeline"),
        pytest.param("balanced", "identical", {"memory.budget": "64GiB"}, 1, id="router-budget"),
        slow_param("lora", "padded", SHARD | TENSOR, 4, name="lora-shard-tensor"),
        slow_param(
            "llama",
            "padded",
            PIPELINE | {"batch.size": 2, "parallel.micro_batches": 2, "step.accumulate": 2},
            4,
            name="padding-accumulation",
        ),
        slow_param("llama", "padded", PIPELINE | SHARD, 4, name="padding-pipeline-shard"),
    ],
)
@pytest.mark.long_variants
def test_training_matches_one_process(tmp_path: Path, model: str, data: str, settings: Any, workers: int) -> None:
    runs.train(tmp_path, model, data, settings, workers=workers)
    assert runs.update_error(tmp_path, model, data) < 2e-3
    assert all(loss > 0 for loss in losses(tmp_path / "run"))
    expected = runs.validation_loss(runs.plain(model, data, 2))
    assert last_metrics(tmp_path / "run")["loss"] == pytest.approx(expected, rel=1e-4)


@pytest.mark.long
def test_sharded_resume_restores_a_reassigned_buffer(tmp_path: Path) -> None:
    runs.train(tmp_path, "drifting", "identical", SHARD | FULL)
    runs.command(tmp_path, "resume", "run", "--set", "run.steps=3")
    assert runs.update_error(tmp_path, "drifting", "identical", steps=3) < 2e-3


@pytest.mark.long
def test_a_notice_is_printed_once_for_all_workers(tmp_path: Path) -> None:
    done = runs.train(tmp_path, "llama", "padded", PIPELINE | {"precision.compute": "fp16"})
    assert done.stdout.count("precision.compute = 'fp16' with parallel.pipeline") == 1


def test_activation_checkpointing_works_without_model_parallelism(tmp_path: Path) -> None:
    runs.train(tmp_path, "watched", "padded", FULL, workers=1)
    blocks, steps = 4, 2
    assert runs.matmuls(tmp_path) == {"torch.float32": 2 * blocks * steps}


@pytest.mark.parametrize(
    ("settings", "workers"),
    [pytest.param(FULL, 1, id="alone"), slow_param(TENSOR, 2, name="tensor"), slow_param(PIPELINE, 2, name="pipeline")],
)
def test_bf16_weights_train_and_evaluate_with_fp32_matmuls(tmp_path: Path, settings: Any, workers: int) -> None:
    runs.train(tmp_path, "llama", "identical", settings | {"precision.weights": "bf16"}, workers=workers)
    assert model_of(tmp_path / "run")["model/lm_head.weight"].dtype == torch.bfloat16
    expected = runs.validation_loss(runs.plain("llama", "identical", 2))
    assert expected < runs.validation_loss(runs.llama()) - 0.05
    assert last_metrics(tmp_path / "run")["loss"] == pytest.approx(expected, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param(SELECTIVE | {"precision.compute": "fp8", "precision.emulate": True}, id="fp8-selective"),
        pytest.param(SELECTIVE | {"precision.compute": "auto", "precision.emulate": True}, id="auto-selective"),
    ],
)
def test_low_precision_stays_close_to_fp32(tmp_path: Path, settings: Any) -> None:
    runs.train(tmp_path, "llama", "identical", settings)
    expected = runs.validation_loss(runs.plain("llama", "identical", 2))
    assert last_metrics(tmp_path / "run")["loss"] == pytest.approx(expected, abs=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(
    "codec",
    [
        "every(2, fragments=2, outer_lr=0.7, outer_momentum=0.9)|none",
        "every(2)|topk(0.0625)|int2",
        "all|int4(block=64)",
    ],
)
def test_a_tied_embedding_stays_equal_on_both_stages(tmp_path: Path, codec: str) -> None:
    warmup = {} if codec.startswith("every") else {"sync.warmup_steps": 0}
    runs.train(tmp_path, "watched_tie", "padded", PIPELINE | {"sync.codec": codec, "run.steps": 6} | warmup, workers=4)
    first, last = (torch.load(tmp_path / f"embedding-{rank}.pt") for rank in (0, 1))
    assert not torch.equal(first, runs.watched_tie().get_parameter("lm_head.weight"))
    torch.testing.assert_close(first, last, rtol=0, atol=1e-7)


def tied_gradient_after_exchange(_context: Context) -> torch.Tensor | None:
    mesh = Mesh(Degrees(replicate=2, pipeline=2), "cpu")
    torch.manual_seed(0)
    model, sample = llama(tie_word_embeddings=True, vocab_size=1001), batch("llama", 2)
    placed = parallelize(model, mesh, loss=find_loss, weigh=len, sample=sample, micro_batches=2)
    codec = ("all|int4(block=64)", "none")[mesh.coordinate("pipeline")]  # levels that "auto" may choose
    ddp = wrap_in_ddp(placed.shards, mesh.group("replicate"), bucket_mb=1.0, kind=StepDDP)
    with contextlib.closing(MeshSync(placed, build_sync(ddp, codec, warmup_steps=0))) as sync:
        for _ in range(3):
            placed.shards.zero_grad()
            sync.begin()
            with sync.micro_batch(last=True):
                placed.module(**sample).backward()
            sync.commit()
    return placed.shards.get_parameter("model.embed_tokens.weight").grad


def test_stages_with_different_compression_levels_agree_on_a_tied_gradient(pool: Any) -> None:
    first, *others = pool.run(tied_gradient_after_exchange, 4)
    assert first.any() and all(torch.equal(first, other) for other in others)


@pytest.mark.slow
def test_finetuning_gives_the_same_model_for_every_parallelism_type(tmp_path: Path) -> None:
    model, chats = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl")
    exports = {}
    for axis, workers, size in (("replicate", 1, 4), ("shard", 2, 2), ("tensor", 2, 4), ("pipeline", 2, 4)):
        settings = {f"parallel.{axis}": workers, "workers": workers, "batch.size": size, "run.folder": axis}
        settings |= {"run.steps": 2, "step.accumulate": 1, "precision.compute": "fp32"}
        runs.command(tmp_path, "train", "finetune", "--model", str(model), "--data", str(chats), *overrides(settings))
        runs.command(tmp_path, "resume", axis, "--set", "run.steps=3")
        runs.command(tmp_path, "export", axis, f"{axis}-export", "--merge")
        exports[axis] = load_file(tmp_path / f"{axis}-export" / "model.safetensors")

    def distance_from_replicated(weights: dict[str, torch.Tensor]) -> float:
        return sum(float((weights[name] - value).norm()) for name, value in exports["replicate"].items())

    update = distance_from_replicated(load_file(model / "model.safetensors"))
    for axis, weights in exports.items():
        assert distance_from_replicated(weights) < 0.01 * update, axis


def frozen_tie_gradients(_context: Context) -> list[Any]:
    """Run a pipeline with a frozen tied embedding, and return the tied weights' gradients."""
    model, sample = runs.tied(), batch("llama", 2)
    model.get_submodule("lm_head").requires_grad_(False)
    placed = parallelize(
        model, Mesh(Degrees(pipeline=2), "cpu"), loss=find_loss, weigh=len, sample=sample, micro_batches=2
    )
    placed.module(**sample).backward()
    placed.all_reduce_tied_gradients()
    return [placed.shards.get_parameter(name).grad for name in placed.tied_groups]


def test_a_frozen_tied_embedding_has_no_gradient_to_send(pool: Any) -> None:
    assert pool.run(frozen_tie_gradients, 2) == [[None], [None]]
