"""A split replica does its one-time work before it asks to join, and that work leaves no trace in the training."""

import os
import threading
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from torch import nn

from parallel import combinations, tiny_models
from parallel.replica_runs import write_recipe
from support.split_runs import LAYOUTS, SplitRun
from trainer.membership.test_split_journal import BF16_ERROR
from trainingkit.cluster.membership.membership import Membership
from trainingkit.cluster.membership.roster import Phase
from trainingkit.codec.loading import THREAD_NAME, load_kernels
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.membership import download
from trainingkit.trainer.membership.warm_up import needs_warm_up, warm_up
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import compiled_forward


def with_dropout():
    torch.manual_seed(1)
    return tiny_models.llama(tie_word_embeddings=True, attention_dropout=0.3)


def with_buffers():
    """Return a model that replaces some buffers in each pass, and changes those of BatchNorm in place."""
    model: Any = combinations.drifting()
    for block in model.blocks:
        block.linear = nn.Sequential(block.linear, nn.BatchNorm1d(12), nn.Dropout(0.3))
    return model


@mock.patch.object(compiled_forward, "BACKEND", "aot_eager")
def train(context, recipe, name, warms_up):
    """Take two steps, and return everything that a warm-up could have changed."""
    torch.compiler.reset()  # Each run must compile, although the pool reuses its processes.
    trainer = Trainer(recipe, run=Path(recipe).parent / name)
    kit, corpus = trainer.begin()
    assert needs_warm_up(kit.loop.state)
    passes = []
    counting = kit.loop.state.model.register_forward_hook(lambda *_: passes.append(1))
    if warms_up:
        warm_up(kit.loop.state, corpus.train, running_ranks=context.world_size)
    counting.remove()
    assert len(passes) == warms_up
    assert all(parameter.grad is None for parameter in kit.loop.state.model.parameters())
    with kit:
        losses = [kit.step(call_model, batch) for batch in kit.batches(trainer.loader(kit, corpus))]
        tensors = {name: each.tolist() for name, each in kit.local_model.state_dict().items()}
    return losses, tensors, torch.get_rng_state().tolist()


@pytest.mark.long
@pytest.mark.parametrize(
    ("model", "axis"),
    [
        ("with_dropout", "tensor"),
        ("with_dropout", "pipeline"),
        ("with_dropout", "shard"),
        ("with_buffers", "shard"),
    ],
)
def test_training_is_bitwise_equal_with_and_without_a_warm_up(pool, tmp_path, model, axis):
    settings = {"model.ref": f"{__file__}:{model}", "run.steps": 2, "batch.size": 4, "parallel.micro_batches": 2}
    settings |= {"run.compile": "on"}
    recipe = write_recipe(tmp_path, settings | LAYOUTS[axis])
    cold = pool.run(train, 2, recipe, "cold", False)
    warm = pool.run(train, 2, recipe, "warm", True)
    assert warm == cold


class SlowLoader(threading.Thread):
    """Stands for the thread that loads kernels. It runs until another thread waits for it."""

    def __init__(self):
        self._is_awaited = threading.Event()
        super().__init__(target=self._is_awaited.wait, name=THREAD_NAME, daemon=True)

    def join(self, timeout=None):
        self._is_awaited.set()
        super().join(timeout)


def logged_model():
    """Return the usual model. Each process logs when it compiles, and when it asks for admission."""
    agree = Membership.agree

    def log(line):
        with Path(f"work-{os.getpid()}.txt").open("a") as file:
            file.write(f"{line}\n")

    def backend(graph, inputs):
        log("compiles")
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    def log_and_agree(self, phase, **options):
        if phase == Phase.READY:
            is_loading = any(thread.name == THREAD_NAME for thread in threading.enumerate())
            log("asks while kernels load" if is_loading else "asks")
        return agree(self, phase, **options)

    def load_slowly(*args, **options):
        load_kernels(*args, **options)
        SlowLoader().start()

    compiled_forward.BACKEND = backend
    download.load_kernels = load_slowly
    Membership.agree = log_and_agree
    return combinations.tied()


@pytest.mark.long
@pytest.mark.parametrize(
    "axis", ["tensor", pytest.param("pipeline", marks=pytest.mark.slow), pytest.param("shard", marks=pytest.mark.slow)]
)
def test_replacement_compiles_and_loads_kernels_before_it_asks_for_admission(hosts, axis):
    settings = {"model.ref": f"{__file__}:logged_model", "run.compile": "on", "sync.codec": "all|bf16"}
    settings |= {"run.steps": 40, "eval.every": 0}
    run = SplitRun(hosts, settings | LAYOUTS[axis])
    run.start()
    run.wait_for_steps(0, ranks=4)
    run.crash_one_worker(1)
    run.wait_until_replaced(1)
    run.finish(0, 1, tolerance=BF16_ERROR)
    logs = sorted(log.read_text().splitlines() for log in hosts.run(1).root.parents[1].glob("work-*.txt"))
    replacements = [log for log in logs if set(log) != {"compiles"}]
    assert len(replacements) == 2
    for *before, last in replacements:
        assert set(before) == {"compiles"}
        assert last == "asks"


@pytest.mark.slow
def test_replacement_that_loses_a_rank_during_its_warm_up_is_replaced(hosts):
    settings = {"model.ref": f"{__file__}:logged_model", "run.compile": "on", "run.steps": 40, "eval.every": 0}
    run = SplitRun(hosts, settings | LAYOUTS["shard"])
    run.start()
    run.wait_for_steps(0, ranks=4)
    run.points[1].arm("worker.loaded")  # The other rank goes on into the warm-up, and waits there for this one.
    run.crash_one_worker(1)
    run.strike(1, "worker.loaded")
    run.wait_until_replaced(1)
    run.finish(0, 1)
