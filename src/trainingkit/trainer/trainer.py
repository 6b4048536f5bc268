"""Train from a recipe on one rank: build the data, model and optimizer, then run the training loop."""

from __future__ import annotations

import contextlib
import dataclasses
import gc
import os
import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from trainingkit.cluster.allocator import return_free_pages
from trainingkit.cluster.garbage_collection import resume_full_collections
from trainingkit.cluster.rank import Place
from trainingkit.config.local_settings import overrides_from
from trainingkit.config.outputs import check_output_paths
from trainingkit.config.recipe import Recipe, inherits_global_batch, read_recipe, resolve_recipe, with_stored_defaults
from trainingkit.config.sections import is_adaptive_split
from trainingkit.core import outcome, toml
from trainingkit.core.bucket_state import working_folder
from trainingkit.core.errors import CheckpointError, ConfigError, ModelError
from trainingkit.core.files import user_path
from trainingkit.core.logging import LOG, Detail
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.section import check
from trainingkit.core.units import format_names, format_plural
from trainingkit.core.urls import is_url
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus, Source
from trainingkit.data.loader import HostLoader, Loader
from trainingkit.device import is_gpu
from trainingkit.models.deferred import has_regions
from trainingkit.models.new_tensors import NEW_TENSORS, restoring_snapshot
from trainingkit.models.parameters import describe_model
from trainingkit.models.proxy_weights import skip_random_draws
from trainingkit.models.token_rows import describe_token_rows
from trainingkit.parallel.micro_batches import MAX_ROW_TOKENS
from trainingkit.recovery.bucket import refresh
from trainingkit.recovery.layout import PUBLISHED, list_snapshot_folders, verify_snapshot
from trainingkit.trainer.balance.deal import MicroBatchLimit
from trainingkit.trainer.balance.global_loader import GlobalLoader
from trainingkit.trainer.balance.replica_loader import ReplicaLoader, has_uneven_batch, has_variable_shares
from trainingkit.trainer.callbacks.averaging import averaging_callbacks
from trainingkit.trainer.callbacks.base import Callback, EarlyStopping
from trainingkit.trainer.callbacks.dispatch import check_callbacks
from trainingkit.trainer.evaluate import eval_limit, validation_batches
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.layout.auto_parallel import resolve_layout
from trainingkit.trainer.loop.build import make_sync
from trainingkit.trainer.loss import call_model
from trainingkit.trainer.memory.budget import before_large_gradients, begin_loading
from trainingkit.trainer.session.agreement import check_ranks_agree, inputs_fingerprint
from trainingkit.trainer.session.session import Session, make_tuner, open_session, summarize_tuning
from trainingkit.trainer.setup.choices import describe_choices
from trainingkit.trainer.setup.epochs import expected_samples, with_total_steps
from trainingkit.trainer.setup.global_batch import ModelCosts, describe_global_batch, make_global_loader
from trainingkit.trainer.setup.open_data import open_data, save_preprocessing
from trainingkit.trainer.setup.prepare_model import build_initial_model, ineffective_settings, prepare_model
from trainingkit.trainer.setup.run_data import open_training_data
from trainingkit.trainer.setup.stage_weights import building_stage
from trainingkit.trainer.state.control import StopRequest
from trainingkit.trainer.state.lr_schedule import RecipeSchedule
from trainingkit.trainer.state.rng import seed_all
from trainingkit.tuning import Winner


@dataclass(frozen=True)
class FitResult:
    """The result of training on this rank.

    Args:
        metrics: The metrics of the last evaluation.
        exit_code: 0 if training finished, or 75 if it was stopped on request.
    """

    run: RunFolder
    steps: int
    metrics: dict[str, float]
    exit_code: int
    leads_disk: bool = False


class Trainer:
    """Trains one rank of a launcher's job, or alone. `trainingkit.Trainer` extends it with workers and the report.

    Args:
        recipe: A path, the name of a bundled recipe, or a `Recipe`.
        overrides: Settings, as a mapping or as strings of the form `section.key=value`.
        run: The run folder. If it holds a run, that run is resumed.
        callbacks: Observers of the run; see docs/reference/loops.md.

    Raises:
        ConfigError: If the recipe is invalid.
    """

    def __init__(
        self,
        recipe: str | Path | Recipe = "default",
        overrides: Mapping[str, Any] | Iterable[str] = (),
        *,
        run: RunFolder | str | os.PathLike[str] | None = None,
        callbacks: Iterable[Callback] = (),
    ) -> None:
        overrides = overrides_from(overrides)
        if run is not None and not isinstance(run, RunFolder):
            run = RunFolder((working_folder(run, field="run") if is_url(run) else user_path(Path(run))).absolute())
        if isinstance(recipe, Recipe) and overrides:
            table = recipe.model_dump(mode="json", exclude_unset=True, exclude_none=True)
            recipe = check(Recipe, toml.apply_overrides(table, overrides), options=True)
        written = recipe if isinstance(recipe, Recipe) else read_recipe(str(recipe), overrides, derive=False)
        if stored := run or (written.run.folder and RunFolder(written.run.folder.absolute())):
            refresh(stored)
        given = recipe if isinstance(recipe, Recipe) else read_recipe(str(recipe), overrides, run=run)
        inherits_batch = not isinstance(recipe, Recipe) and inherits_global_batch(str(recipe), overrides)
        self.recipe = resolve_recipe(with_stored_defaults(given, run, inherits_batch=inherits_batch))
        check_output_paths(self.recipe, run)
        self._run = run
        self._place: Place | None = None
        self._eval_samples: int | None = None
        self._step_loader: GlobalLoader | ReplicaLoader | None = None
        self._callbacks = check_callbacks(callbacks)

    def fit(self, *, capture: bool = False, joins: bool = False) -> FitResult:
        """Train until the run finishes or is stopped, and write this rank's outcome file.

        Args:
            capture: Whether to redirect output, other than the progress display, to the log file.
            joins: Whether this rank's launcher already holds the lock on the run folder.

        Raises:
            TrainingKitError: If training fails. Exceptions from user code propagate unchanged.
        """
        stop = StopRequest()
        result = None
        try:
            while result is None:
                result = self._fit(stop, capture=capture, joins=joins)
                gc.collect()  # Free the old model before a restart builds the new one.
        finally:
            stop.restore()
        return result

    def _fit(self, stop: StopRequest, *, capture: bool, joins: bool) -> FitResult | None:
        """Run one loop. Return None if training must restart from a snapshot, to roll back or repartition."""
        began_s = time.monotonic()
        early_stopping = EarlyStopping(self.recipe.eval.patience)
        kit, corpus = self.begin(capture=capture, joins=joins, stop=stop, callbacks=[early_stopping])
        kit.may_begin_anew(time.monotonic() - began_s)
        with kit:
            metrics = _train(kit, corpus, self.loader(kit, corpus), early_stopping, self._eval_samples)
        if kit.begins_anew:
            self._run = kit.session.run
            self._place = kit.session.place if kit.session.is_elastic else None
            return None
        return FitResult(kit.session.run, kit.step_number, metrics, kit.exit_code, kit.session.disks.is_leader)

    def begin(
        self,
        *,
        capture: bool = False,
        joins: bool = False,
        stop: StopRequest | None = None,
        callbacks: Iterable[Callback] = (),
        session: Session | None = None,
    ) -> tuple[Kit, Corpus]:
        """Build the `Kit` and open the data without training, for callers that run the steps themselves.

        Args:
            capture, joins: See `fit`.
            stop: See `Kit`.
            session: An open session to train in, instead of a new one. Its mesh replaces an automatic layout.
        """
        session = session or self._open_session(capture=capture, joins=joins)
        begin_loading(self.recipe, session.device)
        try:
            kit, corpus = self._build(session, stop, [*callbacks, *self._callbacks])
        except BaseException as error:
            outcome.write_setup_failure(session.run, session.rank, error)
            LOG.error("Could not set up training", exc_info=error)
            session.fail()
            raise
        return kit, corpus

    def loader(self, kit: Kit, corpus: Corpus) -> Loader:
        """Return the loader of training batches for the result of `begin`."""
        return self._step_loader or _loader(kit, corpus)

    def tune(self, *, anew: bool = False) -> list[Winner]:
        """Run autotuning without training, and cache the results for later runs. Every rank must call this.

        Args:
            anew: Whether to ignore cached results.

        Returns:
            The candidates selected on this rank.
        """
        recipe = self.recipe
        session = open_session(recipe, run=self._run, capture=True)
        tuner = make_tuner(session.run, session.place, shown=False, anew=anew)
        session = dataclasses.replace(session, tuner=tuner)
        corpus = open_data(recipe)
        seed_all(recipe.run.seed)
        model = recipe.build_model(corpus.info, weights=False, deferred=True)
        recipe = with_total_steps(recipe, corpus.info, session)
        session = prepare_model(model, recipe, session, corpus, tune_ahead=True).session
        make_sync(model, recipe.optimizer_section().build(model), session, recipe, group=session.group)
        session.close()
        return list(tuner.winners.values())

    def _open_session(self, *, capture: bool, joins: bool) -> Session:
        notes: tuple[tuple[str, str], ...] = ()
        if self.recipe.parallel.auto and self._place is None:
            self.recipe, self._run, notes = resolve_layout(self.recipe, self._run, capture=capture, joins=joins)
        session = open_session(self.recipe, run=self._run, capture=capture, joins=joins, place=self._place)
        return dataclasses.replace(session, notes=(*session.notes, *notes))

    def _build(self, session: Session, stop: StopRequest | None, callbacks: list[Callback]) -> tuple[Kit, Corpus]:
        recipe = _recipe_for_members(self.recipe, session)
        corpus = open_training_data(recipe, session)
        if session.world_size > 1:
            check_ranks_agree(inputs_fingerprint(recipe, corpus.info), session.control_group)
        recipe = with_total_steps(recipe, corpus.info, session)
        with building_stage(recipe, session):
            model = _build_model(recipe, corpus, session.run)
        skips_draws = _skip_draws_on_resume(model, session)
        finetuning = _describe_finetuning(recipe, model)
        ineffective = ineffective_settings(recipe, model)
        model_notes = describe_token_rows(model, corpus.preprocessor)
        new_tensors = getattr(model, NEW_TENSORS, [])
        if new_tensors and not list_snapshot_folders(session.run.snapshots):
            model_notes.append(f"Not pretrained, and randomly initialized: {format_names(new_tensors, 4)}.")
        self._eval_samples = eval_limit(recipe, corpus.info, model)  # while every rank has the full model
        is_balanced = session.world_size > 1 and is_adaptive_split(recipe.balance) and not recipe.parallel.spreads
        costs = ModelCosts.of_model(model, recipe) if is_balanced or recipe.batch.global_size is not None else None
        workload = costs.workload(recipe, corpus) if costs else None  # It may read a sample, so it precedes seeding.
        shares_vary = has_variable_shares(recipe, session, model)
        prepared = prepare_model(model, recipe, session, corpus)
        model = prepared.module
        parallel = prepared.parallel
        session = prepared.session
        optimizer = recipe.optimizer_section().build(model)
        if parallel is not None:
            parallel.shards.replace_optimizer_params(optimizer)
        else:  # on a mesh, the allocator retains nothing large
            before_large_gradients(model, return_free_pages)
        assert recipe.run.steps is not None
        batch = recipe.samples_per_step(session.data_ranks)
        rate = RecipeSchedule(
            optimizer, recipe.schedule_section(), recipe.run.steps, batch=batch, epochs=recipe.run.epochs
        )
        seed_all(recipe.run.seed + 1 + session.data_rank)
        resume_full_collections()
        has_equal_batches = parallel is not None and not (shares_vary or has_uneven_batch(recipe, session.data_ranks))
        kit = Kit(
            session,
            model,
            optimizer,
            recipe.with_mesh_batches(session.data_ranks) if has_equal_batches else recipe,
            rate=rate,
            data=corpus.info,
            source=corpus.train,
            given=recipe,
            placed=parallel,
            stop=stop,
            callbacks=[*averaging_callbacks(recipe, model, optimizer, rate), *callbacks],
        )
        if skips_draws:
            _require_resumed(kit)
        if kit.session.disks.is_leader:
            save_preprocessing(kit.session.run, corpus)
        if finetuning is not None:
            notes = "".join(f" {note}" for note in [*_warn_of_high_rate(recipe), *model_notes])
            kit.event("finetuning", Detail(finetuning + notes, brief=_describe_settings(recipe, session) + notes))
        kit.loop.state.balance.set_workload(workload)
        self._step_loader = _make_step_loader(kit, recipe, corpus, costs, shares_vary=shares_vary)
        for note in ineffective:
            kit.event("compatibility", note)
        if recipe.run.show_choices:
            _show_choices(kit, recipe)
        tuned = summarize_tuning(session.tuner) if session.rank == 0 else None
        if tuned is not None:
            kit.event("tuning", Detail(tuned))
        return kit, corpus


def _recipe_for_members(recipe: Recipe, session: Session) -> Recipe:
    """In an elastic run, check `parallel.replicate` at the start and then remove it, because replicas come and go."""
    if not session.is_elastic:
        return recipe
    if session.attempt == 1:
        recipe.degrees(session.world_size)
    return recipe.with_any_replicas()


def _show_choices(kit: Kit, recipe: Recipe) -> None:
    runtime = kit.loop.runtime
    kit.event("choices", describe_choices(recipe, kit.session, runtime.sync, has_journal=runtime.journal is not None))


def _describe_finetuning(recipe: Recipe, model: nn.Module) -> str | None:
    """Summarize what is trained and at which learning rate, or return None when training from scratch."""
    if not recipe.model_section().is_pretrained() and not recipe.freezes_weights:
        return None
    counts = describe_model(model)
    lr = getattr(recipe.optimizer_section(), "lr", 0.0)
    method = f" with LoRA of rank {recipe.lora.rank}" if recipe.lora.rank else ""
    trained = f"{counts['trainable']:,} of {counts['parameters']:,} parameters"
    return f"Training {trained}{method}, peak learning rate {lr:g}."


def _describe_settings(recipe: Recipe, session: Session) -> str:
    """Name the settings that a user of a fine-tune changes first, and the device."""
    parts = [f"LoRA rank {recipe.lora.rank}" if recipe.lora.rank else "No LoRA"]
    parts.append(f"batch {recipe.samples_per_step(session.data_ranks)}")
    parts.append(f"learning rate {getattr(recipe.optimizer_section(), 'lr', 0.0):g}")
    parts.append(format_plural(recipe.run.steps or 0, "step"))
    return f"{', '.join(parts)}, on the {'GPU' if is_gpu(session.device) else 'CPU'}."


def _warn_of_high_rate(recipe: Recipe) -> list[str]:
    lr = getattr(recipe.optimizer_section(), "lr", 0.0)
    is_full_finetune = recipe.model_section().is_pretrained() and not recipe.freezes_weights
    if is_full_finetune and recipe.optimizer["kind"] != "sgd" and lr > 1e-3:
        pretraining_lr = recipe.model_section().pretraining_lr()
        usual = recipe.optimizer_section().finetuning_rates(pretraining_lr, lora=False).get("lr", 2e-5)
        if lr > pretraining_lr:
            return [f"A rate this high usually damages pretrained weights; try optimizer.lr={usual:g}."]
    return []


def _build_model(recipe: Recipe, corpus: Corpus, run: RunFolder) -> nn.Module:
    """Build the recipe's model. The pretrained weights may be missing if a snapshot replaces all of them."""
    try:
        with restoring_snapshot() if list_snapshot_folders(run.snapshots) else contextlib.nullcontext():
            return build_initial_model(recipe, corpus.info)
    except ModelError, ConfigError:
        resumable = any(
            verify_snapshot(place, contents=False).problem is None for place in list_snapshot_folders(run.snapshots)
        )
        if recipe.freezes_weights or not resumable:
            raise
        return recipe.build_model(corpus.info, weights=False, deferred=True)


def _skip_draws_on_resume(model: nn.Module, session: Session) -> bool:
    """Replace deferred random weights with stand-ins if a snapshot will overwrite all of them, and return whether."""
    has_frozen = not all(parameter.requires_grad for parameter in model.parameters())
    if has_frozen or session.is_elastic or not session.disks.shared:
        return False  # Such a rank may keep its frozen weights, or start from the state of another host.
    # One published snapshot suffices, because a run whose snapshots are all damaged does not start.
    steps = [each.step for each in list_snapshot_folders(session.run.snapshots) if each.kind == PUBLISHED]
    if not steps or min(steps) == 0 or not has_regions(model):
        return False
    skip_random_draws(model)
    return True


def _require_resumed(kit: Kit) -> None:
    if kit.step_number == 0:
        raise CheckpointError(
            "The run's snapshots were deleted while it was resuming.",
            field="run.folder",
            found=f"no snapshot in {kit.session.run.snapshots}",
            next_step="Restore the snapshots, or start the run again.",
        )


def _train(kit: Kit, corpus: Corpus, loader: Loader, results: EarlyStopping, samples: int | None) -> dict[str, float]:
    """Train, evaluating at `eval.first_step`, every `eval.every` steps and at the end. Return the last metrics."""
    recipe = kit.config
    assert isinstance(recipe, Recipe)

    def read_validation(source: Source, limit: int | None) -> Iterable[Any]:
        index, count = kit.session.data_shard
        balance = kit.loop.state.balance
        if isinstance(loader, GlobalLoader):  # With data.per_host, speeds are equal.
            loader.limit_lengths(balance.longest)  # After a change of members, the loader has the old ranks' limits.
            return loader.eval_batches(source, index, balance.speeds[:count], limit, _fitted_limit(kit, loader))
        size = recipe.with_mesh_batches(kit.session.data_ranks).batch.size
        if not recipe.has_flexible_stages:
            return eval_batches(source, size, index, count, limit)
        # A pipeline evaluates each batch whole, and its stages are sized for one micro-batch.
        size = max(1, size // recipe.parallel.micro_batches)
        return eval_batches(source, size, index, count, limit, max_tokens=MAX_ROW_TOKENS)

    def evaluate() -> None:
        position = round(loader.epoch * len(corpus.train))
        kit.evaluate(partial(validation_batches, corpus, samples, position, read_validation))

    def evaluation_due() -> bool:
        step = kit.step_number
        every = recipe.eval.every
        is_scheduled = step == recipe.eval.first_step or (every > 0 and step > 0 and step % every == 0)
        return is_scheduled and results.last_step != step and not kit.stopped

    step_samples = recipe.samples_per_step(kit.session.data_ranks)
    loader.expect(expected_samples(recipe, corpus.info), epochs=recipe.run.epochs, step_samples=step_samples)
    kit.model.train()
    needs_baseline = kit.step_number == recipe.eval.first_step == 0 and not kit.was_just_admitted
    # A stop may have preempted the evaluation of its step.
    if needs_baseline or evaluation_due():
        evaluate()
    with contextlib.closing(loader):
        for batch in kit.batches(loader):
            kit.step(call_model, batch)
            if evaluation_due():
                evaluate()
    if not kit.stopped and (kit.settle() or results.last_step != kit.step_number):
        evaluate()
    return results.metrics


def _make_step_loader(
    kit: Kit, recipe: Recipe, corpus: Corpus, costs: ModelCosts | None, *, shares_vary: bool
) -> GlobalLoader | ReplicaLoader | None:
    """Build the loader that yields whole steps, if the run needs one, and announce `batch.global`."""
    session = kit.session
    model = kit.loop.state.model
    loader = None
    if shares_vary or (session.mesh is not None and has_uneven_batch(recipe, session.data_ranks)):
        loader = ReplicaLoader(
            corpus.train,
            recipe,
            rank=session.data_rank,
            world_size=session.data_ranks,
            model=model,
            shares_vary=shares_vary,
        )
    if costs is not None and recipe.batch.global_size is not None:
        limit = None
        if session.mesh is None:
            loader = make_global_loader(recipe, corpus, session, costs, model)
            limit = _fitted_limit(kit, loader)
        kit.event("batch", describe_global_batch(recipe, corpus, session, limit))
    return loader


def _fitted_limit(kit: Kit, loader: GlobalLoader) -> MicroBatchLimit:
    fitter = kit.loop.fitter
    return loader.limit if fitter is None else fitter.limit(loader.limit)


def _loader(kit: Kit, corpus: Corpus) -> Loader:
    recipe = kit.config
    assert isinstance(recipe, Recipe)
    index, count = kit.session.data_shard
    make = partial(HostLoader, local_rank=index, local_world_size=count) if kit.session.data_per_host else Loader
    return make(
        corpus.train,
        batch_size=recipe.batch.size,
        seed=recipe.run.seed,
        rank=kit.session.data_rank,
        world_size=kit.session.data_ranks,
        threads=recipe.batch.threads,
        depth=recipe.batch.depth,
    )
