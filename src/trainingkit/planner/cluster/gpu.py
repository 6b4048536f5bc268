"""A GPU model's data-sheet figures, and the throughput that large matmuls and copies achieve on it."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field, model_validator

from trainingkit.core.section import Section

Rate = Annotated[float, Field(gt=0)]

BOARD_GPUS = 8
"""GPUs on one server board. A catalogue entry with a larger island is a rack, such as the GB200 NVL72."""


class Gpu(Section):
    """A GPU model. Rates are dense TFLOP/s. Bandwidths are in GB/s (10^9 bytes), and capacity in GiB."""

    name: str = Field(min_length=1, description="name in the catalogue")
    also: list[str] = Field(default=[], description="alternative names")
    memory_gib: float = Field(gt=0, description="memory of one device")
    memory_gbps: float = Field(gt=0, description="data-sheet memory bandwidth, GB/s")
    peak: dict[str, Rate] = Field(description="data-sheet TFLOP/s by precision")
    achievable: dict[str, Rate] = Field(description="TFLOP/s of the fastest large matmuls, by precision")
    units: int = Field(gt=0, description="multiprocessors")
    near_gbps: float = Field(gt=0, description="bus bandwidth of a collective inside the island, GB/s")
    near_latency_us: float = Field(default=8.0, gt=0, description="latency of one hop inside the island")
    far_gbit: float = Field(gt=0, description="usual network rate of one device, Gbit/s")
    island: int = Field(default=8, gt=0, description="number of devices connected by fast links such as NVLink")
    host_us: float = Field(default=5.0, gt=0, description="host time to launch one kernel of a compiled layer")
    flash: bool = Field(default=True, description="whether its software stack has fused attention by default")

    @model_validator(mode="after")
    def _within_the_data_sheet(self) -> Gpu:
        for precision, rate in self.achievable.items():
            if precision in self.peak and rate > self.peak[precision]:
                raise ValueError(f"achievable.{precision} at most peak.{precision}, which is {self.peak[precision]:g}")
        return self

    def __hash__(self) -> int:
        rates = tuple(sorted(self.achievable.items()))
        return hash((self.name, self.memory_gib, self.memory_gbps, self.units, self.near_gbps, rates))

    def rate(self, precision: str) -> float:
        """Return the achievable FLOP/s in `precision`, or in the next wider precision that the GPU supports."""
        return 1e12 * _rate_or_wider(self.achievable, precision)

    def peak_rate(self, precision: str) -> float:
        """Return the data-sheet FLOP/s in `precision`."""
        return 1e12 * _rate_or_wider(self.peak, precision)

    @property
    def memory_bytes(self) -> float:
        """The memory capacity in bytes."""
        return self.memory_gib * 2**30

    def island_size(self, per_node: int) -> int:
        """Return how many GPUs share fast links. These links end at the host, except in rack-scale systems."""
        return max(self.island, per_node) if self.island > BOARD_GPUS else per_node

    def has(self, precision: str) -> bool:
        """Return whether the GPU has matmul hardware for `precision`."""
        return precision in self.achievable


WIDER = {"fp8": "bf16", "bf16": "fp16", "fp16": "tf32", "tf32": "fp32"}


def _rate_or_wider(rates: dict[str, float], precision: str) -> float:
    while precision not in rates and precision in WIDER:
        precision = WIDER[precision]
    return rates[precision]
