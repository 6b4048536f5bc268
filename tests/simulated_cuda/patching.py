"""Add a call before or after an existing method."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

Hook = Callable[[Any], object]


def hook_method(owner: type, name: str, *, before: Hook | None = None, after: Hook | None = None) -> None:
    """Patch a method so that `before(self)` and `after(self)` run around every call."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def hooked_method(self: Any, *args: Any, **kwargs: Any) -> Any:
        if before:
            before(self)
        result = original(self, *args, **kwargs)
        if after:
            after(self)
        return result

    setattr(owner, name, hooked_method)
