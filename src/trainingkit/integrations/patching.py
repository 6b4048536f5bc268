"""Change a library for the duration of a script, without importing it before the script does."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import sys
from collections.abc import Callable, Iterator
from importlib.machinery import ModuleSpec
from typing import Any

from trainingkit.compat.trainer import replaced


def wrapped(owner: Any, name: str, wrapper: Callable[..., Any]) -> contextlib.AbstractContextManager[None]:
    """Return a context in which a function or a method calls `wrapper(original, *arguments)` instead."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def call(*arguments: Any, **keywords: Any) -> Any:
        return wrapper(original, *arguments, **keywords)

    return replaced(owner, name, call)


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
            self._patch(module)

        spec.loader.exec_module = load_and_patch
        return spec


@contextlib.contextmanager
def after_import(name: str, patch: Callable[[Any], None]) -> Iterator[None]:
    """Call `patch` with a module if it is already loaded, or when it is imported in this context."""
    watcher: Any = _ImportWatcher(name, patch)
    if name in sys.modules:
        patch(sys.modules[name])
    sys.meta_path.insert(0, watcher)
    try:
        yield
    finally:
        sys.meta_path.remove(watcher)
