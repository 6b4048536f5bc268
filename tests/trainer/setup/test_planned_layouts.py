"""Which layouts the planner offers for a recipe."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit.planner.search import Plan
from trainingkit.trainer.setup.planning import plan_recipe
from trainingkit_lab.bench.training import decoder_recipe


@pytest.mark.parametrize(("recompute", "expected"), [("none", {"none"}), ("full", set())])
def test_planner_avoids_activation_checkpointing_with_zbv(tmp_path: Path, recompute: str, expected: set[str]) -> None:
    model = {"layers": 4, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
    recipe = decoder_recipe(tmp_path, "run", {"parallel.recompute": recompute}, model=model, seq=16)
    plans = plan_recipe(recipe, "h100:1x2", global_batch=4, top=1000).plans
    assert {plan.layout.recompute for plan in plans if plan.layout.schedule == "zb-v"} == expected
    assert {plan.layout.recompute for plan in plans if plan.layout.pp == 2} == {"none", "selective", "full"}


def test_plans_assume_the_kernels_and_the_optimizer_that_the_run_will_use(tmp_path: Path) -> None:
    def find_best_plan(settings: dict[str, object], gpu: str = "h100") -> Plan:
        model = {"layers": 2, "hidden": 2048, "feed_forward": 4096, "heads": 16, "kv_heads": 16}
        defaults = {"run.steps": 10**7, "run.tune": True, "run.compile": "auto", "precision.compute": "auto"}
        recipe = decoder_recipe(tmp_path, "run", defaults | settings, model=model, seq=16)
        return plan_recipe(recipe, f"{gpu}:1x1", global_batch=256, top=1).best

    adamw = find_best_plan({"optimizer.kind": "adamw"})
    assert (adamw.job.software.fused, adamw.job.precision) == (True, "bf16")
    assert not find_best_plan({"run.steps": 10}).job.software.fused
    allowed = [find_best_plan({"precision.fp8": True}, gpu).job.precision for gpu in ("h100", "a100-80g")]
    assert allowed == ["fp8", "bf16"]
    muon = find_best_plan({"optimizer.kind": "muon"})
    assert muon.memory.states == pytest.approx(adamw.memory.states * 8 / 12, rel=0.02)  # one moment instead of two
    assert muon.time.update_s > adamw.time.update_s


def test_a_setting_that_rules_out_every_layout_is_named(tmp_path: Path) -> None:
    model = {"layers": 1, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
    recipe = decoder_recipe(tmp_path, "run", {"balance": [1, 2, 3]}, model=model, seq=16)
    with pytest.raises(ConfigError) as refused:
        plan_recipe(recipe, "h100:1x2")
    assert refused.value.field == "balance"


def test_a_few_long_samples_keep_their_global_batch_on_many_devices(tmp_path: Path) -> None:
    model = {"layers": 1, "hidden": 32, "feed_forward": 64, "heads": 4, "kv_heads": 1}
    recipe = decoder_recipe(tmp_path, "run", {"batch.global": 2}, model=model, seq=16)
    best = plan_recipe(recipe, "h100:1x8", seq=32768).best
    assert (best.job.global_batch, best.layout.cp) == (2, 4)


@pytest.mark.parametrize(
    ("cluster", "link", "chosen", "other"),
    [("t4:2x1", "10mbit", "int8", "none"), ("t4:2x1", "1gbit", "none", "int8"), ("t4:2x2", "10mbit", "none", "int8")],
)
def test_auto_boundary_is_planned_as_int8_only_across_a_slow_link(tmp_path, cluster, link, chosen, other) -> None:
    def predict_step_seconds(boundary: str) -> float:
        model = {"layers": 4, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
        settings = {"workers": 2, "parallel.pipeline": 2, "parallel.boundary": boundary}
        recipe = decoder_recipe(tmp_path, "run", settings, model=model, seq=16)
        return plan_recipe(recipe, cluster, global_batch=4, link=link, fix="pp=2,tp=1,shard=0").best.step_s

    assert predict_step_seconds("auto") == predict_step_seconds(chosen) != predict_step_seconds(other)
