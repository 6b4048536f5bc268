"""`pretrain` on weighted sources of different kinds: each one's loss and epochs, and encoders on a stream."""

import json
import math
from pathlib import Path

import numpy as np
import pytest
from transformers import AutoModelForCausalLM

from support.documents import loss_of_separate_documents
from support.pretrained import tiny_chat_model
from support.promises import saved_step
from support.streamed_corpora import SHARD_BYTES, as_jsonl, documents, use_small_shards
from trainingkit.config.recipe import load_run_recipe
from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.data.text.tokenizer import load_tokenizer
from trainingkit.report.status import read_status

SETTINGS = ("run.folder=run", "run.steps=5", "batch.global=8", "data.seq_len=32", "run.tune=false", "eval.samples=0")
OPTIONS = [word for each in (*SETTINGS, "precision.compute=fp32") for word in ("--set", each)]


@pytest.fixture(autouse=True)
def small_shards(tmp_path, monkeypatch):
    use_small_shards(monkeypatch, tmp_path / "cache")


@pytest.mark.long
def test_a_run_and_eval_report_each_source(command, bucket):
    Path("books.jsonl").write_bytes(as_jsonl(documents("book", 300)))
    assert command("data", "build", "books.jsonl", "books", "--train-bpe", 300).code == 0
    tokenizer = load_tokenizer(Path("books/tokenizer"))
    ids = [token for text in documents("code", 200, ["if", "x1", "="]) for token in (*tokenizer.encode(text).ids, 0)]
    np.array(ids, "<u2").tofile("code.bin")
    web = bucket.put("web.jsonl", as_jsonl(documents("web", 400)))
    data = ("--data", f"5:{web}", "--data", "3:code.bin", "--data", "2:books", "--tokenizer", "books/tokenizer")
    ended = command("train", "pretrain", *data, "--size", "100K", *OPTIONS)
    assert ended.code == 0, ended.stderr
    run = RunFolder(Path("run"))
    logged = [record for record in read_records(run.metrics(0))[0] if isinstance(record, EvalRecord)][-1].metrics
    assert json.loads(command("eval", "run", "--json").stdout)["metrics"] == pytest.approx(logged, rel=1e-4)
    assert "loss/code" in ended.stdout and "epochs/books" in (run.root / "report.html").read_text()

    assert command("export", "run", "model").code == 0
    model, section = AutoModelForCausalLM.from_pretrained("model"), load_run_recipe(run).data_section()
    assert section.sources[0].path == web
    corpus, mean = section.open(), 0.0
    shares = {"web": 0.5, "code": 0.3, "books": 0.2}
    for (name, share), train, held_out in zip(
        shares.items(), corpus.train.sources, corpus.validation.sources, strict=True
    ):
        loss = loss_of_separate_documents(model, next(eval_batches(held_out, len(held_out)))["input_ids"], 0).item()
        assert logged[f"loss/{name}"] == pytest.approx(loss, rel=1e-4)
        assert logged[f"epochs/{name}"] == pytest.approx(5 * 8 * share / len(train))
        mean += share * loss
    assert logged["loss"] == pytest.approx(mean, rel=1e-4)


@pytest.mark.long
def test_one_epoch_of_a_stream_trains_on_all_its_text_also_across_a_resume(command):
    Path("web").mkdir()
    for number in range(16):  # The sampled shards are the short ones.
        texts = documents(f"s{number}x", 15 if number % 4 == 2 else 30)
        Path(f"web/{number:02}.jsonl").write_bytes(as_jsonl(texts).ljust(SHARD_BYTES))
    settings = ("run.folder=run", "run.epochs=1", "batch.global=16", "data.seq_len=128", "data.stream=on")
    settings += ("run.tune=false", "precision.compute=fp32", "snapshot.every=2", "snapshot.keep=99", "workers=1")
    options = [word for each in settings for word in ("--set", each)]
    ended = command("train", "pretrain", "--data", "web", "--size", "100K", *options)
    assert ended.code == 0, ended.stderr
    run = RunFolder(Path("run"))

    def read_steps():
        records = read_records(run.metrics(0))[0]
        return {each.step: (each.loss, each.lr) for each in records if isinstance(each, StepRecord)}

    source = load_run_recipe(run).data_section().open().train
    (stream,) = source.sources
    windows = sum(map(stream.count_windows, range(16)))
    steps = read_steps()
    assert windows > 1.5 * len(source) and max(steps) == math.ceil(windows / 16)
    assert steps[max(steps) - 1][1] > steps[max(steps)][1] > 0
    assert read_status(run).total_steps == max(steps)

    resumed_step = 2 * math.ceil(len(source) / 32)  # The estimated epoch ends before it.
    assert command("recover", "run", "--to-step", resumed_step).code == 0 and saved_step(run) == resumed_step
    ended = command("resume", "run")
    assert ended.code == 0 and saved_step(run) == max(steps), ended.stderr
    assert read_steps() == steps


@pytest.mark.long
def test_an_encoder_trains_on_a_stream_with_short_shards(command):
    Path("web").mkdir()
    for number in range(6):
        Path(f"web/{number}.jsonl").write_bytes(as_jsonl(documents("web", 40 - 7 * number)).ljust(SHARD_BYTES))
    shape = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    Path("bert.json").write_text(json.dumps({"model_type": "bert", "vocab_size": 300, **shape}))
    ended = command("train", "pretrain", "--data", "web", "--model", "bert.json", "--set", "data.stream=on", *OPTIONS)
    assert ended.code == 0 and "streamed" in ended.stdout, ended.stderr


@pytest.mark.long
def test_a_published_model_continues_from_its_weights_on_a_streamed_mix(command):
    base = tiny_chat_model(Path("base"))
    for name in ("web", "code"):
        Path(f"{name}.jsonl").write_bytes(as_jsonl(documents(name, 400)))
    data = ("--data", "7:web.jsonl", "--data", "3:code.jsonl", "--set", "data.kind=corpus", "--set", "data.stream=on")
    words = ("train", "finetune", "--model", base, "--lora_r", 0, *data, *OPTIONS)
    refused = command(*words)
    assert refused.code == 2 and "Add --tokenizer" in refused.stderr
    ended = command(*words, "--tokenizer", base)
    assert ended.code == 0 and "streamed" in ended.stdout, ended.stderr
    assert command("export", "run", "model", "--dtype", "fp32").code == 0
    before = AutoModelForCausalLM.from_pretrained(base).state_dict()
    after = AutoModelForCausalLM.from_pretrained("model").state_dict()
    # Five steps at the default rate of 2e-5 move each weight by far less than a new initialization would.
    for name, weight in before.items():
        assert 0 < (after[name] - weight).abs().max() < 1e-3, name


@pytest.mark.long
def test_other_recipes_read_urls_and_keep_them(command, bucket):
    url = bucket.put("text.txt", "\n".join(documents("web", 400)))
    ended = command(
        "train", "default", "--data", url, "--workers", 1, "--set", "run.folder=run", "--set", "run.steps=1"
    )
    assert ended.code == 0, ended.stderr
    assert load_run_recipe(RunFolder(Path("run"))).data["path"] == url
