"""What a run on several hosts promises, whatever has happened to it.

`Hosts.finish` applies `check_command` and `check_workers_computed` to every command that ends. A test with an oracle
also calls `check_result`.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

import torch
from safetensors.torch import load_file

from ranks import until
from ranks.cli import CliRun, orphans
from trainingkit.core.records import EventRecord, StartRecord, StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery import newest_good
from trainingkit.recovery.reading import best_snapshot
from trainingkit.recovery.store import Reader
from trainingkit.report.status import read_status

Weights = Mapping[str, torch.Tensor]
EXIT_S = 60.0
STATES = {0: {"finished"}, 1: {"failed", "interrupted"}, 75: {"stopped", "interrupted"}}
"""What `status` may say after each exit code."""
_SAVED = re.compile(r"after step (\d+); the state is saved|Step (\d+) is saved on this host")


@dataclass(frozen=True)
class Expected:
    """The result of an undisturbed run. Weights that it does not name are not compared.

    Args:
        tolerances: The absolute tolerance of each weight.
        best: The step and the weights of the best snapshot, if one is kept.
        outputs: The weights in each file that a script writes, by the path in its working folder.
        best_tolerances: Those of the best snapshot, if they differ.
    """

    step: int
    weights: Weights
    tolerances: Mapping[str, float]
    best: tuple[int, Weights] | None = None
    outputs: Mapping[str, Weights] = field(default_factory=dict)
    best_tolerances: Mapping[str, float] | None = None


def saved_step(run: RunFolder) -> int:
    """Return the step of the newest published snapshot, or 0."""
    return max((int(path.name[5:]) for path in run.snapshots.glob("step-" + 8 * "[0-9]")), default=0)


def read_weights(snapshot: Path) -> dict[str, torch.Tensor]:
    reader = Reader(snapshot)
    weights = {name: torch.empty(spec.shape) for name, spec in reader.specs.items() if name.startswith("model/")}
    reader.read(weights)
    return {name.removeprefix("model/"): tensor for name, tensor in weights.items()}


def check_command(command: CliRun, run: RunFolder, saved_before: int) -> None:
    """Check a training command that has ended.

    Args:
        saved_before: The `saved_step` of its run folder when it started.
    """
    code = command.process.poll()
    output = command.stdout()
    until(lambda: not orphans(command.marker), deadline_s=EXIT_S, what="the end of the command's processes")
    if not run.output.exists() or run.is_in_use():  # It has used another folder, or shares this one.
        return
    status = read_status(run)
    assert code not in STATES or status.state in STATES[code], f"exit code {code}, but {status}"
    saved = saved_step(run)
    if "rolls back" in output:
        return
    first_step = re.search(r"^step +(\d+)/", output, re.MULTILINE)
    assert not first_step or int(first_step[1]) > saved_before, f"step {saved_before} was saved, and trained again"
    if code == 75:
        assert not (saved and "nothing was saved" in output), f"step {saved} is saved"
        for claim in _SAVED.findall(output)[-1:]:
            assert int(max(claim)) <= saved, f"step {max(claim)} is not saved"


def check_workers_computed(run: RunFolder) -> int:
    """Check that each worker that took steps with others computed in one of them, and return the number of workers.

    Correct weights do not show this, because an idle worker receives them too. Load balancing gives a worker samples
    until it has measured that worker's speed, so the check also holds on a busy machine.
    """
    work_by_pid: defaultdict[int, list[float]] = defaultdict(list)
    for path in run.root.glob("**/metrics/rank-*.jsonl"):  # This includes the branches that were set aside.
        start = None
        for record in read_records(path)[0]:
            if isinstance(record, StartRecord):
                start = record
            elif isinstance(record, StepRecord) and record.committed and start and start.world_size > 1:
                # Only the first stage of a pipeline counts tokens.
                work = record.phases.get("forward", 0) if start.stages else record.tokens
                # `launch` counts no tokens, but records the loss of each rank's own backward passes.
                work_by_pid[start.pid].append(record.loss is not None if "script" in record.phases else work)
    for pid, work in work_by_pid.items():
        assert any(work), f"worker {pid} computed nothing in its {len(work)} steps with other workers of {run.root}"
    return len(work_by_pid)


def check_result(run: RunFolder, folder: Path, expected: Expected) -> None:
    """Check the final and the best weights of one host, the outputs in its working `folder`, and its steps."""

    def compare(found: Weights, wanted: Weights, what: str, tolerances: Mapping[str, float] | None = None) -> None:
        for name, tolerance in (tolerances or expected.tolerances).items():
            error = float((found[name] - wanted[name]).abs().max())
            assert error <= tolerance, f"{name} of {what} in {run.root} is off by {error}"

    final, _ = newest_good(run.snapshots)
    assert final is not None and final.step == expected.step
    compare(read_weights(final.path), expected.weights, "the final snapshot")
    if expected.best is not None:
        best = best_snapshot(run.snapshots)
        assert best is not None and best[0].step == expected.best[0], f"the best snapshot in {run.root} is {best}"
        compare(read_weights(best[0].path), expected.best[1], "the best snapshot", expected.best_tolerances)
    for name, weights in expected.outputs.items():
        compare(load_file(folder / name), weights, name)
    records = (each for path in run.metrics_folder.glob("rank-*.jsonl") for each in read_records(path)[0])
    aborted = [each.text for each in records if isinstance(each, EventRecord) and "was aborted" in each.text]
    assert not aborted, aborted
