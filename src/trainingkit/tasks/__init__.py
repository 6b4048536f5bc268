"""Training tasks: how a dataset becomes samples for a pretrained model, and which model class computes the loss.

`open_corpus` is the entry point. Each task is one file in `trainingkit.tasks.kinds`.
"""

from trainingkit.tasks.opening import open_corpus
from trainingkit.tasks.registry import TASKS, Task, TaskInput

__all__ = ["TASKS", "Task", "TaskInput", "open_corpus"]
