"""Which layouts the planner offers for a recipe."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.bench.training import decoder_recipe
from trainingkit.trainer.setup.planning import plan_recipe


@pytest.mark.parametrize(("recompute", "expected"), [("none", {"none"}), ("full", set())])
def test_planner_avoids_activation_checkpointing_with_zbv(tmp_path: Path, recompute: str, expected: set[str]) -> None:
    model = {"layers": 4, "hidden": 32, "feed_forward": 64, "heads": 2, "kv_heads": 2}
    recipe = decoder_recipe(tmp_path, "run", {"parallel.recompute": recompute}, model=model, seq=16)
    plans = plan_recipe(recipe, "h100:1x2", global_batch=4, top=1000).plans
    assert {plan.layout.recompute for plan in plans if plan.layout.schedule == "zb-v"} == expected
    assert {plan.layout.recompute for plan in plans if plan.layout.pp == 2} == {"none", "selective", "full"}
