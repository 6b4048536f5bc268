"""Sync rounds whose state is stored on the host compute on the GPU, and give the bits of the same rounds on CPUs."""

import math
from contextlib import closing

import pytest
import torch
from torch.utils._pytree import tree_leaves

from support.compressed_models import INT4, digest
from support.gpu_sync_runs import Run
from trainingkit.sync import transport
from trainingkit.sync.local_steps.slices import split_into_windows
from trainingkit.sync.transport import OffloadLimits, StatePlacement

SPARSE = "stream(4, tau=3, keep=0.5)|topk(0.125, chunk=256)|int2"
DILOCO = f"every(2, tau=1, outer_lr=0.7, outer_momentum=0.9, nesterov=true, decay=0.5)|{INT4}"
WINDOW = 1024
"""The largest buckets have more than six such windows, so that even their intermediate results are on the host."""
HELD = OffloadLimits(WINDOW, overlaps=True, held_bytes=10**9)
SPILLED = OffloadLimits(WINDOW, overlaps=True)
BLOCKING = OffloadLimits(WINDOW)


def offload(patch, limits):
    patch.setattr(StatePlacement, "_room_for_state", lambda *_, **__: 0)
    patch.setattr(StatePlacement, "choose_limits", lambda _: limits)


def digest_run(run):
    state = [leaf for leaf in tree_leaves(run.sync.state_dict()) if isinstance(leaf, torch.Tensor)]
    return digest(each.cpu() for each in run.model.parameters()), digest(state)


def write_shared_weights(run):
    """Prune some elements while rounds are in flight, as a callback would."""
    for bucket in run.sync.local.fragments[0].buckets + run.sync.local.fragments[-1].buckets:
        own = [piece.values.clone() for piece in bucket.slices.values()]
        bucket.write(bucket.global_weights)
        for piece in bucket.slices.values():
            piece.values.view(-1)[::7] = 0.0
        bucket.adopt_written(bucket.find_written(), own)
        for piece, values in zip(bucket.slices.values(), own, strict=True):
            piece.values.copy_(values)


def train_through_events(context, kind, codec, limits, options):
    """Return digests after steady steps, an idle rank, NaN, a write, a resume and the final merge."""
    digests = []
    with pytest.MonkeyPatch.context() as patch:
        offload(patch, limits)
        with closing(Run(context, kind, codec, **options)) as run:
            for step in range(13):
                run.backward(step, factor=math.nan if (context.rank, step) == (1, 7) else 1.0)
                if context.rank == 0 and step < 2:
                    run.sync.weight = 0.0
                run.optimizer.step()
                run.sync.commit()
                if step in (5, 9):
                    write_shared_weights(run)
                if step in (4, 6, 8, 10):
                    digests.append(digest_run(run))
                if step == 10:
                    run.sync.load_state_dict(run.sync.state_dict())
            run.sync.settle()
            stats = run.sync.stats()
            assert (stats["computes_on"], stats["stores_on"]) == (kind, "cpu")
            return [*digests, digest_run(run)]


def case(name, ranks, codec, limits, **options):
    return pytest.param(ranks, codec, limits, options, id=name, marks=pytest.mark.gpu(ranks))


@pytest.mark.parametrize(
    ("ranks", "codec", "limits", "options"),
    [
        case("sparse-held", 2, SPARSE, HELD),
        case("sparse-spilled-sharded-bf16", 3, SPARSE, SPILLED, dtype=torch.bfloat16),
        case("sparse-blocking", 2, SPARSE, BLOCKING),
        case("momentum-held", 2, DILOCO, HELD),
        case("undelayed", 2, f"every(2, outer_momentum=0.5)|{INT4}", HELD),
        case("islands", 4, DILOCO, HELD._replace(window_elements=4096), islands=[[0, 1], [2, 3]]),
    ],
)
def test_offloaded_rounds_give_the_state_of_a_cpu(pool, ranks, codec, limits, options):
    on_gpu = pool.run(train_through_events, ranks, "cuda", codec, limits, options)
    assert on_gpu == pool.run(train_through_events, ranks, "cpu", codec, limits, options)


def fail_before_the_first_stage(context):
    """Return whether a round that never started still knows the weights from which it would have."""
    with pytest.MonkeyPatch.context() as patch:
        offload(patch, HELD)
        with closing(Run(context, "cuda", "stream(1)")) as run:

            def fail(*_):
                raise RuntimeError("Connection closed by peer")

            patch.setattr(transport.StageClock, "stage", fail)
            run.step(0)
            (abandoned,) = run.sync.salvage()["abandoned"]
            weights = dict(run.model.named_parameters())
            return [torch.equal(abandoned["launched"][name], weights[name].flatten().cpu()) for name in weights]


@pytest.mark.gpu(2)
def test_an_abandoned_round_returns_the_weights_that_the_gpu_held(pool):
    assert pool.run(fail_before_the_first_stage, 2) == [[True] * 6] * 2


def test_a_window_of_mixed_dtypes_rounds_each_sum_once():
    tensors = [torch.randn(4, 3).bfloat16(), torch.randn(5), torch.randn(2, 3).half().T, torch.randn(3).bfloat16()]
    change = torch.randn(26) / 100
    parts = change.split([tensor.numel() for tensor in tensors])
    pairs = zip(tensors, parts, strict=True)
    expected = [(tensor.float() + part.view(tensor.shape)).to(tensor.dtype) for tensor, part in pairs]
    (window,) = split_into_windows(tensors, math.inf)
    window.add(change)
    assert all(map(torch.equal, tensors, expected, strict=True))


@pytest.mark.parametrize("limit", [1, 7, 40, math.inf])
def test_windows_cover_strided_and_empty_tensors_in_row_major_order(limit):
    tensors = [torch.randn(5, 3).T, torch.randn(0), torch.randn(()), torch.randn(4, 8), torch.randn(3)]
    flat = torch.full((51,), math.nan)
    for window in split_into_windows(tensors, limit):
        assert window.elements <= max(limit, 5)
        window.gather(flat[window.span])
    assert torch.equal(flat, torch.cat([tensor.flatten() for tensor in tensors]))
