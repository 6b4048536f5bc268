"""Freeze a host, cut links, replace a host and fill its disk, in one run."""

from __future__ import annotations

import re
import signal
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from trainingkit.bench.chaos.job import Job, open_job
from trainingkit.bench.chaos.spec import HOSTS, ChaosSpec, Findings
from trainingkit.core.status import Show, Status

SERIES = "faults"
GRACE_S = 8.0
SHORT_CUT_S = 2.0
SNAPSHOT_EVERY = 8
SMALL_DISK = """
mkdir -p runs && mount -t tmpfs -o size=1g tmpfs runs || exit
await() { until [ -e "$1" ]; do sleep 0.1; done; }
(await fill; cat /dev/zero > runs/filler 2> /dev/null; touch full; await free; rm runs/filler; touch freed) &
exec "$@"
"""
"""Runs a command with its run folder on a small file system, which files in the working folder fill and free."""


def measure_faults(spec: ChaosSpec, findings: Findings, folder: Path, show: Show) -> None:
    """Inject each fault once, and let the run recover before the next."""
    recipe = spec.recipe(membership={"grace_s": GRACE_S}, snapshot={"every": SNAPSHOT_EVERY})
    with open_job(spec, findings, folder / SERIES, SERIES, hosts=HOSTS, recipe=recipe) as job:
        faults = {
            "freeze": _freeze,
            "short cut": _short_cut,
            "partition": _partition,
            "join": _join,
            "disk": _fill_disk,
        }
        show(Status(SERIES, 0.0, text="starting"))
        job.train(fewest=HOSTS - 1)
        for number, (name, fault) in enumerate(faults.items()):
            show(Status(SERIES, number / len(faults), text=name))
            fault(job, findings)
        job.stop()
        job.compare_replicas(findings, range(HOSTS - 1))  # the last host's file system has ended with its command


def _freeze(job: Job, findings: Findings) -> None:
    send = partial(job.lab.signal_host, 1)
    _drop_and_return(job, findings, 1, "freeze", partial(send, signal.SIGSTOP), partial(send, signal.SIGCONT))


def _partition(job: Job, findings: Findings) -> None:
    """Cut off the host with rank 0, which must not continue alone."""
    host = job.first_host()
    connect, name = partial(job.lab.set_connected, host), job.lab.name(host)
    before = len(job.history.steps([name]))

    def heal() -> None:
        alone = [step for step in job.history.steps([name])[before:] if step.world_size < HOSTS]
        findings.split_steps = len(alone)
        connect(True)

    _drop_and_return(job, findings, host, "partition", partial(connect, False), heal)


def _drop_and_return(
    job: Job, findings: Findings, host: int, fault: str, begin: Callable[[], None], end: Callable[[], None]
) -> None:
    """Silence a host until the others have dropped it, then let it rejoin by itself."""
    others = sorted(job.alive - {host})
    printed, fault_s = len(job.output(others[0])), time.time()
    begin()
    job.alive.discard(host)
    awaited = re.compile(rf"Waiting for .*\b{job.lab.name(host)}\b")
    job.until(lambda: awaited.search(job.output(others[0]), printed), f"message about the {fault}")
    named_s = time.time() - fault_s
    findings.outcomes.append(job.outcome(fault, fault_s, job.wait_for_steps(fault_s), others, named_s=named_s))
    _returns(job, findings, host, f"return after the {fault}", end)


def _returns(job: Job, findings: Findings, host: int, fault: str, begin: Callable[[], None]) -> None:
    others, began_s = set(job.alive), time.time()
    begin()
    job.alive.add(host)
    resumed = job.wait_for_steps(began_s)
    findings.outcomes.append(job.outcome(fault, began_s, resumed, others, rejoin_s=resumed.time_s - began_s))


def _short_cut(job: Job, findings: Findings) -> None:
    fault_s = time.time()
    job.lab.set_connected(1, False)
    time.sleep(SHORT_CUT_S)
    job.lab.set_connected(1, True)
    resumed = job.wait_for_steps(time.time())
    findings.outcomes.append(job.outcome(f"link cut for {SHORT_CUT_S:g} s", fault_s, resumed, job.alive))


def _join(job: Job, findings: Findings) -> None:
    """Replace the last host with one whose disk is empty."""

    def on_small_disk(argv: Sequence[str]) -> list[str]:
        return ["sh", "-c", SMALL_DISK, "sh", *argv]

    host = HOSTS - 1
    killed_s = job.kill(host)
    findings.outcomes.append(job.outcome("kill", killed_s, job.wait_for_steps(killed_s), job.alive))
    job.lab.erase_disk(host)
    _returns(job, findings, host, "join of a new host", partial(job.join, host, through=1, wrap=on_small_disk))


def _fill_disk(job: Job, findings: Findings) -> None:
    """Keep the last host's disk full for longer than a snapshot interval."""
    work = job.lab.disk(HOSTS - 1).work
    (work / "fill").touch()
    job.until((work / "full").exists, "full disk")
    full_s = time.time()
    job.wait_for_steps(full_s, SNAPSHOT_EVERY + 3)
    findings.outcomes.append(job.outcome("full disk", full_s, job.steps_together(full_s)[-3], job.alive))
    (work / "free").touch()
    job.until((work / "freed").exists, "free disk")
