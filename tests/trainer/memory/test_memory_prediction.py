"""Predicted memory matches manual counts and real steps, and suggested remedies suit the recipe."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from ranks import Context, Pool
from support.tensor_meter import TensorMeter
from trainingkit.compat.distributed import forget_meshes
from trainingkit.config.compatibility import check_compatibility
from trainingkit.config.recipe import KitConfig, Recipe, load_recipe
from trainingkit.kernels.reference.adamw import encoded_bytes
from trainingkit.optim.small_states import small_states
from trainingkit.trainer.memory.accounting import (
    ACTIVATIONS,
    EXCHANGE,
    PARAMETERS,
    STATES,
    MemoryAccounting,
    find_remedies,
)
from trainingkit.trainer.memory.budget import before_large_gradients
from trainingkit.trainer.memory.worker_peak import WorkerPeak, estimate_peak
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import prepare_local_model
from trainingkit.trainer.worker_memory import HostMemory

SMALL = ("model.layers=2", "model.hidden=64", "model.feed_forward=96", "data.seq_len=64", "precision.compute='fp32'")
WORDS = ("data.kind=text", "snapshot.every=0")


@pytest.fixture
def words(tmp_path: Path) -> Path:
    """Write a small text corpus, and return its path."""
    path = tmp_path / "words.txt"
    path.write_text("".join(f"the number {n} and its square {n * n}\n" for n in range(900)))
    return path


def load_small_recipe(words: Path, *more: str) -> Recipe:
    return load_recipe("default", [*SMALL, *WORDS, f"data.path='{words}'", *more])


def predict_on_cpu(recipe: Recipe, ranks: int = 1) -> WorkerPeak:
    return estimate_peak(recipe, open_data(recipe).info, HostMemory(1 << 40, (), ranks))


def test_parameter_and_state_bytes_match_a_manual_count(words: Path) -> None:
    recipe = load_small_recipe(words)
    count = recipe.model_section().parameter_count(recipe.data_section().open().info)
    assert count is not None
    plain, tight = predict_on_cpu(recipe), predict_on_cpu(load_small_recipe(words, "optimizer.states=8bit"))
    assert 4 * count <= plain.parts[PARAMETERS] <= 4 * count + 4096, "and the table of rotary positions"
    vectors = 5 * 64  # two norms a layer and the last one: too small for 8 bits
    assert 8 * count <= plain.parts[STATES] <= 8 * count + 4 * 30, "and each tensor's count of steps"
    assert (
        tight.parts[STATES]
        <= 2 * encoded_bytes(count - vectors) + 8 * vectors + 2 * 66 * 30
        < 0.3 * plain.parts[STATES]
    )


def test_predicted_activation_memory_scales_linearly_with_batch_size(words: Path) -> None:
    one, two = (
        predict_on_cpu(load_small_recipe(words, f"batch.size={size}")).phases["step"][ACTIVATIONS] for size in (8, 16)
    )
    assert two == pytest.approx(2 * one, rel=0.1)


@pytest.mark.long
def test_compression_adds_residuals_to_the_buckets(words: Path) -> None:
    plain, int4 = (
        predict_on_cpu(load_small_recipe(words, f"sync.codec='{codec}'"), ranks=2)
        for codec in ("none", "all|int4(block=64)")
    )
    assert EXCHANGE not in predict_on_cpu(load_small_recipe(words)).parts
    weights = plain.parts[PARAMETERS]
    assert EXCHANGE not in plain.parts, "the gradients are the buckets"
    assert plain.parts["gradients"] == pytest.approx(weights, rel=0.01)
    assert int4.parts[EXCHANGE] == pytest.approx(2 * weights, rel=0.01), "the residual and its pending copy"
    local = predict_on_cpu(load_small_recipe(words, "sync.codec='every(4)|all|int4'"), ranks=2)
    assert local.phases["step"][EXCHANGE] == pytest.approx(2 * weights, rel=0.01), "the shared weights and the residual"


def test_data_dependent_model_is_counted_without_running_it(words: Path, tmp_path: Path) -> None:
    (tmp_path / "looks.py").write_text(
        "import torch\nfrom torch import nn\n\n\nclass Looks(nn.Module):\n"
        "    def __init__(self):\n        super().__init__()\n        self.table = nn.Embedding(256, 256)\n\n"
        "    def forward(self, input_ids, labels):\n"
        "        scores = self.table(input_ids)\n"
        "        if scores.abs().sum().item() < 0:\n            raise ValueError\n"
        "        return nn.functional.cross_entropy(scores.mT, labels)\n"
    )
    recipe = load_small_recipe(words)
    recipe = recipe.model_copy(update={"model": {"kind": "python", "ref": f"{tmp_path / 'looks.py'}:Looks"}})
    prediction = predict_on_cpu(recipe)
    assert prediction.parts[PARAMETERS] == 4 * 256 * 256


@pytest.mark.long
@pytest.mark.parametrize(
    ("axis", "low", "high"),
    [("shard", 0.95, 1.05), ("context", 0.5, 0.65), ("tensor", 0.6, 1.05), ("pipeline", 0.1, 0.5)],
)
def test_model_parallelism_reduces_predicted_parameter_and_activation_memory(
    words: Path, axis: str, low: float, high: float
) -> None:
    whole = predict_on_cpu(load_small_recipe(words)).phases["step"]
    part = predict_on_cpu(load_small_recipe(words, f"parallel.{axis}=2", "parallel.micro_batches=4"), ranks=2)
    assert part.parts[PARAMETERS] == pytest.approx(whole[PARAMETERS] / 2, rel=0.01)
    assert part.parts[STATES] == pytest.approx(2 * part.parts[PARAMETERS], rel=0.01)
    assert low < part.phases["step"][ACTIVATIONS] / whole[ACTIVATIONS] < high


@pytest.mark.long
@pytest.mark.parametrize("setting", ["optimizer.kind=muon", "lora.rank=4", "memory.chunked_loss=on"])
def test_predicted_step_memory_bounds_the_measured_peak(words: Path, setting: str) -> None:
    recipe = load_small_recipe(words, setting)
    prediction, info = predict_on_cpu(recipe), recipe.data_section().open().info
    with TensorMeter() as meter:
        model, ids = recipe.build_model(info), torch.zeros(8, 64, dtype=torch.int64)
        prepare_local_model(model, recipe, ids.device)
        optimizer = recipe.optimizer_section().build(model)
        for _ in range(2):
            optimizer.zero_grad()
            model(input_ids=ids, labels=ids).loss.backward()
            optimizer.step()
    step = prediction.phases["step"]
    estimated = sum(step[name] for name in (PARAMETERS, STATES, ACTIVATIONS, "gradients"))
    assert meter.peak_bytes() <= estimated <= 1.5 * meter.peak_bytes()


@pytest.mark.long
def test_frozen_base_memory_is_predicted_from_the_storage_dtype(words: Path, tmp_path: Path) -> None:
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 512, "intermediate_size": 512, "num_hidden_layers": 2, "vocab_size": 256}
    LlamaForCausalLM(LlamaConfig(**sizes)).save_pretrained(tmp_path / "base")
    base = (f"model={{kind='hf', path='{tmp_path / 'base'}'}}", "data.raw=true", "data.seq_len=4", "lora.rank=1")
    layers, rest = 14 * 512 * 512, 2 * 256 * 512 + 14 * 1024
    for setting, stored in (
        ("precision.weights=bf16", 2 * (layers + rest)),
        ("model.quantization=nf4", 4.5 / 8 * layers + 4 * rest),
    ):
        prediction = predict_on_cpu(
            load_recipe("default", [*WORDS, f"data.path='{words}'", "precision.compute=fp32", *base, setting])
        )
        assert prediction.parts[PARAMETERS] == pytest.approx(stored, rel=0.01)
        assert prediction.phases["step"][ACTIVATIONS] < 2 * layers, "no fp32 copy of the base is kept"


@pytest.mark.parametrize(("rows", "expected"), [(1 << 13, [None]), (64, [])])
def test_free_pages_are_released_before_a_large_embedding_gradient(rows: int, expected: list[None]) -> None:
    embedding, seen = torch.nn.Embedding.from_pretrained(torch.zeros(rows, 1024), freeze=False), []
    before_large_gradients(embedding, lambda: seen.append(embedding.weight.grad))
    embedding(torch.tensor([1])).sum().backward()
    assert seen == expected


def test_memory_advice_prefers_the_cheapest_sufficient_remedy(words: Path) -> None:
    held = {PARAMETERS: 100, "gradients": 100, STATES: 200, ACTIVATIONS: 600}
    recipe = load_small_recipe(words)
    first, *rest = find_remedies(held, recipe, ranks=4, blocks=4)
    assert first.settings == ("batch.size=4", "step.accumulate=2") and first.saves == 300
    assert len(rest) == 2
    assert find_remedies(held, recipe, ranks=4, blocks=4, missing=299)[0] == first
    budget = next(
        way for way in find_remedies(held, recipe, ranks=1, blocks=4, limit=3 * 10**9) if "budget" in str(way)
    )
    assert budget.settings == ("memory.budget=3000MB",), "of the whole process"
    few = {**held, ACTIVATIONS: 0}
    assert (
        next(way.settings[0] for way in find_remedies(few, recipe, ranks=4, blocks=4, missing=200))
        == "parallel.shard=4"
    )
    tight = load_small_recipe(words, "optimizer.states=8bit")
    assert any("shard" in str(way) for way in find_remedies(few, tight, ranks=4, blocks=4))
    for way in find_remedies(held, recipe, ranks=4, blocks=4):  # what is advised can be typed
        load_small_recipe(words, *way.settings)


@pytest.mark.parametrize("axes", [("shard=2",), ("pipeline=2", "replicate=2"), ("tensor=2", "recompute=full")])
def test_remedies_for_a_parallel_model_are_compatible_with_its_mesh(words: Path, axes: tuple[str, ...]) -> None:
    held = {PARAMETERS: 100, "gradients": 100, STATES: 200, ACTIVATIONS: 600}
    recipe = load_small_recipe(words, *(f"parallel.{axis}" for axis in axes))
    ways = find_remedies(held, recipe, ranks=4, blocks=4)
    assert [way.settings[0].split("=")[0] for way in ways] == [
        "batch.size",
        *(["parallel.recompute"] if "recompute=full" not in axes else []),
        "parallel.shard",
        *(["optimizer.states"] if "recompute=full" in axes else []),
    ]
    for way in ways:
        check_compatibility(
            load_small_recipe(words, *(f"parallel.{axis}" for axis in axes), *way.settings), world_size=4
        )


def test_a_budget_beyond_free_memory_is_lowered(words: Path) -> None:
    held, recipe = {ACTIVATIONS: 6 * 10**9}, load_small_recipe(words, "memory.budget=9GB")
    typed = [way.settings for way in find_remedies(held, recipe, ranks=1, blocks=4, limit=3 * 10**9)]
    assert ("memory.budget=3000MB",) in typed
    assert not any("budget" in str(way) for way in find_remedies(held, recipe, ranks=1, blocks=4))


def shard_memory(context: Context) -> dict[str, int]:
    """Take one AdamW step on an FSDP2-sharded layer, and return this rank's accounted bytes by category."""
    forget_meshes()
    model = torch.nn.Linear(64, 64, bias=False)
    fully_shard(model, mesh=init_device_mesh("cpu", (context.world_size,)))
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(2, 64)).sum().backward()
    optimizer.step()
    return MemoryAccounting(model, optimizer, torch.device("cpu"), KitConfig(), ranks=context.world_size).parts(0)


def test_memory_accounting_counts_only_local_shards(pool: Pool) -> None:
    for held in pool.run(shard_memory, 2):
        assert held[PARAMETERS] == held["gradients"] == 4 * 64 * 64 // 2
        assert held[STATES] == 2 * held[PARAMETERS] + 4, "and the count of steps"


def test_restored_states_are_not_counted_as_process_overhead(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trainingkit.trainer.memory.accounting.process_bytes", lambda: {"VmRSS": 10**9})
    model = torch.nn.Linear(2048, 2048)
    optimizer = torch.optim.AdamW(model.parameters())
    model(torch.ones(1, 2048)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    held = MemoryAccounting(model, optimizer, torch.device("cpu"), KitConfig(), ranks=1).parts(0)
    assert held[STATES] > 30e6
    assert sum(held.values()) == 10**9


def test_8bit_states_are_suggested_only_for_supported_optimizers() -> None:
    model = torch.nn.Linear(64, 64)
    adamw, small_adamw, adagrad = (
        torch.optim.AdamW(model.parameters()),
        small_states(torch.optim.AdamW(model.parameters())),
        torch.optim.Adagrad(model.parameters()),
    )
    for optimizer, offered in ((adamw, True), (small_adamw, False), (adagrad, False)):
        model(torch.ones(2, 64)).sum().backward()
        optimizer.step()
        held = MemoryAccounting(model, optimizer, torch.device("cpu"), KitConfig(), ranks=1)
        assert ("small_states" in held.advice(0)) is offered, type(optimizer)


def test_balancing_is_suggested_only_where_it_applies() -> None:
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for ranks, balance, offered in ((1, "off", False), (2, "off", True), (2, "auto", False)):
        held = MemoryAccounting(model, optimizer, torch.device("cpu"), KitConfig(balance=balance), ranks=ranks)
        told = held.explain_error(MemoryError())
        assert ("balance = 'auto'" in str(told)) is offered, (ranks, balance)


def test_out_of_memory_error_lists_memory_by_category(tmp_path: Path) -> None:
    import trainingkit as tk

    model = torch.nn.Linear(64, 64)

    def loss_fn(model: Any, batch: torch.Tensor) -> torch.Tensor:
        torch.empty(1 << 60, dtype=torch.uint8)
        return model(batch).sum()

    settings = {"run": {"folder": str(tmp_path / "run"), "steps": 1}}
    with (
        pytest.raises(RuntimeError) as caught,
        tk.attach(model, torch.optim.AdamW(model.parameters()), settings) as kit,
    ):
        kit.step(loss_fn, torch.ones(2, 64))
    (notes,) = caught.value.__notes__
    assert (
        "A worker ran out of memory." in notes
        and "parameters 16.6 kB" in notes
        and "small_states(optimizer) saves" in notes
    )
    assert "parameters 16.6 kB" in (tmp_path / "run" / "outcomes" / "rank-0.json").read_text()
    assert "torch.empty(1 << 60" in (tmp_path / "run" / "logs" / "rank-0.log").read_text(), "where it happened"


@pytest.mark.gpu
def test_a_gpu_prediction_separates_host_memory(words: Path) -> None:
    def predict_on_gpu(*settings: str) -> WorkerPeak:
        recipe = load_small_recipe(words, *settings)
        return estimate_peak(recipe, open_data(recipe).info, HostMemory(1 << 40, (1 << 34,) * 2, workers=2))

    plain, compressed = predict_on_gpu("sync.codec=none"), predict_on_gpu("sync.codec=all|int4(block=64)")
    weights = plain.parts[PARAMETERS]
    assert EXCHANGE not in plain.parts and EXCHANGE not in compressed.parts
    assert compressed.host_phases["step"][EXCHANGE] == pytest.approx(2 * weights, rel=0.01)
    staged = predict_on_gpu("sync.codec=none", "snapshot.every=5").host_phases["snapshot"]["copy for snapshots"]
    assert staged == pytest.approx(3 * weights / 2, rel=0.01)  # each rank writes half of the weights and moments
    for codec in ("auto", "all|int4(block=64)", "every(2)|all|int4(block=64)"):
        assert predict_on_gpu(f"sync.codec={codec}", "sync.residuals=device").parts[EXCHANGE] > 1.99 * weights
