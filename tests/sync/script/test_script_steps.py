"""`compress` follows a script in the same way under DDP and FSDP2. The oracles are plain PyTorch in one process."""

import contextlib
import copy

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import trainingkit as tk
from parallel.sharded_scripts import whole_mesh
from support.compressed_models import FEATURES, TOPK, batch, digest, loss_of, net, wrapped

LR = 0.05
SAMPLES = (12, 4, 6, 16)
DILOCO = "every(2, outer_lr=0.7, outer_momentum=0.9, nesterov=true)|none"
both_wrappers = pytest.mark.parametrize("sharded", [False, True], ids=["ddp", "fsdp"])


def distribute(model, mesh):
    """Shard the model over `mesh` with FSDP2, or wrap it in DDP if there is no mesh."""
    if mesh is None:
        return wrapped(model, init_sync=False)
    for layer in model:
        if isinstance(layer, nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def gather_and_flatten(tensors):
    return torch.cat([(t.full_tensor() if isinstance(t, DTensor) else t).detach().flatten() for t in tensors])


def sgd_step(model, rows):
    model.zero_grad()
    loss_of(model, rows).backward()
    torch.optim.SGD(model.parameters(), lr=LR).step()


def load_and_skip(context, sharded, how):
    """Load weights after `compress`, and take five steps, of which ranks 2 and 3 skip the third."""
    mesh = whole_mesh(2, 2)["shard"] if sharded else None
    model, saved = (distribute(net(seed), mesh) for seed in (3, 4))
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with contextlib.closing(tk.compress(model, DILOCO, optimizer=optimizer)) as sync:
        model.load_state_dict(saved.state_dict())
        for step in range(5):
            optimizer.zero_grad(set_to_none=how != "zeros")
            for part, rows in enumerate(batch(step, context.rank // 2).chunk(2)):
                with sync.micro_batch(last=part == 1):
                    (loss_of(model, rows) / 2).backward()
            if (step, context.rank // 2) != (2, 1):
                optimizer.step()
            elif how == "abort":
                sync.abort()
        assert sync.stats()["steps"] == 5
        checkpoint = gather_and_flatten(model.state_dict().values())
        if context.rank < 2:  # one replica has an extra batch
            optimizer.step()
        sync.settle()
        return checkpoint, digest([gather_and_flatten(model.parameters())])


@both_wrappers
@pytest.mark.parametrize("how", ["none", "zeros", "abort"])
@pytest.mark.long_variants
def test_local_steps_follow_loaded_weights_and_skipped_steps(pool, sharded, how):
    expected = net(4)
    outer = torch.optim.SGD(expected.parameters(), lr=0.7, momentum=0.9, nesterov=True)
    for steps_by_replica in ([(0, 1), (0, 1)], [(2, 3), (3,)]):
        for parameter in expected.parameters():
            parameter.grad = torch.zeros_like(parameter)
        for index, steps in enumerate(steps_by_replica):
            replica = copy.deepcopy(expected)
            for step in steps:
                sgd_step(replica, batch(step, index))
            for common, own in zip(expected.parameters(), replica.parameters(), strict=True):
                common.grad += (common - own).detach() * len(steps) / sum(map(len, steps_by_replica))
        outer.step()
    sgd_step(expected, batch(4, 0))  # A checkpoint also has the first replica's steps since the last round.
    checkpoints, settled = zip(*pool.run(load_and_skip, 4, sharded, how), strict=True)
    torch.testing.assert_close(list(checkpoints), [gather_and_flatten(expected.parameters())] * 4)
    assert len(set(settled)) == 1


def train_on_unequal_batches(context, sharded, codec):
    model = distribute(net(), whole_mesh(2, 2)["shard"] if sharded else None)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    with contextlib.closing(tk.compress(model, codec, optimizer=optimizer)) as sync:
        sync.weight = SAMPLES[context.rank]
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, batch(step, context.rank, SAMPLES[context.rank])).backward()
            optimizer.step()
    return gather_and_flatten(model.parameters())


@both_wrappers
@pytest.mark.parametrize("codec", ["all|fp32", "every(1)|none"])
@pytest.mark.long_variants
def test_mean_is_weighted_by_sync_weight(pool, sharded, codec):
    model = net()
    for step in range(3):
        sgd_step(model, torch.cat([batch(step, rank, size) for rank, size in enumerate(SAMPLES)]))
    expected = gather_and_flatten(model.parameters())
    for weights in pool.run(train_on_unequal_batches, 4, sharded, codec):
        assert (weights - expected).norm() < 0.01 * (expected - gather_and_flatten(net().parameters())).norm()


def sharded_residuals(context, explicit):
    """Train a sharded model with several buckets, skipping one step. Return a digest of the residuals."""
    torch.manual_seed(0)
    widths = [(FEATURES, 1100), (1100, 1100), (1100, 256), (256, 5)]
    model = distribute(nn.Sequential(*(nn.Linear(*pair) for pair in widths)), whole_mesh(2, 2)["shard"])
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    with contextlib.closing(tk.compress(model, TOPK, warmup_steps=0)) as sync:
        for step in range(3):
            optimizer.zero_grad()
            loss_of(model, batch(step, context.rank)).backward()
            if step != 1:
                optimizer.step()
            elif explicit:
                sync.abort()
        residuals = sync.state_dict()["own"]
    assert all(residuals[f"{layer}.weight"].any() for layer in range(3))
    return digest(residuals)


@pytest.mark.long
def test_sharded_error_feedback_covers_all_buckets_but_no_discarded_gradient(pool):
    assert pool.run(sharded_residuals, 4, False) == pool.run(sharded_residuals, 4, True)


def discriminator_gradients(context, generator_step, use_optimizer):
    """Return digests of a GAN discriminator's gradients, optionally with a generator backward pass between steps."""
    discriminator, generator = wrapped(net()), nn.Linear(FEATURES, FEATURES)
    seen = []
    with contextlib.closing(tk.compress(discriminator, TOPK, warmup_steps=0)):
        for step in range(4):
            discriminator.zero_grad()
            loss_of(discriminator, batch(step, context.rank)).backward()
            seen.append(digest([parameter.grad for parameter in discriminator.parameters()]))
            if use_optimizer:
                torch.optim.SGD(discriminator.parameters(), lr=LR).step()
            if generator_step:
                discriminator(generator(batch(step + 10, context.rank))).sum().backward()
    return seen


@pytest.mark.parametrize("use_optimizer", [False, True])
def test_gan_generator_step_does_not_change_discriminator_gradients(pool, use_optimizer):
    with_generator, without = (pool.run(discriminator_gradients, 2, on, use_optimizer) for on in (True, False))
    assert with_generator == without
