"""A dry run refuses a recipe exactly if the workers do, and names the same setting."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from parallel.mesh_runs import write_recipe
from ranks import Context, Pool
from ranks.cli import run_cli
from trainingkit.cli.train_output import print_dry_run
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import TrainingKitError
from trainingkit.trainer.trainer import Trainer

pytestmark = pytest.mark.long

OWN_MODELS = """
import torch
from torch import nn

class Chain(nn.Module):
    def __init__(self, info, how=""):
        super().__init__()
        self.how = how
        self.embed = nn.Embedding(info.vocab_size, 8)
        self.blocks = nn.ModuleList(nn.Linear(8, 8) for _ in range(0 if how == "no blocks" else 4))
        self.head = nn.Linear(8, info.vocab_size)

    def forward(self, input_ids, labels):
        hidden = first = self.embed(input_ids)
        for block in self.blocks:
            hidden = block(hidden)
        logits = self.head(hidden + first if self.how == "skip" else hidden)
        return nn.functional.cross_entropy(logits.flatten(0, 1), labels.flatten())
"""
GPT2 = {"model_type": "gpt2", "n_embd": 12, "n_layer": 4, "n_head": 2, "vocab_size": 256}
GPT2 |= {"bos_token_id": 0, "eos_token_id": 0}
CASES = [
    ("gpt2", "parallel.tensor=2", None),
    ("gpt2", "parallel.tensor=2 lora.rank=2", None),
    ("gpt2", "parallel.tensor=2 lora.rank=2 lora.dora=true", "parallel.tensor"),
    ("gpt2", "parallel.shard=2 parallel.expert=2", "parallel.expert"),
    ("gpt2", "parallel.pipeline=2", None),
    ("gpt2", "parallel.pipeline=2 parallel.schedule=zbv", "parallel.schedule"),
    ("gpt2", 'model.freeze=["nothing"]', "model.freeze"),
    ("three heads", "parallel.tensor=2", "parallel.tensor"),
    ("odd width", "parallel.tensor=2", "parallel.tensor"),
    ("own", "parallel.tensor=2", "parallel.tensor"),
    ("own", "parallel.pipeline=2", None),
    ("no blocks", "parallel.pipeline=2", "parallel.pipeline"),
    ("no blocks", "parallel.shard=2", None),
    ("skip", "parallel.pipeline=2", "parallel.pipeline"),
    ("llama", "parallel.pipeline=2 model.layers=1", "parallel.pipeline"),
    ("llama", "parallel.pipeline=2 model.layers=3 parallel.schedule=interleaved", "parallel.pipeline"),
    ("llama", "parallel.tensor=2 model.kv_heads=1", "parallel.tensor"),
    ("llama", "parallel.pipeline=2 balance=[1,2,3]", "balance"),
    ("own", "balance=[1,2,3]", "balance"),
    ("own", "balance=absent.toml", "balance"),
    ("own", "model.args.width=3", "model.args"),
    ("own", "model.ref=absent.py:Chain", "model.ref"),
    ("llama", "sync.codec=every(200,fragments=99)|all|int4", "every.fragments"),
    ("llama", "sync.codec=every(2,exchange=hierarchical)|all|int4", "every.exchange"),
    ("own", "precision.compute=fp8", "precision.compute"),
    ("own", "sync.codec=auto sync.normalise=true", "sync.normalise"),
    ("own", "sync.codec=auto sync.normalise=true parallel.shard=2", None),
    ("own", "sync.codec=auto sync.replay=absent.jsonl", "sync.replay"),
    ("own", "sync.codec=all|int4 sync.replay=absent.jsonl", "sync.replay"),
    ("own", "sync.codec=all|int4 sync.adaptive=true", "sync.adaptive"),
    ("own", "sync.codec=all|bf16 sync.adaptive=true sync.normalise=true", "sync.adaptive"),
    ("own", "sync.codec=every(2)|all|int4 sync.warmup_steps=3", "sync.warmup_steps"),
    ("own", "sync.codec=all|int4 sync.islands=[[0,1],[2,3]]", "sync.islands"),
    ("own", "sync.codec=none sync.islands=[[0,1],[2,3]]", None),
]
"""The model, the settings, and the setting that is refused."""


def model_settings(folder: Path, name: str) -> list[str]:
    """Write the files of a model, and return the settings that select it."""
    if name == "llama":
        return []
    if name in ("own", "no blocks", "skip"):
        (folder / "own.py").write_text(OWN_MODELS)
        return ["model.kind=python", f"model.ref={folder / 'own.py'}:Chain", f"model.args.how={name}"]
    changes = {"three heads": {"n_head": 3}, "odd width": {"n_inner": 15}}.get(name, {})
    (folder / "config.json").write_text(json.dumps(GPT2 | changes))
    return ["model.kind=hf", f"model.path={folder}", "model.from_scratch=true"]


def refused_by_workers(_context: Context, recipe: str, settings: list[str]) -> str | None:
    try:
        Trainer(recipe, settings).fit()
    except TrainingKitError as error:
        return error.field
    return None


def refused_by_dry_run(recipe: str, settings: list[str]) -> str | None:
    try:
        print_dry_run(load_recipe(recipe, settings))
    except TrainingKitError as error:
        return error.field
    return None


@pytest.mark.parametrize(("model", "changes", "field"), CASES)
def test_dry_run_refuses_what_the_workers_refuse(
    pool: Pool, tmp_path: Path, model: str, changes: str, field: str | None
) -> None:
    recipe = str(write_recipe(tmp_path, steps=1))
    common = ["workers=2", "run.tune=false", "run.device=cpu", f"run.folder={tmp_path / 'run'}"]
    settings = [*common, *model_settings(tmp_path, model), *changes.split()]
    assert refused_by_dry_run(recipe, settings) == field
    assert pool.run(refused_by_workers, 2, recipe, settings) == [field, field]


def test_dry_run_of_a_plan_assumes_its_hosts(tmp_path: Path) -> None:
    recipe = str(write_recipe(tmp_path, steps=1))
    planning = ["plan", "--model", recipe, "--cluster", "h100:128x2", "--global-batch", "256", "-o", "plan.toml"]
    planned = run_cli([*planning, "--fix", "tp=1,pp=1"], cwd=tmp_path, deadline_s=110)
    assert planned.code == 0, planned.stderr
    dry = run_cli(["train", recipe, "--plan", "plan.toml", "--dry-run"], cwd=tmp_path, deadline_s=110)
    assert dry.code == 0, dry.stderr
    assert "one of the plan's 128 hosts" in dry.stdout
    assert "256 samples per step over 256 workers" in dry.stdout


def test_advice_for_a_mesh_larger_than_this_host_can_be_followed(tmp_path: Path) -> None:
    recipe = str(write_recipe(tmp_path, steps=1))
    command = ["train", recipe, "--set", "parallel.shard=2", "--set", "parallel.tensor=2", "--dry-run"]
    refused = run_cli(command, cwd=tmp_path, deadline_s=110)
    assert refused.code == 2
    assert "--workers 4 on one host, or --hosts N with --workers for each host" in " ".join(refused.stderr.split())
    for options in (["--workers", "4"], ["--hosts", "2", "--workers", "2"]):
        dry = run_cli([*command, *options], cwd=tmp_path, deadline_s=110)
        assert dry.code == 0, dry.stderr
        assert "over 4 workers" in dry.stdout
