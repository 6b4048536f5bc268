"""`train pretrain`: derived settings, overrides, bad input, the export, and extending a finished run."""

import json
import random
import re
import shlex
import shutil
import sys
import tomllib
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from trainingkit import Trainer
from trainingkit.config.recipe import load_recipe, load_run_recipe
from trainingkit.config.saved import resolved_text
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.runfolder import RunFolder

TRAIN = ("train", "pretrain", "--data", "corpus.txt")


@pytest.fixture(autouse=True)
def corpus(tmp_path, monkeypatch):
    """Change to a temporary folder that holds `corpus.txt`, and use an empty cache."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    pick = random.Random(0).randrange
    Path("corpus.txt").write_text("".join(f"Parcel {pick(999)} is on  shelf {pick(9)}.\n" for _ in range(1500)))


def make_set_options(*values):
    return [word for value in values for word in ("--set", value)]


def dry_run(command, *words):
    ended = command(*words, "--dry-run")
    assert ended.code == 0, ended.stderr
    return tomllib.loads(ended.stdout), ended.stdout


def test_dry_run_prints_a_complete_recipe_and_warns_of_a_small_corpus(command):
    table, output = dry_run(command, *TRAIN, "--size", "2M", "--tokens", "300k")
    assert table["run"]["steps"] * table["batch"]["global"] * table["data"]["seq_len"] == pytest.approx(3e5, rel=0.03)
    assert table["model"]["from_scratch"] and "path" not in table["model"] and "pretrain" not in table
    assert "corpus is too small" in output and "may memorize" in output
    Path("printed.toml").write_text(output)
    recipe = load_recipe("printed.toml")
    model = recipe.build_model(recipe.data_section().open().info)
    assert sum(p.numel() for p in model.parameters()) == pytest.approx(2e6, rel=0.05)


def test_dry_run_prints_the_plan_of_a_model_that_does_not_fit(command):
    ended = command(*TRAIN, "--size", "100B", "--dry-run")
    assert ended.code == 2 and "Budget:" in ended.stdout and "corpus is too small" in ended.stdout


def test_given_settings_take_precedence():
    Path("mine.toml").write_text('extends = "pretrain"\n[optimizer]\nlr = 0.123\n[batch]\nsize = 2\n')
    given = ["data.path=corpus.txt", "data.seq_len=20", "pretrain.tokens=6k", "model.config.num_hidden_layers=1"]
    recipe = load_recipe("mine.toml", [*given, "batch.global=6", "batch.size=3"])
    assert (recipe.run.steps, recipe.batch.global_size, recipe.batch.size) == (50, 6, 3)
    assert (recipe.optimizer["kind"], recipe.optimizer["lr"]) == ("muon", 0.123)
    assert json.loads(recipe.model["config"])["num_hidden_layers"] == 1
    recipe = load_recipe("pretrain", ["data.path=corpus.txt", "optimizer.kind=adamw", "run.steps=7"])
    assert (recipe.optimizer["kind"], recipe.run.steps) == ("adamw", 7)


def test_a_wide_model_gets_a_lower_rate_for_adamw_unless_one_is_given():
    settings = ["data.path=corpus.txt", "optimizer.kind=adamw", "pretrain.size=1B"]
    assert 1e-4 < load_recipe("pretrain", settings).optimizer_section().lr < 6e-4
    assert load_recipe("pretrain", [*settings, "optimizer.lr=0.01"]).optimizer_section().lr == 0.01


def test_rope_of_a_new_style_config_can_be_set_and_is_exported_in_both_formats(command):
    config = {"model_type": "llama", "vocab_size": 270, "hidden_size": 16, "intermediate_size": 16}
    config |= {"num_hidden_layers": 1, "num_attention_heads": 2}
    config["rope_parameters"] = {"rope_type": "linear", "factor": 2.0, "rope_theta": 1e5}
    Path("llama.json").write_text(json.dumps(config))
    settings = ["model.path=llama.json", "data.path=corpus.txt", "data.seq_len=16", "run.steps=1", "run.tune=false"]

    changed = load_recipe("pretrain", [*settings, "model.config.rope_theta=5e5"])
    assert changed.build_model(changed.data_section().open().info).config.rope_parameters["rope_theta"] == 5e5

    Trainer("pretrain", settings, run="run").fit()
    assert command("export", "run", "model").code == 0
    exported = json.loads(Path("model/config.json").read_text())
    assert (exported["rope_theta"], exported["rope_scaling"]) == (1e5, config["rope_parameters"])
    assert AutoConfig.from_pretrained("model").rope_parameters == config["rope_parameters"]


def test_model_config_file_works_with_a_tokenizer_file_or_token_folder(command):
    config = {"model_type": "gpt2", "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 32, "vocab_size": 270}
    Path("tiny.json").write_text(json.dumps(config))
    assert command("data", "build", "corpus.txt", "tokens", "--train-bpe", 271).code == 0
    cases = {TRAIN: 270, (*TRAIN, "--tokenizer", "tokens/tokenizer/tokenizer.json"): 271, (*TRAIN[:-1], "tokens"): 271}
    for words, entries in cases.items():
        table, _ = dry_run(command, *words, "--model", "tiny.json")
        assert json.loads(table["model"]["config"]).items() >= (config | {"vocab_size": entries}).items()
        assert table["data"]["seq_len"] == 32


def write_moe_config(model_type="qwen3_moe", **changes):
    config = {"model_type": model_type, "vocab_size": 270, "hidden_size": 16, "num_hidden_layers": 2, "head_dim": 8}
    config |= {"num_attention_heads": 2, "num_key_value_heads": 2, "intermediate_size": 16, "moe_intermediate_size": 16}
    config |= {"num_local_experts": 4, "num_experts_per_tok": 2, "router_aux_loss_coef": 0.5}
    Path("moe.json").write_text(json.dumps(config | changes))
    return ["model.path=moe.json", "data.path=corpus.txt", "data.seq_len=16"]


@pytest.mark.parametrize("is_on", [False, True])
def test_load_balancing_loss_applies_only_to_the_training_of_new_runs(is_on):
    recipe = load_recipe("pretrain", write_moe_config(output_router_logits=is_on))
    info, ids = recipe.data_section().open().info, torch.randint(270, (2, 16))
    model, plain = recipe.build_model(info), AutoModelForCausalLM.from_config(AutoConfig.from_pretrained("moe.json"))
    plain.load_state_dict(model.state_dict())
    cross_entropy = plain(ids, labels=ids, output_router_logits=False).loss
    torch.testing.assert_close(model.eval()(ids, labels=ids).loss, cross_entropy)
    # An even load adds 0.5 * 2. tests/models/test_experts.py checks the exact value.
    assert (model.train()(ids, labels=ids).loss - cross_entropy).item() == pytest.approx(1, abs=0.1)
    options = {"min_new_tokens": 2, "max_new_tokens": 2, "use_cache": True, "pad_token_id": 0}
    assert model.generate(ids, attention_mask=torch.ones_like(ids).triu(), **options).shape == (2, 18)
    assert not recipe.model_section().training_warnings(info)

    (stored := RunFolder(Path("run"))).create()
    stored.recipe.write_text(resolved_text(recipe).replace("balance_experts = true", ""))
    assert load_run_recipe(stored).build_model(info).config.output_router_logits == is_on


def test_each_expert_moves_at_the_rate_of_muon():
    recipe = load_recipe("pretrain", [*write_moe_config(), "optimizer.weight_decay=0", "optimizer.lr=1e-5"])
    model = recipe.build_model(recipe.data_section().open().info)
    optimizer = recipe.optimizer_section().build(model)
    experts = [parameter for name, parameter in model.named_parameters() if ".experts." in name]
    before = [parameter.detach().clone() for parameter in experts]
    ids = torch.randint(270, (8, 16))
    model.train()(ids, labels=ids).loss.backward()
    optimizer.step()
    # Gate, up and down are square. Muon brings the large singular values of each to about 1, times its rate.
    updates = torch.cat([(after - start).view(-1, 16, 16) for after, start in zip(experts, before, strict=True)])
    norms = torch.linalg.matrix_norm(updates.detach(), ord=2) / recipe.optimizer_section().muon_lr
    assert norms.tolist() == pytest.approx([1] * 2 * 4 * 3, abs=0.3)


def test_experts_that_cannot_be_balanced_get_a_warning(command):
    _, output = dry_run(command, "train", "pretrain", *make_set_options(*write_moe_config(router_aux_loss_coef=0.0)))
    assert "The experts are not balanced" in output


@pytest.mark.slow
@pytest.mark.parametrize("layout", [["memory.chunked_loss=on"], ["workers=2", "parallel.pipeline=2"]], ids=str)
def test_balanced_run_reports_the_plain_validation_loss_and_exports_the_given_config(command, layout):
    settings = *write_moe_config(router_aux_loss_coef=5.0), *layout, "run.folder=run", "run.steps=3", "batch.global=4"
    ended = command("train", "pretrain", "--no-tune", *make_set_options(*settings))
    assert ended.code == 0, ended.stderr
    (status,) = json.loads(command("status", "run", "--json").stdout)
    assert status["validation_loss"] < 6 and status["loss"] > 12  # ln(270) = 5.6, and even routing adds 5 * 2.
    assert command("export", "run", "model").code == 0
    assert not AutoConfig.from_pretrained("model").output_router_logits


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (TRAIN[:2], "No data was given"),
        ((*TRAIN, "--size", "30"), "out of range"),
        ((*TRAIN, "--size", "large"), "not a valid quantity"),
        ((*TRAIN, "--size", "1M", "--model", "x"), "cannot be combined"),
        ((*TRAIN, "--tokens", "1M", *make_set_options("run.steps=5")), "cannot be combined"),
        (("train", "default", "--size", "1M"), "pretrain recipe"),
    ],
)
def test_bad_input_is_refused(command, words, message):
    ended = command(*words, "--dry-run")
    assert ended.code == 2 and message in ended.stderr


CONVERTER = """import pathlib, sys
class ModelBase: pass
class TextModel(ModelBase):
    def get_vocab_base_pre(self, tokenizer):
        raise NotImplementedError("BPE pre-tokenizer was not recognized - update get_vocab_base_pre()")
def main():
    pathlib.Path(sys.argv[3]).write_text(TextModel().get_vocab_base_pre(None))
if __name__ == "__main__":
    main()
"""


def test_run_survives_refused_resumes_and_its_export_converts_and_sets_finetuning_rates(command, monkeypatch):
    settings = make_set_options("run.folder=run", "run.fused_kernels=off", "optimizer.lr=0.02")
    assert command(*TRAIN, "--size", "150k", "--tokens", "2k", "--no-tune", *settings).code == 0

    def stored():
        return {path: path.read_bytes() for path in Path("run").rglob("*") if path.is_file()}

    before = stored()
    Path("more.txt").write_text(Path("corpus.txt").read_text() + "".join(f"Box {n} is new.\n" for n in range(500)))
    for setting, message in (("data.path=more.txt", "its data has changed"), ("data.path=none.txt", "nothing at")):
        refused = command("resume", "run", "--set", setting)
        assert refused.code == 2 and message in refused.stderr and stored() == before
    with pytest.raises(DataError, match="its data has changed"):
        Trainer("run/recipe.toml", {"data.path": "more.txt"}, run="run").fit()
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    refused = command("resume", "run", "--set", "run.device=cuda")
    assert refused.code == 2 and "the resume was refused" in refused.stdout, refused.stderr
    assert all(before[path] == path.read_bytes() for path in (Path("run/recipe.toml"), *Path("run").glob("prep*/*")))

    (python := Path("llama.cpp/.venv/bin/python")).parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\n[ $# = 2 ] || exec "{sys.executable}" "$@"\n')  # It passes the check for packages.
    python.chmod(0o755)
    Path("llama.cpp/convert_hf_to_gguf.py").write_text(CONVERTER)
    exported = command("export", "run", "model", "--gguf", "f32", "--llama-cpp", "llama.cpp")
    assert exported.code == 0 and Path("model/model-f32.gguf").read_text() == "qwen35", exported.stderr

    for setting, rate in (("lora.rank=0", 0.002), ("lora.rank=8", 0.006), ("optimizer.lr=1e-5", 1e-5)):
        assert load_recipe("finetune", ["model.path=model", "data.path=more.txt", setting]).optimizer["lr"] == rate


@pytest.mark.long
def test_extended_run_equals_a_longer_run_and_transformers_reproduces_its_tokens(command):
    fixed = make_set_options("batch.global=4", "data.seq_len=25", "run.fused_kernels=off", "run.deterministic=true")
    start = (
        *TRAIN,
        "--size",
        "150k",
        "--no-tune",
        *fixed,
        *make_set_options("snapshot.keep=1", "run.folder=run"),
        "--resume",
    )
    short = command(*start, "--tokens", "2k")
    assert short.code == 0 and "bits per byte" in short.stdout, short.stderr
    assert command("train", "run/recipe.toml", *make_set_options("run.steps=40", "run.folder=long")).code == 0
    assert command("resume", "run", "--tokens", "1k").code == 2
    shutil.copytree("run", "python")
    with pytest.raises(ConfigError, match="cannot change"):
        Trainer("run/recipe.toml", {"run.steps": 40, "run.seed": 77}, run="python").fit()
    assert Path("python/snapshots/step-00000020").is_dir()
    Trainer("run/recipe.toml", {"run.steps": 40, "run.folder": "python"}).fit()
    extended = command(*shlex.split(re.findall("Train longer: trainingkit (.*)", short.stdout)[0]))
    assert extended.code == 0 and list(Path("run").glob("aside/*/snapshots/step-00000020")), extended.stderr
    for name in ("run", "long", "python"):
        assert command("export", name, f"{name}-model").code == 0
    for name in ("run", "python"):
        torch.testing.assert_close(*(load_file(f"{each}-model/model.safetensors") for each in (name, "long")))

    tokenizer, model = AutoTokenizer.from_pretrained("run-model"), AutoModelForCausalLM.from_pretrained("run-model")
    trained_on = load_recipe("run/recipe.toml").data_section().open().train.sample(0)["input_ids"].tolist()
    assert tokenizer(Path("corpus.txt").read_text()[:500])["input_ids"][:25] == trained_on
    assert model.config.eos_token_id == tokenizer.eos_token_id

    shutil.rmtree("cache")
    text = Path("corpus.txt").read_text()
    Path("corpus.txt").write_text(text + "entirely new words\n" * 500)
    assert "its data has changed" in command(*start, "--tokens", "4400").stderr
    assert Path("run/snapshots/step-00000040").is_dir()
    Path("corpus.txt").write_text(text)
    again = command(*start, "--tokens", "4400")
    assert again.code == 0 and "step 44/44" in again.stdout and "Training a tokenizer" not in again.stderr
