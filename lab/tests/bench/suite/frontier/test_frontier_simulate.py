"""Simulated workers match plain training when lossless, count their bits, and keep unsent values as residuals."""

from __future__ import annotations

import pytest
import torch
from frontier_small import SmallJob, SmallTask
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor, nn

from trainingkit.optim import OPTIMIZERS, SCHEDULES
from trainingkit.sync.parameters import compressed_names
from trainingkit_lab.bench.suite.frontier.coders import Exact, Exchanged, Normalised, TwoSided, mean_of
from trainingkit_lab.bench.suite.frontier.forms import SIGN, FewLevels, Integers, as_bf16
from trainingkit_lab.bench.suite.frontier.schemes import Scheme
from trainingkit_lab.bench.suite.frontier.simulate import (
    Outcome,
    ScheduledOptimizers,
    SimulatedExchange,
    as_int8,
    round_to_storage,
    simulate,
    trainable_parameters,
)

DENSE = Scheme("dense", "dense", "gradient", Exact)
CARRIED = {"2.weight"}
SHAPES = {"2.weight": torch.Size([64, 64]), "2.bias": torch.Size([64])}


class RowMaximumCoder:
    """Sends the largest value of each row exactly, and counts one bit per value."""

    def bits(self, shape: tuple[int, ...]) -> float:
        return float(torch.Size(shape).numel())

    def exchange(self, ys: list[Tensor], name: str, step: int) -> Exchanged:
        said = []
        for y in ys:
            places = y.abs().argmax(dim=1, keepdim=True)
            said.append(torch.zeros_like(y).scatter(1, places, y.gather(1, places)))
        return Exchanged(mean_of(said), said)


def simulate_small_task(scheme: Scheme, *, workers: int = 4, **more) -> Outcome:
    task = SmallTask(**more)
    return simulate(task, SmallJob(task), scheme, seed=0, workers=workers)


def train_reference(task: SmallTask, workers: int) -> nn.Module:
    """Train in a plain PyTorch loop on the concatenated batches of all workers."""
    job = SmallJob(task)
    model = job.build(0)
    optimizer = OPTIMIZERS.get("adamw")(lr=task.lr, weight_decay=task.weight_decay, beta2=task.beta2).build(model)
    schedule = SCHEDULES.get("cosine")(warmup_steps=task.warmup_steps, final=0.0)
    for step in range(task.steps):
        batches = [job.batch(step * workers + worker, 0) for worker in range(workers)]
        for group in optimizer.param_groups:
            group["lr"] = task.lr * schedule.factor(step, task.steps)
        optimizer.zero_grad()
        job.loss(model, {name: torch.cat([batch[name] for batch in batches]) for name in batches[0]}).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), task.clip_norm)
        optimizer.step()
    return model


def test_one_lossless_worker_matches_plain_training_bitwise():
    task = SmallTask()
    assert simulate_small_task(DENSE, workers=1).value == SmallJob(task).evaluate(train_reference(task, 1))


def test_lossless_workers_match_large_batch_training():
    task = SmallTask(steps=20)
    expected = SmallJob(task).evaluate(train_reference(task, 4))
    assert simulate_small_task(DENSE, steps=20).value == pytest.approx(expected, rel=1e-4)


def test_lossless_update_exchange_matches_plain_training_up_to_rounding():
    task = SmallTask(steps=20)
    scheme = Scheme("u", "u", "update", Exact, every=4)
    assert simulate_small_task(scheme, workers=1, steps=20).value == pytest.approx(
        SmallJob(task).evaluate(train_reference(task, 1)), rel=1e-4
    )


@pytest.mark.parametrize("side", ["gradient", "update"])
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@pytest.mark.long_variants
def test_simulation_is_deterministic_and_reduces_the_loss(side, optimizer):
    scheme = Scheme("s", "s", side, RowMaximumCoder, optimizer=optimizer)
    rates = {"lr": 2e-2, "muon_lr": 2e-2, "steps": 60}
    first, again = simulate_small_task(scheme, **rates), simulate_small_task(scheme, **rates)
    assert first == again
    assert sum(first.losses[-5:]) < 0.7 * sum(first.losses[:5])
    other = SmallTask(**rates)
    assert simulate(other, SmallJob(other), scheme, seed=1).value != first.value


def test_bit_accounting_covers_dense_compressed_and_exempt_tensors():
    carried, every = 64 * 64, 8 * 64 + 64 + 64 * 64 + 64 + 64 + 1
    assert simulate_small_task(DENSE).bits == 32.0
    found = simulate_small_task(Scheme("l", "l", "gradient", RowMaximumCoder))
    assert found.carried_bits == 1.0
    assert (found.carried_parameters, found.parameters) == (carried, every)
    assert found.bits == pytest.approx((carried + 16 * (every - carried)) / every)


@pytest.mark.parametrize(("every", "exchanges"), [(1, 7), (2, 4), (5, 2), (100, 1)])
def test_local_steps_reduce_bits_in_proportion_to_the_interval(every, exchanges):
    found = simulate_small_task(Scheme("u", "u", "update", RowMaximumCoder, every=every), steps=7)
    assert found.carried_bits == pytest.approx(exchanges / 7)


def test_warmup_coder_applies_to_the_configured_fraction_of_steps():
    found = simulate_small_task(Scheme("w", "w", "gradient", RowMaximumCoder, warmup=((0.25, Exact),)), steps=8)
    assert found.carried_bits == pytest.approx((2 * 32 + 6 * 1) / 8)


def test_diverged_run_records_the_step():
    found = simulate_small_task(DENSE, poison_at=4 * 3 + 1)
    assert found.value is None
    assert found.diverged_at == 3 + 1
    assert len(found.losses) == 3
    assert simulate_small_task(DENSE).diverged_at is None


@settings(deadline=None, max_examples=30)
@given(seed=st.integers(0, 2**31), rounds=st.integers(1, 4), decay=st.sampled_from([1.0, 0.5]))
def test_sent_values_plus_residuals_equal_the_inputs(seed, rounds, decay):
    """With decay 1, the means plus the residuals equal the inputs. A lower decay scales the last residual."""
    draw = torch.Generator().manual_seed(seed)
    wire = SimulatedExchange(
        SHAPES, CARRIED, Scheme("l", "l", "gradient", RowMaximumCoder, decay=decay), workers=2, steps=9
    )
    came = heard = torch.zeros(64, 64, dtype=torch.float64)
    for step in range(rounds):
        own = [{name: torch.randn(shape, generator=draw) for name, shape in SHAPES.items()} for _ in range(2)]
        owed_before = sum(named["2.weight"] for named in wire.residuals)
        came = sum(named["2.weight"].double() for named in own) + owed_before.double()
        heard = 2 * wire.exchange(step, own)["2.weight"].double()
    owed = sum(named["2.weight"] for named in wire.residuals).double()
    assert torch.allclose(heard + owed / decay, came, atol=1e-5)


def test_momentum_correction_clears_sent_coordinates():
    """Deep Gradient Compression, algorithm 1: u = m u + g; v += u; what is sent is cleared in both."""
    wire = SimulatedExchange(
        SHAPES, CARRIED, Scheme("d", "d", "gradient", RowMaximumCoder, momentum_correction=0.9), workers=1, steps=9
    )
    ones = {"2.weight": torch.ones(64, 64), "2.bias": torch.ones(64)}
    first = wire.exchange(0, [ones])["2.weight"]
    assert torch.equal(first[:, 0], torch.ones(64))
    assert first[:, 1:].abs().max() == 0
    second = wire.exchange(1, [ones])["2.weight"]
    assert torch.allclose(second[:, 1], torch.full((64,), 2.9))
    assert second[:, 0].abs().max() == 0


def test_exempt_tensors_use_bf16_with_error_feedback():
    wire = SimulatedExchange(SHAPES, CARRIED, Scheme("l", "l", "gradient", RowMaximumCoder), workers=1, steps=99)
    value = torch.full((64,), 1.001)
    own = [{"2.weight": torch.zeros(64, 64), "2.bias": value}]
    heard = [wire.exchange(step, own)["2.bias"] for step in range(50)]
    assert torch.equal(heard[0], as_bf16(value))
    assert torch.allclose(sum(heard) / 50, value, rtol=2e-4)


@pytest.mark.parametrize("kind", [TwoSided, Normalised])
def test_residuals_survive_warmup_coder_changes(kind):
    """The decoded means plus the owner's and the workers' residuals equal the inputs, across two changes."""
    made = []

    def maker(form):
        """Return a coder factory that also appends each new coder to `made`."""
        return lambda: made.append(kind(form)) or made[-1]

    stages = ((0.25, maker(Integers(2))), (0.5, maker(Integers(3))))
    wire = SimulatedExchange(
        SHAPES, CARRIED, Scheme("w", "w", "gradient", maker(FewLevels(SIGN)), warmup=stages), workers=2, steps=8
    )
    draw = torch.Generator().manual_seed(0)
    came = heard = torch.zeros(64, 64)
    for step in range(8):
        own = [{name: torch.randn(shape, generator=draw) for name, shape in SHAPES.items()} for _ in range(2)]
        came = came + (own[0]["2.weight"] + own[1]["2.weight"]) / 2
        heard = heard + wire.exchange(step, own)["2.weight"]
        assert len(made) == 3
    owed = made[2].owed["2.weight"].view(64, 64) + sum(named["2.weight"] for named in wire.residuals) / 2
    assert made[0].owed["2.weight"].abs().max() > 0.1
    assert torch.allclose(heard + owed, came, atol=1e-4)


def test_second_moment_carries_over_after_warmup():
    before, after = Normalised(Integers(4)), Normalised(FewLevels(SIGN))
    scheme = Scheme("w", "w", "gradient", lambda: after, warmup=((0.5, lambda: before),))
    wire = SimulatedExchange(SHAPES, CARRIED, scheme, workers=1, steps=2)
    own = [{name: torch.ones(shape) for name, shape in SHAPES.items()}]
    wire.exchange(0, own)
    learned = before.moment["2.weight"].clone()
    mean = wire.exchange(1, own)["2.weight"].flatten()
    assert torch.equal(after.moment["2.weight"], learned.lerp(mean.square(), 1 - after.beta))


def test_decay_and_residual_format_apply_only_to_compressed_tensors():
    scheme = Scheme("l", "l", "gradient", RowMaximumCoder, decay=0.5, residual="int8")
    wire = SimulatedExchange(SHAPES, CARRIED, scheme, workers=1, steps=9)
    own = [{name: torch.linspace(0.1, 1.1, shape.numel()).view(shape) for name, shape in SHAPES.items()}]
    wire.exchange(0, own)
    bias, weight = own[0]["2.bias"], own[0]["2.weight"]
    assert torch.equal(wire.residuals[0]["2.bias"], bias - as_bf16(bias))
    left = weight.scatter(1, weight.argmax(dim=1, keepdim=True), 0.0)
    assert torch.equal(wire.residuals[0]["2.weight"], as_int8(left * 0.5))


@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_momentum_correction_keeps_optimizer_momentum_for_uncompressed_parameters(optimizer):
    """Gradients of 1 and -1 almost cancel in Adam's first moment, but not without momentum."""
    task = SmallTask(warmup_steps=0, weight_decay=0.0)
    model = SmallJob(task).build(0)
    scheme = Scheme("d", "d", "gradient", RowMaximumCoder, optimizer=optimizer, momentum_correction=0.9)
    optimizing = ScheduledOptimizers(model, CARRIED, task, scheme)
    moved = {}
    for step, sign in enumerate((1.0, -1.0)):
        before = {name: p.detach().clone() for name, p in trainable_parameters(model).items()}
        for p in trainable_parameters(model).values():
            p.grad = torch.full_like(p, sign)
        optimizing.step(step)
        moved = {name: (p - before[name]).detach() for name, p in trainable_parameters(model).items()}
    for name in moved.keys() - CARRIED:
        assert moved[name].abs().max() < 0.1 * task.lr, f"{name} has momentum"
    assert moved["2.weight"].min() > 0, "what is carried goes with the last gradient alone"


def test_residuals_are_rounded_to_their_storage_format():
    draw = torch.Generator().manual_seed(0)
    values = torch.randn(3, 50, generator=draw)
    assert round_to_storage(values, "fp32") is values
    assert torch.equal(round_to_storage(values, "bf16"), values.bfloat16().float())
    steps = values.flatten()[:64].abs().max() / 127
    assert (as_int8(values) - values).flatten()[:64].abs().max() <= steps / 2 * 1.001
    assert torch.equal(as_int8(torch.zeros(5)), torch.zeros(5))


def test_muon_updates_a_convolution_as_a_flattened_matrix():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(8, 64, 3, bias=False), nn.Flatten(), nn.Linear(64, 2))
    matrix = nn.Parameter(model[0].weight.detach().flatten(1).clone())
    task = SmallTask(weight_decay=0.0)
    scheme = Scheme("m", "m", "gradient", Exact, optimizer="muon")
    optimizing = ScheduledOptimizers(model, compressed_names(model), task, scheme)
    oracle = torch.optim.Muon([matrix], lr=task.muon_lr / task.warmup_steps, momentum=0.95, weight_decay=0.0)
    model[0].weight.grad = torch.randn(64, 8, 3, 3)
    matrix.grad = model[0].weight.grad.flatten(1).clone()
    for parameter in trainable_parameters(model).values():
        parameter.grad = parameter.grad if parameter.grad is not None else torch.zeros_like(parameter)
    before = model[0].weight.detach().clone()
    optimizing.step(0)
    oracle.step()
    assert not torch.equal(model[0].weight, before)
    assert torch.equal(model[0].weight.flatten(1), matrix)
