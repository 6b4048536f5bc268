"""Run a verification: preflight, the exact run, the comparison, and a run with the recipe's approximations.

The recipes of both runs are derived from the user's recipe, and each change is described in the result.
"""

from __future__ import annotations

import gc
import shutil
import tempfile
import tomllib
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any

from trainingkit.cluster.machine import threads_per_worker
from trainingkit.config.local_settings import as_overrides, flatten
from trainingkit.config.recipe import Recipe, load_run_recipe, resolved_text, save_recipe
from trainingkit.core import exitcodes, outcome, toml
from trainingkit.core.errors import ConfigError, StepError
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.core.status import ShowStatus
from trainingkit.launch.workers.pool import launch
from trainingkit.verify.compare import compare
from trainingkit.verify.preflight import check_model_fits, check_reference
from trainingkit.verify.reference import Reference, without_functional_dropout
from trainingkit.verify.result import CannotVerify, Difference, Result
from trainingkit.verify.trace import Trace

WORKER_MODULE = "trainingkit.verify.worker"
GRACE_S = 2.0
"""The wait for interrupted workers, which have nothing worth saving."""
MAX_ACCUMULATE = 2
"""Two micro-batches exercise accumulation. More would only enlarge the batch that the reference must hold."""

_EXACT = {
    "sync.codec": "none",
    "sync.normalise": False,
    "sync.adaptive": False,
    "precision.compute": "fp32",
    "precision.weights": "fp32",
    "precision.fp8": False,
    "precision.emulate": False,
    "parallel.boundary": "none",
    "optimizer.states": "fp32",
    "optimizer.ns_form": "gram",  # Muon's other form computes in bf16
}


def short_recipe(recipe: Recipe, steps: int) -> tuple[Recipe, list[str]]:
    """Shorten a recipe to `steps` steps without trackers or autotuning. Return it and a list of the changes."""
    table = tomllib.loads(resolved_text(recipe))
    for section in ("trackers", "snapshot", "journal"):
        table.pop(section, None)
    for key in ("folder", "epochs", "restarts", "min_workers"):
        table["run"].pop(key, None)
    table["run"] |= {"steps": steps, "log_every": 1}
    table["eval"] = {"every": 0, "samples": recipe.workers}
    table["schedule"] = {"kind": "constant", "warmup_steps": 0}
    wanted: dict[str, Any] = {"run.tune": False, "step.accumulate": min(recipe.step.accumulate, MAX_ACCUMULATE)}
    if isinstance(recipe.balance, str):
        wanted["balance"] = "off"
    notes, most = ["the learning rate stays at its peak"], recipe.batch.micro_size * recipe.workers
    if (recipe.batch.global_size or 0) > most:  # The reference computes a whole step at once.
        table["batch"]["global"] = most
        notes.append(f"batch.global = {most} instead of {recipe.batch.global_size}")
    short, changes = _override_settings(table, wanted)
    return short, [*notes, *changes]


def exact_recipe(recipe: Recipe, *, equal_batches: bool) -> tuple[Recipe, list[str]]:
    """Turn off the settings that change results by design. Return the new recipe and a list of the changes.

    Args:
        equal_batches: Whether the reference relies on all ranks having the same batch size.
    """
    if equal_batches:
        recipe = recipe.with_equal_batches(recipe.degrees(recipe.workers).data_ranks)
    table = tomllib.loads(resolved_text(recipe))
    del table["phase"]  # The reference builds its own weights.
    wanted = _EXACT | ({"balance": "off"} if equal_batches else {})
    if recipe.precision.frozen == "int8":
        wanted["precision.frozen"] = "exact"
    if recipe.parallel.boundary == "auto":  # It is already exact on one machine.
        del wanted["parallel.boundary"]
    for section, key in (("sync", "replay"), ("sync", "warmup_steps"), ("precision", "policy")):
        table[section].pop(key, None)
    if table.get("memory", {}).pop("budget", None) is None:
        return _override_settings(table, wanted)
    exact, changes = _override_settings(table, wanted | {"parallel.recompute": "full"})
    return exact, [*changes, "no memory.budget, which fp32 could exceed"]


def _override_settings(table: dict[str, Any], overrides: Mapping[str, Any]) -> tuple[Recipe, list[str]]:
    """Apply the overrides whose keys exist in `table`, and return the recipe and a description of each change."""
    before = flatten(table)
    changed = {key: value for key, value in overrides.items() if before.get(key, value) != value}
    recipe = check(Recipe, toml.apply_overrides(table, as_overrides(changed)))
    return recipe, [f"{key} = {value!r} instead of {before[key]!r}" for key, value in changed.items()]


class Verification:
    """Verifies one recipe in a temporary folder.

    Args:
        check_start: Checks a recipe's inputs as `train` does before it starts workers.
        notify: Receives lines for the user.
        progress: Opens the progress display of the comparison. The workers print their own.
    """

    def __init__(
        self,
        recipe: Recipe,
        steps: int,
        *,
        check_start: Callable[[Recipe, RunFolder], object],
        notify: Callable[[str], None],
        progress: Callable[[], AbstractContextManager[ShowStatus]],
    ) -> None:
        self._recipe, self._changes = short_recipe(recipe, steps)
        self._steps = steps
        self._check_start = check_start
        self._notify = notify
        self._progress = progress
        self._result = Result()

    def run(self) -> Result:
        """Return the result. Bad input raises the same errors as in `train`."""
        result = self._result
        try:
            with tempfile.TemporaryDirectory(prefix="trainingkit-verify-") as folder, without_functional_dropout():
                self._verify(RunFolder(Path(folder, "run")))
            result.status = "differs" if result.differences else "match"
        except CannotVerify as error:
            result.status, result.message = "inconclusive", str(error)
        except StepError as error:
            result.status, result.message = "failed", str(error)
        return result

    def _verify(self, run: RunFolder) -> None:
        result = self._result
        exact, approximations = exact_recipe(self._recipe, equal_batches=self._preflight(run))
        if approximations:
            self._add_note(f"Changed for the exact run only: {'; '.join(approximations)}.")
        trace = self._train(exact, run, "exact")
        with self._progress() as show:
            # The saved recipe has the layout that parallel = "auto" chose.
            compare(Reference(load_run_recipe(run)), trace, result, show)
        result.differences = result.differences or self._replica_differences(trace)
        if result.differences:
            return
        if not result.compared:
            raise CannotVerify(
                "Every gradient is zero or within rounding noise, so a match would prove nothing.",
                next_step="Check that the loss depends on the trainable parameters and that the samples have labels.",
            )
        if approximations:
            shutil.rmtree(run.root)
            self._run_configured(run)

    def _preflight(self, run: RunFolder) -> bool:
        """Run all checks that need no workers, and return whether the model uses batch statistics."""
        recipe = self._recipe
        self._notify("Checking that the model runs in one process ...")
        if not check_model_fits(recipe):
            self._add_note("The model cannot be built on the meta device, so its size is checked after it is built.")
        self._check_start(recipe, run)
        recipe.model_section().download()
        reference = Reference(recipe)
        check_reference(reference, self._steps, run.root.parent)
        self._add_note(f"Changed for this check: {'; '.join([*reference.changes, *self._changes])}.")
        if reference.batch_statistic:
            self._add_note(
                f"{reference.batch_statistic} depends on the micro-batch, so the plain process uses the run's "
                "micro-batches and loss weights. Other dependence on the split goes unnoticed."
            )
        if dict(reference.model.named_buffers()).keys() & reference.model.state_dict().keys():
            self._add_note("Buffers, such as running statistics, are not compared.")
        if recipe.workers == 1:
            self._add_note("With one worker, nothing is distributed. Add --workers 2 to check that as well.")
        return reference.batch_statistic is not None

    def _run_configured(self, run: RunFolder) -> None:
        trace = self._train(self._recipe, run, "configured")
        self._result.configured_losses = [step["loss"] for step in trace.steps]
        if all(step["skipped"] for step in trace.steps):
            raise CannotVerify(
                "The exact run matches, but the configured run skipped every step.",
                found=trace.steps[-1]["skipped"],
                next_step="With fp16, raise --steps so that the loss scale can settle. Otherwise, train in fp32.",
            )
        self._result.differences = self._replica_differences(trace)
        if self._result.differences:
            self._result.message = "This happened in the configured run. The exact run matches."

    def _train(self, recipe: Recipe, run: RunFolder, mode: str) -> Trace:
        gc.collect()  # the workers need the memory of the previous reference
        self._notify(f"Starting the {mode} run on {recipe.workers} worker{'s' * (recipe.workers > 1)} ...")
        run.create()
        save_recipe(run, recipe)
        with run.locked(shared=True):
            launched = launch(
                ("-m", WORKER_MODULE, str(run.root), mode),
                workers=recipe.workers,
                threads=threads_per_worker(recipe.workers, wanted=recipe.run.threads),
                grace_s=GRACE_S,
            )
        outcomes = outcome.read(run)
        crashed_ranks = {rank: how for rank, how in launched.crashed.items() if rank not in outcomes}
        verdict = outcome.verdict(outcomes, recipe.workers, crashed_ranks)
        if launched.signal is not None or verdict.exit_code == exitcodes.PREEMPTED:
            raise KeyboardInterrupt
        trace = Trace(run.root)
        if verdict.exit_code != exitcodes.DONE and not trace.diverged():
            raise (ConfigError if verdict.exit_code == exitcodes.BAD_INPUT else StepError)(
                f"The {mode} run failed. {verdict.message}",
                next_step=None if verdict.advised else "To keep the logs, run the recipe with `trainingkit train`.",
            )
        return trace

    def _replica_differences(self, trace: Trace) -> list[Difference]:
        return [Difference(self._steps, "replicas", name) for name in trace.diverged()]

    def _add_note(self, text: str) -> None:
        self._result.notes.append(text)
        self._notify(f"Note: {text}")
