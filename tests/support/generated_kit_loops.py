"""Training loops that are drawn from independent traits, and run under plain DDP or with `attach`.

`Script` holds what such a loop shares with the callbacks of `generated_trainers`: the task, the habits, and the checks
that a user could make within one rank.
"""

import contextlib
import random
from dataclasses import dataclass, field
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from support.slow_link import pretend_link
from trainingkit.core.errors import ConfigError
from trainingkit.sync.local_steps.rounds import Rounds

WIDTH = 32
CLASSES = 8
BATCH = 32
EVALUATION_STEPS = 8
SPARSE = "stream(4, tau=3, keep=0.5)|topk(0.125, chunk=32)|int2"
CHOICES = {
    "codec": ("auto", "auto", "stream(3)|all|int4", SPARSE),
    "split": (*["shuffled"] * 8, "skewed", "classes"),
    "algorithm": (*["adamw"] * 5, *["sgd"] * 3, "averaging", "master"),
    "accumulation": (1, 1, 2),
    "evaluation": ("own", "library"),
    "saves_first": (False, True),
}
READS = ("average", "evaluate_average", "evaluate_alone", "plateau", "settle", "snapshot")
RARE_WRITES = ("rollback", "restore_at_end", "reset_head", "reset_row")
FREQUENT_WRITES = ("clamp", "decay", "prune")
HABITS = (*READS * 2, *RARE_WRITES, *FREQUENT_WRITES)


@dataclass(frozen=True)
class Traits:
    """One value of each of `CHOICES`, and the step after which each habit begins."""

    codec: str = "auto"
    split: str = "shuffled"
    algorithm: str = "adamw"
    accumulation: int = 1
    evaluation: str = "own"
    saves_first: bool = False
    habits: dict = field(default_factory=dict)

    @classmethod
    def draw(cls, seed):
        source = random.Random(seed)
        choices = {name: source.choice(values) for name, values in CHOICES.items()}
        habits = {name: source.randint(1, 18) for name in source.sample(HABITS, source.randint(1, 2))}
        return cls(**choices, habits=habits)

    @property
    def steps(self):
        if self.split == "classes":  # Such ranks need longer to pull apart.
            return 160
        # A rollback to the shared weights also discards the steps that they lack, about ten with this codec.
        if self.codec == SPARSE and "rollback" in self.habits:
            return 64
        return 48


class AveragingAdam(torch.optim.Adam):
    """Keeps a copy of the weights in its state, but never trains from it."""

    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        for weight in self.param_groups[0]["params"]:
            self.state[weight]["copy"] = weight.clone()


class MasterAdam(AveragingAdam):
    """Starts each step from its copy of the weights, as optimizers for 16-bit models do."""

    @torch.no_grad()
    def step(self, closure=None):
        for weight in self.param_groups[0]["params"]:
            weight.copy_(self.state[weight].get("copy", weight))
        super().step()


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Linear(WIDTH, 64)
        self.head = nn.Linear(64, CLASSES)

    def forward(self, rows, labels):
        return {"loss": nn.functional.cross_entropy(self.head(self.body(rows).relu()), labels)}


class Script:
    """One rank's model, data and habits.

    Attributes:
        decisions: The values that DDP makes equal on all ranks.
        faults: The guarantees that this rank has seen broken.
    """

    def __init__(self, traits, rank):
        torch.manual_seed(0)
        self.traits = traits
        self.rank = rank
        self.step = 0
        self.decisions = []
        self.faults = []
        self.updates = []
        self.model = Classifier()
        self.spare = Classifier()
        self.topics = torch.randn(4 * CLASSES, WIDTH)
        self.topics[:, :2] = 0.0
        self.validation = self.draw(512)
        self.initial = self.read_weights()
        self.average = self.read_weights()
        self.written = {}
        self.optimizer = self.create_optimizer()
        self.optimizer.register_step_post_hook(self.record_update)
        self.plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(self.optimizer, factor=0.9, patience=0, threshold=0.1)

    def create_optimizer(self):
        if self.traits.algorithm == "sgd":
            return torch.optim.SGD(self.model.parameters(), 0.3, momentum=0.5)
        kind = {"adamw": torch.optim.AdamW, "averaging": AveragingAdam, "master": MasterAdam}[self.traits.algorithm]
        return kind(self.model.parameters(), 0.01, betas=(0.5, 0.99))

    def draw(self, size, rank=None):
        kinds = torch.randint(len(self.topics), (size,))
        if rank is not None:
            is_own = torch.rand(size) < {"shuffled": 0.0, "skewed": 0.4, "classes": 1.0}[self.traits.split]
            kinds = torch.where(is_own, kinds // 2 * 2 + rank, kinds)
        rows = 0.6 * (self.topics[kinds] + torch.randn(size, WIDTH))
        if rank is not None:
            rows[:, rank] = 0.0  # Only the other rank's data can train this column.
        return {"rows": rows, "labels": kinds % CLASSES}

    def record_update(self, *_):
        self.updates.append(self.model.body.weight.detach().clone())

    def begins(self, habit, delay=0):
        return self.traits.habits.get(habit) == self.step - delay

    def does(self, habit):
        return habit in self.traits.habits and self.traits.habits[habit] <= self.step

    def read_weights(self):
        return {name: weight.clone() for name, weight in self.model.state_dict().items()}

    @torch.no_grad()
    def validate(self, model):
        loss = model.eval()(**self.validation)["loss"].item()
        model.train()
        return loss

    def reload(self, checkpoint):
        self.spare.load_state_dict(checkpoint)
        return self.validate(self.spare)

    def check_checkpoint(self, checkpoint, reported):
        if (reloaded := self.reload(checkpoint)) != pytest.approx(reported, rel=1e-5):
            self.faults.append(f"step {self.step} reports {reported:.5f}, and saves {reloaded:.5f}")

    def check_written(self):
        """Check that the model still holds what the script has written."""
        for name, values in self.written.items():
            if not torch.equal(self.model.get_parameter(name)[: len(values)], values):
                self.faults.append(f"the write to {name} after step {self.step} is lost")
        self.written = {}

    def load(self, weights):
        for name, values in weights.items():
            self.model.get_parameter(name).data[: len(values)] = values
        self.written |= weights

    def write(self):
        matrix = self.model.body.weight.data
        if self.does("clamp"):
            matrix.clamp_(-0.25, 0.25)
        if self.does("decay"):
            matrix.mul_(0.995)
        if self.begins("prune"):
            self.mask = matrix.abs() > 0.03
        if self.does("prune"):
            matrix.mul_(self.mask)
        if self.begins("rollback"):
            self.earlier = self.read_weights()
        if self.begins("rollback", delay=4):
            self.load(self.earlier)
        if self.begins("reset_head"):
            self.load({name: self.initial[name] for name in ("head.weight", "head.bias")})
        if self.begins("reset_row"):
            self.load({"body.weight": self.initial["body.weight"][:1]})
        if self.does("restore_at_end") and self.step == self.traits.steps - 4:
            self.best = self.read_weights()
        if self.does("restore_at_end") and self.step == self.traits.steps:
            self.load(self.best)

    def read(self):
        if self.does("average") or self.does("evaluate_average"):
            for name, weight in self.model.named_parameters():
                self.average[name].lerp_(weight.detach(), 0.2)
            self.decisions.append(self.average["body.weight"].sum().item())
        if self.step % EVALUATION_STEPS:
            return
        if self.does("evaluate_average"):
            backup = self.read_weights()
            self.model.load_state_dict(self.average)
            self.check_checkpoint(self.average, self.evaluate())
            self.model.load_state_dict(backup)
        if self.does("evaluate_alone") and self.rank == 0:
            self.validate(self.model)
        checkpoint = self.read_weights() if self.traits.saves_first else None
        loss = self.evaluate()
        self.check_checkpoint(checkpoint or self.read_weights(), loss)
        if self.does("plateau"):
            self.plateau.step(loss)
        self.decisions += [loss, self.optimizer.param_groups[0]["lr"]]

    def evaluate(self):
        return self.validate(self.model)

    def summarize(self):
        self.check_written()
        late_progress = self.updates[-1] - self.updates[len(self.updates) // 2]
        if late_progress.norm(dim=0).min() < 1e-5:
            self.faults.append("the optimizer's results gain nothing from the other rank's data")
        loss = self.reload(self.read_weights())
        decisions = [*self.decisions, loss]
        return {"loss": loss, "initial_loss": self.reload(self.initial), "decisions": decisions, "faults": self.faults}


class PlainLoop(Script):
    def list_batches(self):
        torch.manual_seed(1 + self.rank)
        accumulation = self.traits.accumulation
        return [self.draw(BATCH // accumulation, self.rank) for _ in range(self.traits.steps * accumulation)]

    def compute_loss(self, model, batch):
        self.check_written()
        return model(**batch)["loss"]

    def end_step(self):
        self.step += 1
        self.read()
        self.write()

    def train(self, _folder):
        wrapped = DistributedDataParallel(self.model)
        for count, batch in enumerate(self.list_batches(), start=1):
            (self.compute_loss(wrapped, batch) / self.traits.accumulation).backward()
            if count % self.traits.accumulation == 0:
                self.optimizer.step()
                self.optimizer.zero_grad()
                self.end_step()
        return self.summarize()


class AttachedLoop(PlainLoop):
    def evaluate(self):
        if self.traits.evaluation == "own":
            return super().evaluate()
        shard = {name: values[self.rank :: 2] for name, values in self.validation.items()}
        return self.kit.evaluate([shard])["loss"]

    def train(self, folder):
        settings = {
            "run": {"folder": str(folder), "log_every": 0},
            "sync": {"codec": self.traits.codec},
            "step": {"accumulate": self.traits.accumulation, "clip_norm": 0.0},
        }
        with trainingkit.attach(self.model, self.optimizer, settings) as self.kit:
            for batch in self.kit.batches(self.list_batches()):
                self.kit.step(self.compute_loss, batch)
                if self.kit.step_number == self.step:
                    self.decisions.append(self.model.head.weight.sum().item())
                    continue
                if self.begins("settle"):
                    self.kit.settle()
                if self.does("snapshot") and self.step % 12 == 0:
                    self.kit.request_save()
                self.end_step()
        return self.summarize()


@contextlib.contextmanager
def counting_streamed_steps():
    """Yield a list with an entry for each local step that has not waited for a merge."""
    steps = []
    step_done = Rounds.step_done

    def count(rounds, step, *options):
        if any(fragment.in_flight for fragment in rounds.fragments):
            steps.append(step)
        step_done(rounds, step, *options)

    with mock.patch.object(Rounds, "step_done", count):
        yield steps


def train_both_ways(context, plain_kind, kind, traits):
    plain = plain_kind(traits, context.rank).train(context.tmp / f"plain-{context.rank}")
    with (
        pretend_link(context, 200.0),
        counting_streamed_steps() as streamed,
        mock.patch("trainingkit.report.page.print_run_and_report"),
    ):
        try:
            ours = kind(traits, context.rank).train(context.tmp / "ours")
        except ConfigError as error:
            return plain, {"refusal": str(error)}
    dist.barrier()
    return plain, ours | {"streamed": len(streamed)}


def check_script(pool, plain_kind, kind, traits):
    """Compare a script on two ranks with its plain run, and return whether most of its steps have streamed."""
    print(traits)
    results = pool.run(train_both_ways, 2, plain_kind, kind, traits)
    _, first = results[0]
    if traits.algorithm == "master" and traits.codec != "auto" and "refusal" in first:
        assert all("The optimizer MasterAdam" in ours["refusal"] for _, ours in results)
        return False
    print(
        "The loss is",
        first.get("loss"),
        "against",
        results[0][0]["loss"],
        "after",
        first.get("streamed"),
        "streamed steps",
    )
    # A named codec cannot exchange gradients. Merging after every step recovers only a part of the loss.
    only_merges = traits.split == "classes" and traits.codec != "auto"
    for plain, ours in results:
        assert ours.get("refusal") is None, ours["refusal"]
        assert ours["faults"] == plain["faults"] == [], (ours["faults"], plain["faults"])
        is_as_good = ours["loss"] < 1.25 * plain["loss"] + 0.02 * plain["initial_loss"]
        has_stopped_streaming = ours["streamed"] < 0.75 * traits.steps and ours["loss"] < 2 * plain["loss"]
        assert is_as_good or (only_merges and has_stopped_streaming), (ours["loss"], plain["loss"])
        assert ours["decisions"] == first["decisions"], "the ranks disagree"
    return first["streamed"] > traits.steps / 2
