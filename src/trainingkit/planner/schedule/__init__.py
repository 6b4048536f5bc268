"""Pipeline schedules and an event simulator for them.

`makespan` returns the total time of all micro-batches. `simulate` returns the start and end of every pass.
"""

from trainingkit.planner.schedule.registry import SCHEDULES, Schedule, Work, trained_schedules
from trainingkit.planner.schedule.simulation import Event, PipeCosts, makespan, shared_makespan, simulate

__all__ = [
    "SCHEDULES",
    "Event",
    "PipeCosts",
    "Schedule",
    "Work",
    "makespan",
    "shared_makespan",
    "simulate",
    "trained_schedules",
]
