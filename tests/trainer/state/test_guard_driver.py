"""What the trainer does with the guard's findings: its notices, and their effect after a resume or a rebuild."""

import contextlib
from functools import partial

import pytest
import torch

import trainingkit as tk
from support.generated_kit_loops import BATCH, SPARSE, Script, Traits, counting_streamed_steps
from support.runtime_rebuild import rebuild_runtime
from support.slow_link import pretend_link
from support.small_runs import config, digest, events, open_rank
from trainingkit.core.errors import ConfigError
from trainingkit.optim.trial_step import measure_kept_change
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.state.train_state import RECIPE_DRIVER

STREAM = "stream(4, tau=3)|none"


class Crash(Exception):
    pass


def train(context, folder, codec, steps, body, traits=Traits(), **options):  # noqa: B008
    """Call `body(kit, script)` after each step. Return the weights, the number of streamed steps, and all notices."""
    script = Script(traits, context.rank)
    torch.manual_seed(1 + context.rank)
    batches = [script.draw(BATCH, context.rank) for _ in range(steps)]
    settings = config(run={"steps": steps}, sync={"codec": codec, "islands": "off"}, **options.pop("sections", {}))
    with (
        contextlib.suppress(Crash),
        pretend_link(context, 200.0),
        counting_streamed_steps() as streamed,
        Kit(open_rank(context, folder), script.model, script.optimizer, settings, **options) as kit,
    ):
        for batch in kit.batches(batches):
            kit.step(call_model, batch)
            body(kit, script)
    torch.distributed.barrier()
    return digest(script.model.state_dict()), len(streamed), " ".join(text for *_, text in events(folder))


def do_nothing(*_):
    pass


def decay(_kit, script):
    script.model.head.weight.data.mul_(0.9)


def predict(_kit, script):
    script.validate(script.model)


def rebuild(kit, _script):
    if kit.step_number == 15:
        rebuild_runtime(kit, lambda session: session)


@pytest.mark.long
@pytest.mark.parametrize("codec", [STREAM, "auto"])
@pytest.mark.parametrize(("body", "reason"), [(decay, "changes the weights"), (predict, "calls the model")])
def test_an_obstacle_is_reported_once_and_outlasts_a_resume_and_a_rebuild(pool, tmp_path, codec, body, reason):
    first, second = pool.run(train, 2, tmp_path, codec, 14, body)
    _, streamed, notices = first
    assert first == second
    assert 0 < streamed < 9 and notices.count(reason) == 1

    for _, streamed, _ in pool.run(train, 2, tmp_path, codec, 24, rebuild):
        assert streamed == 0


@pytest.mark.long
def test_every_keeps_its_result_and_warns(pool, tmp_path):
    (expected, _, _), _ = pool.run(train, 2, tmp_path / "plain", "every(4)|none", 10, do_nothing)
    (weights, _, notices), _ = pool.run(train, 2, tmp_path / "calls", "every(4)|none", 10, predict)
    assert weights == expected
    assert notices.count("Warning: local steps may harm the model") == 1


def compare_merges_with_updates(context, folder):
    """Return the distance between what 30 merged steps have changed and the sum of their updates, relative to that."""
    sums = {}

    def add_weight(weight, sign, *_):
        sums["updates"].add_(weight.detach(), alpha=sign)

    def body(kit, script):
        predict(kit, script)
        weight = script.model.body.weight
        if kit.step_number == 10:
            sums["merges"] = -weight.detach()
            sums["updates"] = torch.zeros_like(weight)
            script.optimizer.register_step_pre_hook(partial(add_weight, weight, -1))
            script.optimizer.register_step_post_hook(partial(add_weight, weight, 1))
        if kit.step_number == 40:
            sums["merges"] += weight.detach()

    train(context, folder, SPARSE, 40, body, Traits(algorithm="sgd"))
    torch.distributed.all_reduce(sums["updates"])
    expected = sums["updates"] / 2
    return (sums["merges"].dist(expected) / expected.norm()).item()


def test_merging_after_every_step_loses_no_progress(pool, tmp_path):
    assert max(pool.run(compare_merges_with_updates, 2, tmp_path)) < 0.03


def write_on_one_rank(kit, script):
    if kit.step_number == 6 and kit.rank == 1:
        script.model.head.weight.data.fill_(0.5)


class RecordHead(tk.Callback):
    def __init__(self):
        self.saved = {}

    def on_checkpoint(self, kit, step):
        self.saved[step] = kit.local_model.head.weight.unique().tolist()


def save_after_write(context, folder):
    heads = RecordHead()
    train(context, folder, STREAM, 8, write_on_one_rank, callbacks=[heads], sections={"snapshot": {"every": 6}})
    return heads.saved[6]


def test_a_snapshot_holds_what_one_rank_has_just_written(pool, tmp_path):
    assert pool.run(save_after_write, 2, tmp_path) == [[0.5], [0.5]]


def crash_and_resume(context, folder, habit, codec):
    def body(kit, script):
        if habit is predict or kit.step_number == 7:
            habit(kit, script)
        if kit.step_number == 12:
            torch.distributed.barrier()
            raise Crash

    sections = {"journal": {"steps": "squeezed"}}
    train(context, folder, codec, 18, body, sections=sections)
    return train(context, folder, codec, 18, do_nothing, sections=sections)


@pytest.mark.long
@pytest.mark.parametrize(
    ("habit", "last_step", "codec"), [(decay, 7, STREAM), (predict, 12, STREAM), (predict, 12, SPARSE)]
)
def test_a_replay_ends_at_a_write_and_restores_obstacles(pool, tmp_path, habit, last_step, codec):
    first, second = pool.run(crash_and_resume, 2, tmp_path, habit, codec)
    _, streamed, notices = first
    assert first == second
    assert f"Continuing after step {last_step}." in notices
    assert (streamed == 0) == (habit is predict)


def follow_advice(context, folder):
    master = Traits(algorithm="master")
    with pytest.raises(ConfigError, match="The optimizer MasterAdam") as refusal:
        train(context, folder / "refused", STREAM, 10, do_nothing, master)
    _, codec, _ = refusal.value.next_step.split('"')
    return train(context, folder / "advised", codec, 10, do_nothing, master)[:2]


@pytest.mark.long
def test_the_advised_codec_trains_master_weights(pool, tmp_path):
    (weights, streamed), (other_weights, _) = pool.run(follow_advice, 2, tmp_path)
    assert weights == other_weights and streamed == 0


class Lookahead(torch.optim.Optimizer):
    def __init__(self, weights, pull):
        super().__init__(weights, {"pull": pull})

    @torch.no_grad()
    def step(self):
        (weight,) = self.param_groups[0]["params"]
        state = self.state[weight]
        slow = state.setdefault("slow", weight.clone())
        state["steps"] = state.get("steps", 0) + 1
        weight.sub_(weight.grad)
        if state["steps"] % 6 == 0:
            slow.copy_(weight.lerp_(slow, self.defaults["pull"]))


@pytest.mark.parametrize("pull", [0.0, 0.5, 1.0])
def test_the_probe_measures_what_an_optimizer_undoes_and_changes_nothing(pull):
    weight = torch.nn.Parameter(torch.arange(8.0))
    weight.grad = torch.ones(8)
    optimizer = Lookahead([weight], pull)
    optimizer.step()
    before = digest([weight, weight.grad, optimizer.state_dict()])

    assert measure_kept_change(optimizer) == pytest.approx(1 - pull)
    assert digest([weight, weight.grad, optimizer.state_dict()]) == before


class Rollback(tk.Callback):
    def __init__(self):
        self.seen = []

    def on_step_end(self, kit, metrics):
        self.seen.append(digest(kit.model.state_dict()))
        if metrics.step == 8:
            self.best = {name: weight.clone() for name, weight in kit.model.state_dict().items()}
        if metrics.step == 12:
            kit.model.load_state_dict(self.best)


def train_as_recipe(context, folder):
    rollback = Rollback()
    weights, streamed, _ = train(context, folder, STREAM, 12, do_nothing, driver=RECIPE_DRIVER, callbacks=[rollback])
    assert weights == digest(rollback.best) and streamed == 11
    return rollback.seen


def test_callbacks_of_a_recipe_read_and_write_the_shared_weights(pool, tmp_path):
    first, second = pool.run(train_as_recipe, 2, tmp_path)
    assert first == second


def train_with_a_callback_on_one_rank(context, folder):
    callbacks = [RecordHead()] if context.rank == 0 else []
    options = {"callbacks": callbacks, "driver": RECIPE_DRIVER, "sections": {"snapshot": {"every": 6}}}
    return train(context, folder, "auto", 14, do_nothing, **options)[:2]


def test_a_recipe_may_have_callbacks_on_only_one_rank(pool, tmp_path):
    (weights, streamed), (other_weights, _) = pool.run(train_with_a_callback_on_one_rank, 2, tmp_path)
    assert weights == other_weights and streamed > 0
