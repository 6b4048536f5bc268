"""`bench exchange`: its checks, and the bytes sent by simulated and real ranks."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.codec.size import message_bytes
from trainingkit.core.errors import ConfigError
from trainingkit.exchange.messages import HEADER_BYTES
from trainingkit_lab.bench.benchmark import Context
from trainingkit_lab.bench.paired import Turns
from trainingkit_lab.bench.render import render_bench
from trainingkit_lab.bench.result import read, write
from trainingkit_lab.bench.suite import exchange
from trainingkit_lab.bench.suite.exchange import (
    BENCHMARK,
    FLAT,
    HIERARCHICAL,
    REAL,
    SIMULATED,
    TWIN,
    ExchangeSettings,
    Footprint,
    IslandTrials,
    Measurements,
    footprint_growth,
    ratio_to_ring,
    simulated_footprint,
    speedups,
    summarize,
)
from trainingkit_lab.bench.workers import TimeLimit, Worker

SIZES = {"size": "400kB", "bucket": "160kB"}
SETTINGS = ExchangeSettings.from_options(SIZES)
WORKLOAD = SETTINGS.workload()


def make_island_trials(flat_s: float, hierarchical_s: float, rounds: int = 8) -> IslandTrials:
    wobble = [1.0 + 0.001 * (number % 3) for number in range(rounds)]
    seconds = {FLAT: flat_s, TWIN: flat_s, HIERARCHICAL: hierarchical_s}
    turns = Turns({n: {i: s * w for i, w in enumerate(wobble)} for n, s in seconds.items()}, rounds=rounds)
    sent_bytes = {FLAT: 3_000_000, TWIN: 3_000_000, HIERARCHICAL: 9_000_000}
    return IslandTrials(turns, sent_bytes, [[0, 1], [2, 3]], "between the islands 0,1 + 2,3 256 kB take 100 ms", 0.5)


def make_footprints(many_ram: int) -> dict[tuple[str, int], list[Footprint]]:
    """Return synthetic footprints for 4 and 64 ranks. Those for 64 ranks use `many_ram` bytes of RAM."""
    few, many = Footprint(150_000, 1_000_000), Footprint(197_000, many_ram)
    return {(SIMULATED, 4): [few] * 5, (SIMULATED, 64): [many] * 5, (REAL, 4): [few]}


@pytest.mark.parametrize(("many_ram", "hierarchical_s", "hold"), [(1_000_000, 0.5, True), (1_200_000, 0.8, False)])
def test_checks_pass_or_fail_by_their_bounds(tmp_path: Path, many_ram: int, hierarchical_s: float, hold: bool) -> None:
    result = summarize(
        SETTINGS, Measurements(TimeLimit(None), make_footprints(many_ram), make_island_trials(1.0, hierarchical_s))
    )
    assert [claim.name for claim in result.checks] == ["flatness", "hierarchical_vs_flat"]
    assert [claim.holds for claim in result.checks] == [hold, hold]
    assert any("The flat exchange against itself shows 1.000 (1.000 to 1.000)" in note for note in result.notes)
    assert {row.get("how", row.get("exchange")) for row in result.rows} == {REAL, SIMULATED, FLAT, TWIN, HIERARCHICAL}
    assert any("islands found: [[0, 1], [2, 3]]" in note for note in result.notes)
    write(result, tmp_path / "exchange.json")
    assert read(tmp_path / "exchange.json") == result
    assert "hierarchical vs flat" in render_bench(result)


def test_island_check_is_omitted_without_a_lab() -> None:
    result = summarize(SETTINGS, Measurements(TimeLimit(None), make_footprints(900_000)))
    assert [claim.name for claim in result.checks] == ["flatness"]


def test_speedup_uses_the_faster_of_two_flat_trials() -> None:
    seconds = {FLAT: {0: 3.0, 1: 2.0}, TWIN: {0: 2.0, 1: 4.0}, HIERARCHICAL: {0: 1.0, 1: 0.5}}
    assert speedups(Turns(seconds)) == [2.0, 4.0]


def test_a_round_that_the_time_limit_cut_short_does_not_count() -> None:
    assert speedups(Turns({FLAT: {0: 3.0}, TWIN: {0: 2.0, 1: 4.0}, HIERARCHICAL: {0: 1.0, 1: 0.5}})) == [2.0]


def test_footprint_growth_is_the_maximum_of_memory_growth_and_traffic_growth() -> None:
    few = Footprint(round(1.5 * 4 * WORKLOAD.elements), 1000)
    ring = Footprint(round(2 * 63 / 64 * 4 * WORKLOAD.elements), 1000)
    assert (
        ratio_to_ring(WORKLOAD, 4, few.sent_bytes) == pytest.approx(1.0) == ratio_to_ring(WORKLOAD, 64, ring.sent_bytes)
    )
    assert footprint_growth(WORKLOAD, few, ring) == pytest.approx(1.0)
    assert footprint_growth(WORKLOAD, few, Footprint(ring.sent_bytes, 1300)) == pytest.approx(1.3)
    assert footprint_growth(WORKLOAD, few, Footprint(2 * ring.sent_bytes, 500)) == pytest.approx(2.0)


@pytest.mark.parametrize("ranks", [2, 4, 9])
def test_simulated_ranks_send_the_expected_bytes(ranks: int, tmp_path: Path) -> None:
    assert WORKLOAD.buckets == [40_000, 40_000, 20_000]
    owners = 1 if ranks == 2 else ranks
    shards = [-(-size // (64 * owners)) * 64 for size in WORKLOAD.buckets]
    one = sum(HEADER_BYTES + message_bytes(WORKLOAD.codec, shard) for shard in shards)
    footprint = simulated_footprint((WORKLOAD, ranks), Worker(tmp_path))
    assert footprint.sent_bytes == (1 if ranks == 2 else 2) * (ranks - 1) * one


@pytest.mark.long
def test_real_ranks_send_as_much_as_simulated_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    parts: list[str] = []
    monkeypatch.setattr(exchange, "UNCHECKED_RANKS", {REAL: (3,), SIMULATED: (3,)})
    settings = ExchangeSettings.from_options({**SIZES, "repeats": 0, "lab": False})
    result = BENCHMARK.run(settings, Context(lambda status: parts.append(status.part)))
    real, simulated = sorted(result.rows, key=lambda row: row["how"])
    assert (real["how"], simulated["how"]) == (REAL, SIMULATED)
    assert real["sent_mb"] == simulated["sent_mb"] > 0
    assert simulated["ram_bytes_per_value"] > 0.9 * 8, "residuals with their twins are 8 bytes a value"
    assert parts == ["3 real ranks", "3 simulated ranks"]


@pytest.mark.parametrize("islands", ["2+3", "1", "1+1"])
def test_islands_that_cannot_be_compared_are_refused(islands: str) -> None:
    with pytest.raises(ConfigError, match="nothing to compare") as caught:
        BENCHMARK.run(ExchangeSettings(islands=islands))
    assert caught.value.field == "--islands"
    assert "for example 2+2" in str(caught.value)
