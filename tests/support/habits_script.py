"""A Trainer script that is composed of the habits of public scripts: `habits_script.py TASK [HABIT ...]`.

It knows nothing of TrainingKit. Its outputs are in `out/` and result.pt. Files in the folder `$CONTROL` set its pace:
`hold` stops it after `HELD_STEP`, and `await_join` slows each later step until that file is removed.
"""

import copy
import itertools
import json
import os
import random
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import torch
import transformers as hf
from peft import LoraConfig, get_peft_model
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

CONTROL = Path(os.environ.get("CONTROL", "."))
STEPS = 20
HELD_STEP = 5
SHAPE = {"vocab_size": 24, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
TASKS = ("classifier", "language")
HABITS = {}
"""Each habit by name, in the order in which they are applied."""
passes_so_far = 0


def habit(task=None, *, group=None, noise=False):
    """Register a habit. Those of one `group` exclude each other, and `noise` makes the result vary beyond rounding."""

    def register(apply):
        HABITS[apply.__name__] = SimpleNamespace(apply=apply, task=task, group=group or apply.__name__, noise=noise)

    return register


def setting(name, *, group=None, noise=False, **arguments):
    def apply(job):
        job.arguments.update(arguments)

    apply.__name__ = name
    habit(group=group, noise=noise)(apply)


def add_term(job, term):
    """Override `compute_loss`, to add `term(trainer, model, inputs, outputs)`."""

    class Trainer(job.trainer_class):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            loss, outputs = super().compute_loss(model, dict(inputs), True, num_items_in_batch)
            loss = loss + term(self, model, inputs, outputs)
            return (loss, outputs) if return_outputs else loss

    job.trainer_class = Trainer


def on(job, event, action):
    """Add a callback that calls `action(state, model)`."""

    def method(_self, _args, state, _control, model, **_):
        action(state, model)

    job.callbacks.append(type(action.__name__, (hf.TrainerCallback,), {event: method})())


def warm_up(trainer):
    return min(1.0, max(0, trainer.state.global_step - 12) / 3)


setting("accumulation", per_device_train_batch_size=3, gradient_accumulation_steps=3)
setting("checkpointing", gradient_checkpointing=True)
setting("label_smoothing", group="criterion", label_smoothing_factor=0.1)
setting("cosine_schedule", lr_scheduler_type="cosine", warmup_steps=3, weight_decay=0.1)
setting("no_clipping", max_grad_norm=0.0)
setting("token_count", include_num_input_tokens_seen="non_padding")
setting("grouping_by_length", group="order", train_sampling_strategy="group_by_length")
setting("best_model", load_best_model_at_end=True, metric_for_best_model="loss", greater_is_better=True)
setting("builtin_neftune", noise=True, neftune_noise_alpha=1.0)
setting("autocast", noise=True, bf16=True)


@habit("language")
def unlabeled_rows(job):
    for row in job.rows[::5]:
        row["labels"] = [-100] * len(row["labels"])


@habit("language")
def left_padding(job):
    job.side = "left"


@habit()
def one_long_row(job):
    job.rows[3] = {name: value * 5 if isinstance(value, list) else value for name, value in job.rows[3].items()}


@habit(group="order")
def stream(job):
    rows = job.rows

    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(rows)

    job.rows = Stream()


@habit()
def random_collator(job):
    job.corruption = 0.2


@habit(noise=True)
def dropout(job):
    for module in job.model.modules():
        if isinstance(module, torch.nn.Dropout):
            module.p = 0.05
        elif hasattr(module, "attention_dropout"):
            module.attention_dropout = 0.05


@habit()
def distillation_on_padding(job):
    teacher = type(job.model)(copy.deepcopy(job.model.config)).eval().requires_grad_(False)

    def term(trainer, _model, inputs, outputs):
        return warm_up(trainer) * F.mse_loss(outputs.logits.float(), teacher(**inputs).logits)

    add_term(job, term)


@habit(noise=True)
def noise_hook(job):
    def add_noise(module, _inputs, output):
        return output + module.training * torch.randn_like(output) / output.shape[1]

    job.model.get_input_embeddings().register_forward_hook(add_noise)


@habit()
def late_hook(job):
    def register(state, model):
        if state.global_step >= 8 and not handles:
            embedding = model.get_input_embeddings()
            handles.append(embedding.register_forward_hook(lambda _, __, output: output * (1 + 4 / output.shape[1])))

    handles = []
    on(job, "on_step_begin", register)


@habit()
def hook_at_one_step(job):
    def register_once(state, model):
        if state.global_step == 2:
            layer = next(each for name, each in model.named_modules() if name.endswith((".norm", "pooler")))
            layer.register_forward_hook(lambda _, __, output: 0.5 * output)

    on(job, "on_step_end", register_once)


@habit()
def attribute_set_by_callback(job):
    def sharpen_attention(state, model):
        for module in model.modules():
            if state.global_step == 2 and isinstance(getattr(module, "scaling", None), float):
                module.scaling *= 3

    on(job, "on_step_end", sharpen_attention)


@habit()
def captured_features(job):
    features = {}
    job.model.get_input_embeddings().register_forward_hook(lambda _, __, output: features.update(last=output))
    add_term(job, lambda *_: features["last"].square().mean())


@habit()
def patched_layer(job):
    layer = next(each for name, each in job.model.named_modules() if name.endswith(("mlp", "intermediate")))
    forward = layer.forward
    layer.forward = lambda hidden: forward(hidden - 0.1 * hidden.mean(0))


@habit()
def input_hook(job):
    def swap_tokens(_model, args, inputs):
        tokens = inputs["input_ids"].clone()
        tokens[:, 1] = tokens[:, 1].roll(1)
        return args, inputs | {"input_ids": tokens}

    job.before_training.append(lambda trainer: trainer.model.register_forward_pre_hook(swap_tokens, with_kwargs=True))


@habit(group="trainable")
def lora(job):
    task = "SEQ_CLS" if job.task == "classifier" else "CAUSAL_LM"
    job.model = get_peft_model(job.model, LoraConfig(r=2, target_modules="all-linear", task_type=task))


@habit(group="trainable")
def gradual_unfreezing(job):
    def freeze(_state, model):
        model.base_model.requires_grad_(False)

    def unfreeze(state, model):
        if state.global_step == 3:
            model.requires_grad_(True)

    on(job, "on_train_begin", freeze)
    on(job, "on_step_end", unfreeze)


@habit()
def clamped_gradients(job):
    for parameter in job.model.parameters():
        if parameter.requires_grad:
            parameter.register_hook(lambda gradient: gradient.clamp(-0.01, 0.01))


@habit("classifier", group="criterion")
def class_weights(job):
    weights = torch.tensor([1.0, 4.0, 2.0])
    job.options["compute_loss_func"] = lambda outputs, labels, **_: F.cross_entropy(outputs.logits, labels, weights)


@habit("classifier")
def focal_term(job):
    def term(_trainer, _model, inputs, outputs):
        losses = F.cross_entropy(outputs.logits, inputs["labels"], reduction="none")
        return ((1 - (-losses).exp()) ** 2 * losses).mean()

    add_term(job, term)


@habit()
def late_summed_term(job):
    add_term(job, lambda trainer, _, __, outputs: 0.1 * warm_up(trainer) * outputs.logits.square().sum(0).mean())


@habit("classifier")
def late_contrastive_term(job):
    def term(trainer, _model, _inputs, outputs):
        scores = outputs.logits @ outputs.logits.T
        return warm_up(trainer) * F.cross_entropy(scores, torch.arange(len(scores)))

    add_term(job, term)


@habit("classifier", noise=True)
def two_dropout_passes(job):
    HABITS["dropout"].apply(job)
    add_term(job, lambda _, model, inputs, outputs: (model(**inputs).logits - outputs.logits).square().sum())


@habit()
def weight_penalty(job):
    add_term(job, lambda _, model, *__: 1e-3 * sum(each.square().sum() for each in model.parameters()))


@habit()
def logging_in_loss(job):
    def term(trainer, model, _inputs, outputs):
        if model.training:
            trainer.log({"largest_logit": outputs.logits.max().item()})
        return 0.0

    add_term(job, term)


@habit()
def global_counter(job):
    def term(_trainer, _model, _inputs, outputs):
        global passes_so_far  # noqa: PLW0603
        passes_so_far += 1
        return outputs.logits.square().mean() / passes_so_far

    add_term(job, term)


@habit()
def running_center(job):
    class Center(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.register_buffer("center", torch.zeros(()))

        def forward(self, _trainer, _model, _inputs, outputs):
            self.center += 0.2 * (outputs.logits.detach().abs().mean() - self.center)
            return (outputs.logits - self.center).square().mean()

    add_term(job, Center())


@habit()
def weight_set_by_callback(job):
    weights = {"penalty": 1.0}

    def decay(_state, _model):
        weights["penalty"] *= 0.9

    on(job, "on_step_end", decay)
    add_term(job, lambda _, __, ___, outputs: weights["penalty"] * outputs.logits.square().mean())


@habit()
def second_iterator(job):
    targets = itertools.cycle([0.1 * each for each in range(7)])
    add_term(job, lambda _, __, ___, outputs: (outputs.logits - next(targets)).square().mean())


@habit(group="optimizer")
def loss_with_own_weight(job):
    temperature = torch.nn.Parameter(torch.ones(()))
    add_term(job, lambda _, __, ___, outputs: (outputs.logits / temperature).square().mean())
    job.options["optimizers"] = torch.optim.AdamW([*job.model.parameters(), temperature], 3e-3, eps=1e-4), None


@habit(group="optimizer")
def own_optimizer(job):
    optimizer = torch.optim.SGD(job.model.parameters(), lr=0.01, momentum=0.9)
    job.options["optimizers"] = optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.7)


@habit()
def clipping_each_pass(job):
    class Trainer(job.trainer_class):
        def training_step(self, model, *arguments):
            loss = super().training_step(model, *arguments)
            torch.nn.utils.clip_grad_norm_(model.parameters(), 0.3)
            return loss

    job.trainer_class = Trainer


@habit()
def gradient_callback(job):
    def center_gradients(_state, model):
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad -= parameter.grad.mean()

    on(job, "on_pre_optimizer_step", center_gradients)


@habit()
def substep_callback(job):
    def halve_gradients(_state, model):
        for parameter in model.parameters():
            if parameter.grad is not None:
                parameter.grad /= 2

    HABITS["accumulation"].apply(job)
    on(job, "on_substep_end", halve_gradients)


@habit()
def weight_clamping(job):
    def clamp_weights(_state, model):
        for parameter in model.parameters():
            if parameter.requires_grad and parameter.dim() == 2:
                parameter.data.clamp_(-0.4, 0.4)

    on(job, "on_step_end", clamp_weights)


@habit()
def metrics_file(job):
    def compute_metrics(prediction):
        metrics = {"logit_size": float(abs(prediction.predictions).mean())}
        Path("out/metrics.json").write_text(json.dumps(metrics))
        return metrics

    job.options["compute_metrics"] = compute_metrics


class Pace(hf.TrainerCallback):
    def on_train_begin(self, *_, **__):
        print("The script is ready.", flush=True)

    def on_step_end(self, args, state, control, **_):
        print(f"The script took step {state.global_step}.", flush=True)
        while state.global_step == HELD_STEP and (CONTROL / "hold").exists():
            time.sleep(0.02)
        # An admission takes a few steps. They get ever slower, so that a joiner arrives in time on any machine.
        deadline = time.monotonic() + 0.1 * 1.7 ** (state.global_step - HELD_STEP)
        while time.monotonic() < deadline and (CONTROL / "await_join").exists():
            time.sleep(0.02)


def abort_between_passes(job):
    """Add a callback that may stop a step. It is no habit, because a new one would change all compositions."""

    class Abort(hf.TrainerCallback):
        def on_substep_end(self, _args, state, control, **_):
            if state.global_step == int(os.environ["ABORT_STEP"]):
                control.should_training_stop = True

    job.callbacks.append(Abort())


class Average:
    """A moving average in a helper object, as diffusers keeps it."""

    def __init__(self, model):
        self.tensors = [parameter.detach().clone() for parameter in model.parameters()]
        self.updates = 0

    def update(self, model):
        self.updates += 1
        for average, parameter in zip(self.tensors, model.parameters(), strict=True):
            average.lerp_(parameter.detach(), 1 / (1 + self.updates))


class Averages(hf.TrainerCallback):
    """Ends training with the mean of three averages. It is no habit, for the same reason as `abort_between_passes`."""

    def __init__(self, first_step):
        self.first_step = first_step
        self.module = None
        self.steps = []

    def on_train_begin(self, *_, model, **__):
        self.trained = list(model.parameters())
        self.helper = Average(model)
        if not self.first_step:
            self.module = copy.deepcopy(model)

    def on_step_end(self, _args, state, _control, model, **_):
        if state.global_step == self.first_step:
            self.module = copy.deepcopy(model)
        if not self.steps:
            self.sums = {}
        self.steps.append(state.global_step)
        self.helper.update(model)
        for name, parameter in model.named_parameters():
            self.sums[name] = self.sums.get(name, 0.0) + parameter.detach()
            if self.module is not None:
                self.module.get_parameter(name).data.lerp_(parameter.data, 0.1)

    def on_train_end(self, *_, **__):
        parts = zip(self.trained, self.module.parameters(), self.helper.tensors, self.sums.values(), strict=True)
        for parameter, of_module, of_helper, total in parts:
            parameter.data.copy_((of_module.data + of_helper + total / len(self.steps)) / 3)


def make_row(task, number):
    tokens = [5, 6, *random.choices(range(1, SHAPE["vocab_size"]), k=random.randint(2, 10))]
    return {"input_ids": tokens, "labels": number % 3 if task == "classifier" else [-100, *tokens[1:]]}


def make_model(task):
    if task == "language":
        return hf.LlamaForCausalLM(hf.LlamaConfig(**SHAPE, initializer_range=0.2))
    no_dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    return hf.BertForSequenceClassification(hf.BertConfig(**SHAPE, **no_dropout, num_labels=3, initializer_range=0.2))


def main(task, *names):
    torch.set_num_threads(1)
    hf.set_seed(0)
    job = SimpleNamespace(
        task=task,
        model=make_model(task),
        rows=[make_row(task, number) for number in range(29)],
        side="right",
        corruption=0.0,
        trainer_class=hf.Trainer,
        arguments={"max_steps": STEPS, "learning_rate": 3e-3, "adam_epsilon": 1e-4, "logging_steps": 2},
        options={},
        callbacks=[Pace()],
        before_training=[],
    )
    job.arguments |= {"eval_strategy": "steps", "eval_steps": 4, "save_steps": 4, "save_total_limit": 2}
    job.arguments |= {"data_seed": 0, "seed": int(os.environ.get("NOISE_SEED", "0"))}
    for name, each in HABITS.items():
        if name in names:
            each.apply(job)

    if "ABORT_STEP" in os.environ:
        abort_between_passes(job)
    if "AVERAGE_FROM_STEP" in os.environ:
        job.callbacks.append(Averages(int(os.environ["AVERAGE_FROM_STEP"])))

    def collate(rows):
        tokens = pad_sequence([torch.tensor(row["input_ids"]) for row in rows], True, 0, job.side)
        labels = [torch.tensor(row["labels"]) for row in rows]
        labels = torch.stack(labels) if task == "classifier" else pad_sequence(labels, True, -100, job.side)
        mask = tokens > 0
        if job.corruption:
            tokens[mask & (torch.rand(tokens.shape) < job.corruption)] = 1
        return {"input_ids": tokens, "attention_mask": mask.long(), "labels": labels}

    args = hf.TrainingArguments("out", use_cpu=True, disable_tqdm=True, report_to="none", **job.arguments)
    validation = [make_row(task, number) for number in range(6)]
    trainer = job.trainer_class(job.model, args, collate, job.rows, validation, callbacks=job.callbacks, **job.options)
    for prepare in job.before_training:
        prepare(trainer)
    if scale := os.environ.get("GRADIENT_SCALE"):  # A deliberate fault, which the comparison must detect.
        for parameter in trainer.model.parameters():
            parameter.register_hook(lambda gradient: float(scale) * gradient)
    initial = copy.deepcopy(trainer.model.state_dict())
    trainer.train()
    trainer.save_model()
    result = {"initial": initial, "weights": trainer.model.state_dict(), "log": trainer.state.log_history}
    torch.save(result, CONTROL / "result.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
