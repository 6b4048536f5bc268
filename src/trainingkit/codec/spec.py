"""Parse and format codec specs of the form `selection|quantiser`, with an optional `|packing`.

parse("topk(0.05)|int4")  ->  topk(density=0.05, chunk=4096)|int4(block=64)|elias_fano

If indices are sent and no packing is given, the smallest packing for a full chunk is chosen. The formatted spec always
names it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from trainingkit.codec.grammar import bind, show, split_part
from trainingkit.codec.packings import PACKINGS, Packing, smallest
from trainingkit.codec.quantisers import QUANTISERS, Quantiser
from trainingkit.codec.selections import SELECTIONS, Selection
from trainingkit.codec.selections.lowrank import FACTOR_QUANTISERS, LowRank
from trainingkit.core.errors import ConfigError
from trainingkit.core.registry import Registry
from trainingkit.core.section import check

EXPECTED = "'selection|quantiser' or 'selection|quantiser|packing', for example 'all|int4(block=64)'"


@dataclass(frozen=True)
class Spec:
    """A parsed codec. Parsing its string form gives an equal spec.

    Args:
        selection, quantiser, packing: The three parts. `packing` is None if no indices are sent.
        names: Their registered names.
    """

    selection: Selection
    quantiser: Quantiser
    packing: Packing | None
    names: tuple[str, ...]

    def __str__(self) -> str:
        parts = [self.selection, self.quantiser, *([self.packing] if self.packing else [])]
        return "|".join(show(name, part) for name, part in zip(self.names, parts, strict=True))


def parse(text: str | Spec, *, field: str = "codec") -> Spec:
    """Parse a codec string. A `Spec` is returned unchanged.

    Raises:
        ConfigError: If the text is malformed, a name is unknown, a setting is unknown, missing or out of range, or a
            packing is given for a selection that sends no indices. For an unknown name, the error suggests the closest
            match.
    """
    if isinstance(text, Spec):
        return text
    parts = text.split("|")
    if len(parts) not in (2, 3):
        raise ConfigError(
            "This is not a valid codec string.",
            field=field,
            found=repr(text),
            expected=EXPECTED,
            next_step="Put '|' between its parts; docs/recipes.md lists them.",
        )
    selection_name, selection = _parse_part(SELECTIONS, parts[0], field)
    quantiser_name, quantiser = _parse_part(QUANTISERS, parts[1], field)
    names = (selection_name, quantiser_name)
    if isinstance(selection, LowRank) and quantiser_name not in FACTOR_QUANTISERS:
        raise ConfigError(
            "Low-rank factors cannot be sent in this format.",
            field=field,
            found=repr(text),
            expected=" or ".join(FACTOR_QUANTISERS),
            next_step="Use int4, and raise the rank for more accuracy.",
        )
    if not selection.indexed:
        _refuse_packing(text, selection_name, parts[2:], field)
        return Spec(selection, quantiser, None, names)
    packing_name, packing = _parse_part(PACKINGS, parts[2] if parts[2:] else _default_packing(selection), field)
    return Spec(selection, quantiser, packing, (*names, packing_name))


def _parse_part(registry: Registry[Any], text: str, field: str) -> tuple[str, Any]:
    name, arguments = split_part(text, field=field)
    section = registry.get(name, field=field)
    return name, check(section, bind(section, arguments, field=f"{field}.{name}"), field=f"{field}.{name}")


def _default_packing(selection: Selection) -> str:
    chunk = selection.rows(selection.granule(1))[0]
    return smallest(chunk.keep, selection.index_range())


def _refuse_packing(text: str, selection: str, rest: list[str], field: str) -> None:
    if rest:
        raise ConfigError(
            f"The selection {selection!r} sends no indices, so there is nothing to pack.",
            field=field,
            found=repr(text),
            expected="two parts, for example 'all|int4(block=64)'",
            next_step=f"Remove '|{rest[0]}'.",
        )
