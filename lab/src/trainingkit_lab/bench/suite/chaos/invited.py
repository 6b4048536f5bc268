"""The `bench chaos` scenarios for hosts behind NAT, which connect through the first host (the hub) or a relay.

All runs have a minimum of one host, so only the rules for partitions keep each host from continuing alone.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from functools import partial

from trainingkit.core.status import Status
from trainingkit.recovery import newest_good
from trainingkit_lab.bench.launcher import HUB, RELAY
from trainingkit_lab.bench.suite.chaos.faults import (
    ANY,
    EXCHANGE,
    cut_link_briefly,
    disconnect_host,
    freeze_host,
    kill_and_record,
    leave_and_record,
    rejoin_host,
)
from trainingkit_lab.bench.suite.chaos.lab_run import Experiment, LabRun
from trainingkit_lab.bench.suite.chaos.settings import GRACE_S, HOSTS

OUTAGE_S = GRACE_S + 5.0
"""Long enough for a host to drop the others, regroup and complete a step, if it were going to."""


def measure_changes(experiment: Experiment) -> None:
    """Kill and restart one invited host, then ask the other invited host to leave."""

    def faults(run: LabRun, rng: random.Random) -> dict[str, Callable[[], None]]:
        return {"kill": partial(_restart_host, run, rng, HOSTS - 1), "leave": partial(leave_and_record, run, rng, 1)}

    _run_faults(experiment, "tunnel-changes", HUB, faults)


def measure_hub(experiment: Experiment) -> None:
    """Freeze, disconnect, kill and replace invited hosts. Then disconnect and kill the hub that connects them."""

    def faults(run: LabRun, rng: random.Random) -> dict[str, Callable[[], None]]:
        connect = partial(run.lab.set_connected, 0)
        return {
            "freeze": partial(freeze_host, run),
            "short cut": partial(cut_link_briefly, run),
            "partition": partial(disconnect_host, run, HOSTS - 1),
            "late join": partial(_replace_host, run, rng, HOSTS - 1),
            "hub cut off": partial(_interrupt_hub, run, "hub cut off", partial(connect, False), partial(connect, True)),
            "hub killed": partial(_interrupt_hub, run, "hub killed", partial(run.kill, 0), run.restart_hub),
        }

    _run_faults(experiment, "tunnel", HUB, faults)


def measure_relay(experiment: Experiment) -> None:
    """Kill each training host in turn, starting with the first, and let it return. Then kill the relay."""

    def faults(run: LabRun, rng: random.Random) -> dict[str, Callable[[], None]]:
        kills = {f"kill of {run.lab.name(host)}": partial(_restart_host, run, rng, host) for host in range(HOSTS)}
        kill_relay = partial(run.kill, HOSTS)
        return kills | {"relay killed": partial(_interrupt_hub, run, "relay killed", kill_relay, run.restart_hub)}

    _run_faults(experiment, "relay", RELAY, faults)


def _run_faults(
    experiment: Experiment,
    series: str,
    route: str,
    list_faults: Callable[[LabRun, random.Random], dict[str, Callable[[], None]]],
) -> None:
    settings = experiment.settings
    with experiment.open_run(series, settings.recipe(membership={"grace_s": GRACE_S}), route=route) as run:
        experiment.show(Status(series, 0.0, text="starting"))
        run.train(fewest=1)
        faults = list_faults(run, random.Random(f"{settings.seed}/{series}"))
        for number, (name, fault) in enumerate(faults.items()):
            experiment.show(Status(series, number / len(faults), text=name))
            fault()
        run.stop()
        run.compare_replicas(run.alive)


def _replace_host(run: LabRun, rng: random.Random, host: int) -> None:
    kill_and_record(run, rng, host, EXCHANGE)
    run.lab.erase_disk(host)
    rejoin_host(run, host, "join of a new host", partial(run.join, host))


def _restart_host(run: LabRun, rng: random.Random, host: int) -> None:
    name = run.lab.name(host)
    kill_and_record(run, rng, host, f"{ANY} of {name}")
    rejoin_host(run, host, f"return of {name}", partial(run.join, host))


def _interrupt_hub(run: LabRun, fault: str, begin: Callable[[], object], end: Callable[[], None]) -> None:
    """Interrupt the hub or relay beyond the grace period, record how the other hosts react, and then restore it."""
    hosts, fault_s = set(run.alive), time.time()
    attempt = run.history.steps()[-1].attempt
    begin()
    time.sleep(OUTAGE_S)
    leaders = [host for host in run.alive if run.own_history(host).leads_after(attempt, run.lab.name(host))]
    run.findings.runs_without_hub.append(len(leaders))
    survivors = sorted(run.alive - {run.hub})
    run.findings.unsaved_without_hub.append(sum(not _has_saved(run, host) for host in survivors))
    returned_s = time.time()
    end()
    run.alive = hosts
    resumed = run.wait_for_steps(returned_s)
    run.record(fault, fault_s, resumed, survivors, rejoin_s=resumed.time_s - returned_s)


def _has_saved(run: LabRun, host: int) -> bool:
    """Return whether a host's newest snapshot holds the last step that it completed."""
    snapshot, _ = newest_good(run.run_folder(host).snapshots)
    return snapshot is not None and snapshot.step >= run.history.steps(run.names([host]))[-1].number
