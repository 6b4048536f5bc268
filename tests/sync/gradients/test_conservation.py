"""Error feedback conserves gradients: over 50 steps, decoded values plus residuals equal the inputs.

With small integer gradients, every fp32 operation is exact, so sums over steps must be equal. With ordinary
gradients, each encode must keep decoded + new residual == x + residual bitwise, and the sums must agree up to
rounding.
"""

from __future__ import annotations

from typing import Any

import pytest
import torch

from ranks import Context, Pool
from support.compressed_models import INT4, TOPK, Linears, batch, compressed, loss_of, net, wrapped
from support.conservation import STEPS, exact_gradients, pending_and_lost
from trainingkit.codec import Codec


def exchange_known_gradients(context: Context, codec: str) -> dict[str, Any]:
    """Return the sums over all steps of the local and the averaged gradients, and the final residuals."""
    ddp = wrapped(Linears())
    model = ddp.module
    given = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in model.named_parameters()}
    got = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in model.named_parameters()}
    with compressed(ddp, codec, warmup_steps=7) as sync:
        for step in range(STEPS):
            wanted = exact_gradients(model, step, context.rank)
            ddp.zero_grad()
            ddp(wanted).backward()
            for name, parameter in model.named_parameters():
                assert parameter.grad is not None
                given[name] += wanted[name].double().flatten()
                got[name] += parameter.grad.double().flatten()
        state = sync.state_dict()
    return {"given": given, "got": got, "state": {"own": state["own"], "answer": state["answer"]}}


@pytest.mark.parametrize("codec", [INT4, TOPK, "all|int8(block=64)"])
@pytest.mark.parametrize("ranks", [2, 4])
@pytest.mark.long_variants
def test_integer_gradients_are_conserved_exactly(pool: Pool, ranks: int, codec: str) -> None:
    """N is a power of two and the scales are bf16, so no operation rounds."""
    owed, lost = pending_and_lost(pool.run(exchange_known_gradients, ranks, codec))
    assert any(values.any() for values in owed.values()), "something is owed, or the test says nothing"
    for name, values in lost.items():
        assert not values.any(), name


@pytest.mark.parametrize("codec", [INT4, TOPK])
def test_three_ranks_conserve_gradients_up_to_rounding(pool: Pool, codec: str) -> None:
    """Multiplying by 1/3 rounds once per element and step, by half an ULP of a mean of at most 16."""
    _, lost = pending_and_lost(pool.run(exchange_known_gradients, 3, codec))
    for name, values in lost.items():
        assert values.abs().max() <= STEPS * 16 * 2.0**-24, name


class CheckedCodec(Codec):
    """Checks that each decoded message plus the new residual is bitwise equal to the input plus the old residual."""

    checks = 0

    def encode_async(self, x: Any, residual: Any, message: Any, new_residual: Any, flag: Any) -> None:
        owed = torch.zeros_like(x) if residual is None else residual
        total = x + owed
        super().encode_async(x, residual, message, new_residual, flag)
        said = torch.empty_like(x)
        self.decode(message, said)
        assert torch.equal(said + new_residual, total)
        assert torch.equal(said.double() + new_residual.double(), total.double())
        CheckedCodec.checks += 1


def train_with_checked_codec(context: Context, codec: str) -> dict[str, Any]:
    """Return the sums over all steps of the local and the averaged gradients, and the final residuals."""
    from trainingkit.sync import build

    build.Codec, before = CheckedCodec, build.Codec
    CheckedCodec.checks = 0
    try:
        ddp = wrapped(net())
        names = dict(ddp.module.named_parameters())
        given = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in names.items()}
        got = {n: torch.zeros(p.numel(), dtype=torch.float64) for n, p in names.items()}
        mirror = net()
        with compressed(ddp, codec, warmup_steps=5) as sync:
            for step in range(STEPS):
                mirror.zero_grad()
                loss_of(mirror, batch(step, context.rank)).backward()
                ddp.zero_grad()
                loss_of(ddp, batch(step, context.rank)).backward()
                for (name, parameter), own in zip(names.items(), mirror.parameters(), strict=True):
                    assert parameter.grad is not None and own.grad is not None
                    given[name] += own.grad.double().flatten()
                    got[name] += parameter.grad.double().flatten()
            state = sync.state_dict()
        assert CheckedCodec.checks >= STEPS * len(names) // 10
    finally:
        build.Codec = before
    return {"given": given, "got": got, "state": {"own": state["own"], "answer": state["answer"]}}


@pytest.mark.parametrize("codec", [INT4, TOPK])
@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.long_variants
def test_every_encode_conserves_its_input_bitwise(pool: Pool, ranks: int, codec: str) -> None:
    ended = pool.run(train_with_checked_codec, ranks, codec)
    _, lost = pending_and_lost(ended)
    for name, values in lost.items():
        size = sum(one["given"][name].abs().max() for one in ended) / STEPS
        assert values.abs().max() <= 64 * STEPS * size * 2.0**-24 + 1e-9, name
