"""Settings and measurements of the chaos benchmark."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, field_validator

from trainingkit.core.units import parse_seconds
from trainingkit_lab.bench.benchmark import Settings, one_of, parsed_by
from trainingkit_lab.bench.launcher import RUN_FOLDER
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.netlab import LabSpec, parse_rate

DEFAULT_PARTS = ("kills", "local-kills", "leaves", "goodput", "loss", "torchrun", "faults", "torchft")
INVITED_PARTS = ("tunnel-changes", "tunnel", "relay")
OVERNIGHT, OVERNIGHT_PLAIN = OVERNIGHT_PARTS = ("overnight", "overnight-plain")
PARTS = (*DEFAULT_PARTS, *INVITED_PARTS, *OVERNIGHT_PARTS)
"""The parts of the benchmark, in the order in which they run."""
HUB_LINK = "1gbit"
"""The link of a hub or relay, which carries the traffic of all hosts."""
CODEC, LOCAL_CODEC = "all|int4", "every(4)|all|int4"
HOSTS = 3
"""The number of hosts, except in the kill series."""
BATCH_SIZE = 2
GRACE_S = 8.0
"""How long the others wait for a host that is frozen or cut off."""
LEAVE, JOINS = "leave", ("rejoin", "join", "return")
"""How the names of the faults begin in which a host leaves, and in which one joins."""
KILL, SILENCE = "kill", "silence"
OVERNIGHT_DELAY_S, OVERNIGHT_LOSS = 0.02, 0.01
ENDLESS = 100_000


class ChaosSettings(Settings):
    """The options of `bench chaos`."""

    UNRECORDED = (*Settings.UNRECORDED, "folder")

    parts: tuple[Annotated[str, one_of(PARTS)], ...] | None = Field(default=None, min_length=1)
    """Separated by commas: kills, local-kills, leaves, faults, goodput, loss (includes goodput), torchrun, torchft,
    tunnel-changes, tunnel, relay, overnight, overnight-plain. Default: all but the last five, which need nftables."""
    kills: int = Field(default=20, ge=1, le=1000)
    """Kills with a gradient exchange in every step."""
    local_kills: int = Field(default=3, ge=1, le=1000)
    """Kills under local steps."""
    steps: int = Field(default=64, ge=20, le=ENDLESS)
    """Length of the run that measures goodput and the final loss."""
    duration: int = Field(default=20, ge=1, le=1000)
    """Minutes, and therefore mishaps, of each overnight part."""
    seeds: int = Field(default=3, ge=2, le=100)
    """Undisturbed runs to compare the final loss with."""
    seed: int = 0
    """Seed of the victims and of the moments at which they are killed."""
    link: Annotated[str, parsed_by(parse_rate)] = "100mbit"
    """Rate of each host's link."""
    delay: str = "0ms"
    """One-way delay between two hosts, such as 20ms. The overnight parts have at least that, and 1% packet loss."""
    scale: Annotated[str, one_of(SCALES)] = "full"
    """"full": a decoder of 10.8 M parameters. "tiny": for a quick test, and always in the overnight parts."""
    minutes: float = Field(default=20.0, gt=0)
    """Total time limit, in addition to the --duration of the overnight parts."""
    folder: Path | None = None
    """Keep the hosts' logs and records in this new folder."""

    @field_validator("delay")
    @classmethod
    def _validate_delay(cls, delay: str) -> str:
        LabSpec(hosts=HOSTS, delay_s=parse_seconds(delay, field="--delay"))
        return delay

    @property
    def delay_s(self) -> float:
        """The delay in seconds."""
        return parse_seconds(self.delay, field="--delay")

    @property
    def overnight_parts(self) -> list[str]:
        """The selected overnight scenarios, which each run for `duration`."""
        return [part for part in self.parts or () if part in OVERNIGHT_PARTS]

    @property
    def overnight_link(self) -> dict[str, float]:
        """The delay and the packet loss of the overnight parts, as arguments of `LabSpec`."""
        return {"delay_s": max(self.delay_s, OVERNIGHT_DELAY_S), "loss": OVERNIGHT_LOSS}

    def facts(self) -> dict[str, Any]:
        """Describe the workload for the result."""
        if self.parts and len(self.parts) == len(self.overnight_parts):
            return {"hosts": HOSTS, "link": self.link, "scale": "tiny", "seed": self.seed, **self.overnight_link}
        batch = f"{BATCH_SIZE} x {SCALES[self.scale].seq_len} per host"
        workload = {"link": self.link, "scale": self.scale, "batch": batch, "codec": CODEC, "local_codec": LOCAL_CODEC}
        workload |= {"delay_s": self.delay_s} if self.delay_s else {}
        return workload | {"grace_s": GRACE_S, "seed": self.seed, "steps": self.steps}

    def recipe(self, **sections: Any) -> dict[str, Any]:
        """Return the recipe of all runs as a table, with `sections` merged into it."""
        scale = SCALES[self.scale]
        table: dict[str, Any] = {
            "name": "chaos",
            "workers": 1,
            "run": {"folder": RUN_FOLDER, "steps": ENDLESS, "threads": 1, "tune": False, "log_every": 1},
            "model": scale.model,
            "data": {"kind": "stdlib", "seq_len": scale.seq_len},
            "batch": {"size": BATCH_SIZE},
            "optimizer": {"kind": "adamw", "lr": 1e-3, "weight_decay": 0.1},
            "schedule": {"kind": "cosine", "warmup_steps": 10},
            "sync": {"codec": CODEC},
            "eval": {"every": 0, "samples": 2},
            "snapshot": {"every": 50, "keep": 1},
        }
        return table | {name: table.get(name, {}) | values for name, values in sections.items()}


@dataclass(frozen=True)
class Outcome:
    """The effect of one fault on the other hosts.

    Attributes:
        series: The part of the benchmark.
        hosts: The number of hosts that trained afterwards.
        pause_s: The longest gap between two steps, minus `step_s`.
        step_s: The median step time afterwards.
        steps_lost: Steps that the remaining hosts had completed and then repeated.
        named_s: The time until another host's output reported the unresponsive host.
        rejoin_s: The time until a new or returning host had completed a step.
    """

    series: str
    fault: str
    hosts: int
    pause_s: float
    step_s: float
    steps_lost: int
    named_s: float | None = None
    rejoin_s: float | None = None


@dataclass
class Findings:
    """The measurements of the chaos benchmark so far.

    Attributes:
        hangs: A description of each run that stopped making progress.
        comparisons: Whether the replicas were bitwise equal, for each time that they were compared.
        sample_counts: Whether the data position matched the completed steps, for each membership change.
        split_steps: Steps that a host completed alone while it was cut off.
        runs_without_hub: For each outage of a hub or relay, how many separate groups of hosts continued.
        unsaved_without_hub: For each such outage, the hosts behind it that had not saved their last step.
        goodput: The goodput of each minute, relative to the hosts that trained in it.
        of_all_hosts: The same, relative to an undisturbed run.
        loss, seed_losses: The final validation loss of the goodput run, and of undisturbed runs by seed.
        mishaps, finished_hosts: For each overnight part, the mishaps that it survived and the hosts that exited with 0.
        overnight_losses: The final validation loss of `overnight-plain`, and of one undisturbed process.
        part_seconds: The duration of each finished part.
    """

    outcomes: list[Outcome] = field(default_factory=list)
    hangs: list[str] = field(default_factory=list)
    comparisons: list[bool] = field(default_factory=list)
    sample_counts: list[bool] = field(default_factory=list)
    split_steps: int | None = None
    runs_without_hub: list[int] = field(default_factory=list)
    unsaved_without_hub: list[int] = field(default_factory=list)
    goodput: list[float] = field(default_factory=list)
    of_all_hosts: list[float] = field(default_factory=list)
    loss: float | None = None
    seed_losses: list[float] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    part_seconds: dict[str, int] = field(default_factory=dict)
    mishaps: dict[str, int] = field(default_factory=dict)
    finished_hosts: dict[str, int] = field(default_factory=dict)
    overnight_losses: list[float] = field(default_factory=list)
