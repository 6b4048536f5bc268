"""The commands of the lab, a separate package with benchmarks and emulated networks.

An installed lab adds them through its entry point. Otherwise they say how to install it, and `bench` has only `gpu`.
Other commands load the lab only for `bench gpu --all`, so that one from another commit cannot break them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from cyclopts import App, Group, Parameter

from trainingkit.cli.bench_gpu import bench_gpu
from trainingkit.cli.lab_modules import INSTALL
from trainingkit.core.errors import ConfigError

NETLAB_HELP = "Run a command on each host of an emulated network. Needs the lab."
SCORE_HELP = "Compare the planner's predictions with measured runs. Needs the lab."
BENCH_HELP = """Check this machine's GPUs, or run a benchmark of the lab.

Example: trainingkit bench gpu"""


def names_lab_command(words: Sequence[str]) -> bool:
    """Return whether these arguments of `trainingkit` begin with a command of the lab."""
    match words:
        case ["bench", "gpu", *_]:
            return False
        case ["bench", *_] | ["netlab", *_] | ["plan", "score", *_]:
            return True
    return False


def add_lab_commands(app: App, panel: Group, *, loads_lab: bool) -> None:
    """Add `netlab` and `bench` to a panel of `app`, and `score` to its command `plan`."""
    if loads_lab:
        from importlib.metadata import entry_points

        for entry in entry_points(group="trainingkit.lab", name="commands"):
            entry.load()(app, panel)
            return

    bench = App(name="bench", help=f"{BENCH_HELP}\n\n{INSTALL}", help_epilogue="", group=panel)
    bench.default(_refuse)
    bench.command(bench_gpu, name="gpu")
    app.command(_refuse, name="netlab", help=f"{NETLAB_HELP}\n\n{INSTALL}", group=panel, sort_key=0, help_epilogue="")
    app.command(bench)
    app["plan"].command(_refuse, name="score", help=f"{SCORE_HELP}\n\n{INSTALL}")


def _refuse(*words: Annotated[str, Parameter(allow_leading_hyphen=True, show=False)]) -> None:
    raise ConfigError(
        "This command needs the lab, which is not installed.",
        expected="the package trainingkit-lab; only `bench gpu` works without it",
        next_step=INSTALL,
    )
