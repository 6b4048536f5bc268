"""The contents of `job.json`: what the launcher of a `launch` job measures, since its script records so little."""

from __future__ import annotations

from dataclasses import dataclass, field

from trainingkit.core.summary import MissingHost, Speedup


@dataclass(frozen=True)
class JobProgress:
    """How far a job has come on this host. Its state is in `core.command_state`, like that of any run.

    Args:
        total_steps: The value that `steps` will reach, if the script's framework knows it.
        stepped_s: The Unix time at which `steps` last grew, or 0.
        summary: Texts on the link, the codec, the traffic and the pace, by label.
        missing: The hosts that do not answer, or that were lost.
    """

    steps: int = 0
    total_steps: int | None = None
    stepped_s: float = 0.0
    hosts: int | None = None
    workers: int | None = None
    summary: dict[str, str] = field(default_factory=dict)
    speedup: Speedup | None = None
    missing: list[MissingHost] = field(default_factory=list)
