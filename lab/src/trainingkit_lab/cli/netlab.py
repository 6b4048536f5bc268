"""`trainingkit netlab`: run a command on the hosts of an emulated network."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from trainingkit.core.errors import ConfigError
from trainingkit.core.exitcodes import DONE
from trainingkit.core.files import check_local_path

if TYPE_CHECKING:
    from collections.abc import Callable

    from rich.table import Table

    from trainingkit_lab.netlab import Lab, PairRate, RateMatrix

SIGNAL_BASE = 128
"""Shells report a process that signal N has ended with this exit code plus N."""


def netlab(
    *command: Annotated[str, Parameter(allow_leading_hyphen=True)],
    hosts: int | None = None,
    link: str | None = None,
    links: str | None = None,
    islands: str | None = None,
    between: str | None = None,
    delay: str | None = None,
    between_delay: str | None = None,
    loss: str | None = None,
    disks: str | None = None,
    uploads: str | None = None,
    nat: str | None = None,
    ports: str | None = None,
    user: str | None = None,
) -> int:
    """Run a command on each host of an emulated network, as one job. Without a command, measure the network.

    Hosts are network namespaces of this machine; they are removed afterwards. The command gets the environment
    that torchrun gives (RANK, WORLD_SIZE, MASTER_ADDR, ...). Needs Linux, iproute2, and root or user namespaces.

    Examples:
      trainingkit netlab --hosts 4 --link 100mbit
      trainingkit netlab --hosts 4 --link 100mbit --delay 20ms -- python train.py
      trainingkit netlab --links 100mbit,100mbit,20mbit,100mbit -- trainingkit train
      trainingkit netlab --hosts 2 --link 10mbit --disks lab -- trainingkit train
      trainingkit netlab --link 100mbit --uploads 100mbit,10mbit
      trainingkit netlab --nat 0,1 --ports 0:40123:29400 --user nobody -- sh host.sh
      trainingkit netlab --islands 2 --between 20mbit
      trainingkit netlab --islands 2+2 --link 1gbit --between 20mbit --between-delay 30ms -- python train.py

    Exits with the code of the rank that failed first (128 + N when signal N ended it).

    Parameters
    ----------
    command
        The command to run on every host, after "--". Without it, the bandwidth between all hosts is measured.
    hosts
        The number of hosts. Default: as implied by --links or --islands, otherwise 2.
    link
        Rate of every host's link, both ways: "100mbit", "2.5gbit", "unshaped" (the default).
    links
        One rate for each host, separated by commas.
    islands
        Sizes of groups of hosts that share an uplink, such as 2+2. A single number N means N equal groups.
    between
        Rate of each island's uplink.
    delay
        One-way delay from host to host, for example 20ms; a round trip takes twice that.
    between_delay
        One-way delay that is added between hosts of different islands.
    loss
        Packet loss on each host's outgoing traffic, for example 1%.
    disks
        Give each host its own disk, home folder and /dev/shm. Host N runs the command in DISKS/hN/work and cannot see
        the other hosts' folders. The files are kept afterwards.
    uploads
        One rate for each host's outgoing traffic, separated by commas. --link then limits only the incoming traffic.
    nat
        The hosts that are each behind their own NAT router, such as 0,1. Needs nftables.
    ports
        TCP ports that the routers forward, as HOST:PUBLIC:PRIVATE, separated by commas.
    user
        Run the command as this user, who becomes the owner of the hosts' disks. Needs root.
    """
    from trainingkit_lab.netlab import Lab, spec_from_texts

    check_local_path(disks or "", field="--disks")
    spec = spec_from_texts(
        hosts=hosts,
        link=link,
        links=links,
        islands=islands,
        between=between,
        delay=delay,
        between_delay=between_delay,
        loss=loss,
        disks=disks,
        uploads=uploads,
        nat=nat,
        ports=ports,
    )
    if not command and (nat or user):
        raise ConfigError(
            "This option needs a command, because the measurement connects all pairs of hosts as the current user.",
            field="--nat" if nat else "--user",
            next_step='Add a command after "--", or leave out the option.',
        )
    with Lab(spec) as lab:
        for note in lab.notes:
            sys.stderr.write(f"Note: {note}\n")
        if command:
            return _run_on_all_hosts(lab, command, user)
        return _measure_network(lab)


def _run_on_all_hosts(lab: Lab, command: tuple[str, ...], user: str | None) -> int:
    def show(rank: int, stream: str, line: str) -> None:
        target = sys.stderr if stream == "stderr" else sys.stdout
        target.write(f"{lab.name(rank)} | {line}\n")
        target.flush()

    failed = lab.launch(command, on_line=show, check=False, user=user).first_failed
    if failed is None:
        return DONE
    how = f"was ended by signal {-failed.code}" if failed.code < 0 else f"ended with exit code {failed.code}"
    sys.stderr.write(f"error: rank {failed.rank} on {lab.name(failed.rank)} failed first: it {how}.\n")
    return failed.code if failed.code > 0 else SIGNAL_BASE - failed.code


def _measure_network(lab: Lab) -> int:
    from rich.console import Console

    from trainingkit_lab.netlab import measure_rates

    matrix = measure_rates(lab)
    console = Console(highlight=False)
    console.print(_pair_table(lab, matrix, "Mbit/s of TCP payload", lambda pair: f"{pair.payload_bps / 1e6:.1f}"))
    console.print(_pair_table(lab, matrix, "Round trip, ms", lambda pair: f"{pair.round_trip_s * 1e3:.2f}"))
    console.print("One stream at a time, with CUBIC. Headers use 4.4 % of a shaped link's rate.", markup=False)
    return DONE


def _pair_table(lab: Lab, matrix: RateMatrix, title: str, format_cell: Callable[[PairRate], str]) -> Table:
    from rich.table import Table

    table = Table(title=title, title_justify="left")
    table.add_column("from \\ to")
    for host in lab.hosts:
        table.add_column(lab.name(host), justify="right")
    for host, row in zip(lab.hosts, matrix.pairs, strict=True):
        table.add_row(lab.name(host), *("-" if pair is None else format_cell(pair) for pair in row))
    return table
