"""What the workers and launchers of a `launch` job tell each other, and the summary that the user sees.

    launcher -> worker     `WorkerSettings`, in an environment variable
    worker -> launcher     a `RankReport`, its `Activity`, and any refusal or traceback, as files
    launcher -> launcher   a `HostReport` every second
    launcher -> user       a `JobProgress` in job.json, which `status` and the report read

No report passes through the script's process group, so reporting cannot stall training.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import TypeAdapter

from trainingkit.cluster.speed import UNKNOWN
from trainingkit.core.units import format_bytes, format_rate, format_seconds

SETTINGS_VARIABLE = "TRAININGKIT_LAUNCH_SETTINGS"
UNCOMPRESSED = "none"
LAUNCH_LABEL = "[trainingkit] "
"""Tells a brief message from the script's own output."""
DEFAULT_TIMEOUT_S = 1800.0
"""PyTorch's timeout for a Gloo group."""
PACE_MARGIN = 0.1
"""A host sets the pace if another one waits longer than it does by this fraction of the training time."""


@dataclass(frozen=True)
class JobOptions:
    """The options of the first host's `launch` that apply to all hosts.

    Args:
        restarts: The number of restarts that are allowed.
        allow_differences: Whether ranks with different models or data only get a warning.
    """

    codec: str = UNCOMPRESSED
    restarts: int = 0
    allow_differences: bool = False


@dataclass(frozen=True)
class WorkerSettings:
    """What a worker needs besides torchrun's variables.

    Args:
        folder: Where this host's workers put their reports.
        host_of_rank: The name of each rank's host.
        run_folder: Where the step records go, or "" if the job keeps none.
    """

    options: JobOptions
    folder: str
    host_of_rank: list[str]
    has_gpu: bool
    run_folder: str = ""

    @staticmethod
    def from_environment() -> WorkerSettings:
        """Read the settings in a worker, or in a process that it has started."""
        return TypeAdapter(WorkerSettings).validate_json(os.environ[SETTINGS_VARIABLE])

    @property
    def refusal_file(self) -> Path:
        """The file in which a worker explains why the script cannot run."""
        return Path(self.folder, "refusal.json")

    def report_file(self, local_rank: int) -> Path:
        """Return the path of a worker's `RankReport`."""
        return Path(self.folder, f"{local_rank}.json")

    def activity_file(self, local_rank: int) -> Path:
        """Return the path of a worker's `Activity`."""
        return Path(self.folder, f"{local_rank}-activity.json")

    def error_file(self, local_rank: int) -> Path:
        """Return the file in which a worker leaves the end of its traceback."""
        return Path(self.folder, f"{local_rank}-error.json")


@dataclass
class RankReport:
    """One worker's totals since it has started.

    Args:
        plain_bytes: What plain DDP would have sent instead of `sent_bytes`.
        training_s, waited_s: The time since the first step, and the part spent waiting for other ranks.
        link_rate: The measured bytes per second, or 0.
        uses_attach: Whether the script has a kit, which saves a snapshot when a host is lost.
        solo_speed, quality: See `cluster.speed`, and the `quality_note` of the current level.
        is_last: Whether the script has ended. The speed is then that of the whole job.
        total_steps: The value that `steps` will reach, if the script's framework knows it.
    """

    steps: int = 0
    codec: str = ""
    sent_bytes: int = 0
    plain_bytes: int = 0
    training_s: float = 0.0
    waited_s: float = 0.0
    link_rate: float = 0.0
    uses_attach: bool = False
    solo_speed: float = UNKNOWN
    quality: str = ""
    is_last: bool = False
    total_steps: int | None = None


@dataclass
class Activity:
    """What a worker is doing. The defaults describe one whose script has not started yet.

    Args:
        active_at, stepped_at: When it has last done anything, and last taken a step, as `time.monotonic` values.
        stack: The innermost calls of its main thread, one per line.
        in_collective: Whether those calls may be waiting for other ranks.
        timeout_s: The timeout of the script's process group.
    """

    active_at: float = 0.0
    stepped_at: float = 0.0
    stack: str = ""
    in_collective: bool = True
    timeout_s: float = DEFAULT_TIMEOUT_S


@dataclass(frozen=True)
class Failure:
    """How a rank has failed.

    Args:
        exit_code: Negative for a signal.
        last_lines: The end of its traceback, or else of its host's output.
        is_secondary: Whether the error only says that another rank is gone.
    """

    rank: int
    exit_code: int
    last_lines: str = ""
    is_secondary: bool = False


@dataclass
class HostReport:
    """The state of one host in one start of the job.

    Args:
        exit_code: None while any worker runs, or the outputs are being sent.
        failure: The failure of a worker that best explains those of the others.
        refusal: The error for a script that cannot run. A restart would not help.
        stops: Whether this host knows that the user has stopped the job.
        signal: The name of the signal that the launcher has received.
        is_saving: Whether a worker is saving. It is checked only once the job is ending.
        stacks: Where each running rank waits, if all of them are stuck.
        has_ended: Whether all of its workers have exited.
        file_warnings: The warnings of its `FileExchange`.
        is_preempted: Whether a signal has asked its workers to end.
        has_delivered, delivery_error: Whether the first host has received this host's outputs, or why it has not.
        has_requested_stop: Whether `trainingkit stop` was run on this host.
    """

    ranks: list[RankReport] = field(default_factory=list)
    exit_code: int | None = None
    failure: Failure | None = None
    refusal: str = ""
    stops: bool = False
    signal: str = ""
    is_saving: bool = False
    stacks: dict[int, str] = field(default_factory=dict)
    has_ended: bool = False
    file_warnings: list[str] = field(default_factory=list)
    has_delivered: bool = False
    delivery_error: str = ""
    is_preempted: bool = False
    has_requested_stop: bool = False

    @property
    def solo_speed(self) -> float:
        """The host's speed alone, relative to the job's. It is negative until all its ranks have measured theirs."""
        return sum(rank.solo_speed for rank in self.ranks) if self.ranks else UNKNOWN

    @property
    def ends_job(self) -> bool:
        """Whether something on this host keeps this start of the job from finishing."""
        return bool(self.failure or self.refusal or self.stops or self.signal)


def summarize(names: Sequence[str], hosts: Sequence[HostReport], own: int) -> dict[str, str]:
    """Describe the link, the codec, the traffic of the host `own`, the time spent waiting, and the slowest host."""
    ranks = hosts[own].ranks
    sent_bytes = sum(each.sent_bytes for each in ranks)
    if not sent_bytes:
        return {}
    summary = {}
    if ranks[0].link_rate:
        summary["link"] = format_rate(ranks[0].link_rate)
    summary["codec"] = ranks[0].codec
    summary["sent"] = f"{format_bytes(sent_bytes)} of gradients"
    plain_bytes = sum(each.plain_bytes for each in ranks)
    if plain_bytes > 1.05 * sent_bytes:
        summary["sent"] += f" instead of {format_bytes(plain_bytes)} ({plain_bytes / sent_bytes:.1f} times less)"
    if not all(host.ranks and all(each.training_s for each in host.ranks) for host in hosts):
        return summary
    shares = [min(each.waited_s / each.training_s for each in host.ranks) for host in hosts]
    summary["waiting"] = f"{shares[own]:.0%} of {format_seconds(ranks[0].training_s)}, for the link and the other ranks"
    if max(shares) - min(shares) > PACE_MARGIN:
        slowest = names[shares.index(min(shares))]
        summary["pace"] = f"set by {slowest}, which waits {min(shares):.0%} while another host waits {max(shares):.0%}"
    elif len(hosts) > 1:
        summary["pace"] = "the hosts are about equally fast"
    return summary
