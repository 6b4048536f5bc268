"""Run the chat fine-tuning contenders of `bench headline` on emulated hosts, and time each from launch to exit.

Each host is pinned to one core. If hosts must share a core, a cgroup limits each to its share, so that a host gains
nothing while its neighbor waits. The hosts have separate disks for their runs. They read the model and the data from
this machine, and share its caches of tokenized data and timed kernels. In the whole job, they share only the data, so
each launch pays for its own tuning and for torch.compile. Numba caches its kernels beside the installed source, so
only the first launch that needs one compiles it. With `--cold`, they share no cache at all.
With `--all-cores`, one host runs at a time, and is not pinned.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import select
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from trainingkit.cluster.machine import cpu_name, matmul_instructions
from trainingkit.config.local_settings import as_overrides
from trainingkit.config.recipe import source_overrides
from trainingkit.core.errors import ConfigError
from trainingkit.core.records import EvalRecord, StepRecord
from trainingkit.core.ring import ring_bytes
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Status
from trainingkit.data.batch import select_indices
from trainingkit.trainer.evaluate import eval_limit
from trainingkit.trainer.setup.open_data import open_data
from trainingkit.trainer.setup.prepare_model import build_initial_model
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.launcher import (
    DIRECT,
    HUB,
    RUN_FOLDER,
    TRAININGKIT,
    CommandWrapper,
    LabLauncher,
    cpu_share,
    lab_spec,
)
from trainingkit_lab.bench.suite.finetune import TRL_PACKAGES, require_trl, trl_command, workload
from trainingkit_lab.bench.suite.headline import long_job, whole_job
from trainingkit_lab.bench.suite.headline.cases import DELAY_S, FREE
from trainingkit_lab.bench.suite.headline.chats import (
    ALONE,
    CHAT_CASES,
    DISTRIBUTED_RIVALS,
    OURS,
    OURS_ALONE,
    TRL_ALONE,
    ChatCase,
    ChatRequest,
    ChatResults,
    Launch,
    Turn,
    plan_launches,
)
from trainingkit_lab.bench.throughput import STEADY, RunTimes, read_step_times
from trainingkit_lab.bench.workers import run_records
from trainingkit_lab.gpu_speed.int8 import time_matmul
from trainingkit_lab.netlab import Lab
from trainingkit_lab.netlab.spec import DEVICE

POLL_S = 1.0
TRL_PORT = 29500
JOBS = {job.CASE.name: job for job in (whole_job, long_job)}
"""The modules of the cases that time a whole job with the defaults."""
SHARED_CACHES = ("samples", "tuning")
COMPILER_CACHES = ("TORCHINDUCTOR_CACHE_DIR", "NUMBA_CACHE_DIR")
"""The variables for the caches that are not in a host's home folder."""
INT8_MESSAGE = "Frozen weights use int8"
JOINED = "has joined."
KEEP_BUSY = "import numpy\nmatrix = numpy.ones((768, 768), 'float32')\nwhile True: matrix @ matrix"
NOT_TIMED = RunTimes(began_s=0, step_s={}, last_exchange_s=None, losses=[], codec="", reason="")
logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Work:
    """A chat fine-tuning workload with its prepared batches and the machine's settings.

    Attributes:
        facts: The settings that comparable runs share, and the sizes that bound the baselines' step times.
        validation: The recipe's validation samples, if TRL is evaluated on them too.
        adapters: The recipe's initial adapters, if TRL starts from them too, so that the losses are comparable.
    """

    case: ChatCase
    prepared: workload.Case
    machine: workload.Machine
    facts: dict[str, Any]
    validation: Sequence[dict[str, list[int]]] = ()
    adapters: Mapping[str, torch.Tensor] | None = None

    def shortened(self) -> Work:
        """Return a copy for a short TRL trial, with fewer steps and fewer chats per step."""
        steps = [step[: whole_job.TRIAL_CHATS] for step in self.prepared.batches.steps[: whole_job.TRIAL_STEPS]]
        return replace(self, prepared=replace(self.prepared, batches=workload.Batches(steps)), validation=())


def measure(request: ChatRequest, context: Context, results: ChatResults) -> None:
    """Launch the requested runs that `results` does not have yet, and add them to it."""
    require_trl()
    with workload.open_chats(request.data) as path:
        for name in dict.fromkeys(request.cases):
            is_job = name in JOBS
            case = JOBS[name].CASE if is_job else CHAT_CASES[name]
            work = prepare(
                case, request.model or case.model, request.data, path, request.steps, all_cores=request.all_cores
            )
            if is_job:
                work.facts["cold"] = request.cold
            results.store.begin(case.name, work.facts, work.facts["batches"], packages=TRL_PACKAGES)
            bounds_s = _matmul_bounds_s(work) if is_job else {}
            turns = (Turn(*each) for each in plan_launches(request, case.name, results))
            for turn in JOBS[name].plan_turns(request, results) if is_job else turns:
                for finished in launch(work if turn.limit_s is None else work.shortened(), turn, context):
                    results.add(finished.model_copy(update={"bound_s": bounds_s.get(finished.int8, 0.0)}))


def prepare(case: ChatCase, model: str, data: str | None, path: str, steps: int, *, all_cores: bool = False) -> Work:
    """Download the model, tokenize the chats in `path`, and count the bytes that each rival must send."""
    is_job = case.name in JOBS
    prepared = workload.prepare_case(case.trained, model, path, steps, settings=() if is_job else as_overrides(STEADY))
    machine = workload.measure_machine(prepared.recipe, None if all_cores else 1, on_gpu=False)
    environment = machine.environment | {"CUDA_VISIBLE_DEVICES": "", "GLOO_SOCKET_IFNAME": DEVICE}
    facts = workload.describe_work(model, data, prepared, machine)
    if facts["samples_per_step"] % case.hosts:
        raise ConfigError(
            "TRL cannot split the recipe's global batch evenly over the hosts.",
            field="batch.global",
            found=facts["samples_per_step"],
            expected=f"a multiple of {case.hosts}",
            next_step="Restore the bundled finetune recipe.",
        )
    corpus = open_data(prepared.recipe)
    network = prepared.recipe.build_model(corpus.info, weights=False, deferred=True)
    shapes = [parameter.shape for parameter in network.parameters() if parameter.requires_grad]
    bf16_bytes = 2 * sum(shape.numel() for shape in shapes)
    factors = (min(each.numel(), (each[0] + each[1:].numel()) * case.powersgd_rank) for each in shapes)
    sent = {"ddp": bf16_bytes, "powersgd": 4 * sum(factors), "local-sgd": bf16_bytes / (steps - 1)}
    facts |= {
        "hosts": case.hosts,
        "cpu": cpu_name(),
        "cores_per_host": 1 / _hosts_per_core(case.hosts),
        "step_tokens": prepared.batches.tokens,
        "last_chat_tokens": [
            max(len(sample["input_ids"]) for sample in step[-case.hosts :]) for step in prepared.batches.steps
        ],
        "rival_bytes": {name: round(ring_bytes(size, case.hosts)) for name, size in sent.items()},
    }
    if all_cores:
        facts |= {"all_cores": True, "cores_per_host": machine.threads}
    work = Work(case, prepared, replace(machine, environment=environment), facts)
    if not is_job:
        return work
    instructions = " ".join(matmul_instructions())
    facts |= {"instructions": instructions, "vnni": "vnni" in instructions}
    defaults = replace(prepared, overrides=[each for each in prepared.overrides if each != workload.NO_ANSWERS])
    trial_tokens = work.shortened().prepared.batches.tokens
    work = replace(work, prepared=defaults, facts=facts | {"trial_tokens": trial_tokens})
    if case is not long_job.CASE:
        return work
    samples = [sample for step in prepared.batches.steps for sample in step]
    work.facts["control_tokens"] = sum(len(sample["input_ids"]) for sample in samples[: len(samples) // 2])
    indices = select_indices(len(corpus.validation), eval_limit(prepared.recipe, corpus.info, network))
    initial = build_initial_model(prepared.recipe, corpus.info)
    adapters = {name: each.detach() for name, each in initial.named_parameters() if each.requires_grad}
    return replace(work, validation=workload.read_rows(corpus.validation, indices), adapters=adapters)


def launch(work: Work, turn: Turn, context: Context) -> Iterator[Launch]:
    """Run one distributed contender or several single-host ones, and yield each run's measurements when it ends.

    A one-host contender starts when a core becomes free. In the whole job, a core without further work multiplies
    matrices, so that no contender gains from an idle neighbor.

    Raises:
        ClusterError: If the lab cannot be created, the CPUs cannot be shared, or a contender fails outside a trial.
    """
    hosts = work.case.hosts
    steps = len(work.prepared.batches.steps)
    is_job = work.case.name in JOBS
    is_alone = turn.names[0].startswith(ALONE)
    sharing = _hosts_per_core(hosts)
    killed_at_step = 0
    waiting = [(name, [host] if is_alone else list(range(hosts))) for host, name in enumerate(turn.names)]
    title = f"{work.case.name}, {turn.link}" + (f", round {turn.round}" if turn.round else "")
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        route = HUB if is_job and not is_alone else DIRECT
        free: list[CommandWrapper]
        if work.facts.get("all_cores"):
            free = [_unpinned]
        else:
            free = [stack.enter_context(cpu_share(1 / sharing, host // sharing)) for host in range(hosts)]
        spec = lab_spec(route, [turn.link] * max(hosts, len(waiting)), delay_s=0.0 if turn.link == FREE else DELAY_S)
        lab = stack.enter_context(Lab(replace(spec, disks=folder / "disks")))
        launcher, running = LabLauncher(lab, folder, title, route, work.machine.environment), {}
        while waiting or running:
            while waiting and free:
                name, own = waiting.pop(0)
                wraps = [free.pop(0) for _ in own]
                running[name] = own, wraps, _start_contender(work, name, launcher, own, wraps)
            while free and turn.keeps_cores_busy:
                busy_loop = lab.run(0, free.pop()([sys.executable, "-c", KEEP_BUSY]), env=work.machine.environment)
                stack.callback(busy_loop.kill)
            select.select([each for each in launcher.processes.values() if each.returncode is None], (), (), POLL_S)
            now_s, done = time.time(), {}
            for name, (own, wraps, launched_s) in list(running.items()):
                done[name] = len(run_records(launcher.run_folder(own[0]), StepRecord))
                if turn.report and not killed_at_step and steps // 3 <= done[name] < steps:
                    killed_at_step = done[name] if _restart_second_host(launcher) else 0
                codes = [launcher.processes[host].poll() for host in own]
                if any(codes) or None not in codes or now_s - launched_s > (turn.limit_s or math.inf):
                    del running[name]
                    free += wraps
                    fields = _read_launch(launcher, turn, name, own, steps, launched_s)
                    fields |= _read_result(launcher.run_folder(own[0]), name, now_s - launched_s)
                    if turn.report:
                        shutil.copyfile(launcher.run_folder(0).report, turn.report)
                    joins = launcher.output(own[0]).count(JOINED)
                    yield Launch(
                        case=work.case.name,
                        contender=name,
                        command=context.command,
                        killed_at_step=killed_at_step if joins > 1 else 0,
                        was_joined=is_alone or work.case is not long_job.CASE or joins > 0,
                        **fields,
                    )
            context.show(Status(f"{title}: {', '.join(done)}", min(done.values()) / steps))


def _unpinned(argv: Sequence[str]) -> list[str]:
    return list(argv)


def _restart_second_host(launcher: LabLauncher) -> bool:
    """Kill the second host and repeat its command, unless it has not trained yet. Return whether it was killed."""
    if not run_records(launcher.run_folder(1), StepRecord, rank=1):
        return False
    launcher.lab.signal_host(1, signal.SIGKILL)
    launcher.repeat_command(1)
    return True


def _read_result(run: RunFolder, name: str, total_s: float) -> dict[str, Any]:
    """Return a run's time and validation losses. TRL evaluates only for this comparison, so that is not timed."""
    evaluations = run_records(run, EvalRecord)
    if not evaluations:
        return {"total_s": total_s}
    last = evaluations[-1]
    untimed_s = last.seconds if name.startswith(TRL_ALONE) else 0.0
    initial_loss = evaluations[0].metrics.get("loss") if evaluations[0].step <= 1 else None
    return {"total_s": total_s - untimed_s, "validation_loss": last.metrics.get("loss"), "initial_loss": initial_loss}


def _read_launch(
    launcher: LabLauncher, turn: Turn, name: str, hosts: Sequence[int], steps: int, launched_s: float
) -> dict[str, Any]:
    """Return a run's measurements as fields of `Launch`. Kill its process if it is still running."""
    host = next((host for host in hosts if launcher.processes[host].poll()), hosts[0])
    process, times = launcher.processes[host], NOT_TIMED
    if process.poll() is None:
        process.kill()
        process.wait()
        failure = "too slow"
    elif process.returncode:
        failure = f"exit code {process.returncode}"
    else:
        times = read_step_times([launcher.run_folder(host) for host in hosts])
        failure = "" if len(times.losses) == steps else f"{len(times.losses)} of {steps} steps with a finite loss"
    if failure and turn.limit_s in (None, math.inf):
        raise launcher.failure(host, f"{name}, host {host}: {failure}")
    if process.returncode and failure != "too slow":
        logger.warning("The trial of %s failed:\n%s", name, launcher.output(host)[-1500:])
    return {
        **{"link": turn.link, "round": turn.round, "times": times, "failure": failure},
        "side_by_side": len(turn.names) > 1 or turn.keeps_cores_busy,
        "startup_s": max(0.0, times.began_s - launched_s),
        "sent_bytes": launcher.lab.counters(host).sent_bytes / steps,
        "step_work_s": [record.step_s for record in run_records(launcher.run_folder(host), StepRecord)],
        "int8": any(INT8_MESSAGE in launcher.output(host) for host in hosts),
    }


def _matmul_bounds_s(work: Work) -> dict[bool, float]:
    """Return the seconds of a mean step's matmuls at their peak rates, with and without int8."""
    machine, case, side = work.machine, work.prepared, workload.MATMUL_SIDES["cpu"][0]
    int8_s = time_matmul(side, side, side, workload.DTYPES[machine.compute], machine.device)[1]
    speedups = {False: 1.0, True: 2 * side**3 / int8_s / machine.peak_flops}
    count_flops = partial(case.batches.useful_flops, case.model_folder, lora=True)
    return {int8: fmean(count_flops(int8_speedup=each)[1:]) / machine.peak_flops for int8, each in speedups.items()}


def _hosts_per_core(hosts: int) -> int:
    return math.ceil(hosts / len(os.sched_getaffinity(0)))


def _start_contender(
    work: Work, name: str, launcher: LabLauncher, hosts: Sequence[int], wraps: Sequence[CommandWrapper]
) -> float:
    """Start a contender and return its start time. `name` may end in variants, such as "+bf16" or "+compile"."""
    base, *variants = name.split("+")
    is_job = work.case.name in JOBS
    is_cold = work.facts.get("cold", False)
    for host in () if is_cold else hosts:
        launcher.share_caches(host, SHARED_CACHES[:1] if is_job else SHARED_CACHES)
    if is_job:
        caches = COMPILER_CACHES if is_cold else COMPILER_CACHES[:1]
        own = [[f"{each}={launcher.lab.disk(host).home / each}" for each in caches] for host in hosts]
        wraps = [lambda argv, w=w, env=env: w(["env", *env, *argv]) for w, env in zip(wraps, own, strict=True)]
    settings = _variant_settings(work, name)
    overrides = [*work.prepared.overrides, *as_overrides({"run.folder": RUN_FOLDER, **settings})]
    if is_cold and (data := Path(work.prepared.recipe.data["path"])).exists():  # Only the first host may see it.
        copy = shutil.copytree if data.is_dir() else shutil.copyfile
        overrides += source_overrides("finetune", data=str(copy(data, launcher.lab.disk(hosts[0]).work / data.name)))
    arguments, launched_s = ["finetune", *(f"--set={each}" for each in overrides)], time.time()
    if base == OURS:
        size = "" if work.case is long_job.CASE else str(len(hosts))
        launcher.launch(size, wraps, arguments + ["--share-data"] * is_cold)
    elif base == OURS_ALONE:
        launcher.start(hosts[0], wraps[0]([*TRAININGKIT, "train", *arguments]))
    else:
        commands = [_trl_command(work, base, variants, launcher, host) for host in hosts]
        launched_s = time.time()
        for host, wrap, command in zip(hosts, wraps, commands, strict=True):
            launcher.start(host, wrap(command))
    return launched_s


def _variant_settings(work: Work, name: str) -> dict[str, Any]:
    """Return the recipe settings in which one of TrainingKit's contenders differs from the defaults."""
    if name in long_job.HALVES:
        return {"batch.global": work.facts["samples_per_step"] // 2}
    if work.case.name not in JOBS:
        return work.machine.settings
    variant = name.partition("+")[2]
    return {"precision.frozen": variant} if variant in ("exact", "int8") else {}


def _trl_command(work: Work, name: str, variants: Sequence[str], launcher: LabLauncher, host: int) -> list[str]:
    """Return a rival's command line on one of its hosts."""
    case, machine, options = work.case, work.machine, {"torch_compile": True} if "compile" in variants else {}
    if case.name in JOBS:
        machine = replace(machine, compute="bf16" if "bf16" in variants else "fp32")
    if "padding-free" in variants:
        size = math.gcd(whole_job.TRIAL_CHATS, chats := len(work.prepared.batches.steps[0]))
        options |= {
            "padding_free": True,
            "per_device_train_batch_size": size,
            "gradient_accumulation_steps": chats // size,
        }
    exchange = {
        "method": name,
        "group": {"init_method": f"tcp://{launcher.lab.address(0)}:{TRL_PORT}", "rank": host, "world_size": case.hosts},
        "rank": case.powersgd_rank,
        "rounds": [work.facts["steps"]],
        "mean_labels": [labels / case.hosts for labels in work.prepared.batches.labeled],
    }
    exchange = exchange if name in DISTRIBUTED_RIVALS else None
    run = launcher.run_folder(host)
    return trl_command(
        work.prepared,
        "trl-unpadded",
        machine,
        run,
        exchange,
        validation=work.validation,
        adapters=work.adapters,
        **options,
    )
