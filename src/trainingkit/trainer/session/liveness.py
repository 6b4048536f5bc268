"""Notice lost workers: decide whether a run is elastic, start its heartbeats, and unblock a GPU rank."""

from __future__ import annotations

import contextlib
import faulthandler
import json
import os
import time
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial

import torch
import torch.distributed as dist

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.groups import abort_collectives
from trainingkit.cluster.interface import GLOO_VARIABLE, interface_variables, own_address
from trainingkit.cluster.machine import host_key
from trainingkit.cluster.membership.liveness import lost_rank_error
from trainingkit.cluster.membership.membership import JOIN_VARIABLE, Elastic, Membership, Notify
from trainingkit.cluster.membership.roster import Member
from trainingkit.cluster.network import DEFAULT_PORT, parse_address
from trainingkit.cluster.rank import OWN_LAUNCH, Place, find_place
from trainingkit.cluster.rendezvous import Rendezvous
from trainingkit.compat.distributed import master_address
from trainingkit.config.compatibility import continues_in_process
from trainingkit.config.recipe import KitConfig, Recipe
from trainingkit.core import outcome
from trainingkit.core.errors import ConfigError
from trainingkit.core.logging import LOG, print_line
from trainingkit.core.runfolder import RunFolder

MAX_FIXED_RANKS = 32
"""Larger runs of a fixed size have no heartbeats, whose cost grows with the square of the number of ranks."""
STDERR = 2


def read_elastic_settings(config: KitConfig) -> Elastic | None:
    """Return the elastic configuration from the launcher or the settings, or None if the workers are fixed.

    Raises:
        ConfigError: If a script's setup is incompatible with workers leaving or joining.
    """
    if OWN_LAUNCH in os.environ:
        elastic = Elastic.from_environment()
        if elastic is not None and not isinstance(config, Recipe):  # a script under `trainingkit launch`
            _refuse_default_group(field="--hosts")
        return elastic
    join = (parse_address(os.environ[JOIN_VARIABLE], field=JOIN_VARIABLE),) if os.environ.get(JOIN_VARIABLE) else ()
    if not (config.membership.min_hosts and continues_in_process(config)):
        if join:
            raise ConfigError(
                f"{JOIN_VARIABLE} is set, but the members of this run are fixed.",
                field="membership.min_hosts",
                next_step="Set membership.min_hosts on all hosts, and leave membership.on_failure at 'continue'.",
            )
        return None
    _refuse_default_group(field="membership.min_hosts")
    return Elastic(min_hosts=config.membership.min_hosts, join=join) if join or not find_place().alone else None


def _refuse_default_group(*, field: str) -> None:
    if dist.is_initialized():
        raise ConfigError(
            "An elastic run replaces the default process group, so the script must not create it.",
            field=field,
            next_step="Remove the call of init_process_group: attach creates the group.",
        )


def start_membership(
    config: KitConfig, elastic: Elastic | None, rendezvous: Rendezvous, device: torch.device
) -> Membership | None:
    """Exchange heartbeats if the run is elastic or spans several hosts. All ranks must call this."""
    if elastic is None and rendezvous.place.world_size > MAX_FIXED_RANKS:
        return None
    if elastic is None and len(set(rendezvous.collect("heartbeats/host", host_key()))) == 1:
        return None
    membership = _create_membership(config, elastic, rendezvous.place, master_address(rendezvous.store), device)
    members = rendezvous.collect("heartbeats/member", json.dumps(asdict(membership.member)))
    replica_ranks = config.parallel.replica_ranks if isinstance(config, Recipe) else 1
    membership.begin(parse_body(list[Member], [json.loads(each) for each in members]), replica_ranks=replica_ranks)
    return membership


def exit_if_stuck_without_replica(membership: Membership, closing: contextlib.ExitStack, deadline_s: float) -> None:
    """End this process `deadline_s` after its split replica has lost a worker, unless `closing` is closed by then.

    Gloo can stay blocked in a collective of FSDP if the peer died in the middle of a message.
    """
    membership.on_replica_lost = partial(faulthandler.dump_traceback_later, deadline_s, exit=True, file=STDERR)
    closing.callback(lambda: membership.lost_siblings and faulthandler.cancel_dump_traceback_later())


def joining_place() -> Place:
    """Return the `Place` of a worker that has not joined yet: rank 0 of 1, but with its real local rank."""
    local_rank, local_size = (int(os.environ.get(name) or 0) for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE"))
    return Place(0, 1, local_rank, max(local_size, local_rank + 1), "none")


def joining_membership(config: KitConfig, elastic: Elastic, place: Place, device: torch.device) -> Membership:
    """Start the heartbeats of a worker that is about to join."""
    peer = elastic.join[0].host if elastic.join else ""  # In an open run, the tunnel determines the own address.
    membership = _create_membership(config, elastic, place, peer, device)
    membership.announce(elastic.wait_for_addresses)
    return membership


def find_replica(config: Recipe, elastic: Elastic, place: Place, membership: Membership) -> Place:
    """Wait for the workers that join as one split replica with this one, and return this worker's place among them."""
    deadline_s = time.monotonic() + config.membership.wait_s
    membership.introduce(elastic.wait_for_addresses())
    seat = place.local_rank, place.local_world_size
    members = membership.wait_for_replica(seat, lambda: time.monotonic() > deadline_s)
    return replace(
        place,
        rank=members.index(membership.member),
        world_size=len(members),
        launcher="trainingkit",
        master_addr=members[0].ip,
        master_port=members[0].store_port,
        agent_store=True,
    )


def _create_membership(
    config: KitConfig, elastic: Elastic | None, place: Place, peer: str, device: torch.device
) -> Membership:
    ip = own_address(peer)
    if elastic is not None and GLOO_VARIABLE not in os.environ:  # later groups meet at other hosts, or at this one
        os.environ[GLOO_VARIABLE] = interface_variables(ip)[GLOO_VARIABLE]
    is_joined_directly = elastic is not None and not elastic.host_id
    return Membership(
        ip,
        elastic,
        grace_s=config.membership.grace_s,
        open_grace_s=config.membership.open_grace_s,
        notify=_make_notice_printer(shown=place.local_rank == 0 and config.run.log_every > 0),
        device=device,
        timeout_s=config.sync.timeout_s,
        port=DEFAULT_PORT if is_joined_directly else 0,
    )


def _make_notice_printer(*, shown: bool) -> Notify:
    """Return a function that logs notices and, if `shown`, prints them, before the progress display has started."""

    def notify(text: str, _hosts: Sequence[str]) -> None:
        LOG.info("%s", text)
        if shown:
            print_line(text)

    return notify


class LostRankHandler:
    """Ends a GPU rank's work when another rank has died, which NCCL does not notice by itself.

    NCCL does not guarantee that aborting a blocking communicator from another thread returns, and PyTorch's watchdog
    may end the process meanwhile. The outcome is therefore written and a deadline is set before anything is aborted.
    The watchdog stays on, because only its timeout detects a host that has lost power.

    Args:
        deadline_s: Seconds after which a process that has not called `close` prints its stacks and exits with 1.
            None never ends the process, which is right for a user's script.
    """

    def __init__(self, run: RunFolder, rank: int, device: torch.device, *, deadline_s: float | None) -> None:
        self._run = run
        self._rank = rank
        self._device = device
        self._deadline_s = deadline_s
        self._armed = False

    def __call__(self, lost: int) -> None:
        """Write the failure to the outcome file, then unblock the training thread, which may overwrite that file."""
        outcome.write_provisional_failure(self._run, self._rank, lost_rank_error(lost))
        if self._deadline_s is not None:
            # Unlike a Python timer, this also fires if the blocked call holds the GIL.
            faulthandler.dump_traceback_later(self._deadline_s, exit=True, file=STDERR)
            self._armed = True
        abort_collectives(self._device)

    def close(self) -> None:
        """Cancel the watchdog timer that was started when a rank was lost."""
        if self._armed:
            faulthandler.cancel_dump_traceback_later()
            self._armed = False
