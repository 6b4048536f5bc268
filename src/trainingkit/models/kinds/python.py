"""A user-defined model, built by a Python function that returns an `nn.Module`."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from pydantic import Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ModelError
from trainingkit.core.pyref import load_ref
from trainingkit.models.registry import MODELS, ModelSection

if TYPE_CHECKING:
    from torch import nn


@MODELS.register("python")
class PythonSection(ModelSection):
    """Settings of a model from Python code."""

    ref: str = Field(description="'package.module:function' or 'file.py:function'")
    args: dict[str, Any] = Field(default_factory=dict, description="keyword arguments of the function")

    def bind(self, info: DataInfo) -> Callable[[], object]:
        """Return the user's function with its arguments, which include `info` if it has a parameter with that name."""
        function = load_ref(self.ref, field="model.ref")
        arguments = dict(self.args)
        try:
            signature = inspect.signature(function)
            if "info" in signature.parameters:
                arguments["info"] = info
            signature.bind(**arguments)
        except (TypeError, ValueError) as error:
            raise ModelError(
                f"The model function does not accept these arguments: {error}",
                field="model.args",
                found=repr(self.args),
                expected=f"the keyword arguments of {self.ref}",
                next_step="Change model.args, or the function.",
            ) from error
        return functools.partial(function, **arguments)

    def build(self, info: DataInfo) -> nn.Module:
        """Call the user's function."""
        from torch import nn

        module = self.bind(info)()
        if not isinstance(module, nn.Module):
            raise ModelError(
                "The model function must return a torch module.",
                field="model.ref",
                found=type(module).__name__,
                expected="torch.nn.Module",
                next_step="Return the module itself.",
            )
        return module

    def parameter_count(self, info: DataInfo) -> int | None:
        """Return None, because the size is unknown until the function runs."""
        return None
