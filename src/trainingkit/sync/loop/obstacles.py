"""Find the reasons against local steps, before "auto" starts them.

All ranks must call these functions. The ranks of a split replica hold different parameters and may find different
obstacles, so they adopt the first one that any of them has found.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.compat.ddp import ddp_process_group
from trainingkit.core.errors import StepError
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.local_steps.merge_optimizers import gather_summaries, merged_entries
from trainingkit.sync.loop.agreement import agree_on_traits
from trainingkit.sync.loop.guard import LoopGuard
from trainingkit.sync.loop.traits import Steps, find_obstacle, read_traits


def find_loop_obstacle(guard: LoopGuard, ddp: DistributedDataParallel) -> str:
    """Return an obstacle that a script's model or optimizers show, or "". Without one, agree on the guards' traits."""
    if not guard.contract.reports_steps and (
        obstacle := find_obstacle(read_traits(ddp, guard.optimizers), Steps.LOCAL)
    ):
        return obstacle
    if guard.contract.runs_user_code:
        guard.inspect_optimizers()
        agree_on_traits(guard, ddp_process_group(ddp))
    return ""


def find_merge_obstacle(guard: LoopGuard, ddp: DistributedDataParallel) -> str:
    """Return why the optimizer states could not be merged when local steps end, or ""."""
    obstacle = ""
    try:
        check_mergeable(guard.optimizers, ddp)
    except StepError as error:
        why = f"{error.problem.removesuffix('.')} ({error.field}: {error.found})"
        obstacle = f"the optimizer states could not be merged afterwards. {why}"
    return next(filter(None, guard.replica.gather_parts(obstacle)), "")


def check_mergeable(optimizers: Sequence[Optimizer], ddp: DistributedDataParallel) -> None:
    """Raise StepError on all ranks of DDP's group if their optimizer states cannot be averaged."""
    with detect_lost_peers():
        for optimizer in optimizers:
            merged_entries(gather_summaries(optimizer, ddp_process_group(ddp)))
