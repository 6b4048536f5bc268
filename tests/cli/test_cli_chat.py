"""`trainingkit chat` gives the answers that transformers generates from the same model."""

import io
import shutil
import sys

import pytest
import torch
import transformers

from support.exports import finetune
from support.pretrained import tiny_chat_model, tiny_encoder, tiny_tokenizer
from trainingkit.cli.chat import _escape_text
from trainingkit.cli.export import export
from trainingkit.core.outcome import Outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.report.next_step import command_after_training, warn_if_unfinished
from trainingkit.trainer.trained.generate import TextModel, _Stream

GREEDY = ("--temperature", 0, "--max-new-tokens", 6)
QUESTIONS = ["Where is parcel 3?", "Is it late?"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Return a folder with a base model, a LoRA run, and the run's merged and adapter exports."""
    folder = tmp_path_factory.mktemp("chat")
    run = finetune(tiny_chat_model(folder / "base"), folder)
    export(run, folder / "merged", merge=True)
    export(run, folder / "adapter")
    return folder


def expected_answers(folder, questions, system=None):
    """Generate a conversation's answers greedily with transformers, formatted as `chat` prints them."""
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    messages, answers = [{"role": "system", "content": system}] if system else [], []
    for question in questions:
        messages.append({"role": "user", "content": question})
        inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_tensors="pt")
        ids = model.generate(**inputs, do_sample=False, max_new_tokens=6)[0, inputs["input_ids"].shape[1] :]
        messages.append({"role": "assistant", "content": tokenizer.decode(ids).removesuffix(tokenizer.eos_token)})
        answers.append(_escape_text(messages[-1]["content"]) + "\n")
    return answers


def pipe_to_stdin(monkeypatch, text, encoding="utf-8"):
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BufferedReader(io.BytesIO(text.encode(encoding)))))


@pytest.mark.parametrize("name", ["run", "merged", "adapter"])
def test_conversation_is_compared_with_the_base_model(command, folder, monkeypatch, name):
    pipe_to_stdin(monkeypatch, "\n".join(QUESTIONS))
    base = ["--base", folder / "base"] if name == "merged" else ["--compare"]
    ended = command("chat", folder / name, *base, "--system", "Be brief.", *GREEDY)
    tuned, untuned = (expected_answers(folder / each, QUESTIONS, "Be brief.") for each in ("merged", "base"))
    assert tuned != untuned
    assert ended.stdout == "".join(f"[tuned]\n{a}[base]\n{b}" for a, b in zip(tuned, untuned, strict=True)), (
        ended.stderr
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_chat_handles_clear_exit_and_windows_input_files(command, folder, monkeypatch, encoding):
    pipe_to_stdin(monkeypatch, "\r\n".join([QUESTIONS[0], "", "/clear", QUESTIONS[1], "/exit", "More"]), encoding)
    expected = [expected_answers(folder / "merged", [question])[0] for question in QUESTIONS]
    assert command("chat", folder / "merged", *GREEDY).stdout == "".join(expected)


def test_single_prompt_works_and_sampling_is_reproducible(command, folder):
    def sample_answer(seed):
        return command(
            "chat", folder / "merged", "Hi", "--temperature", 2, "--max-new-tokens", 8, "--seed", seed
        ).stdout

    assert command("chat", folder / "run", "Hi", *GREEDY).stdout == expected_answers(folder / "merged", ["Hi"])[0]
    assert sample_answer(1) == sample_answer(1) != sample_answer(2)


def test_chat_drops_the_oldest_turns_when_the_context_is_full(command, folder, monkeypatch):
    pipe_to_stdin(monkeypatch, "a" * 150 + "\n" + "b" * 150 + "\n" + "c" * 300)
    ended = command("chat", folder / "merged", *GREEDY)
    assert ended.stdout == "".join(expected_answers(folder / "merged", [letter * 150])[0] for letter in "ab")
    assert ended.code == 2 and "start is forgotten" in ended.stderr and "fills the context of 256" in ended.stderr


def test_the_stream_shows_whole_characters_and_no_stop_token():
    tokenizer, pieces, text = tiny_tokenizer([]), [], "né 鋸🪚 is late"
    stream = _Stream(tokenizer, [], tokenizer.encode("!"), pieces.append)
    for token in tokenizer.encode(f"?{text}!"):
        stream.put(torch.tensor([token]))
    assert pieces == ["n", "é", " ", "鋸", "🪚", " is", " late"]


def test_terminal_controls_are_shown_as_text():
    assert _escape_text("\x1b[2J\r\x9b\u202e[bold]\tمی\u200cشود\n") == "\\x1b[2J\\r\\x9b\\u202e[bold]\tمی\u200cشود\n"


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["missing"], "does not exist"),
        (["merged", "--best"], "only to runs"),
        (["merged", "--compare"], "--base FOLDER"),
        (["merged", "--temperature", "nan"], "0 or more"),
        (["encoder"], "causal language model"),
    ],
)
def test_bad_input_is_refused(command, folder, words, message):
    if words == ["encoder"]:
        tiny_encoder(folder / "encoder")
    ended = command("chat", folder / words[0], "Hi", *words[1:])
    assert ended.code == 2 and message in ended.stderr


@pytest.mark.parametrize("words", [("chat", "Hi", *GREEDY), ("export", "out"), ("eval", "--samples", 1)])
def test_chat_warns_on_a_host_that_left_and_shows_loading_progress(command, folder, tmp_path, monkeypatch, words):
    run = RunFolder(shutil.copytree(folder / "run", tmp_path / "run"))
    HostRecord(hosts=2, invited=True).write(run)
    Outcome(0, "preempted", 75, 1).write(run)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    ended = command(words[0], run.root, *words[1:])
    warning, loading = ended.stderr.splitlines()[:2]
    assert ended.code == 0 and "has not finished on this machine" in warning
    assert loading == "Loading PyTorch and the model."


def test_chat_does_not_warn_on_a_host_that_finished(tmp_path, capsys):
    run = RunFolder(tmp_path)
    run.create()
    HostRecord(hosts=2, invited=True).write(run)
    Outcome(0, "done", 0, 9).write(run)
    Outcome(1, "preempted", 75, 4).write(run)
    warn_if_unfinished(run)
    assert capsys.readouterr().err == ""


def test_chat_distinguishes_a_waiting_run_from_a_wrong_folder(command, tmp_path):
    run = RunFolder(tmp_path / "run")
    run.create()
    HostRecord(launch_id="first").write(run)
    with run.locked(shared=True):
        assert "waiting for its hosts" in command("chat", run.root).stderr
    assert "not a run folder" in command("chat", run.root).stderr


def test_hint_after_training_suggests_the_chat_command(folder):
    assert "\nTry it: trainingkit chat " in command_after_training(RunFolder(folder / "run"))


@pytest.mark.parametrize("top_k", [0, 5])
def test_sampling_matches_transformers_with_and_without_top_k(folder, top_k):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder / "base")
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder / "base")
    ids, settings = tokenizer.encode("Hi"), {"do_sample": True, "top_k": top_k, "eos_token_id": None}
    torch.manual_seed(0)
    expected = model.generate(torch.tensor([ids]), max_new_tokens=12, **settings)[0, len(ids) :]
    ours = TextModel(model, tokenizer, is_chat=True, settings=settings | {"eos_token_id": []}, context=None)
    torch.manual_seed(0)
    assert ours.generate(ids, max_new_tokens=12)[0] == tokenizer.decode(expected)
