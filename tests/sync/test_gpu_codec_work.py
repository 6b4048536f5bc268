"""On a GPU, a codec's work does not grow with the number of tensors, and its state yields to a large batch."""

from contextlib import closing

import pytest
import torch
from torch.utils._pytree import tree_leaves

from simulated_cuda import trace
from support.compressed_models import INT4, digest
from support.gpu_sync_runs import Run, device_of
from trainingkit.codec import Codec
from trainingkit.device import allocated_bytes
from trainingkit.exchange import messages
from trainingkit.exchange.communicator import Communicator
from trainingkit.sync import transport
from trainingkit.sync.gradients.bucket_parts import BucketPart, Segment
from trainingkit.sync.gradients.residuals import residual_views

pytestmark = pytest.mark.gpu


def low_rank_parts(matrices, device, *, offload=False):
    parts = []
    for matrix in matrices:
        count = matrix.numel()
        options = {"device": torch.device(device), "offload": offload, "matrix": tuple(matrix.shape)}
        part = BucketPart([Segment("a", 0, 0, count)], owners=1, granule=count + -count % 64, **options)
        part.take(matrix.flatten().to(device, copy=True), 1.0)
        parts.append(part.with_codec(Codec("lowrank(16)|int4")))
    return parts


def encode(parts):
    message = messages.new_messages(parts, 1)
    messages.encode(parts, message, weight=1.0)
    return message


def decode(parts, received, factors):
    messages.mean(parts, received, factors, [part.values.pieces for part in parts])
    return [part.values.pieces[0].tensor for part in parts]


@pytest.mark.parametrize("offload", [False, True])
def test_batched_low_rank_is_accurate_and_decodes_as_on_a_cpu(offload):
    shapes = [(192, 192), (101, 150)] * 3 + [(300, 131)]
    matrices = [100.0**-at * torch.randn(rows, 4) @ torch.randn(4, width) for at, (rows, width) in enumerate(shapes)]
    matrices[2][3:] = 0
    parts = low_rank_parts(matrices, "cuda:0", offload=offload)
    own = encode(parts)
    for matrix, part, padded in zip(matrices, parts, decode(parts, own, [1.0]), strict=True):
        error = matrix.flatten() - padded[: matrix.numel()].cpu()
        assert error.norm() < 0.2 * matrix.norm()
        assert torch.equal(part.residuals.own_next[: matrix.numel()].cpu(), error)
    on_cpu = low_rank_parts(map(torch.randn, shapes), "cpu")
    received = torch.cat([own, encode(on_cpu)])
    for actual, expected in zip(decode(parts, received, [0.3, 1.7]), decode(on_cpu, received, [0.3, 1.7]), strict=True):
        assert torch.equal(actual.cpu(), expected)
    matrices[4][5, 5] = torch.nan
    assert messages.read_headers(own)[0]
    assert not messages.read_headers(encode(low_rank_parts(matrices, "cuda:0")))[0]


@pytest.mark.gpu(simulated=True)
def test_low_rank_waits_do_not_grow_with_the_matrices():
    waits = []
    for count in (1, 2, 12):  # The first round checks the kernels.
        parts = low_rank_parts(torch.randn(count, 192, 192), "cuda:0")
        with trace(operations=False) as traced:
            decode(parts, encode(parts), [1.0])
        waits.append(len(traced.synchronizations))
    assert waits[1] == waits[2] <= 4


def train_with_shrinking_memory(context, kind, residuals, free_bytes):
    """Take a step for each of `free_bytes`. Return the weights' digest, and each step's state device and notices."""
    device = device_of(context, kind)
    steps = []
    with closing(Run(context, kind, INT4, normalise=True, residuals=residuals)) as run:
        for step, free in enumerate(free_bytes):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(transport, "unreserved_bytes", lambda _, free=free: free)
                patch.setattr(transport, "reserved_bytes", lambda _: allocated_bytes(device))
                notices = run.step(step).events
            state = run.sync.state_views()
            (place,) = {tensor.device.type for key in ("own", "moment") for tensor in state[key].values()}
            steps.append((place, "".join(notices)))
        return digest(parameter.cpu() for parameter in run.model.parameters()), steps


@pytest.mark.gpu(3)
@pytest.mark.parametrize(("ranks", "residuals", "place"), [(2, "auto", "cuda"), (3, transport.SPARE_GPU, "cpu")])
def test_state_leaves_a_filling_gpu_with_equal_results(pool, ranks, residuals, place):
    free_bytes = [10**7, 10**7, 10**7, 10**4, 10**7]
    weights, steps = pool.run(train_with_shrinking_memory, ranks, "cuda", residuals, free_bytes)[0]
    assert weights == pool.run(train_with_shrinking_memory, ranks, "cpu", residuals, free_bytes)[0][0]
    assert steps == [(place, "")] * 3 + [("cpu", "")] * 2


def factorize_on_a_filling_gpu(context, residuals):
    """Return the codec's device and the notices of a low-rank step with room, one without, and a quantized one."""
    device = device_of(context, "cuda")
    model = torch.nn.Linear(256, 256, device=device)
    placement = transport.StatePlacement(model, residuals, "gather", [Communicator(context.group)])
    steps = []
    for free, low_rank in ((10**7, True), (10**4, True), (10**4, False)):
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(transport, "unreserved_bytes", lambda _, free=free: free)
            patch.setattr(transport, "reserved_bytes", lambda _: allocated_bytes(device))
            workspace = placement.before_exchange(normalise=False, low_rank=low_rank)
        steps.append((workspace.device.type, "".join(placement.take_notices())))
    return steps


@pytest.mark.gpu(2)
@pytest.mark.parametrize("residuals", ["auto", transport.SPARE_GPU])
def test_only_a_matrix_without_room_is_factorized_on_the_cpu(pool, residuals):
    roomy, (place, notice), quantized = pool.run(factorize_on_a_filling_gpu, 2, residuals)[0]
    assert roomy == quantized == ("cuda", "")
    assert place == "cpu" and "runs on the CPU" in notice
    assert ("sync.residuals" in notice) == (residuals == "auto")


@pytest.mark.gpu(simulated=True)
@pytest.mark.parametrize("normalise", [False, True])
def test_an_offloaded_part_needs_only_windows_of_gpu_memory(normalise):
    elements = 1 << 18
    gradients = torch.randn(2, elements, dtype=torch.bfloat16)
    segments = [Segment("a", 0, 0, 70), Segment("b", 75, 70, elements - 75)]
    results = []
    for device in (torch.device("cuda", 0), torch.device("cpu")):
        options = {"device": device, "offload": device.type == "cuda", "window_elements": 2048}
        part = BucketPart(segments, owners=1, granule=64, normalise=normalise, **options)
        coded = [part.with_codec(Codec(INT4))]
        buckets = gradients.to(device, copy=True)
        for bucket in buckets:  # The last step counts, because the first one checks the kernels.
            torch.cuda.reset_peak_memory_stats()
            before = torch.cuda.memory_allocated()
            part.take(bucket, 0.25)
            decode(coded, encode(coded), [1.0])
            part.put(bucket, 4.0)
            part.commit(counted=True, rank=0)
            extra_bytes = torch.cuda.max_memory_allocated() - before
        assert extra_bytes < 2 * elements, "an fp32 copy of the bucket would take twice as much"
        results.append(digest([buckets.cpu(), *tree_leaves(residual_views([part], 0))]))
    assert results[0] == results[1]
