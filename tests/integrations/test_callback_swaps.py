"""The shared weights are swapped into a Trainer's model only for a callback that touches them."""

from unittest import mock

import pytest
import torch
import transformers as hf

from support.generated_kit_loops import SPARSE, Traits
from support.generated_trainers import SharedTrainer
from trainingkit.sync.loop.loan import WeightLoan

TRAITS = Traits(codec=SPARSE)
CALLBACKS = {
    "prints": lambda model: print(model.head.weight.shape, model.head.weight.grad),
    "reads": lambda model: model.head.weight.sum().item(),
}


def count_swaps(context, folder, name):
    """Return the swaps during training, and the callback's results."""
    results = []

    class Callback(hf.TrainerCallback):
        def on_step_end(self, *_, model, **__):
            results.append(CALLBACKS[name](model))

    script = SharedTrainer(TRAITS, context.rank)
    script.list_callbacks = lambda: [Callback()] if name else []
    with mock.patch.object(WeightLoan, "__init__", autospec=True, side_effect=WeightLoan.__init__) as swap:
        script.train(folder / (name or "none"))
    torch.distributed.barrier()
    return swap.call_count, results


@pytest.mark.long
def test_only_a_callback_that_touches_the_weights_causes_swaps(pool, tmp_path):
    (baseline, _), _ = pool.run(count_swaps, 2, tmp_path, "")
    (swaps, results), _ = pool.run(count_swaps, 2, tmp_path, "prints")
    assert swaps == baseline < TRAITS.steps / 2 and len(results) == TRAITS.steps
    (swaps, results), (_, other_results) = pool.run(count_swaps, 2, tmp_path, "reads")
    assert swaps > TRAITS.steps / 2 and results == other_results
