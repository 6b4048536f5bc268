"""A streaming run ends with a dense merge if that pays off, and its model knows what the last steps taught."""

import contextlib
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
        settings = {"run": run, "sync": {"codec": "auto"}, "step": {"clip_norm": 0.0}}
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
