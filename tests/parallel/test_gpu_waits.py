"""With a split model and a large vocabulary, a steady step of `cluster` waits for the GPU once."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.gpu_waits import STEPS, StepWatcher, assert_one_wait_per_step
from trainingkit.models.chunked_loss import LARGE_VOCABULARY
from trainingkit.trainer.trainer import Trainer

pytestmark = pytest.mark.gpu(4, simulated=True)

LLAMA = {"model_type": "llama", "vocab_size": LARGE_VOCABULARY, "hidden_size": 32, "intermediate_size": 64}
LLAMA |= {"num_hidden_layers": 2, "num_attention_heads": 4, "num_key_value_heads": 2}


def write_inputs(folder: Path) -> list[str]:
    """Write a model's configuration and short documents, and return the settings of a run on them."""
    (folder / "config.json").write_text(json.dumps(LLAMA))
    (folder / "corpus").mkdir()
    for number in range(100):
        (folder / f"corpus/{number}.txt").write_text(" ".join(str(number * each) for each in range(5 + number % 9)))
    settings = [f"model.path={folder / 'config.json'}", f"data.path={folder / 'corpus'}", "data.vocab_size=300"]
    return [*settings, "data.seq_len=16", "batch.global=8", f"run.steps={STEPS}", "eval.samples=4", "eval.every=0"]


def train(_context: Context, settings: list[str]) -> StepWatcher:
    watcher = StepWatcher()
    Trainer("cluster", settings, callbacks=[watcher]).fit()
    return watcher


LAYOUTS = {
    "replicas": (2, ["parallel.replicate=2"]),
    "shard, accumulating": (2, ["parallel.shard=2", "batch.size=2"]),
    "tensor, compiled": (2, ["parallel.tensor=2", "run.compile=on"]),
    "shard and tensor, checkpointed": (4, ["parallel.shard=2", "parallel.tensor=2", "parallel.recompute=full"]),
    "sharded replicas": (4, ["parallel.shard=2"]),
    "tensor-parallel replicas": (4, ["parallel.tensor=2"]),
}


@pytest.mark.parametrize("name", LAYOUTS)
def test_cluster_waits_for_the_gpu_once_per_step(pool: Pool, tmp_path: Path, name: str) -> None:
    ranks, layout = LAYOUTS[name]
    settings = [*write_inputs(tmp_path), *layout, f"run.folder={tmp_path / 'run'}"]
    assert_one_wait_per_step(pool.run(train, ranks, settings, backend="cpu:gloo,cuda:nccl"))


@pytest.mark.parametrize("samples", [8, 1], ids=["divisible", "with a filler"])
def test_a_pipeline_finds_documents_and_labels_without_waiting(pool: Pool, tmp_path: Path, samples: int) -> None:
    settings = [*write_inputs(tmp_path), "parallel.pipeline=2", f"batch.global={samples}"]
    first, last = pool.run(train, 2, [*settings, f"run.folder={tmp_path / 'run'}"], backend="cpu:gloo,cuda:nccl")
    assert_one_wait_per_step([first])
    # The last stage still reads the denominator of each micro-batch's loss.
    assert not [place for places in last.waits for place in places if "/device/" in place or "/models/" in place]


class TargetDropper(StepWatcher):
    """Makes the model of rank 1 ignore most targets in step 6, which the batch on the host does not show."""

    def on_train_start(self, kit: Any) -> None:
        def drop_targets(_model: Any, args: Any, kwargs: dict[str, Any]) -> Any:
            if (kit.step_number, kit.rank) != (5, 1):
                return None
            labels = kwargs["labels"]
            return args, kwargs | {"labels": labels.masked_fill(torch.arange(16, device=labels.device) > 3, -100)}

        kit.model.register_forward_pre_hook(drop_targets, with_kwargs=True, prepend=True)


def train_dropping_targets(_context: Context, settings: list[str]) -> list[tuple[float, int, float]]:
    watcher = TargetDropper()
    Trainer("cluster", settings, callbacks=[watcher]).fit()
    return watcher.results


def test_a_sharded_step_with_a_wrongly_predicted_denominator_is_repeated(pool: Pool, tmp_path: Path) -> None:
    settings = [*write_inputs(tmp_path), "parallel.shard=2", "batch.size=2", "precision.compute=fp32"]
    settings += ["optimizer.kind=sgd"]  # Muon would amplify the rounding by which the devices differ.
    on_gpu, on_cpu = (
        pool.run(train_dropping_targets, 2, [*settings, f"run.device={device}", f"run.folder={tmp_path / device}"])[0]
        for device in ("cuda", "cpu")
    )
    assert all(math.isfinite(norm) for *_, norm in on_gpu)
    assert on_gpu == [pytest.approx(step, rel=1e-4) for step in on_cpu]
