"""Train with TRL's SFTTrainer: `python -P trl_worker.py JOB.json`.

It runs as a script and imports nothing from TrainingKit, so that its start-up time is TRL's own.
"""

from __future__ import annotations

import dataclasses
import importlib
import json
import sys
import time
from pathlib import Path
from typing import Any


def main(job: dict[str, Any]) -> None:
    """Train on the job's samples in their order, and append a line for each step to its `metrics` file."""
    torch, datasets, transformers, trl = map(importlib.import_module, ("torch", "datasets", "transformers", "trl"))

    class Clock(transformers.TrainerCallback):
        began_s = 0.0

        def on_step_begin(self, *_: object, **__: object) -> None:
            self.began_s = time.time()

        def on_log(self, *_: object, logs: dict[str, float], **__: object) -> None:
            if "loss" in logs:  # reading the loss has waited for the GPU
                now_s = time.time()
                step = {"kind": "step", "time_s": now_s, "step_s": now_s - self.began_s, "loss": logs["loss"]}
                with Path(job["metrics"]).open("a", encoding="utf-8") as file:
                    file.write(json.dumps(step) + "\n")

    class Trainer(trl.SFTTrainer):
        def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
            factors = [*job["lr_factors"], 0.0]
            self.lr_scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer or self.optimizer, lambda at: factors[at])
            return self.lr_scheduler

    settings = job["settings"]
    if job["checkpointing"] is not None:
        names = {field.name for field in dataclasses.fields(trl.SFTConfig)}
        name = "activation_checkpointing" if "activation_checkpointing" in names else "gradient_checkpointing"
        settings[name] = job["checkpointing"]
    lora = importlib.import_module("peft").LoraConfig(**job["lora"]) if job["lora"] else None
    data = datasets.Dataset.from_list(job["samples"])
    Trainer(job["model"], trl.SFTConfig(**settings), train_dataset=data, peft_config=lora, callbacks=[Clock()]).train()
    if not settings["use_cpu"]:
        sys.stdout.write(f"\npeak GPU bytes {torch.accelerator.max_memory_allocated()}\n")


if __name__ == "__main__":
    main(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8")))
