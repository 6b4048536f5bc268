"""The trainer's DDP: buckets keep one layout, and vectors do not hold the matrices' buckets back."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.futures import Future

from ranks import Context, Pool
from support.compressed_models import digest, gradients, net, train, wrapped
from trainingkit.sync.gradients.step_ddp import wrap_in_ddp

LAYERS = 4


class Layer(nn.Module):
    """Registers its norms after its matrices but runs a norm first, as a decoder layer does."""

    def __init__(self) -> None:
        super().__init__()
        self.inner, self.outer = nn.Linear(64, 64, bias=False), nn.Linear(64, 64, bias=False)
        self.before, self.between = nn.LayerNorm(64), nn.LayerNorm(64)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Apply the residual block to an input of shape [rows, 64]."""
        return x + self.outer(self.between(self.inner(self.before(x))))


def bucket_dims(context: Context) -> list[list[list[int]]]:
    """Return each parameter's number of dimensions, grouped by step and DDP bucket."""
    seen: list[list[int]] = []
    ddp = wrap_in_ddp(nn.Sequential(*(Layer() for _ in range(LAYERS))), context.group, bucket_mb=0.02)

    def record_bucket_dims(state, bucket):  # type: ignore[no-untyped-def]  # DDP reads the annotations
        seen.append([parameter.dim() for parameter in bucket.parameters()])
        done: Future[torch.Tensor] = Future()
        done.set_result(bucket.buffer())
        return done

    ddp.register_comm_hook(None, record_bucket_dims)
    steps = []
    for _ in range(3):
        seen.clear()
        ddp(torch.ones(2, 64)).sum().backward()
        steps.append(list(seen))
    return steps


def test_ddp_buckets_are_stable_with_1d_parameters_in_the_last_bucket(pool: Pool) -> None:
    for steps in pool.run(bucket_dims, 2):
        assert steps[0] == steps[1] == steps[2]
        *first, last = steps[0]
        assert len(first) >= 2 and all(set(dims) == {2} for dims in first)
        assert last.count(1) == 4 * LAYERS and sum(map(len, steps[0])) == 6 * LAYERS


def compare_with_ddp(context: Context) -> tuple[bool, float]:
    """Return whether the first gradients equal ordinary DDP's bitwise, and the largest relative difference."""
    own, ours = wrapped(net()), wrap_in_ddp(net(), context.group, bucket_mb=0.02)
    for ddp in (own, ours):
        train(ddp, context, range(1))
    pairs = list(zip(gradients(own), gradients(ours), strict=True))
    largest_error = max(float((a - b).norm() / a.norm()) for a, b in pairs)
    return digest(gradients(own)) == digest(gradients(ours)), largest_error


@pytest.mark.parametrize(("ranks", "same_bits"), [(2, True), (3, False)])
def test_sums_match_ddp_bitwise_on_two_ranks_and_up_to_rounding_on_three(
    pool: Pool, ranks: int, same_bits: bool
) -> None:
    for same, largest_error in pool.run(compare_with_ddp, ranks):
        assert same == same_bits and largest_error < 1e-5
