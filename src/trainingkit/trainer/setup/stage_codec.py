"""Implement `parallel.boundary = "auto"`: int8 between pipeline stages on a slow link, and no codec on a fast one.

Every disk logs the choice, so that a resumed run keeps its numerics even if the link or the first host has changed.
"""

from __future__ import annotations

import time

import torch
import torch.distributed as dist

from trainingkit.cluster.messages import all_gather_json, max_over_ranks
from trainingkit.core import decisions
from trainingkit.parallel.boundary import UNCOMPRESSED
from trainingkit.planner.layout import SLOW_BPS
from trainingkit.trainer.session.session import Session

CHOICE = "parallel.boundary"
PROBE_BYTES = (1 << 18, 1 << 20, 1 << 22, 1 << 24)
PROBE_TRIALS = 3
ENOUGH_S = 0.1
INT4_WARNING = (
    "Warning: parallel.boundary = 'int4' distorts a pretrained model's gradients (cosine 0.74 to the exact ones on "
    "SmolLM2). 'int4-rotated' is far more accurate at nearly the same size, and 'int8' is almost exact."
)


def choose_stage_codec(setting: str, session: Session) -> tuple[str, str | None]:
    """Return the format between stages for a `parallel.boundary` value, and a note. Every rank must call this."""
    mesh, group = session.mesh, session.control_group
    if mesh is None or group is None or mesh.degrees.pipeline == 1:
        return UNCOMPRESSED, None
    if setting != "auto":
        return setting, INT4_WARNING if setting == "int4" else None
    rows = decisions.read(session.run.decisions, CHOICE) if session.disks.is_leader else []
    logged = rows[-1]["value"] if rows else None
    earlier, spans_hosts = zip(*all_gather_json([logged, mesh.spans_hosts("pipeline")], group), strict=True)
    if kind := next(filter(None, earlier), None):
        reason = "as earlier in this run"
    elif any(spans_hosts):
        rate_bps = _measure_rate(mesh.host_group("pipeline"), group)
        kind = "int8" if rate_bps < SLOW_BPS else UNCOMPRESSED
        reason = f"because their link carries about {rate_bps / 1e6:,.1f} Mbit/s"
    else:
        return UNCOMPRESSED, None
    if session.disks.is_leader and logged != kind:
        with session.run.written():
            decisions.record(session.run.decisions, step=0, choice=CHOICE, value=kind, reason=reason)
    how = "uncompressed" if kind == UNCOMPRESSED else f"in {kind}"
    return kind, f"Pipeline stages send activations {how}, {reason} ({CHOICE})."


def _measure_rate(pipeline: dist.ProcessGroup, everyone: dist.ProcessGroup) -> float:
    """Return the bits per second of the slowest link between neighbors in any pipeline, without its latency."""
    neighbors = [rank for rank in (pipeline.rank() - 1, pipeline.rank() + 1) if 0 <= rank < pipeline.size()]

    def exchange_s(size: int) -> float:
        sent, began_s = torch.zeros(size, dtype=torch.uint8, device="cpu"), time.perf_counter()
        transfers = [dist.irecv(torch.empty_like(sent), group=pipeline, group_src=rank) for rank in neighbors]
        dist.barrier(pipeline)  # Otherwise, one direction's request queues behind the other direction's data.
        transfers += [dist.isend(sent, group=pipeline, group_dst=rank) for rank in neighbors]
        for transfer in filter(None, transfers):
            transfer.wait()
        return max_over_ranks(everyone, time.perf_counter() - began_s)[0]

    latency_s, rate_bps = min(exchange_s(1) for _ in range(PROBE_TRIALS)), 0.0
    for size in PROBE_BYTES:
        seconds = min(exchange_s(size) for _ in range(PROBE_TRIALS)) - latency_s
        rate_bps = 8 * size / max(seconds, 1e-6)
        if seconds > ENOUGH_S:
            break
    return rate_bps
