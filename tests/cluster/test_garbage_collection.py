"""Full garbage collections are deferred during start-up, and only then."""

import gc
import subprocess
import sys

import pytest

from ranks.collector import default_gc
from trainingkit.cluster.garbage_collection import (
    DEFAULT_YOUNG_THRESHOLD,
    defer_full_collections,
    freeze_imports,
    resume_full_collections,
)


@pytest.fixture(autouse=True)
def restore_thresholds():
    before = gc.get_threshold()
    yield
    gc.set_threshold(*before)


def test_resume_full_collections_restores_gc_thresholds():
    gc.set_threshold(700, 10, 10)
    before = gc.get_threshold()
    defer_full_collections()
    assert gc.get_threshold()[2] >= 100 * before[2]
    resume_full_collections()
    assert gc.get_threshold() == before


@default_gc()
def test_freeze_imports_acts_only_while_gc_is_deferred():
    gc.set_threshold(DEFAULT_YOUNG_THRESHOLD, 10, 10)
    freeze_imports()
    assert gc.get_freeze_count() == 0
    defer_full_collections()
    assert gc.get_threshold()[0] > 1_000_000
    young = [[]]
    freeze_imports()
    assert not any(each is young for each in gc.get_objects())
    assert gc.get_threshold()[0] == DEFAULT_YOUNG_THRESHOLD


def test_thresholds_of_the_user_are_kept():
    gc.set_threshold(500, 5, 3)
    before = gc.get_threshold()
    for change in (defer_full_collections, resume_full_collections):
        change()
        assert gc.get_threshold() == before


def test_frozen_cycles_are_finalized_at_exit():
    program = """
import functools, os
from trainingkit.cluster.garbage_collection import freeze_gc
class Cycle:
    __del__ = staticmethod(functools.partial(os.write, 1, b"finalized"))
cycle = Cycle()
cycle.itself = cycle
freeze_gc()
"""
    assert subprocess.check_output([sys.executable, "-c", program]) == b"finalized"


@pytest.mark.parametrize(
    "module",
    [
        "trainer.worker",
        "integrations.scripts.workers.script_worker",
        "integrations.launched.worker",
        "integrations.unchanged.worker",
    ],
)
def test_workers_defer_collections_before_importing_torch(module):
    program = """
import gc, os, runpy, sys
def stop_at_torch(event, arguments):
    if event == "import" and arguments[0].partition(".")[0] == "torch":
        print(gc.get_threshold()[0], flush=True)
        os._exit(0)
sys.addaudithook(stop_at_torch)
runpy.run_module(sys.argv[1], run_name="__main__")
"""
    threshold = subprocess.check_output([sys.executable, "-c", program, f"trainingkit.{module}"])
    assert int(threshold) > 1_000_000
