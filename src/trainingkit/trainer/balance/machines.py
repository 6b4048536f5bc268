"""Identify each rank's machine and look up its speed before the first step."""

from __future__ import annotations

import socket
from collections.abc import Sequence
from pathlib import Path

from trainingkit.cluster.machine import cpu_name
from trainingkit.config.sections import AUTO_BALANCE
from trainingkit.core.errors import ConfigError
from trainingkit.device import gpu_name
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.balance.known_speeds import KnownSpeeds, SpeedCache, probed_speeds
from trainingkit.trainer.setup.session import Session


def gather_rank_hardware(session: Session) -> list[tuple[str, str]]:
    """Gather the host name and device model of each rank. Every rank must call this."""

    def own() -> tuple[str, str]:
        device = session.device
        return socket.gethostname(), gpu_name(device) if device.type == "cuda" else cpu_name()

    return on_all_ranks(session.snapshot_group, own, doing="comparing machines")


def known_speeds(
    session: Session, setting: str | Sequence[float], hosts: Sequence[str], earlier: SpeedCache
) -> KnownSpeeds | None:
    """Look up cached or probed speeds on rank 0 and return them on all ranks. Every rank must call this.

    Args:
        setting: The recipe's `balance`.
        hosts: The host name of each rank.

    Raises:
        ConfigError: If a cluster file lacks one of the hosts, or is used with GPUs.
    """
    if setting != AUTO_BALANCE and session.device.type != "cpu":
        raise ConfigError(
            "The shares of `balance` cannot be used.",
            field="balance",
            found=f"a file of `trainingkit probe`, and {session.device.type} devices",
            expected="'auto': the probe measures only CPUs",
            next_step="Set it to 'auto'; the next run starts balanced.",
        )

    def look() -> KnownSpeeds | ConfigError | None:
        if session.rank != 0:
            return None
        if setting == AUTO_BALANCE or session.attempt > 1:  # A resumed run restores its split from the snapshot.
            return earlier.recall()
        try:
            return probed_speeds(Path(str(setting)), hosts)
        except ConfigError as error:
            return error

    found = on_all_ranks(session.snapshot_group, look, doing="comparing machines")[0]
    if isinstance(found, ConfigError):
        raise found
    return found
