"""`trainingkit memory`: predict a worker's peak memory without starting a run."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from cyclopts import Parameter, validators

from trainingkit.cli.output import print_table, write_json_file
from trainingkit.cli.progress import display_progress
from trainingkit.cli.recipe_options import OtherData, OtherModel, Settings, recipe_overrides
from trainingkit.core.logging import print_line
from trainingkit.core.status import Status
from trainingkit.core.units import format_bytes
from trainingkit.trainer.worker_memory import PROCESS_BYTES

if TYPE_CHECKING:
    from trainingkit.trainer.memory.footprint import Phases
    from trainingkit.trainer.memory.worker_peak import WorkerPeak


def memory(
    recipe: str = "default",
    *,
    model: OtherModel = None,
    data: OtherData = None,
    workers: str | None = None,
    hosts: Annotated[int, Parameter(validator=validators.Number(gte=1, lte=4096))] = 1,
    set_: Settings = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
) -> int:
    """Predict a worker's peak memory and whether it fits, without starting a run.

    The table shows the estimate that `train --dry-run` checks, with activations. It comes from the shapes of the
    model's parameters, so no weights are loaded.

    Examples:
      trainingkit memory
      trainingkit memory finetune --model HuggingFaceTB/SmolLM2-135M-Instruct --data chats.jsonl
      trainingkit memory my.toml --set batch.size=32
      trainingkit memory my.toml --hosts 4 --workers 2 --set parallel.shard=2
      trainingkit memory my.toml --workers 4 --set memory.budget=6GiB --json memory.json

    Exits with 0 if it fits, 1 if it does not, and 2 on invalid input.

    Parameters
    ----------
    recipe
        A TOML file, or the name of a bundled recipe, as for `train`.
    workers
        Worker processes, as for `train`.
    hosts
        Machines like this one, each with that many workers.
    set_
        Override a setting of the recipe, as section.key=value. May be repeated.
    json_
        Write the prediction to this JSON file.
    """
    from trainingkit.config.compatibility import check_compatibility
    from trainingkit.config.outputs import check_json_output
    from trainingkit.launch.workers.worker_count import load_for_devices
    from trainingkit.trainer.memory.check import host_memory
    from trainingkit.trainer.memory.worker_peak import estimate_peak
    from trainingkit.trainer.setup.open_data import open_data

    loaded = load_for_devices(recipe, recipe_overrides(recipe, model=model, data=data, workers=workers, settings=set_))
    check_json_output(json_, recipe, loaded)
    check_compatibility(loaded, world_size=loaded.workers * hosts)
    with display_progress(patience_s=0.0) as show:
        show(Status("Reading the data and the model's shapes"))
        peak = estimate_peak(loaded, open_data(loaded).info, host_memory(loaded, hosts=hosts))
    if json_ is not None:
        _write_json(peak, json_)
    _print_peak(peak)
    if loaded.splits_over_gpus:
        print_line(
            "Note: This prediction ignores gpus_per_worker. `trainingkit train --dry-run` takes it into account."
        )
    return 0 if peak.fits else 1


def _print_phases(title: str, phases: Phases, overhead_bytes: int) -> None:
    from trainingkit.report.tables import Table

    sizes = {name: [each[name] for each in phases.values()] for parts in phases.values() for name in +parts}
    rows = sorted(sizes.items(), key=lambda row: -max(row[1]))
    if overhead_bytes:
        rows.append(("process overhead", [overhead_bytes] * len(phases)))
    rows.append(("total", [overhead_bytes + parts.total() for parts in phases.values()]))
    cells = tuple((name, *(format_bytes(size) if size else "" for size in row)) for name, row in rows)
    print_table(Table(title, ("", *phases), cells, ""))


def _print_peak(peak: WorkerPeak) -> None:
    _print_phases(f"Peak {'GPU ' if peak.host else ''}memory per worker", peak.phases, peak.process)
    if peak.host:
        _print_phases("Peak host memory per worker", peak.host_phases, PROCESS_BYTES)
    lines = [f"Method: {_describe_method(peak)}.", _describe_fit(peak)]
    if peak.host:
        free = f"{'' if peak.host <= peak.host_limit else 'but only '}{format_bytes(peak.host_limit)} is free"
        lines.append(f"Each worker also needs {format_bytes(peak.host)} of host memory; {free}.")
    if peak.remedies:
        lines += ["Ways to reduce memory, cheapest first:", *(f"  {remedy.sentence}" for remedy in peak.remedies)]
    sys.stdout.write("\n".join(lines) + "\n")


def _describe_method(peak: WorkerPeak) -> str:
    if peak.tokens:
        return f"counted from the model's shapes, with the activations of {peak.tokens:,} tokens"
    return "counted from the model's shapes, without the activations of the samples, which are not text"


def _describe_fit(peak: WorkerPeak) -> str:
    limit = f"{format_bytes(peak.limit)} ({peak.limited_by})"
    if peak.total <= peak.limit:
        return f"It fits into {limit}."
    if peak.least is None:
        return f"It does not fit into {limit}: {format_bytes(peak.excess)} over the limit."
    means = "activation checkpointing" + (" and streaming" if peak.streamable else "")
    least = f"with full {means} a worker needs {format_bytes(peak.least)}"
    if peak.excess > 0:
        return f"It does not fit into {limit}: even {least}."
    if (streamed := peak.streamable + peak.excess) > 0:
        return f"It fits into {limit} by streaming {format_bytes(streamed)} of frozen weights; {least}."
    return f"It fits into {limit} with partial activation checkpointing; {least}."


def _write_json(peak: WorkerPeak, path: Path) -> None:
    table: dict[str, Any] = {
        "parts": dict(peak.parts),
        "peak": peak.total - peak.process,
        "process": peak.process,
        "total": peak.total,
        "found_by": _describe_method(peak),
        "limit": peak.limit,
        "limited_by": peak.limited_by,
        "least": peak.least,
        "host": peak.host,
        "phases": peak.phases,
        "host_phases": peak.host_phases,
        "fits": peak.fits,
        "ways_out": [
            {"set": list(remedy.settings), "saves": remedy.saves, "costs": remedy.costs} for remedy in peak.remedies
        ],
    }
    write_json_file(path, json.dumps(table, indent=1) + "\n")
