"""The cover contains every pair that the product accepts, and nothing that it refuses."""

import itertools
import random
from pathlib import Path

import pytest

from lifecycle import workloads
from lifecycle.cases import DEFAULT, DIMENSION_OF, DIMENSIONS, LOSSY, Case
from lifecycle.entry_points import Job, recipe
from lifecycle.pairwise import TWO_AXES, cover, is_required, quick_subset
from trainingkit.config.compatibility import features_of
from trainingkit.config.rules import check_features
from trainingkit.core.errors import ConfigError
from trainingkit.trainer.setup.prepare_model import model_features


def passes_feature_check(case: Case) -> bool:
    try:
        return case.is_applicable() and check_features(case.features()) is not None
    except ConfigError:
        return False


def pairs_in(cases) -> set[tuple[str, str]]:
    return {pair for case in cases for pair in itertools.combinations(case, 2)}


def test_cover_contains_every_accepted_pair() -> None:
    rng, covered = random.Random(0), pairs_in(cover())
    contexts = [DEFAULT.using(*values) for values in itertools.product(*list(DIMENSIONS.values())[:3])]
    contexts += [Case(*(rng.choice(list(values)) for values in DIMENSIONS.values())) for _ in range(200)]
    for first, second in itertools.combinations(DIMENSIONS.values(), 2):
        for pair in filter(is_required, set(itertools.product(first, second)) - covered):
            assert not any(passes_feature_check(context.using(*pair)) for context in contexts), pair


def test_every_lossless_feature_pair_is_covered_by_a_lossless_case() -> None:
    lossless = {pair for pair in pairs_in(cover()) if LOSSY.isdisjoint(pair) and is_required(pair)}
    assert lossless <= pairs_in(case for case in cover() if case.lossless)


def test_the_quick_subset_covers_every_feature_value() -> None:
    assert {value for case in quick_subset() for value in case} >= DIMENSION_OF.keys() - TWO_AXES
    assert set(quick_subset()) < set(cover())


def test_pairwise_cases_are_valid_and_match_the_generated_recipes() -> None:
    for case in cover():
        assert passes_feature_check(case), case
        if case.entry == "recipe":
            used = features_of(recipe(Job(case, Path("model"), ["layer"], Path())), case.ranks)
            assert {*used, *DIMENSIONS["family"][case.family]} == case.features(), case


@pytest.mark.parametrize("family", DIMENSIONS["family"])
def test_declared_model_family_features_match_detected_features(family: str, tmp_path: Path) -> None:
    case = DEFAULT.using(family)
    model = workloads.load(case, workloads.save_pretrained(case, tmp_path))
    assert model_features(model) == set(DIMENSIONS["family"][family])
