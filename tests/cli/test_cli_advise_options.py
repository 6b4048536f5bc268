"""The options that `advise` prints select the advised level when passed to `train`."""

from __future__ import annotations

import shlex

import pytest
from cli_inside import Command

from trainingkit.advise.codec_bytes import read_recipe_codec
from trainingkit.cli.advise import list_settings_to_delete, train_options_line
from trainingkit.config.recipe import load_recipe
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS, Level, all_levels
from trainingkit.sync.auto.policy import AutoSettings, check_auto_settings

ALL_LEVELS = (*all_levels(), Level("all|int4(block=64)", hidden=True))
OTHERWISE = ["sync.codec=all|int2", "sync.normalise=true", "sync.adaptive=true", "sync.replay=moves.jsonl"]


def parse_overrides(line: str) -> list[str]:
    """Split the printed options as a shell would, and return the `--set` values."""
    words = shlex.split(line.partition("trainingkit train: ")[2])
    assert words[::2] == ["--set"] * (len(words) // 2)
    return words[1::2]


@pytest.mark.parametrize(
    "before", [[], OTHERWISE, ["sync.codec=all|int2+normalise+embeddings"]], ids=["default", "otherwise", "flags"]
)
@pytest.mark.parametrize("level", ALL_LEVELS, ids=str)
def test_suggested_options_select_the_advised_level(level: Level, before: list[str]) -> None:
    overrides = parse_overrides(train_options_line(level, load_recipe("default", before).sync))
    sync = load_recipe("default", [*before, *overrides]).sync
    named = read_recipe_codec(sync)
    assert named is not None and not named.index_in([level]).added
    assert sync.compresses_embeddings == (level.codec != "none")
    assert sync.normalise == level.normalise and sync.adaptive <= level.normalise and not sync.replay
    check_auto_settings(sync.codec, sync.warmup_steps, normalise=sync.normalise, auto=AutoSettings())
    assert before or len(overrides) == 1 + level.normalise + (level.codec != "none"), "no option that changes nothing"


def test_advice_names_required_recipe_edits() -> None:
    sync = load_recipe("default", ["sync.codec=all|int4", "sync.warmup_steps=5"]).sync
    assert train_options_line(LOCAL_STEP_LEVELS[0], sync).startswith("Take sync.warmup_steps out of the recipe")
    assert (
        list_settings_to_delete(LOCAL_STEP_LEVELS[0], sync) == ["sync.warmup_steps"]
        and list_settings_to_delete(ALL_LEVELS[1], sync) == []
    )
    assert train_options_line(ALL_LEVELS[1], sync).startswith("For trainingkit train: --set ")


def test_suggested_options_pass_a_dry_run(command: Command) -> None:
    shown = command("advise", "--params", "10.8e6", "--step", "2.5s", "--link", "25mbit", "--ranks", "2").stdout
    assert "link    25 Mbit/s per rank (23.9 Mbit/s after headers)" in shown
    assert "reaches the same quality soonest" in shown
    last = shown.splitlines()[-1]
    assert parse_overrides(last) == ['sync.codec="lowrank(rank=128)|int4(block=64)"', "sync.embeddings=true"]
    ended = command("train", *(word for text in parse_overrides(last) for word in ("--set", text)), "--dry-run")
    assert ended.code == 0, ended.stderr
    assert 'codec = "lowrank(rank=128)|int4(block=64)"' in ended.stdout and "embeddings = true" in ended.stdout
