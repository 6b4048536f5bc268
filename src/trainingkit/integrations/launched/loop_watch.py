"""Watch every step of a launched script, to find its optimizers and its `sync.loop_traits`."""

from __future__ import annotations

import ast
import contextlib
import inspect
import itertools
import math
import re
import sys
import textwrap
import traceback
import weakref
from collections.abc import Callable, Iterable
from types import CodeType

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from trainingkit.compat.distributed import count_collectives
from trainingkit.compat.modules import buffer_table
from trainingkit.sync.alignment import persistent_buffers
from trainingkit.sync.local_steps.merge_optimizers import can_merge_state, optimizer_parameters
from trainingkit.sync.loop_traits import Trait, read_traits
from trainingkit.sync.modes.hidden import BATCH_NORMS
from trainingkit.sync.modes.synchronous import SynchronousMode
from trainingkit.sync.script.drift import sample_elements
from trainingkit.sync.script.writes import WriteDetector

WATCHED_STEPS = 3
"""The number of synchronous steps before the first local or hidden one."""
MIN_WRITE_INTERVAL = 100
"""Writes to the weights that are fewer steps apart are part of training. Each may cost an uncompressed exchange."""
COPY_DISTANCE = 0.2
"""An optimizer's tensor is a copy of a parameter if it differs by less than this fraction of the norm."""
INITIAL_WEIGHTS_KEY = "p0"
"""Prodigy stores the initial weights under this key, only to measure its distance from them."""
GRADIENT_FUNCTION = re.compile(r"grad\w*_norm|total_norm|clip_grad")
"""Matches the names of functions that return the size of a gradient."""
AVERAGE_NAME = re.compile(r"(\b|_)(ema|swa)(\b|_)|(Model|\b)(EMA|Ema)|AveragedModel|MovingAverage")
DECISION_NAME = re.compile(r"patience|early_?stop|plateau", re.IGNORECASE)
"""A loop with names of both kinds may base decisions on a moving average, which differs between ranks."""
ORDERINGS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


class LoopWatch:
    """Collects what a loop does with one model on this rank. It never communicates.

    Args:
        optimizers: The model's optimizers, in the order in which they first stepped. The watch updates this list.
        on_write: Called with the names of the parameters that the script has written.

    Attributes:
        parameters: The parameters of DDP's reducer, by name.
        traits: The traits so far.
        written: The names of the parameters and masks that the script has written. The caller may clear it.
        steps: The number of steps that have followed a synchronized backward pass.
        passes_per_step: The number of such passes in a step, as the first steps have shown.
    """

    def __init__(
        self, exchange: SynchronousMode, optimizers: list[Optimizer], on_write: Callable[[set[str]], None]
    ) -> None:
        self.parameters = exchange.exchanged_by_name()
        self.traits: set[Trait] = set()
        self.written: set[str] = set()
        self.steps = 0
        self.passes_per_step = 1
        self._exchange = exchange
        self._optimizers = optimizers
        self._on_write = on_write
        self._buffers = _list_constant_buffers(exchange.ddp.module)
        self._initial_buffers = set(self._buffers)
        self._buffer_tables = [buffer_table(module) for module in exchange.ddp.module.modules()]
        self._buffer_count = sum(map(len, self._buffer_tables))
        self._unwritten_digest = ""
        self._detector = WriteDetector()
        self._passes = exchange.passes
        self._stepped: list[Optimizer] = []
        self._replaced: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._inspected: set[CodeType] = set()
        self._written_step = -math.inf
        self._collectives = self._count_collectives()
        self._own_reductions = 0
        self._is_unsynchronized = False
        if exchange.ranks != dist.get_world_size():
            self.traits.add(Trait.SUBGROUP)

    @property
    def is_complete(self) -> bool:
        """Whether enough steps have been seen, and all optimizers have finished the latest one."""
        if self._passes != self._exchange.passes:
            return False
        # Optimizers that take turns never all step together.
        has_finished = len(self._stepped) == len(self._optimizers)
        return self.steps > WATCHED_STEPS or (self.steps == WATCHED_STEPS and has_finished)

    @property
    def is_unsynchronized(self) -> bool:
        """Whether the latest step had no backward pass through DDP. This rank may be training alone."""
        return self._is_unsynchronized

    @property
    def reduces_own_gradients(self) -> bool:
        """Whether the latest steps had collectives of the script instead of DDP's, so that all ranks took them."""
        return self._own_reductions >= WATCHED_STEPS

    def find_written(self) -> set[str]:
        """Return the names of the tensors that the script has changed since `record_weights`."""
        return self._detector.find_written(self._read_tensors())

    def digest_before_writes(self) -> str:
        """Return a digest of the weights as they were before the writes in `written`."""
        return self._unwritten_digest if self.written else self._detector.digest()

    def find_masks(self) -> dict[str, torch.Tensor]:
        """Return the buffers in the shape of a weight that the script has added, as `torch.nn.utils.prune` does.

        Each rank derives them from its own weights, and DDP may not broadcast them.
        """
        shapes = {parameter.shape for parameter in self.parameters.values()}
        tensors = self._read_tensors()
        added = sorted(tensors.keys() - self.parameters.keys() - self._initial_buffers)
        return {name: tensors[name] for name in added if tensors[name].shape in shapes}

    def record_weights(self) -> None:
        """Take the current weights as those that the script has not changed."""
        self._detector.record(self._read_tensors())

    def check_weights(self) -> None:
        """Note and report what the script has written since `record_weights`."""
        changed = self.find_written()
        if not changed:
            return
        self._unwritten_digest = self.digest_before_writes()
        self.record_weights()
        names = changed & {*self.parameters, *self.find_masks()}
        if changed - names:
            self.traits.add(Trait.STATEFUL_BUFFERS)
        if names:
            if 0 < self.steps - self._written_step < MIN_WRITE_INTERVAL or _overlap(self.parameters.values()):
                self.traits.add(Trait.WRITES_WEIGHTS)
            self._written_step = self.steps
            self.written |= names
            self._on_write(names)

    def before_update(self, optimizer: Optimizer) -> None:
        """Count an optimizer step that is about to change the weights. The script's loop must be on the stack."""
        self.check_weights()
        self._inspect_callers()
        passes = self._exchange.passes - self._passes
        self._passes = self._exchange.passes
        collectives = self._count_collectives()
        if passes:
            self._count_step(passes)
        elif optimizer in self._stepped:
            self.traits.add(Trait.OWN_REDUCTION)
            self._is_unsynchronized = True
            if optimizer is self._stepped[-1]:
                self._own_reductions = self._own_reductions + 1 if collectives != self._collectives else 0
        if optimizer not in self._stepped:
            self._stepped.append(optimizer)
        self._collectives = collectives

    def after_update(self, optimizer: Optimizer) -> None:
        """Note what an optimizer has done in its step."""
        if self._collectives != self._count_collectives():
            self.traits.add(Trait.OPTIMIZER_COMMUNICATES)
        if optimizer not in self._optimizers or self.steps <= WATCHED_STEPS:
            self._add_optimizer(optimizer)

    def review(self) -> None:
        """Add the traits that need a complete step. Call this before local or hidden steps start."""
        self.traits |= read_traits(self._exchange.ddp, self._optimizers)
        if self.passes_per_step > 1:
            self.traits.add(Trait.SEVERAL_EXCHANGES)
        if _overlap(self.parameters.values()):
            self.traits.add(Trait.SHARED_WEIGHTS)

    def _count_step(self, passes: int) -> None:
        if self.steps < WATCHED_STEPS:  # A skipped step adds its passes to the next one.
            self.passes_per_step = min(self.passes_per_step, passes) if self.steps else passes
        self.steps += 1
        self._stepped = []
        self._own_reductions = 0
        self._is_unsynchronized = False

    def _add_optimizer(self, new: Optimizer) -> None:
        """Inspect an optimizer that has stepped, and forget the ones that it has replaced."""
        self.traits |= read_traits(self._exchange.ddp, [new]) - {Trait.MISSING_PARAMETERS}
        if not can_merge_state(new) or _copies_weights(new):
            self.traits.add(Trait.OPAQUE_STATE)
        if new in self._optimizers:
            return
        parameters = set(optimizer_parameters(new))
        replaced = [old for old in self._optimizers if parameters.issuperset(optimizer_parameters(old))]
        # Optimizers that take turns on the same parameters come back after they seemed to be replaced.
        if new not in self._replaced:
            self._replaced.update(replaced)
            self._optimizers[:] = [old for old in self._optimizers if old not in replaced]
        self._optimizers.append(new)

    def _read_tensors(self) -> dict[str, torch.Tensor]:
        count = sum(map(len, self._buffer_tables))
        if count != self._buffer_count:
            self._buffer_count = count
            self._buffers = _list_constant_buffers(self._exchange.ddp.module)
        buffers = {name: buffer_table(module).get(key) for name, (module, key) in self._buffers.items()}
        return {**self.parameters, **{name: buffer for name, buffer in buffers.items() if buffer is not None}}

    def _count_collectives(self) -> int:
        if not dist.is_initialized():
            return 0
        return count_collectives(dist.group.WORLD) + count_collectives(self._exchange.ddp.process_group)

    def _inspect_callers(self) -> None:
        """Look for traits in the code of new functions on the stack, apart from those of PyTorch and TrainingKit."""
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            package = str(frame.f_globals.get("__package__") or frame.f_globals.get("__name__")).partition(".")[0]
            if (
                package in ("torch", "trainingkit")
                or package in sys.stdlib_module_names
                or frame.f_code in self._inspected
            ):
                continue
            self._inspected.add(frame.f_code)
            names = " ".join(name for code in self._inspected for name in (*code.co_names, *code.co_varnames))
            if AVERAGE_NAME.search(names) and DECISION_NAME.search(names) and "broadcast_object" not in names:
                self.traits.add(Trait.DECIDES_ON_AVERAGE)
            with contextlib.suppress(OSError, SyntaxError, TypeError):  # The source is not available.
                if compares_gradients(inspect.getsource(frame)):
                    self.traits.add(Trait.COMPARES_GRADIENTS)


def _list_constant_buffers(model: nn.Module) -> dict[str, tuple[nn.Module, str]]:
    """Return the module and the key of each buffer that training must not change. A module may replace its tensor."""
    places = {}
    for name in persistent_buffers(model):
        prefix, _, key = name.rpartition(".")
        module = model.get_submodule(prefix)
        if not isinstance(module, BATCH_NORMS):
            places[name] = module, key
    return places


def _overlap(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether two parameters share memory, as after tying them through `.data`."""
    spans = sorted((weight.data_ptr(), weight.nbytes) for weight in parameters if weight.data_ptr())
    return any(start + size > following for (start, size), (following, _) in itertools.pairwise(spans))


def _copies_weights(optimizer: Optimizer) -> bool:
    """Return whether an optimizer keeps weights in its state, as schedule-free ones do. Sync rounds would miss them."""
    if callable(getattr(optimizer, "eval", None)):
        return True
    stateful = [weight for weight in optimizer_parameters(optimizer) if optimizer.state.get(weight)]
    if not stateful or type(optimizer).__module__.startswith("torch.optim."):
        return False
    largest = max(stateful, key=torch.Tensor.numel)
    weights = sample_elements(largest).float().cpu()
    values = [value for key, value in optimizer.state[largest].items() if key != INITIAL_WEIGHTS_KEY]
    tensors = [value for value in values if type(value) is torch.Tensor and value.shape == largest.shape]
    return any(
        weights.dist(sample_elements(tensor).float().cpu()) < COPY_DISTANCE * weights.norm() for tensor in tensors
    )


def compares_gradients(source: str) -> bool:
    """Return whether code compares a value that it derives from gradients with a limit, as it does to skip a spike.

    Watching cannot show this, because the first steps rarely reach the limit. Tests for NaN and Inf do not count.

    >>> compares_gradients("size = clip_grad_norm_(weights, 1.0).item(); is_spike = size > 50")
    True
    """
    nodes = list(ast.walk(ast.parse(textwrap.dedent(source))))
    derived: set[str] = set()

    def is_gradient(node: ast.AST) -> bool:
        if isinstance(node, ast.Call):
            return bool(GRADIENT_FUNCTION.search(ast.unparse(node.func)))
        if isinstance(node, ast.Attribute) and node.attr == "grad":
            return True
        return isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) in derived

    assignments = [node for node in nodes if isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign)]
    for node in sorted(assignments, key=lambda node: node.lineno):
        if node.value is not None and any(map(is_gradient, ast.walk(node.value))):
            derived.update(map(ast.unparse, node.targets if isinstance(node, ast.Assign) else [node.target]))
    comparisons = [node for node in nodes if isinstance(node, ast.Compare) and isinstance(node.ops[0], ORDERINGS)]
    return any(is_gradient(node) for comparison in comparisons for node in ast.walk(comparison))
