"""A lab's islands are detected from measurements and used by the hierarchical exchange."""

from __future__ import annotations

import pytest

from trainingkit_lab.bench.suite.exchange import FLAT, HIERARCHICAL, TWIN, ExchangeSettings, IslandJob, time_islands
from trainingkit_lab.bench.workers import run_in_lab
from trainingkit_lab.netlab import Lab, LabSpec, spec_from_texts

pytestmark = pytest.mark.usefixtures("can_lab")


@pytest.mark.alone
@pytest.mark.long
def test_topology_detection_splits_hosts_at_the_slow_link() -> None:
    job = IslandJob(ExchangeSettings(size="200kB").workload(), [[0, 1], [2, 3]], rounds=1, budget_s=0.1)
    with Lab(LabSpec(hosts=4, islands=(2, 2), between="10mbit")) as lab:
        trials = run_in_lab(lab, time_islands, job, deadline_s=100.0, env={"OMP_NUM_THREADS": "1"})
    assert trials.detected == [[0, 1], [2, 3]]
    assert trials.reason.startswith("between the islands 0,1 + 2,3 256 kB take ")
    assert set(trials.turns.seconds) == {FLAT, TWIN, HIERARCHICAL}
    assert not trials.turns.failed


def test_island_count_expands_to_equal_islands() -> None:
    assert spec_from_texts(islands="2", between="20mbit") == LabSpec(hosts=4, islands=(2, 2), between="20mbit")
    assert spec_from_texts(islands="3", hosts=9).islands == (3, 3, 3)
