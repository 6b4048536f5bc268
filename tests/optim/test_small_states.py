"""8-bit optimizer states stay close to fp32, give bounded updates and resume bitwise."""

from __future__ import annotations

import io
from typing import Any

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import choose
from trainingkit.kernels.reference.adamw import BLOCK, encoded_bytes
from trainingkit.optim import OPTIMIZERS, fused_adamw
from trainingkit.optim.small_states import CPU_CHUNK, ELEMENTWISE, SmallStates, decode_state, encode_state
from trainingkit.recovery import restore_training, training_tensors

SHAPES = [(3, CPU_CHUNK // 2 + 5), (64, 65), (7,)]
"""One in several portions, the last of them no whole block; one in a single portion; one that stays in fp32."""


def make_model(seed: int = 0) -> nn.Module:
    torch.manual_seed(seed)
    model = nn.Module()
    for index, shape in enumerate(SHAPES):
        model.register_parameter(f"p{index}", nn.Parameter(torch.randn(shape)))
    return model


def train(model: nn.Module, optimizer: torch.optim.Optimizer, steps: range) -> None:
    for step in steps:
        generator = torch.Generator().manual_seed(step)
        for parameter in model.parameters():
            size = torch.rand(parameter.shape, generator=generator) ** 3
            parameter.grad = torch.randn(parameter.shape, generator=generator) * size
        optimizer.step()


def quantized_moments(optimizer: torch.optim.Optimizer, model: nn.Module) -> list[torch.Tensor]:
    return [optimizer.state[model.p0][name] for name in ("exp_avg", "exp_avg_sq")]


def flatten_weights(model: nn.Module) -> torch.Tensor:
    return torch.cat([parameter.detach().view(-1) for parameter in model.parameters()])


@given(st.integers(1, 200), st.integers(0, 2**31), st.booleans(), st.floats(-12, 12))
@settings(max_examples=60)
def test_quantization_error_is_bounded(count: int, seed: int, square: bool, power: float) -> None:
    values = torch.randn(count, generator=torch.Generator().manual_seed(seed)) * 10**power
    values = values.square() if square else values
    code = torch.full((encoded_bytes(count),), 0xFF, dtype=torch.uint8)
    encode_state(values.clone(), code, square=square)
    found = decode_state(code, count, square=square)
    for start in range(0, count, BLOCK):
        block, seen = values[start : start + BLOCK].double(), found[start : start + BLOCK].double()
        top = block.abs().max()
        assert (seen - block).abs().max() <= (0.07 if square else 0.018) * top
        least = 1.02 * top / 127 ** (4 if square else 2)
        assert ((seen == 0) <= (block.abs() <= least)).all(), "only what is below the first level becomes zero"


@pytest.mark.long_variants
@pytest.mark.parametrize("square", [True, False])
def test_stochastic_rounding_is_unbiased(square: bool) -> None:
    """Rounding to nearest would freeze a state that changes by less than one quantization level per step."""
    values = torch.randn(3 * BLOCK + 5, generator=torch.Generator().manual_seed(0))
    values = values.square() if square else values
    code, found = torch.empty(encoded_bytes(len(values)), dtype=torch.uint8), []
    for step in range(1500):
        encode_state(values.clone(), code, square=square, step=step)
        found.append(decode_state(code, len(values), square=square).double())
    seen = torch.stack(found)
    error = seen.mean(0) - values
    assert (error.abs() <= 5 * seen.std(0) / len(found) ** 0.5 + 1e-6).all()
    assert (seen.std(0) > 0).float().mean() > 0.9


def test_weights_stay_stable_after_their_gradients_vanish() -> None:
    """The first moment must decay with the second, or the updates would keep growing."""
    weight, before = nn.Parameter(torch.zeros(64, 64)), torch.zeros(64, 32)
    optimizer = SmallStates(torch.optim.AdamW([weight], lr=1e-3, betas=(0.9, 0.95), weight_decay=0.0))
    generator = torch.Generator().manual_seed(0)
    for step in range(500):
        weight.grad = torch.randn(64, 64, generator=generator)
        if step >= 20:
            weight.grad[:, ::2] = 0
        if step == 60:
            before = weight.detach()[:, ::2].clone()
        optimizer.step()
    assert (weight.detach()[:, ::2] - before).abs().max() < 5e-3


def build_optimizer(kind: str, model: nn.Module) -> torch.optim.Optimizer:
    more: dict[str, Any] = {"momentum": 0.9} if kind == "SGD" else {}
    return getattr(torch.optim, kind)(model.parameters(), lr=1e-2, **more)


@pytest.mark.parametrize("kind", ELEMENTWISE)
def test_updates_stay_close_to_fp32(kind: str) -> None:
    plain, small, start = make_model(), make_model(), flatten_weights(make_model())
    train(plain, build_optimizer(kind, plain), range(8))
    optimizer = SmallStates(build_optimizer(kind, small))
    train(small, optimizer, range(8))
    assert (flatten_weights(plain) - flatten_weights(small)).norm() < 0.04 * (flatten_weights(plain) - start).norm()
    kept = [value for value in optimizer.state[small.p0].values() if torch.is_tensor(value) and value.dim()]
    assert kept and all(value.dtype == torch.uint8 for value in kept)
    assert torch.equal(plain.p2, small.p2), "vectors keep fp32 states"


def test_numba_step_matches_torch(monkeypatch: pytest.MonkeyPatch) -> None:
    ways = []
    for compiled in (True, False):
        model = make_model()
        monkeypatch.setattr(fused_adamw, "_has_numba", lambda compiled=compiled: compiled)
        train(model, SmallStates(torch.optim.AdamW(model.parameters(), lr=1e-2, weight_decay=0.3)), range(5))
        ways.append(flatten_weights(model))
    assert (ways[0] - ways[1]).norm() < 0.02 * (ways[1] - flatten_weights(make_model())).norm(), (
        "but for the rounding of states"
    )


def test_results_are_bitwise_equal_for_any_thread_count() -> None:
    found, before = [], torch.get_num_threads()
    for threads in (1, 3):
        torch.set_num_threads(threads)
        model = make_model()
        optimizer = SmallStates(build_optimizer("AdamW", model))
        train(model, optimizer, range(3))
        found.append([flatten_weights(model), *quantized_moments(optimizer, model)])
    torch.set_num_threads(before)
    assert all(torch.equal(one, other) for one, other in zip(*found, strict=True))


def test_numba_step_rounds_like_the_reference(monkeypatch: pytest.MonkeyPatch) -> None:
    """With both betas at 0, the states are the gradient and its square, so only their rounding can differ."""
    found = []
    for compiled in (True, False):
        monkeypatch.setattr(fused_adamw, "_has_numba", lambda compiled=compiled: compiled)
        model = make_model()
        optimizer = SmallStates(torch.optim.AdamW(model.parameters(), betas=(0.0, 0.0)))
        train(model, optimizer, range(2))
        found.append([code.int() for code in quantized_moments(optimizer, model)])
    for one, other in zip(*found, strict=True):
        assert ((one - other) != 0).float().mean() < 1e-3


@pytest.mark.parametrize("compiled", [True, False])
def test_quantized_second_moment_decays(monkeypatch: pytest.MonkeyPatch, compiled: bool) -> None:
    """Rounding to nearest would freeze it, because it changes by less than one quantization level per step."""
    monkeypatch.setattr(fused_adamw, "_has_numba", lambda: compiled)
    roots = {}
    for small in (False, True):
        weight = nn.Parameter(torch.zeros(128, 128))
        optimizer = torch.optim.AdamW([weight], lr=0.0, betas=(0.9, 0.995))
        optimizer = SmallStates(optimizer) if small else optimizer
        sizes = 10 ** torch.linspace(-2, 0, 128)
        for step in range(400):
            noise = torch.randn(128, 128, generator=torch.Generator().manual_seed(step))
            weight.grad = noise * sizes * (3.0 if step < 50 else 1.0)
            optimizer.step()
        state = optimizer.state[weight]["exp_avg_sq"]
        roots[small] = (
            (decode_state(state, weight.numel(), square=True).view(128, 128) if small else state).sqrt().mean(0)
        )
    assert (roots[True] / roots[False] - 1).abs().max() < 0.12


def test_sparse_gradients_give_bounded_updates() -> None:
    """As in an embedding: most steps see only a few rows, of very different sizes."""
    model = nn.Embedding(300, 64)
    optimizer = SmallStates(torch.optim.AdamW(model.parameters(), lr=1e-3, weight_decay=0.0))
    generator = torch.Generator().manual_seed(0)
    for _ in range(60):
        before = model.weight.detach().clone()
        sizes = 10.0 ** torch.randint(-8, 3, (300, 1), generator=generator)
        seen = torch.rand(300, 1, generator=generator) < 0.05
        model.weight.grad = torch.randn(300, 64, generator=generator) * sizes * seen
        optimizer.step()
        assert (model.weight - before).abs().max() < 0.02, "AdamW itself makes no step beyond some ten rates"


def test_saved_state_dict_resumes_bitwise() -> None:
    straight, model, other = make_model(), make_model(), make_model(seed=5)
    train(straight, SmallStates(build_optimizer("AdamW", straight)), range(6))
    optimizer, fresh = SmallStates(build_optimizer("AdamW", model)), SmallStates(build_optimizer("AdamW", other))
    train(model, optimizer, range(3))
    file = io.BytesIO()
    torch.save([model.state_dict(), optimizer.state_dict()], file)
    file.seek(0)
    weights, state = torch.load(file, weights_only=True)
    other.load_state_dict(weights)
    fresh.load_state_dict(state)
    train(other, fresh, range(3, 6))
    assert torch.equal(flatten_weights(other), flatten_weights(straight))


def test_snapshot_resumes_bitwise() -> None:
    straight, model, other = make_model(), make_model(), make_model(seed=5)
    train(straight, SmallStates(build_optimizer("AdamW", straight)), range(6))
    optimizer, fresh = SmallStates(build_optimizer("AdamW", model)), SmallStates(build_optimizer("AdamW", other))
    train(model, optimizer, range(3))
    tensors, rest = training_tensors(model, optimizer)
    restore_training(other, fresh, {name: tensor.clone() for name, tensor in tensors.items()}, rest)
    train(other, fresh, range(3, 6))
    assert torch.equal(flatten_weights(other), flatten_weights(straight))


def test_fp32_optimizer_state_can_be_loaded() -> None:
    plain, model = make_model(), make_model()
    before, after = build_optimizer("AdamW", plain), build_optimizer("AdamW", model)
    train(plain, before, range(3))
    train(model, after, range(3))
    small = SmallStates(build_optimizer("AdamW", model))
    small.load_state_dict(after.state_dict())
    start = flatten_weights(model).clone()
    train(plain, before, range(3, 6))
    train(model, small, range(3, 6))
    assert (flatten_weights(plain) - flatten_weights(model)).norm() < 0.03 * (flatten_weights(plain) - start).norm()


def test_recipe_with_8bit_states_uses_under_seven_bytes_per_parameter() -> None:
    model = nn.Sequential(nn.Linear(256, 512), nn.Linear(512, 256))
    optimizer = choose(OPTIMIZERS, {"kind": "adamw", "states": "8bit"}, field="optimizer").build(model)
    train(model, optimizer, range(1))
    kept = [value for state in optimizer.state.values() for value in state.values() if torch.is_tensor(value)]
    assert sum(tensor.nbytes for tensor in [*model.parameters(), *kept]) <= 6.1 * sum(
        p.numel() for p in model.parameters()
    )


@pytest.mark.parametrize("plain_steps", [0, 3])
@pytest.mark.parametrize("form", [{"dtype": torch.bfloat16}, {"memory_format": torch.channels_last}])
def test_states_take_two_bytes_in_any_dtype_and_layout(form: dict[str, Any], plain_steps: int) -> None:
    torch.manual_seed(0)
    weight = nn.Conv2d(32, 32, 3).to(**form).weight
    reference = nn.Parameter(torch.zeros(weight.shape))
    optimizer: torch.optim.Optimizer = torch.optim.AdamW([weight])
    oracle = torch.optim.AdamW([reference])
    for step in range(10):
        if step == plain_steps:
            optimizer = SmallStates(optimizer)
        gradient = torch.randn(weight.shape)
        for parameter in (weight, reference):
            parameter.data.zero_()  # the weight is then the update itself
            parameter.grad = torch.empty_like(parameter).copy_(gradient)
        optimizer.step()
        oracle.step()
    assert sum(value.nbytes for value in optimizer.state[weight].values() if torch.is_tensor(value)) < 2.2 * 32 * 32 * 9
    assert (weight - reference).norm() < 0.1 * reference.norm()


def test_non_elementwise_optimizer_is_refused() -> None:
    with pytest.raises(ConfigError, match="8 bits") as caught:
        SmallStates(torch.optim.Muon([nn.Parameter(torch.zeros(64, 64))]))
    assert "AdamW" in str(caught.value)
