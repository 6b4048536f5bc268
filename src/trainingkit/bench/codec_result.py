"""Convert the codec benchmark's measurements to the common result format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from trainingkit.bench.result import Check, Result, make_check, make_result
from trainingkit.bench.stats import Interval


def result_of(measured: Mapping[str, Any], *, command: str) -> Result:
    """Build a `Result` from the output of `bench.codec.run`, with one check per codec and operation."""
    checks = [_check(entry) for entry in measured["checks"]]
    machine, versions = dict(measured["machine"]), dict(measured["versions"])
    facts = {name: machine.pop(name) for name in ("threads", "size_bytes", "rounds") if name in machine}
    rows = list(measured["rows"])
    result = make_result("codec", command=command, checks=checks, rows=rows, facts=facts)
    return result.model_copy(update={"versions": result.versions | versions})


def _check(entry: Mapping[str, Any]) -> Check:
    name = f"{entry['name']} {entry['codec']}" if "codec" in entry else entry["name"]
    interval = Interval(entry["value"], entry["low"], entry["high"])
    return make_check(name, interval, entry["goal"], unit=entry["unit"])
