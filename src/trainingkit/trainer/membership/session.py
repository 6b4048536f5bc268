"""Open the process groups of a new roster, in a process that is already training."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime

from trainingkit.cluster import groups
from trainingkit.cluster.disks import detect_disks
from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.membership.membership import Membership
from trainingkit.cluster.messages import all_gather_json
from trainingkit.compat.distributed import PrefixStore, TCPStore
from trainingkit.core.logging import restore_stdout
from trainingkit.device import is_gpu
from trainingkit.recovery.mirror import reconcile_folders
from trainingkit.trainer.setup.session import Session, backend_for, clear_outcomes

CONNECT_S = 10.0
"""How long new groups may take to connect. All members are ready by then, so a longer wait means another failure."""


def reopen_session(old: Session, membership: Membership, *, timeout_s: float) -> Session:
    """Return the session of the roster that was just adopted, as a new attempt. All its members must call this."""
    roster, own = membership.roster, membership.member
    first, rank, ranks = roster.members[0], roster.members.index(own), len(roster.members)
    with GROUP_SOCKETS.recording():
        client = TCPStore(first.ip, first.store_port, timeout=datetime.timedelta(seconds=CONNECT_S))
    client.set_timeout(datetime.timedelta(seconds=timeout_s))
    store = PrefixStore(f"roster/{first.id}/{roster.generation}", client)
    group = groups.open_default(store, rank, ranks, timeout_s, backend=backend_for(old.device))
    attempt = 1 + max(all_gather_json(0 if old.joins else old.attempt, group))
    membership.confirm()
    run = old.joins or old.run
    with run.written():
        disks = detect_disks(run.root, store, rank, ranks)
    reconcile_folders(run, disks, group)
    with contextlib.suppress(OSError):
        clear_outcomes(run, disks)
    here = [member for member in roster.members if member.host_id == own.host_id]
    if here[0] == own:
        restore_stdout()
    place = dataclasses.replace(
        old.place,
        rank=rank,
        world_size=ranks,
        local_rank=here.index(own),
        local_world_size=len(here),
        launcher="trainingkit" if old.place.alone else old.place.launcher,
        master_addr=first.ip,
        master_port=first.store_port,
        agent_store=True,
    )
    return dataclasses.replace(
        old,
        place=place,
        group=group,
        control_group=groups.new_group(range(ranks), timeout_s),
        snapshot_group=groups.new_group(range(ranks), timeout_s),
        loss_group=groups.new_group(range(ranks), timeout_s) if is_gpu(old.device) else None,
        run=run,
        disks=disks,
        attempt=attempt,
        joins=None,
    )
