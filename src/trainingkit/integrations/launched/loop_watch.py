"""Find the steps and the optimizers of a launched script, and those of its traits that concern DDP."""

from __future__ import annotations

import ast
import contextlib
import inspect
import math
import re
import sys
import textwrap
import traceback
import weakref
from collections.abc import Iterator, Sequence
from types import CodeType

import torch.distributed as dist
from torch.optim import Optimizer

from trainingkit.compat.distributed import count_collectives
from trainingkit.sync.local_steps.merge_optimizers import can_merge_state, optimizer_parameters
from trainingkit.sync.loop.guard import WATCHED_STEPS, LoopGuard
from trainingkit.sync.loop.traits import Trait, copies_weights, read_traits, share_memory
from trainingkit.sync.modes.synchronous import SynchronousMode
from trainingkit.sync.parameters import read_norms

GRADIENT_FUNCTION = re.compile(r"grad\w*_norm|total_norm|clip_grad")
"""Matches the names of functions that return the size of a gradient."""
HARMLESS_TEST = re.compile(
    r"finite|nan|inf|^(isinstance|hasattr|len|any|all|bool|float|int)$|\.(any|all|item|is_tensor)$"
)
"""Matches the functions in a condition on which ranks agree, or which only convert a value."""
REPORTING_FUNCTION = re.compile(r"print|log|warn|write|add_scalar", re.IGNORECASE)
ORDERINGS = (ast.Lt, ast.LtE, ast.Gt, ast.GtE)


class LoopWatch:
    """Follows one model's backward passes and optimizer steps on this rank, and adds traits to its guard.

    Args:
        optimizers: The model's optimizers, in the order in which they first stepped. The watch updates this list.

    Attributes:
        steps: The number of steps that have followed a synchronized backward pass.
        passes_per_step: The number of such passes in a step, as the first steps have shown.
    """

    def __init__(self, exchange: SynchronousMode, guard: LoopGuard, optimizers: list[Optimizer]) -> None:
        self.steps = 0
        self.passes_per_step = 1
        self._exchange = exchange
        self._guard = guard
        self._traits = guard.traits
        self._optimizers = optimizers
        self._passes = exchange.passes
        self._stepped: list[Optimizer] = []
        self._replaced: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._inspected: set[CodeType] = set()
        self._collectives = self._count_collectives()
        self._own_reductions = 0
        self._is_unsynchronized = False
        self._synchronized_norms: Sequence[float] = ()
        self._skipped_pass: int | None = None
        if exchange.ranks != dist.get_world_size():
            self._traits.add(Trait.SUBGROUP)

    @property
    def has_new_passes(self) -> bool:
        """Whether DDP has finished a synchronized backward pass since the latest optimizer step."""
        return self._passes != self._exchange.passes

    @property
    def is_complete(self) -> bool:
        """Whether enough steps have been seen, and all optimizers have finished the latest one."""
        if self.has_new_passes:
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

    @property
    def is_skipped(self) -> bool:
        """Whether the script has discarded the gradients of the latest synchronized pass, so no update uses them."""
        return self._skipped_pass == self._exchange.passes

    def record_gradients(self, norms: Sequence[float]) -> None:
        """Note the gradient norms of a synchronized pass, by which a skip of its update is recognized."""
        self._synchronized_norms = norms

    def check_for_skip(self) -> None:
        """Set `is_skipped` if those gradients are gone. Call this before a backward pass of the unwrapped model."""
        norms = self._read_gradient_norms()
        # Gradients can also be zero from the start, for example after an overflow.
        is_zeroed = any(self._synchronized_norms) and not any(norms)
        if is_zeroed or not norms:
            self._skipped_pass = self._exchange.passes

    def check_for_restored_gradients(self) -> None:
        """Clear `is_skipped` if the script has put those gradients back, and perhaps clipped them."""
        if self.is_skipped and _are_proportional(self._read_gradient_norms(), self._synchronized_norms):
            self._skipped_pass = None

    def before_update(self, optimizer: Optimizer) -> None:
        """Count an optimizer step that is about to change the weights. The script's loop must be on the stack."""
        self._inspect_callers()
        passes = 0 if self.is_skipped else self._exchange.passes - self._passes
        self._passes = self._exchange.passes
        collectives = self._count_collectives()
        if passes:
            self._count_step(passes)
        elif optimizer in self._stepped:
            self._traits.add(Trait.OWN_REDUCTION)
            self._is_unsynchronized = True
            if optimizer is self._stepped[-1]:
                self._own_reductions = self._own_reductions + 1 if collectives != self._collectives else 0
        if optimizer not in self._stepped:
            self._stepped.append(optimizer)
        self._collectives = collectives

    def after_update(self, optimizer: Optimizer) -> None:
        """Note what an optimizer has done in its step."""
        if self._collectives != self._count_collectives():
            self._traits.add(Trait.OPTIMIZER_COMMUNICATES)
        if optimizer not in self._optimizers or self.steps <= WATCHED_STEPS:
            self._add_optimizer(optimizer)

    def review(self) -> None:
        """Add the traits that need a complete step. Call this before local or hidden steps start."""
        self._traits |= read_traits(self._exchange.ddp, self._optimizers)
        if self.passes_per_step > 1:
            self._traits.add(Trait.SEVERAL_EXCHANGES)
        if share_memory(self._guard.parameters.values()):
            self._traits.add(Trait.SHARED_WEIGHTS)

    def _read_gradient_norms(self) -> list[float]:
        weights = self._exchange.unfreeze_watcher.exchanged
        return read_norms([weight.grad for weight in weights if weight.grad is not None])

    def _count_step(self, passes: int) -> None:
        if self.steps < WATCHED_STEPS:  # A skipped step adds its passes to the next one.
            self.passes_per_step = min(self.passes_per_step, passes) if self.steps else passes
        self.steps += 1
        self._guard.count_step()
        self._stepped = []
        self._own_reductions = 0
        self._is_unsynchronized = False

    def _add_optimizer(self, new: Optimizer) -> None:
        """Inspect an optimizer that has stepped, and forget the ones that it has replaced."""
        self._traits |= read_traits(self._exchange.ddp, [new]) - {Trait.MISSING_PARAMETERS}
        if not can_merge_state(new) or copies_weights(new):
            self._traits.add(Trait.OPAQUE_STATE)
        if new in self._optimizers:
            return
        parameters = set(optimizer_parameters(new))
        replaced = [old for old in self._optimizers if parameters.issuperset(optimizer_parameters(old))]
        # Optimizers that take turns on the same parameters come back after they seemed to be replaced.
        if new not in self._replaced:
            self._replaced.update(replaced)
            self._optimizers[:] = [old for old in self._optimizers if old not in replaced]
        self._optimizers.append(new)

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
            with contextlib.suppress(OSError, SyntaxError, TypeError):  # The source is not available.
                if compares_gradients(inspect.getsource(frame), is_module=frame.f_code.co_name == "<module>"):
                    self._traits.add(Trait.COMPARES_GRADIENTS)


def _are_proportional(first: Sequence[float], second: Sequence[float]) -> bool:
    if len(first) != len(second) or not any(second):
        return False
    scale = sum(first) / sum(second)
    return all(math.isclose(one, scale * other, rel_tol=1e-4) for one, other in zip(first, second, strict=True))


def compares_gradients(source: str, *, is_module: bool = False) -> bool:
    """Return whether code acts on the size of its gradients, as it does to skip a spike.

    Watching shows this only once the ranks have disagreed, when one may already have skipped a collective.
    Tests for NaN and Inf do not count, nor does a branch that only prints or logs.

    Args:
        is_module: Whether the source is a whole file. Its functions are then ignored, because they may never run.

    >>> compares_gradients("size = clip_grad_norm_(weights, 1.0).item(); is_spike = size > 50")
    True
    """
    nodes = list(_walk_acting_code(ast.parse(textwrap.dedent(source)), skips_functions=is_module))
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
    conditions = [part for node in nodes if isinstance(node, ast.If) for part in ast.walk(node.test)]
    calls = [node for node in conditions if isinstance(node, ast.Call)]
    helpers = [call for call in calls if not HARMLESS_TEST.search(ast.unparse(call.func))]
    arguments = [argument for call in helpers for argument in call.args]
    return any(is_gradient(node) for tested in (*comparisons, *arguments) for node in ast.walk(tested))


def _walk_acting_code(node: ast.AST, *, skips_functions: bool) -> Iterator[ast.AST]:
    if skips_functions and isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        return
    if isinstance(node, ast.If) and _only_reports(node):
        return
    yield node
    for child in ast.iter_child_nodes(node):
        yield from _walk_acting_code(child, skips_functions=skips_functions)


def _only_reports(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.If):
        return all(map(_only_reports, (*statement.body, *statement.orelse)))
    if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
        return bool(REPORTING_FUNCTION.search(ast.unparse(statement.value.func)))
    return False
