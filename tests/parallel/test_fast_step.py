"""Model-parallel runs pack their samples and use the fused layers, with the results of one process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from parallel import tiny_models
from parallel.mesh_runs import last_metrics, losses, overrides
from ranks import Context
from ranks.cli import run_cli
from support.families import tiny_checkpoint
from support.pretrained import tiny_chat_model, write_rows
from trainingkit.core.records import EventRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.packing import remove_padding
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.micro_batches import MAX_ROW_TOKENS, BatchDivider, group_similar_lengths, pack_rows
from trainingkit.trainer.batch import count_targets
from trainingkit.trainer.loss import find_loss
from trainingkit.trainer.trainer import Trainer
from trainingkit_lab.parallelize import parallelize

PIPELINE = {"workers": 2, "parallel.pipeline": 2}
TENSOR = {"workers": 2, "parallel.tensor": 2}
slow = pytest.mark.slow


@pytest.mark.parametrize("divide", [pack_rows, group_similar_lengths])
def test_micro_batches_hold_each_sample_once_and_stay_within_the_token_limit(divide: Any) -> None:
    rng = np.random.default_rng(0)
    for _ in range(200):
        lengths = rng.lognormal(4, 1.5, rng.integers(1, 40)).astype(int) + 1
        groups = divide(lengths, int(rng.integers(1, len(lengths) + 1)))
        assert sorted(sample for group in groups for sample in group) == list(range(len(lengths)))
        assert all(0 < lengths[group].sum() <= max(MAX_ROW_TOKENS, lengths.max()) for group in groups)


@pytest.mark.parametrize("divide", [pack_rows, group_similar_lengths])
def test_a_very_long_sample_gets_its_own_micro_batch(divide: Any) -> None:
    assert [0] in divide(np.array([8000, *range(100, 250, 10)]), 7)[1:-1]


def padded_batch(lengths: list[int]) -> dict[str, torch.Tensor]:
    tokens = torch.randint(3, 30, (len(lengths), max(lengths)), generator=torch.Generator().manual_seed(0))
    tokens[:, :2] = 5
    mask = torch.arange(max(lengths)) < torch.tensor(lengths)[:, None]
    return {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}


def compare_with_one_process(_context: Context, schedule: str, form: str, shards: int) -> None:
    """Check a pipeline's losses and gradients on padded batches against the unsplit model."""

    def build() -> Any:
        torch.manual_seed(0)
        return tiny_models.llama(num_hidden_layers=4, tie_word_embeddings=False)

    model, plain, mesh = build(), build(), Mesh(Degrees(pipeline=2, shard=shards), "cpu")
    if form == "packed":
        remove_padding(model, padded_batch([12]))
    options = {"schedule": schedule, "micro_batches": 4, "divider": BatchDivider(2, 4, 2, by_length=form != "equal")}
    placed: Any = parallelize(model, mesh, loss=find_loss, weigh=count_targets, sample=padded_batch([12]), **options)
    for lengths in ([30, 4, 9, 9, 12, 3, 7], [11], [5, 6, 20], [9, 14, 3, 3, 25, 8, 8]):
        batches = [padded_batch(each) for each in (lengths, lengths[:2])[:shards]]
        loss, expected = placed.module(**batches[mesh.data_rank]), [plain(**each).loss for each in batches]
        loss.backward()
        torch.stack(expected).mean().backward()
        torch.testing.assert_close(loss.detach(), expected[mesh.data_rank].detach())
    for name, shard, parameter in placed.shards.named_shards():
        gradient = shard.grad if shards == 1 else parameter.grad.full_tensor()
        torch.testing.assert_close(gradient, plain.get_parameter(name).grad)
    computed, real = placed.module.take_token_counts()
    assert shards > 1 or (real == 186 and (computed <= 1.2 * real) == (form != "equal"))


@pytest.mark.parametrize(
    ("schedule", "form", "shards"),
    [
        *(("1f1b", form, 1) for form in ("packed", "sorted", "equal")),
        *(pytest.param(schedule, "packed", 1, marks=slow) for schedule in ("interleaved", "zbv")),
        pytest.param("1f1b", "packed", 2, marks=slow),
    ],
)
def test_batches_of_any_size_and_length_match_one_process(pool: Any, schedule: str, form: str, shards: int) -> None:
    pool.run(compare_with_one_process, 2 * shards, schedule, form, shards)


def finetune(folder: Path, name: str, settings: dict[str, Any]) -> str:
    """Train on chats of unequal length, and return the run's notices."""
    common = {"run.steps": 3, "run.threads": 1, "batch.global": 10, "eval.answers": 0, "precision.compute": "fp32"}
    common |= {"run.folder": folder / name, "memory.chunked_loss": "on", "optimizer.lr": 0.01, "run.device": "cpu"}
    inputs = ["--model", str(folder / "model"), "--data", str(folder / "chats.jsonl")]
    done = run_cli(["train", "finetune", *inputs, *overrides(common | settings)], cwd=folder, deadline_s=200)
    assert done.code == 0, done.stdout + done.stderr
    return str([each for each in read_records(RunFolder(folder / name).metrics(0))[0] if isinstance(each, EventRecord)])


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a model, chats, and the run "plain" of one process without packing or fusion."""
    folder = tmp_path_factory.mktemp("fast_step")
    tiny_chat_model(folder / "model", hidden_size=64, num_hidden_layers=4)
    answers = [{"role": "assistant", "content": "xyz" * length} for length in (2, 7, 15, 60) * 15]
    rows = ({"messages": [{"role": "user", "content": str(at)}, answer]} for at, answer in enumerate(answers))
    write_rows(folder / "chats.jsonl", rows)
    finetune(folder, "plain", {"workers": 1, "batch.packing": "off", "run.fused_kernels": "off"})
    return folder


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    ("name", "settings"),
    [
        pytest.param("pipeline", PIPELINE, marks=pytest.mark.long),
        pytest.param("shard", {"workers": 2, "parallel.shard": 2}, marks=pytest.mark.long),
        pytest.param("tensor", TENSOR | {"parallel.recompute": "selective"}, marks=pytest.mark.long),
        pytest.param("pipeline-tensor", PIPELINE | TENSOR | {"workers": 4}, marks=slow),
        pytest.param("sorted", PIPELINE | {"batch.packing": "sort"}, marks=slow),
        pytest.param("interleaved", PIPELINE | {"parallel.schedule": "interleaved"}, marks=slow),
    ],
)
def test_model_parallel_packing_and_fusion_match_single_process_losses(
    folder: Path, name: str, settings: dict[str, Any]
) -> None:
    notices = finetune(folder, name, settings)
    assert f"Samples are {'sorted' if name == 'sorted' else 'packed'}" in notices
    assert "Fused kernels: LoRA" in notices
    assert losses(folder / name) == pytest.approx(losses(folder / "plain"), rel=1e-5)
    assert last_metrics(folder / name)["loss"] == pytest.approx(last_metrics(folder / "plain")["loss"], rel=1e-5)
    steps = [each for each in read_records(RunFolder(folder / name).metrics(0))[0] if isinstance(each, StepRecord)]
    assert name in ("shard", "tensor") or all(0 < each.computed_tokens <= 1.2 * each.real_tokens for each in steps)


def final_loss(_context: Context | None, settings: dict[str, Any]) -> float:
    return Trainer("finetune", settings).fit().metrics["loss"]


@slow
@pytest.mark.parametrize("family", ["gpt2", "gemma3", "qwen3_moe", "gpt_oss", "qwen3_5_text"])
def test_other_architectures_train_like_one_process(pool: Any, folder: Path, tmp_path: Path, family: str) -> None:
    model = tiny_checkpoint(tmp_path / "model", family)
    settings = {"model.path": str(model), "data.path": str(folder / "chats.jsonl"), "precision.compute": "fp32"}
    settings |= {"run.steps": 2, "run.threads": 1, "run.device": "cpu", "batch.global": 7, "optimizer.lr": 0.01}
    expected = final_loss(None, settings | {"run.folder": str(tmp_path / "one")})
    actual, _ = pool.run(final_loss, 2, settings | PIPELINE | {"run.folder": str(tmp_path / "two")})
    assert actual == pytest.approx(expected, rel=1e-4)
    assert ("are sorted" if family == "qwen3_5_text" else "are packed") in RunFolder(tmp_path / "two").metrics(
        0
    ).read_text()
