"""`trainingkit bench gpu`: check TrainingKit on this machine's GPUs, and write one report.

`run.py` starts a separate job (`worker.py`) for each check in `spec.py`, because a CUDA error or a hang leaves a
process unusable. The checks are in `kernels.py`, `steps.py` and `training.py`.
"""
