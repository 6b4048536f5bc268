"""Measure the most memory that tensors take in one training step, as `torch.cuda.max_memory_allocated` would.

`bench titan` puts this folder on the `PYTHONPATH` of both contenders, so that neither needs code for it. Each worker
profiles its second and third step, and writes the third one's peak in bytes to `TITAN_MEMORY_FOLDER/PID.bytes`.
"""

from __future__ import annotations

import gc
import itertools
import os
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

STEP_MARK = "the measured step begins"


class PeakProbe:
    """An optimizer hook. The profiler only reports changes, so the tensors that outlive the step are counted too."""

    def __init__(self) -> None:
        self._steps = 0
        self._profile: Any = None

    def __call__(self, *_: Any) -> None:
        """Start, mark or finish the profile."""
        self._steps += 1
        if self._steps == 1:  # A step early, because it misses the release of tensors that it has not seen created.
            self._profile = torch.autograd.profiler.profile(profile_memory=True, use_kineto=True).__enter__()
        elif self._steps == 2:
            with torch.profiler.record_function(STEP_MARK):
                pass
        elif self._steps == 3:
            self._profile.__exit__(None, None, None)
            peak_bytes = _live_bytes() + _peak_above_end(self._profile.kineto_results.events())
            self._profile = None
            Path(os.environ["TITAN_MEMORY_FOLDER"], f"{os.getpid()}.bytes").write_text(str(peak_bytes), "ascii")


def _peak_above_end(events: list[Any]) -> int:
    began_ns = next(event.start_ns() for event in events if event.name() == STEP_MARK)
    changes = sorted((event.start_ns(), event.nbytes()) for event in events if event.name() == "[memory]")
    totals = [0, *itertools.accumulate(size for time_ns, size in changes if time_ns >= began_ns)]
    return max(totals) - totals[-1]


def _live_bytes() -> int:
    """Return the size of all floating-point tensors and their gradients. A DTensor's local tensor is one of them."""
    gc.unfreeze()  # `get_objects` omits frozen objects.
    gradients = [each.grad for each in gc.get_objects() if issubclass(type(each), torch.Tensor) and each.is_leaf]
    tensors = [each for each in (*gc.get_objects(), *gradients) if type(each) in (torch.Tensor, torch.nn.Parameter)]
    storages = [each.untyped_storage() for each in tensors if each.is_cpu and each.is_floating_point()]
    return sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values())


register_optimizer_step_post_hook(PeakProbe())
