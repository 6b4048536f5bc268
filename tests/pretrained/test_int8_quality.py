"""The automatic uses of int8 keep 99% of the exact run's improvement, as judged by plain transformers.

Each takes up to ten minutes, and runs only if `INT8_CHATS` names a JSONL file of at least 300 `messages` rows:
`INT8_CHATS=chats.jsonl make test-pretrained ARGS="-k int8 -rP"`. `-k stage_codec` selects that between pipeline stages.
"""

import json
import os
from pathlib import Path

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from support.lora_runs import export
from support.pretrained import write_rows
from support.slow_link import pretend_stage_link
from trainingkit.trainer.trainer import Trainer

CHATS, HELD_OUT = os.environ.get("INT8_CHATS", ""), 32
SETTINGS = ("run.steps=100", "batch.global=1", "eval.samples=1", "run.device=cpu", "run.threads=1")
pytestmark = [pytest.mark.slow, pytest.mark.hub, pytest.mark.timeout(3600)]


@torch.no_grad()
def answer_loss(path, tokenizer, chats):
    """Compute the mean loss per token of each chat's last answer, in fp32 with transformers."""
    model, total, count = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32), 0.0, 0
    for chat in chats:
        if tokenizer.chat_template:
            prompt = tokenizer.apply_chat_template(chat[:-1], add_generation_prompt=True, tokenize=False)
        else:
            prompt = as_completion(chat)["prompt"]
        start, answer = tokenizer([prompt, chat[-1]["content"] + tokenizer.eos_token]).input_ids
        logits = model(torch.tensor([start + answer[:-1]])).logits[0, -len(answer) :]
        total += float(torch.nn.functional.cross_entropy(logits, torch.tensor(answer), reduction="sum"))
        count += len(answer)
    return total / count


def as_completion(chat):
    return {"prompt": "".join(f"{each['content']}\n" for each in chat[:-1]), "completion": chat[-1]["content"]}


@pytest.mark.skipif(not CHATS, reason="INT8_CHATS is not set")
@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "distilbert/distilgpt2"])
def test_auto_int8_keeps_99_percent_of_the_loss_improvement(name, tmp_path):
    chats = [json.loads(line)["messages"] for line in Path(CHATS).read_text().splitlines()]
    tokenizer, held_out = AutoTokenizer.from_pretrained(name), chats[-HELD_OUT:]
    rows = ({"messages": chat} if tokenizer.chat_template else as_completion(chat) for chat in chats[:-HELD_OUT])
    data, losses = write_rows(tmp_path / "rows.jsonl", rows), {}
    for frozen in ("auto", "exact"):
        settings = (*SETTINGS, f"model.path={name}", f"data.path={data}", f"precision.frozen={frozen}")
        run = Trainer("finetune", settings, run=tmp_path / frozen / "run").fit().run
        if frozen == "auto" and '"int8"' not in run.decisions.read_text():
            pytest.skip("int8 is not faster on this CPU")
        losses[frozen] = answer_loss(export(tmp_path / frozen, merge=True), tokenizer, held_out)
    before = answer_loss(name, tokenizer, held_out)
    kept = (before - losses["auto"]) / (before - losses["exact"])
    print(f"{name}: {before:.4f} before, {losses['exact']:.4f} exact, {losses['auto']:.4f} int8, {kept:.2%} kept")
    assert losses["exact"] < before and kept >= 0.99


def train_stages(context, settings):
    """Fine-tune as if the link between the pipeline stages were slow."""
    with pretend_stage_link(context, is_slow=True):
        Trainer("finetune", settings).fit()


@pytest.mark.skipif(not CHATS, reason="INT8_CHATS is not set")
def test_default_stage_codec_keeps_99_percent_of_the_loss_improvement(pool, tmp_path):
    """Two stages train on two chats per step. The shortest chats are used, to save time."""
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    chats = [json.loads(line)["messages"] for line in Path(CHATS).read_text().splitlines()]
    chats = sorted(chats, key=lambda chat: sum(len(each["content"]) for each in chat))[:240]
    tokenizer, held_out, losses = AutoTokenizer.from_pretrained(name), chats[::6], {}
    data = write_rows(tmp_path / "rows.jsonl", ({"messages": chat} for chat in chats if chat not in held_out))
    common = [*SETTINGS, f"model.path={name}", f"data.path={data}", "batch.global=2", "eval.answers=0", "balance=off"]
    common += ["workers=2", "parallel.pipeline=2", "parallel.micro_batches=2", "precision.compute=fp32"]
    for kind, chosen in (("default", []), ("none", ["parallel.boundary=none"])):
        pool.run(train_stages, 2, [*common, *chosen, f"run.folder={tmp_path / kind / 'run'}"], deadline_s=1500)
        losses[kind] = answer_loss(export(tmp_path / kind, merge=True), tokenizer, held_out)
    assert '"parallel.boundary", "value": "int8"' in (tmp_path / "default/run/decisions.jsonl").read_text()
    before = answer_loss(name, tokenizer, held_out)
    kept = (before - losses["default"]) / (before - losses["none"])
    print(f"{name}: {before:.4f} before, {losses['none']:.4f} exact, {losses['default']:.4f} int8, {kept:.2%} kept")
    assert losses["none"] < before and kept >= 0.99
