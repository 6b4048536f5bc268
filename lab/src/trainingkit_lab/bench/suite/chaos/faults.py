"""Fault injection for `bench chaos`. The functions wait for the run to recover, and record the time lost."""

from __future__ import annotations

import random
import re
import signal
import time
from collections.abc import Callable
from functools import partial

from trainingkit_lab.bench.suite.chaos.lab_run import LabRun
from trainingkit_lab.bench.suite.chaos.settings import HOSTS, LEAVE

ANY, FIRST, EXCHANGE, RECOVERY = "kill", "kill of the first host", "kill mid-exchange", "kill during a recovery"
SENDING_BYTES, SAMPLE_S = 10_000, 0.005
"""A host is in an exchange if it sends this many bytes within this time. Heartbeats are much smaller."""
BRIEF_OUTAGE_S = 2.0


def sleep_part_of_a_step(run: LabRun, rng: random.Random) -> None:
    """Sleep for a random fraction of a step."""
    before, last = run.history.steps()[-2:]
    time.sleep(rng.random() * (last.time_s - before.time_s))


def kill_at_random(run: LabRun, rng: random.Random, host: int, kind: str) -> float:
    """Kill a host at a random moment of a step, or of its exchange if `kind` is `EXCHANGE`. Return the time."""
    sleep_part_of_a_step(run, rng)
    if kind == EXCHANGE:
        run.until(lambda: _is_sending(run, host), "exchange")
    return run.kill(host)


def kill_and_record(run: LabRun, rng: random.Random, host: int, kind: str) -> None:
    """Kill a host, and wait for the others to continue."""
    killed_s = kill_at_random(run, rng, host, kind)
    run.record(kind, killed_s, run.wait_for_steps(killed_s), run.alive)


def leave_and_record(run: LabRun, rng: random.Random, host: int) -> None:
    """Ask a host to leave at a random moment, and wait for the others to continue."""
    fault = f"{LEAVE} of the first host" if host == run.first_host() else LEAVE
    sleep_part_of_a_step(run, rng)
    asked_s = run.ask_to_leave(host)
    run.record(fault, asked_s, run.wait_for_steps(asked_s), run.alive)


def _is_sending(run: LabRun, host: int) -> bool:
    before = run.lab.counters(host).sent_bytes
    time.sleep(SAMPLE_S)
    return run.lab.counters(host).sent_bytes - before >= SENDING_BYTES


def freeze_host(run: LabRun) -> None:
    """Freeze the second host until the others have dropped it."""
    send = partial(run.lab.signal_host, 1)
    _drop_and_rejoin(run, 1, "freeze", partial(send, signal.SIGSTOP), partial(send, signal.SIGCONT))


def disconnect_host(run: LabRun, host: int) -> None:
    """Cut off a host until the others have dropped it. It must not continue alone."""
    connect, name = partial(run.lab.set_connected, host), run.lab.name(host)
    before = len(run.history.steps([name]))

    def heal() -> None:
        alone = [step for step in run.history.steps([name])[before:] if step.world_size < HOSTS]
        run.findings.split_steps = (run.findings.split_steps or 0) + len(alone)
        connect(True)

    _drop_and_rejoin(run, host, "partition", partial(connect, False), heal)


def _drop_and_rejoin(run: LabRun, host: int, fault: str, begin: Callable[[], None], end: Callable[[], None]) -> None:
    """Make a host unresponsive with `begin`. Once the others have dropped it, call `end` and wait for it to rejoin."""
    others = sorted(run.alive - {host})
    printed, fault_s = len(run.output(others[0])), time.time()
    begin()
    run.alive.discard(host)
    awaited = re.compile(rf"Waiting for .*\b{run.lab.name(host)}\b")
    run.until(lambda: awaited.search(run.output(others[0]), printed), f"message about the {fault}")
    named_s = time.time() - fault_s
    run.record(fault, fault_s, run.wait_for_steps(fault_s), others, named_s=named_s)
    rejoin_host(run, host, f"return after the {fault}", end)


def rejoin_host(run: LabRun, host: int, fault: str, start_rejoin: Callable[[], None]) -> None:
    """Call `start_rejoin`, and wait until the host trains with the others."""
    others, began_s = set(run.alive), time.time()
    start_rejoin()
    run.alive.add(host)
    resumed = run.wait_for_steps(began_s)
    run.record(fault, began_s, resumed, others, rejoin_s=resumed.time_s - began_s)


def cut_link_briefly(run: LabRun) -> None:
    """Cut the second host's link for less than the grace period."""
    fault_s = time.time()
    run.lab.set_connected(1, False)
    time.sleep(BRIEF_OUTAGE_S)
    run.lab.set_connected(1, True)
    resumed = run.wait_for_steps(time.time())
    run.record(f"link cut for {BRIEF_OUTAGE_S:g} s", fault_s, resumed, run.alive)
