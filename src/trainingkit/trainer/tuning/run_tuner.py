"""Create a run's tuner, which caches results for the user and records them for the HTML report."""

from __future__ import annotations

import sys

from trainingkit.cluster.rank import Place
from trainingkit.core import decisions
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.units import format_seconds
from trainingkit.tuning import Tuner, Winner, users_cache

MEASURING = "Autotuning for this machine; the results are cached for later runs."


def make_tuner(run: RunFolder, place: Place, *, shown: bool, anew: bool = False) -> Tuner:
    """Create the tuner for one rank.

    Args:
        shown: Whether to print a notice before the first benchmark.
        anew: Whether to ignore cached results.
    """
    is_rank_zero = place.rank == 0
    announced: list[str] = []

    def announce(name: str) -> None:
        if is_rank_zero and shown and not announced:
            show(MEASURING)
        announced.append(name)

    def note(winner: Winner) -> None:
        if is_rank_zero:
            with run.written():
                decisions.record(
                    run.decisions,
                    step=0,
                    choice=decisions.TUNED + winner.choice,
                    value=winner.to_table(),
                    reason=explain_winner(winner),
                )

    return Tuner(users_cache(), anew=anew and place.local_rank == 0, on_winner=note, before_measuring=announce)


def explain_winner(winner: Winner) -> str:
    """Explain why a candidate won, for the decision log."""
    if not winner.instead_of:
        return "no other candidate matches the reference result"
    return f"{winner.speedup:.3g} times as fast as {winner.instead_of}"


def summary(tuner: Tuner | None) -> str | None:
    """Return one line with the tuning time and the winners, or None if nothing was benchmarked."""
    if tuner is None or not tuner.measured_s:
        return None
    names = ", ".join(f"{winner.choice}: {winner.taken}" for winner in tuner.winners.values())
    return f"Autotuning took {format_seconds(tuner.measured_s)} ({names})."


def show(text: str) -> None:
    """Print a line directly, because the progress display has not started yet."""
    sys.stdout.write(text + "\n")
    sys.stdout.flush()
