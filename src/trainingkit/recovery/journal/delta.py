"""Delta-encode state that changes little between steps, so that only the changes are written.

A difference has the form {"set": {...}, "in": {...}}. "set" holds the values to replace, and "in" holds the differences
of nested mappings by key. A mapping from which a key was removed is written in full.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

State = Mapping[str, Any]


def differing(before: State, now: State) -> dict[str, Any]:
    """Return the difference for which `patched(before, difference)` equals `now`.

    All keys must be strings. The top level is a fixed set of parts, so none of its keys may be removed.
    """
    assert before.keys() <= now.keys()
    replaced: dict[str, Any] = {}
    nested: dict[str, Any] = {}
    for name, value in now.items():
        old = before.get(name, _ABSENT)
        if type(old) is type(value) and old == value:
            continue
        if _can_diff(old, value):
            nested[name] = differing(old, value)
        else:
            replaced[name] = value
    return {key: part for key, part in (("set", replaced), ("in", nested)) if part}


def patched(before: State, difference: State) -> dict[str, Any]:
    """Return the state with a difference applied, without modifying `before`."""
    state = {**before, **difference.get("set", {})}
    for name, inner in difference.get("in", {}).items():
        state[name] = patched(state[name], inner)
    return state


_ABSENT = object()


def _can_diff(old: Any, value: Any) -> bool:
    both = isinstance(old, dict) and isinstance(value, dict)
    return both and old.keys() <= value.keys() and all(type(name) is str for name in value)
