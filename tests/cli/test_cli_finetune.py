"""The `finetune` recipe from training to export, checked against transformers."""

import json
import os
import re
import shutil
import tomllib

import pytest
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer, BitsAndBytesConfig

from ranks.cli import run_cli
from support.mock_hub import NAME, mock_hub
from support.pretrained import CHATML, chat, tiny_chat_model, write_chats, write_rows
from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.core.errors import ConfigError
from trainingkit.models import export_shards

GENERATION = {"eos_token_id": [0], "do_sample": True, "temperature": 0.6}
VALIDATION = chat(100)
QUANTIZABLE = {"hidden_size": 64, "intermediate_size": 64}


@pytest.fixture
def base(tmp_path):
    """Save a tiny bf16 chat model and training and validation chats. Return the model's folder."""
    folder = tiny_chat_model(tmp_path / "base", dtype=torch.bfloat16, tie_word_embeddings=True)
    (folder / "generation_config.json").write_text(json.dumps(GENERATION))
    write_chats(tmp_path / "chats.jsonl", 24)
    write_rows(tmp_path / "validation.jsonl", [{"messages": VALIDATION}])
    return folder


def run_checked(command, *words):
    ended = command(*words)
    assert ended.code == 0, ended.stderr
    return ended.stdout


def train(command, model, *overrides):
    settings = ["run.folder=run", "data.validation_path=validation.jsonl", "precision.compute=fp32"]
    settings += ["eval.answers=0", *overrides]
    options = [word for setting in settings for word in ("--set", setting)]
    return run_checked(command, "train", "finetune", "--model", model, "--data", "chats.jsonl", *options)


def evaluate_run(command, *options):
    return json.loads(run_checked(command, "eval", "run", "--json", *options))


def answer_loss(folder, **options):
    """Compute the loss on the validation answer using only transformers and the exported files."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = tokenizer.apply_chat_template(VALIDATION[:1], add_generation_prompt=True, return_dict=False)
    answer = tokenizer.encode(VALIDATION[1]["content"] + "<|im_end|>", add_special_tokens=False)
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, **options)
    model.train()  # In eval mode, bitsandbytes computes in bf16 on some CPUs. The model has no dropout.
    return model(torch.tensor([prompt + answer]), labels=torch.tensor([[-100] * len(prompt) + answer])).loss.item()


def read_records_with_key(tmp_path, key):
    rows = map(json.loads, (tmp_path / "run/metrics/rank-0.jsonl").read_text().splitlines())
    return [row for row in rows if key in row]


def test_exports_are_complete_and_need_no_data(command, base, tmp_path):
    train(command, base, "run.steps=3", "optimizer.lr=0.01")
    loss = evaluate_run(command)["metrics"]["loss"]
    assert loss < answer_loss(base) - 0.1

    printed = run_checked(command, "export", "run", "rounded", "--merge")
    exact, rounded = map(float, re.search(r"([\d.]+) exact, ([\d.]+) rounded", printed).groups())
    assert (exact, rounded) == pytest.approx((loss, answer_loss("rounded")), abs=1e-4)
    assert {tensor.dtype for tensor in load_file("rounded/model.safetensors").values()} == {torch.bfloat16}
    model = AutoModelForCausalLM.from_pretrained("rounded")
    assert model.dtype == torch.bfloat16 and model.config.use_cache
    assert (model.generation_config.eos_token_id, model.generation_config.temperature) == ([0, 2], 0.6)

    for path in tmp_path.glob("*.jsonl"):
        path.unlink()
    printed = run_checked(command, "export", "run", "unmeasured", "--merge")
    assert "was not measured" in printed and ".jsonl (looked at" in printed
    run_checked(command, "export", "run", "exact", "--merge", "--dtype", "fp32")
    run_checked(command, "export", "run", "adapter")
    for folder in ("exact", "adapter"):
        assert answer_loss(folder) == pytest.approx(loss, abs=1e-5)
        assert AutoTokenizer.from_pretrained(folder).chat_template == CHATML


@pytest.mark.parametrize("rank", [0, 4])
@pytest.mark.long_variants
def test_a_run_with_bf16_weights_evaluates_and_exports(command, base, rank):
    train(command, base, "run.steps=2", f"lora.rank={rank}", "precision.weights=bf16", "precision.compute=bf16")
    run_checked(command, "export", "run", "out", "--merge")
    assert answer_loss("out") == pytest.approx(evaluate_run(command)["metrics"]["loss"], rel=0.02)


@pytest.mark.parametrize("settings", ["lora.rank=4", "lora.rank=0", "model.quantization=fp4 precision.weights=bf16"])
@pytest.mark.long_variants
def test_a_streamed_export_matches_an_in_memory_export(command, base, tmp_path, monkeypatch, request, settings):
    def export(name, *options):
        """Export the run and check the file modes. Return the exported tensors and the printed losses."""
        printed = run_checked(command, "export", "run", name, *options)
        assert {path.stat().st_mode & 0o777 for path in (tmp_path / name).iterdir()} == {0o640}
        files = (tmp_path / name).glob("*.safetensors")
        losses = [float(loss) for loss in re.findall(r"([\d.]+) (?:exact|rounded)", printed)]
        return {key: tensor for path in files for key, tensor in load_file(path).items()}, losses

    tiny_chat_model(base, dtype=torch.bfloat16, tie_word_embeddings=True, **QUANTIZABLE)
    umask = os.umask(0o027)
    request.addfinalizer(lambda: os.umask(umask))
    train(command, base, "run.steps=2", "optimizer.lr=0.01", *settings.split())
    (merged, losses), (plain, _) = export("merged", "--merge"), export("plain")
    monkeypatch.setattr(export_shards, "SHARD_BYTES", 1)
    streamed, streamed_losses = export("streamed", "--merge")
    torch.testing.assert_close((streamed, export("streamed-plain")[0]), (merged, plain), rtol=0, atol=0)
    assert len(losses) == 2 and streamed_losses == pytest.approx(losses, abs=2e-4)
    assert (tmp_path / "streamed/model-00003-of-00003.safetensors").exists()


@pytest.mark.parametrize(
    "layout",
    [
        "workers=1",
        *(pytest.param(f"workers=2 parallel.{axis}=2", marks=pytest.mark.slow) for axis in ("replicate", "pipeline")),
    ],
)
def test_a_4bit_base_matches_transformers_through_resume_and_export(command, base, tmp_path, layout):
    def run_in_subprocess(*words):
        return run_cli([str(word) for word in words], cwd=tmp_path, deadline_s=120)

    def loss_in_4bit(folder):
        config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4")
        return answer_loss(folder, quantization_config=config, device_map="cpu")

    tiny_chat_model(base, dtype=torch.bfloat16, tie_word_embeddings=True, **QUANTIZABLE)
    start = command if layout == "workers=1" else run_in_subprocess
    settings = ["model.quantization=nf4", "run.steps=2", "optimizer.lr=0.01", "eval.first_step=0"]
    printed = train(start, base, *settings, *layout.split())
    assert "Storing 57,344 of" in printed
    printed += run_checked(start, "resume", "run", "--set", "run.steps=3", "--set", "model.attn_implementation=eager")
    first, *_, last = map(float, re.findall(r"validation loss ([\d.]+)", printed))
    assert first == pytest.approx(loss_in_4bit(base), abs=2e-4) and abs(first - answer_loss(base)) > 2e-3
    assert last < first - 0.1
    assert not any("base_layer" in key for path in tmp_path.glob("run/**/*.safetensors") for key in load_file(path))
    run_checked(command, "export", "run", "merged", "--merge", "--dtype", "fp32")
    run_checked(command, "export", "run", "adapter")
    reloaded = [evaluate_run(command)["metrics"]["loss"], answer_loss("merged"), loss_in_4bit("adapter")]
    assert reloaded == pytest.approx([last] * 3, abs=2e-4)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ("model.quantization=nf4 lora.rank=0", "4-bit weights cannot be trained"),
        ("model.quantization=nf4 workers=2 parallel.shard=2", "4-bit weights cannot be sharded"),
        ("model.quantization=nf4 model.from_scratch=true", "requires pretrained weights"),
        ("model.attn_implementation=flash_attention_2 run.device=cpu", "trains only on GPUs"),
    ],
)
def test_unusable_loading_options_are_refused(command, base, settings, message):
    options = [f"--set={setting}" for setting in settings.split()]
    ended = command("train", "finetune", "--model", base, "--data", "chats.jsonl", *options)
    assert ended.code == 2 and message in ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize("axis", ["replicate", "shard", "pipeline"])
def test_lora_on_two_workers_resumes_and_exports(command, base, tmp_path, axis):
    def run_in_subprocess(*words):
        return run_cli([str(word) for word in words], cwd=tmp_path, deadline_s=120)

    train(run_in_subprocess, base, "workers=2", f"parallel.{axis}=2", "run.epochs=0.5", "optimizer.lr=0.01")
    printed = run_checked(run_in_subprocess, "resume", "run", "--set", "run.epochs=1")
    loss = float(re.findall(r"validation loss ([\d.]+)", printed)[-1])
    run_checked(command, "export", "run", "adapter")
    assert answer_loss("adapter") == pytest.approx(loss, abs=1e-4)
    assert loss < answer_loss(base) - 0.1


@pytest.mark.long
def test_resume_and_export_use_the_pinned_hub_commit(command, base, tmp_path, monkeypatch):
    with mock_hub(monkeypatch, tmp_path / "cache") as hub:
        commit = hub.publish(base)
        run_checked(command, "plan", "--model", NAME, "--cluster", "h100:1x2", "--seq", 64, "--global-batch", 4)
        run_checked(command, "memory", "finetune", "--model", NAME, "--data", "chats.jsonl")
        assert not any("safetensors" in request for request in hub.requests)
        train(command, NAME, "run.steps=1")
        saved = tomllib.loads((tmp_path / "run/recipe.toml").read_text())["model"]
        assert (saved["path"], saved["revision"]) == (NAME, commit)

        hub.publish({path.name: path.read_bytes() for path in base.iterdir() if path.suffix != ".safetensors"})
        refused = command("train", "finetune", "--model", NAME, "--data", "chats.jsonl")
        assert refused.code == 2 and "no safetensors weights" in refused.stderr
        shutil.rmtree(tmp_path / "cache")
        run_checked(command, "resume", "run", "--set", "run.steps=2")
        hub.requests.clear()
        run_checked(command, "export", "run", "adapter")
        assert hub.requests == []
    config = json.loads((tmp_path / "adapter/adapter_config.json").read_text())
    assert (config["base_model_name_or_path"], config["revision"]) == (NAME, commit)


@pytest.mark.long
def test_epochs_and_warmup_apply_and_resume_accepts_a_new_learning_rate(command, base, tmp_path):
    train(command, base, "run.epochs=1", "batch.size=6", "schedule.kind=constant", "schedule.warmup_share=0.5")
    run_checked(command, "resume", "run", "--set", "run.epochs=1.5", "--set", "optimizer.lr=1e-5")
    assert [row["lr"] for row in read_records_with_key(tmp_path, "lr")] == pytest.approx(
        [1e-4, 2e-4, 2e-4, 2e-4, 1e-5, 1e-5]
    )


@pytest.mark.long
def test_epochs_count_samples_when_the_batch_size_changes(command, base, tmp_path):
    train(command, base, "run.epochs=0.5", "batch.size=3")
    run_checked(command, "resume", "run", "--set", "run.epochs=1", "--set", "batch.size=12")
    assert len(read_records_with_key(tmp_path, "lr")) == 4 + 1
    run_checked(command, "resume", "run", "--set", "run.epochs=2")
    assert len(read_records_with_key(tmp_path, "lr")) == 4 + 1 + 2


@pytest.mark.long
def test_the_best_snapshot_survives_a_diverging_run(command, base):
    train(command, base, "run.steps=2", "optimizer.lr=0.01", "eval.every=1", "snapshot.every=1", "snapshot.keep=1")
    good = evaluate_run(command)
    run_checked(command, "resume", "run", "--set", "run.steps=5", "--set", "optimizer.lr=50")
    assert evaluate_run(command)["metrics"]["loss"] > good["metrics"]["loss"]
    assert evaluate_run(command, "--best") == good
    run_checked(command, "export", "run", "best", "--best")
    assert answer_loss("best") == pytest.approx(good["metrics"]["loss"], abs=1e-5)
    assert command("export", "run", "--best", "--step", 2).code == 2


@pytest.mark.parametrize(
    ("overrides", "lr"),
    [([], 2e-5), (["lora.rank=4"], 2e-4), (["model.from_scratch=true"], 3e-3), (["optimizer.lr=0.003"], 3e-3)],
)
def test_default_learning_rate_depends_on_the_training_method(base, overrides, lr):
    recipe = load_recipe("default", [*source_overrides("default", model=str(base)), *overrides])
    assert recipe.optimizer_section().lr == pytest.approx(lr)


def test_steps_and_epochs_are_mutually_exclusive():
    run = load_recipe("default", ["run.epochs=2"]).run
    assert (run.steps, run.epochs) == (None, 2)
    with pytest.raises(ConfigError, match="both settings"):
        load_recipe("default", ["run.epochs=2", "run.steps=5"])


def test_a_missing_model_or_dataset_names_the_option(command, base):
    for options, missing in ((["--data", "chats.jsonl"], "model"), (["--model", base], "data")):
        ended = command("train", "finetune", *options)
        assert ended.code == 2 and f"No {missing} was given" in ended.stderr and f"Pass --{missing}" in ended.stderr
