"""A model that does not fit whole gets a layout without any setting, and a pipeline is cut to fit each rank."""

import contextlib
import json
import re

import pytest

from support.elastic_runs import Hosts, settings
from support.sized_runs import sized_checkpoint, sized_settings
from support.small_runs import losses
from trainingkit.config.recipe import load_recipe, load_run_recipe
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts import layout
from trainingkit.trainer.memory.layouts import LayoutComparison
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.worker_memory import Device, SlowestLink

RTX_4090 = Device(capacity=22_400_000_000, flops=165e12, spare_ram=60 * 10**9)
SHAPES = {"8B": (4096, 14336, 32), "14B": (5120, 17408, 40), "32B": (5120, 27648, 64), "70B": (8192, 28672, 80)}
HOME_LINK = SlowestLink(19e6 / 8, 0.03)
NF4, FULL = "model.quantization=nf4", "lora.rank=0"


def compare(folder, size, *more):
    """Return the layout comparison for a full-size Llama config, with 16 chats of about 200 tokens per step."""
    base, (hidden, wide, layers) = sized_checkpoint(folder / "base", hidden=16), SHAPES[size]
    sizes = {"hidden_size": hidden, "intermediate_size": wide, "num_hidden_layers": layers, "vocab_size": 128256}
    sizes |= {"head_dim": 128, "num_attention_heads": hidden // 128, "num_key_value_heads": 8}
    (base / "config.json").write_text(json.dumps(json.loads((base / "config.json").read_text()) | sizes))
    recipe = load_recipe("finetune", [*sized_settings(folder, base, [182] * 31 + [742]), *more])
    return LayoutComparison(recipe, open_data(recipe), on_gpu=True)


def read_stage_splits(run):
    return [row["value"] for row in decisions.read(run.decisions) if row["choice"] == "blocks by stage"]


def small_finetune(folder, *more, lengths=(20, 24, 20, 60) * 2):
    """Return the command for a model of 2M parameters, whose full training state takes 32 MB."""
    given = sized_settings(folder, sized_checkpoint(folder / "base", layers=8), lengths)
    return ["train", "finetune", *settings(*given, "run.folder=runs/job", "precision.compute=fp32", *more)]


def gpu(megabytes, host=0):
    """Return the environment of a simulated GPU. Each host gets its own index, so that none appear to share one."""
    return {"CUDA_VISIBLE_DEVICES": str(host), "SIMULATED_CUDA_MEMORY": str(int(megabytes * 1e6))}


def train_invited(hosts, words, *megabytes, code=0):
    """Train on one invited host per GPU size in `megabytes`, and check that all exit with `code`."""
    hosts.start(0, *words, "--invite", "--listen", "127.0.0.1:0", "--set=run.device=cuda", env=gpu(megabytes[0]))
    invitation = hosts.expect(0, r"trainingkit join (\S+)\s")[1]
    for host, size in enumerate(megabytes[1:], 1):
        hosts.start(host, "join", invitation, env=gpu(size, host))
    hosts.finish(code, *range(len(megabytes)))


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def test_full_finetuning_needs_enough_hosts_and_is_never_sharded_across_them(tmp_path):
    comparison = compare(tmp_path, "8B", FULL)
    count, slow = comparison.hosts_needed([RTX_4090]), SlowestLink(100e6 / 8, 0.02)
    assert 1 < count * RTX_4090.capacity / (16 * 8e9) < 1.7
    assert [each.settings["pipeline"] for each in comparison.rank([[RTX_4090]] * count, slow)] == [count]
    assert not comparison.rank([[RTX_4090]] * 5, slow)
    assert any("shard" in each.settings for each in comparison.rank([[Device(40 * 10**9)] * 8], SlowestLink()))


@pytest.mark.long
def test_a_pipeline_replaces_streaming_only_if_it_fits_and_the_model_can_be_cut(tmp_path, monkeypatch):
    comparison, link = compare(tmp_path, "14B"), SlowestLink(100e6 / 8, 0.02)

    def ranked_layout_names(capacity, *, can_cut=True):
        monkeypatch.setattr(comparison, "_can_cut", lambda: can_cut)
        return [each.name for each in comparison.rank([[Device(capacity, RTX_4090.flops)]] * 2, link)]

    assert ranked_layout_names(RTX_4090.capacity) == ["a pipeline of 2 stages", "streaming replicas"]
    assert (
        ranked_layout_names(RTX_4090.capacity, can_cut=False)
        == ranked_layout_names(12 * 10**9)
        == ["streaming replicas"]
    )
    assert ranked_layout_names(80 * 10**9)[0] == "replicas"


def test_a_host_splits_a_base_over_the_fewest_gpus_that_hold_it(tmp_path, monkeypatch):
    comparison = compare(tmp_path, "14B")
    monkeypatch.setattr(comparison, "_can_cut", lambda: True)
    gigabytes_to_gpus = {(22, 22): 2, (22, 12): 2, (22,) * 4: 2, (11,) * 4: 4, (44, 44): 1, (11, 11): 1}
    for sizes, gpus in gigabytes_to_gpus.items():
        assert comparison.gpus_per_worker([Device(size * 10**9) for size in sizes]) == gpus, sizes


@pytest.mark.parametrize("second_gpus", [1, 2])
def test_a_second_host_is_never_forecast_to_slow_down_a_split_base(tmp_path, second_gpus):
    comparison = compare(tmp_path, "14B")
    (alone,) = comparison.rank([[RTX_4090] * 2], SlowestLink(), [2])
    both = [[RTX_4090] * 2, [RTX_4090] * second_gpus]
    (at_home,) = comparison.rank(both, HOME_LINK, [2, second_gpus])
    (on_a_modem,) = comparison.rank(both, SlowestLink(7000, 0.1), [2, second_gpus])
    assert at_home.step_s < alone.step_s * (0.8 if second_gpus == 2 else 1.15)
    assert "fastest on 1 of the 2 hosts" in on_a_modem.name and on_a_modem.remedy
    (with_a_tiny_gpu,) = comparison.rank([both[0], [Device(10**9)]], HOME_LINK, [2, 1])
    assert with_a_tiny_gpu.only_host == 0


def test_no_pipeline_crosses_a_slow_link_if_the_first_host_holds_the_model(tmp_path, monkeypatch):
    comparison = compare(tmp_path, "8B", FULL)
    monkeypatch.setattr(comparison, "_can_cut", lambda: True)
    pair = [Device(90 * 10**9)] * 2
    (pooled,) = comparison.rank([pair[:1], pair], HOME_LINK)
    assert pooled.settings["pipeline"] == 3 and "starting the run there" in pooled.remedy
    assert comparison.rank([pair], SlowestLink())[0].sample_s < pooled.sample_s
    assert [each.only_host for each in comparison.rank([[Device(200 * 10**9)], pair[:1]], HOME_LINK)] == [0]
    assert comparison.rank([pair, pair], HOME_LINK)[0].only_host == 0
    assert comparison.rank([pair, pair], SlowestLink())[0].only_host is None
    assert comparison.rank([pair[:1], pair[:1]], HOME_LINK)[0].settings["pipeline"] == 2


def test_layout_measurements_are_skipped_if_the_model_fits(tmp_path, monkeypatch):
    monkeypatch.delattr(layout, "_measure_host")
    recipe = load_recipe("finetune", small_finetune(tmp_path)[3::2])
    choice, _ = layout.check_with_layout(recipe, RunFolder(tmp_path / "run"), resuming=False, hosts=2)
    assert choice.apply(recipe) is recipe


@pytest.mark.gpu(1, simulated=True)
def test_unequal_invited_gpus_pool_their_memory(tmp_path, hosts):
    train_invited(hosts, [*small_finetune(tmp_path, FULL), "--hosts", "2"], 18, 34)
    for host in (0, 1):
        hosts.expect(host, "Layout: a pipeline of 2 stages, about .* Runner-up: none")
        assert load_run_recipe(hosts.run(host)).parallel.pipeline == 2
    assert read_stage_splits(hosts.run(0))[0][0] < 4


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.slow
def test_open_run_suggests_a_host_count_and_resume_keeps_the_stage_partition(tmp_path, hosts):
    train = small_finetune(tmp_path, FULL)
    ended = hosts.start(0, *train, "--invite", "--listen", "127.0.0.1:0", env=gpu(28)).wait(120)
    count = int(re.search(r"with --hosts (\d+) --invite", ended.stderr)[1])
    train += ["--hosts", str(count)]
    train_invited(hosts, train, *[28] * count)
    train_invited(hosts, [*train, "--resume", *settings("run.steps=3")], *[500] * count)
    first, resumed = read_stage_splits(hosts.run(0))
    assert first == resumed and len(losses(hosts.run(0).root)) == 3


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.slow
def test_insufficient_budget_suggests_a_host_count(tmp_path, hosts):
    train = small_finetune(tmp_path, FULL, "memory.budget=26MB")
    ended = hosts.start(0, *train, "--dry-run", env=gpu(500)).wait(120)
    count = int(re.search(r"with --hosts (\d+) --invite", ended.stdout + ended.stderr)[1])
    train_invited(hosts, [*train, "--hosts", str(count)], *[500] * count)
    hosts.expect(0, "Layout: a pipeline")


@pytest.mark.gpu(1, simulated=True)
@pytest.mark.slow
def test_insufficient_pooled_memory_falls_back_to_streaming_replicas(tmp_path, hosts):
    train_invited(hosts, [*small_finetune(tmp_path, "lora.rank=1", lengths=[16] * 8), "--hosts", "2"], 2.6, 2.6)
    hosts.expect(1, "(?s)Layout: streaming replicas.*are streamed from")


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.slow
def test_tight_budget_on_two_gpus_selects_a_pipeline_with_activation_checkpointing(tmp_path, hosts):
    train = small_finetune(tmp_path, FULL, "run.steps=4", lengths=[20] * 7 + [400])
    hosts.start(0, *train, "--workers", "2", *settings("memory.budget=30MB"))
    hosts.start(1, *train, *settings("run.device=cpu"))
    hosts.finish(0, 0, 1)
    hosts.expect(0, "(?s)Layout: a pipeline.*activation checkpointing above")
    assert losses(hosts.run(0).root) == pytest.approx(losses(hosts.run(1).root), rel=1e-4)
