"""When "auto" decides, what it says, and what it restores, on a simulated job."""

from __future__ import annotations

import itertools
import json
import re
from dataclasses import replace
from typing import Any

import pytest
from auto_job import DISTILGPT2, SMOLLM2_LORA, Job, link_of

from trainingkit.core.errors import CheckpointError
from trainingkit.core.exchange_plan import plan_exchange
from trainingkit.core.topology import Host, Topology
from trainingkit.sync.auto.auto_policy import STABLE_STEPS
from trainingkit.sync.auto.levels import PLAIN, START_CODEC, Level, is_watched, possible_levels
from trainingkit.sync.auto.observations import RECHECK_STEPS
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.auto.quality_floor import FIRST_RETRY_STEPS
from trainingkit.sync.loop_contract import COMPRESS, LAUNCH, RECIPE, TRAINER_SCRIPT, LoopContract


def find_level_change_steps(job: Job) -> list[int]:
    return [step for step, (old, new) in enumerate(itertools.pairwise(job.used), 1) if old != new]


def parse_predicted_speedup(job: Job) -> float:
    """Return the speedup per step, which follows the one to the same loss if they differ."""
    return float(re.findall(r"([\d.]+) (?:times the speed|per step)", job.policy.changes[-1].reason)[-1])


@pytest.mark.parametrize("mbit", [2.5, 10, 100])
def test_level_is_printed_once_and_uneven_batches_do_not_change_it(mbit: float) -> None:
    job = Job(mbit, SMOLLM2_LORA, spread=0.3).run(100)
    assert [change.step for change in job.policy.changes] == [0, 1]
    assert 1.8 < parse_predicted_speedup(job) <= 2.0 and job.policy.settled(100)


@pytest.mark.parametrize(("estimate_s", "cold"), [(1.0, 1.0), (12.0, 50.0), (30.0, 1.0)])
def test_wrong_initial_estimates_are_corrected_without_a_very_slow_exchange(estimate_s: float, cold: float) -> None:
    job = Job(2.5, estimate_s=estimate_s, cold=cold).run(30)
    assert job.used[6:] == [Job(2.5).run(2).used[1]] * 24
    assert max(map(job.wire_s, job.used)) < 45.0


def test_measured_exchanges_correct_an_optimistic_link_probe() -> None:
    job = Job(1.7)
    job.mbit = 1.5
    assert job.run(10).policy.link == link_of(1.5)


def run_on_homes(**options: Any) -> Job:
    link = link_of(20)
    rate = link.bytes_per_s
    homes = Topology(
        tuple(Host(f"h{rank}", (rank,), rate, 5 * rate, rank == 0) for rank in range(4)), 0, link.latency_s
    )
    return Job(20, ranks=4, compute_s=2.0, estimate_s=2.0, plan=plan_exchange(homes), **options).run(30)


def test_round_trips_to_a_hub_lower_the_probed_rate_only_if_training_waits() -> None:
    job = run_on_homes(timed_share=0.15)
    assert job.used[-1].streams
    assert job.policy.link == link_of(20)
    assert not job.probed_steps

    job.mbit = 2
    assert job.run(30).policy.link.bytes_per_s == link_of(2).bytes_per_s


def test_late_peers_do_not_lower_the_rate_of_a_steady_link() -> None:
    job = run_on_homes(timed_share=0.15)
    job.late_s = 5.0
    job.run(900)
    assert job.policy.link == link_of(20)
    assert set(job.used[29:]) == {job.used[29]}
    assert 0 < len(job.probed_steps) <= 6


def test_level_returns_after_a_dip_that_small_messages_cannot_show_to_have_ended() -> None:
    job = Job(0.18, SMOLLM2_LORA).run(20)
    usual = job.used[-1]
    job.mbit = 0.03
    assert job.run(20).used[-1].bits_per_step < usual.bits_per_step

    job.mbit = 0.18
    job.timed_share = 1 / 6  # The exchanges look as slow as before.
    assert job.run(30).used[-1] == usual
    assert job.policy.changes[-1].reason.startswith("the link has become faster")


def test_resumed_run_finds_that_its_stored_rate_is_too_low() -> None:
    job = Job(0.18, SMOLLM2_LORA).run(20)
    usual = job.used[-1]
    job.mbit = 0.03
    resumed = job.run(20).resume(mbit=0.18, timed_share=1 / 6)
    assert resumed.run(1).used[-1] == job.used[-1] != usual
    assert resumed.run(RECHECK_STEPS + 10).used[-1] == usual


def test_link_is_not_probed_again_while_the_level_costs_nothing() -> None:
    assert not Job(100, SMOLLM2_LORA).run(3 * RECHECK_STEPS).probed_steps


def test_switch_to_a_slower_compression_level_cites_accuracy() -> None:
    job = Job(100, SMOLLM2_LORA, cold=0.1).run(10)
    assert job.used[1].codec != PLAIN and job.used[-1] == Level(PLAIN)
    assert job.policy.changes[-1].reason.startswith("its better accuracy is worth a longer step; at ")


def test_finetuning_enables_exchange_overlap_without_compiling_another_codec() -> None:
    from_scratch = Job(6, SMOLLM2_LORA, cold=0.5).run(2)
    assert from_scratch.used[0].codec != from_scratch.used[1].codec
    job = Job(6, SMOLLM2_LORA, cold=0.5, settings=AutoSettings(finetuning=True)).run(2)
    assert job.used == [Level(START_CODEC), Level(START_CODEC, hidden=True)] and job.compiled == {START_CODEC}


def test_finetuning_overlaps_the_exchange_until_synchronous_exchange_is_faster() -> None:
    from_scratch = Job(4.5, SMOLLM2_LORA, cold=0.5).run(10)
    assert from_scratch.used[1].hidden and not from_scratch.used[-1].hidden
    job = Job(4.5, SMOLLM2_LORA, cold=0.5, settings=AutoSettings(finetuning=True)).run(10)
    assert set(job.used[1:]) == {from_scratch.used[1]}
    assert job.policy.step_s(job.policy.link) < from_scratch.policy.step_s(job.policy.link)
    job.mbit = 10_000
    assert job.run(20).used[-1] == Level(PLAIN)


def test_a_fast_link_is_never_compressed() -> None:
    job = Job(10_000, spread=0.3).run(50)
    assert set(job.used) == {Level(PLAIN)} and not job.compiled
    assert len(job.policy.changes) == 2 and parse_predicted_speedup(job) == pytest.approx(2.0, abs=0.05)


def test_auto_reports_when_the_fastest_host_alone_would_be_faster() -> None:
    slow_link, slow_host = Job(0.5, compute_s=0.1).run(8), Job(100, SMOLLM2_LORA, slowness=[1, 4]).run(8)
    assert parse_predicted_speedup(slow_link) < 1.0 and parse_predicted_speedup(slow_host) == pytest.approx(
        0.5, abs=0.02
    )
    assert "One host alone would be faster" in slow_link.policy.changes[-1].reason


def test_speedup_predicted_from_a_cold_first_step_is_corrected() -> None:
    warm, cold = (Job(110, cold=cold, can_hide=False, settings=AutoSettings(max_ratio=2.1)).run(10) for cold in (1, 3))
    assert set(cold.used) == set(warm.used) == {Level("all|bf16")}
    assert parse_predicted_speedup(cold) == pytest.approx(parse_predicted_speedup(warm), rel=0.02)


def test_auto_follows_link_changes_and_ignores_short_dips() -> None:
    job = Job(10_000).run(10)
    for mbit, steps in ((10, 2), (10_000, 8), (2.5, 20), (10_000, 20)):
        job.mbit = mbit
        job.run(steps)
    assert find_level_change_steps(job) == [24, 46]
    assert job.used[24].low_rank and job.used[-1] == Level(PLAIN)
    assert job.policy.changes[-1].reason.startswith("the link has become faster; at 9.5 Gbit/s")


def test_burst_bandwidth_on_small_messages_does_not_disable_compression() -> None:
    job = Job(100, SMOLLM2_LORA, compute_s=0.1, estimate_s=0.1, burst=1e6, can_hide=False).run(300)
    assert max(find_level_change_steps(job), default=0) <= 6 and job.used[-1].codec != PLAIN


def test_auto_backs_off_after_spurious_bandwidth_increases() -> None:
    job = Job(2.5, SMOLLM2_LORA, burst=2e6).run(1000)
    assert 0 < len(find_level_change_steps(job)) < 20 and sum(level.codec == PLAIN for level in job.used) < 40


def test_forecast_counts_fixed_work_that_only_every_fourth_step_has() -> None:
    job = Job(10_000, update_s=(24.0, 0.0, 0.0, 0.0)).run(20)
    assert parse_predicted_speedup(job) == pytest.approx((24 + 6) / (12 + 6), rel=0.05)


@pytest.mark.parametrize("contract", [RECIPE, TRAINER_SCRIPT, LAUNCH])
def test_two_hosts_apply_a_message_after_one_step_if_it_arrives_in_time(contract: LoopContract) -> None:
    job = Job(0.3, SMOLLM2_LORA, contract=contract)
    job.policy.review_loop(0, "")
    assert job.run(40).used[-1].tau == 1


def test_uneven_steps_and_a_third_host_each_lengthen_the_delay() -> None:
    uneven = Job(0.08, SMOLLM2_LORA, unevenness=1.2)
    three = Job(0.3, SMOLLM2_LORA).run(10).resume(ranks=3)
    assert [job.run(100).used[-1].tau for job in (uneven, three)] == [3, 3]


def test_unfreezing_parameters_reselects_the_compression_level() -> None:
    job = Job(100, SMOLLM2_LORA).run(10)
    job.shapes = DISTILGPT2
    assert job.run(3).used[-1].codec != PLAIN == job.used[9].codec


def test_compression_limits_apply_until_training_is_stable() -> None:
    job = Job(10, settings=AutoSettings(max_ratio=8.0, max_every=1)).run(STABLE_STEPS + 5)
    assert {level.codec for level in job.used[:STABLE_STEPS]} == {START_CODEC} and job.used[-1].low_rank


def test_gradients_are_never_sparse_and_a_lossy_level_says_so() -> None:
    job = Job(0.01, SMOLLM2_LORA, settings=AutoSettings(max_every=1)).run(8)
    assert {level.density for level in job.used} == {1.0}
    assert "can learn less" in job.policy.changes[-1].reason


def test_level_is_chosen_for_the_balanced_step_until_balancing_has_had_its_time() -> None:
    job = Job(0.025, SMOLLM2_LORA, slowness=[1, 3], settings=AutoSettings(balances=True)).run(10)
    assert job.used[-1] == Job(0.025, SMOLLM2_LORA, compute_s=18.0).run(10).used[-1]
    assert parse_predicted_speedup(job) == pytest.approx(4 / 3, rel=0.05)
    assert job.run(30).used[-1].bits_per_step > job.used[9].bits_per_step
    assert parse_predicted_speedup(job) < 2 / 3 + 0.02


def test_smallest_messages_are_taken_only_if_they_beat_one_host() -> None:
    assert Job(0.03, SMOLLM2_LORA).run(10).used[-1].density == 1 / 16
    assert Job(0.05, SMOLLM2_LORA, error=5.0).run(80).used[-1].density == 1 / 16
    assert Job(0.003, SMOLLM2_LORA).run(10).used[-1].density == 1 / 8


def test_shorter_steps_shrink_the_message() -> None:
    job = Job(0.06, SMOLLM2_LORA).run(20)
    job.compute_s /= 2
    assert job.run(20).used[-1].bits_per_step < job.used[19].bits_per_step
    assert job.policy.changes[-1].reason.startswith("the compute time has changed")


def test_large_error_excludes_low_ranks_across_a_join_until_they_are_tried_again() -> None:
    job = Job(0.5, DISTILGPT2, error=0.01, settings=AutoSettings(max_every=1)).run(40)
    assert is_watched(job.used[-1])
    job.error = 5.0
    assert not is_watched(job.run(40).used[-1])
    assert job.policy.changes[-1].reason.startswith("quality needs a milder level")
    joined = job.resume(ranks=3, error=0.01).run(100)
    assert not any(map(is_watched, joined.used[80:]))
    assert is_watched(joined.run(FIRST_RETRY_STEPS).used[-1])


def test_streaming_resumes_and_respects_uncompressed_embeddings() -> None:
    job = Job(0.3, SMOLLM2_LORA).run(10)
    assert job.used[-1].streams and set(job.resume().run(5).used[9:]) == {job.used[-1]}
    level = Job(0.1, SMOLLM2_LORA, embeddings=False).run(10).used[-1]
    assert level.local_steps and not level.streams


def test_script_waits_for_several_timed_steps_before_starting_local_steps() -> None:
    for contract, start in ((RECIPE, 1), (COMPRESS, 6)):
        job = Job(0.05, SMOLLM2_LORA, contract=contract).run(8)
        assert [level.local_steps for level in job.used].index(True) == start


def test_local_steps_end_only_if_bandwidth_suffices_to_merge_optimizer_states() -> None:
    job = Job(0.05, SMOLLM2_LORA).run(10)
    job.mbit = 0.4
    assert job.run(20).used[-1].local_steps
    job.mbit = 100
    assert not job.run(20).used[-1].local_steps


def test_resume_keeps_the_compression_level_despite_small_measurement_changes() -> None:
    job = Job(2.5).run(10)
    state = job.policy.state_dict()
    resumed = job.resume(mbit=3.5, estimate_s=1.0)
    assert json.loads(json.dumps(state)) == state == {**resumed.policy.state_dict(), "probed": state["probed"]}
    assert set(resumed.run(20).used[1:]) == {job.used[-1]}


@pytest.mark.parametrize(
    ("before", "change", "reason"),
    [
        (10_000, {"mbit": 2.5}, "the link has changed to 2.38 Mbit/s"),
        (2.5, {"ranks": 4}, "there are 4 ranks instead of 2"),
        (2.5, {"can_hide": False}, "this run cannot hide its exchange"),
        (2.5, {"settings": AutoSettings(max_ratio=8.0)}, "the level exceeded the new compression limits"),
    ],
)
def test_resume_reselects_the_compression_level_immediately_if_conditions_changed(
    before: float, change: dict[str, Any], reason: str
) -> None:
    job = Job(before).run(10).resume(**change).run(1)
    recorded = job.policy.changes[1]
    assert job.used[10] != job.used[9] and (recorded.step, recorded.level, recorded.reason) == (
        10,
        job.used[10],
        reason,
    )


UNLISTED_LEVELS = [
    Level("all|int3(block=64)", normalise=True),
    Level("lowrank(rank=40)|int4(block=64)"),
    Level("topk(density=0.05, chunk=4096)|int4(block=64)"),
    Level(START_CODEC, every=8, tau=8),
]


@pytest.mark.parametrize("version", [{}, {"version": 2}])
@pytest.mark.parametrize("level", UNLISTED_LEVELS, ids=str)
def test_a_stored_level_that_is_no_longer_offered_serves_until_the_next_decision(level, version) -> None:
    job = Job(10_000)
    job.policy.load_state_dict({"controller": {"rung": str(level), "lifted": True}, **version})
    job.policy.load_state_dict(job.policy.state_dict())
    assert job.policy.level == level
    assert job.run(40).policy.level.synchronous in possible_levels()


def test_a_level_survives_the_codec_string_with_which_a_joining_host_starts_streaming() -> None:
    levels = [level for level in possible_levels() if level.local_steps]
    assert [Level.from_name(str(level)) for level in levels] == levels


@pytest.mark.parametrize("row", [[0, "all|fp7", False, 1, 0], [0, START_CODEC, False, 8, 1]])
def test_an_unknown_codec_or_a_period_above_max_every_is_refused(row: list[object]) -> None:
    state = Job(2.5).run(2).policy.state_dict()
    with pytest.raises(CheckpointError, match="compression level"):
        Job(2.5, settings=AutoSettings(max_every=4)).policy.load_state_dict({**state, "course": [row]})


def test_auto_never_selects_exchange_overlap_when_unavailable() -> None:
    job = replace(Job(2.5), can_hide=False).run(10)
    assert not any(level.hidden for level in job.used)
