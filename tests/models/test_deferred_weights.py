"""Deferred loading gives bitwise the model of `from_pretrained`, and a rank holds only its own part."""

import contextlib
import copy
import io
import platform
from functools import partial

import pytest
import torch
import transformers
from torch import nn

from support.pretrained import tiny_chat_model, tiny_encoder, tiny_image_model
from support.tensor_meter import allocator_peak
from trainingkit.cluster.allocator import keep_freed_memory, return_free_pages
from trainingkit.cluster.peak_memory import process_bytes
from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.models import export_shards
from trainingkit.models.deferred import DeferredTensor, materialize
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.section import Degrees
from trainingkit.planner.cluster import cluster_of
from trainingkit.planner.layout import Layout, TrainerSettings, TrainingJob
from trainingkit.planner.memory import peak_memory
from trainingkit.planner.models import find_model
from trainingkit.precision.override import weights_in_fp32
from trainingkit.precision.updates import cast_weights
from trainingkit.trainer.loss import find_loss
from trainingkit_lab.parallelize import parallelize

IDS = torch.arange(4, 8)[None]
SAMPLE = {"input_ids": IDS, "labels": IDS}
tied = partial(tiny_chat_model, tie_word_embeddings=True)
mixtral = partial(
    tiny_chat_model, model_class=transformers.MixtralForCausalLM, num_key_value_heads=2, num_local_experts=2
)


def build_model(folder, *overrides, deferred, **info):
    torch.manual_seed(0)
    recipe = load_recipe("default", [*source_overrides("default", model=str(folder)), *overrides])
    return recipe.build_model(DataInfo("test", "language", "", "", 8, 8, **info), deferred=deferred)


def named_tensors(model):
    return {name: each.detach() for name, each in (*model.named_parameters(), *model.named_buffers())}


def assert_same_model(model, expected):
    torch.testing.assert_close(named_tensors(model), named_tensors(expected), rtol=0, atol=0)
    assert [(type(p), p.requires_grad) for p in model.parameters()] == [
        (type(p), p.requires_grad) for p in expected.parameters()
    ]


@pytest.mark.parametrize(
    ("make", "dtype", "weights", "head"),
    [
        (tied, torch.bfloat16, "bf16", None),
        (mixtral, torch.bfloat16, None, None),
        (tiny_encoder, torch.float16, "bf16", "Sequence"),
        (tiny_image_model, torch.float32, None, "Image"),
    ],
    ids=["tied", "fused-experts", "new-head", "resized-head"],
)
def test_weights_buffers_and_random_state_equal_ordinary_loading(tmp_path, make, dtype, weights, head):
    info = {"classes": 3, "model_class": f"AutoModelFor{head}Classification"} if head else {}
    expected = build_model(make(tmp_path, dtype=dtype), "lora.rank=2", deferred=False, **info)
    random_state = torch.get_rng_state()
    model = build_model(tmp_path, "lora.rank=2", deferred=True, **info)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert model.config.to_dict() == expected.config.to_dict()
    cast_weights(model, weights)
    cast_weights(expected, weights)
    model = copy.deepcopy(model)
    assert all(isinstance(p, DeferredTensor) for p in model.parameters() if p.dim() > 1 and not p.requires_grad)
    materialize(model)
    assert_same_model(model, expected)


def test_deferred_loading_supports_models_that_modify_weights_during_loading(tmp_path, monkeypatch):
    tiny_chat_model(tmp_path)
    monkeypatch.setattr(
        transformers.LlamaForCausalLM, "tie_weights", lambda self, **_: self.lm_head.weight.data.mul_(2)
    )
    assert_same_model(build_model(tmp_path, deferred=True), build_model(tmp_path, deferred=False))


def test_a_file_that_disappears_is_reported(tmp_path):
    model = build_model(tiny_chat_model(tmp_path), deferred=True)
    (tmp_path / "model.safetensors").unlink()
    with pytest.raises(ModelError, match="weights cannot be read"):
        materialize(model)


def load_part(_context, folder, degrees):
    """Return the peak bytes of loading this rank's part, as a fraction of the whole model in fp32."""
    mesh, parts = Mesh(Degrees(**degrees), "cpu"), []

    def load_shards(model):
        parts.append(parallelize(model, mesh, loss=find_loss, weigh=len, sample=SAMPLE, micro_batches=2).shards)

    model = build_model(folder, deferred=True)
    assert isinstance(model.lm_head.weight, DeferredTensor)
    whole = 4 * model.num_parameters()
    peak = allocator_peak(partial(load_shards, model))
    load_shards(build_model(folder, deferred=False))
    assert_same_model(*parts)
    return peak / whole


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("make", "degrees"),
    [
        (tied, {"shard": 2}),
        (tied, {"pipeline": 2, "tensor": 2}),
        (mixtral, {"shard": 2, "expert": 2}),
        pytest.param(mixtral, {"pipeline": 2}, marks=pytest.mark.slow),
        pytest.param(
            partial(mixtral, num_local_experts=4), {"shard": 2, "tensor": 2, "expert": 2}, marks=pytest.mark.slow
        ),
    ],
)
def test_peak_loading_memory_is_the_local_shard_plus_about_one_block(pool, tmp_path, make, degrees):
    make(tmp_path, dtype=torch.bfloat16, num_hidden_layers=6, intermediate_size=2048)
    ranks = Degrees(**degrees).ranks
    for fraction in pool.run(load_part, ranks, tmp_path, degrees):
        assert 0.9 / ranks < fraction < 1 / ranks + 0.25


def load_part_with_output(context, folder, degrees):
    with contextlib.redirect_stdout(io.StringIO()) as output:
        fraction = load_part(context, folder, degrees)
    return fraction, output.getvalue()


@pytest.mark.long
def test_unsplit_experts_get_a_warning_whose_advice_splits_them(pool, tmp_path):
    mixtral(tmp_path, dtype=torch.bfloat16, num_hidden_layers=6, intermediate_size=2048)
    (fraction, output), (_, other_output) = pool.run(load_part_with_output, 2, tmp_path, {"tensor": 2})
    assert 0.9 < fraction < 1.25
    assert "--set parallel.expert=2" in output
    assert not other_output
    for fraction, output in pool.run(load_part_with_output, 2, tmp_path, {"tensor": 2, "expert": 2}):
        assert fraction < 0.75
        assert not output


def local_weight_bytes(_context, folder, degrees):
    model = build_model(folder, deferred=True)
    parallel = parallelize(model, Mesh(Degrees(**degrees), "cpu"), loss=find_loss, weigh=len, sample=SAMPLE)
    return sum(parameter.nbytes for parameter in parallel.shards.parameters())


@pytest.mark.parametrize(("replicate", "shard", "expert"), [(1, 1, 1), (1, 1, 2), (2, 1, 2), (1, 2, 2), (1, 2, 4)])
def test_planner_predicts_the_experts_that_a_tensor_parallel_rank_loads(pool, tmp_path, replicate, shard, expert):
    mixtral(tmp_path, num_local_experts=4, intermediate_size=2048)
    job = TrainingJob(find_model(tmp_path), 8, 2, "fp32", trainer=TrainerSettings())
    layout = Layout(tp=2, dp=replicate * shard, ep=expert, shard=3 if shard > 1 else 0)
    predicted = peak_memory(job, cluster_of({"gpu": "a100-80g", "per_node": layout.devices}), layout).weights
    degrees = {"replicate": replicate, "shard": shard, "tensor": 2, "expert": expert}
    loaded = pool.run(local_weight_bytes, layout.devices, tmp_path, degrees)
    assert loaded == pytest.approx([predicted] * layout.devices, rel=0.03)


@pytest.mark.parametrize("make", [tied, mixtral], ids=["tied", "fused-experts"])
def test_sharded_export_does_not_load_the_whole_model_into_memory(tmp_path, monkeypatch, make):
    monkeypatch.setattr(export_shards, "SHARD_BYTES", 1)
    base, out = make(tmp_path / "base", dtype=torch.bfloat16, num_hidden_layers=6), tmp_path / "out"
    out.mkdir()
    model = build_model(base, deferred=True)
    assert allocator_peak(lambda: export_shards.save_model(model, out, print)) < 0.5 * 4 * model.num_parameters()
    assert len(list(out.glob("model-*-of-00007.safetensors"))) == 7
    expected = build_model(base, deferred=False)
    assert_same_model(transformers.AutoModelForCausalLM.from_pretrained(out), expected)
    reloaded = build_model(out, deferred=True)
    materialize(reloaded)
    assert_same_model(reloaded, expected)


@pytest.mark.parametrize("bias", [False, True])
def test_frozen_bf16_weights_compute_in_fp32_without_a_copy_of_the_model(bias):
    model = nn.Sequential(*(nn.Linear(512, 512, bias=bias) for _ in range(6))).requires_grad_(False)
    cast_weights(model, "bf16")
    x = torch.randn(2, 3, 512, requires_grad=True)
    (expected,) = torch.autograd.grad(copy.deepcopy(model).float()(x).square().sum(), x)

    def forward_backward():
        with weights_in_fp32(model):
            model(x).square().sum().backward()

    assert allocator_peak(forward_backward) < 2.5 * 4 * 512**2
    assert torch.equal(x.grad, expected)


def test_user_code_can_copy_and_inspect_upcast_weights():
    model = nn.ModuleList([nn.Linear(512, 512), nn.Embedding(512, 512, max_norm=1.0)]).bfloat16().requires_grad_(False)
    expected = model[0].weight.float()
    with weights_in_fp32(model):
        assert torch.equal(model[0].weight.expand(1, -1, -1).clone().add_(1)[0], expected + 1)
        assert model[0].weight[0].numpy().tolist() == model[0].weight[0].tolist() == expected[0].tolist()
        assert model[1](IDS).norm(dim=-1).max() < 1.001
    with weights_in_fp32(torch.compile(model[0], backend="eager")):
        assert type(model[0].weight) is torch.Tensor


@pytest.mark.parametrize("name", ["eager", "sdpa"])
def test_the_attention_implementation_takes_effect(tmp_path, name):
    model = build_model(tiny_chat_model(tmp_path), f"model.attn_implementation={name}", deferred=True)
    with torch.autograd.profiler.profile() as profile:
        model(IDS)
    assert any("scaled_dot_product" in event.name() for event in profile.kineto_results.events()) == (name == "sdpa")


def load_with_holes(context):
    """Load about 500 MB of weights, and return the growth of the resident memory relative to their size."""
    keep_freed_memory()
    sizes = [(1 << 20) + 4096 * number for number in range(104)]  # No weight fits into an earlier one's read buffer.
    like = partial(torch.empty, device="meta")
    model = nn.ParameterList(DeferredTensor(partial(torch.ones, size), like(size), device="cpu") for size in sizes)
    return_free_pages()
    before = process_bytes()["VmRSS"]
    materialize(model)
    return (process_bytes()["VmRSS"] - before) / (4 * sum(sizes))


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's heap is trimmed")
def test_read_buffers_do_not_stay_resident_between_the_weights(pool):
    [growth] = pool.run(load_with_holes, 1)
    assert growth < 1.25
