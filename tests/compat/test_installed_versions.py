"""The main commands work with whichever supported versions are installed. `make test-oldest` runs this file."""

import contextlib
import json
import random
import shutil
import sys
from importlib.metadata import version
from pathlib import Path

import peft
import pytest
import torch
import transformers
from packaging.version import Version

from ranks.cli import run_cli, start_cli
from support.elastic_runs import DEADLINE_S, Hosts, records_of
from support.mock_hub import NAME, mock_hub
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core import hub
from trainingkit.core.records import StepRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.rundata import read_run
from trainingkit.trainer.memory.measured_block import MeasuredBlock

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).parents[1] / "support/trainer_script.py"
HAS_OLD_TRAINER = Version(version("transformers")) < Version("5.3")
INVITE = ("--invite", "--listen", "127.0.0.1:0")
TOKENS = torch.arange(3, 40)[None]


def run(folder, command, *settings, code=0):
    words = [*command.split(), *(word for each in settings for word in ("--set", each))]
    done = run_cli(words, cwd=folder, deadline_s=DEADLINE_S)
    assert done.code == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def load(folder):
    model, report = transformers.AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values())
    return model


def losses(folder):
    return [each.loss for each in records_of(RunFolder(folder), StepRecord)]


def test_finetune_packs_and_fuses_exactly_and_both_exports_agree(tmp_path):
    base = tiny_chat_model(tmp_path / "base")
    write_chats(tmp_path / "chats.jsonl", 40)
    train = "train finetune --model base --data chats.jsonl"
    settings = ("run.steps=4", "optimizer.lr=1e-2", "precision.compute=fp32", "eval.answers=1")
    run(tmp_path, train, *settings, "run.folder=fast")
    run(tmp_path, train, *settings, "run.folder=plain", "batch.packing=off", "run.fused_kernels=off")
    assert len(losses(tmp_path / "fast")) == 4
    assert losses(tmp_path / "fast") == pytest.approx(losses(tmp_path / "plain"), rel=1e-4)
    uses = read_run(RunFolder(tmp_path / "fast")).uses
    assert all(name in uses["Fused kernels"] for name in ("LoRA", "RMSNorm", "rotary")), uses
    assert "not used" not in uses["Packing"], uses
    run(tmp_path, "export fast adapter")
    run(tmp_path, "export fast merged --merge")
    merged = load(tmp_path / "merged")(TOKENS).logits
    adapted = peft.PeftModel.from_pretrained(load(base), tmp_path / "adapter")(TOKENS).logits
    torch.testing.assert_close(merged, adapted, rtol=1e-3, atol=1e-3)
    assert not torch.allclose(merged, load(base)(TOKENS).logits, atol=0.1)


def test_pretrain_exports_a_model_that_has_learned(tmp_path):
    pick = random.Random(0).randrange
    lines = [f"Parcel {pick(999)} is on shelf {pick(9)}.\n" for _ in range(1500)]
    (tmp_path / "corpus.txt").write_text("".join(lines))
    settings = ("run.folder=run", "run.steps=12", "batch.global=4", "data.seq_len=32")
    run(tmp_path, "train pretrain --data corpus.txt --size 1M --workers 1 --no-tune", *settings)
    run(tmp_path, "export run model")
    tokens = transformers.AutoTokenizer.from_pretrained(tmp_path / "model")(lines[0], return_tensors="pt").input_ids
    assert load(tmp_path / "model")(tokens, labels=tokens).loss < 0.8 * losses(tmp_path / "run")[0]


def test_the_files_of_a_hub_model_are_listed_and_read_in_parts(tmp_path, monkeypatch):
    weights = bytes(range(200))
    with mock_hub(monkeypatch, tmp_path) as server:
        server.publish({"config.json": b"{}", "model.safetensors": weights})
        folder = hub.resolve(NAME, field="model.path").path
        assert hub.HubFile(NAME, folder, "model.safetensors", len(weights)).read(8, 4) == weights[8:12]
        assert hub.missing_weight_bytes(NAME, folder) == len(weights)


def test_two_hosts_train_a_dpo_script_with_train_or_with_the_command_that_it_names(tmp_path):
    settings = {"max_steps": 30, "save_strategy": "no", "eval_strategy": "no", "report_to": []}
    settings |= {"gradient_checkpointing": False}
    arguments = ("dpo", json.dumps(settings))
    first, second = folders = [tmp_path / "h0", tmp_path / "h1"]
    for folder in folders:
        folder.mkdir()
    shutil.copy(SCRIPT, first)
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        if HAS_OLD_TRAINER:
            assert "`trainingkit launch`" in run(first, f"train {SCRIPT.name} -- dpo", code=2)
            hosts.start(0, "launch", "--hosts", "2", *INVITE, SCRIPT.name, *arguments)
        else:
            (first / "hold").touch()
            (first / "pace").write_text("0.03")
            hosts.start(0, "train", SCRIPT.name, *INVITE, "--set", "sync.codec=none", "--", *arguments)
        invitation = hosts.expect(0, r"trainingkit join (\S+)\s")[1]
        hosts.start(1, "join", invitation, "--allow-code", env={"CONTROL": str(second)})
        if not HAS_OLD_TRAINER:
            hosts.expect(1, "The script is ready")
            (first / "hold").unlink()
        hosts.finish(0, 0, 1)
    result, other = (torch.load(folder / "result.pt") for folder in folders)
    torch.testing.assert_close(result["weights"], other["weights"], rtol=0, atol=0)
    assert list(second.glob("rows-*")) and result["log"][-2]["loss"] < 0.9 * result["log"][0]["loss"]
    if not HAS_OLD_TRAINER:
        assert start_cli(arguments, cwd=tmp_path, command=(sys.executable, str(SCRIPT))).wait(DEADLINE_S).code == 0
        plain = torch.load(tmp_path / "result.pt")
        torch.testing.assert_close(result["weights"], plain["weights"], rtol=1e-3, atol=1e-4)
        for key in ("loss", "rewards/margins"):
            assert result["log"][-2][key] == pytest.approx(plain["log"][-2][key], rel=1e-3)


def test_measuring_a_block_adds_no_router_logits():
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2, "num_key_value_heads": 2}
    config = transformers.MixtralConfig(vocab_size=16, num_hidden_layers=1, use_cache=False, **sizes)
    model = transformers.MixtralForCausalLM(config)
    tokens = torch.arange(8)[None]
    expected = model(tokens, output_router_logits=True).router_logits

    measured = MeasuredBlock(model.model.layers[0])
    torch.testing.assert_close(model(tokens, output_router_logits=True).router_logits, expected)
    assert measured.bytes > 0
