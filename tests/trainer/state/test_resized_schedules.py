"""After a change of the number of workers, the learning rate is the same function of the samples as before."""

from __future__ import annotations

import json
import math
import os
import signal
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler as schedulers
from torch.utils.data import DataLoader, DistributedSampler
from transformers import optimization

import trainingkit as tk
from ranks import Context, Pool
from support.pretrained import tiny_chat_model, write_rows
from support.small_runs import Net, config, loss_fn, open_rank, samples
from trainingkit.core.errors import ConfigError
from trainingkit.core.runfolder import RunFolder
from trainingkit.optim.schedules import CosineSection
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.lr_schedule import PlateauSchedule, RecipeSchedule, wrap_scheduler

STEPS = 24
Maker = Callable[[Any, int], Any]
ENDING: dict[str, Maker] = {
    "cosine": schedulers.CosineAnnealingLR,
    "one cycle": lambda optimizer, steps: schedulers.OneCycleLR(optimizer, 0.1, steps),
    "linear cycle": lambda optimizer, steps: schedulers.OneCycleLR(optimizer, 0.1, steps, anneal_strategy="linear"),
    "polynomial": schedulers.PolynomialLR,
    "linear": lambda optimizer, steps: schedulers.LinearLR(optimizer, 1.0, 0.1, steps),
    "sequence": lambda optimizer, steps: schedulers.SequentialLR(
        optimizer,
        [schedulers.LinearLR(optimizer, 0.1, total_iters=2), schedulers.CosineAnnealingLR(optimizer, steps - 2)],
        [2],
    ),
    "chain": lambda optimizer, steps: schedulers.ChainedScheduler(
        [schedulers.LinearLR(optimizer, 0.1, total_iters=2), schedulers.CosineAnnealingLR(optimizer, steps)]
    ),
    "function": lambda optimizer, steps: schedulers.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "table": lambda optimizer, steps: schedulers.LambdaLR(optimizer, lambda step: range(steps, -1, -1)[step] / steps),
    **{
        f"transformers {name}": lambda optimizer, steps, name=name, options=options: optimization.get_scheduler(
            name, optimizer, 2, steps, options
        )
        for name, options in {
            "linear": {},
            "cosine": {},
            "cosine_with_restarts": {},
            "polynomial": {},
            "cosine_with_min_lr": {"min_lr_rate": 0.1},
            "cosine_warmup_with_min_lr": {"min_lr_rate": 0.1},
            "warmup_stable_decay": {"num_decay_steps": 4},
        }.items()
    },
}
MAKERS: dict[str, Maker] = {
    **ENDING,
    "step": lambda optimizer, steps: schedulers.StepLR(optimizer, steps // 4),
    "restarts": lambda optimizer, steps: schedulers.CosineAnnealingWarmRestarts(optimizer, steps // 2),
}


def make_optimizer() -> torch.optim.Optimizer:
    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.1)
    optimizer.step()
    return optimizer


def plain_rates(make: Maker, length: int, steps: int) -> list[float]:
    """Return the first `steps` learning rates of an unwrapped scheduler that is built for `length` updates."""
    optimizer = make_optimizer()
    scheduler, rates = make(optimizer, length), []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        optimizer.step()
        scheduler.step()
    return rates


class Script:
    """Mimics a script with a scheduler for `length` updates and 48 batches divided among `ranks` ranks."""

    def __init__(self, make: Maker, length: int, ranks: int, resumed: Script | None = None) -> None:
        self.optimizer, self.notices = make_optimizer(), list[str]()
        scheduler = make(self.optimizer, length)
        self.rate = wrap_scheduler(
            scheduler, self.optimizer, lambda _, text: self.notices.append(text), float, ranks=ranks
        )
        if resumed is not None:
            self.optimizer.load_state_dict(resumed.optimizer.state_dict())
            self.rate.load_state_dict(json.loads(json.dumps(resumed.rate.state_dict())))

    def train(self, ranks: int, updates: int, batches: int | None = None) -> list[float]:
        """Begin a pass over the data on `ranks` ranks, and return the learning rate of each update."""
        self.rate.begin_pass(ranks, 1, 48 // ranks if batches is None else batches)
        rates = []
        for _ in range(updates):
            rates.append(self.optimizer.param_groups[0]["lr"])
            self.optimizer.step()
            self.rate.step()
        return rates


@pytest.mark.parametrize("kind", MAKERS)
@pytest.mark.parametrize("batches", [None, 0], ids=["sized", "stream"])
def test_lr_schedule_follows_the_sample_count_across_world_size_changes(kind: str, batches: int | None) -> None:
    planned, script = plain_rates(MAKERS[kind], STEPS, STEPS), Script(MAKERS[kind], STEPS, 2)
    rates = script.train(2, 3, batches) + script.train(1, 6, batches)
    script = Script(MAKERS[kind], STEPS, 3, resumed=script)
    rates += script.train(3, 12, batches)
    assert rates == pytest.approx([planned[each // 2] for each in (0, 2, 4, *range(6, 12), *range(12, 48, 3))])
    assert not [text for text in script.notices if "past the end" in text or "has changed" in text]


@pytest.mark.parametrize("kind", MAKERS)
def test_scheduler_already_sized_for_the_new_world_size_is_not_rescaled(kind: str) -> None:
    first = Script(MAKERS[kind], STEPS, 2)
    first.train(2, 1)
    rates = Script(MAKERS[kind], 2 * STEPS, 1, resumed=first).train(1, 46)
    assert rates == pytest.approx(plain_rates(MAKERS[kind], 2 * STEPS, 2 * STEPS)[2:])


def test_resized_script_with_a_constant_global_batch_keeps_its_schedule() -> None:
    script = Script(ENDING["cosine"], STEPS, 2)
    assert script.train(2, 4, 24) + script.train(1, 20, 24) == plain_rates(ENDING["cosine"], STEPS, STEPS)


@pytest.mark.parametrize("kind", ENDING)
def test_resized_run_holds_the_final_lr_after_the_schedule_ends_and_warns(kind: str) -> None:
    script = Script(ENDING[kind], 8, 2)
    rates = script.train(2, 6) + script.train(4, 10)
    assert len(set(rates[7:])) == 1 and 0 <= rates[-1] <= rates[6]
    assert len([text for text in script.notices if "past the end" in text and "stays at" in text]) == 1


def test_cosine_matches_pytorch_after_end() -> None:
    cosine = Script(ENDING["cosine"], 4, 2)
    assert cosine.train(2, 12) == plain_rates(ENDING["cosine"], 4, 12)
    assert len(cosine.notices) == 1 and "rises again" in cosine.notices[0]


def test_one_cycle_holds_final_lr() -> None:
    cycle = Script(ENDING["one cycle"], 8, 2)
    planned = plain_rates(ENDING["one cycle"], 8, 8)
    assert cycle.train(2, 12) == planned + planned[-1:] * 4


@pytest.mark.parametrize("kind", ["cosine", "sequence", "transformers cosine"])
def test_joining_worker_adopts_the_current_lr_schedule(kind: str) -> None:
    member, joiner = Script(ENDING[kind], STEPS, 2), Script(ENDING[kind], 2 * STEPS, 1)
    member.train(2, 6)
    joiner.rate.adopt(json.loads(json.dumps(member.rate.state_dict())))
    joiner.optimizer.load_state_dict(member.optimizer.state_dict())
    assert joiner.train(3, 16) == member.train(3, 16)
    with pytest.raises(ConfigError, match="scheduler differs"):
        Script(ENDING["function"], 9, 1).rate.adopt(Script(ENDING["function"], 3, 3).rate.state_dict())


def test_a_scheduler_that_takes_metrics_gets_the_loss() -> None:
    if not hasattr(optimization, "GreedyLR"):
        pytest.skip("this version of transformers has no GreedyLR")
    script = Script(lambda optimizer, _: optimization.GreedyLR(optimizer, patience=1, min_lr=0.0), 0, 1)
    assert isinstance(script.rate, PlateauSchedule)
    for loss in range(5):
        script.rate.after_eval(float(loss))
    assert script.optimizer.param_groups[0]["lr"] < 0.1


def test_a_state_without_sample_progress_continues_at_its_rate() -> None:
    optimizer, cosine = make_optimizer(), CosineSection(warmup_steps=0)
    rate = RecipeSchedule(optimizer, cosine, 30, batch=8, epochs=2.0)
    rate.load_state_dict({"update": 20, "peaks": [0.1]})
    rate.step()
    assert optimizer.param_groups[0]["lr"] == 0.1 * cosine.factor(21, 30)


@pytest.mark.parametrize("is_bare", [False, True])
def test_a_scripts_state_without_pacing_continues_at_its_rate(is_bare: bool) -> None:
    script = Script(ENDING["cosine"], STEPS, 2)
    script.train(2, 4)
    state = {key: script.rate.state_dict()[key] for key in ("scheduler", "begun", "done")}
    script.rate.load_state_dict(state["scheduler"] if is_bare else state)
    assert script.train(2, 8) == plain_rates(ENDING["cosine"], STEPS, 12)[4:]


class Rates(tk.Callback):
    """Records the rate of each step, and interrupts the run in step `stop_at`."""

    def __init__(self, stop_at: int | None) -> None:
        self.seen, self._stop_at = list[float](), stop_at

    def on_step_end(self, kit: Any, metrics: Any) -> None:
        self.seen.append(metrics.lr)
        if metrics.step + 1 == self._stop_at:
            os.kill(os.getpid(), signal.SIGTERM)


def run_script(context: Context, folder: Path, stop_at: int | None) -> list[float]:
    """Train two epochs with a one-cycle scheduler, and return each step's learning rate."""
    model, rates = Net(0.0), Rates(stop_at)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = ENDING["one cycle"](optimizer, 12)
    with Kit(open_rank(context, folder), model, optimizer, config(), rate=scheduler, callbacks=[rates]) as kit:
        loader = DataLoader(samples(), 4, sampler=DistributedSampler(samples(), kit.world_size, kit.rank))
        for _ in kit.epochs(2):
            for batch in kit.batches(loader):
                kit.step(loss_fn, batch)
    return rates.seen


def test_a_script_resumes_on_fewer_ranks(pool: Pool, tmp_path: Path) -> None:
    rates = pool.run(run_script, 2, tmp_path, 4)[0] + pool.run(run_script, 1, tmp_path, None)[0]
    planned = plain_rates(ENDING["one cycle"], 12, 12)
    assert rates == pytest.approx(planned[:4] + [rate for rate in planned[4:] for _ in range(2)])


def run_recipe(context: Context, folder: Path, batch: str, stop_at: int | None) -> list[float]:
    """Train the tiny recipe for one epoch, and return each step's learning rate relative to the peak."""
    data = f"data={{kind='text', path='{folder / 'text.txt'}', seq_len=16}}"
    settings = [data, batch, "run.epochs=1", "run.tune=false", "run.log_every=0", "schedule.warmup_steps=0"]
    rates, recipe = Rates(stop_at), Path(__file__).parents[1] / "tiny.toml"
    overrides = [*settings, "optimizer.lr=1e-3", "balance=off", "precision.compute=fp32"]
    tk.Trainer(recipe, overrides, run=RunFolder(folder / f"run-{stop_at == 0}"), callbacks=[rates]).fit()
    return [rate / 1e-3 for rate in rates.seen]


@pytest.mark.parametrize(
    ("batch", "before", "after"), [("batch.size=2", 1, 2), ("batch.size=2", 2, 1), ("batch.global=4", 2, 1)]
)
@pytest.mark.long_variants
def test_resized_recipe_continues_its_cosine_schedule(
    pool: Pool, tmp_path: Path, batch: str, before: int, after: int
) -> None:
    (tmp_path / "text.txt").write_text("".join(f"line {number} of words\n" for number in range(1000, 1040)))
    total = len(pool.run(run_recipe, before, tmp_path, batch, 0)[0])
    first, second = (pool.run(run_recipe, n, tmp_path, batch, stop)[0] for n, stop in ((before, 4), (after, None)))
    pace = 1 if "global" in batch else after / before
    positions = [*range(4), *(4 + pace * step for step in range(len(second)))]
    assert len(first) == 4 and total - 1 <= positions[-1] + pace <= total + 1
    expected = [0.1 + 0.45 * (1 + math.cos(math.pi * position / total)) for position in positions]
    assert first + second == pytest.approx(expected, abs=1e-9 if pace >= 1 else 0.01)


class Tokens(tk.Callback):
    """Records the tokens that the model trains on, however they are packed."""

    def __init__(self) -> None:
        self.seen: list[int] = []

    def on_train_start(self, kit: Any) -> None:
        embedding = next(module for module in kit.model.modules() if isinstance(module, torch.nn.Embedding))
        embedding.register_forward_pre_hook(self._record)

    def _record(self, module: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
        if module.training:
            self.seen += inputs[0].flatten().tolist()


def run_finetune(context: Context, settings: list[str], stop_at: int | None) -> tuple[list[float], list[int]]:
    """Fine-tune, and return the learning rates in units of 1e-3 and the tokens that this rank trained on."""
    tk.Trainer("finetune", settings, callbacks=[rates := Rates(stop_at), tokens := Tokens()]).fit()
    return [rate / 1e-3 for rate in rates.seen], tokens.seen


@pytest.mark.slow
@pytest.mark.parametrize("size", [None, 4], ids=["defaults", "batch.size"])
@pytest.mark.parametrize(("before", "after"), [(1, 2), (2, 1)])
def test_a_resized_finetune_uses_each_sample_once_per_epoch_and_stays_on_its_cosine(
    pool: Pool, tmp_path: Path, size: int | None, before: int, after: int
) -> None:
    """This is huggingface/transformers#22580. Each of the 48 training rows starts with a token of its own."""
    rows = [dict.fromkeys(("input_ids", "labels"), [token] + [9] * 7) for token in range(10, 60)]
    settings = [f"model.path={tiny_chat_model(tmp_path / 'base', vocab_size=512)}", f"run.folder={tmp_path / 'run'}"]
    settings += [f"data.path={write_rows(tmp_path / 'train.jsonl', rows[:48])}", "run.epochs=2", "optimizer.lr=1e-3"]
    settings += [f"data.validation_path={write_rows(tmp_path / 'validation.jsonl', rows[48:])}", "run.device=cpu"]
    settings += ["schedule.warmup_steps=0", *[f"batch.size={size}"] * bool(size)]
    first, second = (pool.run(run_finetune, n, settings, stop) for n, stop in ((before, 2), (after, None)))
    uses = Counter(token for _, seen in first + second for token in seen if token > 9)
    assert uses == dict.fromkeys(range(10, 58), 2)
    old, new = (size * workers if size else 16 for workers in (before, after))
    expected = [0.1 + 0.45 * (1 + math.cos(math.pi * samples / 96)) for samples in (0, old, *range(2 * old, 96, new))]
    assert first[0][0] + second[0][0] == pytest.approx(expected, abs=1e-9 if new >= old else 0.01)
