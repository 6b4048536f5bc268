"""Make "auto" on real ranks decide as if each rank were a host on a slow link, whatever the clock says."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import astuple

import pytest
from torch.distributed import ProcessGroup

from ranks import Context
from trainingkit.cluster import backends
from trainingkit.core.ring import ring_bytes
from trainingkit.sync import build
from trainingkit.sync.auto.forecast import Link
from trainingkit.sync.auto.link_probe import Network, RateProbe
from trainingkit.sync.auto.measurement import Measurement


@contextlib.contextmanager
def pretend_link(context: Context, rate: float, compute_s: float = 0.5) -> Iterator[list[Measurement]]:
    """Mock a network link of `rate` bytes per second, and yield a list that collects the real measurements."""
    measured: list[Measurement] = []

    def fake_probe(group: ProcessGroup, _control: object, gradient_bytes: int, *_rest: object) -> Network:
        return Network(tuple(range(group.size())), ring_bytes(gradient_bytes, group.size()), Link(rate))

    def row(real: Measurement) -> list[float]:
        """Record the real measurement, and return the mocked timings in its place."""
        measured.append(real)
        return list(astuple(Measurement(compute_s, 0.0, 1.0, 0.0, rate, 0.0, 1.0, real.committed, real.error)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(build, "probe_network", fake_probe)
        patch.setattr(RateProbe, "measure", lambda *_: rate)
        patch.setattr(Measurement, "row", row)
        yield measured


@contextlib.contextmanager
def pretend_stage_link(context: Context, *, is_slow: bool) -> Iterator[None]:
    """Put each pipeline stage on a host of its own, and make any measured rate count as slow, or as fast."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(backends, "host_key", lambda: f"host{context.rank}")
        patch.setattr("trainingkit.trainer.setup.stage_codec.SLOW_BPS", float("inf") if is_slow else 0.0)
        yield
