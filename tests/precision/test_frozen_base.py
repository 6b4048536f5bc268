"""A frozen bf16 base takes two bytes per weight without changing results, and a T4 multiplies it in fp16."""

from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch.utils._python_dispatch import TorchDispatchMode

from support.families import FAMILIES, VISION_FAMILIES, tiny_checkpoint
from support.lora_runs import IDS, logits, run_settings, train
from trainingkit.cluster.transfer import tensor_digest
from trainingkit.config.recipe import load_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.models.deferred import values_of
from trainingkit.precision.build import build_compute
from trainingkit.precision.matmuls import Autocast, FormatOption
from trainingkit.recovery.pretrained import pretrained_digests
from trainingkit.trainer.callbacks import Callback
from trainingkit.trainer.memory.footprint import build_on_meta
from trainingkit.trainer.setup.prepare_model import build_initial_model, cast_for_prediction, prepare_local_model
from trainingkit.trainer.trained.load import load_trained
from trainingkit.trainer.trainer import Trainer

CPU = torch.device("cpu")
INFO = DataInfo("test", "language", "", "", 8, 8)
WIDE = {"hidden_size": 64, "intermediate_size": 128}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Save a tiny bf16 Llama checkpoint as the base model for fine-tuning."""
    return tiny_checkpoint(tmp_path_factory.mktemp("base"), "llama", dtype=torch.bfloat16, **WIDE)


def frozen_dtypes(model):
    return {str(p.dtype) for p in model.parameters() if not p.requires_grad and p.dim() > 1}


def dtypes_in_training(settings):
    """Train, and return the dtypes of the frozen matrices as the trainer holds them."""
    seen = set()

    class DtypeRecorder(Callback):
        def on_step_end(self, kit, _metrics):
            seen.update(frozen_dtypes(kit.model))

    Trainer("finetune", settings, callbacks=[DtypeRecorder()]).fit()
    return seen


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("settings", "dtype"),
    [
        (["precision.compute=bf16"], "torch.bfloat16"),
        (["precision.compute=fp32"], "torch.float32"),
        (["precision.compute=bf16", "precision.frozen=fp32"], "torch.float32"),
        (["precision.compute=bf16", "precision.weights=fp32"], "torch.float32"),
        (["precision.compute=fp32", "precision.frozen=checkpoint"], "torch.bfloat16"),
    ],
)
def test_training_and_the_memory_prediction_choose_the_same_dtype(tmp_path, base, settings, dtype):
    settings = run_settings(tmp_path, base, *settings)
    recipe = load_recipe("finetune", settings)
    predicted = build_on_meta(lambda: recipe.build_model(INFO, weights=False))
    cast_for_prediction(predicted, recipe, on_gpu=False)
    assert dtypes_in_training(settings) == frozen_dtypes(predicted) == {dtype}


@pytest.mark.parametrize(
    "compute", ["bf16", *(pytest.param(name, marks=pytest.mark.long) for name in ("fp16", "fp32"))]
)
def test_the_dtype_of_the_base_does_not_change_training(tmp_path, base, compute):
    settings = ("run.steps=2", f"precision.compute={compute}")
    narrow, wide = (
        train(tmp_path / kind, base, *settings, f"precision.frozen={kind}") for kind in ("checkpoint", "fp32")
    )
    assert logits(narrow).equal(logits(wide))


@pytest.mark.slow
@pytest.mark.parametrize("family", [*FAMILIES, *VISION_FAMILIES])
@pytest.mark.parametrize(("dtype", "other"), [(torch.bfloat16, "fp16"), (torch.float16, "bf16")])
def test_every_family_runs_on_a_16_bit_base_in_every_compute_format(tmp_path, family, dtype, other):
    base = tiny_checkpoint(tmp_path / "base", family, dtype=dtype)
    losses = []
    for frozen, kind in (("fp32", "fp32"), ("auto", "fp32"), ("auto", other)):
        settings = run_settings(tmp_path, base, f"precision.frozen={frozen}", f"precision.compute={kind}")
        recipe = load_recipe("finetune", settings)
        model = build_initial_model(recipe, INFO)
        compute = prepare_local_model(model, recipe, CPU)
        with compute.weights():
            with compute.forward():
                loss = model(input_ids=IDS, labels=IDS).loss
            loss.backward()
        losses.append(loss.item())
    assert losses[1] == pytest.approx(losses[0], rel=1e-6)
    assert losses[2] == pytest.approx(losses[0], rel=1e-2)


@pytest.mark.long_variants
@pytest.mark.parametrize("compute", ["bf16", "fp16"])
def test_an_fp16_base_stays_in_fp16_without_changing_training(tmp_path, compute):
    base, results = tiny_checkpoint(tmp_path / "base", "llama", dtype=torch.float16), []
    for frozen, dtype in (("auto", "torch.float16"), ("fp32", "torch.float32")):
        settings = run_settings(tmp_path / frozen, base, f"precision.compute={compute}", f"precision.frozen={frozen}")
        assert dtypes_in_training(settings) == {dtype}
        results.append(logits(load_trained(tmp_path / frozen / "run", deferred=True).model))
    assert torch.equal(*results)


def test_a_matrix_that_the_checkpoint_holds_in_fp32_is_not_rounded(tmp_path):
    base = tiny_checkpoint(tmp_path / "base", "mixtral", dtype=torch.bfloat16)
    tensors = load_file(base / "model.safetensors")
    save_file(tensors | {"lm_head.weight": torch.randn(320, 32)}, base / "model.safetensors", {"format": "pt"})
    recipe = load_recipe("finetune", run_settings(tmp_path, base, "precision.compute=bf16"))
    model = build_initial_model(recipe, INFO)
    before = {name: values_of(model.get_parameter(name)).clone() for name in pretrained_digests(model)}
    assert pretrained_digests(model) == {name: tensor_digest(values) for name, values in before.items()}
    prepare_local_model(model, recipe, CPU)
    assert all(model.get_parameter(name).float().equal(values) for name, values in before.items())
    assert model.model.layers[0].mlp.experts.down_proj.dtype == torch.bfloat16


def train_as_rank(context, folder, base, extra):
    """Train in bf16 on rank 0 and in fp32 on rank 1. Return the dtypes of the frozen matrices."""
    compute = ("bf16", "fp32")[context.rank]
    settings = run_settings(folder, base, f"precision.compute={compute}", "sync.codec=none", *extra)
    return dtypes_in_training(settings)


@pytest.mark.parametrize("extra", [(), pytest.param(("parallel.shard=2",), marks=pytest.mark.long)])
def test_frozen_base_dtype_is_equal_on_ranks_with_different_compute_dtypes(tmp_path, pool, base, extra):
    run_settings(tmp_path, base)  # writes the data before the ranks read it
    assert pool.run(train_as_rank, 2, tmp_path, base, extra) == [{"torch.bfloat16"}] * 2


class MatmulWork(TorchDispatchMode):
    """Counts the scalar multiplications in matmuls, by dtype."""

    def __init__(self):
        super().__init__()
        self.work = dict.fromkeys((torch.float16, torch.float32), 0)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket.__name__ in ("mm", "addmm", "addmm_"):
            left, right = args[-2:]
            self.work[left.dtype] += left.numel() * right.shape[1]
        return func(*args, **(kwargs or {}))


def patch_t4_formats():
    """Return a patch that offers only fp16 and fp32, as on an NVIDIA T4."""
    formats = [FormatOption("fp16", Autocast("cpu", torch.float16)), FormatOption("fp32")]
    return mock.patch("trainingkit.precision.build.available_formats", return_value=formats)


def step_without_bf16(tmp_path, base, *settings):
    """Run three steps without bf16. Return the last one's fp16 matmul share and MLP weights saved for backward."""
    recipe = load_recipe("finetune", run_settings(tmp_path, base, "precision.compute=auto", "lora.rank=1", *settings))
    model = build_initial_model(recipe, INFO)
    prepare_local_model(model, recipe, CPU)
    with patch_t4_formats():
        compute = build_compute(recipe.precision, "fp32", CPU, model, max_reduce=list, gather=lambda offer: [offer])
    assert compute.needs_scaling
    losses, saved = [], []
    for _ in range(3):
        saved.clear()
        with MatmulWork() as matmuls, compute.weights():
            with (
                compute.forward(),
                torch.autograd.graph.saved_tensors_hooks(lambda x: saved.append(x) or x, lambda x: x),
            ):
                loss = model(input_ids=IDS, labels=IDS).loss
            (1024 * loss).backward()
        compute.after_step(loss.item(), committed=True)
        losses.append(loss.item())
    assert losses[-1] == pytest.approx(losses[0], rel=2e-3)
    mlp_weights = [each for each in saved if each.dim() == 2 and each.numel() == 64 * 128]
    return matmuls.work[torch.float16] / sum(matmuls.work.values()), mlp_weights


def test_a_t4_runs_4_bit_layers_and_the_head_in_fp16(tmp_path, base):
    share, _ = step_without_bf16(tmp_path, base, "model.quantization=nf4")
    assert share > 0.9


def test_a_t4_saves_no_fp16_copies_of_a_bf16_base(tmp_path, base):
    share, weights = step_without_bf16(tmp_path, base)
    assert share > 0.9
    assert {each.dtype for each in weights} == {torch.bfloat16}


@pytest.mark.long
@pytest.mark.parametrize("quantization", [[], ["model.quantization=nf4"]])
def test_the_trainer_keeps_a_t4_in_fp16_with_packing_and_fused_kernels(tmp_path, base, quantization):
    matmuls, shares = MatmulWork(), []

    class Fp16ShareRecorder(Callback):
        def on_step_end(self, _kit, _metrics):
            shares.append(matmuls.work[torch.float16] / sum(matmuls.work.values()))
            matmuls.work = dict.fromkeys(matmuls.work, 0)

    settings = ["precision.compute=auto", "precision.frozen=checkpoint", "lora.rank=1", "run.steps=5", *quantization]
    no_bf16 = mock.patch("trainingkit.trainer.session.session.has_fast_bf16", return_value=False)
    with patch_t4_formats(), no_bf16, matmuls:
        Trainer("finetune", run_settings(tmp_path, base, *settings), callbacks=[Fp16ShareRecorder()]).fit()
    assert shares[-1] > 0.9


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.parametrize(
    ("capability", "extra", "dtypes"),
    [
        ("8.0", "data.added_tokens=parcel", {"torch.bfloat16"}),
        ("7.5", "precision.auto_fp16=false", {"torch.bfloat16"}),
        ("7.5", "run.steps=4", {"torch.bfloat16", "torch.float16"}),
    ],
)
def test_a_gpu_keeps_the_base_in_16_bits_by_default(tmp_path, base, monkeypatch, capability, extra, dtypes):
    monkeypatch.setenv("SIMULATED_CUDA_CAPABILITY", capability)
    settings = run_settings(tmp_path, base, "precision.compute=auto", "run.device=auto", extra)
    assert dtypes_in_training(settings) == dtypes
