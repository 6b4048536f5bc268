"""Rank parallel layouts for a model and a cluster, using analytical models of step time and memory.

`plan` ranks layouts. The lab compares the predictions with measured runs. This package never imports torch.

    >>> best = plan("gpt2", "h100:1x2").best
    >>> best.layout.dp, best.layout.tp
    (2, 1)
"""

from trainingkit.planner.interface import Answer, plan
from trainingkit.planner.layout import Stack

__all__ = ["Answer", "Stack", "plan"]
