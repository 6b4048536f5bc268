"""Measure the time from launch to a target loss for `trainingkit train` and for stock PyTorch.

`cases` defines the workloads and `trials` the settings to compare. `curves` trains them over loopback, `lab_runs`
times them on shaped links, and `summary` builds the result. `run` executes these parts, which can also run separately.
"""
