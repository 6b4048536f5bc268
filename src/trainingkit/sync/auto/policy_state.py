"""The state of `sync.auto.auto_policy.AutoPolicy`, and its stored form."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import asdict, astuple, dataclass, field
from typing import Any

from trainingkit.sync.auto.forecast import ComputeWindow, Link
from trainingkit.sync.auto.levels import (
    PLAIN,
    Level,
    LevelSchedule,
)
from trainingkit.sync.auto.observations import LinkMonitor, StepHistory, UpdateTimes
from trainingkit.sync.auto.quality_floor import QualityFloor
from trainingkit.upgrade.sync_states import POLICY_VERSION


@dataclass
class PolicyState:
    """What a run has decided. It stays valid when the run resumes on other hosts or another link.

    Args:
        stable_steps: The number of consecutive committed steps.
        limits_lifted: Whether `max_ratio` and `min_density` have expired.
        no_local_steps: Whether the loop has refused local steps.
        unrecorded: The reason for a change of the level that the decision log still lacks, or "".
    """

    schedule: LevelSchedule = field(default_factory=lambda: LevelSchedule(Level(PLAIN)))
    floor: QualityFloor = field(default_factory=QualityFloor)
    stable_steps: int = 0
    limits_lifted: bool = False
    no_local_steps: bool = False
    unrecorded: str = ""

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> PolicyState:
        """Read the result of `to_stored`."""
        state = cls(
            floor=QualityFloor(**stored["floor"]),
            stable_steps=stored["steady"],
            limits_lifted=stored["lifted"],
            no_local_steps=stored["together"],
            unrecorded=stored["unrecorded"],
        )
        state.schedule.load(stored["course"])
        return state

    def to_stored(self) -> dict[str, Any]:
        """Return this object's entries of the stored state."""
        return {
            "version": POLICY_VERSION,
            "course": self.schedule.state(),
            "unrecorded": self.unrecorded,
            "steady": self.stable_steps,
            "lifted": self.limits_lifted,
            "together": self.no_local_steps,
            "floor": asdict(self.floor),
        }


@dataclass
class Startup:
    """How far the initial level, which rests on estimates, has been tested against measured steps.

    Args:
        awaits_first_step: Whether the level is chosen again as soon as one step has been timed.
        awaits_warm_step: Whether local steps wait for another step, because the first was implausibly slow.
        is_checked: Whether the check after several steps has taken place.
    """

    awaits_first_step: bool = False
    awaits_warm_step: bool = False
    is_checked: bool = False


@dataclass
class Observations:
    """What this process has measured.

    Args:
        code_scales: The ratios of measured to estimated codec time at the current level.
        has_skipped_step: Whether this rank has skipped a step since the ranks last gathered their measurements.
    """

    monitor: LinkMonitor
    history: StepHistory = field(default_factory=StepHistory)
    updates: UpdateTimes = field(default_factory=UpdateTimes)
    code_scales: list[float] = field(default_factory=list)
    has_skipped_step: bool = False


@dataclass
class Assumptions:
    """The figures that forecasts use. Observations that depart from them cause a new decision.

    Args:
        plain_bytes: The size of an uncompressed exchange.
        batch_seconds: Each timed host's seconds for a whole batch.
        blocked_s: The seconds per step that the loop spends in its own collectives.
        update_s: The measured seconds per step that do not grow with the samples.
        code_scale: The ratio of actual to estimated codec time.
    """

    window: ComputeWindow
    plain_bytes: float
    batch_seconds: list[float] = field(default_factory=list)
    blocked_s: float = 0.0
    update_s: float = 0.0
    code_scale: float = 1.0


@dataclass
class LoopReview:
    """Whether the training loop permits local steps. Loading a state does not change this.

    Args:
        is_awaited: Whether the loop is still being watched.
        find_refusal: Returns a reason against local steps, or "". All ranks call it together.
        pending_refusal: A reason that takes effect at the end of the next step, or "".
    """

    is_awaited: bool
    find_refusal: Callable[[], str] = str
    pending_refusal: str = ""


@dataclass
class Outlook:
    """What the latest decision is expected to achieve.

    Args:
        gain: The speedup over the fastest host that was last reported, if any.
        extra_steps: The additional steps to a loss, as a fraction.
        is_reported: Whether a decision on several hosts has been reported.
    """

    gain: float | None = None
    extra_steps: float = 0.0
    is_reported: bool = False


@dataclass(frozen=True)
class SavedConditions:
    """The conditions under which a stored level was chosen.

    Args:
        probed_rate: The link's bytes per second when the saving process started.
        is_timed: Whether a join has chosen the level from steps that say more than a cold first one.
    """

    ranks: int
    probed_rate: float
    link: Link
    window: ComputeWindow
    code_scale: float
    startup: Startup
    is_timed: bool = False

    @classmethod
    def from_stored(cls, stored: Mapping[str, Any]) -> SavedConditions | None:
        """Read the conditions, or return None if the state has none."""
        if "link" not in stored:
            return None
        compute_s, hide_s, *_ = stored["window"]
        return cls(
            ranks=stored["ranks"],
            probed_rate=stored["probed"],
            link=Link(*stored["link"]),
            window=ComputeWindow(compute_s, hide_s, shared=1.0),  # A resumed run sets its own `shared`.
            code_scale=stored["code_scale"],
            startup=Startup(awaits_first_step=not stored["decided"], is_checked=stored["checked"]),
            is_timed=stored.get("is_timed", False),
        )

    def to_stored(self) -> dict[str, Any]:
        """Return this object's entries of the stored state."""
        return {
            "ranks": self.ranks,
            "probed": self.probed_rate,
            "link": list(astuple(self.link)),
            "window": list(astuple(self.window)),
            "code_scale": self.code_scale,
            "decided": not self.startup.awaits_first_step,
            "checked": self.startup.is_checked,
        }
