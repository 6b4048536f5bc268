"""Generated loops with `attach` keep what they write, save what they report, agree, and train as under plain DDP."""

import pytest

from support.generated_kit_loops import SPARSE, AttachedLoop, PlainLoop, Traits, check_script

SEEDS = 200
KNOWN_FAULTS = {
    "restored_weights": Traits(habits={"restore_at_end": 1}),
    "checkpoint_of_an_evaluation": Traits(codec=SPARSE, evaluation="library"),
    "evaluation_of_a_loaded_average": Traits(codec=SPARSE, evaluation="library", habits={"evaluate_average": 14}),
    "save_before_an_evaluation_that_would_merge": Traits(
        algorithm="sgd", accumulation=2, evaluation="library", saves_first=True, habits={"reset_row": 17}
    ),
    "master_weights": Traits(algorithm="master"),
    "master_weights_and_a_named_codec": Traits(codec=SPARSE, algorithm="master"),
    "separate_classes": Traits(split="classes"),
}


@pytest.mark.long
@pytest.mark.parametrize("name", KNOWN_FAULTS)
def test_loop_matches_its_plain_run(pool, name):
    check_script(pool, PlainLoop, AttachedLoop, KNOWN_FAULTS[name])


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(8, marks=pytest.mark.long),
        pytest.param(SEEDS, marks=[pytest.mark.slow, pytest.mark.timeout(1800)]),
    ],
)
def test_generated_loops_match_their_plain_runs(pool, seeds):
    streamed = [check_script(pool, PlainLoop, AttachedLoop, Traits.draw(seed)) for seed in range(seeds)]
    assert sum(streamed) >= seeds / 2, "synchronous steps would pass the comparisons trivially"
