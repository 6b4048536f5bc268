"""Implement `parallel.boundary = "auto"`: int8 between pipeline stages on a slow link, and no codec on a fast one.

Every disk logs the choice, so that a resumed run keeps its numerics even if the link or the first host has changed.
"""

from __future__ import annotations

from typing import NamedTuple

from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.probe.collectives import measure_chain
from trainingkit.core import decisions
from trainingkit.parallel.boundary import UNCOMPRESSED
from trainingkit.planner.layout import SLOW_BPS
from trainingkit.trainer.session.session import Session

CHOICE = "parallel.boundary"
INT4_WARNING = (
    "Warning: parallel.boundary = 'int4' distorts a pretrained model's gradients (cosine 0.74 to the exact ones on "
    "SmolLM2). 'int4-rotated' is far more accurate at nearly the same size, and 'int8' is almost exact."
)


class _StageReport(NamedTuple):
    """The format that a rank's disk has logged, if any, and whether its pipeline has a stage on another host."""

    logged_codec: str | None
    spans_hosts: bool


def choose_stage_codec(setting: str, session: Session) -> tuple[str, str | None]:
    """Return the format between stages for a `parallel.boundary` value, and a note. Every rank must call this."""
    mesh, group = session.mesh, session.control_group
    if mesh is None or group is None or mesh.degrees.pipeline == 1:
        return UNCOMPRESSED, None
    if setting != "auto":
        return setting, INT4_WARNING if setting == "int4" else None
    rows = decisions.read(session.run.decisions, CHOICE) if session.disks.is_leader else []
    logged = rows[-1]["value"] if rows else None
    own = _StageReport(logged, mesh.spans_hosts("pipeline"))
    reports = [_StageReport(*each) for each in all_gather_json(list(own), group)]
    earlier = [report.logged_codec for report in reports if report.logged_codec]
    if earlier:
        # A resumed run keeps its numerics, even on another link.
        kind = earlier[0]
        reason = "as earlier in this run"
    elif any(report.spans_hosts for report in reports):
        rate_bps = measure_chain(mesh.host_group("pipeline"), group)
        kind = "int8" if rate_bps < SLOW_BPS else UNCOMPRESSED
        reason = f"because their link carries about {rate_bps / 1e6:,.1f} Mbit/s"
    else:
        return UNCOMPRESSED, None
    if session.disks.is_leader and logged != kind:
        with session.run.written():
            decisions.record(session.run.decisions, step=0, choice=CHOICE, value=kind, reason=reason)
    how = "uncompressed" if kind == UNCOMPRESSED else f"in {kind}"
    return kind, f"Pipeline stages send activations {how}, {reason} ({CHOICE})."
