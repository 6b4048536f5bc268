"""The report's plots. Each is a `Figure` with Plotly traces as JSON values, built independently of the HTML."""

from trainingkit.report.figures.curves import bytes_per_step, loss_against_step, loss_against_time, tokens_per_second
from trainingkit.report.figures.experts import expert_load
from trainingkit.report.figures.phases import phases_over_steps, phases_per_rank, step_timeline
from trainingkit.report.figures.style import Figure, phase_color

__all__ = [
    "Figure",
    "bytes_per_step",
    "expert_load",
    "loss_against_step",
    "loss_against_time",
    "phase_color",
    "phases_over_steps",
    "phases_per_rank",
    "step_timeline",
    "tokens_per_second",
]
