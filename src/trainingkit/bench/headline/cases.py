"""The three workloads. All train on the source of Python's standard library, in windows of 64 tokens."""

from __future__ import annotations

from trainingkit.bench.headline.spec import Case

DATA = {"kind": "stdlib", "seq_len": 64}
DECODER = {
    "kind": "llama",
    "layers": 4,
    "hidden": 128,
    "feed_forward": 352,
    "heads": 4,
    "kv_heads": 4,
    "tie_embeddings": True,
}
DISTILGPT2 = {"kind": "hf", "path": "distilbert/distilgpt2"}
FINETUNING_TARGET = 2.35
"""About 95% of the best improvement that one host reaches in 12,288 tokens: from 3.00 to 2.32 in both cases."""

SCRATCH = Case(
    name="scratch",
    title="0.84M byte decoder from scratch, 4 hosts",
    hosts=4,
    recipe="default",
    workload={"model": DECODER, "data": DATA},
    target=1.55,
    eval_samples=256,
    evaluations=8,
    ngram_samples=6144,
)
FULL = Case(
    name="full",
    title="distilgpt2, all weights, 2 hosts",
    hosts=2,
    recipe="finetune",
    workload={"model": DISTILGPT2, "data": DATA, "lora": {"rank": 0}},
    target=FINETUNING_TARGET,
    eval_samples=32,
    evaluations=4,
)
LORA = Case(
    name="lora",
    title="distilgpt2 with LoRA, 2 hosts",
    hosts=2,
    recipe="finetune",
    workload={"model": DISTILGPT2, "data": DATA, "lora": {"rank": 8}},
    target=FINETUNING_TARGET,
    eval_samples=32,
    evaluations=4,
)
CASES = {case.name: case for case in (SCRATCH, FULL, LORA)}
