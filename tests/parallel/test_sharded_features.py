"""Sharding works with bf16 weights, 8-bit states, a memory budget, auxiliary losses and torch.compile."""

from __future__ import annotations

import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from parallel import combinations as runs
from parallel import tiny_models
from parallel.mesh_runs import model_of, overrides
from support.system import require_compiler
from trainingkit import tuning
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.recovery import newest_good
from trainingkit.trainer.loop.guards import Commit, SpikeGuard
from trainingkit.trainer.state.spikes import SpikeDetector
from trainingkit.trainer.tuning import choose, compiled_forward
from trainingkit.trainer.tuning.kinds import compiled_blocks
from trainingkit_lab.whole_snapshots import load_new

SHARD, BF16_WEIGHTS = {"parallel.shard": 2}, {"precision.weights": "bf16"}
SMALL_STATES = {"optimizer.states": "8bit", "run.steps": 3, "snapshot.every": 2}


def slow_param(*values: Any, name: str) -> Any:
    return pytest.param(*values, id=name, marks=pytest.mark.slow)


def wide() -> nn.Module:
    """Return a Llama whose feed-forward matrices are large enough for 8-bit states, although their shards are not."""
    torch.manual_seed(1)
    return tiny_models.llama(num_hidden_layers=2, intermediate_size=262, initializer_range=0.1).bfloat16().float()


def compiled() -> nn.Module:
    """Build the `wide` model, and replace Inductor in this worker with a backend that logs each graph call."""

    def backend(graph: Any, _inputs: Any) -> Any:
        def run(*inputs: Any) -> Any:
            with Path("graphs.txt").open("a") as file:
                file.write("call\n")
            return graph(*inputs)

        return run

    compiled_forward.BACKEND = backend
    return wide()


def tuned() -> nn.Module:
    """Build the `compiled` model, and make the tuner select compiled blocks. Only training calls are logged."""
    choose.MIN_MICRO_BATCHES, compiled_blocks.MIN_TRIAL_RUN_S = 0, 0.0
    tuning.select_fastest = lambda *_: compiled_blocks.COMPILED
    model = compiled()

    def clear_log(module: nn.Module, _args: Any) -> None:
        if not module.training:
            Path("graphs.txt").write_text("")
            handle.remove()

    handle = model.register_forward_pre_hook(clear_log)
    return model


def watched() -> nn.Module:
    """Build the `wide` model with a hook that logs the dtype of one all-gathered weight."""

    def log(layer: Any, _args: Any) -> None:
        Path("gathered.txt").write_text(str(layer.weight.dtype))

    model = wide()
    model.get_submodule("model.layers.0.mlp.up_proj").register_forward_pre_hook(log)
    return model


class Penalized(runs.Drifting):
    """Computes its auxiliary loss from its own output and parameters."""

    def forward(self, hidden: torch.Tensor) -> torch.Tensor:
        output = self.linear(hidden).tanh()
        self.penalty = self.linear(output).square().mean()
        return output


def penalized() -> nn.Module:
    """Build a model of two blocks that each add an auxiliary loss."""
    torch.manual_seed(1)
    model = runs.DriftingNet()
    model.blocks = nn.Sequential(Penalized(), Penalized())
    return model


def unpadded() -> tuple[list[Any], list[Any]]:
    """Return training and validation samples of equal length."""
    samples = [{"input_ids": row, "labels": row} for row in tiny_models.batch("llama", 8)["input_ids"]]
    return samples, samples[:1]


def train(folder: Path, model: str, settings: dict[str, Any], workers: int = 2, data: str = "padded") -> str:
    return runs.train(folder, model, data, {"model.ref": f"{__file__}:{model}"} | settings, workers=workers).stdout


def error(folder: Path, steps: int = 2, *, build: Any = wide, data: Any = runs.padded, vectors: bool = False) -> float:
    """Return the distance of the saved matrices or vectors from those of plain PyTorch, relative to the update."""
    model, saved, start = build(), model_of(folder / "run"), build().state_dict()
    optimizer = torch.optim.SGD(model.parameters(), lr=runs.LR, momentum=0.5)
    for _ in range(steps):
        optimizer.zero_grad()
        model(**torch.utils.data.default_collate(data()[0]))["loss"].backward()
        optimizer.step()
    trained = {name: each.detach() for name, each in model.named_parameters() if (each.dim() == 1) == vectors}
    apart = sum(float((saved[f"model/{name}"] - each).square().sum()) for name, each in trained.items())
    return (apart / sum(float((start[name] - each).square().sum()) for name, each in trained.items())) ** 0.5


def resume_from_step_two(folder: Path, settings: dict[str, Any]) -> None:
    shutil.rmtree(max((folder / "run" / "snapshots").glob("step-*")))
    runs.command(folder, "resume", "run", *overrides(settings))


@pytest.mark.parametrize(
    ("settings", "workers"),
    [
        slow_param({"precision.compute": "bf16", "batch.size": 1, "step.accumulate": 2}, 4, name="replicas"),
        slow_param({"parallel.pipeline": 2}, 4, name="pipeline"),
        slow_param({"parallel.tensor": 2}, 4, name="tensor"),
    ],
)
def test_sharded_bf16_training_stays_close_to_plain_training(tmp_path: Path, settings: Any, workers: int) -> None:
    train(tmp_path, "wide", SHARD | BF16_WEIGHTS | settings, workers)
    assert error(tmp_path) < 0.25  # stochastic rounding
    assert error(tmp_path, vectors=True) < 0.05


@pytest.mark.parametrize(
    ("codec", "workers"),
    [
        pytest.param("none", 2, marks=pytest.mark.long),
        slow_param("all|int4(block=64)", 4, name="int4"),
        slow_param("every(3)|none", 4, name="local-steps"),
    ],
)
def test_bf16_shards_with_8_bit_states_resume_exactly(tmp_path: Path, codec: str, workers: int) -> None:
    settings = {"sync.codec": codec, "data.ref": f"{__file__}:unpadded"}
    train(tmp_path, "wide", SHARD | BF16_WEIGHTS | SMALL_STATES | settings, workers)
    snapshot, _ = newest_good(tmp_path / "run" / "snapshots")
    assert snapshot is not None
    saved, name = load_new(snapshot.path)[0], "model.layers.0.mlp.up_proj.weight"
    assert (saved[f"model/{name}"].dtype, saved["model/model.norm.weight"].dtype) == (torch.bfloat16, torch.float32)
    state_bytes = sum(each.nbytes for key, each in saved.items() if key.startswith(f"optim/{name}/"))
    assert 1 < state_bytes / saved[f"model/{name}"].numel() < 1.04
    if codec == "none":
        assert error(tmp_path, 3, data=unpadded) < 0.25 and error(tmp_path, 3, data=unpadded, vectors=True) < 0.05
    resume_from_step_two(tmp_path, {})
    torch.testing.assert_close(load_new(snapshot.path)[0], saved, rtol=0, atol=0)


@pytest.mark.slow
def test_8_bit_optimizer_states_resume_on_different_meshes(tmp_path: Path) -> None:
    train(tmp_path, "wide", SMALL_STATES | {"run.steps": 1}, workers=1)
    for step, (shard, tensor) in enumerate([(2, 1), (1, 2), (1, 1)], 2):
        layout = {"parallel.shard": shard, "parallel.tensor": tensor, "workers": shard * tensor}
        runs.command(tmp_path, "resume", "run", *overrides(layout | {"batch.size": 8 // shard, "run.steps": step}))
        assert error(tmp_path, step) < 0.01


@pytest.mark.slow
def test_ample_memory_budget_disables_activation_checkpointing_of_sharded_blocks(tmp_path: Path) -> None:
    output = train(tmp_path, "wide", SHARD | {"memory.budget": "64GiB", "run.steps": 4})
    assert "All activations are kept" in output
    assert error(tmp_path, 4) < 1e-3


@pytest.mark.long
@pytest.mark.parametrize("mode", ["full", slow_param("none", name="none")])
def test_a_sharded_block_can_compute_a_loss_from_its_output(tmp_path: Path, mode: str) -> None:
    train(tmp_path, "penalized", SHARD | {"parallel.recompute": mode}, data="identical")
    assert error(tmp_path, build=penalized, data=runs.identical) < 1e-3


@pytest.mark.parametrize(
    ("model", "settings", "workers"),
    [
        slow_param(
            "compiled", SHARD | BF16_WEIGHTS | {"run.compile": "on", "precision.compute": "bf16"}, 2, name="shard"
        ),
        slow_param("compiled", BF16_WEIGHTS | {"run.compile": "on"}, 1, name="upcast-weights"),
        slow_param("tuned", SHARD | {"run.tune": True}, 2, name="tuned-shard"),
    ],
)
def test_compiled_blocks_stay_close_to_eager_training(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model: str, settings: Any, workers: int
) -> None:
    require_compiler()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    train(tmp_path, model, settings, workers)
    blocks, steps = 2, 2
    assert len((tmp_path / "graphs.txt").read_text().split()) == blocks * steps * workers
    assert error(tmp_path) < 0.25 and error(tmp_path, vectors=True) < 0.05


@pytest.mark.gpu(2)
def test_gpus_gather_fp32_shards_in_bf16(tmp_path: Path) -> None:
    train(tmp_path, "watched", SHARD | {"precision.compute": "bf16"})
    assert (tmp_path / "gathered.txt").read_text() == "torch.bfloat16"
    assert {each.dtype for each in model_of(tmp_path / "run").values()} == {torch.float32}
    assert error(tmp_path) < 0.05


@pytest.mark.gpu(4)
def test_gpus_train_bf16_shards_with_8_bit_states_and_a_budget(tmp_path: Path) -> None:
    settings = {"precision.compute": "auto", "memory.budget": "4GiB"}
    train(tmp_path, "wide", SHARD | BF16_WEIGHTS | SMALL_STATES | settings, workers=4)
    resume_from_step_two(tmp_path, {"workers": 2, "parallel.shard": 1, "batch.size": 4})
    assert error(tmp_path, 3) < 0.25 and error(tmp_path, 3, vectors=True) < 0.05


@pytest.mark.gpu(4)
def test_gpus_run_a_sharded_pipeline_with_a_compressed_boundary(tmp_path: Path) -> None:
    train(tmp_path, "wide", SHARD | {"parallel.pipeline": 2, "parallel.boundary": "int8"}, workers=4)
    assert 1e-5 < error(tmp_path) < 0.05


def skipped_local_steps(context) -> list[int]:
    """Feed a `SpikeGuard` a loss spike on rank 1 only, and return the steps that this rank skips."""
    guard = SpikeGuard(SpikeDetector(), None, Mesh(Degrees(shard=2), "cpu"))
    losses = [2 + 0.01 * (step % 3) for step in range(100)] + [50.0 if context.rank else 2.0, 2.0]
    attempts = [SimpleNamespace(is_local=True, loss=loss, grad_norm=1.0) for loss in losses]
    return [step for step, attempt in enumerate(attempts) if guard.check(attempt, Commit()).reason]


def test_all_shards_skip_a_local_step_whose_loss_spikes_on_one(pool) -> None:
    assert pool.run(skipped_local_steps, 2) == [[100], [100]]
