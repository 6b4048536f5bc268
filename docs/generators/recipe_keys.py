"""Render the reference of recipe keys from the classes that validate them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin

from pydantic.fields import FieldInfo

from generators.tables import table
from trainingkit.config.pretrain import PretrainSection
from trainingkit.config.schema import REGISTRIES, Recipe
from trainingkit.core.registry import Registry
from trainingkit.core.section import Section
from trainingkit.trackers import TRACKERS


def render() -> str:
    """Return a table for the top level, for each section and for each registered kind."""
    top, parts = {}, []
    for name, field in Recipe.model_fields.items():
        if name in REGISTRIES:
            parts += _kinds(f"[{name}]", REGISTRIES[name])
        elif name == "trackers":
            parts += _kinds("[[trackers]]", TRACKERS)
        elif isinstance(field.default, Section):
            parts += [f"### `[{name}]`", _keys(type(field.default).model_fields)]
        else:
            top[name] = field
    parts += ["### `[pretrain]`", _keys(PretrainSection.model_fields)]
    return "\n\n".join(["### Top level", _keys(top), *parts])


def _kinds(heading: str, registry: Registry[Any]) -> Iterator[str]:
    """Yield the keys that all kinds share, and then each kind's own."""
    kinds = {name: registry.get(name).model_fields for name in registry.names()}
    shared = {
        key: field
        for key, field in next(iter(kinds.values())).items()
        if all(key in fields and _row(key, fields[key]) == _row(key, field) for fields in kinds.values())
    }
    yield f"### `{heading}`"
    if shared:
        yield f"Every kind accepts:\n\n{_keys(shared)}"
    listed: dict[str, tuple[str, str, str]] = {}
    for name, fields in kinds.items():
        repeated = [key for key, field in fields.items() if listed.get(key) == _row(key, field)]
        own = {key: field for key, field in fields.items() if key not in shared and key not in repeated}
        listed |= {key: _row(key, field) for key, field in own.items()}
        yield f'With `kind = "{name}"`' + (f":\n\n{_keys(own)}" if own else ", there are no new keys.")
        if repeated:
            yield f"It also accepts these keys, as last described: {', '.join(f'`{key}`' for key in repeated)}."


def _keys(fields: Mapping[str, FieldInfo]) -> str:
    return table(("Key", "Default", "Meaning"), (_row(key, field) for key, field in fields.items()))


def _row(key: str, field: FieldInfo) -> tuple[str, str, str]:
    assert field.description, f"The recipe key {key} needs a description."
    value = field.get_default(call_default_factory=True)
    default = "required" if field.is_required() else "unset" if value is None else f"`{json.dumps(value)}`"
    meaning = re.sub(r"(?<![\w`])\[.*\]", r"`\g<0>`", field.description)  # Markdown would read a list as a link.
    choices = _choices(field.annotation)
    if any(choice != value and repr(choice) not in meaning for choice in choices):
        lead = "one of" if _is_enumeration(field.annotation) else "accepts"
        meaning += f"; {lead} " + ", ".join(f"`{json.dumps(choice)}`" for choice in choices)
    return f"`{key}`", default, meaning


def _is_enumeration(annotation: object) -> bool:
    """Return whether a key takes only fixed choices, and not also numbers or tables."""
    if get_origin(annotation) in (Union, UnionType):
        return all(map(_is_enumeration, get_args(annotation)))
    return annotation is NoneType or get_origin(annotation) is Literal


def _choices(annotation: object) -> list[object]:
    if get_origin(annotation) is Literal:
        return sorted(get_args(annotation))  # typing's cache makes the declared order depend on the import order.
    return [choice for part in get_args(annotation) for choice in _choices(part)]
