"""Under `launch` and `compress`, generated DDP loops train and save the program that plain DDP trains.

With equal data on all ranks, no compression and no rate correction, every training pass must use DDP's weights, until
the script writes values that it has derived from the older, shared weights. The saved weights are DDP's last ones.
With unequal data, the loss, the optimizers' settings and the ranks' decisions are compared.
In both cases, checkpoints must reproduce their evaluations, and restored weights must stay. A last phase teaches
something new, which the saved model must know.
"""

import contextlib
import re
from unittest import mock

import numpy as np
import pytest
import torch

from support.generated_loops import STEPS, CompressedLoop, Loop, Traits, launched
from support.slow_link import pretend_link
from trainingkit.core.logging import LOG
from trainingkit.sync.modes.local import LocalMode

LAUNCH = "launch"
COMPRESS = "compress"
SEEDS = {LAUNCH: 500, COMPRESS: 200}
MIN_LEARNED = 0.5
"""The share of DDP's gain from the last phase that the saved model must have."""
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
    "head_fitted_after_training": Traits(ending="fit_head"),
    "skipped_step_beside_closures": Traits(call="closure", habits={"skip": 0}),
    "restored_best_weights": Traits(ending="restore_best"),
    "training_alone_after_a_skipped_step": Traits(habits={"skip": 19, "train_alone": 0}),
    "training_alone_after_zeroed_gradients": Traits(
        optimizers="separate", habits={"skip": 19, "train_alone": 0}, sets_to_none=False
    ),
}


def train_both_ways(context, way, traits, codec, has_equal_data):
    plain = Loop(traits, has_equal_data=has_equal_data).train()
    local_steps = set()
    end_step = LocalMode.end_step

    def count_step(mode, **keywords):
        local_steps.add(loop.step)
        return end_step(mode, **keywords)

    with contextlib.ExitStack() as stack:
        stack.enter_context(pretend_link(context, 200.0))
        stack.enter_context(mock.patch.object(LocalMode, "end_step", count_step))
        if way == LAUNCH:
            notices = stack.enter_context(launched(codec, checks_drift=True))
            loop = Loop(traits, has_equal_data=has_equal_data)
        else:
            notices = []
            stack.enter_context(mock.patch.object(LOG, "warning", lambda text, *values: notices.append(text % values)))
            loop = CompressedLoop(traits, codec, has_equal_data=has_equal_data)
            stack.callback(loop.sync.close)
        ours = loop.train()
    return plain, ours | {"notices": " ".join(notices), "local_steps": local_steps}


def assert_weights_of_ddp(plain, ours):
    local_steps = ours["local_steps"]
    writes = [passes for step, passes in ours["writes"].items() if local_steps & {step - 1, step, step + 1}]
    exact = slice(min(writes, default=None))
    own, expected = (np.concatenate(run["passes"][exact]) for run in (ours, plain))
    np.testing.assert_allclose(own, expected, rtol=0, atol=1e-4)
    if not writes:
        errors = (plain["history"][-1] - ours["final_weights"]).abs()
        assert errors.max() < 1e-4, "each saved weight is DDP's of the last step"


def assert_last_phase_is_saved(plain, ours):
    plain_before, plain_saved = plain["last_phase"]
    before, saved = ours["last_phase"]
    assert before - saved > MIN_LEARNED * (plain_before - plain_saved) > 0


def check_loop(pool, way, traits, *, ranks=2, is_auto=False, is_sparse=False):
    """Compare a loop with plain DDP, and return whether most of its steps were local ones."""
    settings = f"4, tau={3 if traits.period % 2 else 1}, keep=0.5" if is_sparse else traits.period
    codec = f"stream({settings})|{SPARSE_CODEC if is_sparse else 'all|int4'}"
    exact = pool.run(train_both_ways, ranks, way, traits, f"stream({settings},correct_lr=false)|none", True)
    unequal = pool.run(train_both_ways, ranks, way, traits, "auto" if is_auto else codec, False)
    for _, ours in (*unequal, *exact):
        for first, second in ours["reproduced"]:
            assert first == pytest.approx(second, rel=1e-4, abs=1e-7), "the saved model is the reported one"
    for plain, ours in exact:
        assert_weights_of_ddp(plain, ours)
    _, first = unequal[0]
    for plain, ours in unequal:
        assert ours["settings"] == plain["settings"]
        assert ours["decisions"] == first["decisions"]
        assert "drifted" not in ours["notices"]
        if way == LAUNCH:
            assert torch.equal(ours["compared"], first["compared"])
    for plain, ours in (exact[0], unequal[0]):
        if "last_phase" in plain:
            assert_last_phase_is_saved(plain, ours)
    # A private head may absorb a difference of the data, or drift away and so pull the backbone on equal data.
    has_equal_heads = traits.wrappers != "expert"
    if has_equal_heads and traits.split == "shuffled":
        assert "apart" not in first["notices"]
    elif has_equal_heads and len(first["local_steps"]) > 2 * STEPS:
        assert re.search("apart|Every step waits", first["notices"])
    # Under `compress`, a named codec never exchanges gradients, neither in the first steps nor with separate data.
    needs_gradients = traits.split == "separate" or (is_sparse and ranks > 2)
    margin = 0.05 if way == COMPRESS and needs_gradients and not is_auto else 0.02
    for plain, ours in (*exact, *unequal):
        assert ours["own_loss"] < 1.25 * plain["loss"] + margin * plain["initial_loss"]
        # After so few steps, the saved weights lack a part of what the other ranks' small messages have not sent yet.
        lag = 0.08 if is_sparse or is_auto else 0.0
        assert ours["loss"] < 1.25 * plain["loss"] + (margin + lag) * plain["initial_loss"]
    return all(len(ours["local_steps"]) > len(ours["history"]) / 2 for _, ours in (*exact, *unequal))


def check_seed(pool, way, seed):
    traits = Traits.draw(seed) if way == LAUNCH else Traits.draw(seed).for_compress()
    is_auto = seed % 4 == 3 or (way == COMPRESS and seed % 4 == 2)
    try:
        return check_loop(pool, way, traits, ranks=3 if seed % 10 == 9 else 2, is_auto=is_auto, is_sparse=seed % 4 == 1)
    except Exception as error:
        error.add_note(f"Seed {seed}: {traits}")
        raise


@pytest.mark.parametrize("name", KNOWN_FAULTS)
def test_loop_streams_and_matches_ddp(pool, name):
    assert check_loop(pool, LAUNCH, KNOWN_FAULTS[name])


def test_ranks_agree_when_a_perturbation_ends_streaming_with_two_optimizers(pool):
    assert not check_loop(pool, LAUNCH, Traits(optimizers="separate", habits={"perturb": 1}))


class LoopWithExtraPass(Loop):
    """Between backward and the update, rank 0 clips, and runs a backward pass of the unwrapped model."""

    def compute_gradients(self):
        super().compute_gradients()
        if self.rank != 0 or self.step < 10:
            return
        trained = [weight for weight in self.model.parameters() if weight.grad is not None]
        torch.nn.utils.clip_grad_norm_(trained, 0.5)
        gradients = [weight.grad.clone() for weight in trained]
        if self.does("set_gradients_aside"):
            self.model.zero_grad()
        self.model(self.validation[:8]).sum().backward()
        for weight, gradient in zip(trained, gradients, strict=True):
            weight.grad = gradient

    def backward(self, call, factor=1.0):
        is_masked = self.does("mask_batches") and self.rank == 0
        super().backward(call, 0.0 if is_masked else factor)


def train_with_extra_pass(context, habit):
    with pretend_link(context, 200.0), launched("stream(4)|none") as notices:
        result = LoopWithExtraPass(Traits(habits={habit: 10}), has_equal_data=False).train()
    return result["compared"], " ".join(notices)


@pytest.mark.parametrize("habit", ["set_gradients_aside", "mask_batches"])
def test_extra_backward_pass_on_one_rank_is_no_skipped_step(pool, habit):
    (first, notices), (second, _) = pool.run(train_with_extra_pass, 2, habit)
    assert "local steps" in notices and "Every step waits" not in notices
    assert torch.equal(first, second)


@pytest.mark.parametrize("ending", ["restore_best", "copy_best", "fit_head"])
@pytest.mark.long_variants
def test_compressed_loop_saves_what_it_has_restored_or_evaluated(pool, ending):
    assert check_loop(pool, COMPRESS, Traits(ending=ending), is_auto=True)


@pytest.mark.long
@pytest.mark.parametrize("is_auto", [False, True])
@pytest.mark.parametrize("way", SEEDS)
def test_streaming_ends_if_ranks_have_separate_data(pool, way, is_auto):
    check_loop(pool, way, Traits(split="separate", accumulation="no_sync"), is_auto=is_auto)


@pytest.mark.parametrize(
    ("way", "first"),
    [
        pytest.param(way, first, marks=pytest.mark.slow if first else pytest.mark.long)
        for way, seeds in SEEDS.items()
        for first in range(0, seeds, SEEDS_PER_TEST)
    ],
)
@pytest.mark.timeout(900)
def test_generated_loops_match_ddp(pool, way, first):
    streamed = [check_seed(pool, way, seed) for seed in range(first, first + SEEDS_PER_TEST)]
    assert sum(streamed) >= SEEDS_PER_TEST / 3, "synchronous steps would pass the comparisons trivially"
