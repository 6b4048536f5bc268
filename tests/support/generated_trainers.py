"""Trainer scripts with generated optimizers and callbacks, run plainly or as a worker of `train SCRIPT` runs them."""

import contextlib
import json
import os
from unittest import mock

import torch
import torch.distributed as dist
import transformers as hf
from safetensors.torch import load_file

from support.generated_kit_loops import BATCH, FREQUENT_WRITES, RARE_WRITES, Script
from trainingkit.config.script_settings import SETTINGS_VARIABLE
from trainingkit.integrations.unchanged.worker import RANK_VARIABLES, Worker

SAVE_STEPS = 16
ROWS = 16
"""The rows in one item of the dataset, which make loading cheap."""


def split_rows(batch):
    return list(zip(batch["rows"].split(ROWS), batch["labels"].split(ROWS), strict=True))


def collate(items):
    rows, labels = zip(*items, strict=True)
    return {"rows": torch.cat(rows), "labels": torch.cat(labels)}


class PlainTrainer(Script):
    """Each step has two micro-batches, which follow the split of the data."""

    def list_callbacks(self):
        habits = self.traits.habits
        if self.traits.evaluation == "library" and habits.keys().isdisjoint((*RARE_WRITES, *FREQUENT_WRITES)):
            return []  # Such a script never merges before its last step.
        event = "on_optimizer_step" if sum(habits.values()) % 3 == 0 else "on_step_end"

        def end_step(*_, **__):
            self.step += 1
            self.read()
            self.write()

        def begin_step(*_, **__):
            self.check_written()

        return [type("Habits", (hf.TrainerCallback,), {event: end_step, "on_step_begin": begin_step})()]

    def start_worker(self, undo, _folder):
        undo.enter_context(mock.patch.object(dist, "is_initialized", bool))
        for name in RANK_VARIABLES:
            os.environ.pop(name, None)

    def train(self, folder):
        items = [item for count in range(2 * self.traits.steps) for item in split_rows(self.draw(BATCH, count % 2))]
        with mock.patch.dict(os.environ), contextlib.ExitStack() as undo:
            self.start_worker(undo, folder)
            arguments = hf.TrainingArguments(
                str(folder / "out"),
                max_steps=self.traits.steps,
                per_device_train_batch_size=BATCH // ROWS,
                per_device_eval_batch_size=16,
                gradient_accumulation_steps=2,
                train_sampling_strategy="sequential",
                lr_scheduler_type="constant",
                max_grad_norm=0.0,
                eval_strategy="steps",
                eval_steps=SAVE_STEPS,
                save_steps=SAVE_STEPS,
                save_only_model=True,
                use_cpu=True,
                report_to=[],
                disable_tqdm=True,
            )
            options = {"callbacks": self.list_callbacks(), "optimizers": (self.optimizer, None)}
            trainer = hf.Trainer(self.model, arguments, collate, items, split_rows(self.validation), **options)
            with contextlib.suppress(SystemExit):  # Only a host's first worker runs the rest of a script.
                trainer.train()
        for entry in trainer.state.log_history:
            if "eval_loss" in entry:
                self.step = entry["step"]
                checkpoint = load_file(folder / f"out/checkpoint-{self.step}/model.safetensors")
                self.check_checkpoint(checkpoint, entry["eval_loss"])
                self.decisions.append(entry["eval_loss"])
        return self.summarize()


class SharedTrainer(PlainTrainer):
    def start_worker(self, undo, folder):
        settings = {"run.folder": str(folder / "run"), "sync.codec": self.traits.codec, "balance": "off"}
        os.environ[SETTINGS_VARIABLE] = json.dumps(settings)
        Worker(undo)
