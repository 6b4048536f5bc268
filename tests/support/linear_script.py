"""A Trainer script whose gradients and training losses do not depend on its weights: `linear_script.py OPTIONS`.

Without compression, every mode of synchronization must therefore give the weights and the log of plain Python.
`OPTIONS` is a JSON object with some of the keys of `DEFAULTS`. The script writes result.pt and, on each worker, a trace
of its callbacks, both in the folder `$CONTROL`. While that has a file `hold`, the steps get ever slower.
A host dies in `$KILLED_STEP`, once another is a step ahead if that is possible. `$LAGGING_STEP` waits for that.
"""

import gc
import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
import transformers as hf

CONTROL = Path(os.environ.get("CONTROL", "."))
DEFAULTS = {
    "arguments": {},
    "requests": [],  # Each has a step, a rank or None for all, and a field of `TrainerControl`.
    "ahead": [],  # Each has a step, and the rank that must complete it before the other may begin it.
    "prunes": False,
    "saved_step": None,  # The first worker's callback saves the model in this step.
    "write": None,  # The kind of a callback's write, its event, and its first step.
    "nan_step": None,  # The second worker's gradient is NaN in this step,
    "other_batch_step": None,  # or it reads another batch.
    "counts_trips": False,
    "traces": True,
    "far_ahead": [],  # Each has a step, and the rank that must begin the second after it before the other begins it.
    "held_out": 4,
    "leader_step": None,  # The kill waits until a third host has computed this step.
    "loses_exchange": False,  # Whether the lagging host takes part in its step's exchange, but misses the result.
}
OPTIONS = DEFAULTS | json.loads(sys.argv[1])
trips = 0


def rank():
    return dist.get_rank() if dist.distributed_c10d.is_initialized() else 0


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.first = torch.nn.Linear(8, 8, bias=False)
        self.second = torch.nn.Linear(8, 8, bias=False)

    def forward(self, x, labels):
        value = (self.first(x) - 2 * self.second(x)).mean()
        if not self.training:
            (CONTROL / f"evaluated-{rank()}").touch()
        return (value - value.detach() + labels.mean() if self.training else value,)


def kill_host():
    (CONTROL.parent / "killed").touch()
    os.kill(os.getppid(), signal.SIGKILL)
    os.kill(os.getpid(), signal.SIGKILL)


def is_kill_due(step, control):
    if OPTIONS["leader_step"]:
        return any(CONTROL.parent.glob(f"*/computed-{OPTIONS['leader_step']}"))
    return control.should_log or any(CONTROL.parent.glob(f"*/began-{step + 1}-*"))


def wait_for_interruption():
    from trainingkit.trainer.kit import Kit

    kit = next(each for each in gc.get_objects() if type(each) is Kit)
    while not kit.session.membership.interrupted:
        time.sleep(0.01)


def fall_behind():
    """Fall behind the other hosts in the current step, until one of them is killed."""
    from trainingkit.core.errors import PeerLost
    from trainingkit.core.failpoints import add_handler

    def lose_exchange(name, _completed_steps):
        if name == "step.exchanged" and OPTIONS["loses_exchange"]:
            OPTIONS["loses_exchange"] = False
            wait_for_interruption()
            raise PeerLost("The last message was lost with its sender.")

    if OPTIONS["loses_exchange"]:
        add_handler(lose_exchange)
    elif OPTIONS["leader_step"]:
        wait_for_interruption()
    else:
        while not (CONTROL.parent / "killed").exists():
            time.sleep(0.01)


class Trace(hf.TrainerCallback):
    def write(self, event, state, model):
        weights = torch.cat([model.first.weight, model.second.weight]).flatten().tolist()
        with open(CONTROL / f"trace-{os.getpid()}", "a") as file:
            print(
                json.dumps({"event": event, "step": state.global_step, "weights": weights, "trips": trips}), file=file
            )

    def on_train_begin(self, *_, **__):
        print("The script is ready.", flush=True)

    def on_step_begin(self, args, state, control, **_):
        step = state.global_step + 1
        (CONTROL / f"began-{step}-{rank()}").touch()
        while [step, 1 - rank()] in OPTIONS["ahead"] and not (CONTROL / f"began-{step + 1}-{1 - rank()}").exists():
            time.sleep(0.01)
        if str(step) == os.environ.get("LAGGING_STEP"):
            fall_behind()

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        assert model.first.weight.grad is not None
        self.write("pre_optimizer_step", state, model)
        step = state.global_step + 1
        if "KILLED_STEP" not in os.environ:
            (CONTROL / f"computed-{step}").touch()
        if str(step) == os.environ.get("KILLED_STEP") and step % args.eval_steps == 0:
            kill_host()  # The update before an evaluation would wait for the lagging host.

    def on_optimizer_step(self, args, state, control, model, **_):
        self.write("optimizer_step", state, model)

    def on_step_end(self, args, state, control, model, **_):
        step = state.global_step
        print(f"The script took step {step}.", flush=True)
        if OPTIONS["prunes"]:
            model.first.weight.data[0] = 0
        self.write("step_end", state, model)
        if step == OPTIONS["saved_step"] and rank() == 0:
            torch.save(model.state_dict(), CONTROL / "saved.pt")
        for at_step, on_rank, name in OPTIONS["requests"]:
            if at_step == step and on_rank in (None, rank()):
                setattr(control, name, True)
        deadline = time.monotonic() + 0.1 * 1.5**step
        while (CONTROL / "hold").exists() and time.monotonic() < deadline:
            time.sleep(0.01)
        if str(step) == os.environ.get("KILLED_STEP"):
            while not is_kill_due(step, control):
                time.sleep(0.01)
            kill_host()


class Writer(hf.TrainerCallback):
    def __init__(self, kind, event, first_step):
        self.kind = kind
        self.first_step = first_step
        self.importance = torch.zeros(8, 8)
        setattr(self, event, self.write)

    def on_pre_optimizer_step(self, args, state, control, model, **_):
        self.importance += model.first.weight.grad.square()

    def write(self, args, state, control, model, **_):
        weight = model.first.weight.data
        if state.global_step == self.first_step and self.kind == "load":
            model.load_state_dict({name: torch.eye(8) + 1 for name in model.state_dict()})
        if state.global_step == self.first_step and self.kind == "reset_row":
            weight[1] = 0.5
        if state.global_step >= self.first_step and self.kind == "decay":
            weight.mul_(0.9)
        if state.global_step >= self.first_step and self.kind == "prune_by_gradient":
            weight[:, self.importance[0].argsort()[:3]] = 0


class Trainer(hf.Trainer):
    def get_batch_samples(self, *arguments):
        step = self.state.global_step + 1
        (CONTROL / f"read-{step}-{rank()}").touch()
        while [step, 1 - rank()] in OPTIONS["far_ahead"] and not (CONTROL / f"read-{step + 2}-{1 - rank()}").exists():
            time.sleep(0.01)
        batches, items = super().get_batch_samples(*arguments)
        factors = {OPTIONS["nan_step"]: torch.nan, OPTIONS["other_batch_step"]: 2.0}
        for batch in batches if rank() == 1 else ():
            batch["x"] *= factors.get(self.state.global_step + 1, 1.0)
        return batches, items


def count_round_trips():
    """Count the longest chain of collectives in which each starts after the previous one was awaited."""
    from trainingkit.sync.gradients.step_ddp import StepDDP

    started = {}
    wait = dist.Work.wait

    def counted(collective):
        def start(*arguments, **keywords):
            global trips  # noqa: PLW0603
            before = trips
            work = collective(*arguments, **keywords)
            started[work] = before
            if work is None:
                trips = before + 1
            return work

        return start

    def counted_wait(work, *arguments):
        global trips  # noqa: PLW0603
        trips = max(trips, started.pop(work, -1) + 1)
        return wait(work, *arguments)

    for name in ("all_gather", "all_reduce", "all_to_all_single", "broadcast"):
        setattr(dist, name, counted(getattr(dist, name)))
    StepDDP.exchange = counted(StepDDP.exchange)
    dist.Work.wait = counted_wait


def main():
    torch.set_num_threads(1)
    hf.set_seed(0)
    if OPTIONS["counts_trips"]:
        count_round_trips()
    rows = [{"x": torch.rand(8), "labels": torch.rand(())} for _ in range(8 * 23)]
    settings = {"max_steps": 30, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 4}
    settings |= {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0.0, "logging_steps": 5}
    settings |= {"eval_strategy": "steps", "eval_steps": 15, "save_steps": 15} | OPTIONS["arguments"]
    args = hf.TrainingArguments("out", use_cpu=True, disable_tqdm=True, report_to="none", **settings)
    trainer = Trainer(Model(), args, train_dataset=rows, eval_dataset=rows[: OPTIONS["held_out"]])
    if OPTIONS["traces"]:
        trainer.add_callback(Trace())
    else:  # The model stands for one from a library.
        from trainingkit.integrations.unchanged import user_code

        user_code.LIBRARIES |= {"__main__"}
    if OPTIONS["write"]:
        trainer.add_callback(Writer(*OPTIONS["write"]))
    trainer.train()
    torch.save(
        {"weights": trainer.model.state_dict(), "log": trainer.state.log_history, "rows": rows}, CONTROL / "result.pt"
    )


main()
