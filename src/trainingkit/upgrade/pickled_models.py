"""Convert the forward wrappers that files of `torch.save(model)` hold."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any


def upgrade_wrapper(wrapper: Callable[..., Any]) -> Callable[..., Any]:
    """Return a wrapper without the `fused_version` argument, which the fused layers had up to 0.8.0."""
    if not (isinstance(wrapper, partial) and "fused_version" in wrapper.keywords):
        return wrapper
    keywords = {name: value for name, value in wrapper.keywords.items() if name != "fused_version"}
    return partial(wrapper.func, *wrapper.args, **keywords)
