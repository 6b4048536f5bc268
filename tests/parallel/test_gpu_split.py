"""A worker that splits a frozen base over several GPUs trains as it would on one."""

import copy
import tempfile
import threading

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, LlamaConfig
from transformers.models.llama import modeling_llama

from ranks.cli import run_cli
from support.elastic_runs import DEADLINE_S
from support.families import FAMILIES, VISION_FAMILIES, tiny_config
from support.sized_runs import advised_settings, check_launch, sized_checkpoint, sized_settings
from support.small_runs import losses as read_losses
from trainingkit.core.errors import ConfigError
from trainingkit.models.fused import FUSED, ROTARY, find_fusions
from trainingkit.models.packing import remove_padding
from trainingkit.models.streaming import load_within
from trainingkit.parallel.blocks import model_blocks, outline_model
from trainingkit.parallel.gpu_split import GpuSplit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.trainer import Trainer

pytestmark = pytest.mark.gpu(3, simulated=True)

LENGTHS = (60, 150, 90, 120, 80, 100, 70, 130)


def job(folder, *more, family="llama", hidden=64, layers=4, lengths=LENGTHS):
    base = sized_checkpoint(folder / "base", family, hidden=hidden, layers=layers)
    return [
        *sized_settings(folder, base, lengths),
        "run.steps=3",
        "optimizer.lr=0.003",
        "precision.compute=fp32",
        *more,
    ]


def train(folder, settings):
    """Return the losses, and the GPUs of the frozen weights."""
    trainer = Trainer("finetune", [*settings, f"run.folder={tempfile.mkdtemp(dir=folder)}"])
    kit, corpus = trainer.begin()
    with kit:
        kit.model.train()
        losses = [kit.step(call_model, batch) for batch in kit.batches(trainer.loader(kit, corpus))]
    gpus = {each.device.index for each in kit.model.parameters() if not each.requires_grad}
    return losses, gpus


@pytest.mark.parametrize(
    ("family", "gpus", "settings", "tolerance"),
    [
        ("llama", 2, "", 1e-5),
        ("llama", 3, "parallel.recompute=full run.deterministic=true", 1e-5),
        ("llama", 2, "batch.packing=off run.fused_kernels=off", 1e-5),
        ("llama", 2, "batch.packing=sort lora.dora=true", 1e-5),
        ("llama", 2, "model.quantization=nf4", 1e-5),
        ("llama", 2, "precision.compute=bf16 parallel.recompute=selective", 2e-3),
        ("llama", 2, "precision.compute=fp16", 2e-3),
        ("gemma3_text", 2, "", 1e-5),
        ("qwen3_moe", 2, "", 1e-5),
        ("gpt2", 2, "", 1e-5),
    ],
)
def test_split_base_has_the_losses_of_one_gpu(tmp_path, family, gpus, settings, tolerance):
    given = job(tmp_path, *settings.split(), family=family)
    losses, used = train(tmp_path, [*given, f"gpus_per_worker={gpus}"])
    assert used == set(range(gpus))
    assert losses == pytest.approx(train(tmp_path, given)[0], rel=tolerance)


@pytest.mark.slow
@pytest.mark.parametrize(("memory", "streams"), [(7_500_000, False), (5_000_000, True)])
def test_small_gpus_checkpoint_and_stream_only_what_fits_on_neither(tmp_path, memory, streams):
    given = job(tmp_path, "lora.rank=1", "precision.frozen=fp32", hidden=128, layers=8, lengths=(20, 24, 20, 60) * 2)
    words = ["train", "finetune", *(f"--set={each}" for each in (*given, "gpus_per_worker=2", "run.folder=run"))]
    ended = run_cli(words, cwd=tmp_path, env={"SIMULATED_CUDA_MEMORY": str(memory)}, deadline_s=DEADLINE_S)
    assert "blocks are split" in ended.stdout and ("are streamed from" in ended.stdout) == streams, ended.stderr
    assert "use activation checkpointing" in ended.stdout and "Out of memory" not in ended.stdout
    assert list(read_losses(tmp_path / "run").values()) == pytest.approx(train(tmp_path, given)[0], rel=1e-5)


def test_overlapping_attention_calls_restore_the_rotary_function():
    config = LlamaConfig(vocab_size=8, hidden_size=8, intermediate_size=8, num_hidden_layers=2, num_attention_heads=2)
    model = modeling_llama.LlamaModel(config)
    original = modeling_llama.apply_rotary_pos_emb
    next(fusion for fusion in find_fusions(model) if fusion.name == ROTARY).install(FUSED)
    first, second = (layer.self_attn for layer in model.layers)
    hidden = torch.ones(1, 3, 8)
    inputs = hidden, model.rotary_emb(hidden, torch.arange(3)[None]), None
    second_began = threading.Event()
    first_ended = threading.Event()
    thread = threading.Thread(target=second, args=inputs)

    def start_second(*_):
        thread.start()
        assert second_began.wait(DEADLINE_S)

    def outlast_first(*_):
        second_began.set()
        assert first_ended.wait(DEADLINE_S)

    first.o_proj.register_forward_pre_hook(start_second)
    second.o_proj.register_forward_pre_hook(outlast_first)
    first(*inputs)
    first_ended.set()
    thread.join()
    assert modeling_llama.apply_rotary_pos_emb is original


def test_missing_gpus_are_reported_and_the_run_trains_without_them(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert train(tmp_path, job(tmp_path, "gpus_per_worker=2"))[1] == {0}
    assert "gpus_per_worker is 2, but this worker can use only 1" in capsys.readouterr().out


def test_full_finetuning_refuses_the_setting_with_advice_that_works(tmp_path):
    given = job(tmp_path, "lora.rank=0", "gpus_per_worker=2")
    with pytest.raises(ConfigError, match="no frozen pretrained weights") as refusal:
        check_launch(tmp_path, given)
    check_launch(tmp_path, [*given, *advised_settings(refusal.value)[0]])


@pytest.mark.slow
@pytest.mark.parametrize("family", [*FAMILIES, *VISION_FAMILIES])
def test_every_family_has_its_own_gradients_when_split(family):
    kind = AutoModelForCausalLM if family in FAMILIES else AutoModelForImageTextToText
    torch.manual_seed(0)
    model = kind.from_config(tiny_config(family)).train()
    for parameter in model.parameters():
        parameter.requires_grad_(parameter.dim() == 1)
    whole = copy.deepcopy(model).cuda()
    blocks = model_blocks(model, outline_model(model))
    first, second = torch.device("cuda", 0), torch.device("cuda", 1)
    split = GpuSplit(model, {first: 1, second: len(blocks) - 1})
    load_within(model, first, None, blocks=blocks, frozen=(), remote=split.remote)
    tokens = torch.randint(3, 200, (24, 16))
    mask = torch.arange(16) < torch.randint(14, 17, (24, 1))
    batch = {"input_ids": tokens, "attention_mask": mask.long(), "labels": tokens.masked_fill(~mask, -100)}
    batch = {name: value.cuda() for name, value in batch.items()}
    assert remove_padding(model, batch).form == remove_padding(copy.deepcopy(whole), batch).form

    def gradients(module):
        module(**batch).loss.backward()
        return torch.cat([each.grad for each in module.parameters() if each.grad is not None]).cpu()

    with torch.inference_mode():
        assert model(**batch).loss.item() == pytest.approx(whole(**batch).loss.item(), rel=1e-4)
    expected = gradients(whole)
    assert (gradients(model) - expected).norm() < 1e-3 * expected.norm()
