"""Score the planner's predictions of step time, peak memory and best layout against measured runs.

`score_file` averages over settings that a row omits. It compares the errors with the variation between repeated runs,
with a constant-MFU baseline, and with corrections fitted on other rows.
"""

from trainingkit_lab.plan_score.results import Score
from trainingkit_lab.plan_score.scoring import score_file

__all__ = ["Score", "score_file"]
