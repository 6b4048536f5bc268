"""A model that has memorized its chats repeats them through `chat`, the report and its exports."""

import io
import json
import sys
from types import SimpleNamespace

import pytest
import torch
import transformers

from support.exports import finetune, read_json
from support.lora_runs import logits
from support.pretrained import reserved_token_model, tiny_chat_model, write_rows
from trainingkit.core.runfolder import RunFolder
from trainingkit.models import export_shards
from trainingkit.trainer.trained.answers import generate_answers
from trainingkit.trainer.trained.chat import Chat, load_models

CHANNELS = (
    "{{ tools[0].function.name if tools }}{% for m in messages %}<|im_start|>{{ m.role }}"
    "{% if m.thinking and loop.last %}<spare0>r<spare1>{{ m.thinking }}<spare2><|im_start|>assistant{% endif %}"
    "{% if m.tool_calls %}{% set f = m.tool_calls[0].function %}<call>{{ f.name }}{{ f.arguments | tojson }}</call>"
    "{% else %}<spare0>a<spare1>{{ m.content }}<|im_end|>{% endif %}{% endfor %}"
    "{{ '<|im_start|>assistant' if add_generation_prompt }}"
)
FIND = {"name": "f", "arguments": {"n": 7}}
TURNS = [
    {"role": "user", "content": "Where"},
    {
        "role": "assistant",
        "content": "",
        "reasoning_content": "Odd",
        "tool_calls": [{"type": "function", "function": FIND}],
    },
    {"role": "tool", "content": "2"},
    {"role": "assistant", "content": "It is on shelf", "reasoning_content": "Yes"},
]
MEMORIZE = ("run.steps=60", "batch.global=2", "eval.answers=1")


def report_row(run):
    """Generate the report's sample answers for a run, and return the first row."""
    return generate_answers(RunFolder(run), parameters=1, training_s=3600).rows[0]


def test_chat_prints_reasoning_tool_calls_and_answers_separately(command, tmp_path, monkeypatch):
    base = reserved_token_model(tmp_path / "base", chat_template=CHANNELS)
    data = write_rows(tmp_path / "rows.jsonl", [{"messages": TURNS, "system": "Hi", "tools": [{"name": "f"}]}])
    run = finetune(base, tmp_path, *MEMORIZE, "lora.rank=0", f"data.validation_path={data}", data=data)
    first = f"[reasoning]\nOdd\n[tool call]\n{json.dumps(FIND)}"
    row = report_row(run)
    assert row.after == row.reference == first and row.prompt == "Where"

    chat = Chat(load_models(run, device="cpu")[0])
    chat.send("Where", max_new_tokens=30)
    chat.send("2", role="tool", max_new_tokens=30)
    assert chat.messages == TURNS

    assert "the same system prompt and tools" in command("export", run, "out").stdout
    monkeypatch.setattr(sys, "stdin", io.StringIO("/tool early\nWhere\n/tool 2\n"))
    ended = command("chat", "out", "--max-new-tokens", 30)
    assert ended.stdout == f"{first}\n[reasoning]\nYes\n[answer]\nIt is on shelf\n"
    assert "/tool is ignored" in ended.stderr and "system prompt of the training data" in ended.stderr


@pytest.mark.long
def test_lora_learns_reserved_tokens_and_keeps_the_token_list_on_resume_with_new_data(command, tmp_path):
    base, answer = reserved_token_model(tmp_path / "base"), "<call>It</call>"
    text = f"<|im_start|>user\nWhere<|im_end|>\n<|im_start|>assistant\n{answer}<|im_end|>\n"
    data = write_rows(tmp_path / "rows.jsonl", [{"text": text}] * 4)
    run = finetune(base, tmp_path, *MEMORIZE, data=data)
    row = report_row(run)
    assert (row.prompt, row.after, row.reference) == ("Where", answer, answer)
    printed = command("export", run, "adapter").stdout
    assert "vLLM cannot load an adapter with trained token rows" in printed and "changed the stop tokens" in printed
    assert "vLLM" not in command("export", run, "merged", "--merge").stdout
    tokenizer = transformers.AutoTokenizer.from_pretrained("merged")
    inputs = tokenizer.apply_chat_template(TURNS[:1], add_generation_prompt=True, return_tensors="pt")
    output = transformers.AutoModelForCausalLM.from_pretrained("merged").generate(**inputs, max_new_tokens=9)
    assert tokenizer.decode(output[0]) == text.rstrip()
    for folder in (run, "adapter"):
        assert command("chat", folder, "Where", "--max-new-tokens", 9).stdout == f"{answer}\n"

    write_rows(data, [{"text": text.replace("It", "<spare0>")}] * 4)
    finetune(base, tmp_path, *MEMORIZE, "run.steps=61", data=data)
    assert "step 61" in command("export", run, "later").stdout
    before, after = (read_json(tmp_path / name / "adapter_config.json") for name in ("adapter", "later"))
    assert before["trainable_token_indices"] == after["trainable_token_indices"]


@pytest.mark.long
def test_plain_text_adapter_export_includes_added_token_embeddings(command, tmp_path):
    data = write_rows(tmp_path / "rows.jsonl", [{"text": "It is a parcel."}] * 8)
    settings = ("data.added_tokens=parcel", "lora.train_tokens=false")
    run = finetune(tiny_chat_model(tmp_path / "base"), tmp_path, *settings, data=data)
    assert "trained on plain text" in command("export", run, "adapter").stdout
    (trained,), (loaded,) = (
        load_models(path, is_run=path == run, device="cpu") for path in (run, tmp_path / "adapter")
    )
    ids = torch.tensor([trained.tokenizer.encode("a parcel")])
    torch.testing.assert_close(logits(loaded.model, ids), logits(trained.model, ids), atol=1e-4, rtol=1e-4)


@pytest.mark.long
def test_export_keeps_updates_that_bf16_would_erase_without_needing_the_dataset(command, tmp_path, monkeypatch):
    def export(name, *options):
        """Export the merged model, and return the command's output and the reloaded model."""
        printed = command("export", run, name, "--merge", *options).stdout
        return printed, transformers.AutoModelForCausalLM.from_pretrained(tmp_path / name)

    run = finetune(tiny_chat_model(tmp_path / "base", dtype=torch.bfloat16), tmp_path, "optimizer.lr=1e-5")
    (tmp_path / "chats.jsonl").unlink()
    printed, exact = export("exact", "--dtype", "fp32")
    assert "rounding" not in printed.lower()
    for name, shard_bytes in (("whole", export_shards.SHARD_BYTES), ("streamed", 1)):
        monkeypatch.setattr(export_shards, "SHARD_BYTES", shard_bytes)
        printed, model = export(name)
        assert "Writing fp32" in printed and "Warning" not in printed and model.dtype == torch.float32
        torch.testing.assert_close(model.state_dict(), exact.state_dict(), rtol=0, atol=0)

    printed, model = export("rounded", "--dtype", "bf16")
    assert "Rounding erases" in printed and "Warning: Rounding" in printed and model.dtype == torch.bfloat16
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=1000))
    refused = command("export", run, "small", "--merge")
    assert refused.code == 2 and "too little space" in refused.stderr and not (tmp_path / "small").exists()
