"""`advise` matches a recipe's codec to a compression level, or lists it separately."""

from __future__ import annotations

from dataclasses import replace

import pytest
from torch import nn

from trainingkit.advise.codec_bytes import RecipeCodec, read_recipe_codec
from trainingkit.advise.facts import StatedWorkload, estimate_inputs
from trainingkit.config.recipe import load_kit_config
from trainingkit.sync.auto.advice import advise
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.levels import START_CODEC, Level, all_levels
from trainingkit.sync.gradients.buckets import BucketShape

LADDER = all_levels()
RANKS = 4


def load_recipe_codec(codec: str, *, normalise: bool = False) -> RecipeCodec:
    found = read_recipe_codec(load_kit_config({"sync": {"codec": codec, "normalise": normalise}}).sync)
    assert found is not None
    return found


@pytest.mark.parametrize(
    ("codec", "normalise", "level"),
    [
        ("none", False, LADDER[0]),
        ("all|int4", False, Level(START_CODEC)),
        ("all|int2(block=256)", True, Level("all|int2(block=256)", normalise=True)),
        ("stream(4, tau=3, keep=0.5)", False, Level(START_CODEC, every=4, tau=3, streams=True, keep=0.5)),
    ],
)
def test_recipe_codec_is_matched_to_an_auto_level(codec: str, normalise: bool, level: Level) -> None:
    own = load_recipe_codec(codec, normalise=normalise).index_in(LADDER)
    assert (LADDER[own.index], own.added) == (level, False)


@pytest.mark.parametrize(
    ("codec", "level"),
    [
        ("all|int3", Level("all|int3(block=64)")),
        ("every(4)|all|int4", Level(START_CODEC, every=4)),
        ("topk(0.05)|int4", Level("topk(density=0.05, chunk=4096)|int4(block=64)|elias_fano")),
        ("every(4, tau=1)", Level(START_CODEC, every=4, tau=1)),
        ("local-sgd", Level("all|fp32", every=8)),
        ("streaming-diloco", Level(START_CODEC, every=100, tau=20)),
    ],
)
def test_unmatched_codec_is_appended_to_the_levels(codec: str, level: Level) -> None:
    found = load_recipe_codec(codec)
    own = found.index_in(LADDER)
    assert found.level == level and own.added and own.index == len(LADDER)


def test_embeddings_setting_distinguishes_levels() -> None:
    own = load_recipe_codec("all|int4").index_in(LADDER, compress_more=True)
    assert own.added and own.text == f"{START_CODEC}, embeddings in bf16"
    assert not load_recipe_codec("none").index_in(LADDER, compress_more=True).added


def test_read_recipe_codec_returns_none_for_auto_and_every_1() -> None:
    assert read_recipe_codec(load_kit_config(None).sync) is None
    assert read_recipe_codec(load_kit_config({"sync": {"codec": "every(1)|all|int4"}}).sync) is None


def test_byte_estimate_follows_the_recipe_codec() -> None:
    model = nn.Sequential(nn.Embedding(1000, 64), nn.Linear(64, 512, bias=False), nn.Linear(512, 64, bias=False))
    sizes = {name: p.numel() for name, p in model.named_parameters()}
    shape = BucketShape(tuple(sizes), sizes)

    def estimate_sent_bytes(codec: str) -> float:
        return load_recipe_codec(codec).traffic(model, RANKS).exchange_loads([shape])[0].sent_bytes

    embedding, _, head = sizes.values()
    elements = sum(sizes.values())
    ring = 2 * (RANKS - 1) / RANKS
    assert estimate_sent_bytes("local-sgd") == pytest.approx(ring * 4 * elements, rel=0.01)
    assert estimate_sent_bytes("every(4)|all|int4") == pytest.approx(
        ring * (2 * (embedding + head) + 0.53 * head), rel=0.02
    )
    assert estimate_sent_bytes("every(4, embeddings=true)|all|int4") == pytest.approx(ring * 0.53 * elements, rel=0.05)
    gathered = estimate_sent_bytes("every(4, embeddings=true, exchange=gather)|all|int4")
    assert gathered == pytest.approx((RANKS - 1) * 0.53 * elements, rel=0.05)


def test_recipe_codec_is_listed_and_kept_if_faster() -> None:
    facts = estimate_inputs(StatedWorkload(params=10_000_000, step_s=1.0, ranks=RANKS, link=Link(1e4)), LADDER)
    before = advise(facts.situation)
    own = load_recipe_codec("every(8, tau=8)|all|int2").index_in(LADDER)
    levels = (*LADDER, Level("all|int2(block=256)", every=8, tau=8))
    quickest = replace(facts.situation.loads[-1], bucket_bytes=(1.0,), every=8, lag=8)
    loads = (*facts.situation.loads, quickest)
    facts = replace(facts, situation=replace(facts.situation, levels=levels, loads=loads, own=own))
    found = advise(facts.situation)
    assert found.rows[:-1] == before.rows and found.best == before.best
    assert found.rows[-1].own == "every(8, tau=8)|all|int2(block=256)" and found.rows[-1].allowed
    assert found.keeps_own and found.rows[-1].step_s < found.chosen.step_s
    assert found.sentences[0].startswith("Keep every(8, tau=8)|all|int2(block=256), which the recipe names: a step of ")
    slow = replace(quickest, bucket_bytes=(1e9,))
    found = advise(replace(facts.situation, loads=(*facts.situation.loads[:-1], slow)))
    assert not found.keeps_own and found.sentences == before.sentences
