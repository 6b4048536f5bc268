"""PyTorch's PowerSGD hook (Vogels et al., "PowerSGD", NeurIPS 2019), ranks 2 and 4, with error feedback and warm start.

With several buckets it aborts on Gloo: each chains three collectives in future callbacks, and their order may differ
between ranks. So there is one bucket here, which leaves nothing to overlap with backward.
"""

from __future__ import annotations

from typing import Any

from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

from trainingkit.bench.contender import CONTENDERS, Contender, Setting, data_parallel, dense_ring_bytes
from trainingkit.core.ring import ring_bytes

ONE_BUCKET_MB = 1000
DENSE_STEPS = 2
"""The number of initial uncompressed steps, which is the minimum that the hook allows."""


@CONTENDERS.register("powersgd-2")
def rank_2(model: nn.Module, setting: Setting) -> Contender:
    """Build PowerSGD with a rank-2 approximation."""
    return _build(model, setting, rank=2)


@CONTENDERS.register("powersgd-4")
def rank_4(model: nn.Module, setting: Setting) -> Contender:
    """Build PowerSGD with a rank-4 approximation."""
    return _build(model, setting, rank=4)


def from_first_step(model: nn.Module, setting: Setting, *, rank: int) -> Contender:
    """Build PowerSGD without the two uncompressed steps, which take minutes for a large model on a slow link.

    The hook asks for them because DDP reorders its bucket after the first step. Its state is cleared there instead.
    """
    ddp = data_parallel(model, setting.group, bucket_cap_mb=ONE_BUCKET_MB, gradient_as_bucket_view=False)
    state: Any = PowerSGDState(setting.group, matrix_approximation_rank=rank, batch_tensors_with_same_shape=True)
    state.start_powerSGD_iter = 0
    state.orthogonalization_epsilon = 1e-8  # Half of LoRA's first gradients are zero, which would give NaN.
    ddp.register_comm_hook(state, powerSGD_hook)
    sent_bytes = _SentBytes(state, dense_ring_bytes(model, setting.ranks), setting.ranks)

    def finish() -> int:
        if state.iter == 1:
            for tensors in (state.error_dict, state.p_memory_dict, state.q_memory_dict):
                tensors.clear()
        return sent_bytes()

    return Contender(f"PowerSGD rank {rank}", ddp, finish=finish)


def _build(model: nn.Module, setting: Setting, *, rank: int) -> Contender:
    ddp = data_parallel(model, setting.group, bucket_cap_mb=ONE_BUCKET_MB, gradient_as_bucket_view=False)
    state = PowerSGDState(setting.group, matrix_approximation_rank=rank, start_powerSGD_iter=DENSE_STEPS)
    ddp.register_comm_hook(state, powerSGD_hook)
    return Contender(
        f"PowerSGD rank {rank}", ddp, finish=_SentBytes(state, dense_ring_bytes(model, setting.ranks), setting.ranks)
    )


class _SentBytes:
    """Reports the bytes of the latest step from the hook's statistics, or the dense size before compression starts."""

    def __init__(self, state: PowerSGDState, plain_bytes: int, ranks: int) -> None:
        self._state = state
        self._plain_bytes = plain_bytes
        self._ranks = ranks
        self._elements = 0

    def __call__(self) -> int:
        new = self._state.total_numel_after_compression - self._elements
        self._elements += new
        return round(ring_bytes(4 * new, self._ranks)) if new else self._plain_bytes
