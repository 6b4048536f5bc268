"""Split replicas stream, by a named codec or by the choice of "auto", and their copies of a parameter stay equal."""

from __future__ import annotations

import shutil
from collections import defaultdict
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

from parallel import combinations, mesh_runs
from parallel.mesh_runs import last_metrics, max_error, model_of
from parallel.replica_runs import masked_rows, write_recipe
from parallel.tiny_models import llama
from ranks import Context, Pool
from ranks.cli import run_cli
from trainingkit.cluster.transfer import tensor_digest
from trainingkit.config.recipe import load_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.recovery import layout
from trainingkit.sync.auto import link_probe, measurement
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.shard_traffic import Part, find_busiest
from trainingkit.trainer.callbacks.base import Callback
from trainingkit.trainer.trainer import Trainer

NORM = "model.norm.weight"
SPARSE = "stream(3, tau=2, keep=0.5)|topk(0.1)|int2"
SLOW_RATE = 2e4
SHARD = {"parallel.shard": 2}
TENSOR = {"parallel.tensor": 2}
PIPELINE = {"parallel.pipeline": 2, "parallel.micro_batches": 2}
BF16_SHARD = SHARD | {"precision.weights": "bf16"}


def wide_model() -> nn.Module:
    """Return a model whose tied embedding is large enough to be compressed, in sizes that do not fill any block."""
    torch.manual_seed(0)
    return llama(tie_word_embeddings=True, vocab_size=1001, intermediate_size=302)


def masked_model() -> nn.Module:
    """Return a model whose first and last pipeline stage each hold a copy of the embedding."""
    from transformers import BertConfig, BertForMaskedLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 302, "num_hidden_layers": 4, "num_attention_heads": 4}
    none = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return BertForMaskedLM(BertConfig(vocab_size=1001, max_position_embeddings=32, **sizes, **none))


def equal_rows() -> tuple[list[Any], list[Any]]:
    """Return one sample many times, so that every replica computes the gradient of a single process."""
    train, held_out = masked_rows()
    return [train[9]] * len(train), held_out


class Overwrite(Callback):
    """Overwrites this rank's part of the last norm after some steps. Only one pipeline stage has it."""

    def __init__(self, steps: tuple[int, ...]) -> None:
        self._steps = steps

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        for name, parameter in kit.model.named_parameters():
            if kit.step_number in self._steps and name.endswith(NORM):
                parameter.detach().fill_(kit.step_number / 100)


def fit(context: Context, folder: Path, recipe: str, writes: tuple[int, ...], replicas: int) -> list[dict[str, Any]]:
    """Train with each replica on a host of its own, behind a slow link. Return what this rank holds after each step."""
    steps = []
    commit = MeshSync.commit
    replica_ranks = context.world_size // replicas

    def record(sync: MeshSync) -> Any:
        level = str(sync.current_level)
        stats = commit(sync)
        shards = sync._model.shards.by_name
        copies = {name: shard for name, shard in shards.items() if sync._model.holder_counts[name] > 1}
        digests = {name: tensor_digest(shard.detach()) for name, shard in copies.items()}
        steps.append({"level": level, "copies": digests, "link": sync.policy and sync.policy.measured_link})
        return stats

    # The ranks of a host share its link, and no two of them measure quite the same.
    rate = SLOW_RATE / replica_ranks * (1 + context.rank / 100)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(MeshSync, "commit", record)
        patch.setattr(link_probe, "host_key", lambda: f"host{context.rank // replica_ranks}")
        patch.setattr(link_probe, "_measure_link", lambda *_: Link(SLOW_RATE))
        patch.setattr(measurement, "fit_link", lambda *_: Link(rate))
        Trainer(load_recipe(recipe), run=RunFolder(folder), callbacks=[Overwrite(writes)] if writes else []).fit()
    return steps


def train(
    pool: Pool, folder: Path, ranks: int, settings: dict[str, Any], *writes: int, replicas: int = 2
) -> list[list[dict[str, Any]]]:
    """Call `fit` with eight samples per step."""
    data_ranks = ranks // settings.get("parallel.tensor", 1) // settings.get("parallel.pipeline", 1)
    layout_settings = {"workers": ranks, "batch.size": 8 // data_ranks, "balance": "off"}
    return pool.run(fit, ranks, folder, write_recipe(folder.parent, layout_settings | settings), writes, replicas)


def check_copies_are_equal(by_rank: list[list[dict[str, Any]]], replicas: int = 2) -> None:
    size = len(by_rank) // replicas
    for first in range(0, len(by_rank), size):
        replica = by_rank[first : first + size]
        for number, step in enumerate(zip(*replica, strict=True)):
            digests = defaultdict(list)
            for rank in step:
                for name, digest in rank["copies"].items():
                    digests[name].append(digest)
            assert digests
            assert not [name for name, values in digests.items() if len(set(values)) > 1], f"step {number + 1}"


def model_for(mesh: dict[str, Any]) -> dict[str, Any]:
    return {"model.ref": f"{__file__}:{'masked_model' if 'parallel.pipeline' in mesh else 'wide_model'}"}


@pytest.mark.parametrize("mesh", [SHARD, PIPELINE, TENSOR, SHARD | PIPELINE], ids=str)
@pytest.mark.long_variants
def test_uncompressed_streaming_matches_one_process(pool: Pool, tmp_path: Path, mesh: dict[str, Any]) -> None:
    settings = {"data.ref": f"{__file__}:equal_rows", "run.steps": 7, "sync.codec": "stream(3, tau=2)|none"}
    ranks = 8 if len(mesh) > 2 else 4
    train(pool, tmp_path / "split", ranks, settings | mesh)

    model = combinations.tied().train()
    optimizer = torch.optim.SGD(model.parameters(), lr=combinations.LR, momentum=0.5)
    batch = torch.utils.data.default_collate(equal_rows()[0][:1])
    for _ in range(7):
        optimizer.zero_grad()
        model(**batch).loss.backward()
        optimizer.step()
    expected = {f"model/{name}": parameter.detach() for name, parameter in model.named_parameters()}
    saved = model_of(tmp_path / "split")
    assert max_error(expected, {name: saved[name] for name in expected}) < 1e-4


@pytest.mark.long
@pytest.mark.parametrize("mesh", [SHARD, PIPELINE, TENSOR], ids=str)
def test_corrected_learning_rate_matches_whole_replicas(pool: Pool, tmp_path: Path, mesh: dict[str, Any]) -> None:
    # At this rate, the limit on the correction applies, which depends on the size of all weights.
    adam = {"optimizer.kind": "adamw", "optimizer.lr": 0.02, "optimizer.momentum": None, "optimizer.eps": 1e-3}
    settings = adam | {"run.steps": 4, "sync.codec": "stream(1)|none"}
    train(pool, tmp_path / "whole", 2, settings)
    train(pool, tmp_path / "split", 4, settings | mesh)
    assert max_error(model_of(tmp_path / "whole"), model_of(tmp_path / "split")) < 1e-3


@pytest.mark.parametrize(
    ("mesh", "codec"),
    [
        (PIPELINE, SPARSE),
        (TENSOR, SPARSE),
        (BF16_SHARD, SPARSE),
        (TENSOR, "every(2, embeddings=true)|all|int4"),
        (TENSOR, "all|int4+embeddings"),
    ],
    ids=str,
)
@pytest.mark.long_variants
def test_copies_within_a_replica_stay_equal(pool: Pool, tmp_path: Path, mesh: dict[str, Any], codec: str) -> None:
    settings = model_for(mesh) | {"run.steps": 6, "sync.codec": codec}
    check_copies_are_equal(train(pool, tmp_path / "run", 4, settings | mesh))


@pytest.mark.long
def test_copies_stay_equal_with_denser_replies(pool: Pool, tmp_path: Path) -> None:
    codec = SPARSE.replace("keep=0.5", "keep=0.5, reply=1")
    settings = model_for(PIPELINE) | PIPELINE | {"run.steps": 6, "sync.codec": codec}
    check_copies_are_equal(train(pool, tmp_path / "run", 6, settings, replicas=3), replicas=3)


@pytest.mark.long
@pytest.mark.parametrize("mesh", [SHARD, PIPELINE], ids=str)
def test_streamed_run_resumes_evaluates_and_exports(pool: Pool, tmp_path: Path, mesh: dict[str, Any]) -> None:
    settings = model_for(mesh) | {"run.steps": 8, "sync.codec": SPARSE, "snapshot.every": 4, "snapshot.keep": 9}
    settings |= {"optimizer.kind": "adamw", "optimizer.lr": 1e-3, "optimizer.momentum": None, "eval.every": 3}
    whole = tmp_path / "whole"
    train(pool, whole, 4, settings | mesh)
    for name in ("same", "other"):
        shutil.copytree(whole, tmp_path / name)
        shutil.rmtree(layout.published_path(RunFolder(tmp_path / name).snapshots, 8))

    assert len(train(pool, tmp_path / "same", 4, settings | mesh)[0]) == 4
    assert max_error(model_of(whole), model_of(tmp_path / "same")) == 0

    other = train(pool, tmp_path / "other", 4, settings | TENSOR)
    check_copies_are_equal(other)
    assert last_metrics(tmp_path / "other")["loss"] == pytest.approx(last_metrics(whole)["loss"], rel=0.02)

    exported = run_cli(["export", str(whole), str(tmp_path / "model")], cwd=tmp_path, deadline_s=110)
    assert exported.code == 0, exported.stderr
    model = (masked_model if mesh is PIPELINE else wide_model)().eval()
    model.load_state_dict(load_file(next((tmp_path / "model").glob("*.safetensors"))), strict=False)
    with torch.no_grad():
        loss = float(model(**torch.utils.data.default_collate(masked_rows()[1])).loss)
    assert loss == pytest.approx(last_metrics(whole)["loss"], rel=1e-5)


@pytest.mark.parametrize("mesh", [PIPELINE, SHARD, TENSOR], ids=str)
@pytest.mark.long_variants
def test_auto_streams_on_all_ranks_in_the_same_step(pool: Pool, tmp_path: Path, mesh: dict[str, Any]) -> None:
    by_rank = train(pool, tmp_path / "run", 4, model_for(mesh) | mesh | {"run.steps": 12, "sync.codec": "auto"})
    levels = [[step["level"] for step in steps] for steps in by_rank]
    assert not levels[0][0].startswith("stream")
    assert levels[0][-1].startswith("stream")
    assert levels == [levels[0]] * 4
    # Each rank has measured only half of the link.
    assert by_rank[0][-1]["link"].bytes_per_s == pytest.approx(SLOW_RATE, rel=0.2)
    if mesh is not SHARD:
        check_copies_are_equal(by_rank)


@pytest.mark.long
def test_auto_resumes_in_the_middle_of_streaming(pool: Pool, tmp_path: Path) -> None:
    settings = model_for(SHARD) | SHARD | {"run.steps": 12, "sync.codec": "auto", "snapshot.every": 9}
    first = train(pool, tmp_path / "run", 4, settings)
    shutil.rmtree(layout.published_path(RunFolder(tmp_path / "run").snapshots, 12))
    for steps in train(pool, tmp_path / "run", 4, settings):
        assert len(steps) == 3
        assert steps[0]["level"] == first[0][9]["level"]
        assert steps[0]["level"].startswith("stream")


@pytest.mark.long
def test_writes_on_one_stage_end_streaming_on_all_ranks(pool: Pool, tmp_path: Path) -> None:
    settings = model_for(SHARD) | PIPELINE | {"run.steps": 24, "sync.codec": "auto", "sync.max_every": 4}
    by_rank = train(pool, tmp_path / "run", 4, settings, 9, 11)
    levels = [[step["level"] for step in steps] for steps in by_rank]
    assert levels == [levels[0]] * 4
    assert levels[0][8].startswith("stream")
    assert not levels[0][-1].startswith("stream")
    assert model_of(tmp_path / "run")[f"model/{NORM}"].abs().mean() < 0.5  # It was initialized with ones.


@pytest.mark.long
def test_auto_says_why_an_untrained_stage_prevents_streaming(tmp_path: Path) -> None:
    recipe = mesh_runs.write_recipe(tmp_path, steps=2, model=f"{Path(__file__).with_name('mortal.py')}:frozen_start")
    _, run = mesh_runs.train(recipe, "frozen", 4, {"parallel.pipeline": 2, "sync.codec": "auto"})
    assert run.code == 0, run.stderr
    assert run.stdout.count("local steps are never used") == 1


def test_only_parts_that_leave_a_host_share_its_link() -> None:
    assert find_busiest([Part(100, [1, 2]), Part(100, [1, 2])]) == (0, 2.0)
    assert find_busiest([Part(100, [1, 2]), Part(120, [3, 4])]) == (1, 1.0)
    assert find_busiest([Part(500, [1, 1]), Part(100, [1, 2])]) == (1, 1.0)
    assert find_busiest([Part(100, [1, 1]), Part(200, [2, 2])]) == (0, 1.0)
