"""Run an unchanged DDP script with PyTorch's PowerSGD hook: `torchrun THIS_FILE RANK SCRIPT [ARGUMENTS]`."""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from typing import Any

ONE_BUCKET_MB = 1 << 10
"""With Gloo, the hook's chained collectives of several buckets can start in a different order on each rank."""


def main(rank: str, script: str, *arguments: str) -> None:
    """Register the hook on each DDP model, from the first step at which PyTorch allows it."""
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
    from torch.nn.parallel import DistributedDataParallel

    construct = DistributedDataParallel.__init__

    def construct_with_hook(self: Any, *given: Any, **options: Any) -> None:
        options["bucket_cap_mb"] = ONE_BUCKET_MB
        construct(self, *given, **options)
        self.register_comm_hook(PowerSGDState(None, int(rank), start_powerSGD_iter=2), powerSGD_hook)

    DistributedDataParallel.__init__ = construct_with_hook
    sys.argv = [script, *arguments]
    sys.path[0] = str(Path(script).resolve().parent)
    runpy.run_path(script, run_name="__main__")


if __name__ == "__main__":
    main(*sys.argv[1:])
