"""One host of `train --hosts MIN:MAX`: its workers, and the server that lets further hosts join."""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from trainingkit.cli.train.output import print_line
from trainingkit.cluster.channel import printable
from trainingkit.cluster.membership.membership import Elastic
from trainingkit.cluster.network import Address
from trainingkit.cluster.rank import HostSlot
from trainingkit.config.recipe import Recipe, resolved_text
from trainingkit.core import exitcodes
from trainingkit.core.errors import RunFolderError
from trainingkit.core.outcome import Verdict
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.elastic import ElasticJob
from trainingkit.launch.host_record import HostRecord
from trainingkit.launch.lobby import JoinServer
from trainingkit.launch.offer import Offer, shared_table
from trainingkit.launch.supervisor import judge_elastic
from trainingkit.launch.verdicts import MemoryKills


def run_elastic_host(
    recipe: Recipe,
    run: RunFolder,
    offer: Offer,
    slot: HostSlot,
    *,
    port: int,
    owns_folder: bool,
    should_kill: Callable[[], bool] = bool,
) -> Verdict:
    """Train until this host's workers have ended. They join the offer's `members`, if it has any.

    Args:
        port: The preferred port of the join server.
        should_kill: See `ElasticJob.run`.
    """
    job = ElasticJob(recipe, Elastic(offer.min_hosts, offer.max_hosts, join=tuple(offer.members)), print_line)
    own_offer = replace(offer, recipe=shared_table(recipe), resuming=True)
    announced: set[str] = set()

    def current_offer() -> dict[str, Any] | None:
        return asdict(replace(own_offer, members=job.addresses)) if job.members else None

    def announce_joiner(ip: str) -> None:
        if ip not in announced:  # a joiner asks twice
            announced.add(ip)
            print_line(f"A host at {ip} is preparing to join. Training continues meanwhile.")

    def on_members_change() -> None:
        announced.clear()
        hosts = list(dict.fromkeys(member.host_id for member in job.members))
        if owns_folder and job.host_id in hosts:
            record = replace(HostRecord.read(run), min_hosts=offer.min_hosts, hosts=offer.max_hosts)
            with contextlib.suppress(RunFolderError):  # a full disk must not stop training
                replace(record, position=hosts.index(job.host_id)).write(run)

    kills = MemoryKills(recipe, run)
    with contextlib.closing(JoinServer(Address(slot.local_addr, port), current_offer, announce_joiner)) as server:
        print_line(f"Hosts can join with: trainingkit join {server.address}")
        with tempfile.TemporaryDirectory() as folder:
            recipe_file = Path(folder, "recipe.toml")  # on a shared disk, the stored recipe has another host's paths
            recipe_file.write_text(resolved_text(recipe), encoding="utf-8")
            paths = (run.root, recipe_file)
            result = job.run(paths, recipe.workers, slot, should_kill=should_kill, on_change=on_members_change)
    if not (result.outcomes or result.crashed):
        return Verdict(exitcodes.FAILED, "failed", "Another host failed before training began. See its output.")
    verdict = kills.explain_verdict(judge_elastic(result).verdict, result.crashed)
    if verdict.exit_code == exitcodes.FAILED and len({member.host_id for member in job.members}) > 1:
        other = next(member for member in job.members if member.host_id != job.host_id)
        print_line(f"The other hosts may still be training. To return: trainingkit join {other.ip}")
    return replace(verdict, message=printable(verdict.message))
