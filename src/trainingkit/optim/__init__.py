"""Optimizers and learning rate schedules, and the implementations of Muon and of 8-bit states."""

from trainingkit.optim.registry import OPTIMIZERS as OPTIMIZERS
from trainingkit.optim.registry import SCHEDULES as SCHEDULES
from trainingkit.optim.registry import OptimizerSection as OptimizerSection
from trainingkit.optim.registry import ScheduleSection as ScheduleSection
