"""Validate the estimated times with real runs on a shaped link.

Curves come from unshaped links and step times from shaped ones. Combining them is valid if the first steps on a shaped
link give bitwise identical parameters, and a complete run there takes about the estimated time.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from pathlib import Path

from trainingkit.bench.cache import keep, read_kept
from trainingkit.bench.timetoloss.catalogue import BASELINE
from trainingkit.bench.timetoloss.curve import Curve, CurveSpec, Find
from trainingkit.bench.timetoloss.spec import TimeToLossSpec
from trainingkit.bench.timetoloss.steps_to_loss import reach
from trainingkit.bench.timetoloss.training import Watch, train_in_lab
from trainingkit.core.status import Show, Status
from trainingkit.netlab import Lab, LabSpec

CONFIRMED_LINK = "100mbit"


def proof_path(cache: Path, spec: TimeToLossSpec, curve: CurveSpec, steps: int) -> Path:
    """Return the cache path of a shaped-link run. It depends on the CPU, because the times do."""
    digest = hashlib.sha256(f"{curve.digest()} {spec.processor}".encode()).hexdigest()
    return cache / "shaped" / f"{CONFIRMED_LINK}-{steps}-{digest[:20]}.json"


def read_proof(cache: Path, spec: TimeToLossSpec, curve: CurveSpec, steps: int) -> Curve | None:
    """Read a cached shaped-link run, or return None if it is missing or damaged."""
    return read_kept(proof_path(cache, spec, curve, steps), Curve)


def same_bits(spec: TimeToLossSpec, names: Sequence[str], cache: Path, find: Find) -> dict[str, bool | None]:
    """Return for each contender whether the shaped link gave identical parameters, or None if untested."""
    found: dict[str, bool | None] = dict.fromkeys(names)
    for name, curve in _list_cached_curves(spec, names, find):
        shaped = read_proof(cache, spec, curve.spec, curve.spec.proof_steps)
        found[name] = None if shaped is None else shaped.proof == curve.proof
    return found


def load_shaped_link_runs(spec: TimeToLossSpec, cache: Path, find: Find) -> dict[str, Curve]:
    """Return the cached complete shaped-link runs of the baseline and the contender under test."""
    found = {}
    for name, curve in _list_cached_curves(spec, (BASELINE, spec.winner), find):
        shaped = read_proof(cache, spec, curve.spec, curve.spec.steps)
        if shaped is not None:
            found[name] = shaped
    return found


def run_in_lab(spec: TimeToLossSpec, names: Sequence[str], cache: Path, find: Find, *, whole: bool, show: Show) -> None:
    """Run the uncached shaped-link checks for the named contenders that have a curve.

    Args:
        whole: Train to the end to measure the time, instead of stopping where the parameters are compared.

    Raises:
        ClusterError: If the lab cannot be created or a rank fails.
    """
    for name, curve in _list_cached_curves(spec, names, find):
        steps = curve.spec.steps if whole else curve.spec.proof_steps
        if read_proof(cache, spec, curve.spec, steps) is not None:
            continue
        with Lab(LabSpec(hosts=spec.hosts, link=CONFIRMED_LINK)) as lab:
            shaped = train_in_lab(lab, curve.spec, steps, watch=_watch(name, show))
        keep(proof_path(cache, spec, curve.spec, steps), shaped.model_dump_json())


def _list_cached_curves(spec: TimeToLossSpec, names: Sequence[str], find: Find) -> list[tuple[str, Curve]]:
    seen = [(name, reach(spec, name, 0, find)) for name in names]
    return [(name, each.curve) for name, each in seen if each is not None]


def _watch(name: str, show: Show) -> Watch:
    return lambda taken, of, loss: show(Status(f"at {CONFIRMED_LINK}", taken / of, text=f"{name}, step {taken}"))
