"""Full garbage collections are deferred during start-up, and only then."""

import gc

import pytest

from trainingkit.cluster.garbage_collection import defer_full_collections, resume_full_collections


@pytest.fixture(autouse=True)
def restore_thresholds():
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)


def test_resuming_restores_the_default_thresholds():
    gc.set_threshold(700, 10, 10)
    before = gc.get_threshold()
    defer_full_collections()
    assert gc.get_threshold()[:2] == before[:2]
    assert gc.get_threshold()[2] >= 100 * before[2]
    resume_full_collections()
    assert gc.get_threshold() == before


def test_thresholds_of_the_user_are_kept():
    gc.set_threshold(500, 5, 3)
    before = gc.get_threshold()
    for change in (defer_full_collections, resume_full_collections):
        change()
        assert gc.get_threshold() == before
