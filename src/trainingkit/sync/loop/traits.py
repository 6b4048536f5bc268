"""The table of what a training loop permits: which of its traits rule out hidden or local steps.

The guard and its driver collect a loop's traits, and `find_obstacle` gives the reason to stay synchronous.

Local steps are valid under five conditions, and each trait that rules them out violates one:

1. All ranks hold replicas of the same weights, and take the same steps with the same settings.
2. Gradients come from DDP's backward passes, and reach only their own model's optimizers.
3. Only `optimizer.step()` changes the model, apart from BatchNorm, and it starts from the values that it finds.
4. Passes outside training are occasional, and can borrow the shared weights if ranks must agree on them.
5. The ranks are interchangeable: their data and their optimizers do not keep pulling them in different directions.
"""

from __future__ import annotations

import enum
import itertools
from collections.abc import Collection, Iterable, Sequence

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.compat.ddp import is_under_join
from trainingkit.optim.trial_step import wraps_another_optimizer
from trainingkit.sync.local_steps.merge_optimizers import optimizer_parameters
from trainingkit.sync.parameters import trainable_by_name
from trainingkit.sync.script.drift import sample_elements
from trainingkit.sync.script.shard_optimizer import underlying_optimizer

COPY_DISTANCE = 0.2
"""An optimizer's tensor is a copy of a parameter if it differs by less than this fraction of the norm."""
INITIAL_WEIGHTS_KEY = "p0"
"""Prodigy stores the initial weights under this key, only to measure its distance from them."""


class Steps(enum.Flag):
    """The kinds of steps that do not wait for the network."""

    HIDDEN = enum.auto()
    LOCAL = enum.auto()
    BOTH = HIDDEN | LOCAL


class Trait(enum.Enum):
    """Something that a loop does, with the steps that it rules out and a clause that tells the user."""

    USES_JOIN = Steps.BOTH, "the loop uses DDP's join"
    MISSING_PARAMETERS = Steps.BOTH, "the optimizer lacks some trainable parameters"
    LINE_SEARCH = Steps.BOTH, "the optimizer computes several gradients per step"
    NESTED_OPTIMIZER = Steps.BOTH, "the optimizer wraps another one"
    SEVERAL_OPTIMIZERS = Steps.HIDDEN, "the model has several optimizers"
    SEVERAL_EXCHANGES = Steps.HIDDEN, "a step has several backward passes without no_sync"
    OWN_REDUCTION = Steps.BOTH, "the loop takes steps without DDP's gradient exchange"
    OPTIMIZER_COMMUNICATES = Steps.BOTH, "the optimizer runs collectives of its own"
    WRITES_WEIGHTS = Steps.BOTH, "the loop changes the weights outside optimizer.step()"
    STATEFUL_BUFFERS = Steps.BOTH, "training changes buffers other than BatchNorm's statistics"
    COMPARES_GRADIENTS = Steps.LOCAL, "the loop compares its gradients with a limit, so the ranks could disagree"
    TRAINS_ON_OWN_OUTPUTS = Steps.LOCAL, "the loop calls the model under no_grad or in eval mode as part of training"
    PARTIAL_EVALUATION = Steps.LOCAL, "all ranks evaluate parts of the model without calling it, so they could disagree"
    UNEQUAL_STEPS = Steps.LOCAL, "the ranks have disagreed on skipping a step"
    UNEQUAL_SETTINGS = Steps.LOCAL, "the ranks have disagreed on the learning rate"
    SUBGROUP = Steps.LOCAL, "the model's process group does not include all ranks"
    SHARED_WEIGHTS = Steps.LOCAL, "two parameters or two DDP modules share their weights"
    JOINT_GRADIENTS = Steps.LOCAL, "the loop clips or scales the gradients of several DDP modules together"
    OPAQUE_STATE = Steps.LOCAL, "the optimizer keeps its own copy of the weights, or state that cannot be averaged"
    PULLED_APART = Steps.LOCAL, "the ranks keep pulling the weights apart, as they do if each has another kind of data"

    def __init__(self, rules_out: Steps, clause: str) -> None:
        self.rules_out = rules_out
        self.clause = clause


def find_obstacle(traits: Collection[Trait], steps: Steps) -> str:
    """Return the reason why a loop with these traits cannot take such steps, or "" if it can."""
    return next((trait.clause for trait in Trait if trait in traits and steps in trait.rules_out), "")


def read_traits(ddp: DistributedDataParallel, optimizers: Sequence[Optimizer]) -> set[Trait]:
    """Return the traits that the model and its optimizers show without watching a step."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    optimized = {parameter for group in groups for parameter in group["params"]}
    originals = list(map(underlying_optimizer, optimizers))
    applies = {
        Trait.USES_JOIN: is_under_join(ddp),
        Trait.MISSING_PARAMETERS: not optimized.issuperset(trainable_by_name(ddp.module).values()),
        Trait.LINE_SEARCH: any(isinstance(optimizer, torch.optim.LBFGS) for optimizer in originals),
        Trait.NESTED_OPTIMIZER: any(map(wraps_another_optimizer, originals)),
        Trait.SEVERAL_OPTIMIZERS: len(optimizers) > 1,
    }
    return {trait for trait in applies if applies[trait]}


def share_memory(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether two parameters share memory, as after tying them through `.data`."""
    spans = sorted((weight.data_ptr(), weight.nbytes) for weight in parameters if weight.data_ptr())
    return any(start + size > following for (start, size), (following, _) in itertools.pairwise(spans))


def copies_weights(optimizer: Optimizer) -> bool:
    """Return whether an optimizer keeps weights in its state, as schedule-free ones do. Sync rounds would miss them."""
    original = underlying_optimizer(optimizer)
    if callable(getattr(original, "eval", None)):
        return True
    stateful = [weight for weight in optimizer_parameters(optimizer) if weight.numel() and optimizer.state.get(weight)]
    if not stateful or type(original).__module__.startswith("torch.optim."):
        return False
    largest = max(stateful, key=torch.Tensor.numel)
    weights = sample_elements(largest).float().cpu()
    values = [value for key, value in optimizer.state[largest].items() if key != INITIAL_WEIGHTS_KEY]
    tensors = [value for value in values if type(value) is torch.Tensor and value.shape == largest.shape]
    return any(
        weights.dist(sample_elements(tensor).float().cpu()) < COPY_DISTANCE * weights.norm() for tensor in tensors
    )
