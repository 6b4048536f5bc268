"""A streamed step under `launch` rarely waits for the GPU, and leaves its memory to the script."""

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from simulated_cuda import trace
from support.generated_loops import launched
from support.gpu_sync_runs import device_of
from trainingkit.exchange.communicator import Communicator
from trainingkit.sync import transport

MATRICES = 448
STEPS = 8
SPARSE = "stream(4, tau=3, keep=0.5)|topk(0.125)|int2"


class Adapters(nn.ModuleList):
    def forward(self, inputs):
        return (torch.cat(list(self.parameters())) * inputs).sum()


def stream(context, kind, codec, algorithm):
    """Return the weights, an evaluation, the waits per step, and the bytes per parameter that streaming has added."""
    device = device_of(context, kind)
    torch.manual_seed(0)
    module = Adapters(nn.Linear(64, 4, bias=False) for _ in range(MATRICES)).to(device)
    inputs = torch.randn(3, 64).to(device)
    with pytest.MonkeyPatch.context() as patch, launched(codec):
        patch.setattr(transport, "unreserved_bytes", lambda _: 20_000_000)
        model = DistributedDataParallel(module)
        optimizer = algorithm(module.parameters(), 0.125)

        def take_steps(count):
            for _ in range(count):
                model(inputs[context.rank]).backward()
                optimizer.step()
                optimizer.zero_grad()
            model.launched_replica.target.sync.rest()

        take_steps(2)
        allocated = torch.cuda.memory_allocated()
        take_steps(3)
        with trace(operations=False) as traced:
            take_steps(STEPS)
        added_bytes = (torch.cuda.memory_allocated() - allocated) / (256 * MATRICES)
        loss = torch.no_grad()(model.eval())(inputs[2]).item()
        weights = torch.cat(list(module.parameters())).detach().cpu()
        own_waits = sum(wait.thread == "training" for wait in traced.synchronizations)
        return weights, loss, (own_waits / STEPS, len(traced.synchronizations) / STEPS), added_bytes


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize("codec", ["stream(6)", "stream(16)", SPARSE])
def test_streamed_step_waits_at_most_eight_times_and_holds_no_copy(pool, codec):
    first, second = pool.run(stream, 2, "cuda", codec, torch.optim.AdamW)
    _, loss, (waits, waits_of_all_threads), added_bytes = first
    assert loss == second[1]
    assert 0 < waits <= 8
    assert waits_of_all_threads <= 24, "the exchange threads wait once for each stored tensor, not for each parameter"
    assert added_bytes < 0.5


@pytest.mark.gpu(2, simulated=True)
@pytest.mark.parametrize("codec", ["stream(3)", SPARSE])
def test_offloaded_rounds_give_the_weights_of_a_cpu(pool, codec):
    on_gpu, _ = pool.run(stream, 2, "cuda", codec, torch.optim.SGD)
    on_cpu, _ = pool.run(stream, 2, "cpu", codec, torch.optim.SGD)
    assert torch.equal(on_gpu[0], on_cpu[0])


def place_a_large_lora(context):
    device = device_of(context, "cuda")
    adapters = nn.ParameterList(torch.empty(8, 5860, device=device) for _ in range(MATRICES))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SIMULATED_CUDA_MEMORY", str(torch.cuda.memory_allocated() + 2 * 10**9))
        placement = transport.StatePlacement(adapters, transport.SPARE_GPU, "gather", [Communicator(context.group)])
        return placement.choose_for_rounds() == (device, True) and not placement.take_notices()


@pytest.mark.gpu(2, simulated=True)
def test_21m_lora_with_2_gb_free_runs_its_codec_on_the_gpu(pool):
    assert all(pool.run(place_a_large_lora, 2))
