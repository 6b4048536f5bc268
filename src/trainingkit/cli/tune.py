"""`trainingkit tune`: autotune a recipe ahead of training, and print the fastest settings."""

from __future__ import annotations

import json as json_module
import sys
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cli.options import Flag
from trainingkit.cli.output import print_table, write_json_file
from trainingkit.cli.recipe_options import OtherData, OtherModel, Settings, recipe_overrides
from trainingkit.cluster.rank import find_place
from trainingkit.core import decisions
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.runfolder import RunFolder

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

CRASH_MARKER = "Fatal Python error"
"""The first words of Python's crash report."""
WORKER = "trainingkit.trainer.tune_worker"
SLOW_COMPILE_S = 5.0
"""A candidate whose first call takes longer adds noticeable compile time to the start of each run."""


def tune(
    recipe: str = "default",
    *,
    model: OtherModel = None,
    data: OtherData = None,
    workers: int | None = None,
    again: Flag = False,
    json: Path | None = None,
    set_: Settings = None,
) -> int:
    """Autotune kernels, threads and torch.compile for a recipe on this machine, and cache the results.

    `trainingkit train` tunes only when the run is long enough to repay it. After `tune`, short runs benefit as well.
    Candidates that do not match the reference result are rejected. Results stay cached until the hardware, driver,
    library versions or code change.

    Examples:
      trainingkit tune
      trainingkit tune my.toml --workers 4
      trainingkit tune my.toml --again --json tuned.json

    Parameters
    ----------
    recipe
        A TOML file, or the name of a bundled recipe.
    workers
        Number of worker processes that training will use on this host. Default: as for `train`.
    again
        Ignore cached results and measure again.
    json
        Write the selected candidates to this JSON file.
    set_
        Override a setting of the recipe, as section.key=value. May be repeated.
    """
    from trainingkit.config.outputs import check_json_output
    from trainingkit.launch.workers.worker_count import load_for_devices
    from trainingkit.report.tables import tuning_table

    loaded = load_for_devices(recipe, recipe_overrides(recipe, model=model, data=data, workers=workers, settings=set_))
    check_json_output(json, recipe, loaded)
    _check_tunable(loaded)
    with tempfile.TemporaryDirectory(prefix="trainingkit-tune-") as folder:
        run = RunFolder(Path(folder) / "run")
        _run_tuning_workers(loaded, run, again=again)
        rows = decisions.read(run.decisions)
        if any(isinstance(row["value"], dict) and row["value"]["first_s"] > SLOW_COMPILE_S for row in rows):
            sys.stdout.write("Running again to measure the compile time with a warm cache ...\n")
            _run_tuning_workers(loaded, RunFolder(Path(folder) / "second"), again=False)
    table = tuning_table(rows)
    if table is None:
        sys.stdout.write("There is nothing to tune for this recipe on this machine.\n")
    else:
        print_table(table)
    for row in rows:
        if row["value"] == decisions.KEPT_DEFAULT:
            sys.stdout.write(f"{row['choice']}: nothing to choose, because {row['reason']}\n")
    if json is not None:
        winners = [row["value"] for row in rows if row["choice"].startswith(decisions.TUNED)]
        write_json_file(json, json_module.dumps(winners, indent=1) + "\n")
        sys.stdout.write(f"Written: {json}\n")
    return 0


def _check_tunable(recipe: Recipe) -> None:
    """Raise ConfigError if this recipe or launcher does not support tuning in advance."""
    if not find_place().alone:
        raise ConfigError(
            "`trainingkit tune` starts its own workers.",
            field="launcher",
            found=find_place().launcher,
            expected="no launcher; run it once on each host",
            next_step="Run it without the launcher: trainingkit tune RECIPE --workers N.",
        )
    if recipe.parallel.spreads or recipe.parallel.auto:
        raise ConfigError(
            "`trainingkit tune` does not support model parallelism.",
            field="parallel",
            found="a layout in which one replica spans several ranks",
            expected="a full replica on each rank",
            next_step="Start training; codec kernels are tuned at the start of the run.",
        )


def _run_tuning_workers(recipe: Recipe, run: RunFolder, *, again: bool) -> None:
    """Run the tuning workers. Raises ClusterError if one fails."""
    from trainingkit.cluster.machine import threads_per_worker
    from trainingkit.config.recipe import save_recipe
    from trainingkit.launch.workers.pool import launch

    run.create()
    save_recipe(run, recipe)
    arguments = ("-m", WORKER, str(run.root), *(["again"] if again else []))
    threads = threads_per_worker(recipe.workers, wanted=recipe.run.threads)
    result = launch(arguments, workers=recipe.workers, threads=threads, grace_s=5.0)
    if result.signal is not None:
        raise KeyboardInterrupt
    if result.crashed:
        rank, end = next(iter(result.crashed.items()))
        log = run.log(rank)
        text = log.read_text(encoding="utf-8", errors="replace") if log.exists() else ""
        raise ClusterError(
            "A tuning worker failed.",
            field="workers",
            found=f"rank {rank}: {end}; {failure_line(text)}",
            expected="every rank to exit successfully",
            next_step="For details, run this recipe with trainingkit train --set run.steps=3.",
        )


def failure_line(log: str) -> str:
    """Return the log's last line or, after a crash, the lines just before the stack dump."""
    before, crash, crash_report = log.partition(CRASH_MARKER)
    lines = [line.strip() for line in before.split("\n") if line.strip()]
    if crash:
        return ", ".join([*lines[-1:], crash + crash_report.split("\n", 1)[0]])
    return lines[-1] if lines else "its log is empty"
