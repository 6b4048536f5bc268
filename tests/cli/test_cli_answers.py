"""The report of a fine-tune shows what transformers generates from the base model and from the export."""

from __future__ import annotations

import pytest
import torch
from markupsafe import escape
from transformers import AutoModelForCausalLM, AutoTokenizer

from support.pretrained import chat, tiny_chat_model, write_chats, write_rows
from trainingkit.core.answers import Answers

TOKENS = 6
QUICK = ("run.folder=run", "run.steps=2", "run.threads=1", "run.device=cpu", "precision.compute=fp32", "batch.global=2")
CHATS = ("data.path=chats.jsonl", "data.validation_path=validation.jsonl")


@pytest.fixture
def train(command, tmp_path, monkeypatch):
    """Return a function that fine-tunes a tiny model, and returns the output and the saved sample answers."""
    monkeypatch.setattr("trainingkit.trainer.trained.answers.MAX_NEW_TOKENS", TOKENS)
    monkeypatch.setattr("trainingkit.trainer.trained.answers.MIN_SECONDS", 30.0)
    tiny_chat_model(tmp_path / "base", hidden_size=64, intermediate_size=64)
    write_chats(tmp_path / "chats.jsonl", 8)
    write_rows(tmp_path / "validation.jsonl", [{"messages": chat(number)} for number in (100, 100, 101, 102)])

    def run(*settings):
        options = (f"--set={each}" for each in (*QUICK, "optimizer.lr=0.05", *settings))
        end = command("train", "finetune", "--model", "base", *options)
        assert end.code == 0, end.stderr
        return end.stdout, Answers.read(tmp_path / "run/answers.json")

    return run


def greedy_answer(folder, question):
    tokenizer, model = AutoTokenizer.from_pretrained(folder), AutoModelForCausalLM.from_pretrained(folder)
    messages = [{"role": "user", "content": question}]
    ids = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
    output = model.generate(torch.tensor([ids]), max_new_tokens=TOKENS, do_sample=False)
    return tokenizer.decode(output[0, len(ids) :]).removesuffix(tokenizer.eos_token).strip()


@pytest.mark.parametrize("rank", [4, pytest.param(0, marks=pytest.mark.long)], ids=["lora", "full"])
def test_sample_answers_match_greedy_decoding_of_the_base_and_exported_models(train, command, tmp_path, rank):
    output, answers = train(*CHATS, f"lora.rank={rank}", "eval.prompt=<b>Why?")
    assert "Generating answers" in output
    assert command("export", "run", "tuned", *["--merge"] * bool(rank)).code == 0
    assert [row.prompt for row in answers.rows] == ["<b>Why?", chat(100)[0]["content"], chat(101)[0]["content"]]
    assert chat(100)[1]["content"].startswith(answers.rows[1].reference.removesuffix(" …")) and answers.step == 2
    assert answers.rows[1].reference and any(row.before != row.after for row in answers.rows)
    page = (tmp_path / "run/report.html").read_text(encoding="utf-8")
    for row in answers.rows:
        for shown, folder in ((row.before, "base"), (row.after, "tuned")):
            assert shown.removesuffix("…").strip() == greedy_answer(tmp_path / folder, row.prompt)
            assert f'"auto">{escape(shown)}</p>' in page


@pytest.mark.gpu(1)
def test_sample_answers_are_generated_on_the_gpu(train, tmp_path, monkeypatch):
    monkeypatch.setattr("trainingkit.trainer.trained.generate.available_memory", lambda: 0)  # rules out the CPU
    shown, answers = train(*CHATS, "run.device=cuda", "eval.answers=1")
    assert len(answers.rows) == 1, shown
    (row,) = answers.rows
    assert row.before.removesuffix("…").strip() == greedy_answer(tmp_path / "base", row.prompt)


@pytest.mark.long
def test_answer_generation_stops_at_the_time_limit(train, monkeypatch):
    monkeypatch.setattr("trainingkit.trainer.trained.answers.MAX_SECONDS", 0.0)
    _, answers = train(*CHATS, "model.quantization=nf4")
    assert len(answers.rows) == 1 and answers.note == "The time limit allowed 1 of 3 prompts."


@pytest.mark.long
def test_plain_text_prompts_are_continued(train, tmp_path):
    text = "".join(f"It is parcel {number}.\n" for number in range(300))
    (tmp_path / "book.txt").write_text(text)
    _, answers = train("data.path=book.txt", "data.seq_len=16", "eval.answers=1")
    (row,) = answers.rows
    assert row.prompt and row.prompt in text and row.reference.removesuffix(" …") in text and row.after


@pytest.mark.long
def test_answer_generation_failure_is_shown_on_screen_and_in_the_report(train, tmp_path, monkeypatch):
    monkeypatch.setattr("trainingkit.trainer.trained.generate.available_memory", lambda: 1000)
    shown, answers = train(*CHATS)
    assert "eval.answers was skipped. Generating text needs" in shown and not answers.rows
    assert "Generating answers" not in shown
    assert "and 1 kB is free" in (tmp_path / "run/report.html").read_text(encoding="utf-8")
