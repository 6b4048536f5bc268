"""The options of `trainingkit bench time-to-loss` in three groups: workload, selection and output."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

if TYPE_CHECKING:
    from trainingkit.bench.timetoloss.run import WorkRequest
    from trainingkit.bench.timetoloss.spec import TimeToLossSpec

LINKS = "100mbit,25mbit,10mbit"


@Parameter(name="*")
@dataclass(frozen=True)
class Job:
    """The workload. Curves and times are cached separately for each combination of these values."""

    links: str = LINKS
    """Rates of each host's link, both ways, separated by commas."""
    winner: str | None = None
    """The contender under test. Default: the settings of the recipe wan-10mbit."""
    hosts: int = 4
    """Ranks, one process each."""
    scale: str = "full"
    """"full": a 10.8 M-parameter decoder, 8 x 256 bytes on each host. "tiny": for a quick test."""
    steps: int = 120
    """Steps of the baseline, whose final loss is the target, and of the runs that tune AdamW's learning rate."""
    sweep_steps: int = 40
    """Steps of the initial learning rate sweep for each optimizer."""
    seeds: int = 3
    """Number of seeds for the winner and the baseline. Other contenders use one."""
    compute: str | None = None
    """bf16 or fp32, unless a contender's name sets it. Default: this machine's, the only one that can be timed."""

    def spec(self) -> TimeToLossSpec:
        """Convert the options to the benchmark's settings. Raises ConfigError."""
        from trainingkit.bench.contenders import split_names
        from trainingkit.bench.timetoloss.catalogue import WINNER
        from trainingkit.bench.timetoloss.spec import TimeToLossSpec
        from trainingkit.core.section import check

        values = {"hosts": self.hosts, "scale": self.scale, "steps": self.steps, "sweep_steps": self.sweep_steps}
        values |= {"seeds": self.seeds, "winner": self.winner or WINNER, "links": split_names(self.links)}
        values |= {"compute": self.compute} if self.compute else {}
        return check(TimeToLossSpec, values)


@Parameter(name="*")
@dataclass(frozen=True)
class Now:
    """Which parts to run, and their time limits."""

    part: str | None = None
    """Parts, separated by commas. Default: all."""
    only: str | None = None
    """Contenders for the parts curves and bits, separated by commas. Default: the whole catalogue."""
    groups: str | None = None
    """Groups of contenders to time: judged, today, ours, ablation, every30. Default: all."""
    budget: float | None = None
    """Minutes after which no new loss curve is started. Default: no limit."""
    minutes: float | None = None
    """Total time limit. Measurements that do not fit are skipped. Default: no limit."""
    no_run: bool = False
    """Build the result from cached measurements only, and list what is missing."""
    again: bool = False
    """Repeat timings that are already cached."""

    def asked(self) -> WorkRequest:
        """Convert the options to the benchmark's work request. Raises ConfigError."""
        from trainingkit.bench.contenders import split_names
        from trainingkit.bench.timetoloss.run import PARTS, WorkRequest
        from trainingkit.bench.timetoloss.times import GROUPS

        return WorkRequest(
            parts=split_names(self.part) if self.part else PARTS,
            only=split_names(self.only) if self.only else (),
            groups=split_names(self.groups) if self.groups else tuple(GROUPS),
            budget_minutes=self.budget,
            minutes=self.minutes,
            no_run=self.no_run,
            again=self.again,
        )


@Parameter(name="*")
@dataclass(frozen=True)
class Kept:
    """Where measurements and results are kept."""

    cache: Path | None = None
    """Where curves and times are kept. Default: the user's cache folder."""
    json_: Annotated[Path | None, Parameter(name="--json")] = None
    """Write the result to this JSON file."""
    page: Path | None = None
    """Write an HTML report to this file."""
