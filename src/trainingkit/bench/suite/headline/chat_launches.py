"""Launch the contenders of the chat cases on emulated hosts, and time each launch from start to exit.

Each host is pinned to one core. If hosts must share a core, a cgroup limits each to its share, so that a host gains
nothing while its neighbor waits. The hosts have separate disks for their runs. They read the model and the data from
this machine, and share its caches of tokenized data and timed kernels.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from trainingkit.bench.benchmark import Context
from trainingkit.bench.result import write
from trainingkit.bench.suite.finetune import require_trl, trl_command, workload
from trainingkit.bench.suite.headline.cases import DELAY_S, FREE
from trainingkit.bench.suite.headline.chats import (
    ALONE,
    CHAT_CASES,
    DISTRIBUTED_RIVALS,
    OURS,
    OURS_ALONE,
    ChatCase,
    ChatRequest,
    ChatResults,
    Launch,
    plan_launches,
    summarize,
)
from trainingkit.bench.throughput import STEADY, read_step_times
from trainingkit.bench.workers import run_records, train_arguments
from trainingkit.cluster.cpucap import capped
from trainingkit.cluster.machine import cpu_name
from trainingkit.config.local_settings import as_overrides
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.files import cache_folder
from trainingkit.core.records import StepRecord
from trainingkit.core.ring import ring_bytes
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Status
from trainingkit.netlab import Lab, LabSpec
from trainingkit.netlab.process import HostProcess
from trainingkit.netlab.spec import DEVICE
from trainingkit.trainer.setup.open_data import open_data

POLL_S = 1.0
TRL_PORT = 29500
SHARED_CACHES = ("samples", "tuning")


@dataclass(frozen=True)
class Work:
    """A chat case with its batches and the machine that runs it.

    Attributes:
        facts: Everything that launches must share to be compared, and what the rivals' bounds are computed from.
    """

    case: ChatCase
    prepared: workload.Case
    machine: workload.Machine
    facts: dict[str, Any]


def measure(request: ChatRequest, context: Context, results: ChatResults) -> None:
    """Add the wanted launches to `results`, and write the `--json` file after each."""
    require_trl()
    with tempfile.TemporaryDirectory() as temporary:
        default_chats = Path(temporary, "chats.jsonl")
        if request.data is None:
            workload.write_default_chats(default_chats)
        for case in (CHAT_CASES[name] for name in dict.fromkeys(request.cases)):
            work = prepare(case, request.model or case.model, request.data, default_chats, request.steps)
            results.begin_case(case.name, work.facts)
            for names, link in plan_launches(request, case.name, results):
                for finished in launch(work, names, link, context):
                    results.add(finished)
                    if request.json_ is not None:
                        write(summarize(results), request.json_)


def prepare(case: ChatCase, model: str, data: str | None, default_chats: Path, steps: int) -> Work:
    """Download the model, tokenize the chats, and count the bytes that each rival must send."""
    path = str(Path(data).absolute() if data else default_chats)
    prepared = workload.prepare_case(case.trained, model, path, steps, settings=as_overrides(STEADY))
    machine = workload.measure_machine(prepared.recipe, 1, on_gpu=False)
    environment = machine.environment | {"CUDA_VISIBLE_DEVICES": ""}
    facts = workload.describe_work(model, data, prepared, machine)
    if facts["samples_per_step"] % case.hosts:
        raise ConfigError(
            "TRL cannot split the recipe's global batch evenly over the hosts.",
            field="batch.global",
            found=facts["samples_per_step"],
            expected=f"a multiple of {case.hosts}",
            next_step="Restore the bundled finetune recipe.",
        )
    network = prepared.recipe.build_model(open_data(prepared.recipe).info, weights=False, deferred=True)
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
    return Work(case, prepared, replace(machine, environment=environment), facts)


def launch(work: Work, names: Sequence[str], link: str, context: Context) -> Iterator[Launch]:
    """Run one distributed contender, or one-host contenders side by side, and yield each as soon as it has ended.

    Raises:
        ClusterError: If the lab cannot be created, the CPUs cannot be shared, or a contender fails.
    """
    hosts, steps = work.case.hosts, work.facts["steps"]
    hosts_of = {name: [number] if name in ALONE else list(range(hosts)) for number, name in enumerate(names)}
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        prefixes = [stack.enter_context(_cpu_share(host, hosts)) for host in range(hosts)]
        spec = LabSpec(hosts=hosts, link=link, delay_s=0.0 if link == FREE else DELAY_S, disks=folder / "disks")
        lab = stack.enter_context(Lab(spec))
        commands = {host: _command(work, name, lab, host) for name, own in hosts_of.items() for host in own}
        launched_s = time.time()
        running = {host: _start(work, lab, host, [*prefixes[host], *words]) for host, words in commands.items()}
        while running:
            select.select(list(running.values()), (), (), POLL_S)
            total_s = time.time() - launched_s
            for name, own in list(hosts_of.items()):
                for host in [host for host in own if host in running and running[host].poll() is not None]:
                    if code := running.pop(host).returncode:
                        raise _failure(name, lab, host, f"exit code {code} on host {host}")
                if running.keys().isdisjoint(own):
                    times = read_step_times([_run_folder(lab, host) for host in hosts_of.pop(name)])
                    if len(times.losses) != steps:
                        raise _failure(name, lab, own[0], f"{len(times.losses)} of {steps} steps with a finite loss")
                    yield Launch(
                        case=work.case.name,
                        contender=name,
                        link=link,
                        command=context.command,
                        side_by_side=len(names) > 1,
                        startup_s=times.began_s - launched_s,
                        total_s=total_s,
                        sent_bytes=lab.counters(own[0]).sent_bytes / steps,
                        times=times,
                    )
            done = min((len(run_records(_run_folder(lab, own[0]), StepRecord)) for own in hosts_of.values()), default=0)
            context.show(Status(f"{work.case.name}, {link}: {', '.join(names)}", done / steps))


def _hosts_per_core(hosts: int) -> int:
    return math.ceil(hosts / len(os.sched_getaffinity(0)))


@contextlib.contextmanager
def _cpu_share(host: int, hosts: int) -> Iterator[list[str]]:
    """Yield the words that, in front of a command, confine it to a host's core and to its share of that core."""
    sharing = _hosts_per_core(hosts)
    pinned = ["taskset", "--cpu-list", str(sorted(os.sched_getaffinity(0))[host // sharing])]
    if sharing == 1:
        yield pinned
        return
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as holder, capped(holder.pid, 1 / sharing) as cap:
        yield cap.command(pinned)


def _run_folder(lab: Lab, host: int) -> RunFolder:
    return RunFolder(lab.disk(host).work / "run")


def _command(work: Work, name: str, lab: Lab, host: int) -> list[str]:
    """Return a contender's command line on one of its hosts."""
    case, run, first_host = work.case, _run_folder(lab, host), lab.address(0)
    if name == OURS and host > 0:
        return [sys.executable, "-m", "trainingkit", "join", first_host, "--folder", str(run.root)]
    if name in (OURS, OURS_ALONE):
        overrides = [*work.prepared.overrides, *as_overrides({"run.folder": str(run.root), **work.machine.settings})]
        hosts = ["--hosts", str(case.hosts), "--listen", first_host] if name == OURS else []
        return [sys.executable, *train_arguments("finetune", overrides), *hosts]
    exchange = {
        "method": name,
        "group": {"init_method": f"tcp://{first_host}:{TRL_PORT}", "rank": host, "world_size": case.hosts},
        "rank": case.powersgd_rank,
        "rounds": [work.facts["steps"]],
        "mean_labels": [labels / case.hosts for labels in work.prepared.batches.labeled],
    }
    return trl_command(
        work.prepared, "trl-unpadded", work.machine, run, exchange if name in DISTRIBUTED_RIVALS else None
    )


def _start(work: Work, lab: Lab, host: int, words: Sequence[str]) -> HostProcess:
    disk = lab.disk(host)
    (caches := disk.home / ".cache" / "trainingkit").mkdir(parents=True)
    for name in SHARED_CACHES:
        cache_folder(name).mkdir(parents=True, exist_ok=True)
        (caches / name).symlink_to(cache_folder(name).absolute())
    with (disk.work / "output.log").open("wb") as log:
        environment = work.machine.environment | {"GLOO_SOCKET_IFNAME": DEVICE}
        return lab.run(host, words, env=environment, stdout=log, stderr=log)


def _failure(name: str, lab: Lab, host: int, found: str) -> ClusterError:
    output = (lab.disk(host).work / "output.log").read_text(encoding="utf-8", errors="replace")
    return ClusterError(
        f"The contender {name} failed. Its last output:\n" + "\n".join(output.strip().splitlines()[-25:]),
        field="--contenders",
        found=found,
        next_step="Fix the cause, or name the other contenders with --contenders. --json keeps finished launches.",
    )
