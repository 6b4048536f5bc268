"""Mixtures of experts train with `cluster` on a mesh as in one process, also through the loss of a rank."""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from parallel.mesh_runs import losses, model_of, overrides
from ranks.cli import run_cli
from support.elastic_runs import changes
from support.families import tiny_checkpoint
from support.pretrained import write_chats
from support.split_runs import SplitRun
from trainingkit.core.runfolder import RunFolder

pytestmark = pytest.mark.long

SHAPE = {"vocab_size": 272, "hidden_size": 16, "num_hidden_layers": 2, "intermediate_size": 16}
SHAPE |= {"num_attention_heads": 2, "num_key_value_heads": 2, "moe_intermediate_size": 16, "num_experts_per_tok": 2}
SHAPE |= {"initializer_range": 0.1}  # The scores of a narrower router are so close that rounding decides between them.
LATENT_ATTENTION = {"kv_lora_rank": 8, "q_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 8}
CONFIGS = {
    "deepseek_v3": LATENT_ATTENTION
    | {"n_routed_experts": 8, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1},
    "qwen3_moe": {"num_experts": 8, "head_dim": 8, "norm_topk_prob": True},
}
SETTINGS = {"data.seq_len": 16, "batch.global": 8, "precision.compute": "fp32", "run.tune": "false", "run.threads": 1}
SETTINGS |= {"sync.codec": "none", "eval.samples": 8, "balance": "off"}
SETTINGS |= {"optimizer.ns_form": "gram"}  # The other form rounds to bf16, which soon sends a token to another expert.
EXPERT_PARALLEL = {"parallel.shard": 2, "parallel.expert": 2}
BIAS = "model.layers.1.mlp.gate.e_score_correction_bias"


def write_inputs(folder: Path, family: str) -> list[str]:
    """Write a model's configuration and a text, and return the command that trains on them."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "model.json").write_text(json.dumps(SHAPE | CONFIGS[family] | {"model_type": family}))
    pick = random.Random(0).randrange
    (folder / "web.txt").write_text("".join(f"Parcel {pick(999)} is on shelf {pick(9)}.\n" for _ in range(1500)))
    return ["train", "cluster", "--model", "model.json", "--data", "web.txt"]


def train(folder: Path, family: str, workers: int, settings: dict[str, Any]) -> Path:
    words = [*write_inputs(folder, family), "--workers", str(workers), "--output_dir", "run"]
    ended = run_cli([*words, *overrides(SETTINGS | settings)], cwd=folder, deadline_s=200)
    assert ended.code == 0, ended.stdout + ended.stderr
    return folder / "run"


def relative_error(run: Path, alone: Path) -> float:
    """Return the largest relative distance of a tensor, which may be a router's bias, from that of one process."""
    found, expected = model_of(run), model_of(alone)
    assert found.keys() == expected.keys()
    return max(float((found[name] - tensor).norm() / tensor.norm()) for name, tensor in expected.items())


@pytest.mark.parametrize(
    ("family", "workers", "layout"),
    [
        ("deepseek_v3", 4, {"parallel.shard": 4, "parallel.expert": 4, "parallel.recompute": "full"}),
        ("qwen3_moe", 4, EXPERT_PARALLEL),
        # The schedule needs a second micro-batch, which is a filler.
        ("deepseek_v3", 2, {"parallel.pipeline": 2, "batch.size": 1}),
        ("deepseek_v3", 2, {"parallel.context": 2}),
        pytest.param("qwen3_moe", 2, {"parallel.pipeline": 2}, marks=pytest.mark.slow),
        pytest.param("deepseek_v3", 2, {"parallel.tensor": 2, "parallel.expert": 2}, marks=pytest.mark.slow),
    ],
    ids=["deepseek-expert", "qwen-expert", "deepseek-pipeline", "deepseek-context", "qwen-pipeline", "deepseek-tensor"],
)
def test_a_mesh_matches_one_process(tmp_path: Path, family: str, workers: int, layout: dict[str, Any]) -> None:
    alone = train(tmp_path / "alone", family, 1, {"run.steps": 4})
    run = train(tmp_path / "mesh", family, workers, {"run.steps": 4} | layout)
    assert losses(run) == pytest.approx(losses(alone), rel=1e-5)
    assert relative_error(run, alone) < 1e-3
    loads = [changes(RunFolder(each), "experts")[-1].detail for each in (run, alone)]
    assert loads[0] == loads[1] and loads[0]["least"] < 1 < loads[0]["most"]


def test_the_bias_reaches_the_export_and_the_load_the_report(tmp_path: Path) -> None:
    run = train(tmp_path, "deepseek_v3", 1, {"run.steps": 60})
    assert [event.step for event in changes(RunFolder(run), "experts")] == [20, 40, 60]
    assert changes(RunFolder(run), "experts")[-1].detail["least"] > 0.25
    assert not changes(RunFolder(run), "collapse")
    assert "Load of the experts" in (run / "report.html").read_text()
    assert run_cli(["export", "run", "model"], cwd=tmp_path).code == 0
    bias = load_file(tmp_path / "model/model.safetensors")[BIAS]
    assert bias.abs().max() > 0 and torch.equal(bias, model_of(run)[f"model/{BIAS}"])


def test_a_collapse_gets_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The router stays so close to zero that all its scores are equal, and every token gets the same two experts."""
    monkeypatch.setitem(SHAPE, "initializer_range", 1e-12)
    settings = {"run.steps": 40, "model.balance_experts": "false", "optimizer.muon_lr": 1e-12, "optimizer.lr": 1e-12}
    run = RunFolder(train(tmp_path, "deepseek_v3", 1, settings))
    loads = changes(run, "experts")
    assert [(event.detail["least"], event.detail["most"]) for event in loads] == [(0, 4), (0, 4)]
    (warning,) = changes(run, "collapse")
    assert warning.step == loads[0].step and "6 of 8" in warning.text


class ExpertRun(SplitRun):
    """Two hosts, each of which holds a replica with its experts divided between two ranks."""

    def train_through_a_kill(self, family: str, settings: dict[str, Any]) -> None:
        write_inputs(self._folder(1), family)
        words = [*write_inputs(self._folder(0), family), "--workers", "2", "--output_dir", "runs/job"]
        words += ["--hosts", "1:2", "--trusted-network", "--listen", "127.0.0.1:0"]
        self._start(0, *words, *overrides(SETTINGS | EXPERT_PARALLEL | {"membership.grace_s": 4} | settings))
        self._join(1, self.hosts.expect(0, r"trainingkit join (\S+)\n")[1])
        self.wait_for_steps(0, ranks=4)
        self.crash_one_worker(0)
        self.hosts.expect(1, "has joined")
        self.wait_for_steps(0, ranks=4)
        self.hurry()
        self.hosts.finish(0, 0, 1, allows_idle=True)
        assert self.world_sizes(1) == [2, 4]


@pytest.mark.parametrize("family", ["deepseek_v3", pytest.param("qwen3_moe", marks=pytest.mark.slow)])
def test_a_run_that_loses_a_rank_matches_one_process(hosts, tmp_path: Path, family: str) -> None:
    # Rounding grows until a token changes its expert. A low rate postpones that beyond the run's end.
    settings = {"run.steps": 60, "optimizer.muon_lr": 1e-3, "optimizer.lr": 1e-3}
    ExpertRun(hosts, {}).train_through_a_kill(family, settings)
    alone = train(tmp_path / "alone", family, 1, settings)
    for host in (0, 1):
        assert relative_error(hosts.run(host).root, alone) < 0.02


@pytest.mark.parametrize("family", ["deepseek_v3", pytest.param("qwen3_moe", marks=pytest.mark.slow)])
def test_a_streamed_run_that_loses_a_rank_stays_balanced(hosts, family: str) -> None:
    ExpertRun(hosts, {}).train_through_a_kill(family, {"run.steps": 80, "sync.codec": "stream(3, tau=2)|all|int8"})
    torch.testing.assert_close(model_of(hosts.run(0).root), model_of(hosts.run(1).root), rtol=0, atol=0)
    assert changes(hosts.run(1), "experts")[-1].detail["least"] > 0.25


@pytest.mark.slow
def test_verify_moves_the_bias_of_its_reference(tmp_path: Path) -> None:
    _, *words = write_inputs(tmp_path, "deepseek_v3")
    ended = run_cli(["verify", *words, "--workers", "2", *overrides(SETTINGS)], cwd=tmp_path, deadline_s=200)
    assert ended.code == 0, ended.stdout + ended.stderr


def test_a_published_model_is_balanced_if_its_routers_train(tmp_path: Path) -> None:
    tiny_checkpoint(tmp_path / "model", "deepseek_v3")
    write_chats(tmp_path / "chats.jsonl")
    words = ["train", "finetune", "--model", "model", "--data", "chats.jsonl", "--steps", "3", "--no-tune"]
    for name, rank in (("full", 0), ("lora", 2)):
        ended = run_cli([*words, "--output_dir", name, "--set", f"lora.rank={rank}"], cwd=tmp_path, deadline_s=200)
        assert ended.code == 0, ended.stdout + ended.stderr
    assert 0 < model_of(tmp_path / "full")[f"model/{BIAS}"].abs().max() < 0.006
    assert changes(RunFolder(tmp_path / "full"), "experts") and not changes(RunFolder(tmp_path / "lora"), "experts")
