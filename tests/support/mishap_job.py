"""A tiny job, as a recipe's model and data, and as a Trainer script: `mishap_job.py BEST_STEP BATCH MOMENTUM DEVICE`.

The terms of its loss have separate parameters, so dropout and compression leave the others comparable with an
undisturbed run. `seen` records when each sample was used, and `clock` the number of updates. While the file `broken`
exists, the forward pass after the step in that file raises an error.
"""

import sys
from pathlib import Path

import torch
from torch import nn

STEPS = 60
EVERY = 5
SAMPLES = 96
LR = 0.05
MOMENTUM = 0.5


class Net(nn.Module):
    def __init__(self, best_step, momentum):
        super().__init__()
        self.best_step = best_step
        self.momentum = momentum
        self.linear = nn.Linear(64, 128)
        self.noisy = nn.Sequential(nn.Dropout(0.3), nn.Linear(64, 4))
        self.seen = nn.Parameter(torch.zeros(SAMPLES))
        self.clock = nn.Parameter(torch.zeros(1))

    def forward(self, x, labels):
        lag = self.momentum / (1 - self.momentum)
        updates = lag - self.clock.sum() * (1 - self.momentum) / LR
        if not self.training:
            return {"loss": (updates - self.best_step).abs()}
        loss = (self.linear(x) - x.repeat(1, 2)).square().mean() + 0.1 * self.noisy(x).square().mean()
        if Path("broken").exists() and round(updates.item()) == int(Path("broken").read_text()):
            raise ValueError("a bug in the model")
        return {"loss": loss + self.seen[labels].mean() + self.clock.sum()}


def data():
    inputs = torch.randn(SAMPLES, 64, generator=torch.Generator().manual_seed(0))
    rows = [{"x": x, "labels": torch.tensor(index)} for index, x in enumerate(inputs)]
    return rows, rows[:4]


def main(best_step, batch, momentum, device):
    import transformers

    class ShowSteps(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            print(f"step {state.global_step + 1}/{STEPS}")

    torch.manual_seed(0)
    model = Net(best_step, momentum)
    micro_batches = min(2, batch)
    arguments = transformers.TrainingArguments(
        "out",
        max_steps=STEPS,
        per_device_train_batch_size=batch // micro_batches,
        gradient_accumulation_steps=micro_batches,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        eval_strategy="steps",
        eval_steps=EVERY,
        save_steps=EVERY,
        save_total_limit=2,
        load_best_model_at_end=True,
        disable_tqdm=True,
        report_to=[],
        use_cpu=device == "cpu",
    )
    train, validation = data()
    optimizers = torch.optim.SGD(model.parameters(), lr=LR, momentum=momentum), None
    trainer = transformers.Trainer(
        model, arguments, train_dataset=train, eval_dataset=validation, optimizers=optimizers, callbacks=[ShowSteps()]
    )
    trainer.train()
    trainer.save_model("final")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4])
