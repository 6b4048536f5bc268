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

if TYPE_CHECKING:
    from trainingkit.trainer.memory.check import MemoryFit
    from trainingkit.trainer.memory.footprint import Phases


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

    The prediction traces a few steps with fake tensors, which use no memory. A model whose control flow depends on
    tensor values runs on a few real samples in this process instead.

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
    import torch

    from trainingkit.cluster.machine import threads_per_worker
    from trainingkit.device import find_cuda
    from trainingkit.launch.workers.worker_count import load_for_devices
    from trainingkit.trainer import trainer  # noqa: F401  Count a worker's imports in the process overhead.
    from trainingkit.trainer.memory.check import check_fit

    loaded = load_for_devices(recipe, recipe_overrides(recipe, model=model, data=data, workers=workers, settings=set_))
    on_gpu = loaded.run.device != "cpu" and find_cuda().count >= loaded.workers
    torch.set_num_threads(threads_per_worker(loaded.workers, wanted=loaded.run.threads))
    with display_progress(patience_s=0.0) as show:
        show(Status("Tracing a few steps"))
        fit = check_fit(
            loaded, ranks=loaded.workers * hosts, hosts=hosts, device=torch.device("cuda" if on_gpu else "cpu")
        )
    if json_ is not None:
        _write_json(fit, json_)
    _print_prediction(fit)
    if loaded.splits_over_gpus:
        print_line(
            "Note: This prediction ignores gpus_per_worker. `trainingkit train --dry-run` takes it into account."
        )
    return 0 if fit.fits and fit.host_fits else 1


def _print_phases(title: str, phases: Phases, overhead_bytes: int = 0) -> None:
    from trainingkit.report.tables import Table

    sizes = {name: [each[name] for each in phases.values()] for parts in phases.values() for name in parts}
    rows = sorted(sizes.items(), key=lambda row: -max(row[1]))
    if overhead_bytes:
        rows.append(("process overhead", [overhead_bytes] * len(phases)))
    rows.append(("total", [overhead_bytes + parts.total() for parts in phases.values()]))
    cells = tuple((name, *(format_bytes(size) if size else "" for size in row)) for name, row in rows)
    print_table(Table(title, ("", *phases), cells, ""))


def _print_prediction(fit: MemoryFit) -> None:
    prediction = fit.prediction
    _print_phases(f"Peak {'GPU ' if prediction.host else ''}memory per worker", prediction.phases, prediction.process)
    if prediction.host:
        _print_phases("Peak host memory per worker", prediction.host_phases)
    lines = [f"Method: {prediction.how}.", _describe_fit(fit)]
    if prediction.host:
        free = f"{'' if fit.host_fits else 'but only '}{format_bytes(fit.host_limit)} is free"
        lines.append(f"Each worker also needs {format_bytes(prediction.host)} of host memory; {free}.")
    if fit.remedies:
        lines += ["Ways to reduce memory, cheapest first:", *(f"  {remedy.sentence}" for remedy in fit.remedies)]
    sys.stdout.write("\n".join(lines) + "\n")


def _describe_fit(fit: MemoryFit) -> str:
    limit = f"{format_bytes(fit.limit)} ({fit.limited_by})"
    if fit.prediction.total <= fit.limit:
        return f"It fits into {limit}."
    if fit.min_peak is None:
        return f"It does not fit into {limit}: {format_bytes(fit.prediction.total - fit.limit)} over the limit."
    streamable = fit.prediction.frozen.streamable
    means = "activation checkpointing" + (" and streaming" if streamable else "")
    least = f"with full {means} a worker needs {format_bytes(fit.min_peak)}"
    if fit.fits and (streamed := fit.min_peak + streamable - fit.limit) > 0:
        return f"It fits into {limit} by streaming {format_bytes(streamed)} of frozen weights; {least}."
    if fit.fits:
        return f"It fits into {limit} with partial activation checkpointing; {least}."
    return f"It does not fit into {limit}: even {least}."


def _write_json(fit: MemoryFit, path: Path) -> None:
    prediction = fit.prediction
    table: dict[str, Any] = {
        "parts": dict(prediction.parts),
        "peak": prediction.peak,
        "process": prediction.process,
        "total": prediction.total,
        "found_by": prediction.how,
        "limit": fit.limit,
        "limited_by": fit.limited_by,
        "least": fit.min_peak,
        "host": prediction.host,
        "phases": prediction.phases,
        "host_phases": prediction.host_phases,
        "fits": fit.fits and fit.host_fits,
        "ways_out": [
            {"set": list(remedy.settings), "saves": remedy.saves, "costs": remedy.costs} for remedy in fit.remedies
        ],
    }
    write_json_file(path, json.dumps(table, indent=1) + "\n")
