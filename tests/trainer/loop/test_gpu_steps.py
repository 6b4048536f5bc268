"""On a GPU, a steady step waits once and computes what the CPU computes. Snapshots and the journal restore it."""

from __future__ import annotations

import gc
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

import simulated_cuda
import trainingkit
from ranks import Context, Fault, Pool, RankFailed
from ranks.cli import run_cli
from support.gpu_waits import STEPS, StepWatcher, assert_one_wait_per_step
from support.pretrained import tiny_chat_model, write_chats
from support.small_runs import FEATURES, batches, digest, loss_fn
from trainingkit.core.errors import PeerLost
from trainingkit.core.runfolder import RunFolder
from trainingkit.report import read_run
from trainingkit.trainer.trained.load import evaluate_run
from trainingkit.trainer.trainer import Trainer

pytestmark = pytest.mark.gpu(2, simulated=True)

INT4 = "all|int4(block=64)"


def attach(folder: Path, device: str, sections: dict[str, Any], *extra: nn.Module, **options: Any):
    """Build a small MLP with the `extra` layers, and return a `Kit` attached to it."""
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(FEATURES, 64), *extra, nn.Linear(64, 64), nn.Tanh(), nn.Linear(64, 3))
    run = {"folder": str(folder), "steps": STEPS, "device": device, "tune": False, "log_every": 0}
    common = {"run": run, "balance": "off", "precision": {"compute": "fp32"}, "snapshot": {"every": 0}}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9, foreach=False)
    return trainingkit.attach(model, optimizer, common | sections, **options)


def run_script(context: Context, device: str, sections: dict[str, Any]) -> StepWatcher:
    """Train with `attach` on partly labeled batches, and return the `StepWatcher`."""
    data, watcher = batches(2 * STEPS, 8, rank=context.rank), StepWatcher()
    for number, (_, labels) in enumerate(data):
        labels[: (number + context.rank) % 5] = -100
    with attach(context.tmp / "run", device, sections, callbacks=[watcher]) as kit:
        for features, labels in kit.batches(data):
            kit.step(loss_fn, (features, labels))
    return watcher


SCRIPTS = {
    "plain": {"sync": {"codec": "none"}, "step": {"clip_norm": 0.1}},
    "accumulating": {"sync": {"codec": "none"}, "step": {"accumulate": 2, "clip": "adaptive", "spikes": "undo"}},
    "int4 with a journal": {"sync": {"codec": INT4}, "journal": {"steps": "squeezed"}},
    "local steps": {"sync": {"codec": "every(16)"}},
}


@pytest.mark.parametrize(("ranks", "name"), [(1, "accumulating"), *((2, name) for name in SCRIPTS)])
def test_custom_loop_has_one_cuda_sync_per_step_and_matches_cpu(pool: Pool, ranks: int, name: str) -> None:
    on_gpu, on_cpu = (pool.run(run_script, ranks, device, SCRIPTS[name]) for device in ("cuda", "cpu"))
    assert [each.results for each in on_gpu] == [each.results for each in on_cpu]
    if name == "local steps":  # The guard also waits once, to learn whether the script has written weights.
        for places in (places for watcher in on_gpu for places in watcher.waits):
            (guard_wait,) = [place for place in places if "writes.py" in place]
            places.remove(guard_wait)
    assert_one_wait_per_step(on_gpu)


@pytest.mark.parametrize("compute", ["auto", "fp16"])
def test_default_codec_in_mixed_precision_has_one_cuda_sync_per_step(pool: Pool, compute: str) -> None:
    sections = {"sync": {"codec": "auto"}, "precision": {"compute": compute}, "step": {"clip_norm": 0.1}}
    assert_one_wait_per_step(pool.run(run_script, 2, "cuda", sections))


def drop_targets_once(context: Context, device: str, kept: int, sections: dict[str, Any]) -> list[tuple[Any, ...]]:
    """Train with a loss function that, in step 6 on rank 1, ignores all but `kept` targets."""

    def filtered_loss(model: nn.Module, batch: Any) -> torch.Tensor:
        labels = batch[1].clone()
        if (kit.step_number, context.rank) == (5, 1):
            labels[kept:].fill_(-100)
        return loss_fn(model, (batch[0], labels))

    watcher = StepWatcher()
    with attach(context.tmp / "run", device, sections, callbacks=[watcher]) as kit:
        for batch in kit.batches(batches(STEPS, 8, rank=context.rank)):
            kit.step(filtered_loss, batch)
    return watcher.results


@pytest.mark.parametrize(("name", "kept"), [("plain", 0), ("accumulating", 3), ("int4 with a journal", 3)])
def test_a_step_with_a_wrongly_predicted_denominator_is_repeated(pool: Pool, name: str, kept: int) -> None:
    on_gpu, on_cpu = (pool.run(drop_targets_once, 2, device, kept, SCRIPTS[name]) for device in ("cuda", "cpu"))
    assert on_gpu == on_cpu


def test_a_local_step_with_a_wrongly_predicted_denominator_is_skipped(pool: Pool) -> None:
    ranks = pool.run(drop_targets_once, 2, "cuda", 3, SCRIPTS["local steps"])
    assert [[step for step, (*_, norm) in enumerate(each, 1) if math.isnan(norm)] for each in ranks] == [[], [6]]


def finetune(_context: Context, settings: list[str]) -> tuple[StepWatcher, dict[str, float]]:
    watcher = StepWatcher()
    return watcher, Trainer("finetune", settings, callbacks=[watcher]).fit().metrics


def test_training_on_padded_chats_has_one_cuda_sync_per_step_and_eval_uses_the_gpu(pool: Pool, tmp_path: Path) -> None:
    model, chats, folder = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl"), tmp_path / "run"
    settings = [f"model.path={model}", f"data.path={chats}", f"run.folder={folder}", f"run.steps={STEPS}"]
    settings += ["run.tune=false", "precision.compute=fp32", "sync.codec=none", "snapshot.every=0", "batch.size=2"]
    (first, metrics), (second, _) = pool.run(finetune, 2, settings)
    assert len({tokens for _, tokens, _ in first.results}) > 1
    assert_one_wait_per_step([first, second])
    assert all(step.flops for rank in read_run(RunFolder(folder)).ranks for step in rank.steps)
    for device in ("auto", "cpu"):
        with simulated_cuda.trace() as traced:
            assert evaluate_run(folder, device=device)["metrics"] == pytest.approx(metrics, rel=1e-5)
        assert bool(traced.host_to_device_bytes) == (device == "auto")
    gc.collect()  # Garbage that is freed later would leave room for the model.
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SIMULATED_CUDA_MEMORY", str(torch.cuda.memory_allocated() + 4096))
        assert evaluate_run(folder)["metrics"] == pytest.approx(metrics, rel=1e-5)
        gc.collect()  # The abandoned model would leave no room for the check of the GPU.
        with pytest.raises(torch.OutOfMemoryError):
            evaluate_run(folder, device="cuda")


def test_global_batch_training_has_one_cuda_sync_per_step_and_matches_cpu(pool: Pool, tmp_path: Path) -> None:
    model, chats = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl")
    settings = [f"model.path={model}", f"data.path={chats}", f"run.steps={STEPS}", "batch.global=5", "balance=off"]
    settings += ["precision.compute=fp32", "sync.codec=none", "snapshot.every=0"]
    (first, on_gpu), (second, _) = pool.run(finetune, 2, [*settings, f"run.folder={tmp_path / 'gpu'}"])
    assert_one_wait_per_step([first, second])
    on_cpu = Trainer("finetune", [*settings, "run.device=cpu", f"run.folder={tmp_path / 'cpu'}"]).fit().metrics
    assert on_gpu == pytest.approx(on_cpu, rel=1e-4)


def test_the_command_plans_a_pretrained_model_for_all_gpus(tmp_path: Path) -> None:
    model, chats = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl")
    settings = ["parallel=auto", "lora.rank=0", "run.steps=1", "run.deterministic=true", "run.folder=run"]
    settings += ["eval.answers=0"]
    command = ["train", "finetune", f"--model={model}", f"--data={chats}", *(f"--set={each}" for each in settings)]
    done = run_cli(command, cwd=tmp_path, deadline_s=180, env={"SIMULATED_CUDA_NAME": "NVIDIA A100-SXM4-80GB"})
    assert done.code == 0, done.stderr
    assert "the fastest of" in (tmp_path / "run" / "decisions.jsonl").read_text()
    assert len(list((tmp_path / "run" / "metrics").iterdir())) == 2


def train_until_peer_lost(context: Context, folder: Path) -> None:
    with pytest.raises(PeerLost), attach(folder, "cuda", SCRIPTS["plain"]) as kit:
        for batch in kit.batches(batches(STEPS, rank=context.rank)):
            context.at_step(kit.step_number)
            kit.step(loss_fn, batch)


def test_surviving_rank_records_the_peer_failure_in_the_outcome_file(pool: Pool, tmp_path: Path) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(train_until_peer_lost, 2, tmp_path, faults=[Fault(1, 5, "kill")], grace_s=60, deadline_s=120)
    assert list(caught.value.results) == [0]
    assert "Lost " in RunFolder(tmp_path).outcome(0).read_text()


def train_and_crash(context: Context, folder: Path) -> tuple[int, str]:
    """Return the number of steps computed and a digest of the model."""
    sections = SCRIPTS["int4 with a journal"] | {"snapshot": {"every": 4}}
    kit = attach(folder, "cuda", sections, nn.BatchNorm1d(64))
    losses = [kit.step(loss_fn, batch) for batch in kit.batches(batches(STEPS, rank=context.rank))]
    kit._runtime.checkpointer.wait()
    state = digest([tensor.cpu() for tensor in kit.model.state_dict().values()])
    kit._runtime.collectives.barrier()
    kit.fail(RuntimeError("crash"))
    return len(losses), state


def test_a_snapshot_and_the_journal_restore_the_last_step(pool: Pool, tmp_path: Path) -> None:
    (steps, state), _ = pool.run(train_and_crash, 2, tmp_path)
    assert steps == STEPS
    assert pool.run(train_and_crash, 2, tmp_path) == [(0, state)] * 2
