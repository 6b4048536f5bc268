"""Pipeline schedules and an event simulator for them.

`makespan` returns the total time of all micro-batches.
"""

from trainingkit.planner.schedule.registry import SCHEDULES, trained_schedules
from trainingkit.planner.schedule.simulation import PipeCosts, makespan, shared_makespan

__all__ = [
    "SCHEDULES",
    "PipeCosts",
    "makespan",
    "shared_makespan",
    "trained_schedules",
]
