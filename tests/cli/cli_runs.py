"""Recipes and run-folder queries shared by the command-line tests."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cli_witness import sample_crc

from ranks import until
from ranks.cli import CliRun, orphans, start_cli
from ranks.faults import Fault
from support.latest_steps import latest_steps
from trainingkit.config.recipe import load_recipe
from trainingkit.core.records import read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.data import SampleOrder
from trainingkit.recovery import newest_good

TINY = Path(__file__).parents[1] / "trainer" / "tiny.toml"
MODELS = Path(__file__).with_name("cli_models.py")
START_S = 90.0
"""How long a command may take until its first step on a busy machine."""
END_S = 10.0
"""How long it may take to end after an event."""


def recipe(folder: Path, *, pause_s: float = 0.0, steps: int = 200, every: int = 4, workers: int = 2) -> Path:
    """Write a recipe and its training text into `folder`, and return the recipe's path. It trains in `folder/run`."""
    text = "".join(f"line {number} of {number * number % 97} words, then another\n" for number in range(400))
    (folder / "text.txt").write_text(text)
    path = folder / "recipe.toml"
    path.write_text(
        f"""
name = "test"
workers = {workers}
run = {{ folder = "{folder / "run"}", steps = {steps}, log_every = 1, threads = 1, grace_s = 30.0 }}
model = {{ kind = "python", ref = "{MODELS}:faulty", args = {{ pause_s = {pause_s} }} }}
data = {{ kind = "text", path = "{folder / "text.txt"}", seq_len = 32 }}
batch = {{ size = 2 }}
eval = {{ every = 0, samples = 4 }}
snapshot = {{ every = {every} }}
sync = {{ codec = "none" }}
"""
    )
    return path


@contextmanager
def running(arguments: list[str], cwd: Path, faults: list[Fault] | None = None) -> Iterator[CliRun]:
    """Start a command, and kill its processes when the context exits."""
    run = start_cli(arguments, cwd=cwd, faults=faults or ())
    try:
        yield run
    finally:
        run.kill()


def wait_for_step(run: CliRun, step: int) -> None:
    """Wait until the command prints this step. Fail if it exits first."""
    until(
        lambda: f"step {step}/" in run.stdout() or run.process.poll() is not None,
        deadline_s=START_S,
        what=f"step {step}",
    )
    assert f"step {step}/" in run.stdout(), run.stdout() + run.stderr()


def nobody_left(marker: str) -> bool:
    """Wait until all processes of the run have exited, and return True."""
    return until(lambda: not orphans(marker), deadline_s=END_S, what="the end of all processes")


def saved_step(folder: Path, *, killed: bool = False) -> int:
    """Return the step of the newest intact snapshot, or 0, and check that no newer one is damaged.

    Snapshots are written in the background, so a run in which a rank was `killed` may leave an unfinished one.
    """
    good, newer = newest_good(RunFolder(folder).snapshots)
    assert [found for found in newer if not (killed and found.unfinished)] == []
    return good.step if good else 0


def losses(folder: Path, rank: int = 0) -> dict[int, float | None]:
    """Return the recorded loss of each step. For a repeated step, the later attempt counts."""
    records, _ = read_records(RunFolder(folder).metrics(rank))
    return {record.step: record.loss for record in latest_steps(records)}


def witness_recipe(folder: Path, *, workers: int, steps: int, codec: str = "none", saved: int = 0) -> Path:
    """Write a recipe whose model logs its samples, and waits after step `saved` for that step's snapshot."""
    path = recipe(folder, steps=steps, every=2, workers=workers)
    witness = Path(__file__).with_name("cli_witness.py")
    model = f'ref = "{witness}:witness", args = {{ folder = "{folder}", saved = {saved} }}'
    lines = [
        f'model = {{ kind = "python", {model} }}'
        if line.startswith("model")
        else f'sync = {{ codec = "{codec}", islands = "off" }}'
        if line.startswith("sync")
        else line
        for line in path.read_text().splitlines()
    ]
    lines.append('precision = { compute = "fp32" }')  # The model would log the trial passes of a CPU that has bf16.
    path.write_text("\n".join(lines) + "\n")
    return path


def expected_samples(path: Path, count: int) -> list[int]:
    """Return the checksums of the first `count` samples that the recipe should train on, in order."""
    settings = load_recipe(str(path))
    source = settings.data_section().open().train
    order = SampleOrder(len(source), settings.run.seed)
    return [sample_crc(source.sample(int(index))["input_ids"]) for index in order.indices(0, count)]
