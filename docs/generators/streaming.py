"""The tables of `bench streaming`: the extra steps that forecasts charge, and the worth of each task."""

from __future__ import annotations

from statistics import median

from generators.results import RESULTS, load
from generators.tables import table
from trainingkit.sync.auto.extra_steps import typical_extra_steps
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS, SHORT_DELAY_LEVELS
from trainingkit.sync.auto.measured_steps import MEASURED_STEPS
from trainingkit_lab.extra_steps import group_runs

TASKS = {
    "lora": "LoRA on MiniLM",
    "finetune": "All weights of pythia-14m",
    "gpt": "GPT",
    "diffusion": "Diffusion",
    "convnet": "Convolutional network (SGD)",
    "contrastive": "Contrastive",
    "wide": "Wide model",
    "lstm": "LSTM (SGD)",
    "field": "Neural field",
    "towers": "Two towers",
}


def measured_steps() -> str:
    """Return the rows for two hosts of the table that "auto" uses."""
    lines = []
    for row in MEASURED_STEPS:
        if row.replicas > 2:
            continue
        kinds = row.median, row.from_scratch, row.finetuning, row.muon
        figures = ["" if steps is None else f"{steps:.0%}" for steps in kinds]
        lines.append((row.delay, f"{row.bits:.2f}", *figures))
    return table(("Delay", "Bits", "Extra steps", "From scratch", "Fine-tuning", "Muon"), lines)


def charged_steps() -> str:
    """Return what each streamed level is charged on two hosts."""
    bits = [level.bits_per_step for level in LOCAL_STEP_LEVELS]
    lines = []
    for levels in (SHORT_DELAY_LEVELS, LOCAL_STEP_LEVELS):
        charges = {level.bits_per_step: f"{typical_extra_steps(level):.0%}" for level in levels}
        lines.append((levels[0].tau, *(charges.get(size, "") for size in bits)))
    return table(("Delay", *(f"{size:.2g} bits" for size in bits)), lines)


def task_worths() -> str:
    """Return each task's worth on two hosts."""
    cases = {case: rows for case, rows in group_runs(RESULTS).items() if case.replicas == 2}
    columns = {f"Delay {case.delay}, {case.bits:.2f} bits": rows for case, rows in cases.items()}
    columns["Delay 1, 0.51 bits"] = list(load("streaming-dense").rows)
    worths = [{row["task"]: row["worth"] for row in rows} for rows in columns.values()]
    lines = [(title, *(f"{own[task]:.2f}" if task in own else "" for own in worths)) for task, title in TASKS.items()]
    medians = [f"{median(own.values()):.2f}" if len(own) == len(TASKS) else "" for own in worths]
    return table(("Task", *columns), [*lines, ("**Median**", *medians)])
