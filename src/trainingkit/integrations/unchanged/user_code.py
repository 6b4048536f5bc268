"""Find the script's own code in a training pass: in the loss, in the model, and in hooks.

A check on the first batch is enough only for the libraries' code, which does the same in every step. Wherever user code
takes part, a saving or a split needs a guard in every step, or is not used.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
import sysconfig
from collections.abc import Collection
from importlib import metadata
from itertools import chain, repeat
from operator import attrgetter
from types import CodeType, FunctionType, MethodType
from typing import Any

from torch import nn
from torch.jit import ScriptModule

from trainingkit.compat import trainer as private
from trainingkit.compat.modules import child_table, forward_pre_hooks, global_hook_tables, gradient_hooks, hook_tables

LIBRARIES = frozenset(
    (
        *("builtins", "contextlib", "functools", "typing_extensions", "warnings"),
        *("torch", "torchao", "torchvision", "timm", "triton", "bitsandbytes", "flash_attn", "kernels", "liger_kernel"),
        *("transformers", "accelerate", "huggingface_hub", "peft", "trl", "trainingkit"),
    )
)
"""The packages whose code is known."""
HUB_KERNELS = "kernels-community"
"""Part of the path of the kernels that transformers downloads. Their modules have generated names."""
HARMLESS_HOOKS = (
    "output.requires_grad_(True)",
    "output.requires_grad_()",
    "output.requires_grad = True",
    "output.requires_grad_(True); return output",
    "output.requires_grad_(); return output",
    "output.requires_grad = True; return output",
    "return output.requires_grad_(True)",
    "return output.requires_grad_()",
)
"""The bodies of forward hooks that do what `enable_input_require_grads` does. They change no value and keep none."""

_ROUTINES = FunctionType, MethodType, functools.partial


def package_of(code: Any) -> str:
    """Return the top-level package that defines a function or a class. `functools.wraps` cannot disguise it."""
    if not isinstance(code, FunctionType):
        return str(code.__module__).partition(".")[0]
    if HUB_KERNELS in code.__code__.co_filename:
        return "kernels"
    return str(code.__globals__.get("__name__")).partition(".")[0]


@functools.cache
def is_installed(package: str) -> bool:
    """Return whether a package belongs to Python or to the environment, as opposed to the user's project."""
    path = getattr(sys.modules.get(package), "__file__", None)
    if path is None:
        return package in sys.stdlib_module_names
    return "-packages" in path or path.startswith(sysconfig.get_path("stdlib"))


def belong_to_tool(packages: Collection[str]) -> bool:
    """Return whether these are the packages of a ready-made tool, with none of the script's own.

    A tool is a package that installs a command. It may be installed from a clone, as with `pip install -e`.
    """
    return any(map(_has_command, packages)) and all(_has_command(each) or is_installed(each) for each in packages)


@functools.cache
def _has_command(package: str) -> bool:
    if package == "__main__":
        return False
    return any(
        command.module.partition(".")[0] == package for command in metadata.entry_points(group="console_scripts")
    )


def is_known_code(*callables: Any) -> bool:
    """Return whether these callables come from the libraries or a ready-made tool, and none from the script."""
    functions = [getattr(code, "__func__", code) for code in find_user_callables(*callables)]
    packages = {package_of(each if isinstance(each, FunctionType | type) else type(each)) for each in functions}
    return not packages or belong_to_tool(packages)


def is_library_code(code: Any) -> bool:
    """Return whether a class or a callable, and everything that it wraps, comes from one of the libraries."""
    return not find_user_callables(code)


def find_user_callables(*callables: Any) -> list[Any]:
    """Return the user code among these callables, and inside the libraries' wrappers around them."""
    waiting = list(callables)
    visited: dict[int, Any] = {}
    user_callables = []
    while waiting:
        code = waiting.pop()
        if code is None or id(code) in visited:
            continue
        visited[id(code)] = code
        inner = code.__func__ if isinstance(code, MethodType) else code
        if package_of(inner if isinstance(inner, FunctionType | type) else type(inner)) in LIBRARIES:
            waiting += _wrapped_callables(inner)
        else:
            user_callables.append(code)
    return user_callables


def _wrapped_callables(wrapper: Any) -> list[Any]:
    if isinstance(wrapper, functools.partial):
        return [wrapper.func, *(each for each in wrapper.args if isinstance(each, _ROUTINES))]
    wrapped = [getattr(wrapper, "__wrapped__", None)]
    if isinstance(wrapper, FunctionType):
        for cell in wrapper.__closure__ or ():
            try:
                contents = cell.cell_contents
            except ValueError:  # The variable has no value yet.
                continue
            if isinstance(contents, _ROUTINES):
                wrapped.append(contents)
    return wrapped


class UserCode:
    """The user code that one call of a Trainer's `training_step` runs. `refresh` brings it up to date.

    Attributes:
        loss: The code around the model's call, such as an overridden `compute_loss`.
        input_hooks: The hooks that run before the whole model.
        in_model: The code inside the model and the reference model, by the name of its module.
        changed_layer: The name of one such module inside a transformers backbone, or "".
        substep_callbacks: The callbacks' methods that run between two micro-batches.
        hooks_summed_gradients: Whether a hook sees a parameter's gradient after it was accumulated.
    """

    def __init__(self, trainer: Any) -> None:
        self.loss: list[Any] = []
        self.input_hooks: list[Any] = []
        self.in_model: dict[str, list[Any]] = {}
        self.changed_layer = ""
        self.substep_callbacks: list[Any] = []
        self.hooks_summed_gradients = False
        self._trainer = trainer
        self._modules: list[nn.Module] = []
        self._classes: list[type[nn.Module]] = []
        self._parameters: list[nn.Parameter] = []
        self._child_tables: list[Any] = []
        self._hook_tables: list[Any] = []
        self._structure: list[Any] | None = None
        self.refresh()

    @property
    def takes_part(self) -> bool:
        """Whether a step's passes run any user code."""
        return bool(self.reads_outputs or self.input_hooks or self.substep_callbacks)

    @property
    def reads_outputs(self) -> bool:
        """Whether user code receives anything that the model computes."""
        return bool(self.loss or self.in_model)

    @property
    def places(self) -> dict[str, int]:
        """The number of user callables in each place that has any."""
        by_place = {"the loss": self.loss, "the model's inputs": self.input_hooks, **self.in_model}
        return {place: len(callables) for place, callables in by_place.items() if callables}

    def refresh(self) -> None:
        """Find the code that the script has added or removed, as a callback may do in any step."""
        trainer = self._trainer
        methods = [getattr(trainer, name, None) for name in (*private.LOSS_METHODS, *private.LOSS_OBJECTS)]
        self.loss = find_user_callables(*methods, *_overridden_loss_helpers(trainer))
        callbacks = trainer.callback_handler.callbacks
        self.substep_callbacks = find_user_callables(*(getattr(each, "on_substep_end", None) for each in callbacks))
        if self._read_structure() != self._structure:
            self._scan_models()
            self._structure = self._read_structure()

    def _read_structure(self) -> list[Any]:
        """List the modules, hooks and patches. This runs in every step, so it makes no Python call per module."""
        before_sum, after_sum = gradient_hooks(self._parameters)
        return [
            *chain.from_iterable(map(dict.values, self._child_tables)),
            *chain.from_iterable(self._hook_tables),
            *map(dict.get, map(vars, self._modules), repeat("forward")),
            *map(attrgetter("forward"), self._classes),
            len(before_sum),
            len(after_sum),
        ]

    def _scan_models(self) -> None:
        from transformers import PreTrainedModel

        model = self._trainer.model
        named = dict(model.named_modules(prefix="model"))
        reference = getattr(self._trainer, "ref_model", None)
        if isinstance(reference, nn.Module):
            named |= dict(reference.named_modules(prefix="ref_model"))
        self._modules = list(named.values())
        self._classes = [kind for kind in set(map(type, self._modules)) if not issubclass(kind, ScriptModule)]
        self._parameters = list(model.parameters())
        self._child_tables = [table for table in map(child_table, self._modules) if isinstance(table, dict)]
        self._hook_tables = [*global_hook_tables(), *chain.from_iterable(map(hook_tables, self._modules))]
        self.input_hooks = find_user_callables(*forward_pre_hooks(model))
        self.in_model = {}
        class_code = {kind: _find_class_code(kind) for kind in self._classes}
        for name, module in named.items():
            # TorchScript hides the origin of its code.
            code = class_code.get(type(module), [type(module)]) + _find_instance_code(module)
            if module is model:
                code = [each for each in code if each not in self.input_hooks]
            if code:
                self.in_model[name] = [module, *code]
        backbones = [each for each in self._modules if isinstance(each, PreTrainedModel) and each.base_model is each]
        layers = {layer for backbone in backbones for layer in backbone.modules()}
        self.changed_layer = next((name for name in self.in_model if named[name] in layers), "")
        before_sum, after_sum = gradient_hooks(self._parameters)
        self.hooks_summed_gradients = bool(find_user_callables(*after_sum))
        if hooks := find_user_callables(*before_sum, *after_sum):
            self.in_model["model.parameters()"] = hooks


def _overridden_loss_helpers(trainer: Any) -> list[Any]:
    """Return a trainer's replacements for the methods that TRL's losses call, whose names vary by version."""
    if not private.trl_names(trainer):
        return []
    owners = [trainer, *(kind for kind in type(trainer).__mro__ if package_of(kind) not in LIBRARIES)]
    names = {name for owner in owners for name, value in vars(owner).items() if callable(value)}
    return [getattr(trainer, name) for name in sorted(names) if any(word in name for word in private.LOSS_WORDS)]


def _find_class_code(kind: type[nn.Module]) -> list[Any]:
    """Return the user code in a class of modules, including patched functions that its `forward` calls."""
    functions = [each for each in (kind.forward, *vars(kind).values()) if isinstance(each, FunctionType)]
    if package_of(kind) not in LIBRARIES:
        return [kind]
    bodies = [each for each in map(inspect.unwrap, functions) if isinstance(each, FunctionType)]
    called = [body.__globals__.get(name) for body in bodies for name in body.__code__.co_names]
    patches = [each for each in called if isinstance(each, FunctionType) and not is_installed(package_of(each))]
    methods = [each for each in functions if not each.__name__.startswith("__")]
    return find_user_callables(*methods, *patches)


def _find_instance_code(module: nn.Module) -> list[Any]:
    """Return the user's hooks on a module, and the callables that the user has assigned to it."""
    hooks = [hook for table in (*global_hook_tables(), *hook_tables(module)) for hook in table.values()]
    patches = [
        value
        for name, value in vars(module).items()
        if callable(value) and any(word in name for word in ("forward", "loss", "act", "attn"))
    ]
    user_hooks = [hook for hook in find_user_callables(*hooks) if not _is_harmless_hook(hook)]
    return user_hooks + find_user_callables(*patches)


def _is_harmless_hook(hook: Any) -> bool:
    """Return whether a hook compiles to the same instructions as one of `HARMLESS_HOOKS`."""
    return isinstance(hook, FunctionType) and _list_instructions(hook.__code__) in _harmless_instructions()


@functools.cache
def _harmless_instructions() -> list[list[tuple[str, Any]]]:
    modules = [compile(f"def hook(module, inputs, output): {body}", "<hook>", "exec") for body in HARMLESS_HOOKS]
    return [_list_instructions(each) for module in modules for each in module.co_consts if isinstance(each, CodeType)]


def _list_instructions(code: CodeType) -> list[tuple[str, Any]]:
    """Return a function's bytecode, with positions in place of the names of its variables."""
    instructions = (each for each in dis.get_instructions(code) if each.opname != "NOP")
    return [(each.opname, each.arg if each.opcode in dis.haslocal else each.argval) for each in instructions]
