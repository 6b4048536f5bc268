"""Tune the run-wide options on all ranks before the first step. Each option is a `RunChoice` in `kinds/`.

Cached results for this machine are reused. Other options are benchmarked on all ranks at once, as in training, if the
run is long enough to repay that. The selection is stored in the run folder, so a resumed run computes identically.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Callable
from typing import Any, Protocol

import torch
from torch import nn

from trainingkit.cluster.machine import host_key
from trainingkit.config.recipe import Recipe
from trainingkit.core import decisions
from trainingkit.core.logging import LOG, print_detail
from trainingkit.core.registry import Registry
from trainingkit.data.batch import eval_batches
from trainingkit.data.contract import Corpus
from trainingkit.device import is_gpu
from trainingkit.models.speedups import COMPILE
from trainingkit.parallel.blocks import count_parameters, outline_model
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.sync.auto.estimates import CORE_FLOPS, GPU_FLOPS
from trainingkit.sync.transport import first_rank_first
from trainingkit.trainer.session.session import THREADS_CHOICE, Session
from trainingkit.trainer.tuning.compiling import COMPILED, compile_obstacle, will_compile
from trainingkit.trainer.tuning.first_batch import FirstBatch, FirstBlock
from trainingkit.tuning import Choice, ChoiceCache, Tuner, TuningBudget, Winner, describe_environment, measure

RUN_CHOICES: Registry[type[RunChoice]] = Registry("choice of a run", "trainingkit.trainer.tuning.kinds")
MIN_MICRO_BATCHES = 200
"""Runs with fewer micro-batches are not tuned, since estimating their duration already costs two."""
TYPICAL_TOKENS = 256
"""The assumed mean length of samples that have no fixed length."""
MIN_GPU_TUNING_S = 60.0
"""The tuning budget of a short run on a GPU, whose trials include compiling kernels."""


class RunChoice(Protocol):
    """A tunable option that affects speed and rounding. A resumed run keeps its original selection."""

    def __init__(self, first: FirstBatch) -> None: ...

    def obstacle(self) -> str | None:
        """Return why this option cannot be tuned, or None. A reason on any rank disables it on all ranks."""
        ...

    def choice(self) -> Choice:
        """Return the candidates to benchmark. Each one calls `FirstBatch.step`."""
        ...

    def is_worth_benchmarking(self, run_s: float) -> bool:
        """Return whether a run of `run_s` seconds justifies benchmarking."""
        ...

    def repays_startup(self, winner: Winner, run_s: float) -> bool:
        """Return whether the fastest candidate saves more than its startup time in a run of `run_s` seconds."""
        ...

    def apply_candidate(self, name: str) -> str:
        """Apply the named candidate, falling back to the default if it fails. Return the name of the one applied."""
        ...


def estimate_flop_per_rank(recipe: Recipe, session: Session, model: nn.Module, corpus: Corpus) -> float:
    """Estimate the FLOP that one rank computes in the whole run. The model must not be split yet."""
    tokens = corpus.info.seq_len or TYPICAL_TOKENS
    tokens = min(tokens, TYPICAL_TOKENS) if corpus.info.variable_length else tokens
    per_step = recipe.batch.global_size or recipe.samples_per_step(session.data_ranks)
    samples = (recipe.run.steps or 0) * per_step / session.training_ranks
    return (4 if recipe.freezes_weights else 6) * count_parameters(model) * tokens * samples


def with_tuning_budget(recipe: Recipe, session: Session, model: nn.Module, corpus: Corpus) -> Session:
    """Return the session with a tuning budget for the run's duration, which is estimated from FLOP."""
    flop = estimate_flop_per_rank(recipe, session, model, corpus)
    if is_gpu(session.device):
        return dataclasses.replace(session, tuning_budget=TuningBudget(flop / GPU_FLOPS, MIN_GPU_TUNING_S))
    return dataclasses.replace(session, tuning_budget=TuningBudget(flop / (CORE_FLOPS * session.threads)))


def choose_for_run(
    recipe: Recipe, session: Session, model: nn.Module, corpus: Corpus, *, ahead: bool = False
) -> tuple[Session, bool]:
    """Tune every run-wide option. Every rank must call this, with a model that is not split yet.

    Args:
        ahead: Benchmark every option regardless of this run's length, to fill the cache for later runs.

    Returns:
        The updated session, and whether this rank should compile its blocks.
    """
    flop = estimate_flop_per_rank(recipe, session, model, corpus)
    on_gpu = is_gpu(session.device)
    compiles = will_compile(recipe, on_gpu=on_gpu, flop_per_rank=flop)
    if session.tuner is None or (session.mesh is not None and outline_model(model) is None):
        return session, compiles
    model.train()
    batch = next(eval_batches(corpus.train, recipe.batch.micro_size, limit=recipe.batch.micro_size))
    first = (FirstBatch if session.mesh is None else FirstBlock)(recipe, session, model, batch)
    run_tuner = _RunTuner(first, session.tuner, ahead=ahead)
    names = list(RUN_CHOICES.names())
    # A GPU of a split model may not hold a whole block, so the run's length alone decides there.
    is_decided = recipe.run.compile == "auto" and on_gpu and (compiles or session.mesh is not None)
    if not run_tuner.all_agree(not is_decided or compile_obstacle(recipe, session, model) is not None):
        names.remove(COMPILE)
        run_tuner.record_without_trial(compiles=compiles)
    for name in names:
        run_tuner.choose(name, RUN_CHOICES.get(name)(first))
    session = dataclasses.replace(session, threads=torch.get_num_threads())
    return session, compiles or run_tuner.applied.get(COMPILE) == COMPILED


class _RunTuner:
    def __init__(self, first: FirstBatch, tuner: Tuner, *, ahead: bool) -> None:
        self.first = first
        self.applied: dict[str, str] = {}
        self._session = first.session
        self._tuner = tuner
        self._budget = first.session.tuning_budget
        self._ahead = ahead
        self._run_s: float | None = math.inf if ahead else None
        self._run_choices = ChoiceCache(first.session.run.choices)

    def choose(self, name: str, kind: RunChoice) -> None:
        """Tune one option. Every branch depends on gathered values, so all ranks take the same path."""
        budget = "memory.budget is set, and a trial could exceed it" if self.first.recipe.memory.budget else None
        obstacle = next(filter(None, self._gather(budget or kind.obstacle())), None)
        if obstacle is not None:
            self._record_default(name, obstacle)
            if self._session.attempt > 1:
                self._warn_of_change(kind.choice(), obstacle)
            return
        choice = kind.choice()
        if self._session.attempt > 1:
            winner = self._host_winner(self._run_choices.find(self._cache_key(choice)))
            self._apply(kind, choice, winner)
            return
        winner = self._host_winner(self._tuner.find(choice))
        if winner is None:
            run_s = self._run_seconds()
            can_afford = run_s > 0 and self._budget.left_s > 0 and kind.is_worth_benchmarking(run_s)
            if not self.all_agree(self._ahead or can_afford):
                self._record_default(name, "the run is too short to repay the time for tuning")
                return
            with self._budget.spending() as limit_s:
                self._apply(kind, choice, self._benchmark(choice, limit_s))
            return
        untuned_run_s = self.first.micro_batches * self.first.repeats * winner.seconds * winner.speedup
        if self.all_agree(self._ahead or kind.repays_startup(winner, untuned_run_s)):
            begin_s = time.perf_counter()
            self._apply(kind, choice, winner)
            took_s = time.perf_counter() - begin_s  # the startup time drops once the compiler's own cache is warm
            if abs(took_s - winner.first_s) > 1.0 and self._session.place.local_rank == 0:
                self._tuner.keep(choice, dataclasses.replace(winner, first_s=took_s))
        else:
            self._record_default(
                name, f"{winner.taken} would be {winner.speedup:.3g} times as fast, but the run is too short"
            )

    def record_without_trial(self, *, compiles: bool) -> None:
        """Record a decision about compiling that follows from the run's length."""
        if not compiles:
            reason = "run.deterministic is set" if self.first.recipe.run.deterministic else "the run is too short"
            self._record_default(COMPILE, reason)
        elif self._session.attempt == 1:
            self._session.record_decision(0, COMPILE, COMPILED, "the run is long enough to repay it on a GPU")

    def _apply(self, kind: RunChoice, choice: Choice, winner: Winner | None) -> None:
        """Apply the winner, or the default if there is none, and record it in the run folder."""
        name = winner.taken if winner is not None else choice.usual
        applied: list[str] = []
        if self._session.group is None:
            applied.append(kind.apply_candidate(name))
        else:
            first_rank_first(self._session.group, lambda: applied.append(kind.apply_candidate(name)))
        self.applied[choice.name] = applied[0]
        if applied == [choice.usual]:
            reason = "the run began without it" if self._session.attempt > 1 else "its trial was slower or failed"
            self._session.unused[choice.name] = reason
        if winner is None:
            return
        if applied != [name]:
            self._record_default(choice.name, f"{name} did not reproduce the first batch's gradients; see the log")
            return
        self._tuner.record_winner(winner)
        if self._session.place.local_rank == 0 and self._session.attempt == 1:
            with self._run_choices.measurement_lock():
                self._run_choices.keep(self._cache_key(choice), winner)

    def _warn_of_change(self, choice: Choice, obstacle: str) -> None:
        """Warn if a resumed run can no longer use the candidate that it started with."""
        original = self._run_choices.find(self._cache_key(choice))
        if original is not None and original.taken != choice.usual:
            LOG.warning(
                "the run began with %s: %s. It resumes with %s, and sums may be rounded differently: %s",
                *(choice.name, original.taken, choice.usual, obstacle),
            )

    def _benchmark(self, choice: Choice, limit_s: float) -> Winner | None:
        """Benchmark on all ranks at once, as in training. One rank compiles first to fill the compiler cache."""
        if self._session.rank == 0 and self.first.recipe.run.log_every:
            print_detail(f"Measuring {choice.name} on the first batch ...")
        begin_s, compiled_s = time.perf_counter(), 0.0
        if self._session.group is not None:

            def compile_all() -> None:
                nonlocal begin_s, compiled_s
                begin_s = time.perf_counter()
                with contextlib.suppress(Exception):  # `measure` reports which candidate fails.
                    for candidate in choice.candidates.values():
                        candidate()
                compiled_s = time.perf_counter() - begin_s

            first_rank_first(self._session.group, compile_all)
        own = self._try_trial(lambda: measure(choice, limit_s - compiled_s))
        if own is not None:
            own = dataclasses.replace(
                own, first_s=max(own.first_s, compiled_s), measured_s=time.perf_counter() - begin_s
            )
        winner = self._host_winner(own)
        if winner is not None:
            self._tuner.measured_s += winner.measured_s
            # The best thread count beside other work would mislead a later run on the idle machine.
            is_transient = choice.name == THREADS_CHOICE and self._session.contention.is_backing_off
            if self._session.place.local_rank == 0 and (self._ahead or not is_transient):
                self._tuner.keep(choice, winner)
        return winner

    def _host_winner(self, local_winner: Winner | None) -> Winner | None:
        """Return the fastest candidate as measured by this host's first rank, or None if any host has no result."""
        winners = self._gather((host_key(), local_winner))
        by_host = dict(reversed(winners))
        return None if None in by_host.values() else by_host[host_key()]

    def _run_seconds(self) -> float:
        """Estimate the run's compute seconds on the slowest rank. Returns 0 for a run too short to tune."""
        if self._run_s is None:
            count = self.first.micro_batches
            seconds: list[Any] = (
                self._gather(self._try_trial(self.first.seconds)) if count >= MIN_MICRO_BATCHES else [None]
            )
            self._run_s = 0.0 if None in seconds else count * float(max(seconds))
            self._budget.run_s = self._run_s or self._budget.run_s
        return self._run_s

    def _try_trial[T](self, trial: Callable[[], T]) -> T | None:
        """Run a trial and return None if it fails, so that an out-of-memory trial does not prevent training."""
        try:
            return trial()
        except Exception:
            LOG.warning("a trial on the first batch failed, so nothing is changed", exc_info=True)
        self.first.clean_up_failed_step()
        return None

    def all_agree(self, local_value: bool) -> bool:
        """Return whether `local_value` is true on every rank. Hosts can differ in speed and cache contents."""
        return all(self._gather(local_value))

    def _gather(self, own: Any) -> list[Any]:
        return on_all_ranks(self._session.control_group, lambda: own, doing="autotuning")

    def _cache_key(self, choice: Choice) -> dict[str, str]:
        """Return the cache key. It includes the device because different machines can share a run folder."""
        machine = describe_environment(torch.device(choice.device), ())["device"]
        return {"choice": choice.name, "case": choice.case, "device": machine}

    def _record_default(self, name: str, reason: str) -> None:
        self._session.unused[name] = reason
        if self._session.attempt == 1:
            self._session.record_decision(0, name, decisions.KEPT_DEFAULT, reason)
