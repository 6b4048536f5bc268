"""`train --from`: the recipe of a new run that starts from a snapshot of an earlier one.

The launcher derives all settings once, and the new run stores them. Its workers then load the snapshot
(`trainer/checkpoint/phase_start.py`).
"""

PHASE_RECIPE = "pretrain"
"""The recipe of `train --from RUN`. It only derives settings, so it adds none to those of the earlier run."""
