"""Model FLOPs agree with PyTorch's `FlopCounterMode`, and reach the records, the trackers and the report."""

from __future__ import annotations

import math
from pathlib import Path

import peft
import pytest
import torch
import transformers
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from torch import nn
from torch.utils.flop_counter import FlopCounterMode

import simulated_cuda
from trainingkit.core.runfolder import RunFolder
from trainingkit.report import read_run, render
from trainingkit.trainer.state.flops import RECOUNT_EVERY, FlopCounter
from trainingkit.trainer.trainer import Trainer

TINY = Path(__file__).parents[1] / "tiny.toml"
SIZES = {"hidden_size": 64, "intermediate_size": 160, "num_hidden_layers": 6, "num_attention_heads": 4}
EAGER = {"attn_implementation": "eager"}
"""`FlopCounterMode` does not see the CPU's fused attention."""


def llama(**settings) -> nn.Module:
    config = transformers.LlamaConfig(**SIZES, vocab_size=300, num_key_value_heads=2, **EAGER, **settings)
    return transformers.LlamaForCausalLM(config)


def mixtral() -> nn.Module:
    experts = {"num_local_experts": 4, "num_experts_per_tok": 2, "experts_implementation": "eager"}
    config = transformers.MixtralConfig(**SIZES, vocab_size=300, num_key_value_heads=2, **EAGER, **experts)
    return transformers.MixtralForCausalLM(config)


def bert() -> nn.Module:
    return transformers.BertForSequenceClassification(transformers.BertConfig(**SIZES, vocab_size=300, **EAGER))


def with_lora(**settings) -> nn.Module:
    return peft.get_peft_model(llama(), peft.LoraConfig(r=16, target_modules="all-linear", **settings))


def training_only(*parts: str) -> nn.Module:
    model = llama()
    for name, parameter in model.named_parameters():
        parameter.requires_grad_(any(part in name for part in parts))
    return model


def measure(model: nn.Module, batch: dict) -> int:
    with FlopCounterMode(display=False) as oracle:
        model(**batch).logits.sum().backward()
    return oracle.get_total_flops()


def count(model: nn.Module, batch: object) -> float:
    counter = FlopCounter.build(model, None)
    assert counter is not None
    return counter.count(batch)


def tokens(rows: int, length: int) -> dict:
    return {"input_ids": torch.ones(rows, length, dtype=torch.long)}


@pytest.mark.parametrize(
    ("build", "tolerance"),
    [
        pytest.param(llama, 0.001, id="whole"),
        pytest.param(lambda: llama(tie_word_embeddings=True), 0.001, id="tied"),
        pytest.param(mixtral, 0.005, id="experts"),
        pytest.param(bert, 0.005, id="encoder"),
        pytest.param(lambda: training_only("lm_head"), 0.001, id="head"),
        # The count includes the gradient of the input of the lowest trained layer, which autograd may skip.
        pytest.param(with_lora, 0.02, id="lora"),
        pytest.param(lambda: with_lora(modules_to_save=["lm_head"]), 0.02, id="lora-and-head"),
        pytest.param(lambda: training_only("layers.4", "layers.5", "model.norm"), 0.001, id="upper-layers"),
    ],
)
def test_text_models_match_the_oracle(build, tolerance: float) -> None:
    model, batch = build(), tokens(2, 48)
    assert count(model, batch) == pytest.approx(measure(model, batch), rel=tolerance)


def test_image_models_match_the_oracle() -> None:
    batch = {"pixel_values": torch.ones(2, 3, 64, 64, device="meta")}
    with torch.device("meta"):
        vit = transformers.ViTForImageClassification(transformers.ViTConfig(image_size=64, patch_size=8, **EAGER))
        resnet = transformers.ResNetForImageClassification(transformers.ResNetConfig())
    for model in (vit, resnet):
        assert count(model, batch) == pytest.approx(measure(model, batch), rel=0.02)


def test_padding_and_attention_across_packed_sequences_do_not_count() -> None:
    model = llama()
    separate = measure(model, tokens(1, 40)) + measure(model, tokens(1, 8))
    padded = tokens(2, 40) | {"attention_mask": torch.arange(40) < torch.tensor([[40], [8]])}
    packed = tokens(1, 48) | {"position_ids": torch.cat([torch.arange(40), torch.arange(8)])[None]}
    assert count(model, padded) == count(model, packed) == pytest.approx(separate, rel=0.001)


def test_unknown_models_and_batches_are_not_guessed() -> None:
    extended = nn.ModuleDict({"text": llama(), "more": nn.Linear(200, 200)})
    assert FlopCounter.build(nn.Linear(2, 2), None) is None and FlopCounter.build(extended, None) is None
    model = llama()
    assert math.isnan(count(model, tokens(2, 8) | {"completion_mask": torch.ones(2, 8)}))
    assert math.isnan(count(model, torch.ones(2, 8)))


def test_unfrozen_layers_are_noticed() -> None:
    model, batch = training_only("lm_head"), tokens(1, 8)
    counter = FlopCounter.build(model, None)
    assert counter is not None
    model.requires_grad_()
    counts = [counter.count(batch) for _ in range(RECOUNT_EVERY)]
    assert counts[-1] == count(model, batch) > counts[0]


def train(folder: Path, *settings: str) -> tuple[RunFolder, dict[str, float]]:
    """Train for three steps, and return the run with TensorBoard's last values."""
    common = [f"run.folder={folder}", "run.steps=3", "run.tune=false", "snapshot.every=0", "trackers=tensorboard"]
    Trainer(TINY, [*common, "workers=1", *settings]).fit()
    events = EventAccumulator(str(folder / "tensorboard")).Reload()
    return RunFolder(folder), {name: events.Scalars(name)[-1].value for name in events.Tags()["scalars"]}


def test_a_run_on_cpus_reports_tflops_but_no_mfu(tmp_path: Path) -> None:
    run, tracked = train(tmp_path)
    data = read_run(run)
    step = data.ranks[0].steps[-1]
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(**sizes, vocab_size=data.starts[0].data["vocab_size"], **EAGER)
    expected = measure(transformers.LlamaForCausalLM(config), tokens(2, 32))
    assert step.flops == pytest.approx(expected, rel=0.001)
    assert tracked["speed/tflops_per_device"] == pytest.approx(expected / step.step_s / 1e12, rel=0.001)
    assert tracked["speed/tokens_per_second_per_device"] == pytest.approx(step.tokens / step.step_s)
    assert not {"speed/mfu", "memory/peak_gpu_bytes"} & tracked.keys()
    assert "TFLOP/s per worker" in render(data, live=True)


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.parametrize(("name", "peak_tflops"), [("NVIDIA H100 80GB HBM3", 989), ("Unheard-of GPU", None)])
def test_mfu_needs_a_gpu_of_the_catalog(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name, peak_tflops) -> None:
    monkeypatch.setenv("SIMULATED_CUDA_NAME", name)
    run, tracked = train(tmp_path, "run.device=cuda")
    page = render(read_run(run), live=True)
    weights = 4 * read_run(run).starts[0].model["parameters"]
    assert 4 * weights <= tracked["memory/peak_gpu_bytes"] <= torch.cuda.max_memory_allocated()
    assert "Peak GPU memory" in page and ("<small>MFU" in page) == (peak_tflops is not None)
    expected = peak_tflops and pytest.approx(tracked["speed/tflops_per_device"] / peak_tflops, rel=0.001)
    assert tracked.get("speed/mfu") == expected


@pytest.mark.gpu(1, simulated=True)
def test_a_mask_on_the_gpu_is_not_fetched() -> None:
    model = llama()
    batch = {name: each.cuda() for name, each in (tokens(2, 8) | {"attention_mask": torch.ones(2, 8).long()}).items()}
    with simulated_cuda.trace() as traced:
        assert math.isnan(count(model, batch))
    assert not traced.synchronizations


def train_in_mesh(context, setting: str) -> float | None:
    settings = [f"run.folder={context.tmp}/run", "run.steps=1", "run.tune=false", "model.layers=2", setting]
    settings += ["parallel.micro_batches=2"] if "pipeline" in setting else []
    run = Trainer(TINY, settings).fit().run
    return read_run(run).ranks[context.rank].steps[-1].flops


@pytest.mark.long
@pytest.mark.parametrize(("axis", "share"), [("pipeline", 0.5), ("tensor", 0.5), ("shard", 1.0)])
def test_ranks_of_one_replica_share_its_flops(pool, tmp_path: Path, axis: str, share: float) -> None:
    run, _ = train(tmp_path, "model.layers=2")
    whole = read_run(run).ranks[0].steps[-1].flops
    assert whole is not None
    assert pool.run(train_in_mesh, 2, f"parallel.{axis}=2") == [share * whole] * 2
