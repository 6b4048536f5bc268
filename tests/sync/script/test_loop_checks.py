"""Checks that report a rank that skips the exchange, calls `compress` alone, or drifts from the others."""

from __future__ import annotations

import socket
from types import ModuleType

import pytest
import torch
from torch import nn

import trainingkit as tk
from ranks import Context, Pool, RankFailed
from support.compressed_models import INT4, batch, compressed, loss_of, net, wrapped
from trainingkit.core.errors import ClusterError, ConfigError, StepError
from trainingkit.sync.build import build_sync
from trainingkit.sync.script.drift import exceeds_rounding


def bypass_ddp(context: Context, codec: str) -> str:
    """Compute the loss with `ddp.module`, and return the error that the optimizer step raises."""
    ddp = wrapped(net())
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    with compressed(ddp, codec):
        loss_of(ddp.module, batch(0, context.rank)).backward()
        try:
            optimizer.step()
        except StepError as error:
            return str(error)
    return ""


def train_with_constant_loss(context: Context, codec: str) -> None:
    """Train, replacing rank 1's third loss with one that depends on no parameter."""
    ddp = wrapped(net())
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    build_sync(ddp, codec)
    for step in range(4):
        optimizer.zero_grad()
        loss = loss_of(ddp, batch(step, context.rank))
        if (context.rank, step) == (1, 2):
            loss = torch.zeros((), requires_grad=True)
        loss.backward()
        optimizer.step()


def step_without_exchange(context: Context, codec: str) -> bool:
    """Take steps under `no_sync` and one on a regularizer alone, which need no exchange."""
    ddp = wrapped(net())
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    with compressed(ddp, codec):
        for step in range(3):
            with ddp.no_sync():
                loss_of(ddp, batch(step, context.rank)).backward()
            optimizer.step()
        loss_of(ddp, batch(3, context.rank)).backward()
        optimizer.step()
        sum(parameter.square().sum() for parameter in ddp.parameters()).backward()
        optimizer.step()
    return True


@pytest.mark.parametrize("codec", ["none", INT4])
def test_rank_that_bypasses_gradient_synchronization_is_reported(pool: Pool, codec: str) -> None:
    assert all("the bare model" in text for text in pool.run(bypass_ddp, 2, codec))
    assert all(pool.run(step_without_exchange, 2, codec))
    with pytest.raises(RankFailed, match="a loss that does not depend on the model"):
        pool.run(train_with_constant_loss, 2, codec)


def compress_on_rank_0(context: Context) -> str:
    """Build a synchronizer on rank 0 only, and return its timeout error."""
    ddp = wrapped(net())
    if context.rank == 0:
        try:
            build_sync(ddp, INT4, timeout_s=0.5)
        except ClusterError as error:
            return str(error)
    return ""


def test_compress_on_only_one_rank_is_reported(pool: Pool) -> None:
    assert "Call trainingkit.compress on every rank" in pool.run(compress_on_rank_0, 2)[0]


@pytest.mark.parametrize(
    ("module", "name", "advice"),
    [
        ("torch.distributed.fsdp", "FullyShardedDataParallel", "without compress"),
        ("lightning.pytorch.core.module", "LightningModule", "integrations.lightning"),
        ("transformers.modeling_utils", "PreTrainedModel", "integrations.transformers"),
        ("mine", "Net", "Wrap it first"),
    ],
)
def test_advice_matches_the_training_setup(module: str, name: str, advice: str) -> None:
    kind = type(name, (nn.Module,), {"__module__": ModuleType(module).__name__})
    with pytest.raises(ConfigError) as caught:
        build_sync(kind(), "auto")
    assert advice in str(caught.value)


def train_with_diverging_replica(context: Context, codec: str, factor: float, at: int = 2) -> tuple[int, str] | None:
    """Scale one layer on rank 1 only, and return the step and text of the resulting error."""
    ddp = wrapped(net())
    optimizer = torch.optim.SGD(ddp.parameters(), lr=0.1)
    with compressed(ddp, codec):
        for step in range(6):
            if (context.rank, step) == (1, at):
                ddp.module[3].weight.data.mul_(factor)
            optimizer.zero_grad()
            try:
                loss_of(ddp, batch(step, context.rank)).backward()
            except StepError as error:
                return step, str(error)
            optimizer.step()
    return None


@pytest.mark.parametrize("codec", ["none", INT4])
def test_replica_drift_raises_the_same_error_on_every_rank(pool: Pool, codec: str) -> None:
    ((step, text),) = set(pool.run(train_with_diverging_replica, 3, codec, 1.1))
    host = socket.gethostname()
    assert step == 4
    assert f"3.weight differs between rank 0 (host {host}) and rank 1 (host {host})" in text
    assert pool.run(train_with_diverging_replica, 3, codec, 1 + 1e-6) == [None] * 3


def test_initial_replica_mismatch_raises_only_above_the_tolerance(pool: Pool) -> None:
    assert pool.run(train_with_diverging_replica, 2, "none", 1.01, 0) == [None] * 2
    assert all(pool.run(train_with_diverging_replica, 2, "none", 1.5, 0))


def test_drift_check_flags_scaled_updates_and_tolerates_rounding_noise() -> None:
    for weights, change, noise in torch.randn(200, 3, 16, generator=torch.Generator().manual_seed(0)):
        assert exceeds_rounding(1.06 * change, change, weights)
        assert exceeds_rounding(noise, change, weights)
        assert not exceeds_rounding(change + 0.12 * noise, change, weights)


def attach_with_unequal_updates(context: Context) -> str:
    """Train with a different learning rate on each rank, and return the resulting error."""
    model = net()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    config = {"run": {"folder": str(context.tmp / "run"), "steps": 8}, "sync": {"codec": "none"}}
    with pytest.raises(StepError) as caught, tk.attach(model, optimizer, config) as kit:
        optimizer.param_groups[0]["lr"] *= 1 + context.rank
        for rows in kit.batches([batch(step, context.rank) for step in range(8)]):
            kit.step(loss_of, rows)
    return caught.value.problem


def test_attach_reports_drift_under_plain_ddp(pool: Pool) -> None:
    assert all("The replicas have drifted apart" in text for text in pool.run(attach_with_unequal_updates, 2))
