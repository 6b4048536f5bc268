"""DDP training loops that are drawn from independent traits, and run under plain DDP, `launch` or `compress`."""

import contextlib
import copy
import io
import random
from dataclasses import dataclass, field, replace
from types import SimpleNamespace
from unittest import mock

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_pre_hook

import trainingkit
from trainingkit.integrations.launched import replicas

STEPS = 36
SEPARATE_STEPS = 90
"""Ranks with separate data train for longer, so that their pull shows."""
WIDTH = 16
EVALUATION_STEPS = 5
LAST_PHASE_STEPS = 6
CHOICES = {
    "wrappers": ("one", "one", "two", "expert", "critic"),
    "groups": ("world", "world", "new_group"),
    "optimizers": ("joint", "joint", "separate", "toggled"),
    "algorithm": ("adamw", "adamw", "sgd"),
    "call": ("wrapper", "wrapper", "forward", "closure"),
    "accumulation": ("none", "none", "no_sync", "synchronized"),
    "ddp_option": ("", "", "gradient_as_bucket_view", "find_unused_parameters"),
    "evaluation": ("wrapper", "module", "parts", "training_mode", "with_gradients", "sharded"),
    "split": (*["shuffled"] * 9, "separate"),
    "ending": ("evaluate_first", "save_first", "restore_best", "copy_best", "fit_head"),
}
READS = (
    "average",
    "save_alone",
    "evaluate_alone",
    "evaluate_average",
    "read_gradients",
    "frozen_pass",
    "pseudo_labels",
)
WRITES = ("rollback", "reset_head", "broadcast", "clamp", "decay", "prune", "perturb", "lookahead", "tie")
UPDATES = ("clip", "skip", "reset_state", "new_optimizer", "schedule", "eval_mode")
PHASES = ("new_head", "rewrap", "unfreeze", "train_alone")
HABITS = (*READS, *WRITES, *UPDATES, *PHASES)


@contextlib.contextmanager
def launched(codec, *, checks_drift=False):
    """Patch DDP as a worker of `launch` does, and yield the list of its notices."""
    notices = []
    with contextlib.ExitStack() as undo:
        undo.enter_context(mock.patch.object(replicas, "notify", notices.append))
        undo.enter_context(
            mock.patch.object(replicas, "report_difference", lambda text, *_, **__: notices.append(text))
        )
        comparison = SimpleNamespace(compare=lambda *_, **__: None)
        models = replicas.Replicas(codec, comparison, undo, sends_only_differences=True)
        if checks_drift:
            undo.enter_context(register_optimizer_step_pre_hook(lambda optimizer, *_: models.before_step(optimizer)))
        yield notices
        models.release()


@dataclass(frozen=True)
class Traits:
    """One value of each of `CHOICES`, and the step at which each habit begins."""

    wrappers: str = "one"
    groups: str = "world"
    optimizers: str = "joint"
    algorithm: str = "adamw"
    call: str = "wrapper"
    accumulation: str = "none"
    ddp_option: str = ""
    evaluation: str = "wrapper"
    split: str = "shuffled"
    ending: str = "evaluate_first"
    habits: dict = field(default_factory=dict)
    period: int = 4
    sets_to_none: bool = True

    @classmethod
    def draw(cls, seed):
        source = random.Random(seed)
        choices = {name: source.choice(values) for name, values in CHOICES.items()}
        habits = {name: source.choice([0, *range(0, 20)]) for name in source.sample(HABITS, source.randint(1, 3))}
        return cls(**choices, habits=habits, period=source.choice((2, 3, 4, 6)))

    def for_compress(self):
        """Return the nearest traits that `compress` documents: one wrapper and one optimizer, from start to end."""
        habits = {name: step for name, step in self.habits.items() if name not in (*PHASES, "new_optimizer", "tie")}
        wrappers = "one" if self.wrappers == "two" else self.wrappers
        return replace(self, wrappers=wrappers, optimizers="joint", habits=habits)


class Backbone(nn.Module):
    def __init__(self):
        super().__init__()
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.first = nn.Linear(WIDTH, WIDTH)
        self.second = nn.Linear(WIDTH, WIDTH)

    def forward(self, inputs, *, is_frozen=False):
        features = self.frozen(inputs)
        return features if is_frozen else features + self.first(inputs) + self.second(inputs).tanh()


class Loop:
    """One rank's script.

    Attributes:
        passes: The weights that each layer has used in each training pass.
        decisions: The values that DDP makes equal on all ranks, and on which the script bases decisions.
        compared: The weights and their moving average after each step.
        writes: For each step in which the script wrote weights, the number of earlier entries in `passes`.
        reproduced: Pairs of values that must be equal, such as an evaluation and that of a reloaded checkpoint.
    """

    def __init__(self, traits, *, has_equal_data):
        torch.manual_seed(0)
        self.traits = traits
        self.rank = dist.get_rank()
        self.has_equal_data = has_equal_data
        self.data = torch.Generator().manual_seed(1 if has_equal_data else 1 + self.rank)
        self.passes = []
        self.decisions = []
        self.compared = []
        self.writes = {}
        self.reproduced = []
        self.history = []
        self.step = 0
        self.is_separate = traits.split == "separate" and not has_equal_data
        self.steps = SEPARATE_STEPS if self.is_separate else STEPS
        self.model = nn.Sequential(Backbone(), nn.Linear(WIDTH, 4))
        self.critic = nn.Linear(4, 4)
        self.teacher = torch.randn(WIDTH, 4) / 4
        self.validation = torch.randn(240, WIDTH)
        # The hosts' labels contradict each other, and their mean is the truth.
        self.label_bias = torch.randn(WIDTH, 4) / 2 * (self.rank - (dist.get_world_size() - 1) / 2) * self.is_separate
        if "tie" in traits.habits:
            self.model[0].second.weight.data = self.model[0].first.weight.data
        # Experts that mirror each other give the backbone equal gradients on all ranks.
        self.sign = -1 if traits.wrappers == "expert" and self.rank % 2 else 1
        self.reset_head()
        self.group = dist.new_group() if traits.groups == "new_group" else None
        self.wrap()
        self.create_optimizers()
        if traits.wrappers == "critic":
            self.wrapped_critic = DistributedDataParallel(self.critic)
            self.critic_optimizer = torch.optim.SGD(self.critic.parameters(), 0.2)
        self.average = self.read_weights()
        self.initial_loss = self.validate(copy.deepcopy(self.model))

    def begins(self, habit, delay=0):
        return self.traits.habits.get(habit) == self.step - delay

    def does(self, habit):
        return habit in self.traits.habits and self.traits.habits[habit] <= self.step

    def wrap(self):
        options = {self.traits.ddp_option: True} if self.traits.ddp_option else {}
        if self.traits.optimizers == "toggled":
            options["find_unused_parameters"] = True
        if self.traits.wrappers == "expert":
            self.model._ddp_params_and_buffers_to_ignore = ["1.weight", "1.bias"]
        parts = list(self.model) if self.traits.wrappers == "two" else [self.model]
        self.wrappers = [DistributedDataParallel(part, process_group=self.group, **options) for part in parts]

    def create_optimizers(self):
        parts = [list(part.parameters()) for part in self.model]
        if self.traits.optimizers == "toggled":
            parameters = list(self.model.parameters())
            parts = [parameters[::2], parameters[1::2]]
        groups = [{"params": part} for part in parts]
        by_optimizer = [groups] if self.traits.optimizers == "joint" else [[group] for group in groups]
        if self.traits.algorithm == "adamw":
            self.optimizers = [torch.optim.AdamW(own, 0.01, betas=(0.5, 0.99), eps=1e-4) for own in by_optimizer]
        else:
            self.optimizers = [torch.optim.SGD(own, 0.1, momentum=0.5) for own in by_optimizer]

    def reset_head(self):
        for weight in self.model[1].parameters():
            weight.data.copy_(self.sign * torch.randn_like(weight) / 8)

    def read_weights(self):
        return [weight.detach().clone() for weight in self.model.parameters()]

    def write_weights(self, values):
        for weight, value in zip(self.model.parameters(), values, strict=True):
            weight.data.copy_(value)

    def call_wrappers(self, inputs):
        for wrapper in self.wrappers:
            inputs = wrapper.forward(inputs) if self.traits.call == "forward" else wrapper(inputs)
        return inputs

    def backward(self, call, factor=1.0):
        inputs = torch.randn(64, WIDTH, generator=self.data)
        targets = inputs @ (self.teacher + self.label_bias)
        with torch.no_grad():
            if self.does("frozen_pass"):
                targets += 0.01 * self.model[0](inputs, is_frozen=True)[:, :4]
            # On equal inputs, a late pass of this kind is an evaluation until it has recurred.
            if self.does("pseudo_labels") or (self.has_equal_data and "pseudo_labels" in self.traits.habits):
                targets.lerp_(self.sign * self.model(inputs), 0.2)
        with contextlib.ExitStack() as hooks:
            for layer in (self.model[0].first, self.model[0].frozen, self.model[1], self.critic):
                hooks.enter_context(layer.register_forward_hook(self.record_pass))
            errors = self.sign * call(inputs) - targets
            loss = errors.square().mean()
            if self.traits.wrappers == "critic":
                loss = loss + 0.2 * self.critic(errors).square().mean()
        (factor * loss).backward()

    def record_pass(self, layer, *_):
        self.passes.append(layer.weight.detach().flatten().clone())

    def compute_gradients(self):
        self.model.zero_grad()
        factor = 1.0 if self.traits.accumulation == "none" else 0.5
        if self.traits.accumulation != "none":
            with contextlib.ExitStack() as contexts:
                for wrapper in self.wrappers if self.traits.accumulation == "no_sync" else ():
                    contexts.enter_context(wrapper.no_sync())
                self.backward(self.call_wrappers, factor)
        self.backward(self.call_wrappers, factor)
        trained = [weight for weight in self.model.parameters() if weight.grad is not None]
        if self.does("perturb"):
            self.writes.setdefault(self.step, len(self.passes))
            backup = self.read_weights()
            for weight in trained:
                weight.data.add_(weight.grad, alpha=0.05)
            self.model.zero_grad()
            self.backward(self.call_wrappers)
            self.write_weights(backup)
        if self.does("read_gradients"):
            dist.all_reduce(trained[0].grad.norm())
        if self.does("clip"):
            nn.utils.clip_grad_norm_(self.model[0].parameters() if self.traits.wrappers == "expert" else trained, 0.5)

    def update(self, optimizers):
        first, *others = optimizers
        if self.does("skip") and self.step % 7 == 0:
            self.compute_gradients()
            return
        if self.traits.call == "closure":
            first.step(self.compute_gradients)
        else:
            self.compute_gradients()
            first.step()
        for optimizer in others:
            optimizer.step()

    def take_step(self):
        self.model.train(not self.does("eval_mode"))
        if self.traits.wrappers == "critic":
            inputs = torch.randn(64, 4, generator=self.data)
            self.critic.zero_grad()
            (self.wrapped_critic(inputs) - inputs).square().mean().backward()
            self.critic_optimizer.step()
        if self.traits.optimizers != "toggled":
            self.update(self.optimizers)
            return
        for active, idle in (self.optimizers, reversed(self.optimizers)):
            toggled = nn.ParameterList(weight for weight in idle.param_groups[0]["params"] if weight.requires_grad)
            toggled.requires_grad_(False)
            self.update([active])
            toggled.requires_grad_(True)

    def change_phase(self):
        if self.begins("new_head"):
            self.pretrained = self.model, self.wrappers
            self.model = nn.Sequential(self.model[0], nn.Linear(WIDTH, 4))
            self.reset_head()
        if self.begins("unfreeze"):
            self.model.requires_grad_(True)
        if any(map(self.begins, ("new_head", "unfreeze", "rewrap"))):
            self.wrap()
        if self.begins("new_head") or self.begins("new_optimizer"):
            self.create_optimizers()
        for optimizer in self.optimizers:
            if self.begins("reset_state"):
                optimizer.state.clear()
            for group in optimizer.param_groups if self.does("schedule") else ():
                group["lr"] *= 0.97

    def write(self):
        stateful = [self.model, *self.optimizers]
        matrix = self.model[0].first.weight.data
        if self.begins("rollback"):
            self.checkpoint = copy.deepcopy([part.state_dict() for part in stateful])
            self.teacher.neg_()
        if self.begins("rollback", delay=6):
            self.teacher.neg_()
            for part, state in zip(stateful, self.checkpoint, strict=True):
                part.load_state_dict(state)
        if self.begins("reset_head"):
            self.reset_head()
        if self.begins("broadcast"):
            dist.broadcast(matrix, 0)
        if self.does("clamp"):
            matrix.clamp_(-0.2, 0.2)
        if self.does("decay"):
            matrix.mul_(0.99)
        if self.begins("prune"):
            self.mask = self.choose_mask()
        if self.does("prune"):
            matrix.mul_(self.mask)
        if self.begins("lookahead"):
            self.slow = matrix.clone()
        if self.does("lookahead") and self.step % 4 == 0:
            matrix.copy_(self.slow.lerp_(matrix, 0.5))

    def read(self):
        if self.does("average") or "evaluate_average" in self.traits.habits:
            for average, weight in zip(self.average, self.model.state_dict().values(), strict=True):
                average.lerp_(weight, 0.1)
        if self.step % EVALUATION_STEPS != EVALUATION_STEPS - 1:
            return
        self.model.train(self.traits.evaluation == "training_mode")
        loss = self.evaluate()
        # Writes are aligned at the next training pass, or one step later if only some ranks notice them.
        if not self.begins("broadcast", delay=1):
            self.decisions.append(loss)
        with torch.no_grad():
            if self.does("evaluate_average"):
                backup = self.read_weights()
                self.write_weights(self.average)
                self.decisions.append(self.validate(self.model) == self.validate(copy.deepcopy(self.model)))
                self.write_weights(backup)
            if self.does("evaluate_alone") and self.rank == 0:
                self.validate(self.model)
        if self.does("save_alone") and self.rank == 0:
            torch.save((self.model, self.model.state_dict(), self.optimizers[0].state_dict()), io.BytesIO())
        if self.does("save_alone") or self.does("evaluate_alone"):
            dist.barrier()

    def choose_mask(self):
        return self.model[0].first.weight.abs() > 0.05

    def validate(self, call, rows=slice(None)):
        inputs = self.validation[rows]
        return (self.sign * call(inputs) - inputs @ self.teacher).square().mean().item()

    def evaluate(self):
        kind = self.traits.evaluation
        with torch.set_grad_enabled(kind == "with_gradients"):
            if kind == "sharded" or self.traits.wrappers == "expert":
                loss = torch.tensor(self.validate(self.model, slice(self.rank, None, dist.get_world_size())))
                dist.all_reduce(loss)
                return loss.item()
            if kind == "parts":
                return self.validate(lambda inputs: self.model[1](self.model[0](inputs)))
            return self.validate(self.call_wrappers if kind == "wrapper" else self.model)

    def reload(self):
        """Save the model, and return a new one from that checkpoint."""
        file = io.BytesIO()
        torch.save(self.model.state_dict(), file)
        with torch.random.fork_rng():
            saved = nn.Sequential(Backbone(), nn.Linear(WIDTH, 4))
        saved.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
        return saved

    @torch.no_grad()
    def check_checkpoint(self):
        saved = self.reload() if self.traits.ending == "save_first" else None
        reported = self.validate(self.model.eval())
        self.reproduced.append((reported, self.validate(saved or self.reload())))

    def diverge_and_restore(self):
        """Ruin the model, restore it, and take steps that change nothing. Sync rounds must not undo the restoring."""
        best = self.reload()
        self.traits = replace(self.traits, habits={})
        self.teacher.neg_()
        for _ in range(8):
            self.take_step()
        self.teacher.neg_()
        if self.traits.ending == "restore_best":
            self.model.load_state_dict(best.state_dict())
        else:
            self.write_weights([weight.detach() for weight in best.parameters()])
        for optimizer in self.optimizers:
            for group in optimizer.param_groups:
                group["lr"] = 0.0
        for _ in range(8):
            self.take_step()
        self.settle()
        self.reproduced.append((self.validate(best), self.validate(self.reload())))

    @torch.no_grad()
    def fit_head(self):
        features = self.model.eval()[0](self.validation)
        head = torch.linalg.lstsq(features, self.validation @ self.teacher).solution
        losses = [self.validate(lambda _: features @ head), self.validate(lambda rows: self.reload()[0](rows) @ head)]
        self.reproduced.append(losses)

    def teach_something_new(self, settings):
        """Change the task for a few last steps. Return the loss on it before them, and that of the saved model."""
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        for group, (lr, _) in zip(groups, settings, strict=True):
            group["lr"] = lr
        self.teacher += torch.randn(WIDTH, 4, generator=torch.Generator().manual_seed(0)) / 4
        before = self.validate(self.reload())
        for _ in range(LAST_PHASE_STEPS):
            self.step += 1
            self.take_step()
        saved = self.validate(self.reload()) if self.rank == 0 else None
        dist.barrier()
        self.settle()
        return before, saved

    def validate_own_weights(self):
        """Return the loss of the weights with which this rank would continue to train."""
        with contextlib.ExitStack() as stack:
            for wrapper in self.wrappers:
                if hasattr(wrapper, "launched_replica"):
                    stack.enter_context(wrapper.launched_replica.target.sync.guard.merging())
            twin = copy.deepcopy(self.model)  # It may get the latest weights.
            twin.load_state_dict(dict(self.model.named_parameters()))
            return self.validate(twin)

    def settle(self):
        """Do what the way in asks of a script after its last step."""

    def train(self):
        for step in range(self.steps):
            self.step = step
            self.change_phase()
            self.take_step()
            self.read()
            if self.step % (2 * EVALUATION_STEPS) == EVALUATION_STEPS - 1:
                self.check_checkpoint()
            before = flatten(self.model.parameters())
            self.compared.append(flatten([self.model[0].first.weight, self.average[2]]))
            self.write()
            self.history.append(flatten(self.model.parameters()))
            # These writes change DDP's weights, but may leave the older, shared ones as they are.
            may_be_unseen = self.does("clamp") or (self.does("lookahead") and self.step % 4 == 0)
            if not torch.equal(before, self.history[-1]) or may_be_unseen:
                self.writes.setdefault(self.step, len(self.passes))
        passes = list(self.passes)
        final_weights = flatten(self.reload().parameters())
        groups = [group for optimizer in self.optimizers for group in optimizer.param_groups]
        settings = [(group["lr"], group["weight_decay"]) for group in groups]
        own_loss = None
        if self.traits.ending in ("restore_best", "copy_best"):
            own_loss = self.validate_own_weights()  # The saved weights are about to replace them.
            self.settle()
            self.diverge_and_restore()
        self.label_bias.zero_()  # A rank that trains alone on biased labels gets worse the faster it learns.
        for _ in range(6 if "train_alone" in self.traits.habits and self.rank == 0 else 0):
            self.model.zero_grad(set_to_none=self.traits.sets_to_none)
            self.backward(self.model.train())
            for optimizer in self.optimizers:
                optimizer.step()
        if self.traits.ending == "fit_head":
            self.fit_head()
        self.check_checkpoint()
        own_loss = own_loss or self.validate_own_weights()
        self.settle()
        dist.barrier()
        result = {
            "passes": [weights.numpy() for weights in passes],
            "writes": self.writes,
            "final_weights": final_weights,
            "history": torch.stack(self.history),
            "compared": torch.stack(self.compared),
            "reproduced": self.reproduced,
            "decisions": self.decisions,
            "settings": settings,
            "initial_loss": self.initial_loss,
            "own_loss": own_loss,
            "loss": self.validate(self.reload()),
        }
        if "train_alone" not in self.traits.habits:  # That habit has left plain DDP's replicas unequal.
            result["last_phase"] = self.teach_something_new(settings)
        return result


class CompressedLoop(Loop):
    """The same script with calls of `compress` and `settle`. It saves its last phase before it settles."""

    def __init__(self, traits, codec, *, has_equal_data):
        super().__init__(traits, has_equal_data=has_equal_data)
        self.sync = trainingkit.compress(self.wrappers[0], codec, optimizer=self.optimizers[0])

    def settle(self):
        self.sync.settle()

    def choose_mask(self):
        """Read `state_dict()`, as the manual advises. A rank's own ones would give each rank another mask."""
        return self.model.state_dict()["0.first.weight"].abs() > 0.05


def flatten(tensors):
    return torch.cat([tensor.detach().flatten() for tensor in tensors])
