"""The layout search matches brute force, and impossible requests get the nearest valid suggestion."""

from __future__ import annotations

from collections import Counter

import pytest

from support.work import count_calls
from trainingkit.core.errors import ConfigError
from trainingkit.planner import plan
from trainingkit.planner.cluster import cluster_of
from trainingkit.planner.explain import find_violated_rule
from trainingkit.planner.layout import TrainingJob
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.models import find_model
from trainingkit.planner.search import Space, layouts, search
from trainingkit.planner.search.ranking import bound_s, timed_plan
from trainingkit.planner.search.space import parse_fixed

SPACES = [
    ("gpt2-xl", "a100-40g", 2, 4, 24, Space()),
    ("llama3-8b", "h100", 1, 8, 16, Space(schedules=("1f1b", "interleaved"))),
    ("mixtral-8x7b", "h100", 2, 8, 16, Space(shards=(0, 1), recomputes=("full",))),
    ("resnet-50", "v100-16g", 1, 4, 256, Space()),
    ("gpt2", "rtx3090", 2, 2, 16, Space(codecs=("none", "all|int4(block=64)"), everys=(1, 4))),
]


@pytest.mark.parametrize(("model", "gpu", "nodes", "per_node", "batch", "space"), SPACES)
@pytest.mark.long_variants
def test_search_matches_brute_force(model: str, gpu: str, nodes: int, per_node: int, batch: int, space: Space) -> None:
    cluster = cluster_of({"gpu": gpu, "nodes": nodes, "per_node": per_node})
    shape = find_model(model)
    job = TrainingJob(shape, getattr(shape, "seq", 1), batch)
    every = list(layouts(job, cluster, space, Counter()))
    fitting = [one for one in every if peak_memory(job, cluster, one).high <= cluster.gpu.memory_bytes]
    plans = [timed_plan(job, cluster, one) for one in fitting]
    wanted = sorted(plans, key=lambda p: (p.merit_s, p.layout))[:7]
    found = search(job, cluster, space, top=7)
    assert [p.layout for p in found.plans] == [p.layout for p in wanted]
    assert found.considered == len(every) == len(set(every))
    assert all(bound_s(job, cluster, p.layout) <= p.merit_s * (1 + 1e-9) for p in plans)


def test_every_layout_is_legal_and_uses_every_device() -> None:
    cluster = cluster_of({"gpu": "h100", "nodes": 2, "per_node": 8})
    job = TrainingJob(find_model("llama3-8b"), 8192, 48)
    for layout in layouts(job, cluster, Space(), Counter()):
        assert layout.devices == 16
        assert find_violated_rule(timed_plan(job, cluster, layout), layout) == ""


@pytest.mark.long
def test_planned_throughput_never_exceeds_the_achievable_hardware_rate() -> None:
    for model in ("llama3-8b", "gpt3-175b", "bert-large", "vit-large"):
        for found in plan(model, "h100:64x8", top=3).plans:
            assert found.of_achievable < 1.0


@pytest.mark.long
def test_search_prunes_most_layouts_for_gpt3_on_1024_gpus() -> None:
    found, calls = count_calls(lambda: plan("gpt3-175b", "a100-80g:128x8", global_batch=1536, any_trainer=True).found)
    assert calls < 14_000_000, "more work than the reference machine does in 5 s"
    assert found.considered > 10_000
    assert found.timed < found.considered / 50


def test_small_model_gets_data_parallelism_only() -> None:
    answer = plan("gpt2", "a100-80g:1x8")
    assert "This model fits one device: use data parallel only." in answer.reasons()
    assert (answer.best.layout.tp, answer.best.layout.pp) == (1, 1)


def test_short_sample_is_split_over_context_ranks_only_if_nothing_else_fits() -> None:
    def best_context(memory_gib: float) -> int:
        cluster = {"gpu": "h100", "per_node": 8, "device": {"memory_gib": memory_gib}}
        space = Space(accepts=lambda layout: layout.tp == layout.pp == 1)
        return plan("llama3.2-1b", cluster, seq=16000, global_batch=8, space=space).best.layout.cp

    assert best_context(80) == 1 < best_context(12)


def test_search_respects_fixed_settings() -> None:
    found = plan("llama3-8b", "h100:2x8", fix="tp=4, recompute=full, sequence_parallel=true", any_trainer=True)
    assert {(p.layout.tp, p.layout.recompute, p.layout.sequence_parallel) for p in found.plans} == {(4, "full", True)}


@pytest.mark.parametrize(
    ("fix", "words"),
    [
        ("tp=3", "The nearest that works: --fix tp=2"),
        ("tpp=4", "Did you mean tp=...?"),
        ("tp", "name=value"),
        ("recompute=ful", "--fix recompute=full"),
        ("tp=8,pp=2,dp=2", "possible, but not together"),
    ],
)
def test_impossible_degrees_get_the_nearest_valid_suggestion(fix: str, words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        plan("llama3-8b", "h100:2x8", fix=fix)
    assert words in str(caught.value)


def test_no_neighbor_beats_best_plan_by_5_percent() -> None:
    answer = plan("llama3-70b", "h100:8x8")
    found = answer.neighbours()
    assert len(found) >= 6
    for neighbour in found:
        assert neighbour.why
        assert neighbour.lost is None or neighbour.lost > -0.05


def test_out_of_memory_error_names_the_smallest_layout() -> None:
    with pytest.raises(ConfigError) as caught:
        plan("llama3-405b", "h100:1x2")
    text = str(caught.value)
    assert "No plan fits into the memory of these devices." in text
    assert "the smallest of" in text
    assert "nodes, on which a plan fits; or a device with more memory" in text


def test_invalid_global_batch_error_suggests_a_valid_size() -> None:
    with pytest.raises(ConfigError) as caught:
        plan("resnet-50", "a100-80g:1x8", global_batch=12)
    assert "--global-batch 16" in str(caught.value)


@pytest.mark.parametrize(
    ("more", "words"),
    [
        ({"precision": "bf61"}, "Did you mean 'bf16'?"),
        ({"precision": "fp8"}, "does not support fp8"),
        ({"global_batch": 0}, "--global-batch"),
        ({"objective": "cost"}, "needs a price"),
    ],
)
def test_invalid_constraints_are_refused(more: dict[str, object], words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        plan("gpt2", "a100-80g:1x8", **more)  # type: ignore[arg-type]
    assert words in str(caught.value)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        *(("shard=zero2", "shard=2"), ("shard=ZeRO-3", "shard=3"), ("Shard = FSDP", "shard=3")),
        *(("recompute=FULL", "recompute=full"), ("schedule=ZB_H1", "schedule=zb-h1"), ("TP=4", "tp=4")),
    ],
)
def test_fixed_settings_accept_common_spellings(typed: str, meant: str) -> None:
    assert parse_fixed(typed) == parse_fixed(meant)


def test_a_precision_is_read_in_any_spelling() -> None:
    assert [plan("gpt2", "h100:1x1", precision=word).job.precision for word in ("BF16", "bfloat16")] == ["bf16"] * 2
