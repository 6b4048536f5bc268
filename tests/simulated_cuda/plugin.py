"""The pytest plugin behind the mark `gpu(devices=1, simulated=False)`.

The device cannot be removed from a process, so it is installed only in sessions that select nothing but `gpu` tests.
pyproject.toml loads this plugin with `-p`, because it must run before any conftest.py imports torch.
"""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from simulated_cuda.activation import activate_on_import
from simulated_cuda.build import BuildError, build_library, simulation_obstacle
from simulated_cuda.hazards import LOG_VARIABLE, take_hazards
from simulated_cuda.library import LIBRARY_VARIABLE, is_active

SHOWN_HAZARDS = 4
_UNAVAILABLE = pytest.StashKey[str]()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--require-gpu", action="store_true", help="fail gpu tests that skip, unless a real GPU is in use")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Start the simulation if the session needs it, or remember why it is unavailable."""
    if not (is_active() or selects_only_gpu_tests(early_config.known_args_namespace.markexpr)):
        early_config.stash[_UNAVAILABLE] = "pass -m gpu to use the simulated device"
    elif not is_active() and (obstacle := simulation_obstacle()):
        early_config.stash[_UNAVAILABLE] = obstacle
    else:
        try:
            _start_simulation(early_config, Path(os.environ.get(LIBRARY_VARIABLE) or build_library()))
        except (BuildError, OSError) as error:
            early_config.stash[_UNAVAILABLE] = f"the simulated device cannot be built: {error}"


def selects_only_gpu_tests(expression: str) -> bool:
    """Return whether a mark expression is `gpu` or a conjunction that contains it."""
    outer = re.sub(r"\([^()]*\)", "", expression)
    return " or " not in outer and "gpu" in map(str.strip, outer.split(" and "))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Show a test as many simulated devices as it asks for, or skip it if there are too few real ones."""
    marks = list(item.iter_markers("gpu"))
    if not marks:
        return
    import torch

    needed = max(mark.args[0] if mark.args else 1 for mark in marks)
    if is_active():
        os.environ["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, range(needed)))
        torch.cuda.set_device(0)
    elif any(mark.kwargs.get("simulated") for mark in marks):
        pytest.skip(item.config.stash[_UNAVAILABLE])
    elif not torch.cuda.is_available() or torch.cuda.device_count() < needed:
        pytest.skip(f"needs {needed} CUDA device{'s' if needed > 1 else ''}; {item.config.stash[_UNAVAILABLE]}")


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Iterator[None]:
    """Fail the phase of a test in which any process logged a hazard, and enforce `--require-gpu`."""
    report = yield
    if is_active() and (hazards := take_hazards()):
        _mark_failed(report, "\n".join([f"Hazards on the simulated device: {len(hazards)}", *hazards[:SHOWN_HAZARDS]]))
    elif report.skipped and not hasattr(report, "wasxfail") and _must_run(item):
        _mark_failed(report, f"--require-gpu forbids skipping this test. {report.longrepr[2]}")
    return report


def _must_run(item: pytest.Item) -> bool:
    """Return whether `--require-gpu` forbids skipping this test."""
    if "passed_earlier" in dict(item.user_properties):
        return False
    if not (item.config.getoption("--require-gpu") and item.get_closest_marker("gpu")):
        return False
    import torch

    return is_active() or not torch.cuda.is_available()


def _mark_failed(report: pytest.TestReport, text: str) -> None:
    report.longrepr = f"{report.longrepr}\n\n{text}" if report.failed else text
    report.outcome = "failed"
    vars(report).pop("wasxfail", None)


def _start_simulation(config: pytest.Config, library: Path) -> None:
    log = tempfile.NamedTemporaryFile(prefix="cuda-hazards-")  # noqa: SIM115 - lasts for the session
    config.add_cleanup(log.close)
    package = Path(__file__).parent
    paths = [str(package / "startup"), str(package.parent), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    os.environ["PYTHONPATH"] = os.pathsep.join(dict.fromkeys(filter(None, paths)))
    os.environ[LIBRARY_VARIABLE] = str(library)
    os.environ[LOG_VARIABLE] = log.name
    activate_on_import()
