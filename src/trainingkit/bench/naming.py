"""Parse a contender's name: its synchronization method, then optional parts after plus signs.

    every(4)|all|int4+muon(ns_steps=4)+fp32   local steps with int4, Muon with four iterations, fp32 compute
    plain+batch(2)                            plain DDP, two samples per step and host

The defaults are AdamW, the benchmark's batch size and the machine's usual precision. "+normalised" is part of the
synchronization method.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Literal

from pydantic import Field

from trainingkit.codec.grammar import bind, split_part
from trainingkit.core.errors import ConfigError
from trainingkit.core.section import Section, check
from trainingkit.optim import OPTIMIZERS

SEPARATOR = "+"
SYNC_SUFFIXES = ("normalised",)
COMPUTES = ("bf16", "fp32")
DEFAULT_OPTIMIZER = "adamw"
BATCH = "batch"
Compute = Literal["bf16", "fp32"]


@dataclass(frozen=True)
class ContenderName:
    """A parsed contender name.

    Attributes:
        way: The synchronization method: a registered contender, a codec, or every(H)|codec.
        optimizer: The optimizer table, as in a recipe.
        compute: The compute precision, or None for the machine's default.
        batch: Samples per step and host, or None for the benchmark's default.
    """

    way: str
    optimizer: dict[str, Any] = field(default_factory=lambda: {"kind": DEFAULT_OPTIMIZER})
    compute: Compute | None = None
    batch: int | None = None


class BatchPart(Section):
    """The arguments of "batch(...)"."""

    samples: int = Field(ge=1, description="samples per step and host")


def read_name(name: str, *, field: str = "--contenders") -> ContenderName:
    """Parse a name. Raise ConfigError for an invalid optimizer or batch size, or for several optimizers."""
    way, *others = (part.strip() for part in name.split(SEPARATOR))
    optimizers, compute, batch = [], None, None
    for part in others:
        if part in SYNC_SUFFIXES:
            way += SEPARATOR + part
        elif part in COMPUTES:
            compute = part
        elif part.partition("(")[0] == BATCH:
            batch = _batch(part, field)
        else:
            optimizers.append(_optimizer(part, field))
    if len(optimizers) > 1:
        raise ConfigError(
            "A contender can have only one optimizer.",
            field=field,
            found=repr(name),
            expected="at most one of " + ", ".join(OPTIMIZERS.names()),
            next_step="Remove the others from the name.",
        )
    return ContenderName(way, optimizers[0] if optimizers else {"kind": DEFAULT_OPTIMIZER}, compute, batch)


def _batch(text: str, field: str) -> int:
    _, arguments = split_part(text, field=field)
    field = f"{field}.{BATCH}"
    return check(BatchPart, bind(BatchPart, arguments, field=field), field=field).samples


def _optimizer(text: str, field: str) -> dict[str, Any]:
    kind, arguments = split_part(text, field=field)
    section = OPTIMIZERS.get(kind, field=field)
    return {"kind": kind, **bind(section, arguments, field=f"{field}.{kind}")}
