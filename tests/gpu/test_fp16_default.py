"""A GPU without bf16 fine-tunes in fp16 by default, with the losses of fp32."""

import contextlib
import math
from collections import Counter

import pytest
import torch
from safetensors.torch import load_file, save_file

from support.elastic_runs import Hosts
from support.families import tiny_checkpoint
from support.pretrained import write_chats
from trainingkit.config.recipe import load_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.precision.compute import ComputePrecision
from trainingkit.report.rundata import read_run
from trainingkit.sync.auto.levels import LevelChange, stream_level, write_change
from trainingkit.trainer.callbacks import Callback
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning.compute_dtype import starts_in_fp16

pytestmark = pytest.mark.gpu(1, simulated=True)
GPU = torch.device("cuda", 0)
OVERFLOWS = {
    "none": {},
    # The first block overflows in its gated product, and the second in its output, as in Gemma.
    "activations": {"0.mlp.gate_proj": 256, "0.mlp.up_proj": 256, "0.mlp.down_proj": 2**-16, "1.mlp.down_proj": 2**15},
    "weights": {"0.mlp.up_proj": 2**20, "0.mlp.down_proj": 2**-20},
}


@pytest.fixture(autouse=True)
def t4(monkeypatch):
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", "7.5")


class Recorder(Callback):
    def __init__(self):
        self.losses, self.evaluations, self.retries, self.skips = [], [], [], 0

    def on_step_end(self, kit, metrics):
        self.losses.append(metrics.loss)
        self.skips += metrics.skip_reason is not None

    def on_eval(self, kit, result):
        self.evaluations.append(result.metrics["loss"])

    def on_event(self, kit, event):
        self.retries += [event.step] * ("recomputed in fp32" in event.text)


def write_base(folder, factors):
    """Save a bf16 Qwen3 model of two layers, with some matrices multiplied by `factors`."""
    base = tiny_checkpoint(folder / "base", "qwen3", dtype=torch.bfloat16)
    weights = {name: each.clone() for name, each in load_file(base / "model.safetensors").items()}
    for name, factor in factors.items():
        weights[f"model.layers.{name}.weight"] *= factor
    save_file(weights, base / "model.safetensors", {"format": "pt"})
    write_chats(folder / "chats.jsonl", 100)


def finetune(folder, name, *settings):
    paths = [f"model.path={folder / 'base'}", f"data.path={folder / 'chats.jsonl'}", f"run.folder={folder / name}"]
    recorder = Recorder()
    Trainer("finetune", [*paths, "run.threads=1", "eval.answers=0", *settings], callbacks=[recorder]).fit()
    recorder.uses = read_run(RunFolder(folder / name)).uses
    return recorder


@pytest.mark.parametrize(
    "overflows", [pytest.param(name, marks=() if name == "activations" else pytest.mark.slow) for name in OVERFLOWS]
)
def test_default_losses_are_within_one_percent_of_fp32(tmp_path, overflows):
    write_base(tmp_path, OVERFLOWS[overflows])
    settings = ("run.steps=100", "batch.global=4", "eval.first_step=0", "eval.samples=4", "optimizer.lr=1e-3")
    exact = finetune(tmp_path, "fp32", *settings, "precision.compute=fp32", "run.device=cpu")
    run = finetune(tmp_path, "default", *settings)
    errors = [abs(loss / other - 1) for loss, other in zip(run.losses, exact.losses, strict=True)]
    print(f"largest error {max(errors):.3%}, retries {len(run.retries)}, {run.uses['Precision']}")
    assert len(errors) == 100 and max(errors) < 0.01 and not run.skips
    assert exact.losses[-1] < 0.9 * exact.losses[0], "a run that does not learn must exceed the tolerance"
    assert run.evaluations == pytest.approx(exact.evaluations, rel=0.01)
    assert run.uses["Precision"].startswith("fp16 with loss scaling") and len(run.retries) <= 6
    assert ("in fp32" in run.uses["Precision"]) == (overflows != "none")
    assert all(name in run.uses["Fused kernels"] for name in ("LoRA", "merged projections"))
    assert ("Not fused" in run.uses) == (overflows != "none")


def test_a_t4_saves_as_little_for_backward_as_a_gpu_with_bf16(tmp_path, monkeypatch):
    write_base(tmp_path, {})
    saved, capability = Counter(), "7.5"

    def counting(_compute):
        saved[capability] = 0
        return torch.autograd.graph.saved_tensors_hooks(
            lambda tensor: saved.update({capability: tensor.nbytes}) or tensor.detach(), lambda tensor: tensor
        )

    monkeypatch.setattr(ComputePrecision, "weights", counting)
    for capability in ("7.5", "8.9"):
        monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
        finetune(tmp_path, capability, "run.steps=3", "batch.global=8", "eval.samples=1")
    assert 0 < saved["7.5"] < 1.25 * saved["8.9"]


def test_a_run_that_moves_from_a_bf16_gpu_continues_in_fp16(tmp_path, monkeypatch):
    write_base(tmp_path, {})
    for capability, steps in (("8.9", 2), ("7.5", 3)):
        monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
        run = finetune(tmp_path, "run", "batch.global=2", "eval.samples=1", f"run.steps={steps}")
    assert run.uses["Precision"] == "fp16 with loss scaling" and math.isfinite(run.losses[-1])


@pytest.mark.parametrize("setting", ["parallel.shard=2", "sync.codec=every(4)|none", "precision.emulate=true"])
def test_runs_that_cannot_retry_a_step_start_from_fp32(setting):
    assert starts_in_fp16(load_recipe("default", ["workers=2"]), GPU)
    assert not starts_in_fp16(load_recipe("default", ["workers=2", setting]), GPU)


def test_several_hosts_start_from_fp32_if_auto_may_hide_their_exchange():
    assert not starts_in_fp16(load_recipe("default", ["sync.codec=auto"]), GPU, several_hosts=True)
    assert starts_in_fp16(load_recipe("default", ["sync.codec=all|int4"]), GPU, several_hosts=True)


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize("streams", [False, True])
def test_lora_on_two_invited_t4s_has_the_precision_of_one(tmp_path, streams):
    write_base(tmp_path, OVERFLOWS["activations"])
    common = ("run.steps=4", "batch.global=4", "eval.samples=2", "eval.answers=0")
    alone = finetune(tmp_path, "alone", *common)
    words = ["train", "finetune", "--model", str(tmp_path / "base"), "--data", str(tmp_path / "chats.jsonl")]
    words += [word for each in (*common, "run.folder=runs/job") for word in ("--set", each)]
    if streams:
        write_change(tmp_path / "levels.jsonl", LevelChange(0, stream_level(2), "recorded"))
        words += ["--set", f"sync.replay={tmp_path / 'levels.jsonl'}"]
    t4 = {"SIMULATED_CUDA_CAPABILITY": "7.5"}
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        hosts.start(
            0, *words, "--hosts", "2", "--invite", "--listen", "127.0.0.1:0", env=t4 | {"CUDA_VISIBLE_DEVICES": "0"}
        )
        hosts.start(1, "join", hosts.expect(0, r"trainingkit join (\S+)\s")[1], env=t4 | {"CUDA_VISIBLE_DEVICES": "1"})
        hosts.finish(0, 0, 1)
        output = hosts.commands[0].stdout()
    assert "recomputed in fp32" in output and "aborted" not in output
    assert not streams or "Final synchronization" in output
    uses = read_run(hosts.run(0)).uses
    assert uses["Precision"].startswith("fp16 with loss scaling")
    assert (uses["Precision"], uses["Fused kernels"]) == (alone.uses["Precision"], alone.uses["Fused kernels"])
