"""Run the passes of a `Loop` over its training data and its validation data."""

from __future__ import annotations

import contextlib
import math
import socket
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import ConfigError, DataError, StepError
from trainingkit.core.failpoints import failpoint
from trainingkit.data.script_loaders import count_batches, describe_divided_data
from trainingkit.trainer.balance.torch_loader import GlobalBatchSampler, with_global_batches
from trainingkit.trainer.evaluate import evaluate
from trainingkit.trainer.loop.loop import Loop
from trainingkit.trainer.loss import LossFn
from trainingkit.trainer.memory.budget import EVALUATION
from trainingkit.trainer.state.lr_schedule import PlateauSchedule, ScriptSchedule


def iterate_batches(loop: Loop, loader: Iterable[Any]) -> Generator[Any]:
    """Yield the batches of `Kit.batches` for one set of workers, and take the snapshots that fall between them."""
    state = loop.state
    loop.rewind_random_state(is_final=True)
    loop.runtime.saving.save_due()
    if isinstance(state.rate, ScriptSchedule):
        state.rate.begin_pass(loop.session.data_ranks, state.config.step.accumulate, count_batches(loader))
    if state.driver.runs_user_code:
        _compare_data(loop, loader)
    loader, shares = _apply_global_batch(loop, loader)
    with cpu_default_device():
        loader, split = state.balance.wrap_loader(loader, loop.session.control_group)
    loop.report_split(split)
    _update_streaming_hosts(loop)
    for batch in loop.skipper.filter(state.position.batches(loader, loop.is_finished), partial(_next_step, loop)):
        micro_batches = [batch] if shares is None else _iterate_share(loop, batch, shares)
        for micro_batch in micro_batches:
            with state.clock.phase("input"):
                on_device = loop.runtime.engine.loss_source.load_batch(micro_batch)
            state.in_loop_body = state.driver.runs_user_code
            try:
                yield on_device
            finally:
                state.in_loop_body = False
        if not loop.is_closed:
            loop.runtime.saving.end_loop_body(loop.runtime.collectives.any)
            _update_streaming_hosts(loop)
            loop.mark_step_start()
    if not loop.is_closed and loop.runtime.sync.hidden is not None:  # the code after the loop may use the weights
        with cpu_default_device(), loop.session.watched():
            loop.runtime.sync.finish_update()
            if state.driver.runs_user_code and state.stopped is None and loop.runtime.sync.hidden.prefix.steps > 1:
                loop.settle()


def iterate_steps(loop: Loop) -> Generator[int]:
    """Yield the step numbers of `Kit.steps` for one set of workers, and take the snapshots that fall between them."""
    state = loop.state
    loop.save_due()
    state.clock.restart()
    while not loop.is_finished():
        state.in_loop_body = True
        try:
            yield state.step + 1
        finally:
            state.in_loop_body = False
        loop.runtime.saving.end_loop_body(loop.runtime.collectives.any)


def _update_streaming_hosts(loop: Loop) -> None:
    """Tell the dealer whether hosts can run ahead of each other at the current compression level."""
    runtime = loop.runtime
    hosts = runtime.replica_hosts
    if not hosts and runtime.topology is not None and len(runtime.topology.training_hosts) > 2:
        # Whole samples rarely divide evenly among more than two hosts, so they take turns with the remainder.
        hosts = tuple((rank,) for rank in range(loop.session.world_size))
    loop.state.balance.set_streaming_hosts(hosts if runtime.lag > 1 else ())


def _compare_data(loop: Loop, loader: Iterable[Any]) -> None:
    """Raise DataError if the ranks of a script divide datasets that differ. All ranks call it."""
    state = loop.state
    own = describe_divided_data(loader, loop.session.world_size)
    with cpu_default_device():
        report = {"host": socket.gethostname(), "data": own, "is_accepted": state.has_accepted_data}
        reports = loop.runtime.collectives.gather(report, doing="comparing the data")
    first_ranks: dict[str, str] = {}
    for rank, report in enumerate(reports):
        if report["data"]:
            first_ranks.setdefault(report["data"], f"rank {rank} ({report['host']})")
    accepted = {report["data"] for report in reports if report["is_accepted"]}
    # A joiner with other data fails alone, and the members continue without it.
    if len(first_ranks) > 1 and accepted != {own}:
        raise DataError(
            "The ranks' data differ, so their samplers would train on some samples twice and skip others.",
            field="loader",
            found="; ".join(sorted(f"{rank} has {data}" for data, rank in first_ranks.items())),
            expected="the same dataset and shuffling seed on every rank",
            next_step="Give every host the same files and the same seed. If each rank has data of its own, use a "
            "DataLoader without a DistributedSampler.",
        )
    state.has_accepted_data = True


def _apply_global_batch(loop: Loop, loader: Iterable[Any]) -> tuple[Iterable[Any], GlobalBatchSampler | None]:
    """Make a script's DataLoader follow `batch.global`, if that is set. Also return the sampler of its shares."""
    config = loop.state.config
    if config.batch.global_size is None or not loop.state.driver.runs_user_code:
        return loader, None
    if config.step.accumulate > 1:
        raise ConfigError(
            "A script cannot set both `step.accumulate` and `batch.global`.",
            field="step.accumulate",
            found=config.step.accumulate,
            next_step="Remove step.accumulate. Each rank accumulates as many of the loader's batches as it needs.",
        )
    return with_global_batches(loader, loop.session.world_size, config.batch.global_size)


def _iterate_share(loop: Loop, micro_batches: list[Any], shares: GlobalBatchSampler) -> Generator[Any]:
    """Yield the micro-batches of one step under `batch.global`, and check that the script trains on all of them."""
    loop.runtime.engine.loss_source.expect_micro_batches(len(micro_batches), are_padding=shares.is_padding)
    yield from micro_batches
    if not (loop.is_closed or loop.runtime.engine.between_steps):
        raise StepError(
            "With `batch.global`, the loop must call kit.step once for each batch.",
            next_step="To ignore a batch, call kit.step(loss_fn, batch, weight=0).",
        )


def _next_step(loop: Loop) -> int | None:
    """Return the next step's number, or None during gradient accumulation and after training has finished."""
    return loop.state.step + 1 if loop.runtime.engine.between_steps and not loop.is_finished() else None


def compute_eval_metrics(
    loop: Loop, batches: Iterable[Any] | Callable[[], Iterable[Any]], loss_fn: LossFn, *, alone: bool = False
) -> tuple[dict[str, float], int]:
    """Return the validation metrics and the number of samples, over all ranks unless `alone` is set."""
    state = loop.state
    runtime = loop.runtime
    session = loop.session
    failpoint("evaluation.begin", state.step)
    budget_phase = loop.budget.phase(EVALUATION) if loop.budget else contextlib.nullcontext()
    runtime.weights.ignore_calls()
    if not alone:
        if not runtime.weights.has_shown_latest():  # The evaluation must match what user code has just saved.
            loop.merge_new_steps()
        runtime.weights.before_evaluation()
    with budget_phase, runtime.sync.global_weights():
        if not alone:
            runtime.buffers.align()
        measure = partial(
            evaluate,
            state.model,
            loss_fn=loss_fn,
            info=state.data,
            group=None if alone else session.group,
            compute=state.compute,
            device=session.device,
            mesh=session.mesh,
            on_skip=None if loop.fitter is None else partial(loop.events.notify, "memory"),
        )
        metrics, samples = measure(batches() if callable(batches) and not isinstance(batches, Iterable) else batches)
        may_overflow = not state.driver.runs_user_code and state.parallel is None and state.compute.needs_scaling
        if may_overflow and callable(batches) and not math.isfinite(metrics["loss"]):
            with state.compute.force_fp32():  # Training has not yet found every layer that overflows fp16.
                metrics, samples = measure(batches())
    if session.is_elastic:
        session.check_peers(exchanged=not alone)
        if not alone:
            session.vote_on_collectives()
    if isinstance(state.rate, PlateauSchedule) and not alone:
        state.rate.after_eval(metrics["loss"])
    return metrics, samples


def after_evaluation(loop: Loop, loss: float) -> None:
    """Pass the validation loss to checkpointing, and serve the callbacks' requests to stop. All ranks call it."""
    state = loop.state
    runtime = loop.runtime
    failpoint("evaluation.end", state.step)
    config = state.config
    is_baseline = False
    if isinstance(config, Recipe) and state.step == config.eval.first_step != config.run.steps:
        is_baseline = not config.eval.every or state.step % config.eval.every != 0
    if runtime.engine.between_steps and not (state.restarting or loop.is_closed or is_baseline):
        runtime.saving.after_evaluation(state.step, loss)
    loop.agree_on_finish()
