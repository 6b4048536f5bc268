"""Every case of the pairwise cover trains, resumes, evaluates and exports correctly."""

from pathlib import Path

import pytest

from lifecycle.cases import Case
from lifecycle.life_cycle import DEADLINE_S, check_life_cycle
from lifecycle.pairwise import INT8_CASES, context_cover, cover, quick_subset, streamed_cover
from ranks import Pool

pytestmark = pytest.mark.timeout(2 * DEADLINE_S)


@pytest.mark.parametrize(
    "case",
    [pytest.param(case, marks=pytest.mark.long if "compiled" in case else ()) for case in quick_subset()],
    ids=str,
)
def test_quick_subset_completes_the_life_cycle(pool: Pool, case: Case, tmp_path: Path) -> None:
    check_life_cycle(pool, case, tmp_path)


@pytest.mark.cover
@pytest.mark.parametrize("case", INT8_CASES, ids=str)
def test_an_int8_base_completes_the_life_cycle(pool: Pool, case: Case, tmp_path: Path) -> None:
    check_life_cycle(pool, case, tmp_path)


@pytest.mark.cover
@pytest.mark.parametrize("case", [case for case in cover() if case not in quick_subset()], ids=str)
def test_remaining_cases_complete_the_life_cycle(pool: Pool, case: Case, tmp_path: Path) -> None:
    check_life_cycle(pool, case, tmp_path)


@pytest.mark.cover
@pytest.mark.parametrize("case", context_cover(), ids=str)
def test_context_parallel_cases_complete_the_life_cycle(pool: Pool, case: Case, tmp_path: Path) -> None:
    check_life_cycle(pool, case, tmp_path)


@pytest.mark.cover
@pytest.mark.parametrize("case", streamed_cover(), ids=str)
def test_streamed_cases_complete_the_life_cycle(pool: Pool, case: Case, tmp_path: Path) -> None:
    check_life_cycle(pool, case, tmp_path)
