"""Streamed frozen weights give the results of resident ones, in a bounded amount of device memory."""

import copy
import gc
import pickle
import weakref

import pytest
import torch

import simulated_cuda
from simulated_cuda.hazards import take_hazards
from support.families import FAMILIES, VISION_FAMILIES, tiny_checkpoint
from support.lora_runs import IDS, run_settings
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ModelError
from trainingkit.models import streaming
from trainingkit.models.deferred import DeferredTensor, StreamedTensor
from trainingkit.models.fused import FUSED, find_fusions
from trainingkit.models.streaming import retry_with_streaming, weight_stream
from trainingkit.sync.alignment import align_model
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model, prepare_local_model

CPU, GPU = torch.device("cpu"), torch.device("cuda", 0)
WIDE = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 6, "head_dim": 16}
NO_ROOM, NF4, EVERYTHING = "memory.budget=1kB", "model.quantization=nf4", 1 << 60


class Replica:
    """A LoRA model with random adapters. With `resident`, it is loaded without any of the streaming code."""

    def __init__(self, folder, base, *settings, device=CPU, resident=False, checkpointing="full"):
        recipe = load_recipe("finetune", run_settings(folder, base, "memory.chunked_loss=on", *settings))
        self.model, self.device = build_initial_model(recipe, open_data(recipe).info).train(), device
        for name, parameter in self.model.named_parameters():
            if "lora_B" in name:
                parameter.data = 0.05 * torch.randn(parameter.shape)
        options = {"checkpointing": checkpointing, "tokens": None if resident else IDS.numel()}
        self.compute = prepare_local_model(self.model, recipe, device, **options)
        self.model.to(device)
        for fusion in find_fusions(self.model) if recipe.run.fused_kernels != "off" else ():
            fusion.install(FUSED)
        self.stream = weight_stream(self.model)

    def gradients(self, ids=IDS):
        """Run a forward and a backward pass, and return all gradients as one CPU vector."""
        self.model.zero_grad()
        torch.manual_seed(0)
        with self.compute.weights():
            with self.compute.forward():
                self.loss = self.model(input_ids=ids.to(self.device), labels=ids.to(self.device), use_cache=False).loss
            self.loss.backward()
        return torch.cat([each.grad.flatten().cpu() for each in self.model.parameters() if each.grad is not None])


def assert_equal(actual, expected):
    assert expected.any() and (actual - expected).norm() <= 1e-5 * expected.norm()


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    """Return the folder of a tiny bf16 Llama with tied embeddings."""
    folder = tmp_path_factory.mktemp("base")
    return tiny_checkpoint(folder, "llama", dtype=torch.bfloat16, tie_word_embeddings=True, **WIDE)


QUICK = ("gpt2", "qwen3_moe", "gemma3")


@pytest.mark.parametrize(
    "family",
    [each if each in QUICK else pytest.param(each, marks=pytest.mark.slow) for each in (*FAMILIES, *VISION_FAMILIES)],
)
def test_streaming_keeps_the_gradients_of_each_family(tmp_path, family):
    base = tiny_checkpoint(tmp_path / "base", family)
    streamed = Replica(tmp_path, base, NO_ROOM)
    assert streamed.stream.streamed_blocks and not streamed.stream.releasable_bytes
    assert isinstance(streamed.model.get_input_embeddings().weight, StreamedTensor)
    assert_equal(streamed.gradients(), Replica(tmp_path, base, resident=True).gradients())


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("settings", "checkpointing"),
    [
        (["precision.frozen=fp32"], "none"),
        (["precision.compute=bf16"], "full"),
        ([NF4], "full"),
        ([NF4, "lora.dropout=0.2"], "full"),
        (["lora.dora=true", "run.fused_kernels=off"], "selective"),
        (["data.added_tokens=['<new>']"], "full"),
    ],
)
def test_streaming_can_begin_at_loading_or_between_passes(tmp_path, base, settings, checkpointing):
    expected = Replica(tmp_path, base, *settings, resident=True, checkpointing=checkpointing).gradients()
    assert_equal(Replica(tmp_path, base, *settings, NO_ROOM, checkpointing=checkpointing).gradients(), expected)
    replica = Replica(tmp_path, base, *settings, checkpointing=checkpointing)
    parameters = [*map(id, replica.model.parameters())]
    assert not any(isinstance(each, DeferredTensor) for each in replica.model.parameters())
    assert_equal(replica.gradients(), expected)
    assert replica.stream.release(1) and replica.stream.describe().startswith("3 of 6 frozen blocks are streamed")
    assert_equal(replica.gradients(), expected)
    assert replica.stream.releasable_bytes == replica.stream.release(EVERYTHING) > replica.stream.release(1) == 0
    assert [*map(id, replica.model.parameters())] == parameters


def test_a_streamed_model_can_be_copied_and_pickled(tmp_path, base):
    replica = Replica(tmp_path, base, NO_ROOM, "run.fused_kernels=off", "precision.frozen=fp32")
    expected = replica.gradients()
    for replica.model in (copy.deepcopy(replica.model), pickle.loads(pickle.dumps(replica.model))):  # noqa: B020
        assert_equal(replica.gradients(), expected)


def test_weight_streaming_detects_a_replaced_checkpoint_file(tmp_path):
    base = tiny_checkpoint(tmp_path / "base", "llama")
    streamed, loaded = Replica(tmp_path, base, NO_ROOM), Replica(tmp_path, base)
    expected = loaded.gradients()
    assert "the checkpoint's files" in streamed.stream.describe()
    tiny_checkpoint(base, "llama", initializer_range=0.1)
    with pytest.raises(ModelError, match="the file has changed"):
        streamed.gradients()
    loaded.stream.release(EVERYTHING)
    assert_equal(loaded.gradients(), expected)


def test_an_unwritable_cache_is_reported_and_the_advice_works(tmp_path, base, monkeypatch):
    replica = Replica(tmp_path, base, NF4)
    expected = replica.gradients()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "chats.jsonl"))
    with pytest.raises(ModelError, match="cannot be written to disk"):
        replica.stream.release(EVERYTHING)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert replica.stream.release(EVERYTHING)
    assert_equal(replica.gradients(), expected)


def gradients_after_alignment(context, bases):
    """Load each rank's own base, synchronize the weights across ranks, and return the gradients with streaming."""
    replica = Replica(context.tmp / str(context.rank), bases[context.rank])
    replica.stream.release(1)
    align_model(replica.model, context.group, buffers=False)
    replica.stream.release(EVERYTHING)
    return replica.gradients()


@pytest.mark.long
def test_weight_streaming_uses_rank_0_weights_instead_of_the_local_checkpoint(tmp_path, base, pool):
    other = tiny_checkpoint(
        tmp_path / "other", "llama", dtype=torch.bfloat16, tie_word_embeddings=True, initializer_range=0.1, **WIDE
    )
    for gradients in pool.run(gradients_after_alignment, 2, [base, other]):
        assert_equal(gradients, Replica(tmp_path, base, resident=True).gradients())


def test_a_large_head_is_upcast_in_slices_with_the_same_result():
    weight, hidden = torch.randn(40_001, 4).bfloat16(), torch.randn(3, 4)
    upcast = StreamedTensor(lambda: weight, weight).float()
    torch.testing.assert_close(torch.nn.functional.linear(hidden, upcast), hidden @ weight.float().T)


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.parametrize(
    ("settings", "has_host_memory", "source"),
    [
        ([], True, "host memory"),
        (["precision.frozen=fp32", "run.fused_kernels=off"], False, "the checkpoint's files"),
        ([NF4], True, "host memory"),
        ([NF4], False, "a temporary file"),
    ],
)
def test_releasing_weights_frees_the_reported_amount_of_gpu_memory(
    tmp_path, base, monkeypatch, settings, has_host_memory, source
):
    monkeypatch.setattr(streaming, "available_memory", lambda: EVERYTHING * has_host_memory)
    replica = Replica(tmp_path, base, "precision.compute=bf16", *settings, device=GPU)
    expected = replica.gradients()

    def measure_peak_bytes():
        del replica.loss
        gc.collect()
        torch.cuda.reset_peak_memory_stats()
        assert_equal(replica.gradients(), expected)
        return torch.cuda.max_memory_allocated()

    limit = measure_peak_bytes()
    for nbytes in (1, EVERYTHING):
        limit -= replica.stream.release(nbytes)
        assert measure_peak_bytes() <= limit
    assert f"streamed from {source}" in replica.stream.describe()


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.parametrize(("spare_bytes", "is_pinned"), [(1 << 16, True), (50_000, False)])
def test_a_streamed_weight_is_pinned_if_its_rounded_size_is_spare(monkeypatch, spare_bytes, is_pinned):
    monkeypatch.setattr(streaming, "total_memory", lambda: 0)
    monkeypatch.setattr(streaming, "available_memory", lambda: streaming.MIN_HOST_RESERVE + spare_bytes)
    model = torch.nn.Sequential(*(torch.nn.Linear(100, 100) for _ in range(8))).requires_grad_(False)
    streaming.load_within(model, GPU, 0, blocks=list(model), frozen=dict(model.named_parameters()))
    sources, copy_ = [], torch.Tensor.copy_

    def record(self, source, **options):
        sources.append(source.is_pinned())
        return copy_(self, source, **options)

    monkeypatch.setattr(torch.Tensor, "copy_", record)
    model(torch.ones(100, device=GPU))
    assert set(sources) == {is_pinned} and ("unpinned" in weight_stream(model).describe()) != is_pinned


@pytest.mark.gpu(1, simulated=True)
def test_prefetching_copies_each_block_at_most_twice_and_adds_no_host_wait(tmp_path, base, monkeypatch):
    monkeypatch.setattr(streaming, "available_memory", lambda: EVERYTHING)
    replica = Replica(tmp_path, base, "precision.compute=bf16", device=GPU)
    with simulated_cuda.trace() as resident:
        replica.gradients()
    replica.stream.release(replica.stream.releasable_bytes // 2)
    with simulated_cuda.trace() as streamed:
        replica.gradients()
    assert 1 < (streamed.host_to_device_bytes - resident.host_to_device_bytes) / replica.stream.streamed_bytes <= 2
    assert len(streamed.synchronizations) == len(resident.synchronizations)


@pytest.mark.gpu(1, simulated=True)
def test_a_pass_that_runs_out_of_memory_is_retried_with_more_streaming(tmp_path, base, monkeypatch):
    replica = Replica(tmp_path, base, "precision.frozen=fp32", "lora.rank=1", device=GPU)
    expected = replica.gradients(IDS[:1, :8])
    gc.collect()
    monkeypatch.setenv("SIMULATED_CUDA_MEMORY", str(torch.cuda.memory_allocated() - 200_000))
    assert_equal(retry_with_streaming(replica.model, lambda: replica.gradients(IDS[:1, :8])), expected)
    assert len(replica.stream.streamed_blocks) > 3


@pytest.mark.gpu(1, simulated=True)
def test_memory_of_a_dropped_prefetch_is_not_reused_during_its_copy(tmp_path, base, monkeypatch):
    monkeypatch.setattr(streaming, "available_memory", lambda: EVERYTHING)
    replica = Replica(tmp_path, base, "precision.compute=bf16", device=GPU)
    replica.stream.release(replica.stream.releasable_bytes // 2)
    with torch.no_grad():
        replica.stream.streamed_blocks[0].mlp.down_proj.weight.sum()  # This prefetches the next block.
    replica.stream._reader.shutdown()
    stream = weakref.ref(replica.stream)
    del replica
    gc.collect()
    assert stream() is None
    _reused = [torch.zeros(size, device=GPU) for size in (1024, 2048, 4096, 8192) for _ in range(100)]
    assert not take_hazards()
