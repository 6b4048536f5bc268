"""The launch check says how a model will fit, or refuses it with settings that fit, before downloading its weights."""

import json
from types import SimpleNamespace

import pytest
import torch

from support.mock_hub import NAME, mock_hub
from support.sized_runs import advised_settings, check_launch, sized_checkpoint, sized_settings
from trainingkit.cli.train_output import print_dry_run
from trainingkit.cluster.probe.collectives import PairLink
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_bytes
from trainingkit.launch import checks
from trainingkit.trainer.layout import auto_parallel
from trainingkit.trainer.layout.layout_choice import choose_layout
from trainingkit.trainer.memory import check, launch_estimate

GB = 10**9
WIDE = {"hidden_size": 8192, "intermediate_size": 32768, "head_dim": 2048}
"""With these sizes, each of the four blocks has a billion parameters."""


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """Yield a mock Hub with a tiny checkpoint whose config describes a much larger model."""
    base = sized_checkpoint(tmp_path / "base", hidden=16)
    (base / "config.json").write_text(json.dumps(json.loads((base / "config.json").read_text()) | WIDE))
    with mock_hub(monkeypatch, tmp_path / "hub") as server:
        server.publish(base)
        yield server


@pytest.fixture
def settings(hub, tmp_path):
    """Return overrides that fine-tune the mock Hub's model on three short chats and a long one."""
    return sized_settings(tmp_path, NAME, [20, 20, 30, 1000])


@pytest.fixture
def machine(monkeypatch):
    """Return a function that fakes this machine's GPU and RAM sizes, in GB."""

    def fake_memory_sizes(*gpus_gb, ram_gb=64):
        monkeypatch.setattr(check, "available_memory", lambda: ram_gb * GB)
        monkeypatch.setattr(check, "find_cuda", lambda: SimpleNamespace(count=len(gpus_gb)))
        monkeypatch.setattr(check, "gpu_memory", lambda index: int(gpus_gb[index] * GB))
        monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _device: (8, 6))

    return fake_memory_sizes


def were_weights_requested(hub):
    return any(path.endswith(".safetensors") for path in hub.requests)


@pytest.mark.parametrize(
    ("gpus", "ram", "expected"),
    [
        ([24], 64, "The model stays resident."),
        ([10.3], 64, "with activation checkpointing"),
        ([6], 64, "streamed from RAM"),
        ([6], 3, "streamed from disk"),
        ([], 8, "streamed from disk"),
    ],
)
def test_a_dry_run_says_how_the_model_fits_without_downloading(hub, settings, machine, capsys, gpus, ram, expected):
    machine(*gpus, ram_gb=ram)
    print_dry_run(load_recipe("finetune", settings))
    shown = capsys.readouterr().out
    assert expected in shown
    assert ("model.quantization=nf4" in shown) == ("streamed" in expected)
    assert f"Download: {format_bytes(len(hub.commits[hub.main]['model.safetensors']))}" in shown
    assert not were_weights_requested(hub)


def test_a_rank_with_two_gpus_is_not_checked_against_one_under_torchrun(tmp_path, settings, machine, monkeypatch):
    machine(6, 6)
    for name, value in {"RANK": 0, "WORLD_SIZE": 1, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 29500}.items():
        monkeypatch.setenv(name, str(value))
    assert "streamed" in repr(check_launch(tmp_path, settings))
    assert "streamed" not in repr(check_launch(tmp_path, [*settings, "gpus_per_worker=2"]))


@pytest.mark.parametrize(
    ("gpus", "given", "first"),
    [
        ([72], ["lora.rank=0"], "optimizer.states=8bit"),
        ([12], ["lora.rank=0"], "lora.rank=8"),
        ([24] * 8, ["lora.rank=0", "workers=8"], "parallel.shard=8"),
        ([2.75], [], "model.quantization=nf4"),
    ],
)
@pytest.mark.long
def test_settings_suggested_by_the_memory_error_make_the_model_fit(
    hub, settings, machine, tmp_path, gpus, given, first
):
    machine(*gpus)
    with pytest.raises(ConfigError, match="does not fit in this GPU's memory") as caught:
        check_launch(tmp_path, [*settings, *given])
    advice = advised_settings(caught.value)
    assert first in " ".join(advice[0]), caught.value
    for line in advice:
        check_launch(tmp_path, [*settings, *given, *line])
    assert not were_weights_requested(hub)


def test_samples_too_long_for_one_gpu_only_warn_with_multiple_workers(settings, machine, tmp_path):
    machine(2.7, 24)
    for more, hosts in (([], 2), (["workers=2"], 1)):
        warnings = check_launch(tmp_path, [*settings, *more], hosts=hosts).warnings
        assert any("Longer samples need a worker with more memory" in each for each in warnings)


def test_a_joining_host_downloads_only_a_model_that_fits(hub, settings, machine, tmp_path, capsys):
    recipe, run = load_recipe("finetune", settings), RunFolder(tmp_path / "run")
    machine(0.3)
    with pytest.raises(ConfigError, match=r"the largest frozen block or head 2.0\d GB"):
        checks.check_host(recipe, run, resuming=False)
    assert not were_weights_requested(hub)
    machine(6)
    checks.check_host(recipe, run, resuming=False)
    assert "will be streamed" in capsys.readouterr().out and were_weights_requested(hub)


def test_disk_space_check_ignores_cached_weights(hub, settings, machine, tmp_path, monkeypatch):
    machine(24)
    monkeypatch.setattr("trainingkit.recovery.diskspace.free_bytes", lambda _folder: 1000)
    with pytest.raises(ConfigError, match="do not fit on the disk"):
        check_launch(tmp_path, settings)
    assert not were_weights_requested(hub)
    load_recipe("finetune", settings).model_section().download()
    hub.publish(hub.commits[hub.main] | {"README.md": b"A new commit with the same weights."})
    assert "Download" not in str(check_launch(tmp_path, settings).overview)


@pytest.mark.long
def test_streamed_4bit_weights_need_ram_or_disk(settings, machine, tmp_path, monkeypatch):
    machine(3.5, ram_gb=2)
    monkeypatch.setattr(check, "free_bytes", lambda _folder: 1000)
    with pytest.raises(ConfigError, match="neither in memory nor on the disk"):
        check_launch(tmp_path, [*settings, "model.quantization=nf4"])


def test_ample_memory_skips_the_estimate(settings, machine, tmp_path, monkeypatch):
    machine(1000, ram_gb=1000)
    monkeypatch.delattr(launch_estimate, "LaunchEstimator")
    assert "stays resident" in str(check_launch(tmp_path, settings).overview)


def test_auto_layout_prefers_a_pipeline_to_sharding_over_a_slow_link(settings):
    gpus = [auto_parallel.RankGpu(host, "NVIDIA GeForce RTX 4090", 24 << 30) for host in "ab"]
    hardware = auto_parallel.describe_gpus(gpus, [PairLink(0, 1, 0.02, 100e6)])
    recipe = load_recipe("finetune", [*settings, "lora.rank=0"])
    assert choose_layout(recipe, hardware).apply(recipe).parallel.pipeline == 2


@pytest.mark.parametrize("gib", [5, 11, 16])
def test_the_automatic_layout_does_not_shard_a_frozen_base_over_a_slow_link(settings, gib):
    gpus = [auto_parallel.RankGpu(host, "NVIDIA GeForce RTX 4090", gib << 30) for host in "ab"]
    recipe = load_recipe("finetune", settings)
    choice = choose_layout(recipe, auto_parallel.describe_gpus(gpus, [PairLink(0, 1, 0.02, 100e6)]))
    assert not choice.apply(recipe).parallel.spreads, choice.reason
