"""The time-to-loss search on synthetic curves: contender names, learning rates, run lengths and the summary."""

from __future__ import annotations

import math

import pytest
from formula_curves import (
    WINNER,
    fill,
    lookup_in,
    loss_after,
    make_curve,
    measured,
    result_of,
    run_all,
    shifted,
    summary_of,
    workload,
)
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.core.errors import ConfigError
from trainingkit.sync.every import Every
from trainingkit_lab.bench.contenders import find_builder, parse_name, quiet_step, sync_period
from trainingkit_lab.bench.render import render_bench, render_markdown, row_tables
from trainingkit_lab.bench.result import read, write
from trainingkit_lab.bench.stats import first_crossing
from trainingkit_lab.bench.suite.time_to_loss import BENCHMARK, TimeToLossSettings, catalog
from trainingkit_lab.bench.suite.time_to_loss.catalog import (
    BASELINE,
    BF16,
    EVERY30,
    GROUPS,
    LIMIT,
    MUON,
    TIMED_AS,
    kinds_of,
    list_contenders,
    members_of,
)
from trainingkit_lab.bench.suite.time_to_loss.measurements import Times
from trainingkit_lab.bench.suite.time_to_loss.search import EVERY30_STEPS, Curve, CurveSpec, Search, next_length

SPEC = workload(winner=WINNER, steps=160)


@pytest.mark.parametrize(
    ("name", "way", "optimizer", "compute", "batch"),
    [
        ("plain", "plain", {"kind": "adamw"}, None, None),
        ("all|int3+normalised+muon", "all|int3+normalised", {"kind": "muon"}, None, None),
        ("every(4)|all|int4+muon(ns_steps=3)+fp32", "every(4)|all|int4", {"kind": "muon", "ns_steps": 3}, "fp32", None),
        ("all|int4+batch(3)", "all|int4", {"kind": "adamw"}, None, 3),
        ("plain+batch(samples=2)+fp32", "plain", {"kind": "adamw"}, "fp32", 2),
    ],
)
def test_contender_name_encodes_method_optimizer_precision_and_batch(name, way, optimizer, compute, batch):
    named = parse_name(name)
    assert (named.method, named.optimizer, named.compute, named.batch) == (way, optimizer, compute, batch)
    find_builder(named.method)


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("plain+moun", "no optimizer called 'moun'"),
        ("plain+muon+adamw", "one optimizer"),
        ("plain+batch(0)", "invalid value"),
        ("plain+batch", "batch.samples"),
        ("plain+batch(1, 2)", "unexpected positional value"),
        ("plain+batched(1)", "no optimizer called 'batched'"),
        ("every(4)|all|int5", "int5"),
        ("evry(4)|all|int4", "Did you mean 'every'"),
        ("sparselocco", "no contender called 'sparselocco'"),
    ],
)
def test_a_name_that_cannot_be_read_is_refused(name, text):
    with pytest.raises(ConfigError, match=text.replace("(", r"\(")):
        find_builder(parse_name(name).method)


@settings(deadline=None, max_examples=60)
@given(st.integers(1, 12), st.integers(0, 11), st.integers(1, 3))
def test_no_round_is_in_flight_when_a_trial_starts(steps, tau, fragments):
    if tau > steps or fragments > steps:
        return
    every = Every(steps=steps, tau=tau, fragments=fragments)
    flies = {
        taken
        for taken in range(steps, 2 * steps)
        for fragment in range(fragments)
        for began in range(taken + 1)
        if began % steps == every.offset(fragment) and began <= taken < began + tau
    }
    if len(flies) == steps:
        with pytest.raises(ConfigError, match="always has a sync round in flight"):
            quiet_step(every)
    else:
        assert steps + quiet_step(every) not in flies


def test_always_overlapping_rounds_cannot_be_timed():
    with pytest.raises(ConfigError, match="tau=3"):
        quiet_step(Every(steps=4, delay=1))


@settings(deadline=None, max_examples=60)
@given(st.lists(st.floats(0.5, 6.0), min_size=1, max_size=8), st.floats(0.4, 6.0))
def test_first_crossing_is_linearly_interpolated(losses, target):
    curve = [[5.0 * number, loss] for number, loss in enumerate(losses)]
    found = first_crossing(curve, target)
    if found is None:
        assert min(losses) > target
        return
    assert all(loss > target for step, loss in curve if step < found)
    after = next(number for number, (step, _) in enumerate(curve) if step >= found)
    if after:
        (left, high), (right, low) = curve[after - 1], curve[after]
        assert high + (low - high) * (found - left) / (right - left) == pytest.approx(target)


@settings(deadline=None, max_examples=80)
@given(st.sets(st.integers(2, 60), min_size=1, max_size=8), st.integers(1, 70))
def test_search_finds_the_shortest_run_that_reaches_the_target(lengths, needed):
    lengths = sorted(lengths)
    tried: dict[int, bool] = {}
    while (steps := next_length(lengths, tried)) is not None:
        assert steps not in tried, "no length is run twice"
        tried[steps] = steps >= needed
    reaching = [steps for steps in lengths if steps >= needed]
    assert set(reaching[:1] or lengths[-1:]) <= set(tried)


def test_search_yields_best_rates_a_target_and_shortest_runs_per_seed():
    names = [BASELINE, WINNER, BF16, BASELINE + MUON]
    find, kept = run_all(SPEC, names)
    assert (Search(SPEC, find).swept_rate("adamw"), Search(SPEC, find).swept_rate("muon")) == (3e-3, 2e-2)
    ends = [loss_after(SPEC.curve_spec(BASELINE, 3e-3, 160, seed), 160) for seed in range(3)]
    assert Search(SPEC, find).target == pytest.approx(ends[1]), "the mean over the seeds, which differ by 0.001 each"
    for seed in range(3):
        winner = Search(SPEC, find).reach(WINNER, seed)
        assert winner is not None
        assert winner.reached
        assert winner.steps == (64, 72, 72)[seed], "AdamW's four halvings take Muon 64 steps; then the round's end"
        assert winner.curve.spec.steps == 80, "after 64 steps the last seed is not there, so none of them counts"
    assert {curve.spec.seed for curve in kept.values() if curve.spec.name == BF16} == {0}
    assert Search(SPEC, find).step_ratios(WINNER, BASELINE) == [160 / 64, 160 / 72, 160 / 72]
    limit = Search(SPEC, find).reach(LIMIT + MUON, 0)
    assert limit is not None
    assert limit.curve.spec.name == BASELINE + MUON


def run_sweep(optimizer, best_of):
    """Return a sweep's curves, whose loss grows with the distance from the best rate."""
    kept: dict[CurveSpec, Curve] = {}
    while missing := [each for each in Search(SPEC, lookup_in(kept)).sweep(optimizer) if each not in kept]:
        away = abs(math.log2(missing[0].rate / best_of(missing[0].steps)))
        kept[missing[0]] = shifted(make_curve(missing[0]).model_copy(update={"losses": [[1.0, 2.0]]}), away)
    return kept


def test_rate_sweep_continues_until_the_best_rate_is_bracketed():
    kept = run_sweep("muon", lambda steps: 0.045)
    assert sorted(curve.spec.rate for curve in kept.values()) == pytest.approx([0.02, 0.04, 0.08, 0.16])
    assert Search(SPEC, lookup_in(kept)).swept_rate("muon") == pytest.approx(0.04)
    assert {curve.spec.steps for curve in kept.values()} == {SPEC.sweep_steps}


def test_best_short_run_rates_are_compared_at_full_length():
    kept = run_sweep("adamw", lambda steps: 1.4e-3 if steps == SPEC.sweep_steps else 5e-3)
    by_length = {
        steps: sorted(curve.spec.rate for curve in kept.values() if curve.spec.steps == steps) for steps in (40, 160)
    }
    assert by_length[40] == pytest.approx([7.5e-4, 1.5e-3, 3e-3])
    assert by_length[160] == pytest.approx([7.5e-4, 1.5e-3, 3e-3, 6e-3, 1.2e-2]), "the two best, and up to the best"
    assert Search(SPEC, lookup_in(kept)).swept_rate("adamw") == pytest.approx(6e-3)
    found = Search(SPEC, lookup_in(kept)).describe_sweep("adamw")
    assert (found["rate"], found["steps"], found["half_and_double_worse"]) == (6e-3, 160, True)
    assert list(found["loss_by_rate"]) == ["0.00075", "0.0015", "0.003", "0.006", "0.012"]
    one = next(key for key, curve in kept.items() if curve.spec.steps == 160)
    del kept[one]
    assert Search(SPEC, lookup_in(kept)).swept_rate("adamw") is None, "while one is missing, none is chosen"


def test_unbracketed_best_rate_is_flagged():
    kept = run_sweep("adamw", lambda steps: 1e3)
    found = Search(SPEC, lookup_in(kept)).describe_sweep("adamw")
    assert len(found["loss_by_rate"]) == 6
    assert not found["half_and_double_worse"]


def test_run_lengths_are_multiples_of_the_sync_period():
    for name in (catalog.WINNER, WINNER, "plain+muon", "every(6)|all|int4+muon"):
        assert all(steps % sync_period(parse_name(name).method) == 0 == steps % 4 for steps in SPEC.lengths(name))
    assert SPEC.lengths("bf16") == [160]


def test_compressed_run_is_extended_to_reach_the_baseline_loss():
    """The compressed run is slightly worse at the baseline's length, so it needs more steps."""

    def make_curve_with_worse_int4(spec: CurveSpec) -> Curve:
        return shifted(make_curve(spec), 0.02) if spec.name == "all|int4" else make_curve(spec)

    find, kept = run_all(SPEC, [BASELINE, "all|int4"], make_curve_with_worse_int4)
    assert SPEC.lengths("all|int4") == SPEC.lengths("all|int4+fp32") == [160, 176]
    assert {curve.spec.steps for curve in kept.values() if curve.spec.name == "all|int4"} >= {176}
    found = Search(SPEC, find).reach("all|int4", 0)
    assert found is not None and found.reached and 160 < found.steps <= 176


def test_smaller_batch_gets_proportionally_more_steps():
    assert SPEC.lengths("plain+muon+batch(2)") == [4 * steps for steps in SPEC.lengths("plain+muon")]
    assert SPEC.lengths("every(8)|all|int2+batch(2)") == [640]


def test_explicit_learning_rate_skips_the_sweep():
    name = "plain+muon(muon_lr=0.04)"
    find, kept = run_all(SPEC, [BASELINE, name])
    assert {curve.spec.rate for curve in kept.values() if curve.spec.name == name} == {0.04}
    assert not [curve for curve in kept.values() if curve.spec.name == "plain+muon"]
    assert Search(SPEC, find).learning_rate_for(name) == 0.04


@pytest.mark.long
def test_cached_measurements_yield_a_result_with_tables_and_a_report(tmp_path):
    options = {"winner": WINNER, "steps": 160, "links": ("25mbit", "10mbit")}
    fill(tmp_path, **options)
    result = result_of(tmp_path, **options)
    names = [check.name for check in result.checks]
    assert {"speedup@25mbit", "speedup_vs_bf16@25mbit", "speedup@10mbit", "same_bits"} <= set(names)
    assert {"every30_bytes_share", "stall_share@10mbit"} <= set(names)
    assert next(check for check in result.checks if check.name == "same_bits").holds
    assert not [note for note in result.notes if "Missing" in note]
    assert any("took 10.0 minutes by the clock." in note for note in result.notes)
    write(result, tmp_path / "r.json")
    tables = row_tables(read(tmp_path / "r.json"))
    assert [table.title.split(",")[0] for table in tables] == [
        "Minutes to the target loss at 25mbit",
        "Ablation of the winner",
        "Minutes to the target loss at 10mbit",
        "Loss by rounds",
    ]
    assert any("(judged)" in row[0] for row in tables[0].rows)
    assert tables[1].rows[0][-2:] == ("1.00", "-")
    assert tables[1].columns[-2:] == ("time vs. winner", "bounds")
    assert all(row[-1] != "-" for row in tables[1].rows[1:] if not row[-2].startswith(">"))
    assert all("90 %" not in column for table in tables for column in table.columns)
    markdown = render_markdown("Time to loss", [result])
    assert "### Minutes to the target loss at 10mbit, rho 15.0\n\n| contender |" in markdown
    assert "Bounds of speedup@25mbit" in markdown
    page = render_bench(result)
    assert "Loss against minutes at 10mbit" in page
    assert "Muon" in page


def test_every_contender_of_the_catalog_can_be_built_and_is_timed_by_a_group():
    for winner in (catalog.WINNER, WINNER, "every(2)|all|int8+muon(ns_steps=4)"):
        timed = {name for group in GROUPS for name in members_of(group, winner)} | {"squeezed", "none"}
        for name in list_contenders(winner):
            find_builder(parse_name(name).method)
        wanted = {TIMED_AS.get(name, name) for names in kinds_of(winner).values() for name in names}
        assert wanted <= timed
        for group in ("judged", "ablation"):
            assert winner in members_of(group, winner), "ratios to it are taken within a round"
        assert len(kinds_of(winner)["ablation"]) == (5 if "batch(" in winner else 4)
    assert kinds_of("sparseloco")["ablation"] == {}


def test_traffic_of_syncing_every_30_steps_is_compared_with_plain_ddp():
    group = measured({EVERY30: 1.6, "none": 1.5, "none again": 1.5})
    today = measured({"plain": 52.0, "none": 1.5})
    group.wire_bytes[EVERY30], today.wire_bytes["plain"] = [10e3] * 5, [65e6] * 5
    checks = {
        c.name: c
        for c in summary_of(SPEC, {"10mbit": Times({"today": today, "apart": group})}, lookup_in({})).every30_checks()
    }
    assert checks["every30_bytes_share"].value == pytest.approx(10e3 / 65e6)
    assert checks["every30_bytes_share"].holds
    assert checks["stall_share@10mbit"].value == pytest.approx(1 - 1.5 / 1.6)
    assert not checks["stall_share@10mbit"].holds


@pytest.mark.parametrize(
    ("options", "text", "field"),
    [
        ({"part": "curvs"}, "no choice called 'curvs'", "--part"),
        ({"groups": "our"}, "no choice called 'our'", "--groups"),
        ({"only": "plain+lamb"}, "no optimizer called 'lamb'", "--only"),
        ({"links": "fast"}, "not a valid link rate", "--links"),
        ({"winner": "plain+lamb"}, "no optimizer called 'lamb'", "--winner"),
        ({"only": "plain+sgd"}, "no learning rates for this optimizer", "--only"),
        ({"winner": "plain+sgd"}, "no learning rates for this optimizer", "--winner"),
        ({"hosts": 1}, "invalid value", "--hosts"),
        ({"steps": 2}, "invalid value", "--steps"),
    ],
)
def test_bad_options_are_refused_before_anything_runs(options, text, field, tmp_path):
    with pytest.raises(ConfigError, match=text) as caught:
        BENCHMARK.run(TimeToLossSettings.from_options(options | {"cache": tmp_path}))
    assert caught.value.field == field
    assert not list(tmp_path.iterdir())


def test_sync_every_30_steps_uses_the_learning_rate_of_the_small_sweep():
    kept: dict[CurveSpec, Curve] = {}
    spec = workload(hosts=2)
    while todo := Search(spec, lookup_in(kept)).missing_every30_runs():
        curve = make_curve(todo[0])
        kept[curve.spec] = shifted(curve, 0.1 * abs(math.log2(curve.spec.rate / 1.2e-2)))
    assert {curve.spec.scale for curve in kept.values()} == {"tiny"}
    pair = [curve.spec for curve in kept.values() if curve.spec.steps == EVERY30_STEPS]
    (apart,) = [one for one in pair if one.name == EVERY30]
    dense = [kept[one] for one in pair if one.name == BASELINE]
    assert apart.rate == min(dense, key=lambda curve: curve.last_loss).spec.rate
    rows = summary_of(spec, {}, lookup_in(kept)).every30_rows()
    assert [row["rounds"] for row in rows] == [10 * number for number in range(11)]
