"""Change a library for the duration of a script, without importing it before the script does."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from typing import Any

from trainingkit.compat.trainer import replaced
from trainingkit.compat.versions import MissingPatchTarget, missing_target_error


def require_target(owner: Any, name: str) -> Any:
    """Return an attribute of a library's module, class or object. Raise `MissingPatchTarget` if there is none."""
    try:
        return getattr(owner, name)
    except AttributeError as error:
        module = owner.__name__ if inspect.ismodule(owner) else owner.__module__
        raise missing_target_error(module, str(error)) from error


def wrapped(owner: Any, name: str, wrapper: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Return a context in which a function or a method calls `wrapper(original, *arguments)` instead.

    Raises:
        MissingPatchTarget: If the owner has no such attribute.
    """
    original = require_target(owner, name)

    @functools.wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(original, *arguments, **keywords)

    return replaced(owner, name, call)


def _apply(patch: Callable[[Any], None], module: Any) -> None:
    try:
        patch(module)
    except MissingPatchTarget:
        raise
    except (AttributeError, ImportError) as error:  # A script could take an ImportError for a missing library.
        raise missing_target_error(module.__name__, str(error)) from error


class _ImportWatcher:
    """An import finder that passes one module to `patch` once it is loaded."""

    def __init__(self, name: str, patch: Callable[[Any], None]) -> None:
        self._name = name
        self._patch = patch

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        if name != self._name:
            return None
        with replaced(self, "_name", ""):
            spec: Any = importlib.util.find_spec(name)
        if spec is None or spec.loader is None:
            return None
        load = spec.loader.exec_module

        def load_and_patch(module: Any) -> None:
            load(module)
            _apply(self._patch, module)

        spec.loader.exec_module = load_and_patch
        return spec


@contextlib.contextmanager
def after_import(name: str, patch: Callable[[Any], None]) -> Iterator[None]:
    """Call `patch` with a module if it is already loaded, or when it is imported in this context."""
    watcher: Any = _ImportWatcher(name, patch)
    if name in sys.modules:
        _apply(patch, sys.modules[name])
    sys.meta_path.insert(0, watcher)
    try:
        yield
    finally:
        sys.meta_path.remove(watcher)
