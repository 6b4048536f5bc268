"""Estimate how many more steps a compression level needs to reach the same loss, when training from scratch.

The constants are fitted to short runs of small decoders (docs/benchmarks/quality.md), and extrapolated to other jobs.
Only sums and products are used, so that all ranks get the same bits.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from trainingkit.sync.auto.forecast import ExchangeLoad
from trainingkit.sync.auto.levels import START_CODEC, Level

HIDING = 0.09
LOCAL_STEPS, PER_LOCAL_STEP = 0.05, 0.02
"""The cost of hiding, and of local steps with their period, on two ranks with Muon. It doubles on eight ranks."""
HIDING_WITHOUT_MUON, LOCAL_STEPS_WITHOUT_MUON = 3.0, 2.0
PER_COMPRESSION = 0.1
"""A message that is n times smaller than in int4 costs n - 1 times this."""
WORKLOAD_FACTOR = 2.0
"""The constants above fit the smaller of two measured workloads. The larger one needs three times the extra steps."""
MAX_RANKS = 8
"""More ranks have not been measured, and count as this many."""


@dataclass(frozen=True)
class Pretraining:
    """Predicts how many extra steps lossy synchronization costs a run that trains from scratch."""

    ranks: int
    uses_muon: bool

    def extra_steps(self, level: Level, loads: Mapping[Level, ExchangeLoad]) -> float:
        """Return the additional steps as a fraction of plain DDP's. `loads` holds the synchronous levels' traffic."""
        staleness = 0.0
        if level.hidden:
            staleness = HIDING * (1.0 if self.uses_muon else HIDING_WITHOUT_MUON)
        elif level.local_steps:
            staleness = LOCAL_STEPS + PER_LOCAL_STEP * level.every
            staleness *= 1.0 if self.uses_muon else LOCAL_STEPS_WITHOUT_MUON
        staleness *= (min(self.ranks, MAX_RANKS) + 4) / 6
        return WORKLOAD_FACTOR * (staleness + PER_COMPRESSION * max(0.0, self._compression(level, loads) - 1.0))

    def _compression(self, level: Level, loads: Mapping[Level, ExchangeLoad]) -> float:
        """Return a level's compression ratio relative to int4. For low-rank codecs, it depends on the model."""
        int4, own = Level(START_CODEC), loads.get(replace(level, hidden=False))
        if not (level.low_rank and int4 in loads and own and own.sent_bytes):
            return level.ratio / int4.ratio
        return loads[int4].sent_bytes / own.sent_bytes * self.ranks / 2  # Factors are gathered instead of reduced.
