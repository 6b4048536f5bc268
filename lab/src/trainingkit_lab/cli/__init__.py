"""The commands that the lab adds to `trainingkit`, through the entry point `trainingkit.lab`."""

from cyclopts import App, Group

from trainingkit.cli.lab import BENCH_HELP
from trainingkit_lab.cli.netlab import netlab
from trainingkit_lab.cli.plan_score import plan_score


def add_commands(app: App, panel: Group) -> None:
    """Add `netlab` and `bench` to a panel of `app`, and `score` to its command `plan`."""
    app.command(netlab, group=panel, sort_key=0, help_epilogue="")
    app.command("trainingkit_lab.cli.bench:bench", name="bench", help=BENCH_HELP, group=panel)
    app["plan"].command(plan_score, name="score")
