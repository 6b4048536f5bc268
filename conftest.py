"""Fixtures for all tests."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Generator, Iterator

import pytest

from ranks import Pool, cli
from ranks.cli import explain_hang
from ranks.collector import leave_out_imports
from ranks.processes import PRELOAD, TRAINER_PRELOAD
from support.buckets import Bucket, hide_credentials, new_bucket
from support.system import require_lab
from trainingkit.compat.hub_timeout import limit_hub_timeout

pytest_plugins = ["determinism", "kernel_cache", "passed_cases", "processor_time", "scheduling", "tiers"]

os.environ.setdefault("OMP_WAIT_POLICY", "passive")  # read when torch is loaded: threads that wait do not spin
os.environ["TRAININGKIT_VERBOSE"] = "1"  # Most tests read details. Those of the default screens remove the variable.
os.environ["SE_OFFLINE"] = "true"  # Selenium would otherwise download a missing browser or driver.
limit_hub_timeout()


def pytest_configure(config: pytest.Config) -> None:
    """Keep tests off the Hub unless `-m hub` selects those that need it, and restore SIGINT."""
    if config.option.markexpr != "hub":
        os.environ["HF_HUB_OFFLINE"] = "1"
        for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
            del os.environ[name]  # A joining host would dial the developer's proxy.
    hide_credentials()
    # A shell ignores SIGINT in background jobs, and child processes would inherit that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Start each test with one thread, because more threads only spin on small tensors."""
    if "torch" in sys.modules:
        sys.modules["torch"].set_num_threads(1)
    if item.get_closest_marker("hub") and item.config.option.markexpr != "hub":
        pytest.skip("downloads pretrained models: select it with -m hub")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the stacks and logs of the commands that still run when a test fails, as after any kind of timeout."""
    report = yield
    if report.failed and (text := explain_hang()):
        report.sections.append(("Commands that were still running", text))
    return report


def pytest_collection_finish() -> None:
    """Exclude the imported objects from garbage collection."""
    leave_out_imports()


@pytest.fixture
def preloaded_trainer(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Fork the commands of a long or slow test from a second server, which has imported the Trainer and TRL too.

    The other tests are too few to repay that server's start. They also cover a script's own imports.
    """
    if request.node.get_closest_marker("long") or request.node.get_closest_marker("slow"):
        monkeypatch.setattr(cli, "PRELOAD", (*PRELOAD, *TRAINER_PRELOAD))


@pytest.fixture(scope="module", autouse=True)
def _freeze_gc() -> None:
    """Exclude the imports and caches of earlier test files from garbage collection, which each training run calls."""
    leave_out_imports()


@pytest.fixture
def bucket() -> Iterator[Bucket]:
    """Yield an empty S3 bucket on loopback. See `support.buckets`."""
    with new_bucket() as created:
        yield created


@pytest.fixture(scope="session")
def can_lab() -> None:
    """Skip the test unless this machine and user can create a netlab."""
    require_lab()


@pytest.fixture(scope="session")
def pool() -> Iterator[Pool]:
    """Yield the session's pool of Gloo workers. See `ranks.pool`."""
    pool = Pool()
    yield pool
    pool.close()
