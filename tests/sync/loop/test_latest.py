"""Under `launch` and `compress`, a saved model knows what its last steps taught, as under plain DDP."""

import contextlib
import functools
import io
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from support import last_phase
from support.generated_loops import flatten, launched
from support.last_phase import STEPS, Classifier, compute_loss, load, make_batch, measure_new_classes
from support.slow_link import pretend_link
from trainingkit.compat.distributed import default_store
from trainingkit.sync import merge_rule
from trainingkit.sync.loop import latest

SPARSE = "stream(4, tau=3, keep=0.5)|topk(0.125, chunk=4096)|int2(block=256)"
MIN_SHARE_OF_DDP = 0.5
"""Streaming learns a new phase more slowly than DDP. The shared weights know next to nothing of it."""


class Script:
    def __init__(self, context, stack, way, codec):
        self.rank = context.rank
        stack.enter_context(pretend_link(context, 4e3))
        if way == "launch":
            stack.enter_context(launched(codec))
        self.module = Classifier()
        self.model = DistributedDataParallel(self.module)
        self.optimizer = torch.optim.AdamW(self.module.parameters(), last_phase.LR)
        if way == "compress":
            self.sync = trainingkit.compress(self.model, codec, optimizer=self.optimizer)
            stack.callback(self.sync.close)
            stack.callback(self.sync.settle)
        else:
            self.sync = self.model.launched_replica.target.sync

    def train(self, steps=range(STEPS), after_step=tuple, **options):
        for step in steps:
            self.optimizer.zero_grad()
            compute_loss(self.model, make_batch(step, self.rank, **options)).backward()
            self.optimizer.step()
            after_step()

    def save(self, kind="state_dict"):
        if kind == "parameters":
            self.sync.finish_script()  # `launch` calls this when a Trainer ends or the process group is destroyed.
            return load({name: weight.detach().clone() for name, weight in self.module.named_parameters()})
        file = io.BytesIO()
        torch.save(self.module if kind == "pickle" else self.module.state_dict(), file)
        saved = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        return saved if kind == "pickle" else load(saved)


@functools.cache
def train_like_ddp():
    model = Classifier()
    optimizer = torch.optim.AdamW(model.parameters(), last_phase.LR)
    for step in range(STEPS):
        optimizer.zero_grad()
        sum(compute_loss(model, make_batch(step, rank)) / 2 for rank in range(2)).backward()
        optimizer.step()
    accuracy = measure_new_classes(model)
    assert accuracy > 0.5
    return accuracy


def save_after_the_last_phase(context, way, codec, kind, savers):
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(latest, "PATIENCE_S", 60.0 if 0 in savers else 0.0))
        script = Script(context, stack, way, codec)
        script.train()
        assert script.sync.local_steps or script.sync.hidden is not None
        saved = None
        if context.rank in savers:
            reported = measure_new_classes(script.module) if kind == "evaluated" else None
            saved = script.save(kind)
            assert reported in (None, measure_new_classes(saved))
        dist.barrier()
        return saved and (measure_new_classes(saved), flatten(saved.parameters()))


@pytest.mark.parametrize(
    ("way", "codec", "kind", "savers"),
    [
        ("launch", SPARSE, "state_dict", (0,)),
        ("launch", SPARSE, "pickle", (1,)),
        ("launch", "auto", "evaluated", (0, 1)),
        ("launch", "every(64)", "parameters", (0, 1)),
        ("compress", "auto", "state_dict", (0,)),
        ("compress", SPARSE, "evaluated", (0, 1)),
        ("compress", SPARSE, "pickle", (0,)),
    ],
)
@pytest.mark.long_variants
def test_saved_model_knows_the_classes_of_the_last_steps(pool, way, codec, kind, savers):
    results = pool.run(save_after_the_last_phase, 2, way, codec, kind, savers)
    for rank in savers:
        accuracy, weights = results[rank]
        assert accuracy > MIN_SHARE_OF_DDP * train_like_ddp()
        assert torch.equal(weights, results[savers[0]][1])


def merge_adapter_alone(context, codec):
    from peft import LoraConfig, get_peft_model

    with contextlib.ExitStack() as teardown, pretend_link(context, 4e3), launched(codec):
        torch.manual_seed(0)
        adapted = get_peft_model(Classifier(), LoraConfig(r=32, lora_alpha=32, target_modules=["0", "2", "4"]))
        model = DistributedDataParallel(adapted)
        optimizer = torch.optim.AdamW([weight for weight in model.parameters() if weight.requires_grad], last_phase.LR)
        for step in range(STEPS):
            optimizer.zero_grad()
            compute_loss(model, make_batch(step, context.rank)).backward()
            optimizer.step()
        assert model.launched_replica.target.sync.local_steps
        accuracy = measure_new_classes(load(adapted.merge_and_unload().state_dict())) if context.rank == 0 else None
        dist.barrier()
        # `launched` ends by restoring plain DDP, which needs the trainable parameters that the merge has removed.
        teardown.enter_context(mock.patch("trainingkit.compat.ddp.rebuild_reducer"))
        return accuracy


@pytest.mark.long
def test_merged_adapter_knows_the_classes_of_the_last_steps(pool):
    accuracy, _ = pool.run(merge_adapter_alone, 2, "every(64)")
    assert accuracy > MIN_SHARE_OF_DDP * train_like_ddp()


def save_hidden_steps(context, way, kind):
    with contextlib.ExitStack() as stack:
        script = Script(context, stack, way, "hidden|none")
        script.train(range(8))
        saved = script.save(kind) if context.rank == 0 else None
        with torch.no_grad():
            evaluated = script.module(last_phase.TOPICS)
        assert script.sync.settle(), "an update was pending"
        torch.testing.assert_close(evaluated, script.module(last_phase.TOPICS))
        if saved is not None:
            torch.testing.assert_close(saved.state_dict(), script.module.state_dict())


@pytest.mark.parametrize(("way", "kind"), [("compress", "state_dict"), ("launch", "pickle"), ("launch", "parameters")])
def test_saved_model_has_the_update_that_a_hidden_exchange_has_not_applied(pool, way, kind):
    pool.run(save_hidden_steps, 2, way, kind)


def restore_and_save(context, codec, write):
    with contextlib.ExitStack() as stack:
        script = Script(context, stack, "launch", codec)
        script.train(range(10))
        measure_new_classes(script.module)
        best = Classifier().state_dict()
        targets = script.module.state_dict() if write == "state_dict" else dict(script.module.named_parameters())
        for name, target in targets.items():
            target.detach().copy_(best[name])
        return torch.equal(flatten(script.save().parameters()), flatten(best.values()))


@pytest.mark.parametrize(("codec", "write"), [("stream(4)", "state_dict"), ("hidden", "parameters")])
def test_weights_that_the_script_has_restored_are_saved_as_they_are(pool, codec, write):
    assert all(pool.run(restore_and_save, 2, codec, write))


def train_with_saves(context, saves):
    with contextlib.ExitStack() as stack:
        script = Script(context, stack, "launch", "stream(4)")
        keys = []
        for first in range(0, 40, 10):
            script.train(range(first, first + 10))
            if saves and context.rank == 0:
                before = default_store().num_keys()
                script.save()
                keys.append(default_store().num_keys() - before)
        return flatten(script.module.parameters()), keys


def test_saving_changes_neither_training_nor_other_reads_and_leaves_only_the_last_message(pool):
    (expected, _), _ = pool.run(train_with_saves, 2, False)
    (first, keys), (second, _) = pool.run(train_with_saves, 2, True)
    assert torch.equal(first, expected) and torch.equal(second, expected)
    assert keys[0] > 0 and keys[1:] == [0, 0, 0]


def evaluate_on_a_costly_link(context, has_last_phase):
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.multiple(merge_rule, FREE_BYTES=0, MIN_ALLOWANCE_S=0.0, TIME_SHARE=0.0))
        script = Script(context, stack, "launch", "auto")
        script.train(has_last_phase=has_last_phase)
        reported = measure_new_classes(script.module)
        saved = script.save()
        assert reported == measure_new_classes(saved)
        return reported, torch.equal(flatten(saved.parameters()), flatten(script.module.parameters()))


@pytest.mark.long
def test_costly_message_is_sent_only_if_the_last_steps_taught_something_new(pool):
    for _, has_shared_weights in pool.run(evaluate_on_a_costly_link, 2, False):
        assert has_shared_weights
    for accuracy, _ in pool.run(evaluate_on_a_costly_link, 2, True):
        assert accuracy > MIN_SHARE_OF_DDP * train_like_ddp()
