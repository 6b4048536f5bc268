"""Plans on slow links and unequal hosts. Byte counts are derived here, independently of the cost model."""

from __future__ import annotations

import itertools
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.core.errors import ConfigError
from trainingkit.planner import plan
from trainingkit.planner.cluster import cluster_of
from trainingkit.planner.cluster.spec import typical_workers, with_link
from trainingkit.planner.explain import FASTEST_ALONE, SLOW_LINK_CODEC, WITHOUT_SLOWEST
from trainingkit.planner.layout import Layout, TrainerSettings, TrainingJob, lora_trainable
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.models import find_model
from trainingkit.planner.output import fit_answer
from trainingkit.planner.search import Space
from trainingkit.planner.search.ranking import batch_shares, timed_plan

MODEL = find_model("llama3-8b")
PARAMETERS, EMBEDDINGS, ADAPTERS, HIDDEN = 8.03e9, 2 * 128256 * 4096, 20_971_520, 4096
SEQ, BATCH = 512, 96
KINDS = [
    "ddp",
    "zero1",
    "zero2",
    "fsdp",
    "hybrid",
    "int4",
    "embeddings",
    "local",
    "lora",
    "1f1b",
    "zb-v",
    "expert",
    "conv",
]
SMALL = Space(schedules=("1f1b",), recomputes=("none",))


def case(kind: str, hosts: int, per_host: int) -> tuple[TrainingJob, Layout, float]:
    """Return a job, a layout, and the bytes per step that some host must send with any algorithm."""
    job, ranks, remote = TrainingJob(MODEL, SEQ, BATCH), hosts * per_host, 1 - 1 / hosts
    ddp, int4 = Layout(dp=ranks), Layout(dp=ranks, codec=SLOW_LINK_CODEC)
    coded = 2 * remote * ((PARAMETERS - EMBEDDINGS) / 2 + 2 * EMBEDDINGS)
    activations = 2 * BATCH * SEQ * HIDDEN
    experts = replace(job, model=find_model("mixtral-8x7b"))
    experts = replace(experts, trainable=lora_trainable(experts.model, 1))  # leaves almost only the tokens to send
    return {
        "ddp": (job, ddp, 8 * remote * PARAMETERS),
        "zero1": (job, replace(ddp, shard=1), 6 * remote * PARAMETERS),
        "zero2": (job, replace(ddp, shard=2), (2 + 4 * BATCH / ranks) * remote * PARAMETERS),
        "fsdp": (job, replace(ddp, shard=3), 8 * BATCH / ranks * remote * PARAMETERS),
        "hybrid": (job, replace(ddp, shard=3, shard_group=per_host), 8 * remote * PARAMETERS),
        "int4": (job, int4, coded),
        "embeddings": (replace(job, compress_embeddings=True), int4, remote * PARAMETERS),
        "local": (job, replace(int4, every=4, tau=4), coded / 4),
        "lora": (replace(job, trainable=lora_trainable(MODEL, 8)), ddp, 8 * remote * ADAPTERS),
        "1f1b": (job, Layout(pp=ranks), min(2, hosts - 1) * activations),
        "zb-v": (job, Layout(pp=ranks, schedule="zb-v", virtual=2), 2 * min(2, hosts - 1) * activations),
        "expert": (experts, replace(ddp, ep=ranks), 4 * 32 * remote * activations / hosts),
        "conv": (TrainingJob(find_model("resnet-50"), 1, BATCH), replace(ddp, shard=3), 6 * remote * 25e6),
    }[kind]


@pytest.mark.parametrize("kind", KINDS)
@given(
    hosts=st.integers(2, 4),
    per_host=st.sampled_from([1, 2, 4]),
    trainer=st.booleans(),
    cpu=st.booleans(),
    exponents=st.lists(st.floats(-3, 3), min_size=3, max_size=3),
)
@settings(deadline=None, max_examples=12, derandomize=True)
def test_step_time_grows_on_slower_links_and_covers_the_transfer_time(
    kind, hosts, per_host, trainer, cpu, exponents
) -> None:
    job, layout, n_bytes = case(kind, hosts, per_host)
    job = replace(job, trainer=TrainerSettings() if trainer else None)
    cluster = cluster_of({"gpu": "h100", "nodes": hosts, "per_node": per_host})
    cpu = cpu and layout.pp <= 4  # longer CPU pipelines take seconds to simulate
    cluster = cluster.model_copy(update={"workers": typical_workers("bf16") if cpu else None, "far_share": 1.0})
    rates = [1e-6, *sorted(10**exponent for exponent in exponents)]
    steps = [timed_plan(job, with_link(cluster, gbit), layout).step_s for gbit in rates]
    assert all(slow >= fast * (1 - 1e-9) for slow, fast in itertools.pairwise(steps))
    assert all(step_s >= 8 * n_bytes / (gbit * 1e9) for gbit, step_s in zip(rates, steps, strict=True))


@pytest.mark.parametrize("kind", ["ddp", "int4", "embeddings", "local", "lora"])
def test_transfer_time_dominates_on_a_very_slow_link(kind: str) -> None:
    job, layout, n_bytes = case(kind, 2, 1)
    cluster = cluster_of({"gpu": "h100", "nodes": 2, "per_node": 1, "node_gbit": 0.001})
    assert timed_plan(job, cluster, layout).step_s == pytest.approx(8 * n_bytes / 0.8e6, rel=0.13)


def test_cost_model_places_pipelines_within_hosts_and_replicas_across_hosts() -> None:
    job = TrainingJob(MODEL, SEQ, 4, trainer=TrainerSettings())
    cluster = cluster_of({"gpu": "h100", "nodes": 2, "per_node": 2, "node_gbit": 1})
    assert timed_plan(job, cluster, Layout(pp=2, dp=2)).step_s > 32 * PARAMETERS / 1e9


def test_compression_and_lora_are_suggested_only_for_slow_links() -> None:
    slow, fast = (
        plan("gpt2", "rtx4090:3x1", global_batch=96, link=link, space=SMALL) for link in ("10mbit", "400gbit")
    )
    assert [each.name for each in fast.alternatives()] == [FASTEST_ALONE, WITHOUT_SLOWEST]
    found = {each.name: each.plan for each in slow.alternatives()}
    assert {"4-bit gradients", "local steps", "LoRA", FASTEST_ALONE, WITHOUT_SLOWEST} <= found.keys()
    assert slow.best.layout.codec == "none"
    tied = plan("gpt2", "rtx4090:2x1", global_batch=2, link="10mbit", any_trainer=True)
    assert tied.best.layout.schedule == "zb-v" != tied.alternatives()[0].plan.layout.schedule
    assert [found[name].layout.devices for name in (FASTEST_ALONE, WITHOUT_SLOWEST)] == [1, 2]


def test_lora_fits_where_full_training_does_not() -> None:
    assert lora_trainable(MODEL, 8).parameters == ADAPTERS
    with pytest.raises(ConfigError, match="No plan fits"):
        plan("gpt2-xl", "t4:1x1", global_batch=1, space=Space(schedules=("1f1b",)))
    assert plan("gpt2-xl", "t4:1x1", global_batch=1, lora=8).best.verdict == "fits"


def test_marginal_plans_are_returned_if_no_plan_is_certain_to_fit_in_memory() -> None:
    needed = plan("gpt2", "h100:1x1", global_batch=1, space=SMALL).best.memory.total
    cluster = {"gpu": "h100", "per_node": 1, "device": {"memory_gib": needed / 2**30}}
    answer = plan("gpt2", cluster, global_batch=1, space=SMALL)
    assert (answer.best.verdict, fit_answer(answer.best)[0]) == ("tight", "No")
    assert any("No plan is certain to fit" in line for line in answer.reasons())


def test_alternatives_use_the_speed_memory_and_link_of_the_remaining_hosts() -> None:
    hosts = [{"gpu": "rtx4090", "name": "b"}, {"gpu": "t4", "node_gbit": "60gbit"}, {"gpu": "h100", "name": "a"}]
    answer = plan("gpt2", {"node_gbit": 100, "hosts": hosts}, global_batch=12, space=SMALL)
    alone, without = answer.alternatives()
    assert (alone.note, without.note) == ("uses a", "uses b, a")
    assert alone.plan.step_s == plan("gpt2", "h100:1x1", global_batch=12, space=SMALL).best.step_s
    assert (answer.cluster.far_gbit, without.plan.cluster.far_gbit) == (60, 100)


def test_batch_shares_follow_host_speed_within_memory_limits() -> None:
    job, layout = TrainingJob(find_model("gpt2"), 1024, 32), Layout(dp=2, micro_batch=16)

    def make_uneven_cluster(**fast: float):
        return cluster_of({"gpu": "h100", "node_gbit": 400, "hosts": [fast, {"speed": 1 / 3}]})

    assert batch_shares(job, make_uneven_cluster(), layout)[0] in ([24, 8], [25, 7])
    equal = replace(job, trainer=TrainerSettings(balanced=False))
    balanced_s, equal_s = (timed_plan(each, make_uneven_cluster(), layout).time.busy_s for each in (job, equal))
    assert balanced_s / equal_s == pytest.approx(0.5, abs=0.06)
    room = peak_memory(job, make_uneven_cluster(), replace(layout, micro_batch=19)).high / 2**30
    assert batch_shares(job, make_uneven_cluster(memory_gib=room + 0.01), layout)[0] == [19, 13]


@pytest.mark.parametrize(
    ("table", "words"),
    [
        ({"hosts": []}, "1 to 256"),
        ({"hosts": [{}] * 257}, "1 to 256"),
        ({"hosts": ["a"]}, "1 to 256"),
        ({"hosts": [{}], "nodes": 2}, "without `nodes`"),
        ({"hosts": [{}, {"sped": 2}]}, "Did you mean 'speed'"),
        ({"hosts": [{}, {"gpu": "h101"}]}, "cluster.hosts[1].gpu"),
        ({"hosts": [{"name": "\x1b[2J"}]}, "cluster.hosts[0].name"),
    ],
)
def test_an_invalid_host_list_is_refused(table: dict, words: str) -> None:
    with pytest.raises(ConfigError) as caught:
        cluster_of({"gpu": "t4", "node_gbit": 1, **table})
    assert words in str(caught.value)
