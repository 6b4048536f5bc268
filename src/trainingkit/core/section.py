"""Validate recipe sections with pydantic, and convert validation failures to `ConfigError`.

Each package defines the sections it reads. A section whose `kind` picks a registry entry is declared as a
plain table in the recipe and resolved by the package (`choose`), so that a new kind is one new file.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import NoneType, UnionType
from typing import Any, Union, get_args, get_origin

from pydantic import BaseModel, ConfigDict, ValidationError, model_validator

from trainingkit.core.choices import nearest
from trainingkit.core.coerce import coerce
from trainingkit.core.errors import ConfigError
from trainingkit.core.familiar_names import FAMILIAR_KEYS, advise_on_name
from trainingkit.core.registry import Registry
from trainingkit.core.units import comma_advice


class Section(BaseModel):
    """Base class of recipe sections. It is immutable, rejects unknown keys and converts values with `coerce`."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _coerce_values(cls, values: Any) -> Any:
        if not isinstance(values, Mapping):
            return values
        fields = cls.model_fields
        return {k: coerce(v, fields[k].annotation, name=k) if k in fields else v for k, v in values.items()}


_DOCS_HINT = "docs/reference/recipes.md lists every setting."


def check[S: BaseModel](section: type[S], values: Mapping[str, Any], *, field: str = "", options: bool = False) -> S:
    """Validate `values` as `section`.

    Args:
        field: The section's dotted name, which prefixes field names in messages.
        options: Whether the values can also be given with `--set`. If so, the error suggests it.

    Raises:
        ConfigError: For the first invalid setting. An unknown key gets a spelling suggestion, and a validator's own
            ConfigError keeps its wording.
    """
    try:
        return section.model_validate(dict(values))
    except ValidationError as error:
        raise _to_config_error(section, error, field, options=options) from None


def choose(registry: Registry[Any], values: Mapping[str, Any], *, field: str) -> Any:
    """Validate a table against the registered section class that its `kind` selects."""
    rest = dict(values)
    kind = rest.pop("kind", None)
    if not isinstance(kind, str):
        raise ConfigError(
            f"The section [{field}] does not say which {registry.kind} it is.",
            field=f"{field}.kind",
            found=repr(kind),
            expected="one of " + ", ".join(registry.names()),
            next_step=f'Add a line kind = "..." to [{field}].',
        )
    return check(registry.get(kind, field=f"{field}.kind"), rest, field=field, options=True)


def _to_config_error(section: type[BaseModel], error: ValidationError, field: str, *, options: bool) -> ConfigError:
    # A misspelled key also causes a "missing" error. Report the misspelling first.
    first = min(error.errors(), key=lambda details: details["type"] != "extra_forbidden")
    path = [str(part) for part in first["loc"]]
    alternatives = [first]
    if _is_union(section, path[:-1]):  # pydantic reports each union member and appends its type to `loc`.
        path = path[:-1]
        alternatives = [each for each in error.errors() if each["loc"][:-1] == first["loc"][:-1]]
    dotted = ".".join([field, *path] if field else path)
    more = error.error_count() - len(alternatives)
    also = f" ({more} more after this one)" if more else ""
    cause = _config_error_in(first)
    if cause is not None:
        return ConfigError(
            f"{cause.problem}{also}",
            field=cause.field or dotted,
            found=cause.found,
            expected=cause.expected,
            next_step=cause.next_step,
        )
    if first["type"] == "extra_forbidden":
        owner = _model_at(section, path[:-1])
        valid = list(owner.model_fields) if owner else []
        return ConfigError(
            f"There is no setting called {dotted!r}.{also}",
            field=dotted,
            found=repr(path[-1]),
            expected="one of " + ", ".join(sorted(valid)) if valid else "no keys here",
            next_step=_advise_on_unknown_key(dotted, valid),
        )
    if first["type"] == "missing":
        return ConfigError(
            f"A setting is missing.{also}",
            field=dotted,
            found="nothing",
            expected=_describe_expected_value(section, path),
            next_step=f"Add it, for example with --set {dotted}=..." if options else f"Give it a value; {_DOCS_HINT}",
        )
    return ConfigError(
        f"A setting has an invalid value.{also}",
        field=dotted,
        found=repr(first["input"]),
        expected=", or ".join(
            each["msg"].removeprefix("Input should be ").removeprefix("Value error, ") for each in alternatives
        ),
        next_step=comma_advice(first["input"]) or f"Change it; {_DOCS_HINT}",
    )


def _advise_on_unknown_key(dotted: str, valid: Sequence[str]) -> str:
    name = dotted.rpartition(".")[2]
    close = nearest(name, valid)
    # A key can be missing from its usual section, as `optimizer.weight_decay` is from a custom optimizer.
    is_in_own_section = FAMILIAR_KEYS.get(name) == dotted
    is_misspelled = close is not None and name != dotted
    if not (is_in_own_section or is_misspelled) and (advice := advise_on_name(name)):
        return advice
    return f"Did you mean {close!r}?" if close else "Remove it, or see docs/reference/recipes.md."


def _config_error_in(details: Mapping[str, Any]) -> ConfigError | None:
    """Return the ConfigError that caused a validator's ValueError, if any."""
    cause = getattr(details.get("ctx", {}).get("error"), "__cause__", None)
    return cause if isinstance(cause, ConfigError) else None


def _model_at(section: type[BaseModel], path: list[str]) -> type[BaseModel] | None:
    """Return the nested section class at `path`, or None if the path does not lead to a section."""
    model: Any = section
    for part in path:
        info = model.model_fields.get(part)
        model = info.annotation if info else None
        if not (isinstance(model, type) and issubclass(model, BaseModel)):
            return None
    return model


def _is_union(section: type[BaseModel], path: list[str]) -> bool:
    """Return whether the setting at `path` accepts several types besides None."""
    owner = _model_at(section, path[:-1])
    info = owner.model_fields.get(path[-1]) if owner and path else None
    wanted = info.annotation if info else None
    return get_origin(wanted) in (Union, UnionType) and sum(each is not NoneType for each in get_args(wanted)) > 1


def _describe_expected_value(section: type[BaseModel], path: list[str]) -> str:
    owner = _model_at(section, path[:-1])
    info = owner.model_fields.get(path[-1]) if owner else None
    return info.description if info is not None and info.description else "a value"
