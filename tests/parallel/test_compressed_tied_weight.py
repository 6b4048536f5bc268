"""Both pipeline stages keep the same tied weight when each compresses its copy for the other replicas."""

import contextlib
from pathlib import Path

import pytest
import torch

from parallel.one_process import find_loss
from parallel.tiny_models import batch, llama
from trainingkit.parallel import Degrees
from trainingkit.parallel.mesh import Mesh
from trainingkit.parallel.mesh_replica import MeshReplica
from trainingkit.parallel.mesh_sync import MeshSync
from trainingkit.sync.build import build_sync
from trainingkit.sync.build_local import build_local_steps
from trainingkit.sync.gradients.plain import SingleProcess
from trainingkit.sync.gradients.step_ddp import StepDDP, wrap_in_ddp
from trainingkit_lab.parallelize import parallelize

INT4 = "all|int4(block=64)"


def tied_update(_context, local_steps):
    """Train two pipeline replicas with int4 compression, and return the change of the tied embedding."""
    mesh = Mesh(Degrees(replicate=2, pipeline=2), "cpu")
    torch.manual_seed(0)
    # With these sizes, quantization blocks straddle the tied weight and its neighbors, which differ between stages.
    model, sample = llama(tie_word_embeddings=True, vocab_size=1001, intermediate_size=301), batch("llama", 2)
    placed = parallelize(model, mesh, loss=find_loss, weigh=len, sample=sample, micro_batches=2)
    optimizer, group = torch.optim.SGD(placed.shards.parameters(), lr=0.1), mesh.group("replicate")
    if local_steps:
        replicas = build_local_steps(
            placed.shards, optimizer, f"every(2)|{INT4}", group=group, replica=MeshReplica(placed), embeddings=True
        )
    else:
        replicas = build_sync(wrap_in_ddp(placed.shards, group, bucket_mb=1.0, kind=StepDDP), INT4, embeddings=True)
    weight = placed.shards.get_parameter("model.embed_tokens.weight")
    initial = weight.detach().clone()
    with contextlib.closing(MeshSync(placed, replicas)) as sync:
        for _ in range(4):
            optimizer.zero_grad()
            sync.begin()
            with sync.micro_batch(last=True):
                placed.module(**sample).backward()
            optimizer.step()
            sync.commit()
    return weight.detach() - initial


@pytest.mark.parametrize("local_steps", [False, True])
def test_tied_weight_gets_the_same_update_on_all_ranks(pool, local_steps):
    first, *others = pool.run(tied_update, 4, local_steps)
    assert first.any() and all(torch.equal(first, other) for other in others)


def tied_gradient(_context, embeddings):
    """Return the tied embedding's gradient after one pipeline step, and the bytes that this rank wrote in it."""
    torch.manual_seed(0)
    model, sample = llama(tie_word_embeddings=True, vocab_size=8000), batch("llama", 2)
    mesh = Mesh(Degrees(pipeline=2), "cpu")
    placed = parallelize(model, mesh, loss=find_loss, weigh=len, sample=sample, micro_batches=2, boundary="int8")
    with contextlib.closing(MeshSync(placed, SingleProcess(placed.shards), embeddings=embeddings)) as sync:
        before = written_bytes()
        sync.begin()
        with sync.micro_batch(last=True):
            placed.module(**sample).backward()
        return placed.shards.get_parameter("model.embed_tokens.weight").grad, written_bytes() - before


def written_bytes():
    return int(Path("/proc/self/io").read_text().split()[3])


@pytest.mark.long
def test_the_gradient_is_sent_between_stages_in_the_boundary_format(pool):
    (exact, plain_bytes), _ = pool.run(tied_gradient, 2, False)
    (first, sent_bytes), (last, _) = pool.run(tied_gradient, 2, True)
    assert torch.equal(first, last) and 0 < (first - exact).norm() < 0.01 * exact.norm()
    assert sent_bytes < plain_bytes / 3
