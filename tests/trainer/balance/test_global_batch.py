"""With `batch.global`, any number of workers trains the model that a plain PyTorch loop trains."""

from __future__ import annotations

import contextlib
import json
import os
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
import torch
import transformers
from torch import nn
from torch.nn.functional import cross_entropy

import trainingkit
from ranks import Context, Pool, RankFailed
from ranks.cli import run_cli
from support.balance_runs import Sentences, loss_of, small_model
from support.clocks import shifted_step_clock
from support.pretrained import tiny_chat_model, write_chats
from support.small_runs import events, losses, open_rank
from trainingkit.config.recipe import load_recipe
from trainingkit.core import decisions
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.runfolder import RunFolder
from trainingkit.data.order import SampleOrder
from trainingkit.trainer.balance.deal import CostModel, MicroBatchLimit
from trainingkit.trainer.balance.global_loader import GlobalLoader, HostGlobalLoader
from trainingkit.trainer.balance.history import Workload
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.state.skipped_batches import write_skips

STEPS, SAMPLES, LR = 4, 7, 0.05
SAMPLE_S = 100.0
"""Seconds on a shifted clock, against which the load of the test machine is negligible."""


def plain_loss(logits_of: Any, samples: list[dict[str, np.ndarray]], *, shift: int) -> torch.Tensor:
    """Return the mean loss over all labeled tokens, computing one sample at a time without padding."""
    logits = [logits_of(torch.tensor(each["input_ids"])[None])[0, : len(each["labels"]) - shift] for each in samples]
    return cross_entropy(torch.cat(logits), torch.cat([torch.tensor(each["labels"][shift:]) for each in samples]))


def plain_training(model: nn.Module, logits_of: Any, source: Any, batches: Any, *, shift: int) -> list[float]:
    """Train with SGD on the global batches that have these numbers, and return the losses."""
    optimizer, order, seen = torch.optim.SGD(model.parameters(), lr=LR), SampleOrder(len(source), 0), []
    for number in batches:
        samples = [source.sample(int(index)) for index in order.indices(number * SAMPLES, SAMPLES)]
        loss = plain_loss(logits_of, samples, shift=shift)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        seen.append(loss.item())
    return seen


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> tuple[list[str], list[float], float]:
    """The settings of a run on chats of varied lengths, and plain PyTorch's training and validation losses."""
    folder = tmp_path_factory.mktemp("chats")
    path, data = tiny_chat_model(folder / "model"), write_chats(folder / "chats.jsonl")
    settings = [f"model.path={path}", f"data.path={data}", "data.validation_share=0.2", f"batch.global={SAMPLES}"]
    settings += [f"run.steps={STEPS}", "run.device=cpu", "run.threads=1", "precision.compute=fp32", "lora.rank=0"]
    settings += ["optimizer.kind=sgd", f"optimizer.lr={LR}", "optimizer.momentum=0", "optimizer.weight_decay=0"]
    settings += ["step.clip_norm=0", "schedule.kind=constant", "schedule.warmup_steps=0", "sync.codec=none"]
    corpus, model = open_data(load_recipe("finetune", settings)), transformers.LlamaForCausalLM.from_pretrained(path)
    assert len({corpus.train.sample_size(index) for index in range(len(corpus.train))}) > 3  # type: ignore[attr-defined]
    expected = plain_training(model, lambda ids: model(ids).logits, corpus.train, range(STEPS), shift=1)
    held_out = [corpus.validation.sample(index) for index in range(len(corpus.validation))]
    return settings, expected, plain_loss(lambda ids: model(ids).logits, held_out, shift=1).item()


class LossRecorder(trainingkit.Callback):
    def __init__(self) -> None:
        self.seen: list[float] = []

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        self.seen.append(metrics.loss)


def finetune(_context: Context, settings: list[str]) -> list[float]:
    """Return the loss of each step, followed by the final validation loss."""
    result = trainingkit.Trainer("finetune", settings, callbacks=[steps := LossRecorder()]).fit()
    return [*steps.seen, result.metrics["loss"]]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("workers", "more"), [(1, []), (2, ["batch.size=3", "balance=[3,1]"]), (3, []), (3, ["balance=[1,30,30]"])]
)
def test_losses_match_plain_pytorch_for_any_worker_count(pool: Pool, chats, tmp_path, workers, more) -> None:
    settings, expected, validation = chats
    results = pool.run(finetune, workers, [*settings, *more, f"run.folder={tmp_path / 'run'}"])
    assert results == [pytest.approx([*expected, validation], rel=2e-5)] * workers


def test_resume_with_another_worker_count_preserves_losses(pool: Pool, chats, tmp_path: Path) -> None:
    (settings, expected, _), seen = chats, []
    for workers, steps in ((3, 1), (1, 2), (2, STEPS)):
        seen += pool.run(finetune, workers, [*settings, f"run.steps={steps}", f"run.folder={tmp_path / 'run'}"])[0][:-1]
    assert seen == pytest.approx(expected, rel=2e-5)


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["parallel.tensor=2", "parallel.pipeline=2 parallel.micro_batches=7"])
def test_model_parallelism_preserves_the_global_batch_losses(pool: Pool, chats, tmp_path: Path, layout: str) -> None:
    settings, expected, _ = chats
    pool.run(finetune, 2, [*settings, *layout.split(), f"run.folder={tmp_path / 'run'}"])
    assert list(losses(tmp_path / "run").values()) == pytest.approx(expected, rel=2e-5)


def test_resume_keeps_a_stored_per_rank_batch_size(chats, tmp_path: Path) -> None:
    settings = [each for each in chats[0] if "batch." not in each] + [f"run.folder={tmp_path / 'run'}"]
    trainingkit.Trainer("finetune", [*settings, "batch.size=4", "run.steps=1"]).fit()
    assert trainingkit.Trainer("finetune", [*settings, "batch.global=16"]).recipe.samples_per_step(2) == 16
    assert trainingkit.Trainer("finetune", settings).recipe.samples_per_step(2) == 8
    done = run_cli(["train", "finetune", "--resume", *(f"--set={each}" for each in settings)], cwd=tmp_path)
    assert done.code == 0, done.stderr
    assert "global" not in (tmp_path / "run" / "recipe.toml").read_text() and len(losses(tmp_path / "run")) == STEPS


def run_out_of_memory(*_: object) -> None:
    raise torch.OutOfMemoryError


def train(context: Context, folder: str, steps: int, options: dict[str, Any]) -> dict[str, Any]:
    """Train on `Sentences`. The last rank may be slow for some steps, or may fit only a few tokens in memory."""
    model, offset_s, seen, passes = small_model(), [0.0], {}, []
    is_last = context.rank == context.world_size - 1

    def loss_fn(module: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        loss, (rows, length) = loss_of(module, batch), batch["labels"].shape
        is_short = kit.step_number in options.get("short_in", range(steps))
        is_too_large = rows > 1 and rows * length > options.get("fits", np.inf) and is_short
        passes.append((kit.step_number, rows, is_too_large))
        is_too_large &= sum(failed for _, _, failed in passes) <= options.get("failures", np.inf)
        if (is_last and is_too_large) or length > options.get("longest", {}).get(context.rank, np.inf):
            loss.register_hook(run_out_of_memory) if options.get("in_backward") else run_out_of_memory()
        return loss

    def advance_clock(tokens: float) -> None:
        is_slow = is_last and kit.step_number < options.get("until", steps)
        offset_s[0] += tokens * SAMPLE_S * (options.get("slowdown", 1) if is_slow else 1)

    def timed_loss(module: Any, batch: dict[str, torch.Tensor]) -> torch.Tensor:
        advance_clock(batch["labels"].numel())  # Timed runs have one sample per micro-batch, and so no padding.
        seen[kit.step_number] = seen.get(kit.step_number, 0) + batch["labels"].numel()
        return loss_fn(module, batch)

    settings = [f"batch.global={SAMPLES}", f"run.steps={steps}", "step.clip_norm=0", "precision.compute=fp32"]
    settings += ["balance=auto", "sync.islands=off", f"sync.codec={options.get('codec', 'none')}"]
    settings += options.get("settings", ())
    optimizer, info = torch.optim.SGD(model.parameters(), lr=LR), DataInfo("words", "custom", "0", "", 100, 0)
    optimizer.register_step_pre_hook(lambda *_: advance_clock(0.1))
    limit = MicroBatchLimit(samples=1) if "slowdown" in options else MicroBatchLimit()
    place = {"seed": 0, "rank": context.rank, "world_size": context.world_size}
    loader = GlobalLoader(Sentences(), samples=SAMPLES, cost_model=CostModel(), limit=limit, **place)
    with (
        mock.patch.dict(os.environ, XDG_CACHE_HOME=options.get("cache", f"{folder}-cache")),  # for the ranks' speeds
        shifted_step_clock(lambda: offset_s[0]),
        contextlib.closing(loader),
        Kit(open_rank(context, Path(folder)), model, optimizer, load_recipe("default", settings), data=info) as kit,
    ):
        kit.loop.state.balance.set_workload(options.get("workload"))
        for batch in kit.batches(loader):
            kit.step(timed_loss, batch)
    weights = nn.utils.parameters_to_vector(model.parameters()).detach()
    tokens = [seen.get(step, 0) for step in range(steps)]
    return {"tokens": tokens, "weights": weights, "limit": loader.limit.tokens, "passes": passes}


def assert_plain_weights(results: list[dict[str, Any]], batches: Any) -> None:
    """Check every rank's weights against plain PyTorch on the global batches with these numbers."""
    model = small_model()
    plain_training(model, model, Sentences(), batches, shift=0)
    for each in results:
        torch.testing.assert_close(each["weights"], nn.utils.parameters_to_vector(model.parameters()).detach())


def test_batch_split_follows_rank_speed_and_survives_resume(pool: Pool, tmp_path: Path) -> None:
    whole = pool.run(train, 2, str(tmp_path / "whole"), 20, {"slowdown": 3})
    fast, slow = (sum(each["tokens"][10:]) for each in whole)
    assert fast / slow == pytest.approx(3, rel=0.15)
    assert_plain_weights(whole, range(20))
    for steps in (12, 20):
        resumed = pool.run(train, 2, str(tmp_path / "resumed"), steps, {"slowdown": 3})
    assert resumed[1]["tokens"][12:] == pytest.approx(whole[1]["tokens"][12:], abs=4)
    assert_plain_weights(resumed, range(20))


def test_the_next_run_starts_from_the_cached_speeds(pool: Pool, tmp_path: Path) -> None:
    options = {"slowdown": 3, "cache": str(tmp_path / "cache")}
    pool.run(train, 2, str(tmp_path / "first"), 20, options)
    fast, slow = (sum(each["tokens"]) for each in pool.run(train, 2, str(tmp_path / "next"), 3, options))
    assert fast > 2 * slow


def test_cached_worker_speeds_carry_over_to_other_groups_and_models(pool: Pool, tmp_path: Path) -> None:
    options = {"slowdown": 3, "cache": str(tmp_path / "cache")}
    pool.run(train, 2, str(tmp_path / "first"), 14, options | {"workload": Workload(1e6, 3, 100)})
    results = pool.run(train, 3, str(tmp_path / "next"), 3, options | {"workload": Workload(5e7, 30, 4000)})
    fast, slow, new = (sum(each["tokens"]) for each in results)
    assert fast > 2 * slow and fast > 2 * new, "the new worker counts as the slower of the two that are known"


@pytest.mark.long
def test_a_recipe_with_a_batch_size_starts_balanced_on_a_new_model(pool: Pool, chats, tmp_path: Path) -> None:
    """A first run writes each worker's record, in which the second worker is then made three times as slow."""
    settings, env = [each for each in chats[0] if "batch." not in each], {"XDG_CACHE_HOME": str(tmp_path)}
    pool.run(finetune, 2, [*settings, "batch.size=4", "run.steps=19", f"run.folder={tmp_path / 'first'}"], env=env)
    for path in tmp_path.glob("trainingkit/speeds/worker-*.json"):
        entry = json.loads(path.read_text())
        entry["runs"][0] |= {"flop_s": 1e-9 * (1 + 2 * int(entry["worker"][-1])), "operation_s": 0, "parameter_s": 0}
        entry["runs"][0]["error"] = 0
        path.write_text(json.dumps(entry))
    other = ["batch.size=4", "lora.rank=2", "run.steps=1", f"run.folder={tmp_path / 'next'}"]
    pool.run(finetune, 2, [*settings, *other], env=env)
    rows = decisions.read(RunFolder(tmp_path / "next").decisions)
    assert [(row["step"], row["value"]) for row in rows if row["choice"] == "balance"] == [(0, [6, 2])]


def test_a_very_slow_rank_gets_no_samples_until_it_recovers(pool: Pool, tmp_path: Path) -> None:
    results = pool.run(train, 2, str(tmp_path / "run"), 45, {"slowdown": 60, "until": 18})
    assert not any(results[1]["tokens"][10:18]) and sum(results[1]["tokens"][-5:]) > 0.7 * sum(
        results[0]["tokens"][-5:]
    )
    assert_plain_weights(results, range(45))


@pytest.mark.parametrize("in_backward", [False, True])
@pytest.mark.parametrize("ranks", [1, 2])
def test_out_of_memory_repeats_the_step_in_smaller_parts(pool: Pool, tmp_path, ranks: int, in_backward: bool) -> None:
    results = pool.run(train, ranks, str(tmp_path / "run"), 6, {"fits": 14, "in_backward": in_backward})
    assert results[-1]["limit"] < 28 and (ranks == 1 or results[0]["limit"] == np.inf)
    assert any("micro-batches are halved" in text for _, _, text in events(tmp_path / "run", ranks - 1))
    assert_plain_weights(results, range(6))


def micro_batch_rows(result: dict[str, Any], step: int) -> list[int]:
    return [rows for at, rows, _ in result["passes"] if at == step]


def test_one_failed_allocation_keeps_the_micro_batch_size(pool: Pool, tmp_path: Path) -> None:
    (result,) = pool.run(train, 1, str(tmp_path / "run"), 3, {"fits": 14, "failures": 1})
    assert [rows for _, rows, _ in result["passes"]] == [SAMPLES] * 4
    assert_plain_weights([result], range(3))


def test_micro_batches_grow_again_after_a_shortage(pool: Pool, tmp_path: Path) -> None:
    results = pool.run(train, 2, str(tmp_path / "run"), 16, {"fits": 1, "short_in": [1]})
    assert len(micro_batch_rows(results[1], 2)) > 1 and len(micro_batch_rows(results[1], 15)) == 1
    assert_plain_weights(results, range(16))


def test_a_lasting_shortage_is_probed_at_growing_intervals(pool: Pool, tmp_path: Path) -> None:
    (result,) = pool.run(train, 1, str(tmp_path / "run"), 70, {"fits": 14})
    failed = {step for step, _, is_too_large in result["passes"] if is_too_large}
    assert 0 < len(failed - set(range(40))) <= 2 and len(failed) <= 8
    assert_plain_weights([result], range(70))


@pytest.mark.parametrize("deterministic", ["false", "true"])
def test_only_a_deterministic_resume_keeps_reduced_micro_batches(pool: Pool, tmp_path: Path, deterministic) -> None:
    options = {"settings": [f"run.deterministic={deterministic}"]}
    pool.run(train, 1, str(tmp_path / "run"), 2, options | {"fits": 14})
    (result,) = pool.run(train, 1, str(tmp_path / "run"), 3, options)
    assert result["passes"][0][0] == 2 and (micro_batch_rows(result, 2) == [SAMPLES]) == (deterministic == "false")


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("codec", "in_backward"), [("hidden|none", False), ("hidden|none", True), ("every(2)|all|fp32", True)]
)
def test_out_of_memory_in_a_local_step_loses_no_sample(pool: Pool, tmp_path: Path, codec, in_backward) -> None:
    expected, _ = pool.run(train, 2, str(tmp_path / "ample"), 4, {"codec": codec})
    first, second = pool.run(
        train, 2, str(tmp_path / "run"), 4, {"fits": 14, "codec": codec, "in_backward": in_backward}
    )
    assert second["limit"] < 28 and torch.equal(first["weights"], second["weights"])
    torch.testing.assert_close(first["weights"], expected["weights"], atol=1e-4, rtol=0)


def test_rank_without_memory_for_any_sample_stays_idle(pool: Pool, tmp_path: Path) -> None:
    results = pool.run(train, 2, str(tmp_path / "run"), 45, {"slowdown": 1, "longest": {1: 1}})
    assert not any(results[1]["tokens"][20:])
    assert_plain_weights(results, range(45))


def test_a_sample_that_does_not_fit_moves_to_another_rank(pool: Pool, tmp_path: Path) -> None:
    assert_plain_weights(pool.run(train, 2, str(tmp_path / "run"), 6, {"longest": {1: 6}}), range(6))
    assert any("do not fit on rank 1" in text for _, _, text in events(tmp_path / "run"))


@pytest.mark.parametrize("ranks", [1, 2])
def test_sample_too_large_for_every_rank_saves_the_run_before_its_step(pool: Pool, tmp_path: Path, ranks: int) -> None:
    batches = SampleOrder(100, 0).indices(0, 14 * SAMPLES).reshape(14, SAMPLES)
    has_longest = (batches % 11 == 10).any(1).tolist()
    start = has_longest.index(False, 1)
    last_step, folder = has_longest.index(True, start), str(tmp_path / "run")
    pool.run(train, ranks, folder, start, {})
    with pytest.raises(RankFailed, match=f"ran out of memory.* Step {last_step} is saved"):
        pool.run(train, ranks, folder, 14, {"longest": {0: 11, 1: 11}})
    resumed = pool.run(train, ranks, folder, 14, {})
    assert not any(resumed[0]["tokens"][:last_step])
    assert_plain_weights(resumed, range(14))


def test_a_rollback_skips_whole_global_batches(pool: Pool, tmp_path: Path) -> None:
    (run := RunFolder(tmp_path / "run")).create()
    write_skips(run, [(2, 3)])
    assert_plain_weights(pool.run(train, 2, str(run.root), 4, {}), [0, 3, 4, 5])


@pytest.mark.parametrize("codec", ["all|int4(block=64)", "hidden|all|int4(block=64)", "every(2)"])
def test_compressed_and_local_steps_keep_the_replicas_equal(pool: Pool, tmp_path: Path, codec: str) -> None:
    first, second = pool.run(train, 2, str(tmp_path / "run"), 14, {"codec": codec, "slowdown": 60})
    assert torch.equal(first["weights"], second["weights"]) and first["weights"].isfinite().all()
    assert second["tokens"][-1] == 0 < first["tokens"][-1]


def test_per_host_data_is_partitioned_among_local_ranks() -> None:
    def loader(rank: int) -> HostGlobalLoader:
        place = {"seed": 0, "rank": rank, "world_size": 3, "local_rank": rank, "local_world_size": 2, "threads": 0}
        return HostGlobalLoader(
            Sentences(), samples=7, cost_model=CostModel(), limit=MicroBatchLimit(samples=1), **place
        )

    loaders, order = [loader(0), loader(1)], SampleOrder(100, 0)
    for step in range(3):
        rows = [batch["input_ids"][0].tolist() for each in loaders for batch in next(each).micro_batches]
        expected = [Sentences().sample(int(index))["input_ids"].tolist() for index in order.indices(4 * step, 4)]
        assert sorted(rows) == sorted(expected)
