"""Time-to-loss speedups account for missed targets, first crossings, paired timings and bitwise checks."""

from __future__ import annotations

import math

import pytest
from formula_curves import WINNER, fill, make_curve, measured, result_of, run_all, shifted, summary_of, workload

from trainingkit_lab.bench.result import write_cached
from trainingkit_lab.bench.stats import first_crossing
from trainingkit_lab.bench.suite.time_to_loss.catalog import (
    BASELINE,
    BF16,
    LIMIT,
    ablation_of,
)
from trainingkit_lab.bench.suite.time_to_loss.measurements import Cache, Summary, Times, bits_checks
from trainingkit_lab.bench.suite.time_to_loss.search import Search

SPEC = workload(winner=WINNER, steps=160)
ONE_SEED = {"winner": WINNER, "steps": 160, "links": ("100mbit",), "seeds": 1}


def test_seed_that_misses_the_target_prevents_a_speedup(tmp_path):
    """Only the winner's last seed misses the target. The result has no speedup, and gives the reason."""
    spec = SPEC

    def make_curve_with_one_bad_seed(one):
        return shifted(make_curve(one), 3.0 if one.name == WINNER and one.seed == 2 else 0.0)

    find, kept = run_all(spec, [BASELINE, WINNER, BF16], make_curve_with_one_bad_seed)
    assert {curve.spec.steps for curve in kept.values() if curve.spec.name == WINNER and curve.spec.seed == 0} == {
        steps for steps in spec.lengths(WINNER) if steps >= 48
    }, "the search went on to the longest"
    assert Search(spec, find).step_ratios(WINNER, BASELINE)[2] == 0.0
    turns = {"plain": 24.0, BF16: 13.0, WINNER: 3.0, "none": 1.5, "none again": 1.5}
    times = {"25mbit": Times({"ours": measured(turns)})}
    for check in list(summary_of(spec, times, find).speedup_checks()):
        assert (check.value, check.holds) == (0.0, False)
    row = next(row for row in list(summary_of(spec, times, find).rows()) if row["judged"])
    assert (row["reached"], row["speedup"], row["speedup_low"]) == (False, None, None)
    assert row["steps_by_seed"][2] is None
    for curve in kept.values():
        write_cached(Cache(tmp_path, spec).curve_path(curve.spec), curve)
    notes = result_of(tmp_path, winner=WINNER, steps=160, links=("25mbit",)).notes
    assert [note for note in notes if note.startswith("Not reached")] == [
        "Not reached: ours, int2 every 8, Muon, seed 2, ends its 128 steps at 4.0176, above the target "
        "1.2510; there is no speedup."
    ]


def test_speedup_check_fails_until_all_seeds_have_run():
    find, kept = run_all(SPEC, [BASELINE, WINNER, BF16])
    turns = {"plain": 240.0, BF16: 130.0, WINNER: 3.0, "none": 1.5, "none again": 1.5}
    times = {"25mbit": Times({"ours": measured(turns)})}
    assert all(check.holds for check in list(summary_of(SPEC, times, find).speedup_checks()))
    last = next(key for key, curve in kept.items() if curve.spec.name == WINNER and curve.spec.seed == 2)
    del kept[last]
    found = list(summary_of(SPEC, times, find).speedup_checks())
    assert found
    assert all(check.low is None and not check.holds for check in found)


def test_baseline_is_timed_to_its_first_target_crossing():
    """A baseline seed that never reaches the target is timed to its last step."""
    spec = SPEC

    def make_early_crossing_curve(one):
        bent = make_curve(one)
        if (one.name, one.rate, one.steps) == (BASELINE, 3e-3, 160) and one.seed < 2:
            step = 140 if one.seed == 0 else 150
            bent.losses[step // 10 :] = [[float(at), 1.1] for at in range(step, 161, 10)]
        return bent

    find, _ = run_all(spec, [BASELINE, BF16], make_early_crossing_curve)
    target = Search(spec, find).target
    assert target is not None
    assert 1.1 < target < 1.3
    reached = [Search(spec, find).reach(BASELINE, seed) for seed in range(3)]
    steps = [each.steps for each in reached if each is not None and each.reached]
    assert len(steps) == 3
    assert 130 < steps[0] <= 140 < steps[1] <= 150 < steps[2] == 160
    assert steps[0] == math.ceil(first_crossing(reached[0].curve.losses, target)), "the rule is that of the others"
    limit = Search(spec, find).reach(LIMIT, 0)
    assert limit is not None
    assert limit.steps == steps[0], "who exchanges nothing has the baseline's losses"


def test_contender_that_misses_the_target_has_a_row_without_speedup():
    find, kept = run_all(SPEC, [BASELINE, "all|int4"])
    steps = SPEC.lengths("all|int4")
    for run in [SPEC.curve_spec("all|int4", 3e-3, length) for length in steps]:
        kept[run] = shifted(kept[run], 0.2)
    times = Times({"today": measured({"plain": 6.0, "squeezed": 2.0, "none": 1.5, "none again": 1.5})})
    row = next(r for r in list(summary_of(SPEC, {"100mbit": times}, find).rows()) if r["name"] == "all|int4")
    assert (row["reached"], row["steps_to_loss"], row["speedup"]) == (False, steps[-1], None)
    assert row["minutes"] == pytest.approx(steps[-1] * 2.0 * 1.2 / 60)


def test_fp32_contender_gets_an_extra_row():
    names = ["every(10)|none+fp32", "all|int4+muon+fp32"]
    find, _ = run_all(SPEC, [BASELINE, *names])
    rows = list(summary_of(SPEC, {"100mbit": Times({})}, find, names).rows())
    found = {row["label"]: (row["kind"], row["step_s"]) for row in rows if row["name"] in names}
    assert found == {
        "LocalSGD every 10 (ours, in place of torchft's), in fp32": ("today", None),
        "ours, int4 every step, Muon, in fp32": ("ours", None),
    }
    assert not any(label.startswith("precision") for label in ablation_of(f"{WINNER}+fp32").values())


def test_speedup_is_bounded_by_the_worst_and_best_seed(monkeypatch):
    find, _ = run_all(SPEC, [BASELINE, WINNER, BF16])
    turns = {"plain": 24.0, BF16: 13.0, WINNER: 3.0, "none": 1.5, "none again": 1.5}
    times = {"25mbit": Times({"ours": measured(turns)})}
    ratios = [2.5, 2.6, 2.4]
    monkeypatch.setattr(Search, "step_ratios", lambda *of: ratios)
    found = {check.name: check for check in list(summary_of(SPEC, times, find).speedup_checks())}
    assert found["speedup@25mbit"].value == pytest.approx(8 * sorted(ratios)[1])
    assert found["speedup@25mbit"].low == pytest.approx(8 * min(ratios))
    assert found["speedup@25mbit"].high == pytest.approx(8 * max(ratios))
    assert "worst seed" in found["speedup@25mbit"].bounds
    assert found["speedup@25mbit"].goal == ">= 30"
    assert found["speedup_vs_bf16@25mbit"].goal == ">= 15"
    assert found["speedup_vs_bf16@25mbit"].value == pytest.approx(13 / 3 * sorted(ratios)[1], rel=0.01)
    assert times["25mbit"].rho() == pytest.approx(15.0)


def test_ablation_speedup_uses_paired_per_round_ratios():
    per_step = next(name for name, label in ablation_of(WINNER).items() if label.startswith("H: "))
    find, _ = run_all(SPEC, [BASELINE, WINNER, per_step])
    group = measured({WINNER: 3.0, per_step: 6.0, "none": 1.5, "none again": 1.5})
    group.seconds[WINNER] = {number: 3.0 * (1 + number) for number in range(9)}
    group.seconds[per_step] = {number: 6.0 * (1 + number) for number in range(4, 9)}
    times = {"25mbit": Times({"ablation": group})}
    rows = {row["label"]: row for row in list(summary_of(SPEC, times, find).rows()) if row["kind"] == "ablation"}
    row = rows["H: every step in place of every(8)"]
    steps = Search(SPEC, find).step_ratios(WINNER, per_step)
    assert row["times_judged"] == pytest.approx(2.0 * sorted(steps)[1]), "medians of their own would say 14 / 5"
    assert row["times_judged_low"] == pytest.approx(2.0 * min(steps))
    assert row["times_judged_high"] == pytest.approx(2.0 * max(steps))


def test_differing_parameters_fail_the_bitwise_check(tmp_path):
    cache = fill(tmp_path, **ONE_SEED)
    seen = cache.search().reach(WINNER, 0)
    assert seen is not None
    path = cache.shaped_path(seen.curve.spec, whole=False)
    write_cached(path, seen.curve.model_copy(update={"proof": "other"}))
    assert Summary(cache, cache.search(), {}).same_bits() == {BASELINE: True, WINNER: False, BF16: True}
    result = result_of(tmp_path, **ONE_SEED)
    assert not next(check for check in result.checks if check.name == "same_bits").holds
    assert f"Parameters at 100mbit differ from those on unlimited links: {WINNER}." in result.notes


@pytest.mark.parametrize("damage", [None, "not JSON", "{}"])
@pytest.mark.long_variants
def test_unverified_contender_is_named_and_fails_the_bitwise_check(damage, tmp_path):
    cache = fill(tmp_path, **ONE_SEED)
    seen = cache.search().reach(BF16, 0)
    assert seen is not None
    path = cache.shaped_path(seen.curve.spec, whole=False)
    path.unlink() if damage is None else path.write_text(damage)
    result = result_of(tmp_path, **ONE_SEED)
    assert not next(check for check in result.checks if check.name == "same_bits").holds
    assert "Bitwise equality was not verified at 100mbit: bf16." in result.notes


def test_claimed_speedup_requires_the_bitwise_check():
    assert bits_checks({"plain": None}, claims=False) == []
    assert [check.holds for check in bits_checks({"plain": None}, claims=True)] == [False]
    assert [check.holds for check in bits_checks({"plain": True, "bf16": None}, claims=False)] == [False]
    assert [check.holds for check in bits_checks({"plain": True, "bf16": True}, claims=True)] == [True]
