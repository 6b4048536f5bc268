"""A pytest plugin that makes each test independent of chance and of the tests that ran before it."""

from __future__ import annotations

import os
import random
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

_CACHE = pytest.StashKey[Path]()

settings.register_profile("explore", deadline=None, derandomize=False, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("repeatable", settings.get_profile("explore"), derandomize=True, database=None)
settings.load_profile("repeatable")
# Hypothesis also draws literals from the project's imported modules, so examples would depend on which tests ran
# before and on unrelated edits. It has no setting for this.
providers.is_local_module_file = lambda _path: False


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Give each pytest worker an empty cache folder. Hub tests keep using the user's downloaded models."""
    runs_tests = hasattr(config, "workerinput") or not config.getoption("numprocesses", None)
    if runs_tests:
        # Each short run on several hosts would compile the kernels of all compression levels.
        os.environ["TRAININGKIT_NO_PRECOMPILE"] = "1"
        if config.option.markexpr == "hub":
            cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
            os.environ.setdefault("HF_HOME", str(cache / "huggingface"))
        folder = tempfile.TemporaryDirectory(prefix="test-cache-", ignore_cleanup_errors=True)
        config.add_cleanup(folder.cleanup)
        os.environ["XDG_CACHE_HOME"] = folder.name
        config.stash[_CACHE] = Path(folder.name)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Seed the global generators, and delete measured rank speeds, which would change how batches are split."""
    random.seed(0)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(0)
    if "torch" in sys.modules:
        sys.modules["torch"].default_generator.manual_seed(0)
    if notices := sys.modules.get("trainingkit.kernels.self_check"):
        notices.take_notices()  # The next trainer would print an earlier test's warnings.
    if _CACHE in item.config.stash:
        shutil.rmtree(item.config.stash[_CACHE] / "trainingkit" / "speeds", ignore_errors=True)
