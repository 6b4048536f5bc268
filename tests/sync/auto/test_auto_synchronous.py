"""On a link where "auto" takes local steps, "auto+synchronous" keeps the ranks equal through every way in."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit as tk
from ranks import Context, Pool
from ranks.cli import run_cli
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto import link_probe
from trainingkit.sync.auto.levels import read_changes
from trainingkit.sync.auto.observations import LinkMonitor
from trainingkit.sync.codec_setting import parse_setting
from trainingkit.sync.section import SyncSection

SYNCHRONOUS = "auto+synchronous"
STEPS = 12
SLOW_LINK = """\
import os
from trainingkit.cluster import machine
from trainingkit.cluster.probe import collectives

machine.host_key = lambda: "host-" + os.environ.get("RANK", "0")
collectives.measure_growing_all_reduces = lambda *_, **__: (1000, 1.0, 0.06)
"""
SCRIPT = """\
import torch
from trainingkit.sync.auto import link_probe

link_probe.host_key = lambda: f"host-{torch.distributed.get_rank()}"
link_probe.measure_growing_all_reduces = lambda *_, **__: (1000, 1.0, 0.06)
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(256, 16))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
torch.manual_seed(torch.distributed.get_rank())
for _ in range(20):
    optimizer.zero_grad()
    model(torch.randn(8, 256)).square().mean().backward()
    gradient = model.module.weight.grad.clone()
    torch.distributed.broadcast(gradient, 0)
    assert torch.equal(gradient, model.module.weight.grad)
    optimizer.step()
torch.distributed.destroy_process_group()
"""


@contextmanager
def slow_link(rank: int) -> Iterator[None]:
    """Make each rank a host behind a link of about 1 kB/s, whatever the exchanges on loopback measure."""
    with (
        mock.patch.object(link_probe, "host_key", return_value=f"host-{rank}"),
        mock.patch.object(link_probe, "measure_growing_all_reduces", return_value=(1000, 1.0, 0.06)),
        mock.patch.object(LinkMonitor, "observe", return_value=False),
        mock.patch.object(LinkMonitor, "refine"),
    ):
        yield


def build_model(rank: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(512, 16), nn.Tanh(), nn.Linear(16, 2))
    torch.manual_seed(rank)
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)


def loss_of(model: nn.Module, batch: torch.Tensor) -> torch.Tensor:
    return model(batch).square().mean()


def are_ranks_equal(model: nn.Module, optimizer: torch.optim.Optimizer) -> bool:
    momenta = [state["momentum_buffer"] for state in optimizer.state.values()]
    own = nn.utils.parameters_to_vector([*model.parameters(), *momenta]).detach()
    both = [torch.empty_like(own), torch.empty_like(own)]
    dist.all_gather(both, own)
    return torch.equal(*both)


def run_compress(context: Context, codec: str, folder: Path) -> list[bool]:
    """Return whether the ranks are equal after each step. The run continues a checkpoint in `folder`, if any."""
    model, optimizer = build_model(context.rank)
    ddp = DistributedDataParallel(model)
    path = folder / f"rank-{context.rank}.pt"
    equal = []
    with slow_link(context.rank), closing(tk.compress(ddp, codec, optimizer=optimizer)) as sync:
        parts = {"model": model, "optimizer": optimizer, "sync": sync}
        if path.exists():
            for name, state in torch.load(path, weights_only=True).items():
                parts[name].load_state_dict(state)
            optimizer.load_state_dict(torch.load(folder / "rank-0.pt", weights_only=True)["optimizer"])
        for _ in range(STEPS):
            optimizer.zero_grad()
            loss_of(ddp, torch.randn(8, 512)).backward()
            optimizer.step()
            equal.append(are_ranks_equal(model, optimizer))
        sync.settle()
        assert sync.stats()["name"] != "auto: none"
        torch.save({name: part.state_dict() for name, part in parts.items()}, path)
    return equal


def run_attach(context: Context, codec: str, folder: Path) -> list[bool]:
    """Like `run_compress`, with a snapshot."""
    model, optimizer = build_model(context.rank)
    settings = {"run": {"folder": str(folder / "run"), "tune": False}, "sync": {"codec": codec}}
    equal = []
    with slow_link(context.rank), tk.attach(model, optimizer, settings) as kit:
        for _ in range(STEPS):
            kit.step(loss_of, torch.randn(8, 512))
            equal.append(are_ranks_equal(model, optimizer))
    return equal


@pytest.mark.long_variants
@pytest.mark.parametrize("run", [run_compress, run_attach])
def test_ranks_stay_equal_in_every_step(pool: Pool, tmp_path: Path, run) -> None:
    assert pool.run(run, 2, SYNCHRONOUS, tmp_path)[0] == [True] * STEPS


@pytest.mark.long
@pytest.mark.parametrize("run", [run_compress, run_attach])
def test_a_loop_that_took_local_steps_resumes_with_equal_ranks(pool: Pool, tmp_path: Path, run) -> None:
    assert not all(pool.run(run, 2, "auto", tmp_path)[0])
    assert pool.run(run, 2, SYNCHRONOUS, tmp_path)[0] == [True] * STEPS


@pytest.mark.long
def test_a_launched_script_gets_the_mean_gradient_in_every_step(tmp_path: Path) -> None:
    (tmp_path / "fit.py").write_text(SCRIPT)
    ended = run_cli(["launch", "--workers", "2", "--codec", SYNCHRONOUS, "fit.py"], cwd=tmp_path, deadline_s=200)
    output = ended.stdout + ended.stderr
    assert ended.code == 0, output
    assert "Compression level" in output and "local steps" not in output.lower()


@pytest.mark.long
def test_a_streaming_recipe_resumes_without_local_or_hidden_steps(tmp_path: Path) -> None:
    folder = shutil.copytree(Path(__file__).parents[2] / "released/saved-3a14f2b2", tmp_path / "copy")
    (folder / "sitecustomize.py").write_text(SLOW_LINK)
    decisions = folder / "auto-sparse/decisions.jsonl"
    before = read_changes(decisions)
    assert before[-1].level.streams

    words = ["resume", "auto-sparse", "--set", f"sync.codec={SYNCHRONOUS}", "--set", "run.steps=30"]
    ended = run_cli(words, cwd=folder, deadline_s=200, fresh=True)

    assert ended.code == 0, ended.stdout + ended.stderr
    levels = [change.level for change in read_changes(decisions) if change not in before]
    assert levels and not any(level.local_steps or level.hidden for level in levels)
    assert f'codec = "{SYNCHRONOUS}"' in (folder / "auto-sparse/recipe.toml").read_text()


def test_the_flag_stays_in_the_codec_of_a_recipe() -> None:
    section = SyncSection(codec="Auto + synchronous+embeddings")
    assert (section.codec, section.embeddings) == (SYNCHRONOUS, True)
    assert SyncSection(**section.model_dump()) == section


@pytest.mark.parametrize("codec", ["stream(4)", "hidden", "all|int4", "none"])
def test_the_flag_is_refused_with_a_named_codec(codec: str) -> None:
    with pytest.raises(ConfigError, match="applies only to 'auto'"):
        parse_setting(f"{codec}+synchronous")
