"""The quick life-cycle cover on the simulated device: no hazard, no mixed devices, and the CPU's losses in fp32."""

from pathlib import Path

import pytest

from lifecycle import workloads
from lifecycle.cases import Case
from lifecycle.entry_points import Job, run_rank
from lifecycle.life_cycle import DEADLINE_S, check_life_cycle
from lifecycle.pairwise import INT8_CASES, quick_subset
from ranks import Pool

pytestmark = [pytest.mark.gpu(4, simulated=True), pytest.mark.timeout(3 * DEADLINE_S)]


def cpu_losses(pool: Pool, case: Case, folder: Path) -> list[float]:
    """Train the case on CPUs with a GPU's rounding, and return the losses as a reference."""
    pretrained = workloads.save_pretrained(case, folder / "pretrained")
    targets = workloads.wide_layers(workloads.load(case, pretrained))
    job = Job(case, pretrained, targets, folder / "run", rounds_like_a_gpu=True)
    records = pool.run(run_rank, case.ranks, job, deadline_s=DEADLINE_S, env={"CUDA_VISIBLE_DEVICES": ""})
    return [step.loss for step in records[0].steps.values()]


def test_an_int8_base_completes_the_life_cycle_on_gpus(pool: Pool, tmp_path: Path) -> None:
    check_life_cycle(pool, INT8_CASES[0], tmp_path, device="cuda")


@pytest.mark.slow
def test_packed_int8_stages_complete_the_life_cycle_on_gpus(pool: Pool, tmp_path: Path) -> None:
    check_life_cycle(pool, INT8_CASES[-1], tmp_path, device="cuda")


@pytest.mark.parametrize("case", quick_subset(), ids=str)
def test_quick_subset_matches_cpu_losses_on_gpus(pool: Pool, case: Case, tmp_path: Path) -> None:
    losses = check_life_cycle(pool, case, tmp_path, device="cuda")
    if case.precision == "fp32":
        assert losses == cpu_losses(pool, case, tmp_path / "cpu")
