"""A model that is larger than the GPU trains, resumes, evaluates, chats and exports without any setting."""

import contextlib
import gc
import json

import pytest
import torch

from support.elastic_runs import Hosts, check_replicas, records_of, settings
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core.records import StepRecord
from trainingkit.core.runfolder import RunFolder

GPU_BYTES = 7_000_000
SIZES = {"hidden_size": 256, "intermediate_size": 256, "num_hidden_layers": 8}
"""The weights take more than 12 MB."""
QUESTION = ("--prompt", "Where is parcel 3?", "--temperature", "0", "--max-new-tokens", "4")


@pytest.mark.gpu(1, simulated=True)
def test_every_command_works_on_a_gpu_that_is_smaller_than_the_weights(command, tmp_path, monkeypatch):
    def run_checked(*words):
        gc.collect()
        ended = command(*words)
        assert ended.code == 0, ended.stdout + ended.stderr
        return ended.stdout

    def read_losses(name):
        return [each.loss for each in records_of(RunFolder(tmp_path / name), StepRecord)]

    tiny_chat_model(tmp_path / "base", **SIZES)
    write_chats(tmp_path / "chats.jsonl", 8)
    train = ["train", "finetune", "--model", "base", "--data", "chats.jsonl", "--workers", "1"]
    train += settings("batch.global=2", "lora.rank=1", "precision.compute=fp32", "data.added_tokens=['<new>']")
    train += settings("schedule.kind=constant", "schedule.warmup_share=0", "optimizer.lr=0.003", "eval.answers=0")
    run_checked(*train, *settings("run.folder=ample", "run.steps=3", "run.device=cpu"))
    answers = run_checked("chat", "ample", "--compare", "--device", "cpu", *QUESTION)

    monkeypatch.setenv("SIMULATED_CUDA_MEMORY", str(torch.cuda.memory_allocated() + GPU_BYTES))
    monkeypatch.setattr("trainingkit.trainer.trained.answers.MAX_NEW_TOKENS", 2)
    shown = run_checked(*train, *settings("run.folder=small", "run.steps=2", "eval.answers=1"))
    assert "are streamed from" in shown and "Samples are packed" in shown and "skipped" not in shown
    run_checked("resume", "small", *settings("run.steps=3"))
    assert read_losses("small") == pytest.approx(read_losses("ample"), rel=1e-4)
    small, ample = (
        json.loads(run_checked("eval", *each, "--json")) for each in (["small", "--device", "cuda"], ["ample"])
    )
    assert small["metrics"] == pytest.approx(ample["metrics"], rel=1e-4)
    run_checked("export", "small", "merged", "--merge")
    run_checked("export", "small", "adapter")
    for model in ("small", "merged", "adapter"):
        assert run_checked("chat", model, "--base", "base", "--device", "cuda", *QUESTION) == answers


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.slow
def test_host_with_weight_streaming_joins_a_4bit_run_without_streaming(tmp_path):
    base = tiny_chat_model(tmp_path / "base", **SIZES | {"num_hidden_layers": 20})
    train = ["train", "finetune", "--model", str(base), "--data", str(write_chats(tmp_path / "chats.jsonl"))]
    train += settings("run.folder=runs/job", "run.steps=100000", "run.log_every=1", "run.threads=1", "batch.global=2")
    train += settings("lora.rank=1", "lora.targets=['q_proj']", "model.quantization=nf4", "precision.compute=fp32")
    train += settings("sync.codec=none", "eval.samples=1", "run.fused_kernels=on")
    gpu = {"CUDA_VISIBLE_DEVICES": "0"}
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        hosts.start(
            0,
            *train,
            "--hosts",
            "1:2",
            "--trusted-network",
            "--listen",
            "127.0.0.1:0",
            *settings("membership.start_s=1"),
            env=gpu,
        )
        address = hosts.expect(0, r"Hosts can join with: trainingkit join (\S+)\n")[1]
        hosts.expect(0, r"step +1/")
        hosts.start(1, "join", address, env={"CUDA_VISIBLE_DEVICES": "1", "SIMULATED_CUDA_MEMORY": "5000000"})
        hosts.expect(1, r"(?s)are streamed from(.*step +\d+/){2}")
        hosts.start(2, "stop", str(hosts.run(0).root))
        hosts.finish(75, 0, 1)
        assert "are streamed" not in hosts.commands[0].stdout()
    check_replicas([hosts.run(0), hosts.run(1)])
