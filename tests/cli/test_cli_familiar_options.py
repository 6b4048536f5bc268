"""`train` accepts the common option names of TRL, or names the recipe key to use."""

from __future__ import annotations

import re
import shlex

import pytest
from cli_inside import Command

from trainingkit.cli.recipe_options import recipe_overrides, translate_familiar_options
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.core.familiar_names import FAMILIAR_ADVICE, FAMILIAR_KEYS

VALUES = {"run.folder": "2027", "schedule.kind": "constant"}
FRACTIONS = ("lr", "weight_decay", "beta1", "beta2", "eps", "warmup_share", "dropout")


def load_finetune(options):
    words = translate_familiar_options(["finetune", *options])[1:]
    assert set(words[::2]) <= {"--set"}
    return load_recipe("finetune", recipe_overrides("finetune", model="./m", data="./d.jsonl", settings=words[1::2]))


@pytest.mark.parametrize(("name", "key"), FAMILIAR_KEYS.items())
def test_familiar_option_sets_its_key(name, key):
    value = VALUES.get(key, 0.25 if key.split(".")[1] in FRACTIONS else 7)
    section, field = key.split(".")
    for options in ([f"--{name}", str(value)], [f"--{name.replace('_', '-')}={value}"]):
        table = load_finetune(options).model_dump(by_alias=True)
        assert str(table[section][field]) in (str(value), f"{value}.0")


def test_value_that_ends_like_a_script_does_not_make_a_recipe_a_script():
    assert load_finetune(["--output_dir", "mine.py", "--steps", "20"]).run.steps == 20


def test_warmup_steps_replace_the_share_of_the_recipe():
    assert load_finetune(["--warmup_steps", "7"]).schedule.get("warmup_share") is None


@pytest.mark.parametrize("name", FAMILIAR_ADVICE)
def test_option_without_a_key_gets_advice_that_can_be_followed(command: Command, name):
    done = command("train", "finetune", f"--{name}")
    assert done.code == 2
    assert FAMILIAR_ADVICE[name] in " ".join(done.stderr.split())
    for setting in re.findall(r"--set ('.*'|\S+?)\.?(?:$| )", FAMILIAR_ADVICE[name]):
        load_finetune(["--set", *shlex.split(setting)])


@pytest.mark.parametrize(
    ("typed", "key"),
    [("learning_rate", "optimizer.lr"), ("optimizer.learning_rate", "optimizer.lr"), ("lora_r", "lora.rank")],
)
def test_familiar_name_as_a_key_leads_to_the_real_key(typed, key):
    with pytest.raises(ConfigError) as error:
        load_finetune(["--set", f"{typed}=1"]).optimizer_section()
    assert key in error.value.next_step


@pytest.mark.parametrize("options", [["--lr"], ["--lr", "--dry-run"], ["--lr="]])
def test_option_without_a_value_is_refused(command: Command, options):
    done = command("train", "finetune", *options)
    assert done.code == 2
    assert "`--lr` needs a value" in done.stderr


@pytest.mark.parametrize("words", [["dpo.py", "--lr", "1"], ["-m", "sft", "--lr", "1"], ["x", "--", "--lr", "1"]])
def test_options_of_a_script_are_not_translated(words):
    assert translate_familiar_options(words) == words


def test_dry_run_shows_the_translated_settings(command: Command):
    done = command("train", "quickstart", "--dry-run", "--lr", "0.125", "--max_steps=9")
    assert done.code == 0, done.stderr
    assert "lr = 0.125" in done.stdout
    assert "steps = 9" in done.stdout


@pytest.mark.parametrize("words", [["train", "finetune"], ["resume"]])
@pytest.mark.parametrize("options", [["--learning_rat", "1e-4"], ["--learnig-rate=1e-4"]])
def test_misspelled_option_is_corrected(command: Command, words, options):
    done = command(*words, *options)
    assert done.code == 2
    assert "Did you mean --learning_rate?" in done.stderr
