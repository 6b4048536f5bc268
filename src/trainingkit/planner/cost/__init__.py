"""Cost models for matmuls, elementwise operations and collectives.

`predict` combines them into the step time of one job, cluster and layout.
"""

from trainingkit.planner.cost.step import StepTime, predict

__all__ = ["StepTime", "predict"]
