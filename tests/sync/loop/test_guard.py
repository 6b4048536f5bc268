"""Situations that the generated loops do not cover, under `launch` and `compress`. DDP's behavior is the oracle."""

import contextlib
import copy
import io
import warnings
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from support.generated_loops import flatten, launched
from support.slow_link import pretend_link
from trainingkit.core.logging import LOG
from trainingkit.sync.loop.writes import Summarizer, summarize

STREAM = "stream(4)"
WIDTH = 64


class Script:
    """Regression on a wrapped MLP. With `conflict`, the ranks' labels contradict each other."""

    def __init__(self, algorithm=torch.optim.AdamW, conflict=0.0, activation=None):
        torch.manual_seed(0)
        self.module = nn.Sequential(nn.Linear(WIDTH, WIDTH), activation or nn.Tanh(), nn.Linear(WIDTH, 16))
        self.model = DistributedDataParallel(self.module)
        self.optimizer = algorithm(self.module.parameters(), 5e-3)
        self.test_rows = torch.randn(200, WIDTH)
        self.bias = conflict * (2 * dist.get_rank() - 1)
        self.data = torch.Generator().manual_seed(1 + dist.get_rank())

    def backward(self, rows=None):
        rows = torch.randn(32, WIDTH, generator=self.data) if rows is None else rows
        self.optimizer.zero_grad()
        (self.model(rows) - rows[:, :16] - self.bias * rows[:, 16:32]).square().mean().backward()

    def train(self, steps, after_step=tuple):
        self.model.train()
        for _ in range(steps):
            self.backward()
            self.optimizer.step()
            after_step()

    def measure(self, model):
        return (model(self.test_rows) - self.test_rows[:, :16]).square().mean().item()

    @torch.no_grad()
    def evaluate(self):
        return self.measure(self.model.eval())

    def reload(self):
        saved = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, 16))
        saved.load_state_dict(self.module.state_dict())
        return saved

    @property
    def weights(self):
        return flatten(self.module.parameters())


@contextlib.contextmanager
def compressed(context, script, codec="auto"):
    """Yield the synchronizer and the list of its warnings."""
    notices = []
    with (
        pretend_link(context, 2e3),
        mock.patch.object(LOG, "warning", lambda text, *values: notices.append(text % values)),
        contextlib.closing(trainingkit.compress(script.model, codec, optimizer=script.optimizer)) as sync,
    ):
        yield sync, notices


@pytest.mark.parametrize("write", ["one_element", "negated_row", "swapped_rows"])
def test_summary_shows_small_writes_to_a_large_matrix(write):
    matrix = torch.randn(1024, 512, generator=torch.Generator().manual_seed(0))
    named = {"matrix": matrix, "other": torch.ones(3), "empty": torch.ones(0, 2), "scalar": torch.ones(())}
    before = summarize(named)
    if write == "one_element":
        matrix[5, 7] += 1e-3
    elif write == "negated_row":
        matrix[5].neg_()
    else:
        matrix[[5, 6]] = matrix[[6, 5]]
    assert summarize(named).find_changed(before) == {"matrix"}


def make_mixed_tensors():
    torch.manual_seed(0)
    shapes = [(), (), (5,), (7,), (0, 3), (4, 3), (9, 3), (70, 3), (2, 3, 2, 2), (70_000,), (300, 200), (2, 200)]
    tensors = [torch.randn(shape) for shape in shapes]
    tensors += [torch.randn(3, 6).T, torch.randn(4, 3).bfloat16(), torch.randn(4, 3).double(), torch.arange(4)]
    return {str(number): tensor for number, tensor in enumerate(tensors)}


def test_summary_has_the_sums_and_samples_of_each_tensor_in_a_batch():
    named = make_mixed_tensors()
    summarizer = Summarizer()
    parts = summarizer.summarize(named).split()
    for name, tensor in named.items():
        values = tensor.float().flatten()
        sums = values.sum(0, keepdim=True) if tensor.shape == (70_000,) else values
        if tensor.dim() > 1:
            sums = tensor.float().flatten(1).sum(1)
        torch.testing.assert_close(parts[name].sums, sums)
        assert torch.equal(parts[name].sample, values[:: max(1, len(values) // 64)][:64])
        assert summarizer.summarize_part(named, name).equals(parts[name], has_moved=False)


def test_summary_names_only_the_written_tensor_of_a_batch():
    named = make_mixed_tensors()
    summarizer = Summarizer()
    for name, tensor in named.items():
        before = summarizer.summarize(named)
        if tensor.numel():
            tensor[(-1,) * tensor.dim()] += 1
            assert summarizer.summarize(named).find_changed(before) == {name}
    before = summarizer.summarize(named)
    named["5"] = torch.ones(6, 3)
    named["mask"] = torch.ones(2)
    assert summarizer.summarize(named).find_changed(before) == {"5", "mask"}


def undo_a_spike(context, codec, loads):
    with launched(codec):
        script = Script()
        script.train(12)
        good = script.reload()
        script.optimizer.param_groups[0]["lr"] = 1.0
        script.train(1)
        if loads:
            script.module.load_state_dict(good.state_dict())
        else:
            for weight, value in zip(script.module.parameters(), good.parameters(), strict=True):
                weight.data.copy_(value)
        script.optimizer.param_groups[0]["lr"] = 0.0
        script.train(10)
        return torch.equal(script.weights, flatten(good.parameters()))


@pytest.mark.parametrize(("codec", "loads"), [(STREAM, False), (STREAM, True), ("every(8)", True)])
def test_rollback_discards_steps_that_the_shared_weights_do_not_show_yet(pool, codec, loads):
    assert all(pool.run(undo_a_spike, 2, codec, loads))


def write_on_the_last_rank(context):
    with launched(STREAM):
        script = Script()
        script.train(10)
        if context.rank == 1:
            script.module[2].bias.data.fill_(7.0)
        script.train(8)
        return script.module[2].bias.tolist()


def test_write_of_one_rank_reaches_all_ranks(pool):
    first, second = pool.run(write_on_the_last_rank, 2)
    assert first == second and min(first) > 6.8


def tune_the_head_alone(context, algorithm):
    with launched(STREAM):
        script = Script()
        script.train(14)
        losses = None
        if context.rank == 0:
            head = script.module[2]
            features = torch.no_grad()(script.module[:2])(script.test_rows)
            before = script.measure(script.reload())
            optimizer = algorithm(head.parameters(), 0.5)

            def closure():
                optimizer.zero_grad()
                loss = (head(features) - script.test_rows[:, :16]).square().mean()
                loss.backward()
                return loss

            for _ in range(1 if algorithm is torch.optim.LBFGS else 30):
                optimizer.step(closure)
            losses = before, script.measure(lambda _: head(features)), script.measure(script.reload())
        dist.barrier()
        return losses


@pytest.mark.parametrize("algorithm", [torch.optim.SGD, torch.optim.LBFGS])
def test_head_that_one_rank_tunes_after_training_is_saved_with_its_backbone(pool, algorithm):
    (before, reported, saved), _ = pool.run(tune_the_head_alone, 2, algorithm)
    assert saved == pytest.approx(reported) and saved < 0.8 * before


def copy_around_an_evaluation(context):
    script = Script()
    script.module[0].weight.tag = "kept"
    with compressed(context, script, STREAM):
        script.train(14)
        reported = script.evaluate()
        twin, optimizer = copy.deepcopy((script.module, script.optimizer))
        assert optimizer.param_groups[0]["params"][0] is twin[0].weight
        file = io.BytesIO()
        torch.save(script.module, file)
        saved = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
        assert vars(saved[0].weight) == {"tag": "kept"}
        assert not torch.equal(flatten(saved.parameters()), script.weights)

        script.train(1)
        assert torch.equal(flatten(copy.deepcopy(script.module).parameters()), script.weights)
    return reported, script.measure(twin), script.measure(saved)


def test_whole_model_that_compress_has_just_evaluated_is_copied_with_those_weights(pool):
    first, second = pool.run(copy_around_an_evaluation, 2)
    assert len({*first, *second}) == 1


def read_at_the_end(context, habit):
    with launched(STREAM) as notices:
        script = Script()
        script.train(14)
        if habit == "leftover_micro_batch":
            with script.model.no_sync():
                script.backward()
        if habit == "skipped_step":
            script.backward()
        twin = copy.deepcopy(script.module)
        assert {type(weight) for weight in twin.parameters()} == {nn.Parameter}
        torch.save(script.module, io.BytesIO())
        reported = script.measure(script.model) if habit == "without_no_grad" else script.evaluate()
        assert "waits" not in " ".join(notices)
        return script.measure(twin), reported, script.measure(script.reload())


@pytest.mark.parametrize("habit", ["leftover_micro_batch", "skipped_step", "without_no_grad"])
def test_copies_evaluations_and_checkpoints_agree_on_all_ranks(pool, habit):
    first, second = pool.run(read_at_the_end, 2, habit)
    assert len({*first, *second}) == 1


def evaluate_the_training_set(context):
    with launched(STREAM) as notices:
        script = Script()
        losses = []
        for _ in range(4):
            losses.append(script.evaluate())
            script.model.train()
            for rows in script.test_rows[context.rank :: 2].split(20):
                script.backward(rows)
                script.optimizer.step()
        assert "waits" not in " ".join(notices)
        return losses


def test_evaluation_of_the_training_set_is_no_rollout(pool):
    first, second = pool.run(evaluate_the_training_set, 2)
    assert first == second


def train_with_sam(context, codec):
    with launched(codec) as notices:
        script = Script(torch.optim.SGD)
        used = []
        script.module[0].register_forward_hook(lambda layer, *_: used.append(layer.weight.detach().clone()))
        for _ in range(12):
            with script.model.no_sync():
                script.backward(script.test_rows)
            backups = {weight: weight.detach().clone() for weight in script.module.parameters()}
            for weight in backups:
                weight.data.add_(weight.grad, alpha=0.1)
            script.backward(script.test_rows)
            for weight, backup in backups.items():
                weight.data.copy_(backup)
            script.optimizer.step()
        return torch.stack(used), " ".join(notices)


def test_perturbations_inside_a_step_use_the_own_weights(pool):
    (expected, _), _ = pool.run(train_with_sam, 2, "none")
    (used, notices), _ = pool.run(train_with_sam, 2, "stream(4)|none")
    torch.testing.assert_close(used, expected, rtol=0, atol=1e-6)
    assert "take local steps" in notices and "waits" not in notices


class MasterAdam(torch.optim.Adam):
    @torch.no_grad()
    def step(self):
        weights = self.param_groups[0]["params"]
        for weight in weights:
            weight.copy_(self.state[weight].get("master", weight))
        super().step()
        for weight in weights:
            self.state[weight]["master"] = weight.clone()


def end_local_steps_after_an_evaluation(context):
    script = Script()
    with compressed(context, script) as (sync, _):
        modes = []
        for _ in range(20):
            with script.model.train().no_sync():
                script.backward()
            script.model(script.test_rows).square().mean().backward()
            script.optimizer.step()
            modes.append(sync.local_steps)
            script.evaluate()  # In every step, this rules out local steps.
        return any(modes), modes[-1], script.weights.tolist()


def test_no_sync_around_the_end_of_local_steps_does_not_stop_the_exchange(pool):
    first, second = pool.run(end_local_steps_after_an_evaluation, 2)
    assert first == second and first[:2] == (True, False)


def train_unequal_epochs(context, cause):
    """Take two epochs, in each of which rank 1 has more batches."""
    algorithm = MasterAdam if cause == "own copy" else torch.optim.AdamW
    script = Script(algorithm, conflict=float(cause == "apart"), activation=nn.BatchNorm1d(WIDTH))
    clamp = (lambda: script.module[0].weight.data.clamp_(-0.1, 0.1)) if cause == "outside" else tuple
    with compressed(context, script) as (sync, notices):
        weights = []
        for steps in (80 if cause == "apart" else 16, 4):
            script.train(steps, clamp)
            assert not sync.local_steps
            weights.append(script.weights)
            script.train(3 * context.rank)
            sync.settle()
            weights.append(script.weights)
    return torch.stack(weights), " ".join(notices)


@pytest.mark.parametrize("cause", ["apart", "own copy", "outside"])
def test_compress_exchanges_gradients_and_still_allows_unequal_batches(pool, cause):
    (first, notices), (second, _) = pool.run(train_unequal_epochs, 2, cause)
    assert torch.equal(first, second)
    assert not torch.equal(first[0], first[1]), "the extra batches count"
    assert notices.count(cause) == 1


def load_before_unequal_ends(context):
    script = Script()
    with compressed(context, script, STREAM) as (sync, _):
        script.train(6)
        with sync.global_weights():
            shared = script.weights
            state = script.module.state_dict()
        assert torch.equal(flatten(state.values()), shared)
        script.module.load_state_dict(state)
        script.train(1 + 5 * context.rank)
        sync.settle()
    return script.weights


def test_rank_may_finish_while_a_write_is_in_flight(pool):
    assert torch.equal(*pool.run(load_before_unequal_ends, 2))


def stop_before_backward(context):
    with launched(STREAM):
        script = Script()
        for step in range(10):
            loss = script.model(torch.randn(32, WIDTH, generator=script.data)).square().mean()
            if step < 9:
                loss.backward()
                script.optimizer.step()
        return script.evaluate(), script.measure(script.reload())


def test_loop_that_stops_before_backward_saves_what_it_evaluates(pool):
    first, second = pool.run(stop_before_backward, 2)
    assert len({*first, *second}) == 1


def train_on_conflicting_labels(context, codec):
    script = Script(conflict=1.0)
    with compressed(context, script, codec) as (sync, notices):
        script.train(101)
        weights = script.weights
        sync.settle()
    return weights, " ".join(notices)


@pytest.mark.long
@pytest.mark.parametrize(("codec", "is_merged"), [(STREAM, True), ("every(4)", False), ("auto+synchronous", True)])
def test_named_codec_reports_ranks_that_pull_apart_with_advice_that_works(pool, codec, is_merged):
    (first, notices), (second, _) = pool.run(train_on_conflicting_labels, 2, codec)
    assert torch.equal(first, second) == is_merged
    assert notices.count('"auto+synchronous"') == (codec != "auto+synchronous")


def train_compiled(context, way):
    with contextlib.ExitStack() as stack:
        stack.enter_context(warnings.catch_warnings(action="ignore"))
        torch.compiler.reset()
        if way == "launch":
            stack.enter_context(launched(STREAM))
        script = Script()
        if way == "launch":
            script.optimizer.step = torch.compile(script.optimizer.step, backend="eager")
        else:
            sync, _ = stack.enter_context(compressed(context, script, STREAM))
            stack.callback(sync.settle)
        script.model = torch.compile(script.model, backend="eager")
        script.train(10)
        whole_graph = torch.compile(script.module.eval(), backend="eager", fullgraph=True)
        assert torch.no_grad()(script.measure)(whole_graph) < 1.0
        torch.compiler.reset()
        return script.evaluate(), script.measure(script.reload())


@pytest.mark.long
@pytest.mark.parametrize("way", ["launch", "compress"])
def test_compiled_loop_saves_what_it_evaluates(pool, way):
    first, second = pool.run(train_compiled, 2, way)
    assert len({*first, *second}) == 1
