"""Under `launch`, generated DDP loops train the program that plain DDP trains.

With equal data on all ranks, no compression and no rate correction, every training pass must use DDP's weights.
With unequal data, the loss, the optimizers' settings and the ranks' decisions are compared.
"""

from unittest import mock

import pytest
import torch

from support.generated_loops import STEPS, Loop, Traits, launched
from support.slow_link import pretend_link
from trainingkit.sync.modes.local import LocalMode

SEEDS = 500
SEEDS_PER_TEST = 20
SPARSE_CODEC = "topk(0.125, chunk=32)|int2"
"""The models are smaller than a chunk of "auto", which would send all of their values."""
KNOWN_FAULTS = {
    "one_optimizer_for_two_wrappers": Traits(wrappers="two"),
    "reloaded_checkpoint": Traits(habits={"rollback": 12}),
    "new_head": Traits(habits={"new_head": 12}),
    "second_model_without_its_wrapper": Traits(wrappers="critic"),
    "ignored_experts": Traits(wrappers="expert"),
    "toggled_optimizers": Traits(optimizers="toggled"),
    "frozen_pass_and_direct_forward": Traits(call="forward", habits={"frozen_pass": 0}),
}


def train_both_ways(context, traits, codec, has_equal_data):
    plain = Loop(traits, has_equal_data=has_equal_data).train()
    local_steps = set()
    end_step = LocalMode.end_step

    def count_step(mode, **keywords):
        local_steps.add(loop.step)
        return end_step(mode, **keywords)

    with (
        pretend_link(context, 200.0),
        launched(codec, checks_drift=True) as notices,
        mock.patch.object(LocalMode, "end_step", count_step),
    ):
        loop = Loop(traits, has_equal_data=has_equal_data)
        ours = loop.train()
    return plain, ours | {"notices": " ".join(notices), "local_steps": len(local_steps)}


def check_loop(pool, traits, *, ranks=2, is_auto=False, is_sparse=False):
    """Compare a loop with plain DDP, and return whether most of its steps were local ones."""
    settings = f"4, tau={3 if traits.period % 2 else 1}, keep=0.5" if is_sparse else traits.period
    codec = f"stream({settings})|{SPARSE_CODEC if is_sparse else 'all|int4'}"
    exact = pool.run(train_both_ways, ranks, traits, f"stream({settings},correct_lr=false)|none", True)
    for plain, ours in exact:
        torch.testing.assert_close(ours["weights"], plain["weights"], rtol=0, atol=1e-4)
    unequal = pool.run(train_both_ways, ranks, traits, "auto" if is_auto else codec, False)
    _, first = unequal[0]
    for plain, ours in unequal:
        assert ours["settings"] == plain["settings"]
        assert ours["decisions"] == first["decisions"]
        assert ours["loss"] < 1.25 * plain["loss"] + 0.02 * plain["initial_loss"]
        assert "drifted" not in ours["notices"]
    return all(ours["local_steps"] > STEPS / 2 for _, ours in (*exact, *unequal))


def check_seed(pool, seed):
    traits = Traits.draw(seed)
    try:
        return check_loop(
            pool, traits, ranks=3 if seed % 10 == 9 else 2, is_auto=seed % 4 == 3, is_sparse=seed % 4 == 1
        )
    except Exception as error:
        error.add_note(f"Seed {seed}: {traits}")
        raise


@pytest.mark.parametrize("name", KNOWN_FAULTS)
def test_loop_streams_and_matches_ddp(pool, name):
    assert check_loop(pool, KNOWN_FAULTS[name])


@pytest.mark.parametrize(
    "first",
    [
        pytest.param(first, marks=pytest.mark.slow if first else [pytest.mark.long, pytest.mark.always])
        for first in range(0, SEEDS, SEEDS_PER_TEST)
    ],
)
def test_generated_loops_match_ddp(pool, first):
    streamed = [check_seed(pool, seed) for seed in range(first, first + SEEDS_PER_TEST)]
    assert sum(streamed) >= SEEDS_PER_TEST / 3, "synchronous steps would pass the comparisons trivially"
