"""Look up each rank's speed before the first step, from an earlier run or from `trainingkit probe`.

    ~/.cache/trainingkit/speeds/KEY.json    one file for each set of workers, written by rank 0

A worker is identified by its host, device and local index. This file serves pipelines and scripts, whose FLOPs are not
counted; other runs prefer `history.py`.
"""

from __future__ import annotations

import datetime
import json
import math
import socket
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean

from trainingkit.cluster.machine import cpu_name
from trainingkit.config.sections import AUTO_BALANCE
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.logging import LOG
from trainingkit.device import gpu_name
from trainingkit.recovery.all_ranks import on_all_ranks
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.history import SpeedFile
from trainingkit.trainer.session.session import Session


@dataclass(frozen=True)
class KnownSpeeds:
    """The speed of every rank, as known before training.

    Args:
        source: Where the speeds come from, for messages.
    """

    speeds: tuple[Speed, ...]
    source: str


def known_speeds(
    session: Session, setting: str | Sequence[float], hosts: Sequence[str], speed_cache: SpeedCache
) -> KnownSpeeds | None:
    """Look up cached or probed speeds on rank 0 and return them on all ranks. Every rank must call this.

    Args:
        setting: The recipe's `balance`.
        hosts: The host name of each rank.

    Raises:
        ConfigError: If a cluster file lacks one of the hosts, or is used with GPUs.
    """
    if setting != AUTO_BALANCE:
        check_probed_device(session.device.type)

    def look_up() -> KnownSpeeds | ConfigError | None:
        if session.rank != 0:
            return None
        if setting == AUTO_BALANCE or session.attempt > 1:  # A resumed run restores its split from the snapshot.
            return speed_cache.load()
        try:
            return probed_speeds(Path(str(setting)), hosts)
        except ConfigError as error:
            return error

    result = on_all_ranks(session.snapshot_group, look_up, doing="comparing machines")[0]
    if isinstance(result, ConfigError):
        raise result
    return result


def check_probed_device(device_type: str) -> None:
    """Raise ConfigError unless a cluster file can give the speeds of this kind of device."""
    if device_type != "cpu":
        raise ConfigError(
            "The shares of `balance` cannot be used.",
            field="balance",
            found=f"a file of `trainingkit probe`, and {device_type} devices",
            expected="'auto': the probe measures only CPUs",
            next_step="Set it to 'auto'; the next run starts balanced.",
        )


def gather_rank_hardware(session: Session) -> list[tuple[str, str]]:
    """Gather the host name and device model of each rank. Every rank must call this."""
    return on_all_ranks(session.snapshot_group, lambda: local_hardware(session), doing="comparing machines")


def local_hardware(session: Session) -> tuple[str, str]:
    """Return this rank's host name and device model."""
    return socket.gethostname(), gpu_name(session.device) if session.device.type == "cuda" else cpu_name()


def name_workers(places: Sequence[tuple[str, str]]) -> list[str]:
    """Return an identifier for each rank that is stable across runs on the same machines.

    Args:
        places: host and device of each rank.

    >>> name_workers([("a", "cpu"), ("b", "cpu"), ("a", "cpu")])
    ['a, cpu, 0', 'b, cpu, 0', 'a, cpu, 1']
    """
    seen: Counter[tuple[str, str]] = Counter()
    names = []
    for place in places:
        names.append(f"{', '.join(place)}, {seen[place]}")
        seen[place] += 1
    return names


class SpeedCache(SpeedFile):
    """Stores the measured speeds of one set of workers for later runs.

    Args:
        workers: The result of `name_workers`.
    """

    def __init__(self, workers: Sequence[str]) -> None:
        super().__init__("\n".join(sorted(workers)))
        self._workers = list(workers)

    def load(self) -> KnownSpeeds | None:
        """Return the cached speeds, or None if they are missing or invalid."""
        if self.path is None:
            return None
        try:
            entry = json.loads(self.path.read_text(encoding="utf-8"))
            rows = [entry["workers"][worker] for worker in self._workers]
            speeds = tuple(Speed(float(row["sample_s"]), float(row["fixed_s"]), float(row["error"])) for row in rows)
            source = f"as in the run of {entry['date']} on these machines"
        except FileNotFoundError:
            return None
        except (OSError, ValueError, LookupError, TypeError) as error:
            LOG.warning("%s cannot be used: %s", self.path, error)
            return None
        if not all(0 < speed.sample_s < math.inf and 0 <= speed.fixed_s < math.inf for speed in speeds):
            return None
        return KnownSpeeds(speeds, source)

    def store(self, speeds: Sequence[Speed]) -> None:
        """Cache each rank's speed. A write error is only logged."""
        rows = {worker: asdict(speed) for worker, speed in zip(self._workers, speeds, strict=True)}
        self._write({"date": f"{datetime.datetime.now(datetime.UTC):%Y-%m-%d}", "workers": rows})


def probed_speeds(path: Path, hosts: Sequence[str]) -> KnownSpeeds:
    """Read each rank's speed from a cluster file, adjusting for the number of workers per host.

    Args:
        hosts: The host name of each rank.

    Raises:
        ConfigError: If the file is unreadable or lacks one of the hosts.
    """
    table = toml.load(path, field="balance", remedy="Make it with `trainingkit probe`, or set balance = 'auto'.")
    by_host: dict[str, list[Speed]] = {}
    try:
        trained = {int(row["rank"]): row["flops"] for row in table.get("training", ())}
        rates = [trained.get(int(host["rank"])) or [host["gemm_fp32_gflops"]] for host in table["hosts"]]
        for host, speed in zip(table["hosts"], _relative_speeds(rates), strict=True):
            by_host.setdefault(str(host["name"]), []).append(speed)
    except (LookupError, TypeError, ValueError, ZeroDivisionError) as error:
        raise _cluster_file_error(path, f"no usable {error}", "hosts as `trainingkit probe` writes them") from error
    missing = sorted(set(hosts) - by_host.keys())
    if missing:
        raise _cluster_file_error(path, f"nothing about {', '.join(missing)}", "every host of this run")
    ranks, seen, speeds = Counter(hosts), Counter[str](), []
    for host in hosts:
        known = by_host[host]
        speeds.append(known[seen[host]] if len(known) == ranks[host] else _share_of_host(known, ranks[host]))
        seen[host] += 1
    return KnownSpeeds(tuple(speeds), f"by {short_path(path)}")


def _relative_speeds(rates: Sequence[Sequence[float]]) -> list[Speed]:
    """Return each worker's time relative to the mean, with its spread across model sizes as the uncertainty.

    Args:
        rates: Throughput, indexed by worker and then by model size.
    """
    usual = [fmean(1 / rate for rate in column) for column in zip(*rates, strict=True)]
    speeds = []
    for row in rates:
        times = [1 / rate / mean for rate, mean in zip(row, usual, strict=True)]
        speeds.append(Speed(fmean(times), error=(max(times) - min(times)) / (2 * fmean(times))))
    return speeds


def _share_of_host(workers: Sequence[Speed], ranks: int) -> Speed:
    """Return the speed of one of `ranks` ranks that share a host's total throughput equally."""
    error = max(worker.error for worker in workers)
    return Speed(ranks / sum(1 / worker.sample_s for worker in workers), error=error)


def _cluster_file_error(path: Path, found: str, expected: str) -> ConfigError:
    return ConfigError(
        "The ranks' speeds cannot be read from this cluster file.",
        field="balance",
        found=f"{short_path(path)}: {found}",
        expected=expected,
        next_step="Measure again on the hosts of this run: trainingkit probe. Or set balance = 'auto'.",
    )
