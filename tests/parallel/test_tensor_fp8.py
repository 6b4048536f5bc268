"""Each tensor-parallel rank multiplies its part of a layer in fp8."""

from __future__ import annotations

import importlib.util

import pytest
import torch

from parallel.tensor_cases import Case, batch_of, build, parallelize, whole_gradients
from ranks import Context, Pool
from trainingkit.precision.matmuls import FORMATS, FakeQuantized, TorchaoFloat8, fits_float8
from trainingkit.precision.override import FormatOverride
from trainingkit.precision.policies import hidden_linear_layers

SIZES = {"hidden_size": 32, "head_dim": 16, "intermediate_size": 64}


def gradients_in_fp8(case: Case, *, with_torchao: bool) -> dict[str, torch.Tensor]:
    placed = parallelize(case)
    layers = hidden_linear_layers(placed.module).values()
    assert len(layers) == 14 and all(map(fits_float8, layers))
    for layer in layers:
        override = FormatOverride(layer, torch.device("cpu"))
        override.product = TorchaoFloat8(emulate=True) if with_torchao else FakeQuantized(FORMATS["fp8"])
    placed.module(**batch_of(case, 3, 1)).loss.backward()
    return whole_gradients(placed)


def errors_against_fp32(_context: Context, case: Case) -> list[float]:
    plain = build(case)
    plain(**batch_of(case, 3, 1)).loss.backward()
    exact = {name: each.grad for name, each in plain.named_parameters() if name.endswith("proj.weight")}
    rounded = gradients_in_fp8(case, with_torchao=False)
    return [float((rounded[name] - each).norm() / each.norm()) for name, each in exact.items()]


@pytest.mark.long_variants
@pytest.mark.parametrize("family", ["llama", "olmo2"])
def test_every_split_layer_has_the_rounding_error_of_fp8(pool: Pool, family: str) -> None:
    for errors in pool.run(errors_against_fp32, 2, Case(family, SIZES)):
        assert min(errors) > 0.01 and max(errors) < 0.25  # e4m3 rounds a value by up to 6%.


def count_fitting_layers(_context: Context) -> int:
    placed = parallelize(Case("llama", SIZES | {"intermediate_size": 48}))
    return sum(map(fits_float8, hidden_linear_layers(placed.module).values()))


def test_alignment_is_checked_on_the_part_of_a_rank(pool: Pool) -> None:
    assert pool.run(count_fitting_layers, 2) == [8, 8]  # Half of 48 features is no multiple of 16.


def compare_torchao_with_emulation(_context: Context) -> None:
    case = Case("llama", SIZES)
    torch.testing.assert_close(gradients_in_fp8(case, with_torchao=True), gradients_in_fp8(case, with_torchao=False))


@pytest.mark.slow  # `make test-float8` installs torchao and runs this.
@pytest.mark.skipif(importlib.util.find_spec("torchao") is None, reason="an optional extra, for GPUs that multiply fp8")
def test_torchao_computes_split_layers_like_the_emulation(pool: Pool) -> None:
    pool.run(compare_torchao_with_emulation, 2)
