"""`train --from`: what a phase inherits and derives, what it refuses, and that it leaves the earlier run alone."""

from __future__ import annotations

import contextlib
import json
import random
import shlex
import shutil
import tomllib
from pathlib import Path
from typing import Any

import pytest
import torch
from cli_inside import Command
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

import trainingkit
from parallel.mesh_runs import max_error, model_of, overrides
from ranks import until
from ranks.cli import run_cli, start_cli
from support.buckets import Bucket
from support.ports import reserve_port
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.config.recipe import load_run_recipe
from trainingkit.core.records import EvalRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.setup.open_data import saved_data_info

pytestmark = pytest.mark.long

SETTINGS = {"data.seq_len": 16, "batch.global": 16, "precision.compute": "fp32", "run.tune": "false", "run.threads": 1}
SCHEDULE = {"run.steps": 20, "schedule.warmup_steps": 0, "snapshot.every": 4, "snapshot.keep": 9}
"""The rate decays after step 10."""


def write_text(path: Path, sentence: str) -> Path:
    pick = random.Random(0).randrange
    path.write_text("".join(sentence.format(pick(999), pick(9)) + "\n" for _ in range(1500)))
    return path


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Pretrain a tiny model. Its tokenizer is in a cache that the tests do not see."""
    folder = tmp_path_factory.mktemp("first")
    write_text(folder / "web.txt", "Parcel {} is on shelf {}.")
    words = ["train", "pretrain", "--data", "web.txt", "--size", "100k", "--output_dir", "first"]
    env = {"XDG_CACHE_HOME": str(folder / "cache")}
    ended = run_cli([*words, *overrides(SETTINGS | SCHEDULE)], cwd=folder, env=env, deadline_s=200)
    assert ended.code == 0, ended.stderr
    return folder / "first"


@pytest.fixture(autouse=True)
def better(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return write_text(tmp_path / "better.txt", "Crate {} left dock {} at noon.")


def succeed(command: Command, *words: object) -> str:
    ended = command(*words)
    assert ended.code == 0, ended.stdout + ended.stderr
    return ended.stdout


def derived(command: Command, *words: object) -> dict[str, Any]:
    return tomllib.loads(succeed(command, "train", *words, "--dry-run"))


def steps_of(run: Path) -> list[StepRecord]:
    return [each for each in read_records(RunFolder(run).metrics(0))[0] if isinstance(each, StepRecord)]


def evaluations_of(run: Path) -> list[float]:
    return [each.metrics["loss"] for each in read_records(RunFolder(run).metrics(0))[0] if isinstance(each, EvalRecord)]


def contents(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_phase_without_changes_equals_the_uninterrupted_run(command: Command, first: Path) -> None:
    before = contents(first)
    succeed(command, "train", "--from", first, "--step", 12, "--steps", 8, "--output_dir", "second")
    second = Path("second")
    assert [each.lr for each in steps_of(second)] == pytest.approx([each.lr for each in steps_of(first)[12:]])
    assert [each.loss for each in steps_of(second)] == pytest.approx([each.loss for each in steps_of(first)[12:]])
    assert max_error(model_of(first), model_of(second)) < 1e-3
    assert contents(first) == before
    assert not RunFolder(second).phase_start.exists()


def test_a_decay_on_other_data_resumes_without_the_earlier_run(command: Command, first: Path, tmp_path: Path) -> None:
    shutil.copytree(first, "first")
    words = ["train", "--from", "first", "--step", 8, "--data", "better.txt", "--steps", 5, "--resume"]
    succeed(command, *words, "--weight_decay", 0.3)
    run = Path("runs/first-next")
    peak = steps_of(first)[0].lr
    assert [each.lr / peak for each in steps_of(run)] == pytest.approx([1, 0.8, 0.6, 0.4, 0.2])
    state = json.loads((run / "snapshots/step-00000005/rank-0.json").read_text())
    assert state["training"]["optimizer"]["groups"][0]["weight_decay"] == 0.3
    undisturbed = model_of(run)

    for folder in (Path("first"), tmp_path / "cache", run / "snapshots/step-00000004", run / "snapshots/step-00000005"):
        shutil.rmtree(folder)
    succeed(command, *words)
    assert max_error(model_of(run), undisturbed) == 0
    refused = command("train", "--from", first, "--step", 4, "--resume", "--output_dir", run)
    assert refused.code == 2 and "run.folder" in refused.stderr


def test_a_longer_context_is_trained_and_declared(command: Command, first: Path) -> None:
    run = trainingkit.train(from_run=first, settings={"data.seq_len": 32}, folder="long")
    recipe, earlier = (load_run_recipe(RunFolder(each)) for each in (run.folder, first))
    assert (recipe.batch.global_size, recipe.run.steps, recipe.phase.continues_data) == (8, 2, False)
    assert recipe.optimizer["muon_lr"] == pytest.approx(0.1 * earlier.optimizer["muon_lr"])
    succeed(command, "export", "long", "model")
    config = AutoConfig.from_pretrained("model")
    assert config.max_position_embeddings == 32
    assert config.rope_parameters["rope_theta"] == pytest.approx(10_000 * 2 ** (32 / 30), rel=1e-2)
    trained = recipe.build_model(recipe.data_section().open().info).model.rotary_emb.inv_freq
    assert torch.equal(AutoModelForCausalLM.from_pretrained("model").model.rotary_emb.inv_freq, trained)

    # A third phase keeps the rate's floor and the context, and counts the training of both earlier ones.
    third = derived(command, "--from", "long", "--max_length", 16)
    assert third["optimizer"]["muon_lr"] == recipe.optimizer["muon_lr"]
    assert third["model"]["config"] == recipe.model["config"]
    assert third["phase"]["earlier_steps"] == 22


def test_given_settings_replace_the_derived_ones(command: Command, first: Path) -> None:
    settings = overrides({"model.config.rope_theta": 5e5, "schedule.kind": "cosine", "batch.size": 2})
    table = derived(command, "cluster", "--from", first, "--max_length", 32, "--tokens", "5120", "--lr", 0.5, *settings)
    assert json.loads(table["model"]["config"])["rope_theta"] == 5e5
    assert (table["run"]["steps"], table["batch"]["global"], table["batch"]["size"]) == (20, 8, 2)
    assert (table["optimizer"]["lr"], table["schedule"]["kind"], table["schedule"]["warmup_steps"]) == (
        0.5,
        "cosine",
        2,
    )
    assert table["parallel"]["auto"] and table["snapshot"]["every"] == 4


@pytest.mark.parametrize(
    ("words", "field"),
    [
        (["--step", "7"], "--step"),
        (["--size", "30M"], "--size"),
        (["--model", "gpt2.json"], "--model"),
        (["--set", "optimizer.kind=adamw"], "optimizer.kind"),
        (["--set", "model.config.num_hidden_layers=5"], "model.config"),
        (["--tokens", "1M", "--steps", "5"], "--tokens"),
        (["--data", "tokens"], "--data"),
        (["finetune"], "RECIPE"),
    ],
)
def test_settings_that_do_not_fit_the_snapshot_are_refused(
    command: Command, first: Path, words: list[str], field: str
) -> None:
    succeed(command, "data", "build", "better.txt", "tokens", "--train-bpe", 300)
    ended = command("train", *words, "--from", first)
    assert ended.code == 2 and f" {field}\n" in ended.stderr, ended.stderr
    assert not Path("runs").exists()


@pytest.mark.parametrize("change", [["--max_length", "32"], ["--set", "data.path=better.txt"]], ids=str)
def test_a_refused_resume_names_a_command_that_works(command: Command, first: Path, change: list[str]) -> None:
    shutil.copytree(first, "first")
    refused = command("resume", "first", *change)
    assert refused.code == 2
    table = derived(command, *shlex.split(refused.stderr.partition("trainingkit train ")[2]))
    assert table["phase"]["step"] == 20
    assert table["data"]["seq_len"] == 32 or table["data"]["path"].endswith("better.txt")


def test_pretrain_on_an_export_names_the_command_that_keeps_its_weights(command: Command, first: Path) -> None:
    shutil.copytree(first, "runs/first")
    succeed(command, "export", "runs/first", "model")
    ended = command("train", "pretrain", "--model", "model", "--data", "better.txt", "--dry-run")
    assert "trainingkit train --from runs/first --data better.txt\n" in ended.stderr


def test_a_first_run_declares_its_context_and_a_fine_tune_keeps_longer_rows(command: Command, first: Path) -> None:
    succeed(command, "export", first, "model")
    assert AutoConfig.from_pretrained("model").max_position_embeddings == 16
    write_chats(Path("chats.jsonl"))
    succeed(
        command, "train", "finetune", "--model", "model", "--data", "chats.jsonl", "--steps", 1, "--output_dir", "ft"
    )
    info = saved_data_info(RunFolder(Path("ft")))
    assert info.seq_len > 16 and info.loss.too_long == 0
    succeed(command, "export", "ft", "tuned", "--merge")
    assert AutoConfig.from_pretrained("tuned").max_position_embeddings == info.seq_len


def test_learned_positions_cannot_grow(command: Command) -> None:
    config = {"model_type": "gpt2", "n_embd": 16, "n_layer": 1, "n_head": 2, "n_positions": 32, "vocab_size": 270}
    Path("gpt2.json").write_text(json.dumps(config))
    words = ["--model", "gpt2.json", "--data", "better.txt", "--steps", 1, "--output_dir", "gpt2"]
    succeed(command, "train", "pretrain", *words, *overrides(SETTINGS))
    assert json.loads(derived(command, "--from", "gpt2", "--max_length", 32)["model"]["config"])["n_positions"] == 32
    refused = command("train", "--from", "gpt2", "--max_length", 64)
    assert refused.code == 2 and "at most 32" in refused.stderr


def test_an_export_of_experts_is_continued_with_its_balancing_loss_and_a_longer_context(command: Command) -> None:
    config = {"model_type": "qwen3_moe", "vocab_size": 270, "hidden_size": 16, "num_hidden_layers": 1, "head_dim": 8}
    config |= {"num_attention_heads": 2, "num_key_value_heads": 2, "intermediate_size": 16, "moe_intermediate_size": 16}
    config |= {"num_local_experts": 4, "num_experts_per_tok": 2, "router_aux_loss_coef": 10.0}
    Path("moe.json").write_text(json.dumps(config | {"max_position_embeddings": 16}))
    common = ["--data", "better.txt", "--steps", 1, *overrides(SETTINGS)]
    succeed(command, "train", "pretrain", "--model", "moe.json", "--output_dir", "moe", *common)
    succeed(command, "export", "moe", "model")
    continued = ["--set", "lora.rank=0", "--max_length", 32, "--output_dir", "more"]
    succeed(command, "train", "finetune", "--model", "model", *common, *continued)
    # ln(270) = 5.6, and even routing adds 10 * 2.
    assert steps_of(Path("more"))[0].loss > 20 and max(evaluations_of(Path("more"))) < 7
    succeed(command, "export", "more", "longer")
    exported = AutoConfig.from_pretrained("longer")
    assert exported.max_position_embeddings == 32 and not exported.output_router_logits


def test_a_phase_changes_the_layout_in_both_directions(first: Path, tmp_path: Path) -> None:
    def train(*words: object) -> None:
        ended = run_cli(["train", *map(str, words), "--set", "schedule.kind=constant"], cwd=tmp_path, deadline_s=200)
        assert ended.code == 0, ended.stdout + ended.stderr

    train("--from", first, "--step", 4, "--steps", 2, "--workers", 2, "--set", "parallel.shard=2", "--output_dir", "a")
    train("--from", "a", "--steps", 2, "--workers", 1, "--set", "parallel.shard=1", "--output_dir", "b")
    expected = [each.loss for each in steps_of(first)[6:8]]
    assert [each.loss for each in steps_of(tmp_path / "b")] == pytest.approx(expected, rel=1e-3)


@pytest.mark.parametrize("codec", ["none", "every(2)|all|fp32"])
def test_a_host_without_the_earlier_run_receives_its_snapshot_and_tokenizer(
    first: Path, better: Path, tmp_path: Path, codec: str
) -> None:
    hosts = [tmp_path / "a", tmp_path / "b"]
    for host in hosts:
        host.mkdir()
        shutil.copy(better, host)
    shutil.copytree(first, tmp_path / "first")
    address = f"127.0.0.1:{reserve_port()}"
    words = ["train", "--step", "8", "--data", "better.txt", "--steps", "4"]
    joined = ["--hosts", "2", "--trusted-network", "--listen", address, "--set", f"sync.codec={codec}"]
    with contextlib.ExitStack() as cleanup:

        def start(words: list[str], host: Path) -> Any:
            process = start_cli(words, cwd=host, env={"XDG_CACHE_HOME": str(host / "cache")})
            cleanup.callback(process.kill)
            return process

        owner = start([*words, "--from", "../first", "--output_dir", "run", *joined], hosts[0])
        until(
            lambda: "trainingkit join" in owner.stdout() or owner.process.poll() is not None,
            deadline_s=200,
            what="join",
        )
        (tmp_path / "first").rename(hosts[0] / "first")  # Only the first host finds it there.
        for process in (start(["join", address, "--folder", "run"], hosts[1]), owner):
            ended = process.wait(200)
            assert ended.code == 0, ended.stdout + ended.stderr
    alone = run_cli([*words, "--from", "first", "--output_dir", "alone"], cwd=hosts[0], deadline_s=200)
    assert alone.code == 0, alone.stderr
    assert evaluations_of(hosts[0] / "run")[0] == pytest.approx(evaluations_of(hosts[0] / "alone")[0], rel=1e-5)
    assert max_error(model_of(hosts[0] / "run"), model_of(hosts[1] / "run")) == 0
    tolerance = 1e-3 if codec == "none" else 0.1
    assert evaluations_of(hosts[0] / "run")[-1] == pytest.approx(evaluations_of(hosts[0] / "alone")[-1], rel=tolerance)


def test_eval_on_other_text_matches_transformers_without_the_training_data(
    command: Command, first: Path, better: Path, bucket: Bucket
) -> None:
    shutil.copytree(first, "first")
    recipe = Path("first/recipe.toml")
    recipe.write_text(recipe.read_text().partition("\n")[2].replace("web.txt", "gone.txt"))
    succeed(command, "export", "first", "model", "--dtype", "fp32")
    ids = torch.tensor(AutoTokenizer.from_pretrained("model")(better.read_text()).input_ids)
    windows = ids[: len(ids) // 16 * 16].view(-1, 16)
    with torch.no_grad():
        expected = AutoModelForCausalLM.from_pretrained("model")(windows, labels=windows).loss.item()
    for data in ("better.txt", bucket.put("better.txt", better.read_text())):
        result = json.loads(succeed(command, "eval", "first", "--data", data, "--json"))
        assert result["samples"] == pytest.approx(len(windows), abs=1)
        assert result["metrics"]["loss"] == pytest.approx(expected, rel=1e-3)

    succeed(command, "data", "build", "better.txt", "same", "--tokenizer", "model")
    result = json.loads(succeed(command, "eval", "first", "--data", "same", "--json"))
    assert result["metrics"]["loss"] == pytest.approx(expected, rel=0.05)
    succeed(command, "data", "build", "better.txt", "other", "--train-bpe", 300)
    for data in ("other", "missing.txt"):
        assert command("eval", "first", "--data", f"./{data}").code == 2


def test_a_phase_changes_between_text_token_folders_and_mixes(command: Command, first: Path) -> None:
    succeed(command, "export", first, "model")
    succeed(command, "data", "build", "better.txt", "tokens", "--tokenizer", "model")
    succeed(command, "train", "--from", first, "--data", "tokens", "--steps", 1, "--output_dir", "a")
    web = first.parent / "web.txt"
    succeed(command, "train", "--from", "a", "--data", "3:better.txt", "--data", f"1:{web}", "--output_dir", "b")
    assert derived(command, "--from", "b")["phase"]["continues_data"]
    table = derived(command, "--from", "b", "--data", "1:better.txt", "--data", f"1:{web}")
    assert not table["phase"]["continues_data"] and table["phase"]["earlier_sources"] == [0, 1]
    assert "samples continue" in succeed(command, "train", "--from", "b", "--data", web, "--steps", 1)
    assert "new order" in succeed(command, "train", "--from", "b", "--set", "phase.continues_data=false", "--steps", 1)
    assert table["run"]["seed"] != load_run_recipe(RunFolder(Path("b"))).run.seed


def test_a_fine_tune_has_phases_and_is_evaluated_on_other_chats(command: Command, tmp_path: Path) -> None:
    model, chats = tiny_chat_model(tmp_path / "base"), write_chats(tmp_path / "chats.jsonl", 40)
    settings = overrides({"eval.answers": 0, "precision.compute": "fp32", "batch.global": 4})
    succeed(
        command, "train", "finetune", "--model", model, "--data", chats, "--steps", 2, "--output_dir", "a", *settings
    )
    succeed(command, "train", "--from", "a", "--steps", 1, "--output_dir", "b")
    assert evaluations_of(Path("b"))[0] == pytest.approx(evaluations_of(Path("a"))[-1], rel=1e-5)
    result = json.loads(succeed(command, "eval", "b", "--data", write_chats(tmp_path / "other.jsonl", 7), "--json"))
    assert result["samples"] == 7
