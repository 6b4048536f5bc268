"""Device selection on mocked machines: one GPU per rank, the CPU for all ranks, or a clear error."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import torch

from ranks.cli import run_cli
from ranks.context import Context
from trainingkit.cluster import devices
from trainingkit.cluster.rank import Place
from trainingkit.cluster.rendezvous import find_ranks
from trainingkit.config.recipe import load_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.launch.start import load_for_host
from trainingkit.launch.workers.worker_count import fit_workers_to_devices, load_for_devices, note_idle_devices
from trainingkit.trainer.memory import check

STAND_IN = """
import torch
torch.cuda.device_count = lambda: 1
torch.cuda.is_available = lambda: True
# The optimizers of a CUDA build ask for the current stream, which needs the driver that a real card has.
torch.accelerator.current_accelerator = lambda check_available=False: None
"""
"""A machine with one card on which nothing can be computed."""


@contextlib.contextmanager
def fake_gpus(cards: str, *, usable: bool = True, computes: bool = True) -> Iterator[None]:
    """Make PyTorch report one GPU per letter of `cards`."""

    def properties(index: int) -> SimpleNamespace:
        return SimpleNamespace(uuid=cards[index])

    with (
        mock.patch.object(torch.cuda, "device_count", lambda: len(cards)),
        mock.patch.object(torch.cuda, "is_available", lambda: usable and bool(cards)),
        mock.patch.object(torch.cuda, "get_device_properties", properties),
        mock.patch.object(torch.cuda, "set_device", lambda device: None),
        mock.patch.object(devices, "try_device", lambda device: None if computes else "no kernel image"),
    ):
        yield


def choose_device(context: Context, cards: list[str], wanted: str, launcher: str, broken: str) -> str:
    """Return the device that a rank chooses with its entry of `cards`, or the error message."""
    place = Place(context.rank, context.world_size, context.rank, context.world_size, launcher)
    found_ranks = find_ranks(place, join_s=20.0)
    own = cards[context.rank]
    with fake_gpus(own, usable=broken != "driver", computes=own != broken):
        try:
            chosen = devices.agree_device(wanted, found_ranks)
        except ConfigError as error:
            return f"{error.problem} {error.found}"
    return f"{chosen.device} {chosen.note}".strip()


OWN, OTHERS = "trainingkit", "torchrun"


@pytest.mark.parametrize(
    ("cards", "wanted", "launcher", "broken", "expected"),
    [
        (["ab", "ab"], "auto", OTHERS, "", ["cuda:0", "cuda:1"]),
        (["a", "b"], "cuda", "srun", "", ["cuda:0", "cuda:0"]),  # srun --gpus-per-task=1
        (["", ""], "auto", OTHERS, "", ["cpu", "cpu"]),
        (["ab", "ab"], "cpu", OTHERS, "", ["cpu", "cpu"]),
        (["a", "a"], "auto", OWN, "", 2 * ["cpu Training on the CPU: there are 2 workers and 1 CUDA device."]),
        (["a", "b"], "auto", OTHERS, "driver", 2 * ["cpu Training on the CPU: the CUDA device cannot be used"]),
        (["a", "b"], "auto", OTHERS, "b", 2 * ["Not every worker has a usable CUDA device. 'auto'; rank 1 of 2 on"]),
        (["a", "b"], "auto", OWN, "b", 2 * ["cpu Training on the CPU: the CUDA device 0 cannot compute (no kernel"]),
        (["a", ""], "auto", "srun", "", 2 * ["Not every worker has a usable CUDA device. 'auto'; rank 1 of 2 on"]),
        (["", ""], "cuda", OTHERS, "", 2 * ["Not every worker has a usable CUDA device. 'cuda'; rank 0 of 2 on"]),
    ],
)
def test_all_ranks_choose_the_same_device_type(
    pool: Any, cards: list[str], wanted: str, launcher: str, broken: str, expected: list[str]
) -> None:
    found = pool.run(choose_device, 2, cards, wanted, launcher, broken)
    assert [each[: len(start)] for each, start in zip(found, expected, strict=True)] == expected


def choose_device_on_own_host(context: Context, cards: list[str], broken: str) -> str:
    with mock.patch.object(devices, "host_key", lambda: f"host{context.rank} boot"):
        return choose_device(context, cards, "auto", OWN, broken)


@pytest.mark.parametrize(("cards", "broken"), [(["a", ""], "none"), (["a", "b"], "b")])
def test_host_without_a_gpu_is_reported_instead_of_moving_all_ranks_to_cpus(
    pool: Any, cards: list[str], broken: str
) -> None:
    for refusal in pool.run(choose_device_on_own_host, 2, cards, broken):
        assert refusal.startswith("Not every worker has a usable CUDA device. 'auto'; rank 1 of 2 on host1: ")


@pytest.mark.parametrize(
    ("cards", "asked", "workers"),
    [("", [], 2), ("a", [], 1), ("abc", [], 2), ("a", ["workers=2"], 2), ("a", ["run.device=cpu"], 2)],
)
def test_default_workers_are_limited_to_the_gpu_count(
    cards: str, asked: list[str], workers: int, capsys: pytest.CaptureFixture[str]
) -> None:
    with fake_gpus(cards):
        assert fit_workers_to_devices(load_recipe("default", asked), asked).workers == workers
    said = capsys.readouterr().out
    assert said == ("1 CUDA device here: training with 1 worker, not 2.\n" if workers == 1 else "")


@pytest.mark.parametrize(
    ("name", "asked", "workers"),
    [
        ("default", [], 8),
        ("lan-100mbit", [], 8),
        ("default", ["workers=2"], 2),
        ("default", ["run.device=cpu"], 2),
        ("default", ["parallel.shard=2"], 2),
        ("default", ["balance=[1, 3]"], 2),
        ("silent.toml", [], 8),
        ("three.toml", [], 3),
        ("derived.toml", [], 3),
    ],
)
def test_all_gpus_are_used_unless_the_user_chose_otherwise(
    name: str, asked: list[str], workers: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("silent.toml").write_text('extends = "default"')
    Path("three.toml").write_text('extends = "default"\nworkers = 3')
    Path("derived.toml").write_text('extends = "three.toml"')
    with fake_gpus("abcdefgh"):
        assert load_for_host(name, asked, None).workers == workers


@pytest.mark.parametrize(
    ("cards", "setting", "free_gb", "fits"),
    [
        ("ab", "sync.codec=none", 12, True),
        ("ab", "sync.codec=none", 8, False),
        ("ab", "model.init=auto", 8, True),
        ("ab", "run.device=cpu", 30, False),
        ("ab", "sync.codec=every(4)", 16, True),
        ("ab", "sync.codec=every(4) sync.residuals=host", 16, False),
        ("", "optimizer.states=8bit", 30, True),
        ("", "parallel.shard=2", 20, True),
        ("", "sync.codec=none", 40, True),
        ("", "sync.codec=every(4)", 40, False),
    ],
)
def test_host_memory_check_counts_only_tensors_on_the_host(
    monkeypatch: pytest.MonkeyPatch, cards: str, setting: str, free_gb: int, fits: bool
) -> None:
    """Two workers train 1.1 billion parameters from scratch, and each first builds 4.4 GB on the host if eager."""
    sizes = ["model.layers=1", "model.hidden=8192", "model.feed_forward=33600", "model.init=eager"]
    recipe = load_recipe("default", [*sizes, "sync.codec=none", *setting.split()])
    info = DataInfo("text", "language", "", "", 10, 10, vocab_size=256, seq_len=64)
    monkeypatch.setattr(check, "available_memory", lambda: free_gb * 10**9)
    monkeypatch.setattr(check, "find_cuda", lambda: SimpleNamespace(count=len(cards)))
    monkeypatch.setattr(check, "gpu_memory", lambda _index: 80 * 10**9)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _device: (8, 0))
    with contextlib.nullcontext() if fits else pytest.raises(ConfigError, match="do not fit"):
        check.check_memory(recipe, info, recipe.model_section().parameter_count(info))


def test_idle_gpus_are_reported_unless_the_user_chose_the_workers(capsys: pytest.CaptureFixture[str]) -> None:
    with fake_gpus("abc"):
        for asked in ([], ["workers=2"], ["run.device=cpu"]):
            note_idle_devices(load_recipe("default", asked), asked)
    assert capsys.readouterr().out == "Note: Training on 2 of 3 GPUs. Add --workers 3 to use all.\n"


@pytest.mark.parametrize(("mesh", "workers"), [("shard=1", 4), ("shard=2", 2), ("replicate=1", 1), ("replicate=4", 4)])
def test_all_gpus_get_workers_unless_the_recipe_sets_a_mesh(mesh: str, workers: int) -> None:
    with fake_gpus("abcd"):
        assert load_for_devices("default", [f"parallel.{mesh}"]).workers == workers


def test_more_workers_than_gpus_are_refused_when_cuda_is_required() -> None:
    asked = ["workers=4", "run.device=cuda"]
    with fake_gpus("ab"), pytest.raises(ConfigError, match="fewer CUDA devices than workers") as caught:
        fit_workers_to_devices(load_recipe("default", asked), asked)
    assert caught.value.next_step == "Use --workers 2, or --set run.device=cpu."


@pytest.mark.long
def test_unusable_gpu_falls_back_to_the_cpu_with_a_notice(tmp_path: Any) -> None:
    """Runs the real command with a GPU that PyTorch detects but cannot compute on."""
    (tmp_path / "sitecustomize.py").write_text(STAND_IN)
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    tiny = Path(__file__).parents[1] / "trainer" / "tiny.toml"
    words = ["train", str(tiny), "--set", "run.steps=2", "--set", "run.folder=run"]
    done = run_cli(words, cwd=tmp_path, deadline_s=100, env={"PYTHONPATH": path}, fresh=True)
    assert done.code == 0, done.stderr
    assert "1 CUDA device here: training with 1 worker, not 2." in done.stdout
    assert "Training on the CPU: the CUDA device 0 cannot compute" in done.stdout
    assert (tmp_path / "run" / "report.html").exists()


@pytest.mark.slow
def test_worker_failure_before_rendezvous_stops_the_others(tmp_path: Any) -> None:
    lines = "import torch\ntorch.cuda.is_available = lambda: os.environ.get('RANK') == '1' and 1 / 0\n"
    (tmp_path / "sitecustomize.py").write_text("import os\n" + lines)
    path = os.pathsep.join([str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])])
    words = ["train", str(Path(__file__).parents[1] / "trainer" / "tiny.toml"), "--set", "sync.join_s=3000"]
    done = run_cli(words, cwd=tmp_path, deadline_s=100, env={"PYTHONPATH": path}, fresh=True)
    assert done.code == 1
    assert "Rank 1 on" in done.stderr and "ZeroDivisionError" in done.stderr
