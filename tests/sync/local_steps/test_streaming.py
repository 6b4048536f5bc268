"""`stream(H)`: equal fragments, the learning-rate correction, and states whose parameters are cut."""

import math

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from support.local_step_runs import local_step, local_steps, new_model, run_steps
from trainingkit.core.errors import ConfigError
from trainingkit.sync.every import parse_every
from trainingkit.sync.gradients.residuals import on_host
from trainingkit.sync.local_steps.lr_correction import LrCorrection
from trainingkit.sync.local_steps.slices import find_slice, split_evenly
from trainingkit.sync.local_steps.state import apply_pending_rounds, final_model, redistribute
from trainingkit.sync.replay import apply_round
from trainingkit.sync.replica import SplitReplica

H, STEPS, LR, DECAY = 3, 8, 1e-3, 0.5
SPARSE = "stream(4, tau=3, keep=0.5)|topk(0.0625)|int2"


def flat(model):
    return parameters_to_vector(model.parameters()).detach()


def adamw(model, lr=LR):
    return torch.optim.AdamW(model.parameters(), lr=lr, weight_decay=DECAY, eps=1e-4)


@pytest.mark.parametrize(
    "text",
    [
        "stream(6)",
        "stream(4, correct_lr=false)|all|int8",
        "stream(1)|none",
        "stream(4, tau=3, keep=0.5)",
        "stream(4, reply=0.5, scale_mean=true)|topk(density=0.25, chunk=256)|int2",
    ],
)
def test_codec_string_round_trips(text):
    spec = parse_every(text)
    assert parse_every(str(spec)) == spec
    assert str(spec).startswith(text)


@pytest.mark.parametrize(
    "text",
    [
        "stream",
        "stream(0)",
        "stream(4, tau=5)",
        "stream(4, keep=2)",
        "stream(4, delay=1)",
        "stream(4)|lowrank(8)|int4",
        "stream(4, reply=0.5)|all|int2",
        "stream(4, reply=2)|topk|int2",
        "stream(4, correct_lr=false, scale_mean=true)",
    ],
)
def test_invalid_settings_are_refused(text):
    with pytest.raises(ConfigError, match="stream"):
        parse_every(text)


@given(st.lists(st.integers(0, 500), min_size=1, max_size=6), st.integers(1, 20))
def test_fragments_are_equal_and_cover_each_element_once(sizes, fragments):
    parameters = {f"p{index}": nn.Parameter(torch.zeros(size)) for index, size in enumerate(sizes)}
    lengths = [
        sum(find_slice(parameters, key).values.add_(1).numel() for key in keys)
        for keys in split_evenly(parameters, fragments)
    ]
    assert len(lengths) == fragments and max(lengths) - min(lengths) <= 1
    assert all(parameter.eq(1).all() for parameter in parameters.values())


def test_channels_last_weights_are_cut_in_row_major_order():
    weight = nn.Parameter(torch.randn(7, 3, 2, 2).to(memory_format=torch.channels_last))
    slices = [find_slice({"w": weight}, key) for (key,) in split_evenly({"w": weight}, 3)]
    assert torch.equal(torch.cat([piece.values for piece in slices]), weight)
    assert all(torch.equal(piece.values.flatten(), weight.flatten()[piece.span]) for piece in slices)


def simulate(shares):
    """Stream in plain PyTorch, and return each rank's weights. The shares are known from the third step on."""
    models = [new_model() for _ in shares]
    optimizers = list(map(adamw, models))
    shared = flat(models[0])
    span, sent = slice(0, 0), [shared[:0]] * len(shares)
    for step in range(STEPS):
        mean = sum(share * values for share, values in zip(shares, sent, strict=True))
        for rank, (model, optimizer) in enumerate(zip(models, optimizers, strict=True)):
            factor = math.sqrt(len(shares) if step < 2 else 1 / shares[rank])
            optimizer.param_groups[0].update(lr=LR * factor, weight_decay=DECAY / factor)
            local_step(model, optimizer, step, rank)
            weights = flat(model)
            weights[span] += mean - sent[rank]
            vector_to_parameters(weights, model.parameters())
        fragment = (step + 1) % H
        span = slice(fragment * len(shared) // H, (fragment + 1) * len(shared) // H)
        sent = [flat(model)[span] for model in models]
    return list(map(flat, models))


def stream_without_loss(context, shares):
    model = new_model()
    optimizer = adamw(model)
    events = []
    with local_steps(context, model, optimizer, f"stream({H})|none") as sync:
        sync.weight = 40 * shares[context.rank]
        for step in range(STEPS):
            local_step(model, optimizer, step, context.rank)
            events += sync.commit().events
    assert (optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["weight_decay"]) == (LR, DECAY)
    return flat(model), events


@pytest.mark.parametrize("shares", [(0.75, 0.25), (0.25,) * 4])
def test_streaming_equals_plain_pytorch_and_prints_its_correction(pool, shares):
    results = pool.run(stream_without_loss, len(shares), shares)
    for (weights, events), expected, share in zip(results, simulate(shares), shares, strict=True):
        torch.testing.assert_close(weights, expected, rtol=0, atol=LR / 100)
        assert f"{share**-0.5:.2f} times" in events[-1]


def first_step_ratios(context):
    rms = float(flat(new_model()).square().mean().sqrt())
    cases = {
        "adam": ("stream(2)", adamw),
        "lora's rate": ("stream(2)", lambda model: adamw(model, 0.1 * rms)),
        "near the limit": ("stream(2)", lambda model: adamw(model, 0.16 * rms)),
        "high rate": ("stream(2)", lambda model: adamw(model, 0.5)),
        "off": ("stream(2, correct_lr=false)", adamw),
        "sgd": ("stream(2)", lambda model: torch.optim.SGD(model.parameters(), 0.1)),
    }
    ratios = {}
    for name, (codec, build) in cases.items():
        models = [new_model(), new_model()]
        optimizers = list(map(build, models))
        start = flat(models[0])
        with local_steps(context, models[0], optimizers[0], f"{codec}|none"):
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.param_groups[0]["weight_decay"] = 0.0
                local_step(model, optimizer, 0, 0)
        ratios[name] = round(float((flat(models[0]) - start).norm() / (flat(models[1]) - start).norm()), 2)
    return ratios


def test_correction_spares_sgd_and_rates_that_are_already_high(pool):
    expected = {"adam": 1.41, "lora's rate": 1.41, "near the limit": 1.25, "high rate": 1.0, "off": 1.0, "sgd": 1.0}
    assert pool.run(first_step_ratios, 2)[0] == expected


def resume_and_replay(context, codec):
    model = new_model()
    optimizer = adamw(model)
    with local_steps(context, model, optimizer, codec) as sync:
        sync.weight = 1.0 + context.rank
        replayed = sync.state_dict()["agreed"]
        rounds = sync.round_messages
        rounds.tap = lambda sent: apply_round(model, replayed, rounds.wire_format, sent.fragment, sent.rows)
        run_steps(sync, optimizer, context, range(4))
        saved = on_host((sync.state_dict(), optimizer.state_dict()), copy=True)
        run_steps(sync, optimizer, context, range(4, STEPS))
        trained = flat(model)
        sync.settle()
        torch.testing.assert_close(replayed["parameters"], sync.state_dict()["agreed"]["parameters"], rtol=0, atol=0)
    resumed = new_model(seed=2)
    optimizer = adamw(resumed)
    with local_steps(context, resumed, optimizer, codec) as sync:
        sync.weight = 1.0 + context.rank
        sync.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        run_steps(sync, optimizer, context, range(4, STEPS))
    return torch.equal(flat(resumed), trained)


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("codec", [f"stream({H})", SPARSE])
def test_cut_parameters_resume_and_replay_bitwise(pool, ranks, codec):
    assert all(pool.run(resume_and_replay, ranks, codec))


@pytest.mark.parametrize(
    ("ranks", "settings"),
    [(3, "reply=1"), (2, "reply=1"), pytest.param(5, "reply=0.125, scale_mean=true", marks=pytest.mark.long)],
)
def test_denser_replies_resume_and_replay_bitwise(pool, ranks, settings):
    codec = f"stream(4, tau=3, keep=0.5, {settings})|topk(0.0625)|int2(block=256)"
    assert all(pool.run(resume_and_replay, ranks, codec))


def convert_and_write(context):
    model = new_model()
    optimizer = adamw(model)
    with local_steps(context, model, optimizer, f"stream({H})|none") as sync:
        run_steps(sync, optimizer, context, range(4))
        state = sync.state_dict()
        with sync.shared_weights():
            for parameter in model.parameters():
                parameter.data.add_(1.0)
            written = flat(model)
        sync.settle()
    assert torch.equal(flat(model), written)
    with local_steps(context, model, optimizer, "stream(5)|none") as sync:
        sync.load_state_dict(state)
        sync.settle()
    return state, {name: weight.detach().flatten() for name, weight in model.named_parameters()}


def test_other_fragments_lose_no_progress_and_written_weights_win(pool):
    (first, settled), (second, *_) = pool.run(convert_and_write, 2)
    torch.testing.assert_close(final_model([first, second]), settled)


VALUES = 1024
EXACT_TOPK = "stream(4, tau=3, keep=0.5)|topk(0.0625, chunk=256)|fp32"


def change(rank, step):
    return torch.randn(VALUES, generator=torch.Generator().manual_seed(100 * rank + step))


def new_vector(dtype=torch.float32):
    model = nn.ParameterList([torch.zeros(VALUES, dtype=dtype)])
    return model, torch.optim.SGD(model.parameters(), 1.0)


def move(sync, optimizer, by):
    (weight,) = optimizer.param_groups[0]["params"]
    sync.begin()
    weight.grad = -by.to(weight.dtype)
    optimizer.step()
    sync.commit()


def simulate_kept_progress(shares, steps):
    """Send the 16 largest of a fragment's 256 values. A rank then holds the shared weights plus half of its rest."""
    shared = torch.zeros(4, 256)
    unsent = torch.zeros(len(shares), 4, 256)
    local = torch.zeros_like(unsent)
    arriving = {}
    for step in range(1, steps + 1):
        changes = torch.stack([change(rank, step) for rank in range(len(shares))]).view_as(local)
        local += changes
        unsent += changes
        if step in arriving:
            fragment, mean, rest = arriving[step]
            shared[fragment] += mean
            local[:, fragment] = shared[fragment] + unsent[:, fragment] - rest / 2
        values = unsent[:, step % 4]
        sent = values * (values.abs() >= values.abs().topk(16).values[:, -1:])
        values -= sent
        arriving[step + 3] = step % 4, torch.tensor(shares) @ sent, values.clone()
    return local.flatten(1)


def keep_progress(context, codec, shares, steps):
    model, optimizer = new_vector()
    with local_steps(context, model, optimizer, codec) as sync:
        sync.weight = shares[context.rank]
        for step in range(1, steps + 1):
            move(sync, optimizer, change(context.rank, step))
        own = flat(model)
        state = sync.state_dict()
        sync.settle()
        return own, flat(model), state, sync.state_dict()


def test_kept_progress_equals_plain_pytorch(pool):
    shares = (0.75, 0.25)
    results = pool.run(keep_progress, 2, EXACT_TOPK, shares, 14)
    torch.testing.assert_close(torch.stack([own for own, *_ in results]), simulate_kept_progress(shares, 14))


def test_dense_reply_keeps_the_selections_of_all_ranks(pool):
    shares = (0.5, 0.25, 0.25)
    results = pool.run(keep_progress, 3, EXACT_TOPK.replace("keep=0.5", "keep=0.5, reply=1"), shares, 14)
    torch.testing.assert_close(torch.stack([own for own, *_ in results]), simulate_kept_progress(shares, 14))
    assert all(torch.equal(settled, results[0][1]) for _, settled, *_ in results)


def measure_outer_rates(context):
    """Return the first round's change of the shared weights, divided by the mean progress of the ranks."""
    cases = {
        "equal": (torch.optim.Adam, 1e-3, 1.0),
        "one busy rank": (torch.optim.Adam, 1e-3, float(context.rank == 0)),
        "high rate": (torch.optim.Adam, 0.5, 1.0),
        "sgd": (torch.optim.SGD, 1e-3, 1.0),
    }
    rates = {}
    for name, (kind, lr, weight) in cases.items():
        model = nn.ParameterList([torch.ones(VALUES)])
        optimizer = kind(model.parameters(), lr)
        with local_steps(context, model, optimizer, "stream(1, scale_mean=true)|none") as sync:
            sync.weight = weight
            move(sync, optimizer, torch.ones(VALUES))
            progress = flat(model) - 1
            move(sync, optimizer, torch.ones(VALUES))
            shared = sync.state_dict()["agreed"]["parameters"]["0"]
        rates[name] = float(((shared - 1) / progress).mean())
    return rates


@pytest.mark.long
def test_outer_rate_grows_with_the_busy_replicas_unless_the_rate_needs_no_correction(pool):
    expected = {"equal": math.sqrt(5) / 2, "one busy rank": 1.0, "high rate": 1.0, "sgd": 1.0}
    assert pool.run(measure_outer_rates, 5) == [pytest.approx(expected, rel=1e-3)] * 5


def scale_as_one_replica(context):
    """Return the outer rate for 16 replicas, if the second part of a replica has a higher rate, or uses SGD."""
    world = torch.distributed.group.WORLD
    rates = []
    for kind, lr in ((torch.optim.Adam, 0.08), (torch.optim.SGD, 1e-3)):
        weights = [nn.Parameter(torch.ones(VALUES))]
        optimizer = kind(weights, lr) if context.rank else torch.optim.Adam(weights, 1e-3)
        correction = LrCorrection([optimizer], weights, world, SplitReplica([world]))
        correction.begin_step(scales_mean=True)
        scale = correction.find_mean_scale()
        rates.append(scale([1 / 16] * 16) if scale else 1.0)
        correction.remove()
    return rates


def test_parts_of_a_split_replica_use_the_same_outer_rate(pool):
    # Twice the rate of 0.08, times 1.25, is a fifth of the weights' RMS.
    assert pool.run(scale_as_one_replica, 2) == [pytest.approx([1.25, 1.0])] * 2


def merge_between_islands(context, islands):
    model = nn.ParameterList([torch.ones(VALUES)])
    optimizer = torch.optim.Adam(model.parameters(), 1e-3)
    codec = "stream(2, keep=0.5, reply=1, scale_mean=true)|topk(0.0625, chunk=256)|int2"
    with local_steps(context, model, optimizer, codec, islands=islands) as sync:
        events = sync.commit().events
        for step in range(6):
            move(sync, optimizer, change(context.rank, step))
        sync.settle()
    return flat(model), any("scale_mean has no effect" in event for event in events)


@pytest.mark.long
@pytest.mark.parametrize("islands", [[[0, 1], [2, 3], [4, 5]], [[0, 1, 2], [3, 4, 5]]], ids=["three", "two"])
def test_islands_agree_on_denser_replies_and_two_of_them_report_the_unused_setting(pool, islands):
    results = pool.run(merge_between_islands, 6, islands)
    assert all(torch.equal(weights, results[0][0]) and is_told == (len(islands) == 2) for weights, is_told in results)


@pytest.mark.parametrize("ranks", [2, 3])
def test_sparse_streaming_merges_into_the_mean_of_the_ranks_weights(pool, ranks):
    codec = "stream(4, tau=3, keep=0.5)|topk(0.0078125, chunk=256)|int2"
    _, settled, before, after = zip(*pool.run(keep_progress, ranks, codec, [1.0] * ranks, 9), strict=True)
    mean = sum(apply_pending_rounds(state)["local"]["0"] for state in before) / ranks
    torch.testing.assert_close(redistribute(before, alone=False)["local"]["0"], mean)
    torch.testing.assert_close(final_model(before)["0"], mean)
    torch.testing.assert_close(final_model(after)["0"], mean)
    assert all(torch.equal(weights, settled[0]) for weights in settled)
    assert (settled[0] - mean).norm() < 0.65 * mean.norm() < (before[0]["agreed"]["parameters"]["0"] - mean).norm()


def test_saved_states_are_merged_with_the_weights_of_a_live_merge(pool):
    _, _, before, _ = zip(*pool.run(keep_progress, 2, EXACT_TOPK, (0.75, 0.25), 14), strict=True)
    first, second = (apply_pending_rounds(state)["local"]["0"] for state in before)
    torch.testing.assert_close(final_model(before)["0"], 0.75 * first + 0.25 * second)


def continue_without_sparsity(context):
    _, _, state, _ = keep_progress(context, EXACT_TOPK, (1.0, 1.0), 9)
    model, optimizer = new_vector()
    with local_steps(context, model, optimizer, "stream(4, tau=3, keep=0.5)|none") as sync:
        sync.load_state_dict(state)
        sync.settle()
    return apply_pending_rounds(state)["local"]["0"], flat(model)


def test_dense_level_after_a_sparse_one_does_not_overshoot(pool):
    (first, settled), (second, _) = pool.run(continue_without_sparsity, 2)
    torch.testing.assert_close(settled, (first + second) / 2)


def pause_one_rank(context):
    """Both ranks reach the optimum of 1 in the first step. Rank 1 then has no weight, while rank 0 sends it all."""
    model, optimizer = new_vector()
    history = []
    with local_steps(context, model, optimizer, EXACT_TOPK) as sync:
        move(sync, optimizer, torch.ones(VALUES))
        for step in range(1, 96):
            sync.weight = 0.0 if 4 <= step < 80 and context.rank else 1.0
            move(sync, optimizer, torch.zeros(VALUES))
            history.append(flat(model))
    return torch.stack(history)


def test_rank_without_weight_follows_the_others_instead_of_adding_its_progress_to_theirs(pool):
    busy, paused = pool.run(pause_one_rank, 2)
    assert paused.max() <= 1.0
    assert busy[-1].eq(1.0).all() and paused[-1].eq(1.0).all()


def move_once_in_bf16(context):
    model, optimizer = new_vector(torch.bfloat16)
    model[0].data.fill_(1.0)
    with local_steps(context, model, optimizer, EXACT_TOPK) as sync:
        for step in range(72):
            move(sync, optimizer, torch.full((VALUES,), 0.0 if step else 2**-7))
    return flat(model).unique().tolist()


def test_progress_of_one_bf16_unit_survives_until_it_is_sent(pool):
    assert pool.run(move_once_in_bf16, 2) == [[1 + 2**-7]] * 2


def prune_shared_weights(context, rests):
    model, optimizer = new_vector()
    model[0].data.fill_(100.0)
    with local_steps(context, model, optimizer, EXACT_TOPK) as sync:
        for step in range(9):
            move(sync, optimizer, change(context.rank, step))
        if rests:
            sync.rest()
        with sync.shared_weights():
            model[0].data[::3] = 0.0
        for _ in range(9):
            move(sync, optimizer, torch.zeros(VALUES))
        sync.settle()
    return flat(model)


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.parametrize("rests", [False, True])
def test_unsent_progress_does_not_revive_pruned_weights(pool, ranks, rests):
    for weights in pool.run(prune_shared_weights, ranks, rests):
        assert not weights[::3].any() and weights[1::3].all()
