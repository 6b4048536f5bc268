"""A streaming run ends with a dense merge if that pays off, and its model knows what the last steps taught."""

import contextlib
import io
import signal
from unittest import mock

import pytest
import torch

import trainingkit
from support import last_phase
from support.generated_loops import flatten
from support.last_phase import STEPS, Classifier, compute_loss, load, make_batch, measure_new_classes
from support.slow_link import pretend_link
from trainingkit.sync import merge_rule
from trainingkit.sync.local_steps.fragment import Fragment
from trainingkit_lab.whole_snapshots import load_new

SPARSE = "stream(4, tau=3, keep=0.5)|topk(0.125, chunk=4096)|int2(block=256)"
DENSE_AUTO = {"codec": "auto", "min_density": 1.0}
"""With a sparse level, even a merged model gets less than half of the new classes right."""


def train(context, *, knows_length, is_costly, has_last_phase):
    """Return the accuracy and the weights of the model that the script saves, and whether a merge was sent."""
    model = Classifier()
    optimizer = torch.optim.AdamW(model.parameters(), last_phase.LR)
    run = {"folder": str(context.tmp / "run"), "log_every": 0} | ({"steps": STEPS} if knows_length else {})
    batches = [make_batch(step, context.rank, has_last_phase=has_last_phase) for step in range(STEPS)]
    with contextlib.ExitStack() as stack:
        stack.enter_context(pretend_link(context, 4e3))
        stack.enter_context(mock.patch("trainingkit.report.page.print_run_and_report"))
        launch = stack.enter_context(mock.patch.object(Fragment, "launch", autospec=True, side_effect=Fragment.launch))
        if is_costly:
            stack.enter_context(mock.patch.multiple(merge_rule, FREE_BYTES=0, MIN_ALLOWANCE_S=0.0, TIME_SHARE=0.0))
        settings = {"run": run, "sync": DENSE_AUTO, "step": {"clip_norm": 0.0}}
        with trainingkit.attach(model, optimizer, settings) as kit:
            for batch in kit.batches(batches):
                kit.step(compute_loss, batch)
            saved = load(model.state_dict())
    assert launch.call_count > STEPS / 2, "the run has streamed"
    has_merged = any(call.kwargs["is_final"] for call in launch.call_args_list)
    return measure_new_classes(saved), flatten(saved.parameters()), has_merged


def run_case(context, options):
    return train(context, **options)


@pytest.mark.parametrize(
    ("knows_length", "is_costly", "has_last_phase"),
    [(True, True, False), (True, True, True), (True, False, False), (False, True, True)],
)
@pytest.mark.long
def test_merge_is_sent_if_it_is_cheap_or_the_last_steps_taught_something_new(
    pool, knows_length, is_costly, has_last_phase
):
    options = {"knows_length": knows_length, "is_costly": is_costly, "has_last_phase": has_last_phase}
    (accuracy, weights, has_merged), (_, other_weights, _) = pool.run(run_case, 2, options)
    assert torch.equal(weights, other_weights)
    assert has_merged == (has_last_phase or not is_costly)
    assert (accuracy > 0.5) == has_last_phase


@contextlib.contextmanager
def attached(context, model, sync, callbacks=()):
    optimizer = torch.optim.AdamW(model.parameters(), last_phase.LR)
    run = {"folder": str(context.tmp / "run"), "log_every": 0, "steps": 10 * STEPS}
    settings = {"run": run, "sync": sync, "step": {"clip_norm": 0.0}}
    with (
        pretend_link(context, 4e3),
        mock.patch("trainingkit.report.page.print_run_and_report"),
        trainingkit.attach(model, optimizer, settings, callbacks=callbacks) as kit,
    ):
        yield kit


def save(model, kind):
    file = io.BytesIO()
    torch.save(model if kind == "pickle" else model.state_dict(), file)
    saved = torch.load(io.BytesIO(file.getvalue()), weights_only=False)
    return saved if kind == "pickle" else load(saved)


def save_in_mid_run(context, codec, kind, savers):
    model = Classifier()
    saved = []

    class Saver(trainingkit.Callback):
        def on_step_end(self, kit, metrics):
            if metrics.step == STEPS and context.rank in savers:
                saved.append(save(kit.local_model, kind))

    validation = last_phase.draw(100, 0, last_phase.CLASSES, seed=0)
    with attached(context, model, {"codec": codec}, [Saver()] if kind == "callback" else []) as kit:
        for batch in kit.batches([make_batch(step, context.rank) for step in range(2 * STEPS)]):
            kit.step(compute_loss, batch)
            if kit.step_number == STEPS:
                break
        if kind == "own_evaluation":
            with torch.no_grad():
                reported = compute_loss(model, validation).item()
        elif kind == "evaluate_first":
            reported = kit.evaluate([validation], compute_loss)["loss"]
        if context.rank in savers and kind != "callback":
            saved.append(save(model, kind))
        if kind == "evaluate_last":
            reported = kit.evaluate([validation], compute_loss)["loss"]
        if saved and "evaluat" in kind:
            assert compute_loss(saved[0], validation).item() == pytest.approx(reported, rel=1e-5)
    if codec.startswith("hidden") and saved:
        torch.testing.assert_close(saved[0].state_dict(), model.state_dict(), rtol=0, atol=0)
    return saved and (measure_new_classes(saved[0]), flatten(saved[0].parameters()))


@pytest.mark.parametrize(
    ("codec", "kind", "savers"),
    [
        ("auto", "state_dict", (0,)),
        ("auto", "own_evaluation", (0, 1)),
        ("auto", "callback", (0,)),
        (SPARSE, "pickle", (0, 1)),
        (SPARSE, "evaluate_first", (0,)),
        (SPARSE, "evaluate_last", (0,)),
        ("hidden|none", "own_evaluation", (0,)),
        ("hidden|none", "pickle", (0,)),
    ],
)
@pytest.mark.long
def test_model_that_user_code_saves_in_mid_run_knows_the_last_steps(pool, codec, kind, savers):
    results = pool.run(save_in_mid_run, 2, codec, kind, savers)
    for rank in savers:
        accuracy, weights = results[rank]
        assert accuracy > 0.35
        assert torch.equal(weights, results[0][1])


def take_snapshot(context, cause, has_last_phase):
    """Return the accuracy of the newest snapshot or of the evaluated weights, and whether a merge was sent."""
    model = Classifier()
    batches = [make_batch(step, context.rank, has_last_phase=has_last_phase) for step in range(2 * STEPS)]
    with mock.patch.object(Fragment, "launch", autospec=True, side_effect=Fragment.launch) as launch:
        with attached(context, model, DENSE_AUTO) as kit:
            for batch in kit.batches(batches):
                if cause == "signal" and kit.step_number == STEPS - 4:
                    signal.raise_signal(signal.SIGTERM)
                if cause == "request" and kit.step_number == STEPS - 4:
                    kit.request_save()
                kit.step(compute_loss, batch)
                if cause == "evaluation" and kit.step_number == STEPS:
                    kit.evaluate([batch], compute_loss)
                if kit.step_number > STEPS:
                    break
            has_merged = any(call.kwargs["is_final"] for call in launch.call_args_list)
            accuracy = measure_new_classes(load(dict(model.named_parameters())))
        if cause == "signal":
            has_merged = any(call.kwargs["is_final"] for call in launch.call_args_list)
    if cause != "evaluation":
        snapshots = sorted((context.tmp / "run" / "snapshots").glob("step*"))
        (snapshot,) = [path for path in snapshots if path.name.endswith(str(STEPS))]
        stored, _ = load_new(snapshot, of=0)
        accuracy = measure_new_classes(load({name: stored[f"model/{name}"] for name in model.state_dict()}))
    return accuracy, has_merged


@pytest.mark.parametrize("has_last_phase", [True, False])
@pytest.mark.parametrize("cause", ["signal", "request", "evaluation"])
@pytest.mark.long
def test_snapshots_and_evaluations_merge_only_if_the_last_steps_taught_something_new(pool, cause, has_last_phase):
    for accuracy, has_merged in pool.run(take_snapshot, 2, cause, has_last_phase):
        assert has_merged == has_last_phase
        assert (accuracy > 0.5) == has_last_phase
