"""`train --dry-run` accepts every plan that `plan` lists, for drawn models, recipes and clusters."""

from __future__ import annotations

import json
import random
import tomllib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import transformers

from trainingkit.core import toml
from trainingkit.trainer.memory import check

GB = 10**9
LISTED = 4
FOCUSES = ("", "tp=2", "pp=2", "cp=2", "pp=2,virtual=3", "pp=2,shard=3", "tp=2,cp=2", "pp=2,cp=2", "tp=4", "ep=2")
"""A tiny model is fastest on plain replicas, so most seeds hold a setting fixed, to have other layouts listed."""
TYPES = ("llama", "qwen3", "gpt2", "gpt_neox", "mixtral", "gemma2", "opt", "bloom")


@pytest.fixture(autouse=True)
def host(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the dry run see a host with eight H100s."""
    monkeypatch.setattr(check, "available_memory", lambda: 2000 * GB)
    monkeypatch.setattr(check, "find_cuda", lambda: SimpleNamespace(count=8))
    monkeypatch.setattr(check, "gpu_memory", lambda _index: 80 * 2**30)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _device: (9, 0))


def write_recipe(config: Any, seq: int, **tables: Any) -> None:
    config.save_pretrained("model")
    Path("text.txt").write_text("one two three four five\n" * max(2000, 2 * seq))
    model = {"kind": "hf", "path": "model", "from_scratch": True}
    data = {"kind": "text", "path": "text.txt", "seq_len": seq}
    Path("my.toml").write_text(toml.dump({"run": {"steps": 10_000}, "model": model, "data": data, **tables}))


def draw_config(draw: random.Random, kind: str) -> Any:
    heads = draw.choice([4, 6, 8, 12])
    sizes = {
        "num_hidden_layers": draw.choice([3, 6, 7, 8]),
        "num_attention_heads": heads,
        "hidden_size": 4 * heads,
        "vocab_size": draw.choice([256, 301]),
        "tie_word_embeddings": draw.random() < 0.5,
        "bos_token_id": 1,
        "eos_token_id": 2,
    }
    if kind in ("llama", "qwen3", "mixtral", "gemma2"):
        sizes |= {"num_key_value_heads": draw.choice([1, 2, 2, heads]), "head_dim": 4}
    if kind == "mixtral":  # PyTorch's grouped matmul needs rows that are multiples of 16 bytes, in any layout.
        sizes["intermediate_size"] = draw.choice([32, 40])
    elif kind not in ("gpt2", "bloom"):
        sizes["ffn_dim" if kind == "opt" else "intermediate_size"] = draw.choice([32, 36, 42])
    return transformers.AutoConfig.for_model(kind, **sizes)


def check_listed_plans(command: Any, *words: str) -> list[dict[str, Any]]:
    """Return the plans that `plan` lists, after a dry run of each. A refusal lists none."""
    listed = command("plan", *words, "--json")
    if listed.code == 2 and "--fix" in listed.stderr:
        return []
    assert listed.code == 0, listed.stderr
    plans = json.loads(listed.stdout)["plans"]
    for table in plans:
        Path("plan.toml").write_text(toml.dump(table))
        dry = command("train", "my.toml", "--plan", "plan.toml", "--dry-run")
        assert table["runs_with_train"] and dry.code == 0, f"{table['layout']}\n{dry.stderr}"
        # The run has the plan's mesh and batch.
        assert tomllib.loads(dry.stdout)["parallel"].items() >= table["parallel"].items()
        devices = table["cluster"]["nodes"] * table["cluster"]["per_node"]
        assert f" {table['job']['global_batch']} samples per step over {devices} worker" in dry.stdout
    return plans


@pytest.mark.long
@pytest.mark.parametrize("focus", FOCUSES)
def test_dry_run_accepts_every_listed_plan(command: Any, focus: str) -> None:
    """Draws until three cases have plans. Those without any are cases in which the fixed setting is impossible."""
    cases = 0
    for seed in range(100):
        draw = random.Random(f"{focus} {seed}")
        has_recipe = seed % 3 > 0
        seq = draw.choice([16, 33, 50])
        tables: dict[str, Any] = {
            "optimizer": {"kind": draw.choice(["adamw", "muon", "sgd"]) if has_recipe else "adamw"}
        }
        if has_recipe:
            tables["parallel"] = {"recompute": draw.choice(["none", "none", "full"])}
            tables["batch"] = draw.choice([{"global": 7}, {"size": 3}])
            tables["lora"] = {"rank": draw.choice([0, 0, 0, 2])}
        write_recipe(draw_config(draw, "mixtral" if focus == "ep=2" else draw.choice(TYPES)), seq, **tables)
        hosts = draw.choice([1, 2, 3, 16])
        devices = draw.choice([2, 4, 8])
        batch = hosts * devices * draw.choice([1, 2, 3, 8])
        words = ["--model", "my.toml"] if has_recipe else ["--model", "model", "--seq", str(seq)]
        words += ["--cluster", f"h100:{hosts}x{devices}", "--global-batch", str(batch), "--top", str(LISTED)]
        cases += bool(check_listed_plans(command, *words, *(["--fix", focus] if focus else [])))
        if cases == 3:
            break
    assert cases == 3


LLAMA_8B = {"num_hidden_layers": 32, "hidden_size": 4096, "intermediate_size": 14336, "num_attention_heads": 32}
LLAMA_70B = {"num_hidden_layers": 80, "hidden_size": 8192, "intermediate_size": 28672, "num_attention_heads": 64}


@pytest.mark.slow
@pytest.mark.parametrize(("preset", "sizes", "seq"), [("llama3-70b", LLAMA_70B, 8192), ("llama3-8b", LLAMA_8B, 131072)])
def test_dry_run_accepts_the_plans_for_1024_gpus(command: Any, preset: str, sizes: dict[str, int], seq: int) -> None:
    config = transformers.LlamaConfig(**sizes, num_key_value_heads=8, vocab_size=128256, max_position_embeddings=seq)
    write_recipe(config, seq)
    plans = check_listed_plans(command, "--model", preset, "--seq", str(seq), "--cluster", "h100:128x8")
    assert len(plans) == 10
    assert (plans[0]["parallel"]["context"] > 1) == (seq > 8192)
