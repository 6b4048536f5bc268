"""A fine-tune with one long chat fits itself into a small GPU, and keeps the losses of a run with ample memory."""

from __future__ import annotations

import gc
import os
from pathlib import Path

import pytest
import torch

import trainingkit
from ranks import Context, Pool
from support.pretrained import chat, tiny_chat_model, write_rows
from trainingkit.data.order import SampleOrder
from trainingkit.models.forward_wrappers import Slot, is_wrapped
from trainingkit.trainer.memory import fitting

pytestmark = pytest.mark.gpu(2, simulated=True)
BLOCKS, STEPS, AMPLE = 6, 5, 1 << 34
CHECKPOINTING, STREAMING, SHORT_CHATS_ONLY = 26_000_000, 16_500_000, 6_000_000
"""GPU sizes. The weights take 5 MB, and the long chat's activations about 30 MB without checkpointing."""


class Observer(trainingkit.Callback):
    """Records losses, notices and forward passes. `sizes` sets the simulated GPU's available bytes, by step."""

    def __init__(self, sizes: dict[int, int]) -> None:
        gc.collect()
        self.sizes, self.before = sizes, torch.cuda.memory_allocated()
        self.losses, self.notices, self.passes = [], [], []
        self.resize(0)

    def resize(self, step: int) -> None:
        """Apply the GPU memory size that is scheduled for this step, if any."""
        if step in self.sizes:
            os.environ["SIMULATED_CUDA_MEMORY"] = str(self.before + self.sizes[step])

    def on_train_start(self, kit) -> None:
        def record(model, _args, inputs) -> None:
            if torch.is_grad_enabled():
                wrapped = sum(is_wrapped(each, Slot.CHECKPOINTING) for each in model.modules())
                self.passes.append((inputs["input_ids"].shape[1], wrapped))

        kit.local_model.register_forward_pre_hook(record, with_kwargs=True)

    def on_step_end(self, kit, metrics) -> None:
        self.losses.append(metrics.loss)
        self.resize(metrics.step)

    def on_event(self, kit, event) -> None:
        self.notices += [event.text] * (event.event == "memory")


def finetune(context: Context, settings: list[str], *sizes: dict[int, int]) -> Observer:
    """Fine-tune on a simulated GPU with one memory schedule per rank, and return this rank's `Observer`."""
    torch.cuda.set_device(context.rank)
    observer = Observer(sizes[context.rank])
    result = trainingkit.Trainer(
        "finetune", [*settings, f"run.folder={context.tmp / 'run'}"], callbacks=[observer]
    ).fit()
    observer.losses.append(result.metrics["loss"])
    return observer


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[str], object]:
    """The settings of the run, and its losses on a CPU with ample memory."""
    folder: Path = tmp_path_factory.mktemp("fitting")
    sizes = {"hidden_size": 64, "intermediate_size": 1024, "num_attention_heads": 1, "num_key_value_heads": 1}
    model = tiny_chat_model(folder / "model", num_hidden_layers=BLOCKS, max_position_embeddings=1024, **sizes)
    chats = [chat(number)[:2] for number in range(2 * STEPS)]
    held_out = write_rows(folder / "held.jsonl", [{"messages": chat(number)[:2]} for number in range(20, 28)])
    chats[int(SampleOrder(len(chats), 0).indices(len(chats) - 1, 1)[0])][1]["content"] += " It is very late." * 200
    data = write_rows(folder / "chats.jsonl", [{"messages": each} for each in chats])
    settings = [f"model.path={model}", f"data.path={data}", f"data.validation_path={held_out}", "data.seq_len=400"]
    settings += [f"run.steps={STEPS}", "batch.global=2", "lora.rank=2", "precision.compute=fp32", "sync.codec=none"]
    settings += ["data.truncate=true", "run.fused_kernels=on", "eval.answers=0", "optimizer.lr=3e-3"]
    on_cpu, observer = [*settings, "run.device=cpu", f"run.folder={folder / 'run'}"], Observer({})
    result = trainingkit.Trainer("finetune", on_cpu, callbacks=[observer]).fit()
    assert not observer.notices and not any(wrapped for _, wrapped in observer.passes)
    return settings, pytest.approx([*observer.losses, result.metrics["loss"]], rel=1e-4)


def test_activation_checkpointing_applies_only_to_the_long_chat(pool: Pool, job) -> None:
    (run,) = pool.run(finetune, 1, job[0], {0: CHECKPOINTING})
    assert run.losses == job[1]
    (notice,) = run.notices
    assert "activation checkpointing" in notice and "streamed" not in notice
    assert max(run.passes)[1] > 1 and min(wrapped for _, wrapped in run.passes) == 0


def test_long_chat_after_short_chats_stays_within_the_memory_budget(pool: Pool, job) -> None:
    (run,) = pool.run(finetune, 1, [*job[0], f"memory.budget={CHECKPOINTING}B"], {0: AMPLE})
    assert run.losses == job[1] and not any("exceeded" in each for each in run.notices)


def test_streaming_starts_when_another_program_takes_memory(pool: Pool, job) -> None:
    (run,) = pool.run(finetune, 1, job[0], {0: AMPLE, 2: STREAMING})
    assert run.losses == job[1]
    assert "streamed" in run.notices[-1] and "model.quantization=nf4" in run.notices[-1]


@pytest.mark.parametrize("growth", [0, 40_000_000])
def test_a_cpu_worker_streams_when_its_process_grows(job, tmp_path, monkeypatch, growth) -> None:
    observer = Observer({})

    def process_bytes():
        """Report a resident memory size that rises by `growth` after the last step."""
        return {"RssAnon": fitting.PROCESS_BYTES + growth * (len(observer.losses) >= STEPS)}

    monkeypatch.setattr(fitting, "process_bytes", process_bytes)
    monkeypatch.setattr(fitting, "device_capacity", lambda *_: 32_000_000)
    monkeypatch.setattr(fitting, "return_freed_memory", lambda: True)
    monkeypatch.setattr(fitting, "READ_INTERVAL_S", 0)
    settings = [*job[0], "run.device=cpu", f"run.steps={STEPS + 1}", f"run.folder={tmp_path / 'run'}"]
    trainingkit.Trainer("finetune", settings, callbacks=[observer]).fit()
    assert any("are streamed" in notice for notice in observer.notices) == bool(growth)


def test_long_chat_is_assigned_to_the_gpu_with_more_memory(pool: Pool, job) -> None:
    small, large = pool.run(finetune, 2, job[0], {0: SHORT_CHATS_ONLY}, {0: AMPLE})
    assert small.losses == job[1]
    assert max(small.passes)[0] < 100 < max(large.passes)[0]
