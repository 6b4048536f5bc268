"""Runs whose optimizer groups followed the parameters' dimensions replay their journal, and continue with roles.

The model is a Jamba, whose experts move from AdamW to Muon, and whose state-space parameters move the other way.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest
import torch
from stored_runs import DEADLINE_S, read_steps

from ranks.cli import run_cli
from trainingkit_lab.whole_snapshots import load_new

SAVED = Path(__file__).with_name("saved-2ec7229a")
EXPERTS = "model.layers.1.feed_forward.experts.down_proj"
TRANSITION = "model.layers.0.mamba.A_log"


def snapshot(run: Path, step: int) -> Path:
    return run / f"snapshots/step-{step:08}"


def tensors_of(run: Path, step: int) -> dict[str, torch.Tensor]:
    return load_new(snapshot(run, step))[0]


def resume(run: Path, *options: str) -> None:
    ended = run_cli(["resume", run.name, "--set", "run.steps=5", *options], cwd=run.parent, deadline_s=DEADLINE_S)
    assert ended.code == 0, ended.stdout + ended.stderr


def assert_has_todays_groups(run: Path) -> None:
    """Check the snapshot that follows one step with today's groups."""
    groups = json.loads((snapshot(run, 5) / "rank-0.json").read_text())["training"]["optimizer"]["groups"]
    settings = {
        name: (each["algorithm"], each["lr"], each["weight_decay"]) for each in groups for name in each["params"]
    }
    assert settings[EXPERTS] == ("muon", 0.02, 0.1)
    assert settings[TRANSITION] == ("adamw", 0.003, 0.0)
    assert settings["model.embed_tokens.weight"] == ("adamw", 0.003, 0.1)
    tensors = tensors_of(run, 5)
    assert [name for name in tensors if name.startswith(f"optim/{EXPERTS}/")] == [f"optim/{EXPERTS}/momentum_buffer"]
    assert (tensors[f"optim/{TRANSITION}/step"], tensors["optim/model.embed_tokens.weight/step"]) == (1, 5)
    # A new buffer would be a twentieth of one gradient, which is nearly unrelated to the earlier ones.
    before = tensors_of(SAVED / run.name, 4)[f"optim/{EXPERTS}/exp_avg"]
    after = tensors[f"optim/{EXPERTS}/momentum_buffer"]
    assert (after - before).norm() < 0.7 * before.norm()


@pytest.mark.long
@pytest.mark.parametrize("name", ["jamba-whole", "jamba-shards"])
def test_journal_is_replayed_with_the_groups_that_wrote_it(tmp_path: Path, name: str) -> None:
    run = shutil.copytree(SAVED, tmp_path / "copy") / name
    shutil.rmtree(snapshot(run, 4))  # Only the journal has this step now, as after a crash.

    resume(run)

    assert [record["step"] for record in read_steps(run) if record["attempt"] > 1] == [5]
    before, expected, replayed = tensors_of(SAVED / name, 3), tensors_of(SAVED / name, 4), tensors_of(run, 4)
    for key in (key for key in expected if key.startswith("model/")):
        if f"optim/{key.removeprefix('model/')}/momentum_buffer" in expected:
            # Muon's iteration amplifies rounding errors, which differ from those of the CPU that stored the run.
            assert (replayed[key] - expected[key]).norm() < 0.01 * (expected[key] - before[key]).norm(), key
        else:
            torch.testing.assert_close(replayed[key], expected[key], rtol=0, atol=1e-5, msg=key)
    torch.testing.assert_close(replayed[f"optim/{EXPERTS}/momentum_buffer"], expected[f"optim/{EXPERTS}/exp_avg"])
    assert_has_todays_groups(run)


@pytest.mark.long
def test_journal_is_replayed_if_a_group_has_disappeared(tmp_path: Path) -> None:
    """With the embedding and the head frozen, the experts were alone in AdamW's group with decay."""
    run = shutil.copytree(SAVED, tmp_path / "copy") / "jamba-frozen"
    shutil.rmtree(snapshot(run, 4))

    resume(run)

    assert [record["step"] for record in read_steps(run) if record["attempt"] > 1] == [5]
    expected = tensors_of(SAVED / run.name, 4)[f"model/{EXPERTS}"]
    torch.testing.assert_close(tensors_of(run, 4)[f"model/{EXPERTS}"], expected, rtol=0, atol=1e-5)
    groups = json.loads((snapshot(run, 5) / "rank-0.json").read_text())["training"]["optimizer"]["groups"]
    settings = [(group["algorithm"], group["lr"], group["weight_decay"]) for group in groups]
    assert settings == [("muon", 0.02, 0.1), ("adamw", 0.003, 0.0)]


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "layout"), [("jamba-whole", "parallel.shard=2"), ("jamba-shards", "parallel.shard=1")]
)
def test_snapshot_resumes_in_another_layout(tmp_path: Path, name: str, layout: str) -> None:
    run = shutil.copytree(SAVED, tmp_path / "copy") / name
    resume(run, "--workers", "2", "--set", layout, "--set", "journal.steps=off")
    assert_has_todays_groups(run)
