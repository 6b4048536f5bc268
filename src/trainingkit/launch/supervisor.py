"""Launch workers, and restart them when one dies.

Each attempt has a new elastic agent and store, so no worker can read a dead worker's address. Restarted workers resume
from the latest complete snapshot. With `run.min_workers`, whole replicas continue without a restart (`elastic_job`),
and are restarted only if all of them are lost.

Workers are restarted after a crash, a kill, a hang or a failed collective. They are not restarted after a stop request,
or after an exception, which would only recur.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cluster.garbage_collection import freeze_imports
from trainingkit.cluster.interface import LOOPBACK
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.network import serve_store
from trainingkit.cluster.rank import HostSlot, find_place
from trainingkit.config.compatibility import continues_in_process, restart_world_size
from trainingkit.core import decisions, exitcodes, outcome
from trainingkit.core.outcome import Outcome, Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.elastic import INTERRUPT_NOTICE, WORKER_MODULE, ElasticJob, ElasticResult
from trainingkit.launch.fork_server import import_without_cuda, start_fork_server
from trainingkit.launch.pool import LaunchResult, launch
from trainingkit.launch.verdicts import MemoryKills

if TYPE_CHECKING:
    from trainingkit.config.recipe import Recipe

LAUNCHING_COMMANDS = ("train", "resume", "join")
TRANSFORMERS_MODULES = (
    "transformers.modeling_utils",
    "transformers.modeling_layers",
    "transformers.models.auto.modeling_auto",
    "transformers.models.auto.tokenization_auto",
)


@dataclass(frozen=True)
class Attempt:
    """The result of one launch.

    Args:
        lost: The ranks that died without writing an outcome.
        again: Whether a restart could help.
        step: The last step that any rank reported, or 0.
    """

    verdict: Verdict
    lost: tuple[int, ...] = ()
    again: bool = False
    step: int = 0


def preload_workers(recipe: Recipe | None = None, *, multi_host: bool = False) -> None:
    """Import the large libraries once for this process and its workers, and start the fork server if it may need any.

    Call this before anything starts a thread or CUDA, which resolving a Hub name and counting GPUs do. A program that
    calls the commands as functions is never forked, because its state is unknown.

    Args:
        recipe: The recipe, which need not be resolved, or None if it is not known yet.
    """
    import torch

    if not set(sys.argv[1:2]) & set(LAUNCHING_COMMANDS):
        return
    if recipe is None or recipe.model.get("kind") in ("hf", "llama"):
        import_without_cuda(TRANSFORMERS_MODULES)
    freeze_imports()
    may_use_gpus = bool(torch.version.cuda or torch.version.hip) and recipe is not None and recipe.run.device != "cpu"
    may_launch = recipe is None or recipe.workers > 1 or multi_host or may_use_gpus
    if may_launch and find_place().alone and "--dry-run" not in sys.argv:
        start_fork_server(WORKER_MODULE, preload=("peft",) if recipe is None or recipe.lora.rank else ())


def train_on_workers(recipe: Recipe, run: RunFolder, *, notify: Callable[[str], None]) -> Verdict:
    """Train on this host's workers, with up to `run.restarts` restarts.

    Args:
        notify: Receives a message at each restart and when Ctrl-C is forwarded.
    """
    workers = recipe.workers
    attempt = _launch_once(recipe, run, workers, notify)
    for number in range(1, recipe.run.restarts + 1):
        if not attempt.again:
            break
        remaining = restart_world_size(recipe, workers, len(attempt.lost))
        report_restart(run, attempt, number, recipe.run.restarts, (workers, remaining), notify)
        workers = remaining
        outcome.clear(run)
        attempt = _launch_once(recipe, run, workers, notify)
    return attempt.verdict


def judge_launch(outcomes: dict[int, Outcome], workers: int, crashed: dict[int, str]) -> Attempt:
    """Derive the result of a launch that no signal has stopped.

    Args:
        crashed: The ranks that exited abnormally and how, including those that wrote an outcome first.
    """
    silent = {rank: how for rank, how in crashed.items() if rank not in outcomes}
    verdict = outcome.verdict(outcomes, workers, silent)
    failures = [found for found in outcomes.values() if found.status == "failed"]
    first_hand = any(not found.secondary for found in failures)
    failed = verdict.exit_code not in (exitcodes.DONE, exitcodes.PREEMPTED)
    return Attempt(
        verdict, tuple(sorted(silent)), failed and not first_hand, max((found.step for found in failures), default=0)
    )


def judge_elastic(result: ElasticResult) -> Attempt:
    """Derive the result of an elastic launch."""
    attempt = judge_launch(result.outcomes, 0, result.crashed)
    return attempt if result.signal is None else stopped_by_signal(attempt, result.outcomes, 1, result.signal)


def launch_workers(
    recipe: Recipe,
    paths: Sequence[Path],
    workers: int,
    notify: Callable[[str], None],
    *,
    slot: HostSlot | None = None,
    should_kill: Callable[[], bool] | None = None,
) -> LaunchResult:
    """Run this host's workers once. `paths` are the worker's arguments; `launch` describes the keywords."""
    return launch(
        ("-m", WORKER_MODULE, *map(str, paths)),
        workers=workers,
        threads=threads_per_worker(workers, wanted=recipe.run.threads),
        grace_s=recipe.run.grace_s,
        on_interrupt=lambda: notify(INTERRUPT_NOTICE),
        slot=slot,
        should_kill=should_kill,
    )


def stopped_by_signal(attempt: Attempt, outcomes: dict[int, Outcome], workers: int, signal: str) -> Attempt:
    """Adjust the result of a launch that a signal stopped. Such a launch is never restarted."""
    if _was_stopped_before_saving(outcomes, workers):
        text = f"Stopped by {signal} before every rank could finish a step and save."
        return Attempt(Verdict(exitcodes.PREEMPTED, "preempted", text))
    return Attempt(attempt.verdict)


def _launch_once(recipe: Recipe, run: RunFolder, workers: int, notify: Callable[[str], None]) -> Attempt:
    kills, fewest = MemoryKills(recipe, run), recipe.run.min_workers or workers
    if fewest < workers and continues_in_process(recipe):
        store = serve_store(LOOPBACK)
        job = ElasticJob(recipe, Elastic(max_hosts=1, min_workers=fewest), notify)
        ended = job.run((run.root,), workers, HostSlot(0, workers, LOOPBACK, store.port, LOOPBACK))
        attempt = judge_elastic(ended)
        return replace(attempt, verdict=kills.explain_verdict(attempt.verdict, ended.crashed))
    result = launch_workers(recipe, (run.root,), workers, notify)
    outcomes = outcome.read(run)
    attempt = judge_launch(outcomes, workers, result.crashed)
    if result.signal is None:
        return replace(attempt, verdict=kills.explain_verdict(attempt.verdict, result.crashed))
    return stopped_by_signal(attempt, outcomes, workers, result.signal.name)


def _was_stopped_before_saving(outcomes: dict[int, Outcome], workers: int) -> bool:
    """Return whether some ranks were stopped before saving, although none failed on its own."""
    failures = [found for found in outcomes.values() if found.status == "failed"]
    return all(found.secondary for found in failures) and len(outcomes) - len(failures) < workers


def report_restart(
    run: RunFolder | None,
    attempt: Attempt,
    number: int,
    most: int,
    workers: tuple[int, int],
    notify: Callable[[str], None],
) -> None:
    """Announce a restart, and record it in `run` if given. `workers` holds the counts before and after it."""
    before, after = workers
    first = attempt.verdict.message.splitlines()[0]
    reason = f"{first} Restart {number} of at most {most}."
    if after < before:
        reason += f" {after} of {before} workers continue."
    if run is not None:
        decisions.record(run.decisions, step=attempt.step, choice="restart", value={"workers": after}, reason=reason)
    notify(reason)
