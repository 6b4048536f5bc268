"""A worker of `trainingkit launch --hosts`: `python -m MODULE SCRIPT [ARGUMENTS]`.

The script keeps its own loop, and means what it means under torchrun. Once it calls `compress` or `attach`, the worker
leaves its models alone.
"""

from __future__ import annotations

import contextlib
import os
import sys
import time
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from trainingkit.cluster.garbage_collection import defer_full_collections

if __name__ == "__main__":  # before the slow imports
    defer_full_collections()

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.api.compression import BEFORE_COMPRESS, wait_for_messages
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.rank import find_place
from trainingkit.cluster.tunnel.local import active_agent
from trainingkit.compat.checkpoint import is_initializing_optimizer
from trainingkit.compat.versions import MissingPatchTarget
from trainingkit.config.script_settings import BEFORE_ATTACH
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.launched import frameworks, shared_files
from trainingkit.integrations.launched.activity import ActivityWatcher
from trainingkit.integrations.launched.comparison import StartComparison
from trainingkit.integrations.launched.manual_reduction import ManualReduction
from trainingkit.integrations.launched.messages import notify, refuse
from trainingkit.integrations.launched.process_groups import TunneledGroups
from trainingkit.integrations.launched.replicas import Replicas, Totals, announce_own_reduction
from trainingkit.integrations.launched.script_calls import SlowCalls, find_own_line
from trainingkit.integrations.launched.sharded_replicas import ShardedReplicas
from trainingkit.integrations.launched.step_records import StepRecorder
from trainingkit.integrations.scripts.jobs.job_reports import UNCOMPRESSED, RankReport, WorkerSettings
from trainingkit.integrations.scripts.workers import script_worker
from trainingkit.integrations.scripts.workers.hand_over import HandOverError
from trainingkit.launch.hosts.last_lines import lines_to_send
from trainingkit.launch.json_files import write_report
from trainingkit.launch.workers.program import find_program

REPORT_S = 1.0
NO_GROUP_ERROR = "Default process group has not been initialized"


class Worker:
    """Adapts PyTorch and the frameworks to the job, and reports the script's progress, until `undo` closes."""

    def __init__(self, script: Path, settings: WorkerSettings, undo: contextlib.ExitStack) -> None:
        self._script = script
        self._settings = settings
        place = find_place()
        self._place = place
        self._local_rank = place.local_rank
        self._pid = os.getpid()
        self._report = RankReport()
        self._steps: WeakKeyDictionary[Optimizer, int] = WeakKeyDictionary()
        self._first_step_s = 0.0
        self._report_at = 0.0
        self._steps_at_trainer_step = 0
        self._manages_models = place.world_size > 1
        self._activity = None
        if Elastic.from_environment() is None:
            self._activity = ActivityWatcher(settings.activity_file(place.local_rank), undo)
        self._recorder = None
        if settings.run_folder:
            self._recorder = StepRecorder(RunFolder(Path(settings.run_folder)), place, script.name, undo)
        self._group_patches = undo.enter_context(contextlib.ExitStack())
        self._model_patches = undo.enter_context(contextlib.ExitStack())
        os.environ["ROLE_RANK"] = str(place.rank)
        os.environ.setdefault("TORCH_NCCL_ASYNC_ERROR_HANDLING", "1")
        hosts = int(os.environ["GROUP_WORLD_SIZE"])
        is_tunneled = hosts > 1 and active_agent() is not None
        if is_tunneled:
            TunneledGroups(place, self._group_patches, keeps_sum_order=settings.options.codec == UNCOMPRESSED)
            frameworks.restrict_sharding(place, settings.host_of_rank, self._group_patches)
            shared_files.send_at_barriers(self._group_patches)
            shared_files.fetch_when_opened(undo)
        if place.world_size > 1:
            frameworks.set_layout(place, hosts, undo, has_gpu=settings.has_gpu)
        frameworks.follow_trainer(self._on_trainer_step, undo)
        self._comparison = StartComparison(settings.host_of_rank, self._model_patches)
        self._replicas = Replicas(
            settings.options.codec, self._comparison, self._model_patches, sends_only_differences=is_tunneled
        )
        self._is_tunneled = is_tunneled
        self._slow_calls: SlowCalls | None = None
        self._manual = ManualReduction(settings.options.codec, self._model_patches)
        self._sharded_totals: list[Totals] = []
        if is_tunneled and settings.options.codec != UNCOMPRESSED:
            self._sharded_totals = ShardedReplicas(settings.options.codec, place, self._model_patches).totals
        for hooks, hook in ((BEFORE_COMPRESS, self._yield_to_compress), (BEFORE_ATTACH, self._yield_to_attach)):
            hooks.append(hook)
            undo.callback(hooks.remove, hook)
        undo.enter_context(register_optimizer_step_pre_hook(self._on_optimizer_step))
        undo.callback(self._write_report, is_last=True)
        undo.push(self._report_error)
        undo.push(_finish_compress)

    def _on_optimizer_step(self, optimizer: Optimizer, *_: object) -> None:
        if torch.compiler.is_compiling():
            uncompiled: Any = torch.compiler.disable(self._before_step)
            uncompiled(optimizer)
        else:
            self._before_step(optimizer)

    def _before_step(self, optimizer: Optimizer) -> None:
        if optimizer not in self._steps and is_initializing_optimizer():
            return
        if self._activity is not None:
            self._activity.record_step()
        if self._manages_models and dist.is_initialized():
            self._time_script_calls(optimizer)
            self._manual.before_step(optimizer)
            self._replicas.before_step(optimizer, self._on_own_reduction)
        if self._report.steps:
            self._report.training_s = time.monotonic() - self._first_step_s
        else:
            if self._manages_models and not self._replicas.has_models:
                self._check_loop_without_ddp(optimizer)
            self._first_step_s = time.monotonic()
        self._steps[optimizer] = self._steps.get(optimizer, 0) + 1
        if self._recorder is not None and self._steps[optimizer] > self._report.steps:
            self._recorder.add_step(self._steps[optimizer], optimizer)
        self._report.steps = max(self._report.steps, self._steps[optimizer])
        if self._report.steps > (self._report.total_steps or 0):  # The script continues after its Trainer.
            self._report.total_steps = None
        if time.monotonic() > self._report_at:
            self._write_report()

    def _on_trainer_step(self, steps_left: int) -> None:
        if steps_left <= 0:
            self._replicas.finish()
        updates = self._report.steps - self._steps_at_trainer_step  # A step of PPO has several.
        self._steps_at_trainer_step = self._report.steps
        if updates:
            self._report.total_steps = self._report.steps + updates * max(0, int(steps_left))
        else:  # A second Trainer's steps are not counted or timed until it has more than the first one had.
            self._report.total_steps = None

    def _time_script_calls(self, optimizer: Optimizer) -> None:
        if self._is_tunneled and not self._report.steps:
            device = next((each.device for group in optimizer.param_groups for each in group["params"]), None)
            self._slow_calls = SlowCalls(self._place, device or torch.device("cpu"), self._model_patches)
        elif self._slow_calls is not None and self._steps.get(optimizer, 0) == self._report.steps:
            self._slow_calls.end_step()

    def _on_own_reduction(self, optimizer: Optimizer) -> None:
        if self._is_tunneled:
            self._manual.observe(optimizer)
        else:
            announce_own_reduction(optimizer)

    def _check_loop_without_ddp(self, optimizer: Optimizer) -> None:
        if not dist.is_initialized():
            if script_worker.uses_attach(self._script):
                return
            refuse(
                "The script has created no process group, so each rank would train a separate model.",
                found=f"{type(optimizer).__name__}.step before init_process_group",
                next_step="Turn on its distributed mode, or add init_process_group and DistributedDataParallel. "
                + script_worker.TRAIN_ADVICE,
            )
        if self._settings.options.codec != UNCOMPRESSED and not self._sharded_totals:
            self._on_own_reduction(optimizer)
        parameters = [each for group in optimizer.param_groups for each in group["params"]]
        self._comparison.compare(parameters, optimizer, list(range(dist.get_world_size())), are_replicas=False)

    def _yield_to_compress(self) -> None:
        if self._manages_models and self._settings.options.codec != UNCOMPRESSED:
            notify("Note: The script calls TrainingKit itself, so its own settings apply instead of --codec.")
        self._manages_models = False
        self._replicas.release()
        self._model_patches.close()

    def _yield_to_attach(self) -> None:
        self._yield_to_compress()
        self._group_patches.close()
        self._report.uses_attach = True
        self._write_report()

    def _report_error(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        # A refusal kills all workers at once, which must not happen while one of them saves what it has trained.
        if isinstance(error, HandOverError) and not self._report.steps:
            refuse(error.problem, found=error.found, next_step=str(error.next_step))
        if isinstance(error, ValueError) and NO_GROUP_ERROR in str(error) and not self._report.steps:
            refuse(
                "The script needs a process group, but has none. It would fail in the same way under torchrun.",
                found=f"a call at {find_own_line(reversed(list(traceback.walk_tb(error.__traceback__))))}",
                next_step="Turn on its mode for several machines, or call init_process_group before that line. A tool "
                "that counts only its own machine's GPUs cannot use other hosts, so run it without TrainingKit.",
            )
        if isinstance(error, Exception) and os.getpid() == self._pid:
            frames = script_worker.script_frames(error, str(self._script)) or error.__traceback__
            text = "".join(traceback.format_exception(type(error), error, frames))
            write_report(self._settings.error_file(self._local_rank), lines_to_send(text))

    def _write_report(self, *, is_last: bool = False) -> None:
        if os.getpid() != self._pid:  # The script has forked.
            return
        self._report_at = time.monotonic() + REPORT_S
        self._report.is_last = is_last
        self._replicas.update(self._report, [*self._sharded_totals, *self._manual.totals])
        if self._recorder is not None:
            self._recorder.flush(self._report, is_last=is_last)
        write_report(self._settings.report_file(self._local_rank), self._report)


def _finish_compress(_kind: object, error: BaseException | None, _traceback: object) -> None:
    """Do what `compress` does at a successful exit, because a worker runs no `atexit` handlers."""
    if error is None or (isinstance(error, SystemExit) and not error.code):
        wait_for_messages()


@contextlib.contextmanager
def _launched() -> Iterator[None]:
    with contextlib.ExitStack() as undo:
        if Elastic.from_environment() is not None:
            undo.enter_context(script_worker.checking_first_step())
        program = find_program(sys.argv[1:], Path.cwd())
        try:
            Worker((program.launched or program).path, WorkerSettings.from_environment(), undo)
            yield
        except MissingPatchTarget as error:  # A restart cannot help.
            refuse(error.problem, found=str(error.found), next_step=str(error.next_step))


if __name__ == "__main__":
    script_worker.main(*sys.argv[1:], around=_launched())
