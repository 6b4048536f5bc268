"""GPUs by name, from `gpus.toml`."""

from __future__ import annotations

import tomllib
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from importlib import resources
from typing import Any

from trainingkit.core.errors import ConfigError
from trainingkit.core.section import check
from trainingkit.core.units import report_reading
from trainingkit.planner.cluster.gpu import Gpu
from trainingkit.planner.cluster.naming import Facts, facts_of
from trainingkit.planner.spelling import correct_spelling

NAMED_BY = ("family", "arch", "form", "sizes", "clouds", "also")
SIZE_SLACK = 0.07
"""The fraction of a GPU's nominal memory that drivers and ECC may reserve."""


@dataclass(frozen=True)
class Card:
    """A catalogue entry, with the attributes parsed from its names."""

    gpu: Gpu
    families: frozenset[str]
    arch: str
    form: str
    sizes: tuple[float, ...]
    names: tuple[str, ...]
    clouds: tuple[str, ...]

    def distance(self, facts: Facts) -> float | None:
        """Return the relative difference from the memory size in `facts`, or None if they describe another GPU."""
        plain = facts.family in self.families and facts.arch in ("", self.arch)
        if not plain and facts.family + facts.arch not in self.families:
            return None
        if facts.form and self.form and facts.form != self.form:
            return None
        difference = min(abs(facts.gb / size - 1) for size in self.sizes) if facts.gb else 0.0
        return difference if difference <= SIZE_SLACK else None


@lru_cache(maxsize=1)
def _cards() -> dict[str, Card]:
    text = resources.files("trainingkit.planner.cluster").joinpath("gpus.toml").read_text(encoding="utf-8")
    table: dict[str, dict[str, Any]] = {}
    for name, values in tomllib.loads(text).items():
        table[name] = _with_inherited(values, table)
    return {name: _card(name, values) for name, values in table.items()}


def _with_inherited(values: dict[str, Any], table: dict[str, dict[str, Any]]) -> dict[str, Any]:
    """Fill an entry's missing values from the entry that it inherits from."""
    relative = table.get(values.pop("like", ""), {})
    kept = {key: value for key, value in relative.items() if key not in ("also", "clouds", "sizes")}
    if "peak" in values and relative and "achievable" not in values:
        share = {key: relative["achievable"][key] / peak for key, peak in relative["peak"].items()}
        usual = share.get("bf16", share.get("fp16", share["fp32"]))
        values["achievable"] = {key: peak * share.get(key, usual) for key, peak in values["peak"].items()}
    return kept | values


def _card(name: str, values: dict[str, Any]) -> Card:
    gpu = {key: value for key, value in values.items() if key not in NAMED_BY or key == "also"}
    families = values["family"]
    return Card(
        gpu=check(Gpu, _floats({"name": name, **gpu})),
        families=frozenset(families) | {family.removeprefix("rtx").removeprefix("gtx") for family in families},
        arch=values["arch"],
        form=values.get("form", ""),
        sizes=tuple(values.get("sizes", ())) or (values["memory_gib"],),
        names=tuple(each.lower() for each in (name, *values.get("also", ()))),
        clouds=tuple(values.get("clouds", ())),
    )


def _floats(values: dict[str, object]) -> dict[str, object]:
    return {k: {n: float(v) for n, v in x.items()} if isinstance(x, dict) else x for k, x in values.items()}


def gpu_names() -> list[str]:
    """Return the sorted names in the catalogue."""
    return sorted(_cards())


def gpu_named(name: str, *, field: str = "gpu") -> Gpu:
    """Look up a GPU by any common spelling of its name.

    If the name omits the memory size or form factor, the first matching entry is used.

    Raises:
        ConfigError: If the GPU is unknown or `name` describes several devices.
    """
    found = find_gpu(name)
    if found is None:
        raise _unknown_gpu_error(name, field)
    count = facts_of(name).count
    if count > 1 and name.strip().lower() not in _cards()[found.name].names:
        raise ConfigError(
            f"{name!r} describes {count} devices, but this setting takes only the GPU model.",
            field=field,
            found=repr(name),
            expected="the name of a GPU",
            next_step=f"Write {found.name!r} here, and give the counts as nodes and per_node.",
        )
    if name.strip().lower() != found.name:
        report_reading(name, found.name)
    return found


def find_gpu(name: str) -> Gpu | None:
    """Look up a GPU, ignoring any device count in `name`. Return None if it is unknown."""
    text = " ".join(name.lower().split())
    cards = _cards().values()
    for card in cards:
        if text in card.names or any(fnmatchcase(text.removeprefix("ml."), cloud) for cloud in card.clouds):
            return card.gpu
    return _find_nearest_card(facts_of(name))


def _find_nearest_card(facts: Facts) -> Gpu | None:
    fits = [(difference, place, card.gpu) for place, card in enumerate(_cards().values())
            if (difference := card.distance(facts)) is not None]  # fmt: skip
    return min(fits, key=lambda fit: fit[:2])[2] if fits else None


def _unknown_gpu_error(name: str, field: str) -> ConfigError:
    facts = facts_of(name)
    close = correct_spelling(facts.family, (family for card in _cards().values() for family in card.families))
    meant = _find_nearest_card(Facts(close, facts.arch, facts.form, facts.gb)) if close else None
    return ConfigError(
        f"There is no GPU called {name!r} in the catalogue.",
        field=field,
        found=repr(name),
        expected="one of " + ", ".join(gpu_names()),
        next_step=f"Did you mean {meant.name!r}?"
        if meant
        else "Name the most similar GPU in a cluster file and override its figures in a [device] table; see "
        "docs/planner.md.",
    )
