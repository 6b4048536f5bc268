"""Which layouts `bench layouts` compares, and how it scores them."""

from __future__ import annotations

from trainingkit.bench.suite.layouts import AUTO, OUT_OF_MEMORY, LayoutsSettings, Timing, list_layouts, summarize
from trainingkit.bench.workers import TimeLimit


def checks(step_s: dict[str, float]) -> dict[str, float]:
    """Score four hosts on which only the named layouts fit."""
    timings = {name: Timing(layout=name, failure=OUT_OF_MEMORY) for name in list_layouts(4)}
    timings |= {name: Timing(layout=name, step_s=[each] * 3) for name, each in step_s.items()}
    result = summarize(LayoutsSettings(), ({"islands": timings}, TimeLimit(None)))
    assert len(result.rows) == 1 + 10
    return {check.name: check.value for check in result.checks}


def test_the_rule_shards_over_the_fewest_ranks_that_fit() -> None:
    step_s = {AUTO: 2.0, "2 x replicate, 2 x shard": 8.0, "4 x shard": 6.0, "4 x pipeline": 1.0}
    assert checks(step_s) == {"vs_rule[islands]": 4.0, "of_best[islands]": 0.5}
    assert checks(step_s | {"4 x replicate": 3.0})["vs_rule[islands]"] == 1.5


def test_auto_scores_nothing_if_its_layout_does_not_fit() -> None:
    assert checks({"4 x shard": 6.0}) == {"vs_rule[islands]": 0.0, "of_best[islands]": 0.0}
