"""`pretrain` keeps attention within documents in every layout."""

import json
import random
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

from support.documents import loss_of_separate_documents
from trainingkit.config.recipe import load_recipe
from trainingkit.core.records import EvalRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.batch import eval_batches
from trainingkit.trainer.setup.open_data import open_data


@pytest.mark.long
def test_pretraining_separates_documents_in_every_layout(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    pick = random.Random(0).randrange
    rows = (json.dumps({"text": f"Parcel {pick(999)} is on shelf {pick(9)}." * (1 + pick(3))}) for _ in range(600))
    Path("corpus.jsonl").write_text("\n".join(rows))
    config = {"model_type": "llama", "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
    Path("tiny.json").write_text(json.dumps(config | {"num_attention_heads": 4, "initializer_range": 0.2}))
    settings = ["data.path=corpus.jsonl", "model.path=tiny.json", "data.vocab_size=300", "data.seq_len=48"]
    settings += ["run.steps=3", "batch.global=8", "run.tune=false", "optimizer.kind=sgd", "optimizer.lr=0.1"]
    settings += ["precision.compute=fp32", "sync.codec=none", "eval.samples=0"]

    def train(name, workers, *more):
        options = [word for each in (*settings, *more, f"run.folder={name}") for word in ("--set", each)]
        ended = command("train", "pretrain", "--workers", workers, *options)
        assert ended.code == 0, ended.stderr
        records, _ = read_records(RunFolder(tmp_path / name).metrics(0))
        return [record.metrics["loss"] for record in records if isinstance(record, EvalRecord)][-1]

    alone = train("alone", 1)
    assert train("off", 1, "data.document_attention=false") != pytest.approx(alone, rel=1e-4)
    for axis in ("shard", "tensor", "pipeline"):
        assert train(axis, 2, f"parallel.{axis}=2") == pytest.approx(alone, rel=1e-4), axis

    assert command("export", "alone", "model").code == 0
    corpus = open_data(load_recipe("pretrain", settings))
    tokens = next(eval_batches(corpus.validation, len(corpus.validation)))["input_ids"]
    expected = loss_of_separate_documents(
        AutoModelForCausalLM.from_pretrained("model"), tokens, corpus.info.document_end_id
    )
    evaluated = json.loads(command("eval", "alone", "--json").stdout)
    assert evaluated["metrics"]["loss"] == pytest.approx(expected.item(), rel=1e-4)
