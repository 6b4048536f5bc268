"""The documented names, options and defaults of the last release still work."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from interface import NEEDED, interface

from trainingkit.upgrade.recipes import RETIRED_KEYS

RELEASED = json.loads(Path(__file__).with_name("interface.json").read_text(encoding="utf-8"))
INTENDED: dict[str, str] = {
    "attach / balance": "faster machines take more samples, as in a recipe",
    "attach / snapshot / max_interval": "a loop with slow steps loses at most ten minutes",
    "python / Task.example": "a custom task need not write test data",
    "commands / trainingkit advise / --workers": "advise times no workers, so it also forecasts recipes for GPUs",
    "commands / trainingkit advise / --lab": "advise times no workers, so it also forecasts recipes for GPUs",
    "commands / trainingkit advise / --time-codecs": "it timed only a CPU, which the lab's `bench codec` does",
    "recipe / batch / threads / choices": "every number still works, beside 'auto'",
    "recipe / batch / threads / default": "images get as many readers as training needs, with the same results",
    "recipe / data kind=corpus / path / default": "it is no longer required, because `data.sources` can replace it",
    "recipe / data kind=hf / seq_len / default": "rows stay whole; running text still has windows of 256",
    "recipe / data kind=text / seq_len / default": "rows stay whole; running text still has windows of 256",
}
"""Changes since that release, with what users gain. The changelog gives the upgrade step of each."""


def broken(released: Any, today: Any, *path: str) -> Iterator[str]:
    """List the differences between `released` and `today` that would break a program."""
    if path and path[-1] == "choices":
        gone = [word for word in released if today and word not in today]  # without a list any word is taken
        yield from ([" / ".join(path)] if gone or (today and not released) else [])
    elif not isinstance(released, dict) or not isinstance(today, dict):
        yield from ([] if released == today else [" / ".join(path)])
    else:
        for name, was in released.items():
            yield from broken(was, today.get(name), *path, name) if name in today else [" / ".join((*path, name))]
        for name in today.keys() - released.keys():
            if isinstance(today[name], dict) and today[name].get("default") == NEEDED:
                yield " / ".join((*path, name))


def is_retired_key(change: str) -> bool:
    match = re.fullmatch(r"(?:recipe|attach) / (\w+)(?: kind=\S+)? / (\w+)", change)
    return match is not None and f"{match[1]}.{match[2]}" in RETIRED_KEYS


def test_the_interface_of_the_last_release_is_preserved() -> None:
    changes = broken(RELEASED, json.loads(json.dumps(interface())))
    assert sorted(change for change in changes if not is_retired_key(change)) == sorted(INTENDED)


def test_interface_comparison_detects_breaking_changes() -> None:
    option = {"default": 1, "place": 0, "choices": ["a", "b"]}
    same = {"f": {"x": option}}
    assert not list(broken(same, {"f": {"x": option | {"choices": ["a", "b", "c"]}, "y": {"default": 2}}, "g": {}}))
    for today, where in (
        ({}, "f"),
        ({"f": {}}, "f / x"),
        ({"f": {"x": option | {"default": 2}}}, "f / x / default"),
        ({"f": {"x": option | {"choices": ["a"]}}}, "f / x / choices"),
        ({"f": {"x": option, "y": {"default": NEEDED}}}, "f / y"),
    ):
        assert list(broken(same, today)) == [where]
