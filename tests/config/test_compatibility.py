"""The launcher, `attach`, the planner, restarts and the documentation follow the same compatibility rules."""

from __future__ import annotations

import contextlib
import io
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import trainingkit as tk
from parallel.mesh_runs import write_recipe
from parallel.tiny_models import llama
from ranks import Context
from ranks.cli import run_cli
from trainingkit.config.compatibility import check_compatibility, restart_hosts, restart_world_size
from trainingkit.config.recipe import load_recipe
from trainingkit.config.rules import RULES, Feature, Rule, Status, check_features
from trainingkit.core.errors import ConfigError
from trainingkit.trainer.setup.planning import plan_recipe
from trainingkit_lab.compatibility_page import render, render_compatibility_matrix

QUIET = ["run.tune=false", "balance=off", "sync.codec=none"]


def test_the_documentation_is_current() -> None:
    page = Path(__file__).parents[2] / "docs/reference/compatibility.md"
    assert page.read_text(encoding="utf-8") == render(), "regenerate it with the command at its top"


def test_the_mesh_table_allows_qlora_only_in_pipelines() -> None:
    row = next(line for line in render_compatibility_matrix().splitlines() if line.startswith("| `model.quantization`"))
    assert [cell.split()[0] for cell in row.split("|")[2:-1]] == ["refused"] * 3 + ["supported", "refused"]


@pytest.mark.parametrize("rule", [rule for rule in RULES if rule.status is Status.REFUSED], ids=Rule.combination)
def test_every_refusal_names_a_setting_and_an_alternative(rule: Rule) -> None:
    for other in rule.others:
        with pytest.raises(ConfigError, match=r"field: +(balance|\w+\.\w+)\n") as refused:
            check_features({rule.feature, other, rule.also or other})
        assert rule.alternative in str(refused.value)


@pytest.mark.parametrize(
    ("settings", "field"),
    [
        ("parallel.shard=2 parallel.expert=2 memory.budget=1GiB", "memory.budget"),
        ("parallel.shard=4 balance=[1,1,1,2]", "balance"),
    ],
)
def test_incompatible_settings_are_refused(settings: str, field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        check_compatibility(load_recipe("default", settings.split()), world_size=4)
    assert check_compatibility(load_recipe("default", [*QUIET, *settings.split()[:-1]]), world_size=4) == []


@pytest.mark.parametrize(
    ("settings", "effect"),
    [
        ("precision.frozen=int8 run.tune=true", "not compiled"),
        ("precision.frozen=int8 run.compile=on", "not compiled"),
        ("parallel.shard=4 balance=auto", "equal batches"),
        ("parallel.boundary=int8", "no effect"),
    ],
)
def test_degraded_settings_get_one_notice(settings: str, effect: str) -> None:
    (notice,) = check_compatibility(load_recipe("default", [*QUIET, *settings.split()]), world_size=4)
    assert effect in notice


@pytest.mark.parametrize("setting", ["run.tune=true", "run.compile=on"])
@pytest.mark.parametrize(
    "other",
    ["parallel.tensor=2", "parallel.pipeline=2", "parallel.recompute=full", "memory.budget=1GiB", "precision.fp8=true"],
)
def test_compiling_composes_without_a_notice(setting: str, other: str) -> None:
    assert check_compatibility(load_recipe("default", [*QUIET, setting, other]), world_size=4) == []


@pytest.mark.parametrize("codec", ["auto", "stream(4)"])
@pytest.mark.parametrize("axis", ["shard", "tensor", "pipeline"])
def test_split_replicas_stream_without_a_notice(axis: str, codec: str) -> None:
    recipe = load_recipe("default", [*QUIET, f"parallel.{axis}=2", f"sync.codec={codec}"])
    assert check_compatibility(recipe, world_size=4) == []


def test_compatibility_page_covers_every_feature_pair() -> None:
    lines = render_compatibility_matrix().replace("`", "").partition("## Every pair")[2].splitlines()
    rows = {cells[0]: cells[1:] for cells in (line[2:-2].split(" | ") for line in lines)}
    assert all(len(rows[feature.value]) == 4 and all(rows[feature.value]) for feature in Feature)
    for rule in RULES:
        column = 0 if rule.status is Status.REFUSED else 1
        for other in rule.others if rule.also is None else ():
            assert other.value in rows[rule.feature.value][column]
            assert rule.feature.value in rows[other.value][column]


def test_default_recipe_has_no_compatibility_notices() -> None:
    assert check_compatibility(load_recipe("default"), world_size=2) == []


def test_incompatible_settings_fail_before_workers_start(tmp_path: Path) -> None:
    settings = ["--set", "parallel.tensor=2", "--set", "data.per_host=true"]
    done = run_cli(["train", str(write_recipe(tmp_path, steps=1)), *settings], cwd=tmp_path, deadline_s=60)
    assert done.code == 2 and "Copy the same data to all hosts" in done.stderr
    assert not list(tmp_path.rglob("*.log"))


def test_attach_reports_launcher_settings(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    model = nn.Linear(2, 1)
    settings = {"run": {"restarts": 2, "steps": 1, "folder": str(tmp_path / "run")}}
    with tk.attach(model, torch.optim.SGD(model.parameters()), settings) as kit:
        kit.step(lambda module, batch: module(batch).mean(), torch.ones(1, 2))
    assert "attach() with run.restarts" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("settings", "lost", "expected"),
    [
        ("run.min_workers=2", 1, 3),
        ("run.min_workers=2", 3, 2),
        ("run.restarts=1", 1, 4),
        ("run.min_workers=2 parallel.shard=2", 1, 2),
        ("run.min_workers=1 parallel.shard=2", 3, 2),
        ("run.min_workers=3 parallel.shard=2", 1, 4),
        ("run.min_workers=2 parallel.shard=2 parallel.replicate=2", 1, 4),
    ],
)
def test_a_restart_has_a_valid_mesh(settings: str, lost: int, expected: int) -> None:
    assert restart_world_size(load_recipe("default", ["workers=4", *settings.split()]), 4, lost) == expected


@pytest.mark.parametrize(
    ("lost", "fewest", "expected"), [({1}, 2, [0, 3]), ({3}, 2, [0, 1]), ({0}, 2, []), ({1}, 3, []), ({1}, 0, [])]
)
def test_hosts_selected_for_a_restart_cover_every_shard(lost: set[int], fewest: int, expected: list[int]) -> None:
    assert restart_hosts(load_recipe("default", ["parallel.shard=2"]), range(4), lost, fewest) == expected


def test_the_planner_offers_no_refused_layout(tmp_path: Path) -> None:
    def splits_weights(*settings: str) -> bool:
        """Return whether the planner offers a sharded or tensor-parallel layout."""
        plans = plan_recipe(load_recipe(str(write_recipe(tmp_path, steps=1)), settings), "h100:1x2").plans
        return any(plan.layout.shard_over > 1 or plan.layout.tp > 1 for plan in plans)

    assert splits_weights("optimizer.states=8bit")
    assert not splits_weights("balance=[1,2]")


def test_the_planner_accepts_a_folder_with_weights(tmp_path: Path) -> None:
    llama(vocab_size=256).save_pretrained(tmp_path / "model")  # pyright: ignore[reportCallIssue]
    settings = ["model.kind=hf", f"model.path={tmp_path / 'model'}", "data.preprocessing=plain"]
    recipe = load_recipe(str(write_recipe(tmp_path, steps=1)), settings)
    assert plan_recipe(recipe, "h100:1x2").best.layout.devices == 2


def stderr_of_compress(_context: Context) -> str:
    with contextlib.redirect_stderr(io.StringIO()) as stderr:
        tk.compress(nn.parallel.DistributedDataParallel(nn.Linear(2, 1))).close()
    return stderr.getvalue()


def test_compress_prints_its_notice_on_rank_zero(pool: Any) -> None:
    texts = pool.run(stderr_of_compress, 2)
    assert [text.count("pass optimizer= to compress") for text in texts] == [1, 0]
    assert "sync.codec" not in texts[0]
