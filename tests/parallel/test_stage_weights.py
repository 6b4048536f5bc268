"""The host of a pipeline stage downloads and reads only its own weight files."""

import contextlib
import json
import shutil
import sys
from functools import partial
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
import transformers
from huggingface_hub import constants
from mesh_runs import overrides
from safetensors.torch import load_file, save_file

from ranks.cli import run_cli, start_cli
from support.elastic_runs import Hosts
from support.families import FAMILIES, tiny_config
from support.mock_hub import NAME, mock_hub
from support.ports import reserve_port
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.cluster.transfer import tensor_digest
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError, ModelError, PeerLost
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.models.deferred import DeferredTensor, absent_files, materialize, replace_data
from trainingkit.models.partial_checkpoint import allow_absent_files
from trainingkit.models.registry import ModelSection
from trainingkit.parallel.blocks import outline_model
from trainingkit.parallel.splitting import check_cuts
from trainingkit.recovery import newest_good, read_shared
from trainingkit.trainer.setup import stage_weights
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model

PARTS = ("embed_tokens", "layers.0.", "layers.1.", "")
FILES = [f"model-0000{number}-of-00004.safetensors" for number in (1, 2, 3, 4)]
HOST_SCRIPT = """
import os, runpy
from huggingface_hub import constants
from trainingkit.trainer.session import session

session.host_key = os.getcwd
constants.ENDPOINT = os.environ["MOCK_HUB"]
constants.HUGGINGFACE_CO_URL_TEMPLATE = constants.ENDPOINT + "/{repo_id}/resolve/{revision}/{filename}"
constants.HF_HUB_CACHE, constants.HF_HUB_OFFLINE = os.path.abspath("cache"), "OFFLINE" in os.environ
constants.HF_HUB_DISABLE_IMPLICIT_TOKEN = constants.HF_HUB_DISABLE_TELEMETRY = True
runpy.run_module("trainingkit", run_name="__main__")
"""


def save_shards(folder, tensors):
    """Replace the folder's weights with one file for the embedding, one for each block, and one for the rest."""
    files = {name: next(file for part, file in zip(PARTS, FILES, strict=True) if part in name) for name in tensors}
    for file in FILES:
        save_file({name: each for name, each in tensors.items() if files[name] == file}, folder / file)
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    (folder / "model.safetensors").unlink(missing_ok=True)


@pytest.fixture
def weights(tmp_path):
    """Write a sharded bf16 checkpoint and chats to `tmp_path`, and return the checkpoint's tensors."""
    tensors = load_file(tiny_chat_model(tmp_path / "base", dtype=torch.bfloat16) / "model.safetensors")
    tensors = {name: each + torch.rand_like(each) * (each.dim() == 1) for name, each in tensors.items()}
    save_shards(tmp_path / "base", tensors)
    write_chats(tmp_path / "chats.jsonl")
    return tensors


@pytest.fixture
def hub(monkeypatch, tmp_path, weights):
    """Serve the sharded checkpoint from a mock Hugging Face Hub."""
    with mock_hub(monkeypatch, tmp_path / "cache") as server:
        server.publish(tmp_path / "base")
        (tmp_path / "host.py").write_text(HOST_SCRIPT)
        monkeypatch.setenv("MOCK_HUB", constants.ENDPOINT)
        yield server


def list_downloaded_shards(hub):
    return sorted(file for file in hub.downloads if file in FILES)


def build_finetune_model(tmp_path, path=NAME):
    recipe = load_recipe("finetune", [f"model.path='{path}'", f"data.path='{tmp_path}/chats.jsonl'", "lora.rank=0"])
    return build_initial_model(recipe, open_data(recipe).info)


@pytest.mark.parametrize("serves_ranges", [True, False])
def test_a_weight_file_is_downloaded_when_it_is_read(hub, tmp_path, weights, serves_ranges):
    hub.serves_ranges = serves_ranges
    with allow_absent_files():
        model = build_finetune_model(tmp_path).bfloat16()
    if serves_ranges:
        assert [file.name for file in absent_files(model.model.layers[1].parameters())] == FILES[2:3]
        materialize(model.model.layers[1])
        assert list_downloaded_shards(hub) == FILES[2:3]
    materialize(model)
    torch.testing.assert_close(dict(model.state_dict()), weights, rtol=0, atol=0)


def test_the_offline_error_names_the_missing_file_and_its_folder(hub, tmp_path, monkeypatch):
    with allow_absent_files():
        build_finetune_model(tmp_path)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
        build_finetune_model(tmp_path)
    with pytest.raises(ModelError, match=f"(?s)lacks a weight file.*HF_HUB_OFFLINE.*{FILES[0]}") as caught:
        build_finetune_model(tmp_path)
    for file in FILES:
        shutil.copy(tmp_path / "base" / file, caught.value.next_step.split()[-1].rstrip("."))
    materialize(build_finetune_model(tmp_path))
    assert not list_downloaded_shards(hub)


def test_a_4_bit_checkpoint_downloads_weight_files_lazily(hub, tmp_path, weights):
    functional, folder = pytest.importorskip("bitsandbytes.functional"), tmp_path / "base"
    name = "model.layers.1.self_attn.q_proj.weight"
    packed, state = functional.quantize_4bit(weights[name].float(), quant_type="nf4")
    parts = {f"{name}.{key}": each for key, each in state.as_dict(packed=True).items()}
    save_shards(folder, weights | parts | {name: packed})
    settings = {"quant_method": "bitsandbytes", "load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
    config = json.loads((folder / "config.json").read_text()) | {"quantization_config": settings}
    (folder / "config.json").write_text(json.dumps(config))
    hub.publish(folder)
    with allow_absent_files():
        weight = build_finetune_model(tmp_path).get_parameter(name)
    assert not list_downloaded_shards(hub) and [file.name for file in absent_files([weight])] == FILES[2:3]
    assert torch.equal(weight, functional.dequantize_4bit(packed, state))


def cut_verdict(model):
    """Return the result of `check_cuts` for a stage boundary after the first block, or "refused"."""
    ids = torch.randint(3, 100, (1, 80))
    sample = {"input_ids": ids, "labels": ids.masked_fill(torch.arange(80) < 70, -100), "attention_mask": ids.sign()}
    try:
        return check_cuts(model, outline_model(model), [1], sample, lambda output: output.loss)
    except ConfigError:
        return "refused"


VERDICTS = {"llama": False, "qwen3_moe": False, "gpt2": False, "gemma4_text": "refused", "falcon_h1": False}


@pytest.mark.parametrize("family", [pytest.param(f, marks=() if f in VERDICTS else pytest.mark.slow) for f in FAMILIES])
def test_pipeline_split_check_gives_the_same_result_without_loading_weights(family):
    model = transformers.AutoModelForCausalLM.from_config(tiny_config(family))
    model.config.use_cache = False
    expected = cut_verdict(model)
    for name, parameter in model.named_parameters():
        if parameter.dim() > 1:
            replace_data(parameter, DeferredTensor(partial(pytest.fail, f"{name} was read"), parameter))
    before = list(map(id, model.parameters()))
    assert cut_verdict(model) == expected == VERDICTS.get(family, expected)
    assert list(map(id, model.parameters())) == before


def wait_for_slow_rank(context, fails):
    """Hold rank 1 in a `DownloadBarrier` until rank 0 reports waiting. Return the last line or the error type."""
    recipe = SimpleNamespace(model_section=ModelSection.model_construct)
    session, lines = SimpleNamespace(rank=context.rank, snapshot_group=dist.new_group()), []

    def record_line_and_release_peer(line):
        lines.append(line)
        if context.rank == 0 and "rank 0" not in line and lines.count(line) == 1:
            dist.barrier(context.group)

    with pytest.MonkeyPatch.context() as patch:
        for name, value in {"POLL_S": 0.01, "REPORT_S": 0.0, "print_line": record_line_and_release_peer}.items():
            patch.setattr(stage_weights, name, value)
        try:
            with stage_weights.DownloadBarrier(recipe, session):
                if context.rank == 1:
                    dist.barrier(context.group)
                    if fails:
                        raise OSError
        except (PeerLost, OSError) as error:
            return type(error).__name__
    return lines[-1]


def test_ranks_wait_for_a_slow_download_and_notice_its_failure(pool):
    assert pool.run(wait_for_slow_rank, 2, False) == ["Pretrained weights: rank 1 is loading."] * 2
    assert pool.run(wait_for_slow_rank, 2, True) == ["PeerLost", "OSError"]


def on_two_hosts(root, first, second=None, **env):
    """Run one rank in each of the folders a and b, which have their own Hub caches."""
    job = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    job |= {"LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1", **env}
    with contextlib.ExitStack() as cleanup:
        runs, command = [], [sys.executable, str(root / "host.py")]
        for rank, (host, arguments) in enumerate({"a": first, "b": second or first}.items()):
            (root / host).mkdir(exist_ok=True)
            runs.append(start_cli(arguments, command=command, cwd=root / host, env={**job, "RANK": str(rank)}))
            cleanup.callback(runs[-1].kill)
        return [run.wait(240) for run in runs]


def finetune(root, model, **settings):
    """Return the CLI arguments for one fine-tuning step on two pipeline stages."""
    settings |= {"workers": 2, "parallel.pipeline": 2, "run.folder": "run", "run.steps": 1, "batch.global": 4}
    return ["train", "finetune", "--model", str(model), "--data", str(root / "chats.jsonl"), *overrides(settings)]


def succeed(*results):
    """Check that all commands succeeded, and return the output of the first."""
    assert all(each.code == 0 for each in results), "\n".join(each.stdout + each.stderr for each in results)
    return results[0].stdout + results[0].stderr


@pytest.mark.long
def test_each_host_downloads_only_local_stage_weights_and_merging_fetches_the_rest(hub, tmp_path, weights):
    succeed(*on_two_hosts(tmp_path, finetune(tmp_path, NAME)))
    assert list_downloaded_shards(hub) == FILES
    assert sorted(path.name for path in tmp_path.glob("a/cache/*/snapshots/*/*.safetensors")) == FILES[:2]
    stored = read_shared(newest_good(tmp_path / "b/run/snapshots")[0].path)["pretrained"]
    digests = {name.replace(".base_layer", ""): digest for name, digest in stored.items()}
    assert digests == {name: tensor_digest(each.float()) for name, each in weights.items()}

    shutil.rmtree(tmp_path / "b/cache")
    hub.downloads.clear()
    succeed(*on_two_hosts(tmp_path, ["resume", "run", "--set", "run.steps=2"]))
    assert list_downloaded_shards(hub) == FILES[2:]

    on_first = partial(run_cli, command=[sys.executable, str(tmp_path / "host.py")], cwd=tmp_path / "a")
    succeed(on_first(["export", "run", "adapter"], env={"OFFLINE": "1"}))
    assert "Downloading missing weight file 2 of 2" in succeed(on_first(["export", "run", "merged", "--merge"]))
    merged = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "a/merged")
    assert torch.equal(merged.lm_head.weight, weights["lm_head.weight"])
    next(tmp_path.glob(f"a/cache/*/snapshots/*/{FILES[3]}")).resolve().unlink()
    chat = ["chat", "run", "--prompt", "Hello", "--max-new-tokens", "2"]
    assert "HF_HUB_OFFLINE forbids" in on_first(chat, env={"OFFLINE": "1"}).stderr
    assert "Downloading missing weight file 1 of 1" in succeed(on_first(chat))


@pytest.mark.long
@pytest.mark.parametrize("second", ["folder", pytest.param("commit", marks=pytest.mark.slow)])
def test_hosts_with_different_base_weights_are_refused(hub, tmp_path, weights, second):
    first, name = finetune(tmp_path, NAME, **{"model.revision": hub.main}), "model.layers.0.mlp.up_proj.weight"
    save_shards(tmp_path / "base", weights | {name: -weights[name]})
    hub.publish(tmp_path / "base")
    for ended in on_two_hosts(tmp_path, first, finetune(tmp_path, NAME if second == "commit" else tmp_path / "base")):
        assert ended.code and "same pretrained weights" in ended.stderr, ended.stdout + ended.stderr
        assert f"{FILES[1] if second == 'commit' else name} differs" in ended.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "downloads"),
    [
        ({"lora.rank": 0, "precision.weights": "bf16"}, 4),
        ({"model.quantization": "nf4", "precision.compute": "bf16"}, 4),
        ({"data.added_tokens": "extra"}, 6),
    ],
)
def test_finetuning_variants_download_only_local_stage_weights(hub, tmp_path, settings, downloads):
    succeed(*on_two_hosts(tmp_path, finetune(tmp_path, NAME, **settings)))
    assert len(list_downloaded_shards(hub)) == downloads


@pytest.mark.slow
def test_only_the_host_with_all_weights_generates_sample_answers(hub, tmp_path):
    first, second = on_two_hosts(tmp_path, finetune(tmp_path, tmp_path / "base", **{"lora.rank": 0}))
    assert "Generating answers" in succeed(first, second)
    assert "eval.answers was skipped" in second.stdout and "Generating answers" not in second.stdout


@pytest.mark.slow
def test_enabling_tied_rows_on_resume_preserves_losses(hub, tmp_path):
    model = tiny_chat_model(tmp_path / "tied", tie_word_embeddings=True)
    settings = {"lora.rank": 0, "parallel.tied_rows": "false", "precision.compute": "fp32", "optimizer.lr": 0.01}
    succeed(*on_two_hosts(tmp_path, finetune(tmp_path, model, **settings, **{"parallel.boundary": "none"})))
    for host in "ab":
        shutil.copytree(tmp_path / host / "run", tmp_path / host / "rows")
    losses = []
    for run, changes in (("run", {}), ("rows", {"parallel.tied_rows": "true"})):
        succeed(*on_two_hosts(tmp_path, ["resume", run, *overrides({"run.steps": 4} | changes)]))
        records = read_records(RunFolder(tmp_path / "a" / run).metrics(0))[0]
        losses.append([each.loss for each in records if isinstance(each, StepRecord)])
    assert len(losses[0]) == 4 and losses[1] == pytest.approx(losses[0], rel=1e-4)


@pytest.mark.slow
@pytest.mark.gpu(1, simulated=True)
def test_invited_hosts_download_only_local_stage_weights_with_auto_layout(hub, tmp_path):
    sizes = {"hidden_size": 128, "intermediate_size": 512, "num_hidden_layers": 8, "tie_word_embeddings": True}
    base = tiny_chat_model(tmp_path / "large", **sizes)
    transformers.AutoModelForCausalLM.from_pretrained(base).save_pretrained(base, max_shard_size="1MB")
    (base / "model.safetensors").unlink(missing_ok=True)
    hub.publish(base)
    settings = {
        "lora.rank": 0,
        "run.steps": 2,
        "run.folder": "runs/job",
        "precision.compute": "fp32",
        "batch.global": 4,
    }
    train = ["train", "finetune", "--model", NAME, "--data", str(tmp_path / "chats.jsonl"), *overrides(settings)]
    with contextlib.ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)

        def start_host(host, *words):
            env = {"HF_ENDPOINT": constants.ENDPOINT, "HF_HUB_OFFLINE": "0", "HF_HOME": str(tmp_path / f"home{host}")}
            env |= {"CUDA_VISIBLE_DEVICES": "0", "SIMULATED_CUDA_MEMORY": "30000000"}
            hosts.start(host, *words, env=env | {"HF_HUB_CACHE": str(tmp_path / f"cache{host}")}, fresh=True)

        start_host(0, *train, "--hosts", "2", "--invite", "--listen", "127.0.0.1:0")
        start_host(1, "join", hosts.expect(0, r"trainingkit join (\S+)\s")[1])
        hosts.finish(0, 0, 1)
        hosts.expect(0, "Layout: a pipeline")
    fetched = [file for file in hub.downloads if file.endswith(".safetensors")]
    assert len(fetched) <= len(list(base.glob("*.safetensors"))) + 2  # Both hosts need a file that a cut divides.
