"""Which layouts the planner offers for a recipe."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.trainer.setup.planning import plan_recipe
from trainingkit_lab.bench.training import decoder_recipe


@pytest.mark.parametrize(("recompute", "expected"), [("none", {"none"}), ("full", set())])
def test_planner_avoids_activation_checkpointing_with_zbv(tmp_path: Path, recompute: str, expected: set[str]) -> None:
    model = {"layers": 4, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
    recipe = decoder_recipe(tmp_path, "run", {"parallel.recompute": recompute}, model=model, seq=16)
    plans = plan_recipe(recipe, "h100:1x2", global_batch=4, top=1000).plans
    assert {plan.layout.recompute for plan in plans if plan.layout.schedule == "zb-v"} == expected
    assert {plan.layout.recompute for plan in plans if plan.layout.pp == 2} == {"none", "selective", "full"}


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
