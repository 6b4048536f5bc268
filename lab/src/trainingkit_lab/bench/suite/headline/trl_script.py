"""The ordinary TRL script that the script cases time. It reads job.json in the working folder.

It imports nothing of TrainingKit. The job names the trainer, the model, the rows and the settings that differ from
TRL's defaults. The end and the loss of each step are printed as JSON.
"""

import importlib
import json
import sys
import time
from pathlib import Path
from typing import Any

JOB, STEP_MARK = "job.json", "step ended: "


def variety(completions: list[Any], **_: object) -> list[float]:
    """Reward each completion with its number of distinct characters."""
    return [float(len(set(messages[0]["content"]))) for messages in completions]


def main(job: dict[str, Any]) -> None:
    """Train a LoRA adapter and save it."""
    datasets, peft, transformers, trl = map(importlib.import_module, ("datasets", "peft", "transformers", "trl"))

    class PrintSteps(transformers.TrainerCallback):
        def on_log(self, *_: object, logs: dict[str, Any], **__: object) -> None:
            if "loss" in logs:
                sys.stdout.write(f"\n{STEP_MARK}{json.dumps([time.time(), float(logs['loss'])])}\n")
                sys.stdout.flush()

    transformers.set_seed(0)
    trainer = getattr(trl, f"{job['trainer']}Trainer")(
        job["model"],
        args=getattr(trl, f"{job['trainer']}Config")("adapter", use_cpu=True, logging_steps=1, **job["settings"]),
        train_dataset=datasets.Dataset.from_list(job["rows"]),
        peft_config=peft.LoraConfig(target_modules="all-linear", task_type="CAUSAL_LM"),
        callbacks=[PrintSteps()],
        **({"reward_funcs": variety} if job["trainer"] == "GRPO" else {}),
    )
    trainer.train()
    trainer.save_model()


if __name__ == "__main__":
    main(json.loads(Path(JOB).read_bytes()))
