"""Track the variables that user code can change in a training pass, such as a counter or a queue of features.

They are found by following the names in that code through its globals, closures and objects. Tracking them serves to:

- undo a check or a failed attempt, so that each pass counts once;
- notice that passes depend on each other, so that one worker runs all of them in order;
- give the values to the other workers, and keep them in snapshots.

A ready-made tool also counts tokens or correct answers for its log. Once `tool_counters.py` has shown that the loss
does not depend on these counters, each worker keeps its own, as under torchrun.
"""

from __future__ import annotations

import argparse
import contextlib
import dis
import functools
import io
import itertools
import operator
import random
from collections import defaultdict, deque
from collections.abc import Collection, Iterator, Mapping, Sized
from types import CellType, CodeType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from trainingkit.compat import trainer as private
from trainingkit.compat.modules import buffer_table, child_table, parameter_table
from trainingkit.compat.tensors import version
from trainingkit.core.errors import CheckpointError, StepError
from trainingkit.integrations.unchanged.user_code import (
    LIBRARIES,
    UserCode,
    belong_to_tool,
    find_user_callables,
    is_installed,
    package_of,
)
from trainingkit.recovery import jsonstate

MAX_COPIED_BYTES = 64 << 20
"""A larger array is watched, but cannot be restored."""
MAX_COPIED_ITEMS = 10_000
"""A longer container is compared only by its length."""
MAX_FOLLOWED_ITEMS = 256
"""The items of a longer container are not examined."""
MAX_DEPTH = 4
MAX_SHARED_BYTES = 256 << 10
"""A larger variable stays on the worker that has changed it."""

GRADIENT_NAMES = frozenset(("grad", "zero_grad", "clip_grad_norm_", "clip_grad_value_"))
WEIGHT_NAMES = frozenset(("data", "parameters", "named_parameters", "state_dict", "weight"))
IN_PLACE_NAMES = frozenset(("add_", "sub_", "mul_", "div_", "copy_", "lerp_", "clamp_", "zero_", "load_state_dict"))
HOOK_NAMES = frozenset(("register_forward_hook", "register_forward_pre_hook", "register_full_backward_hook"))
OUTPUT_NAMES = frozenset(("open", "write_text", "writerow", "add_scalar", "wandb", "mlflow"))
HARMLESS_FUNCTIONS = frozenset(
    # Every pass of Axolotl calls it. Its hooks only tell activation offloading which tensors are weights.
    {("axolotl.core.trainers.mixins.activation_checkpointing", "_install_live_fsdp_parameter_storage_hooks")}
)
"""Functions of tools, by module and name, that are not searched, because they cannot affect the loss."""

_MISSING: Any = object()
_CONTAINERS = list, tuple, dict, set, deque
_GENERATORS = torch.Generator, random.Random, np.random.Generator, np.random.RandomState
_NAMESPACES = nn.Module, SimpleNamespace, argparse.Namespace
_UNWATCHED = frozenset(("train", "training", "log", *private.STEP_ATTRIBUTES))
"""Attributes that the Trainer or the loop maintains, and methods whose names tensors and modules also have."""


class Variable(NamedTuple):
    """An entry of a dict, an attribute of a class, an object's slot, or the contents of a closure's cell."""

    owner: Any
    name: str

    def read(self) -> Any:
        """Return the value, or `_MISSING`."""
        if isinstance(self.owner, CellType):
            try:
                return self.owner.cell_contents
            except ValueError:
                return _MISSING
        if isinstance(self.owner, type):
            return vars(self.owner).get(self.name, _MISSING)
        if isinstance(self.owner, dict):
            return self.owner.get(self.name, _MISSING)
        return getattr(self.owner, self.name, _MISSING)

    def write(self, value: Any) -> None:
        """Set the value, or delete it if it is `_MISSING`."""
        if value is self.read():
            return
        attribute = "cell_contents" if isinstance(self.owner, CellType) else self.name
        if isinstance(self.owner, dict) and value is _MISSING:
            del self.owner[self.name]
        elif isinstance(self.owner, dict):
            self.owner[self.name] = value
        elif value is _MISSING:
            delattr(self.owner, attribute)
        else:
            setattr(self.owner, attribute, value)


class _Constants(NamedTuple):
    """Entries of dicts, with the objects that they held at the latest backup."""

    tables: list[dict[str, Any]]
    names: list[str]
    values: list[Any]

    def is_any_rebound(self) -> bool:
        """Return whether any holds another object. This runs in every step, so it makes no Python call per entry."""
        current = map(dict.get, self.tables, self.names, itertools.repeat(_MISSING))
        return any(map(operator.is_not, current, self.values, strict=False))


class UserState:
    """The variables of a script's training passes, with their values at the latest `back_up`.

    Attributes:
        names: The global and attribute names that the loss and the model use.
        side_effect: What the code does that cannot be undone, so that no check may run it, or "".
        has_other_model: Whether the code can reach a model beside the trained one, such as a teacher.
        unshared: The path of a variable that the latest `state_dict` could not hold, or "".
        is_tool: Whether all of the code belongs to a ready-made tool.
    """

    def __init__(self, trainer: Any, code: UserCode) -> None:
        self.names: frozenset[str] = frozenset()
        self.side_effect = ""
        self.has_other_model = False
        self.unshared = ""
        self.is_tool = False
        self._counters: list[str] = []
        self._searched_roots: list[Any] = []
        self._tables: list[Sized] = []
        self._table_sizes: list[int] = []
        self._trainer = trainer
        self._code = code
        self._variables: dict[str, Variable] = {}
        self._backups: dict[str, _Backup] = {}
        self._constants = _Constants([], [], [])
        self._watched: list[str] = []
        self._ever_changed: set[str] = set()
        self._streams: list[str] = []
        self.back_up()

    def back_up(self) -> None:
        """Find the variables, and copy their values."""
        code = self._code
        changed = self._find_all_changes()
        roots = [code.loss, code.in_model, code.substep_callbacks, code.input_hooks]
        # Finding thousands of variables would take a large part of a step. The same search gives the same result,
        # unless a variable has changed, or an object that it has visited has gained or lost an attribute.
        is_same_search = roots == self._searched_roots and list(map(len, self._tables)) == self._table_sizes
        if is_same_search and all(map(self._is_counter, changed)):
            self._backups |= {path: _Backup(self._variables[path].read()) for path in changed}
            return
        self._search()
        self._searched_roots = roots
        current = {path: backup for path, backup in self._backups.items() if path not in changed}
        self._backups = {}
        for path, variable in self._variables.items():
            value = variable.read()
            is_current = path in current and current[path].value is value
            self._backups[path] = current[path] if is_current else _Backup(value)
        self._index_constants()

    def _index_constants(self) -> None:
        """Set apart the many variables that can only be rebound, and that are not expected to change."""
        self._constants = _Constants([], [], [])
        self._watched = []
        for path, variable in self._variables.items():
            backup = self._backups[path]
            if type(variable.owner) is dict and backup.is_opaque and not self._is_counter(path):
                self._constants.tables.append(variable.owner)
                self._constants.names.append(variable.name)
                self._constants.values.append(backup.value)
            else:
                self._watched.append(path)

    def _search(self) -> None:
        code = self._code
        search = _VariableSearch(self._trainer)
        search.follow({"loss": code.loss, **code.in_model, "callback": code.substep_callbacks})
        self.names = frozenset(search.names)
        search.follow({"hook": code.input_hooks})
        self.side_effect = self._find_side_effect(search)
        self.has_other_model = search.has_other_model
        self._variables = search.variables
        self._streams = search.streams
        self._tables = search.list_tables()
        self._table_sizes = list(map(len, self._tables))
        self.is_tool = belong_to_tool(search.followed_packages)

    def find_changes(self) -> list[str]:
        """Return the paths of the variables that have changed since `back_up`, apart from accepted counters."""
        return list(itertools.filterfalse(self._is_counter, self._find_all_changes()))

    def list_variables(self, roots: Collection[str]) -> list[Variable]:
        """Return the variables at these paths, and those inside their values."""
        return [variable for path, variable in self._variables.items() if _is_inside(path, roots)]

    def accept_counters(self, paths: Collection[str]) -> None:
        """Let each worker change these variables, and those inside their values, on its own."""
        self._counters = list(paths)
        self._index_constants()

    @contextlib.contextmanager
    def preserving_counters(self) -> Iterator[None]:
        """Keep the enclosed passes out of the accepted counters."""
        backups = [(variable, _Backup(variable.read())) for variable in self.list_variables(self._counters)]
        try:
            yield
        finally:
            for variable, backup in backups:
                variable.write(backup.value)
                backup.restore()

    def _is_counter(self, path: str) -> bool:
        return _is_inside(path, self._counters)

    def _find_all_changes(self) -> list[str]:
        paths = self._backups if self._constants.is_any_rebound() else self._watched
        changed = [path for path in paths if self._backups[path].differs(self._variables[path].read())]
        self._ever_changed.update(changed)
        return changed

    def restore(self) -> None:
        """Undo the changes since `back_up`.

        Raises:
            StepError: If a changed value was too large to copy.
        """
        for path in self._find_all_changes():
            backup = self._backups[path]
            self._variables[path].write(backup.value)
            if not backup.restore():
                raise StepError(
                    f"A training pass cannot be repeated, because it changes `{short_name(path)}`, which is too large.",
                    next_step="Run the script with `trainingkit launch`, which never repeats a pass.",
                )

    def state_dict(self) -> dict[str, str | None]:
        """Return each variable that has changed during training as JSON text, or None if it cannot be stored."""
        self._find_all_changes()
        paths = sorted(self._ever_changed & self._variables.keys())
        # What lies inside a counter may exist only after a pass, so another process could not set it.
        paths = [path for path in paths if path in self._counters or not self._is_counter(path)]
        values = {path: self._variables[path].read() for path in paths}
        encoded = {path: _encode(value) for path, value in values.items() if value is not _MISSING}
        encoded = {path: text for path, text in encoded.items() if text or not _is_rebuilt(values[path])}
        # A counter that cannot be stored starts over, and does not make one worker compute alone.
        encoded = {path: text for path, text in encoded.items() if text or not self._is_counter(path)}
        self.unshared = next((path for path, text in encoded.items() if text is None), "")
        return encoded | dict.fromkeys(self._streams)

    def load_state_dict(self, state_dict: Mapping[str, str | None]) -> list[str]:
        """Adopt the result of `state_dict`, and return the paths that it could not set."""
        omitted = []
        for path, text in state_dict.items():
            self._ever_changed.add(path)
            if text is None or path not in self._variables:
                omitted.append(path)
                continue
            variable = self._variables[path]
            variable.write(_assign(variable.read(), _decode(text, self._trainer.args.device)))
        return omitted

    def _find_side_effect(self, search: _VariableSearch) -> str:
        if search.names & GRADIENT_NAMES or self._code.hooks_summed_gradients:
            return "reads or changes gradients"
        if "data" in search.assigned or (search.names & IN_PLACE_NAMES and search.names & WEIGHT_NAMES):
            return "may change weights in place"
        if search.names & HOOK_NAMES:
            return "registers hooks"
        if self.names & OUTPUT_NAMES or search.has_open_file:
            return "writes to a file or a tracker"
        if advanced := search.streams + search.generators:
            return f"advances `{short_name(advanced[0])}`"
        return ""


def short_name(path: str) -> str:
    """Return the name by which the script knows the variable at this path."""
    return path.rpartition("/")[2]


def _is_inside(path: str, roots: Collection[str]) -> bool:
    return any(path == root or path.startswith((f"{root}/", f"{root}[")) for root in roots)


def find_used_names(trainer: Any, callables: list[Any]) -> set[str]:
    """Return the global and attribute names in these callables, and in the user code that they can reach."""
    search = _VariableSearch(trainer)
    search.follow({"callback": callables}, with_model=False)
    return search.names


def find_adjusted_objects(trainer: Any) -> dict[str, Any]:
    """Return the modules and other objects with an attribute that a user's callback may set, such as a dropout rate."""
    classes = [kind for each in trainer.callback_handler.callbacks for kind in type(each).__mro__]
    methods = [each for kind in classes if package_of(kind) not in LIBRARIES for each in vars(kind).values()]
    search = _VariableSearch(trainer)
    search.follow({"callback": [each for each in methods if isinstance(each, FunctionType)]})
    assigned = search.assigned - _UNWATCHED
    candidates = {name: getattr(trainer, name) for name in ("data_collator", "train_dataset", "label_smoother")}
    candidates |= dict(trainer.model.named_modules(prefix="model"))
    return {name: each for name, each in candidates.items() if not assigned.isdisjoint(getattr(each, "__dict__", ()))}


class _Names(NamedTuple):
    """The names in a function and its inner functions."""

    used: frozenset[str]
    assigned: frozenset[str]
    globals: frozenset[str]


@functools.cache
def _read_names(code: CodeType) -> _Names:
    instructions = list(dis.get_instructions(code))
    used = set(code.co_names)
    owners_of_grad = {owner.argval for owner, each in itertools.pairwise(instructions) if each.argval == "grad"}
    if owners_of_grad == {"autograd"}:  # Unlike a tensor's `.grad`, `torch.autograd.grad` involves no earlier pass.
        used.discard("grad")
    assigned = {each.argval for each in instructions if each.opname == "STORE_ATTR"}
    global_names = {each.argval for each in instructions if each.opname.endswith("_GLOBAL")}
    if used & {"getattr", "setattr", "__dict__"}:
        assigned |= {each for each in code.co_consts if isinstance(each, str) and each.isidentifier()}
    for inner in (_read_names(each) for each in code.co_consts if isinstance(each, CodeType)):
        used |= inner.used
        assigned |= inner.assigned
        global_names |= inner.globals
    return _Names(frozenset(used | assigned), frozenset(assigned), frozenset(global_names))


class _VariableSearch:
    """Follows names from user code to variables. Equal programs get equal paths, whatever their process.

    Attributes:
        names, assigned: The names that the followed functions use, and the attributes that they assign.
        streams, generators: The paths of iterators, and of random generators.
        followed_packages: The packages of the followed functions.
    """

    def __init__(self, trainer: Any) -> None:
        self.variables: dict[str, Variable] = {}
        self.names = {"forward", "backward", "__call__"}
        self.assigned: set[str] = set()
        self.streams: list[str] = []
        self.generators: list[str] = []
        self.followed_packages: set[str] = set()
        self.has_open_file = False
        self.has_other_model = False
        self._trainer = trainer
        self._packages = {"__main__"}
        self._visited: dict[int, Any] = {}
        self._added: set[tuple[int, str]] = set()
        self._owners: list[tuple[str, Any]] = []
        self._waiting: deque[tuple[str, Any]] = deque()

    def follow(self, roots: Mapping[str, list[Any]], *, with_model: bool = True) -> None:
        """Add what these callables can reach and, `with_model`, what the Trainer and its model can."""
        if not any(roots.values()):
            return
        if with_model:
            self._waiting.append(("trainer", self._trainer))
            self._waiting.append(("model", self._trainer.model))
        for label, callables in roots.items():
            for number, root in enumerate(callables):
                code = root.__func__ if isinstance(root, MethodType) else root
                self._packages.add(package_of(code if isinstance(code, FunctionType | type) else type(code)))
                self._waiting.append((f"{label}/{number}", root))
        while self._waiting:
            while self._waiting:
                self._visit(*self._waiting.popleft())
            for path, owner in self._owners:  # New functions may have named further attributes.
                self._add_attributes(path, owner)

    def list_tables(self) -> list[Sized]:
        """Return the live dicts in which the search has looked for attributes."""
        tables: list[Sized] = []
        for _, owner in self._owners:
            tables.append(vars(owner))
            if isinstance(owner, nn.Module):
                tables += [child_table(owner).keys(), parameter_table(owner).keys(), buffer_table(owner).keys()]
        return tables

    @functools.cached_property
    def _trained_modules(self) -> set[nn.Module]:
        return set(self._trainer.model.modules())

    def _is_followed(self, package: str) -> bool:
        return package not in LIBRARIES and (package in self._packages or not is_installed(package))

    def _add(self, path: str, owner: Any, name: str) -> None:
        if (id(owner), name) in self._added:
            return
        self._added.add((id(owner), name))
        while f"{path}/{name}" in self.variables:  # Two classes can have the same name.
            path += "'"
        variable = Variable(owner, name)
        self.variables[f"{path}/{name}"] = variable
        self._waiting.append((f"{path}/{name}", variable.read()))

    def _visit(self, path: str, value: Any) -> None:
        if isinstance(value, Tensor | str | int | float | None) or id(value) in self._visited:
            return
        self._visited[id(value)] = value
        parts: list[Any] = []
        if isinstance(value, FunctionType):
            parts = self._visit_function(path, value)
        elif isinstance(value, MethodType):
            parts = [value.__func__, value.__self__]
        elif isinstance(value, functools.partial):
            parts = [value.func]
            for name, argument in {**dict(enumerate(value.args)), **value.keywords}.items():
                self._add(path, {f"argument {name}": argument}, f"argument {name}")
        elif isinstance(value, property | staticmethod | classmethod):
            parts = [value.fget if isinstance(value, property) else value.__func__]
        elif isinstance(value, _CONTAINERS):
            parts = _items(value) if len(value) <= MAX_FOLLOWED_ITEMS else []
        else:
            self._visit_object(path, value)
        self._waiting += ((f"{path}[{number}]", part) for number, part in enumerate(parts))

    def _visit_function(self, path: str, function: FunctionType) -> list[Any]:
        """Add a function's variables, and return the user code inside it if it is a library's decorator."""
        if not self._is_followed(package_of(function)):
            return find_user_callables(getattr(function, "__wrapped__", None))
        if (function.__module__, function.__qualname__) in HARMLESS_FUNCTIONS:
            return []
        self.followed_packages.add(package_of(function))
        names = _read_names(function.__code__)
        self.names |= names.used
        self.assigned |= names.assigned
        self._owners.append((path, function))
        for name in sorted(names.globals):
            self._add(str(function.__globals__.get("__name__")), function.__globals__, name)
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self._add(path, cell, name)
        self._add(path, {"default arguments": function.__defaults__}, "default arguments")
        return []

    def _visit_object(self, path: str, value: Any) -> None:
        if isinstance(value, io.IOBase):
            self.has_open_file = True
        elif isinstance(value, Iterator):
            self.streams.append(path)
        elif isinstance(value, _GENERATORS):
            self.generators.append(path)
        elif isinstance(value, ModuleType):
            if self._is_followed(value.__name__.partition(".")[0]):
                self._owners.append((value.__name__, value))
        elif hasattr(value, "__dict__") or hasattr(value, "__slots__"):
            self._visit_instance_or_class(path, value)

    def _visit_instance_or_class(self, path: str, value: Any) -> None:
        classes = (value if isinstance(value, type) else type(value)).__mro__
        followed = [kind for kind in classes if self._is_followed(package_of(kind))]
        self._waiting += ((f"{kind.__module__}.{kind.__qualname__}", kind) for kind in followed)
        if not hasattr(value, "__dict__"):
            for name in (name for kind in followed for name in getattr(kind, "__slots__", ())):
                self._add(path, value, name)
        elif followed or not isinstance(value, type):
            self._owners.append((path, value))
        if isinstance(value, nn.Module) and value not in self._trained_modules:
            self.has_other_model |= any(each.dim() > 1 for each in value.parameters())
            self._waiting += ((f"{path}/{name}", child) for name, child in value.named_children())

    def _add_attributes(self, path: str, owner: Any) -> None:
        """Add the attributes that user code assigns and, on the script's own objects, those that it reads."""
        table = owner if isinstance(owner, type) else vars(owner)
        is_own = owner is self._trainer or isinstance(owner, (*_NAMESPACES, type, ModuleType, FunctionType))
        names = set(self.assigned)
        if is_own or self._is_followed(package_of(type(owner))):
            names |= self.names & vars(owner).keys()
        if isinstance(owner, nn.Module):
            for name in sorted(self.names.intersection(child_table(owner).keys())):
                self._add(path, child_table(owner), name)
            if package_of(type(owner)) not in LIBRARIES:  # For example, a metric's `update` changes its tensors.
                names |= {name for name, value in vars(owner).items() if isinstance(value, Tensor | list)}
            for name in sorted(self.assigned.intersection(parameter_table(owner).keys())):
                self._add(path, parameter_table(owner), name)
            for name in buffer_table(owner):
                if name in self.names or package_of(type(owner)) not in LIBRARIES:
                    self._add(path, buffer_table(owner), name)
        for name in sorted(names - _UNWATCHED):
            self._add(path, table, name)


def _items(container: Any) -> list[Any]:
    return list(container.values() if isinstance(container, dict) else container)


def _is_same(value: Any, other: Any) -> bool:
    return value is other or (isinstance(value, str | int | float) and type(other) is type(value) and value == other)


def refill(container: Any, contents: Any) -> None:
    """Replace the contents of a dict, a set, a list or a deque."""
    container.clear()
    if isinstance(container, dict):
        for key, value in contents.items():
            container[key] = value
    elif isinstance(container, set):
        container.update(contents)
    else:
        container.extend(contents)


class _Backup:
    """A value, with a copy of whatever can change in place."""

    def __init__(self, value: Any, depth: int = 0) -> None:
        self.value = value
        self._mark = self._read_mark()
        self._copy: Any = None
        self._children: list[_Backup] = []
        if isinstance(value, Tensor) and self._mark is not None and value.nbytes <= MAX_COPIED_BYTES:
            self._copy = value.detach().clone()
        elif isinstance(value, np.ndarray) and value.nbytes <= MAX_COPIED_BYTES:
            self._copy = value.copy()
        elif isinstance(value, _CONTAINERS) and len(value) <= MAX_COPIED_ITEMS:
            self._copy = dict(value) if isinstance(value, dict) else list(value)
            if len(value) <= MAX_FOLLOWED_ITEMS and depth < MAX_DEPTH:
                self._children = [_Backup(each, depth + 1) for each in _items(value)]

    @property
    def is_opaque(self) -> bool:
        """Whether no change in place can be seen."""
        return self._copy is None and not isinstance(self.value, (Tensor, *_CONTAINERS))

    def differs(self, value: Any) -> bool:
        """Return whether `value` has replaced the saved value, or has changed in place."""
        if not _is_same(value, self.value) or self._has_changed():
            return True
        return any(child.differs(child.value) for child in self._children)

    def restore(self) -> bool:
        """Undo the changes in place, and return whether that was possible."""
        value = self.value
        if self._has_changed():
            if isinstance(value, list) and self._copy is None and len(value) > self._mark:
                del value[self._mark :]
            elif self._copy is None:
                return False
            elif isinstance(value, Tensor | np.ndarray):
                with torch.no_grad():
                    value[...] = self._copy
            else:
                refill(value, self._copy)
            self._mark = self._read_mark()
        return all(child.restore() for child in self._children)

    def _read_mark(self) -> Any:
        """Return a tensor's version or a container's length. The optimizer's tensors are not watched."""
        value = self.value
        if type(value) in (Tensor, nn.Parameter) and not (
            value.requires_grad or value.is_inference() or value.is_sparse
        ):
            return version(value)
        return len(value) if isinstance(value, _CONTAINERS) else None

    def _has_changed(self) -> bool:
        if self._read_mark() != self._mark:
            return True
        if isinstance(self._copy, np.ndarray):
            return self.value.tobytes() != self._copy.tobytes()
        return isinstance(self._copy, list | dict) and not all(
            map(_is_same, _items(self.value), _items(self._copy), strict=False)
        )


def _is_rebuilt(value: Any) -> bool:
    """Return whether the script recomputes a value instead of carrying it between steps.

    That holds for activations, whose graph is gone after backward, and for a criterion without parameters.
    """
    if isinstance(value, _CONTAINERS):
        return 0 < len(value) <= MAX_FOLLOWED_ITEMS and all(getattr(each, "grad_fn", None) for each in _items(value))
    if isinstance(value, nn.Module):
        return not list(value.parameters())
    return isinstance(value, Tensor) and value.grad_fn is not None


def _encode(value: Any) -> str | None:
    """Return a value as JSON text, or None if it is too large or holds objects."""
    if isinstance(value, _CONTAINERS) and len(value) > MAX_COPIED_ITEMS:
        return None
    contents = list(value) if isinstance(value, set | deque) else value
    leaves: list[Any] = []
    try:
        jsonstate.map_leaves(lambda leaf, _: leaves.append(leaf), contents)
        if sum(leaf.nbytes if isinstance(leaf, Tensor | np.ndarray) else 8 for leaf in leaves) > MAX_SHARED_BYTES:
            return None
        is_on_device = any(isinstance(leaf, Tensor) and not leaf.is_cpu for leaf in leaves)
        return jsonstate.dumps([jsonstate.encode_arrays(contents), is_on_device], where="variable")
    except CheckpointError, RecursionError:
        return None


def _decode(text: str, device: torch.device) -> Any:
    contents, is_on_device = jsonstate.decode_arrays(jsonstate.loads(text, where="variable"))
    if not is_on_device:
        return contents
    return jsonstate.map_leaves(lambda leaf, _: leaf.to(device) if isinstance(leaf, Tensor) else leaf, contents)


def _assign(current: Any, value: Any) -> Any:
    """Return `value`, in the container `current` if there is one, since the script may hold other references to it."""
    if isinstance(current, dict) and isinstance(value, dict):
        look_up = current.__getitem__ if isinstance(current, defaultdict) else current.get
        refill(current, {key: _assign(look_up(key), each) for key, each in value.items()})
        return current
    if isinstance(current, nn.Parameter) and isinstance(value, Tensor):
        current.detach().copy_(value)
        return current
    if isinstance(current, list | set | deque) and isinstance(value, list):
        refill(current, value)
        return current
    return value
