"""`eval.prompt` prints what the trained model writes, and never fails a finished run."""

from __future__ import annotations

import pytest

from support.pretrained import tiny_chat_model, tiny_encoder, write_chats

RECIPE = """
workers = 1
run = { steps = 1, tune = false, threads = 1, folder = "run" }
model = { kind = "llama", layers = 1, hidden = 32, feed_forward = 32, heads = 2, kv_heads = 2 }
data = { kind = "text", path = "text.txt", seq_len = 16 }
optimizer = { lr = 0.02 }
precision = { compute = "fp32" }
eval = { every = 0, samples = 2, prompt = "ab" }
"""


@pytest.fixture
def train(command, tmp_path):
    """Return a function that trains on a repetitive text and returns the command's output."""
    (tmp_path / "text.txt").write_text("abcd\n" * 400)
    (tmp_path / "job.toml").write_text(RECIPE)

    def run(*options):
        end = command("train", "job.toml", *options)
        assert end.code == 0, end.stderr
        assert "Next: " in end.stdout and "Compression saved" not in end.stdout
        return end.stdout

    return run


def test_generated_sample_continues_the_training_text(train, monkeypatch):
    monkeypatch.setattr("trainingkit.trainer.trained.generate.TEMPERATURE", 0.01)
    assert "model:\n  | abcd\n  | abcd\n" in train("--set", "run.steps=50")


def test_control_characters_are_escaped(train):
    shown = train("--set", r'eval.prompt="\u001b[2J"')
    assert r"  | \x1b[2J" in shown and "\x1b[2J" not in shown


def test_a_prompt_that_fills_the_context_is_skipped(train):
    assert "skipped. The prompt fills the context of 16 tokens" in train("--set", f"eval.prompt={'x' * 16}")


def test_a_model_that_does_not_fit_is_skipped(train, monkeypatch):
    monkeypatch.setattr("trainingkit.trainer.trained.generate.available_memory", lambda: 1000)
    assert "of memory, and 1 kB is free" in train()


def test_an_encoder_is_skipped(train, tmp_path):
    assert "skipped. Text generation needs a causal language model" in train("--model", tiny_encoder(tmp_path / "bert"))


@pytest.mark.long_variants
@pytest.mark.parametrize("chat", [True, False])
def test_sample_generation_works_with_a_tokenizer(train, tmp_path, chat):
    chats = ["--set", "data.kind=auto", "--set", f"data.path={write_chats(tmp_path / 'chats.jsonl')}"]
    shown = train("--model", tiny_chat_model(tmp_path / "model"), *(chats if chat else []))
    assert "model:\n  | ab" + ("\n" if chat else "") in shown


@pytest.mark.long
@pytest.mark.parametrize("base", ["precision.weights=bf16", "model.quantization=nf4"])
def test_adapters_on_a_low_precision_base_give_a_sample(train, tmp_path, base):
    model = tiny_chat_model(tmp_path / "model", hidden_size=64, intermediate_size=64)
    assert "model:\n  | ab" in train("--model", model, "--set", "lora.rank=2", "--set", base)
