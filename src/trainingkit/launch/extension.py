"""Extend a pretraining run: raise its token budget, restore its tokenizer, and roll back to before the LR decay.

A model that has been through the decay is a worse start for further training than the one from before it (Haegele et
al., "Scaling Laws and Compute-Optimal Training Beyond Fixed Training Durations", 2024).
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from trainingkit.cluster.channel import printable
from trainingkit.cluster.rank import find_place
from trainingkit.config.local_settings import as_overrides, covered_by, flatten
from trainingkit.config.pretrain import PretrainSection
from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.config.saved import read_upgraded_table
from trainingkit.core import toml
from trainingkit.core.bucket_state import own_url
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.folderlock import RELEASE_WAIT_S
from trainingkit.core.logging import print_line
from trainingkit.core.records import last_start
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.core.units import format_count
from trainingkit.launch.checks import check_resumed_data
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.recovery.journal.rollback import roll_back
from trainingkit.recovery.layout import find, published_paths, step_of
from trainingkit.trainer.setup.open_data import saved_data_info


def token_overrides(run: RunFolder, tokens: object) -> list[str]:
    """Translate `--tokens`, the new total of a stored run, into an override of its steps."""
    if tokens is None:
        return []
    total = check(PretrainSection, {"tokens": tokens}).tokens
    per_step = _tokens_per_step(run)
    if not total or not per_step:
        advice = "Use --set run.steps=N instead."
        raise ConfigError("`--tokens` applies only to a pretraining run on text.", field="--tokens", next_step=advice)
    steps = max(1, total // per_step)
    done = _newest_step(run)
    if steps < done:
        raise ConfigError(
            "The run has already trained on more tokens than `--tokens`.",
            field="--tokens",
            found=format_count(total),
            expected=f"a total above {format_count(done * per_step)}",
            next_step="Pass the new total, including the tokens that the run has already trained on.",
        )
    return [f"run.steps={steps}"]


def repeated_overrides(table: toml.Table, run: RunFolder, chosen: Sequence[str] = ()) -> list[str]:
    """Return the user's settings as overrides for `train pretrain --resume`, keeping the run's derived settings.

    Args:
        chosen: The settings that an automatic layout has replaced, which the run keeps too.
    """
    kept = ("pretrain", "name", "run.folder", "workers", "model.path", "model.config", "data.kind", *chosen)
    settings = {k: v for k, v in flatten(table).items() if not covered_by(k, kept) and not k.endswith("revision")}
    batch = read_upgraded_table(run).get("batch", {})
    if batch.get("global"):
        settings.setdefault("batch.global", batch["global"])
    if "batch.size" in chosen and "size" in batch:  # An override of `batch.global` alone would discard it.
        settings["batch.size"] = batch["size"]
    if find_place().local_rank == 0:
        print_line("Note: The resumed run keeps its model and its derived settings, regardless of --size or --model.")
    return [*as_overrides(settings), *token_overrides(run, flatten(table).get("pretrain.tokens"))]


def extension_command(run: RunFolder) -> str | None:
    """Return the command that trains a finished pretraining run on twice as many tokens, or None for other runs."""
    tokens = _newest_step(run) * _tokens_per_step(run)
    if not tokens:
        return None
    options = ["--tokens", format_count(2 * tokens).replace(" ", ""), *HostRecord.read(run).resume_options]
    return shlex.join(["trainingkit", "resume", own_url(run) or short_path(run.root), *options])


def rewind_if_extended(run: RunFolder, recipe: Recipe, *, has_peers: bool = False) -> None:
    """Roll back to the snapshot from before the decay phase if `recipe` makes the stored run longer.

    Other hosts repeat the rollback when they join.

    Args:
        has_peers: Whether this process is one of several ranks, even if no launcher has started it.
    """
    if not recipe.snapshot.keep_stable:
        return
    info = saved_data_info(run)
    if info is None:
        return
    stored = load_run_recipe(run)
    before, after = (each.total_steps(info, each.workers) for each in (stored, recipe))
    start = stored.schedule_section().decay_start(before)
    if start is None or after <= before or _newest_step(run) <= start:
        return
    step = next((each.step for each in find(run.snapshots) if each.step <= start and each.is_intact()), 0)
    if not step:
        print_line("Note: This host has no snapshot from before the decay phase, so the run continues from its newest.")
        return
    if has_peers or not find_place().alone:
        raise ConfigError(
            "Under torchrun or srun, a run must be rolled back before it is extended.",
            field="run.steps",
            next_step=f"First run: trainingkit recover {shlex.quote(short_path(run.root))} --to-step {step}",
        )
    check_resumed_data(recipe, run)
    with run.locked(wait_s=RELEASE_WAIT_S):
        aside = roll_back(run, step).aside
    print_line(f"Extending the run from step {step}, before its decay phase, to step {after}.")
    if aside is not None:
        print_line(printable(f"The later snapshots were moved to {short_path(aside)}."))


def _tokens_per_step(run: RunFolder) -> int:
    """Return the tokens in a step of a pretraining run that has started, or 0 for any other run."""
    table = read_upgraded_table(run) if run.recipe.is_file() else {}
    if table.get("data", {}).get("kind") != "corpus":
        return 0
    recipe = check(Recipe, table)
    replicas = 1
    if recipe.batch.global_size is None:
        start = last_start(run.metrics(0))
        replicas = start.world_size * recipe.parallel.shard // recipe.parallel.replica_ranks if start else 0
    return recipe.samples_per_step(replicas) * recipe.data["seq_len"]


def _newest_step(run: RunFolder) -> int:
    return max((step_of(path) or 0 for path in published_paths(run.snapshots)), default=0)
