"""Every synchronizer satisfies `sync.contract`. A new one needs an entry in the table."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from ranks import Context, Pool
from support.compressed_models import INT4, batch, digest, gradients, loss_of, wrapped
from support.local_step_runs import new_model, sgd
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.parallel.replica_sync import ReplicaSync
from trainingkit.sync.auto.levels import Level, LevelChange, write_change
from trainingkit.sync.auto.policy import AutoSettings
from trainingkit.sync.build import build_sync
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.contract import Sync
from trainingkit.sync.gradients.plain import PlainDDP, SingleProcess
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.modes.synchronous import SynchronousMode
from trainingkit.sync.synchronizer import Synchronizer
from trainingkit_lab.parallelize import parallelize

H = 2
MODES = (SynchronousMode, LocalMode)


def build_switching_sync(context: Context, model: nn.Module, optimizer: Any) -> Sync:
    """Build a synchronizer that exchanges gradients in the first step, and then takes local steps."""
    path = context.tmp / f"decisions-{context.rank}.jsonl"
    for change in (LevelChange(0, Level(INT4), "begin"), LevelChange(1, Level(INT4, every=H, tau=0), "test")):
        write_change(path, change)
    return build_sync(wrapped(model), "auto", auto=AutoSettings(replay=path), optimizer=optimizer)


def build_mesh_sync(context: Context, model: nn.Module, _optimizer: Any) -> Sync:
    """Build two model-parallel replicas that exchange compressed gradients."""
    mesh = Mesh(Degrees(replicate=2), "cpu")
    placed = parallelize(model, mesh, loss=lambda output: output, weigh=lambda _batch: 1.0)
    ddp = wrap_in_ddp(placed.shards, mesh.group("replicate"), bucket_mb=None, kind=StepDDP)
    return MeshSync(placed, build_sync(ddp, INT4))


SYNCHRONISERS: dict[type, Callable[[Context, nn.Module, Any], Sync]] = {
    SingleProcess: lambda context, model, optimizer: SingleProcess(model),
    PlainDDP: lambda context, model, optimizer: PlainDDP(wrapped(model)),
    SynchronousMode: lambda context, model, optimizer: build_sync(wrapped(model), INT4),
    LocalMode: lambda context, model, optimizer: build_local_steps(
        model, optimizer, f"every({H})|{INT4}", group=context.group, bucket_mb=0.05
    ),
    Synchronizer: build_switching_sync,
    MeshSync: build_mesh_sync,
}


def step(sync: Sync, optimizer: Any, number: int, rank: int, *, taken: bool = True) -> None:
    """Run two micro-batches, then step and commit, or abort if `taken` is false."""
    optimizer.zero_grad()
    sync.begin()
    for last in (False, True):
        with sync.micro_batch(last=last):
            loss = loss_of(sync.module, batch(2 * number + last, rank)) / 2
            loss.backward()
    if taken:
        optimizer.step()
    stats = sync.commit() if taken else sync.abort()
    assert stats.wire_bytes >= 0


def check_contract(context: Context, kind: type[Sync]) -> dict[str, Any]:
    """Run a synchronizer through its life cycle, and return the values that must be equal on its ranks."""
    model = new_model()
    optimizer = sgd(model)
    sync = SYNCHRONISERS[kind](context, model, optimizer)
    assert type(sync) is (Synchronizer if kind in MODES else kind)
    assert sync.describe().keys() <= json.loads(json.dumps(sync.stats())).keys() >= {"name", "fp32_bytes"}
    assert sync.gradient_messages is None or sync.round_messages is None
    sync.listen(on_change=lambda change: None, on_format=lambda choice: None)
    same: dict[str, Any] = {}
    for number in range(4):
        exchanges = not sync.local_steps
        step(sync, optimizer, number, context.rank, taken=number != 2)
        if exchanges:
            same[f"gradients of step {number}"] = digest(gradients(model))
    same["sync_period"] = sync.sync_period()
    sync.rest()
    own = digest(list(model.parameters()))
    with sync.global_weights():
        same["shared weights"] = digest(list(model.parameters()))
    with sync.global_weights():
        assert digest(list(model.parameters())) == same["shared weights"]
    assert digest(list(model.parameters())) == own
    state = serialize_state(sync)
    sync.load_state_dict(torch.load(io.BytesIO(state)))
    assert serialize_state(sync) == state
    sync.load_state_dict(sync.state_views())
    assert serialize_state(sync) == state
    assert digest(list(model.parameters())) == own
    sync.settle()
    same["settled"] = digest(list(model.parameters()))
    assert not sync.settle()
    if sync.ranks == 1 or isinstance(sync.module, nn.parallel.DistributedDataParallel):
        sync.detach()
        assert not sync.local_steps
        step(sync, optimizer, 5, context.rank)
        same["detached"] = digest(list(model.parameters()))
    sync.close()
    return same if sync.ranks > 1 else {}


def serialize_state(sync: Sync) -> bytes:
    """Return the bytes that `torch.save` writes for the synchronizer's state."""
    file = io.BytesIO()
    torch.save(sync.state_dict(), file)
    return file.getvalue()


@pytest.mark.parametrize("kind", SYNCHRONISERS, ids=lambda kind: kind.__name__)
def test_synchronizer_satisfies_the_contract(pool: Pool, kind: type[Sync]) -> None:
    one, other = pool.run(check_contract, 2, kind)
    assert one == other


def test_every_synchronizer_is_covered() -> None:
    found = {kind for kind in Sync.__subclasses__() if kind.__module__.startswith("trainingkit.")}
    assert found - {ReplicaSync} == set(SYNCHRONISERS) - {MeshSync, *MODES}  # MeshSync is one of its kinds
