"""`plan`, the dry run and a start under srun or torchrun agree on whether a new model of 70B parameters fits."""

from types import SimpleNamespace

import pytest
import torch

from trainingkit.cli.train_output import print_dry_run
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import check_start
from trainingkit.planner.launch import as_overrides, recipe_settings
from trainingkit.planner.output import plan_table
from trainingkit.trainer.memory import check
from trainingkit.trainer.setup.planning import plan_recipe

GB = 10**9
MODEL = 'model={kind="llama",layers=80,hidden=8192,feed_forward=28672,heads=64,kv_heads=8}'


@pytest.fixture
def settings(tmp_path):
    (tmp_path / "text.txt").write_text("one two three four five\n" * 5000)
    data = ["data.kind=text", f"data.path={tmp_path / 'text.txt'}", "data.seq_len=1024"]
    return [MODEL, *data, "batch.size=1", "workers=8", f"run.folder={tmp_path / 'run'}"]


@pytest.fixture
def host(monkeypatch):
    """Fake a host with eight GPUs of 80 GB and 512 GB of RAM. Tests may change the returned sizes."""
    sizes = SimpleNamespace(count=8, ram=512 * GB)
    monkeypatch.setattr(check, "available_memory", lambda: sizes.ram)
    monkeypatch.setattr(check, "find_cuda", lambda: sizes)
    monkeypatch.setattr(check, "gpu_memory", lambda index: ([80 * GB] * sizes.count)[index])
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda _device: (9, 0))
    return sizes


def srun(hosts):
    job = {"SLURM_STEP_ID": 0, "SLURM_STEP_NUM_TASKS": 8 * hosts, "SLURM_STEP_TASKS_PER_NODE": f"8(x{hosts})"}
    return {**job, "SLURM_PROCID": 8 * hosts - 1, "SLURM_NODEID": hosts - 1, "SLURM_LOCALID": 7}


def torchrun(hosts):
    return {"RANK": 0, "WORLD_SIZE": 8 * hosts, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 8}


def start(monkeypatch, settings, variables):
    """Run the checks of `train` as one rank. A launcher's counts must win over `workers`, which a plan sets."""
    with monkeypatch.context() as patch:
        for name, value in {**variables, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 29500}.items():
            patch.setenv(name, str(value))
        recipe = load_recipe("datacentre", [*settings, "workers=256"])
        assert recipe.run.folder is not None
        return check_start(recipe, RunFolder(recipe.run.folder))


def test_a_sharded_model_passes_under_srun_unless_every_rank_builds_it(settings, host, monkeypatch):
    host.count = 1  # as with --gpus-per-task=1
    host.ram = 16 * GB  # too little for the shards, if they were counted for the CPU
    start(monkeypatch, [*settings, "parallel.shard=256"], srun(32))
    with pytest.raises(ConfigError, match="each one builds the whole model") as caught:
        start(monkeypatch, [*settings, "parallel.shard=256", "model.init=eager"], srun(32))
    assert "8 workers x at least 274" in str(caught.value)
    assert "model.init = 'auto'" in str(caught.value)


@pytest.mark.long
def test_a_plan_that_fits_passes_the_dry_run_and_the_start(settings, host, monkeypatch, capsys):
    best = plan_recipe(load_recipe("datacentre", settings), "h100:32x8").best
    assert best.verdict == "fits"
    planned = [*settings, *as_overrides(recipe_settings(plan_table(best))), "workers=8"]
    assert print_dry_run(load_recipe("datacentre", planned), hosts=32) == 0
    assert "Nothing was started" in capsys.readouterr().out
    for launcher in (srun, torchrun):
        start(monkeypatch, planned, launcher(32))


@pytest.mark.long
def test_all_three_refuse_too_few_gpus(settings, host, monkeypatch):
    with pytest.raises(TrainingKitError, match="fit"):
        plan_recipe(load_recipe("datacentre", settings), "h100:1x8")
    sharded = [*settings, "parallel.shard=8"]
    with pytest.raises(ConfigError, match="does not fit in this GPU") as dry:
        print_dry_run(load_recipe("datacentre", sharded))
    with pytest.raises(ConfigError, match="does not fit in this GPU") as started:
        start(monkeypatch, sharded, torchrun(1))
    assert started.value.found == dry.value.found


@pytest.mark.long
def test_all_three_know_that_an_eager_model_needs_host_memory(settings, host, monkeypatch):
    eager = [*settings, "model.init=eager"]
    answer = plan_recipe(load_recipe("datacentre", eager), "h100:32x8")
    assert "a host also needs 2.19 TB of RAM" in " ".join(answer.reasons())
    # A pipeline's stages depend on the other hosts, but the whole model does not.
    piped = [*eager, "parallel.pipeline=16", "parallel.shard=16", "parallel.micro_batches=16", "batch.size=16"]
    with pytest.raises(ConfigError, match="each one builds the whole model"):
        print_dry_run(load_recipe("datacentre", piped), hosts=32)
    with pytest.raises(ConfigError, match="each one builds the whole model"):
        start(monkeypatch, piped, srun(32))
