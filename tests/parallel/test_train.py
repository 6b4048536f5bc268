"""`trainingkit train` with [parallel] matches one process, including clipping, evaluation and snapshots."""

from __future__ import annotations

import json
import shutil
from itertools import pairwise
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from parallel.mesh_runs import last_metrics, losses, max_error, model_of, overrides, train, write_recipe
from ranks.cli import run_cli
from trainingkit.core import timeline
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import layout

STEPS = 4
WORST = 1e-4
"""Of a parameter after some steps of AdamW, which divides by the root of small numbers."""
GPT2 = """
from transformers import GPT2Config, GPT2LMHeadModel

def build(info):
    none = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0, "bos_token_id": 0, "eos_token_id": 0}
    return GPT2LMHeadModel(GPT2Config(vocab_size=info.vocab_size, n_embd=16, n_layer=2, n_head=4, **none))
"""


@pytest.fixture(scope="module")
def recipe(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_recipe(tmp_path_factory.mktemp("mesh"), steps=STEPS)


@pytest.fixture(scope="module")
def alone(recipe: Path) -> Path:
    """Train the recipe in one process as the reference, and return the run folder."""
    folder, run = train(recipe, "alone", 1, {})
    assert run.code == 0, run.stderr
    return folder


@pytest.mark.parametrize(
    ("workers", "settings"),
    [
        (2, {"parallel.shard": 2}),
        (2, {"parallel.pipeline": 2}),
        (4, {"parallel.shard": 2, "parallel.tensor": 2}),
        (4, {"parallel.replicate": 2, "parallel.pipeline": 2, "parallel.schedule": "interleaved"}),
    ],
    ids=["shard", "pipeline", "shard-tensor", "replicate-pipeline"],
)
@pytest.mark.long_variants
def test_model_parallel_training_matches_one_process(
    recipe: Path, alone: Path, workers: int, settings: dict[str, object], request: pytest.FixtureRequest
) -> None:
    folder, run = train(recipe, request.node.callspec.id, workers, settings)
    assert run.code == 0, run.stderr
    assert max_error(model_of(alone), model_of(folder)) < WORST
    assert last_metrics(folder) == pytest.approx(last_metrics(alone), rel=1e-4)
    assert losses(folder) == pytest.approx(losses(alone), rel=1e-4)


def test_each_rank_records_a_micro_batch_timeline(stopped: Path) -> None:
    for rank in range(4):
        found = timeline.read(RunFolder(stopped).timeline(rank))
        assert found is not None
        passes = [span for span in found.spans if span.row == "stages"]
        assert {span.name for span in passes} == {
            f"{kind} {batch} in stage {rank % 2}" for kind in ("forward", "backward") for batch in (1, 2)
        }
        assert all(one.begin_s + one.seconds <= two.begin_s for one, two in pairwise(passes))
        assert found.place.keys() == {"replicate", "pipeline"}
        assert 0 < found.memory["parameters"] < found.memory["optimizer states"] < found.memory["peak"]


@pytest.fixture(scope="module")
def stopped(recipe: Path) -> Path:
    """A run of two replicas of a two-stage pipeline, stopped after its second step."""
    settings = {"parallel.replicate": 2, "parallel.pipeline": 2, "parallel.micro_batches": 2}
    folder, run = train(recipe, "stopped", 4, settings)
    assert run.code == 0, run.stderr
    shutil.rmtree(layout.published_path(RunFolder(folder).snapshots, STEPS))
    return folder


@pytest.mark.parametrize(
    "settings",
    [
        {"workers": 4, "parallel.replicate": 1, "parallel.shard": 4, "parallel.pipeline": 1, "batch.size": 2},
        {"workers": 1, "parallel.replicate": 1, "parallel.pipeline": 1, "batch.size": 8},
    ],
    ids=["shard4", "one"],
)
@pytest.mark.long_variants
def test_run_resumes_on_another_mesh(alone: Path, stopped: Path, settings: dict[str, object], tmp_path: Path) -> None:
    folder = tmp_path / "run"
    shutil.copytree(stopped, folder)
    run = run_cli(["resume", str(folder), *overrides(settings)], cwd=tmp_path, deadline_s=110)
    assert run.code == 0, run.stderr
    assert "The snapshot was taken with 2 x replicate, 2 x pipeline: this run resumes with" in run.stdout
    assert losses(folder, attempt=2) == pytest.approx(losses(alone)[2:], rel=1e-5)
    assert max_error(model_of(alone), model_of(folder)) < WORST


def test_a_snapshot_of_a_mesh_is_evaluated_and_exported(alone: Path, stopped: Path, tmp_path: Path) -> None:
    for folder in (alone, stopped):
        run = run_cli(["eval", str(folder), "--step", "2", "--json"], cwd=tmp_path, deadline_s=60)
        assert run.code == 0, run.stderr
        (tmp_path / f"{folder.name}.json").write_text(run.stdout)
    one, other = (json.loads((tmp_path / f"{folder.name}.json").read_text()) for folder in (alone, stopped))
    assert other["metrics"] == pytest.approx(one["metrics"], rel=1e-5)
    run = run_cli(["export", str(stopped), "exported"], cwd=tmp_path, deadline_s=60)
    assert run.code == 0, run.stderr
    exported, trained = load_file(tmp_path / "exported" / "model.safetensors"), model_of(stopped)
    assert trained.keys() == {f"model/{name}" for name in exported}
    assert all(torch.equal(trained[f"model/{name}"], value) for name, value in exported.items())


@pytest.mark.long
def test_gpt2_with_muon_resumes_from_two_axes_on_one_and_exports_ordinary_weights(tmp_path: Path) -> None:
    (tmp_path / "gpt2.py").write_text(GPT2)
    recipe = write_recipe(tmp_path, steps=STEPS, model=f"{tmp_path / 'gpt2.py'}:build")
    muon = {"optimizer.kind": "muon", "optimizer.ns_form": "gram", "optimizer.split_qkv": "true"}
    reference, run = train(recipe, "alone", 1, muon)
    assert run.code == 0, run.stderr
    folder, run = train(recipe, "split", 4, {**muon, "parallel.shard": 2, "parallel.tensor": 2})
    assert run.code == 0, run.stderr
    assert losses(folder) == pytest.approx(losses(reference), rel=1e-4)

    shutil.rmtree(layout.published_path(RunFolder(folder).snapshots, STEPS))
    settings = {"workers": 2, "parallel.shard": 1, "batch.size": 8}
    run = run_cli(["resume", str(folder), *overrides(settings)], cwd=tmp_path, deadline_s=110)
    assert run.code == 0, run.stderr
    assert losses(folder, attempt=2) == pytest.approx(losses(reference)[2:], rel=1e-4)
    run = run_cli(["export", str(folder), "exported"], cwd=tmp_path, deadline_s=60)
    assert run.code == 0, run.stderr
    exported, expected = load_file(tmp_path / "exported" / "model.safetensors"), model_of(reference)
    # The gradient of the keys' bias is only rounding error, which AdamW turns into full steps.
    for name in [name for name in exported if not name.endswith("c_attn.bias")]:
        torch.testing.assert_close(exported[name], expected[f"model/{name}"], rtol=0, atol=1e-4, msg=name)


def test_replicas_train_with_a_frozen_first_stage(tmp_path: Path) -> None:
    recipe = write_recipe(tmp_path, steps=2, model=f"{Path(__file__).with_name('mortal.py')}:frozen_start")
    settings = {"parallel.replicate": 2, "parallel.pipeline": 2, "sync.codec": '"all|int4"'}
    folder, run = train(recipe, "frozen", 4, settings)
    assert run.code == 0, run.stderr
    assert len(losses(folder)) == 2


LOCAL = {"sync.codec": "every(3)|none"}
"""The snapshot of step 2 is between two sync rounds."""


@pytest.fixture(scope="module")
def local_steps(recipe: Path) -> Path:
    """A run of two pipeline replicas that take local steps."""
    settings = {"parallel.replicate": 2, "parallel.pipeline": 2, "parallel.micro_batches": 2, **LOCAL}
    folder, run = train(recipe, "local-steps", 4, settings)
    assert run.code == 0, run.stderr
    return folder


@pytest.mark.long
def test_local_steps_work_between_model_parallel_replicas(recipe: Path, local_steps: Path) -> None:
    folder, run = train(recipe, "whole-copies", 2, LOCAL)
    assert run.code == 0, run.stderr
    assert max_error(model_of(folder), model_of(local_steps)) < WORST


@pytest.mark.long
def test_local_steps_resume_exactly(local_steps: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    shutil.copytree(local_steps, folder)
    shutil.rmtree(layout.published_path(RunFolder(folder).snapshots, STEPS))
    run = run_cli(["resume", str(folder)], cwd=tmp_path, deadline_s=110)
    assert run.code == 0, run.stderr
    assert max_error(model_of(local_steps), model_of(folder)) == 0


@pytest.mark.long
def test_local_steps_resume_on_another_mesh_from_the_global_model(local_steps: Path, tmp_path: Path) -> None:
    folder = tmp_path / "run"
    shutil.copytree(local_steps, folder)
    shutil.rmtree(layout.published_path(RunFolder(folder).snapshots, STEPS))
    settings = {"workers": 2, "parallel.replicate": 1, "parallel.pipeline": 1, "parallel.shard": 2}
    run = run_cli(["resume", str(folder), *overrides(settings)], cwd=tmp_path, deadline_s=110)
    assert run.code == 0, run.stderr
    assert "resumes with 2 x shard, starting from the last shared weights" in run.stdout
