"""Launch the trials of `bench efficiency`.

Loss curves do not depend on timing, so they are trained over loopback. Step times come from one long-lived worker on
each of two unequal hosts, whose bandwidth changes between trials. End-to-end runs use the real commands on new hosts.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from trainingkit.config.recipe import load_recipe, source_overrides
from trainingkit.core.records import StepRecord
from trainingkit.core.status import ShowStatus, Status
from trainingkit_lab.bench import curves
from trainingkit_lab.bench.launcher import DIRECT, RUN_FOLDER, CommandWrapper, Hang, LabLauncher, cpu_share
from trainingkit_lab.bench.result import read_cached
from trainingkit_lab.bench.suite.chaos.lab_run import LabRun, open_lab_run
from trainingkit_lab.bench.suite.chaos.settings import ENDLESS, Findings
from trainingkit_lab.bench.suite.efficiency import training
from trainingkit_lab.bench.suite.efficiency.stages import FAILURE_WINDOW_S, SPEEDS, Measurement, Trial, Workload
from trainingkit_lab.bench.suite.efficiency.training import Job
from trainingkit_lab.bench.suite.finetune.workload import Batches
from trainingkit_lab.bench.suite.headline.cases import DATA, DELAY_S, FREE
from trainingkit_lab.bench.workers import prepare_call, run_records
from trainingkit_lab.netlab import Lab, LabSpec

POLL_S = 0.1
DEADLINE_S = 900.0


class Launcher:
    """Measures the trials of one workload. Its processes end when `stack` is closed.

    Args:
        model, chats: The pretrained model and the JSON Lines file of a fine-tune.
    """

    def __init__(self, workload: Workload, model: str, chats: Path, stack: contextlib.ExitStack, show: ShowStatus):
        self._workload, self._stack, self._show = workload, stack, show
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._wraps = [stack.enter_context(cpu_share(speed, host)) for host, speed in enumerate(SPEEDS)]
        self._time_steps: Callable[[Job], Measurement] | None = None
        self._sources = self._timed_sources = {"model": workload.model, "data": DATA}
        if not workload.model:
            self._sources, self._timed_sources = _chat_sources(model, chats, workload.samples, self._folder)

    def measure(self, trial: Trial) -> Measurement:
        """Run one trial. Raise ClusterError if it fails."""
        sources = self._timed_sources if trial.kind == "steps" else self._sources
        job = Job(workload=self._workload, trial=trial, sources=sources)
        settings = trial.model_dump(exclude_defaults=True, exclude={"kind", "steps", "target"})
        about = ", ".join(f"{name} {value}" for name, value in settings.items())
        self._show(Status(f"{self._workload.title}: {trial.kind}", text=about))
        if trial.kind == "curve":
            watch = curves.show_progress(self._show, f"{self._workload.title}: curve", job.steps, f"{about}; ")
            return Measurement(losses=curves.train_on_loopback(training.train_curve, job, len(SPEEDS), watch).losses)
        if trial.kind == "whole":
            return self._run_end_to_end(job)
        self._time_steps = self._time_steps or self._start_workers()
        return self._time_steps(job)

    def _start_workers(self) -> Callable[[Job], Measurement]:
        """Start `training.serve` on the hosts, and return a function that gives them a job."""
        spec = LabSpec(hosts=len(SPEEDS), link="100mbit", delay_s=DELAY_S, disks=self._folder / "disks")
        lab = self._stack.enter_context(Lab(spec))
        call = self._stack.enter_context(prepare_call(training.serve, time.time()))
        hosts, answers = LabLauncher(lab, self._folder, "steps", env=os.environ | {"OMP_NUM_THREADS": "1"}), []
        hosts.start_ranks(call.arguments, self._wraps, stdin=subprocess.PIPE)
        for process in hosts.processes.values():
            self._stack.callback(process.close)
        self._stack.callback(lab.close)  # The workers must end before their folder is removed.

        def time_steps(job: Job) -> Measurement:
            answers.append(training.answer_path(call.files.path, len(answers)))
            for host, process in hosts.processes.items():
                lab.set_rate(host, job.trial.link or FREE)
                assert process.stdin is not None
                with contextlib.suppress(BrokenPipeError):  # The loop below reports a worker that has ended.
                    os.write(process.stdin.fileno(), job.model_dump_json().encode() + b"\n")
            end_s = time.monotonic() + DEADLINE_S
            while (measurement := read_cached(answers[-1], Measurement)) is None:
                if time.monotonic() > end_s:
                    for process in reversed(hosts.processes.values()):  # Each prints its stacks.
                        process.send_signal(signal.SIGABRT)
                        process.wait()
                for host, code in enumerate(hosts.exit_codes()):
                    if code is not None:
                        raise hosts.failure(host, f"exit code {code}")
                time.sleep(POLL_S)
            for snapshots in call.files.path.glob("run-*/snapshots"):
                shutil.rmtree(snapshots, ignore_errors=True)
            return measurement

        return time_steps

    def _run_end_to_end(self, job: Job) -> Measurement:
        """Train for the job's steps, evaluate and save. Then kill the second host, and start it again at once."""
        tables, steps = job.tables(), job.steps
        tables["run"] |= {"steps": ENDLESS, "folder": RUN_FOLDER}
        tables["eval"]["first_step"] = steps
        tables["snapshot"]["every"] = max(steps, self._workload.steps)
        spec = LabSpec(hosts=len(SPEEDS), link=job.trial.link, delay_s=DELAY_S)
        with (
            tempfile.TemporaryDirectory() as folder,
            open_lab_run(spec, tables, Path(folder, "whole"), "whole", Findings(), DIRECT) as run,
        ):
            try:
                run.train(fewest=1, wraps=self._wraps)
                run.wait_for_steps(0.0, tables["snapshot"]["every"] + 2, deadline_s=DEADLINE_S)
                records = run_records(run.run_folder(0), StepRecord)
                whole_s = records[steps - 1].time_s - (records[0].time_s - records[0].step_s)
                evaluation = run.history.last_eval
                assert evaluation is not None
                failure = _observe_failure(run, self._wraps[1], job.trial.period) if job.trial.kill else Measurement()
            except Hang as error:
                raise run.failure(0, str(error)) from error
        return failure.model_copy(update={"whole_s": whole_s, "losses": [[float(steps), evaluation.metrics["loss"]]]})


def _observe_failure(run: LabRun, wrap: CommandWrapper, period: int) -> Measurement:
    """Kill and restart host 1, and count host 0's steps until the rejoined run is stable or time runs out."""
    survivor = run.names([0])
    before, killed_s = run.history.steps(survivor)[-1], run.kill(1)
    run.join(1, wrap=wrap)
    run.alive.add(1)

    def together() -> int:
        return sum(step.attempt > before.attempt for step in run.steps_together(killed_s))

    settled = max(training.SETTLING_STEPS, period)
    run.until(lambda: together() >= settled or time.time() > killed_s + FAILURE_WINDOW_S, "rejoin")
    steps = run.history.steps(survivor)[-1].number - before.number
    return Measurement(failure_s=time.time() - before.time_s, failure_steps=max(0, steps), rejoined=together() > 0)


def _chat_sources(model: str, chats: Path, samples: int, folder: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return two sets of [model] and [data] settings: one with all chats, and one with a typical batch for timing."""
    recipe = load_recipe("finetune", source_overrides("finetune", model=model, data=str(chats)))
    recipe.model_section().download()
    Batches.of_recipe(recipe, 1)  # It refuses other data than chats, and fills the cache of tokens.
    pretrained = recipe.model_section().pretrained_folder()
    assert pretrained is not None
    rows = sorted(filter(bytes.strip, chats.read_bytes().splitlines()), key=len)
    typical, held_out = folder / "typical.jsonl", folder / "held_out.jsonl"
    typical.write_bytes(b"".join(rows[(2 * n + 1) * len(rows) // (2 * samples)] + b"\n" for n in range(samples)))
    shutil.copyfile(typical, held_out)  # Otherwise validation would take a chat, or the whole file, from training.
    sources = {
        "model": {"kind": "hf", "path": str(pretrained.absolute())},
        "data": {"kind": "auto", "path": str(chats)},
    }
    return sources, sources | {"data": {"kind": "auto", "path": str(typical), "validation_path": str(held_out)}}
