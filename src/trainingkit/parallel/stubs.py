"""Stand-ins for the modules that another pipeline stage computes.

Only the hidden states cross a stage boundary. A module may return them alone, or as the first item of a tuple, which
the model's `forward` then unpacks. A stub therefore answers in the form that its module was seen to use.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from trainingkit.compat.modules import child_table
from trainingkit.compat.tensors import tree_flatten
from trainingkit.core.errors import ConfigError

_ORIGINAL = "_trainingkit_original"
"""The attribute of a stub that holds the module which it replaces."""


@dataclass(frozen=True)
class OutputForm:
    """What a module returns beside its hidden states.

    Args:
        rest: The other items of its tuple, or None if it returns no tuple. None replaces each item that a stub lacks.
        sample_shape: If `rest` holds values, such as the size of an image's grid of patches, the shape of one sample
            of the input from which they were computed.
    """

    rest: tuple[Any, ...] | None = None
    sample_shape: tuple[int, ...] | None = None

    @staticmethod
    def of(output: Any, first_input: Any = None) -> OutputForm:
        """Describe an output. Items without tensors are kept if the module's `first_input` is given."""
        if not isinstance(output, tuple):
            return OutputForm()
        if not isinstance(first_input, Tensor):
            return OutputForm((None,) * (len(output) - 1))
        rest = tuple(None if _has_tensor(item) else item for item in output[1:])
        has_values = any(item is not None for item in rest)
        return OutputForm(rest, tuple(first_input.shape[1:]) if has_values else None)

    def wrap(self, hidden: Any, first_input: Any) -> Any:
        """Return hidden states in this form.

        Raises:
            ConfigError: If the values in `rest` were computed for an input of another shape.
        """
        if self.sample_shape is not None and first_input.shape[1:] != self.sample_shape:
            raise ConfigError(
                "In a pipeline, this model needs samples of one size.",
                field="parallel.pipeline",
                found=f"samples of shapes {self.sample_shape} and {tuple(first_input.shape[1:])}",
                expected="one shape, because later stages do not compute the sizes that the embedding returns",
                next_step="Resize the samples, or use parallel.shard instead.",
            )
        return hidden if self.rest is None else (hidden, *self.rest)


def _has_tensor(item: Any) -> bool:
    return any(isinstance(leaf, Tensor) for leaf in tree_flatten(item)[0])


def hidden_states(output: Any) -> Any:
    """Return a module's output, or its first item if it is a tuple."""
    return output[0] if isinstance(output, tuple) else output


def with_hidden_states(output: Any, hidden: Tensor) -> Any:
    """Return a module's output with other hidden states."""
    return (hidden, *output[1:]) if isinstance(output, tuple) else hidden


class RemoteModule(nn.Module):
    """A stub for a module of another stage. The module's attributes stay readable.

    Args:
        handler: The function that returns the hidden states in place of the module.
        form: The form of the module's output. By default, the hidden states are returned alone.
    """

    def __init__(self, module: nn.Module, handler: Callable[..., Any], form: OutputForm | None = None) -> None:
        super().__init__()
        self._handler = handler
        self._form = form or OutputForm()
        self.__dict__[_ORIGINAL] = module  # not registered, so that its parameters stay hidden

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Pass the call to the handler."""
        return self._form.wrap(self._handler(*args, **kwargs), args[0] if args else None)

    def __getattr__(self, name: str) -> Any:
        try:
            return super().__getattr__(name)
        except AttributeError:
            if _ORIGINAL not in self.__dict__:
                raise
            return getattr(self.__dict__[_ORIGINAL], name)


def replace_module(model: nn.Module, name: str, other: nn.Module) -> None:
    """Put another module in the place of the named one."""
    parent, _, child = name.rpartition(".")
    child_table(model.get_submodule(parent))[child] = other


@contextlib.contextmanager
def stubbed(model: nn.Module, forms: Mapping[str, OutputForm | None], hidden: Tensor) -> Iterator[None]:
    """Temporarily replace the modules that `forms` names with stubs that return `hidden`."""
    with contextlib.ExitStack() as undo:
        for name, form in forms.items():
            module = model.get_submodule(name)
            replace_module(model, name, RemoteModule(module, lambda *_args, **_kwargs: hidden, form))
            undo.callback(replace_module, model, name, module)
        yield
