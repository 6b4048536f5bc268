"""The inputs of a forecast, which the ranks pass to the command as JSON."""

from __future__ import annotations

import dataclasses
import json
from dataclasses import dataclass, field
from typing import Any

from trainingkit.sync.auto.advice import JobProfile, RecipeCodecForecast
from trainingkit.sync.auto.forecast import ComputeWindow, ExchangeLoad, Link
from trainingkit.sync.auto.levels import Level


@dataclass(frozen=True)
class Facts:
    """The measured or given numbers, with `notes` on their origin such as the thread count."""

    situation: JobProfile
    notes: dict[str, Any] = field(default_factory=dict)

    def to_json(self) -> str:
        """Serialize to JSON."""
        return json.dumps(dataclasses.asdict(self))

    @staticmethod
    def from_json(text: str) -> Facts:
        """Parse the result of `to_json`."""
        found = json.loads(text)
        values: dict[str, Any] = found["situation"]
        own = values["own"]
        situation = JobProfile(
            ranks=values["ranks"],
            link=Link(**values["link"]),
            window=ComputeWindow(**values["window"]),
            rest_s=values["rest_s"],
            loads=tuple(_load(load) for load in values["loads"]),
            levels=tuple(Level(**level) for level in values["levels"]),
            own=None if own is None else RecipeCodecForecast(**own),
        )
        return Facts(situation, found["notes"])


def _load(values: dict[str, Any]) -> ExchangeLoad:
    return ExchangeLoad(**{**values, "bucket_bytes": tuple(values["bucket_bytes"]), "ready": tuple(values["ready"])})
