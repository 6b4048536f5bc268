"""The commands of the lab, a separate package with benchmarks and emulated networks.

An installed lab adds them through its entry point. Otherwise they say how to install it, and `bench` has only `gpu`.
"""

from __future__ import annotations

from importlib.metadata import entry_points
from typing import Annotated

from cyclopts import App, Group, Parameter

from trainingkit.cli.bench_gpu import bench_gpu
from trainingkit.core.errors import ConfigError

INSTALL = "In a clone of TrainingKit's repository, run: pip install ./lab"
BENCH_HELP = """Check this machine's GPUs, or run a benchmark of the lab.

Example: trainingkit bench gpu"""


def add_lab_commands(app: App, panel: Group) -> None:
    """Add `netlab` and `bench` to a panel of `app`, and `score` to its command `plan`."""
    for entry in entry_points(group="trainingkit.lab", name="commands"):
        entry.load()(app, panel)
        return

    bench = App(name="bench", help=f"{BENCH_HELP}\n\n{_describe('Other benchmarks')}", help_epilogue="", group=panel)
    bench.default(_refuse)
    bench.command(bench_gpu, name="gpu")
    app.command(_refuse, name="netlab", help=_describe("Emulated networks"), group=panel, sort_key=0, help_epilogue="")
    app.command(bench)
    app["plan"].command(_refuse, name="score", help=_describe("Scores of the planner"))


def _describe(subject: str) -> str:
    return f"{subject} need the lab, which is not installed.\n\n{INSTALL}"


def _refuse(*words: Annotated[str, Parameter(allow_leading_hyphen=True, show=False)]) -> None:
    raise ConfigError(
        "This command needs the lab, which is not installed.",
        expected="the package trainingkit-lab",
        next_step=INSTALL,
    )
