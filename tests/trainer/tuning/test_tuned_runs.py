"""Tuned choices are cached for later runs, listed in the report and kept on resume."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

from ranks.cli import run_cli
from support.small_runs import losses, open_alone, open_rank
from support.system import require_compiler
from trainingkit import tuning as measuring
from trainingkit.cluster import machine as cluster_threads
from trainingkit.codec import Codec, loading
from trainingkit.config.recipe import load_recipe
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.precision.updates import cast_weights
from trainingkit.trainer.session.session import make_tuner
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import choose
from trainingkit.trainer.tuning.compiled_forward import compile_blocks
from trainingkit.trainer.tuning.first_batch import FirstBatch
from trainingkit.trainer.tuning.kinds import compiled_blocks
from trainingkit.trainer.tuning.kinds import threads as thread_choice
from trainingkit.tuning import Choice, ChoiceCache, Tuner, Winner

TINY = Path(__file__).parents[1] / "tiny.toml"
MEASURING = "Autotuning for this machine"


def tuned(folder: Path) -> dict[str, Any]:
    """Read the autotuner's decisions from a run folder, by name."""
    rows = decisions.read(RunFolder(folder).decisions)
    return {row["value"]["choice"]: row["value"] for row in rows if row["choice"].startswith(decisions.TUNED)}


@pytest.mark.long
def test_second_run_reuses_tuning_and_the_report_lists_the_choices(tmp_path: Path) -> None:
    codec = "all|int4(block=64)"
    words = ["train", str(TINY), "--set", f"sync.codec={codec}", "--set", "run.steps=2"]
    texts = []
    for name, more in (("first", []), ("second", []), ("third", ["--no-tune"])):
        done = run_cli(
            [*words, "--set", f"run.folder={tmp_path / name}", *more],
            cwd=tmp_path,
            deadline_s=90,
            env={"XDG_CACHE_HOME": str(tmp_path / "cache")},
        )
        assert done.code == 0, done.stderr
        texts.append(done.stdout)
    assert [MEASURING in text for text in texts] == [True, False, False]
    first, second, third = (tuned(tmp_path / name) for name in ("first", "second", "third"))
    assert f"codec {codec}" in first and not third
    assert second and all(first[name] == row for name, row in second.items())
    page = (tmp_path / "second" / "report.html").read_text()
    assert "Chosen by timing" in page and "times as fast" in page
    assert "Chosen by timing" not in (tmp_path / "third" / "report.html").read_text()


def test_rank_zero_announces_tuning_while_another_rank_holds_the_compiler_lock(tmp_path, monkeypatch, capsys) -> None:
    @contextlib.contextmanager
    def lose_the_race(name):
        """Fill the tuning cache before yielding, as if another process had tuned the codec first."""
        Codec("all|int4(block=64)").warm(Tuner(measuring.users_cache()))
        yield

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(loading, "compiler_lock", lose_the_race)
    tuner = make_tuner(RunFolder(tmp_path), SimpleNamespace(rank=0, local_rank=0), shown=True)
    loading.load_kernels([Codec("all|int4(block=64)")], tuner=tuner, device=torch.device("cpu"))
    assert MEASURING in capsys.readouterr().out and tuner.measured_s == 0


def test_tune_command_fills_the_cache_for_later_runs(tmp_path: Path) -> None:
    env = {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    more = ["--set", "sync.codec=all|int4(block=64)"]
    done = run_cli(["tune", str(TINY), *more, "--json", "tuned.json"], cwd=tmp_path, deadline_s=90, env=env)
    assert done.code == 0, done.stderr
    assert "codec all|int4(block=64)" in done.stdout and "a model without repeated blocks" in done.stdout
    found = json.loads((tmp_path / "tuned.json").read_text())
    assert "codec all|int4(block=64)" in {row["choice"] for row in found}


class OneRankOnly:
    """Mimics a tunable option that only rank 0 considers worth benchmarking or adopting."""

    def __init__(self, first: FirstBatch) -> None:
        self.first = first
        self.taken = ""

    def obstacle(self) -> None:
        return None

    def choice(self) -> Choice:
        return Choice("odd", {"usual": lambda: 1, "other": lambda: 1}, usual="usual")

    def is_worth_benchmarking(self, run_s: float) -> bool:
        return self.first.session.rank == 0

    def repays_startup(self, winner: Winner, run_s: float) -> bool:
        return self.first.session.rank == 0

    def apply_candidate(self, name: str) -> str:
        self.taken = name
        return name


def choose_unequally(context: Any, folder: str) -> list[str]:
    """Tune `OneRankOnly` without and then with a cached winner, and return the variants that this rank adopts."""
    session = open_rank(context, Path(folder) / str(context.rank))
    recipe = load_recipe(str(TINY), ("run.steps=300",))
    corpus = recipe.data_section().open()
    ids = torch.arange(64).view(2, 32)
    first = FirstBatch(recipe, session, recipe.model_section().build(corpus.info), {"input_ids": ids, "labels": ids})
    taken = []
    for known in (False, True):
        tuner, kind = Tuner(ChoiceCache(Path(folder) / f"cache-{context.rank}.json")), OneRankOnly(first)
        if known:
            tuner.keep(kind.choice(), Winner("odd", "other"))
        choose._RunTuner(first, tuner, ahead=False).choose("odd", kind)
        taken.append(kind.taken)
    return taken


def test_hosts_with_different_autotuning_results_agree_on_one_choice(pool: Any, tmp_path: Path) -> None:
    assert pool.run(choose_unequally, 2, str(tmp_path)) == [["", ""]] * 2


@pytest.mark.parametrize("override", ["precision.weights=bf16", "step.accumulate=2"])
def test_trial_batch_runs_with_the_weight_dtype_of_the_run(override: str, tmp_path: Path) -> None:
    first = first_batch(tmp_path, override)
    cast_weights(first.model, first.recipe.precision.weights)
    assert first.step()[0].isfinite()


def first_batch(tmp_path: Path, *overrides: str) -> FirstBatch:
    recipe = load_recipe(str(TINY), overrides)
    corpus = recipe.data_section().open()
    model = recipe.model_section().build(corpus.info)
    ids = torch.arange(64).view(2, 32)
    return FirstBatch(recipe, open_alone(tmp_path / "run"), model, {"input_ids": ids, "labels": ids})


@pytest.mark.parametrize(
    ("override", "said"),
    [
        ("run.steps=3", None),
        ("precision.compute=loss-rate", None),
        ("precision.weights=bf16", None),
        ("run.compile=off", "run.compile"),
        ("parallel.recompute=full", None),
        ("precision.frozen=int8", "precision.frozen"),
    ],
)
def test_incompatible_features_disable_block_compilation(override: str, said: str | None, tmp_path: Path) -> None:
    if said is None:
        require_compiler()
    obstacle = compiled_blocks.CompiledBlocks(first_batch(tmp_path, "model.layers=2", override)).obstacle()
    assert (said is None and obstacle is None) or said in str(obstacle)


def test_a_deterministic_run_on_a_gpu_has_no_compile_trial(tmp_path: Path) -> None:
    first = first_batch(tmp_path, "model.layers=2", "run.deterministic=true")
    on_gpu = dataclasses.replace(first, session=dataclasses.replace(first.session, device=torch.device("cuda")))
    assert compiled_blocks.CompiledBlocks(on_gpu).obstacle() == "run.deterministic is set"


def test_missing_compiler_disables_compilation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", " ")  # set and empty: the usual one
    assert "( )" not in str(compiled_blocks.CompiledBlocks(first_batch(tmp_path, "model.layers=2")).obstacle())
    monkeypatch.setenv("CXX", str(tmp_path / "missing++"))
    obstacle = compiled_blocks.CompiledBlocks(first_batch(tmp_path, "model.layers=2")).obstacle()
    assert obstacle == f"there is no C++ compiler ({tmp_path / 'missing++'})"


def test_trial_batch_has_no_side_effects(tmp_path: Path) -> None:
    first = first_batch(tmp_path)
    before, drawn = {k: v.clone() for k, v in first.model.state_dict().items()}, torch.get_rng_state()
    loss, gradients = first.step()
    again, _ = first.step()
    assert loss == again and gradients
    assert all(each.grad is None for each in first.model.parameters())
    assert all(torch.equal(value, before[name]) for name, value in first.model.state_dict().items())
    assert torch.equal(torch.get_rng_state(), drawn)


def test_blocks_are_compiled_only_for_long_runs(tmp_path: Path) -> None:
    kind = compiled_blocks.CompiledBlocks(first_batch(tmp_path))
    winner = Winner("torch.compile", compiled_blocks.COMPILED, speedup=1.25, first_s=60.0)
    assert [kind.repays_startup(winner, run_s) for run_s in (100.0, 290.0, 310.0)] == [False, False, True]
    assert not kind.repays_startup(dataclasses.replace(winner, first_s=0.0), 170.0)
    assert not kind.is_worth_benchmarking(600.0)


def test_thread_count_is_tuned_and_kept_on_resume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(thread_choice, "usable_cores", lambda: 2)
    monkeypatch.setattr(cluster_threads, "physical_cores", lambda: 2)
    monkeypatch.setattr(thread_choice, "MIN_RUN_S", 0.0)
    monkeypatch.setattr(compiled_blocks, "MIN_TRIAL_RUN_S", 1e9)
    words = ("workers=1", "run.steps=4000", "run.threads=0", "precision.compute=fp32", f"run.folder={tmp_path / 'run'}")
    kit, _ = Trainer(str(TINY), words).begin()
    kit.close()
    chosen = tuned(tmp_path / "run")["threads per worker"]
    assert chosen["taken"] in ("1 thread", "2 threads") and not chosen["refused"]
    cache = ChoiceCache(tmp_path / "run" / "choices.json")
    rows = json.loads(cache.path.read_text())
    ((key, row),) = rows.items()
    other = {"1 thread": "2 threads", "2 threads": "1 thread"}[row["winner"]["taken"]]
    cache.path.write_text(json.dumps({key: row | {"winner": row["winner"] | {"taken": other}}}))
    kit, _ = Trainer(str(TINY), words).begin()
    kit.close()
    assert kit.session.attempt == 2
    assert f"{torch.get_num_threads()} thread" in other and kit.session.threads == torch.get_num_threads()


class Block(nn.Module):
    """Counts its eager forward calls, but not compiled ones."""

    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(4, 4)
        self.calls = 0

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        if not torch.compiler.is_compiling():
            self.calls += 1
        return self.inner(x).relu()


@pytest.mark.long
def test_compiled_code_notices_later_changes_to_a_block() -> None:
    block, x = Block(), torch.randn(3, 4)
    expected = block(x)
    (stand_in,) = compile_blocks([block], backend="aot_eager")
    assert torch.allclose(block(x), expected)
    block.calls = 0
    block(x).sum().backward()
    assert block.calls == 0 and block.inner.weight.grad is not None
    with torch.no_grad():
        block(x)
    assert block.calls == 1
    assert torch.allclose(block(torch.cat([x, x])), torch.cat([expected, expected]))
    with block.inner.register_forward_hook(lambda _layer, _args, output: output + 100):
        assert block(x).min() > 50
    assert torch.allclose(block(x), expected)
    inner = block.inner.forward
    block.inner.forward = lambda x: inner(x) + 100  # type: ignore[method-assign]
    assert block(x).min() > 50 and block.calls == 1
    copied = copy.deepcopy(block)
    with torch.no_grad():
        copied.inner.weight.zero_()
        copied.inner.bias.fill_(7.0)
    copied.inner.__dict__.pop("forward")
    assert (copied(x) == 7.0).all()  # its own weights, not the original's
    stand_in.remove()
    assert "forward" not in block.__dict__


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")  # torch's compiler takes a warning that is an error for one
def test_compiled_run_resumes_bitwise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    require_compiler()
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(choose, "MIN_MICRO_BATCHES", 0)
    monkeypatch.setattr(compiled_blocks, "MIN_TRIAL_RUN_S", 0.0)
    monkeypatch.setattr(measuring, "select_fastest", lambda *_: compiled_blocks.COMPILED)

    def train(folder: Path) -> dict[int, float]:
        words = ("workers=1", "model.layers=2", "run.steps=6", "snapshot.every=3", f"run.folder={folder}")
        Trainer(str(TINY), words).fit()
        return losses(folder, 0)

    whole = train(tmp_path / "whole")
    assert tuned(tmp_path / "whole")["torch.compile"]["taken"] == "compiled blocks"
    shutil.copytree(tmp_path / "whole", tmp_path / "again")
    shutil.rmtree(max((tmp_path / "again" / "snapshots").glob("step-*")))  # goes on after step 3
    shutil.rmtree(tmp_path / "cache")
    assert train(tmp_path / "again") == whole
