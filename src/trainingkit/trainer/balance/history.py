"""Remember how fast each worker has trained, in units that carry over to other models and other sets of hosts.

    ~/.cache/trainingkit/speeds/worker-KEY.json    the latest runs of one worker, written on its own host

A device's seconds per FLOP depend on the model, so two workers are best compared by a run in which both took part.
Without one, their runs on models of similar size are compared, with a large uncertainty.
"""

from __future__ import annotations

import functools
import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, astuple, dataclass, replace
from pathlib import Path

from trainingkit.core.files import cache_folder, write_atomic
from trainingkit.core.logging import LOG
from trainingkit.trainer.balance.batch_split import Speed

KEPT_RUNS = 6
MAX_FILE_BYTES = 1 << 16
SIMILAR_SIZE = 4.0
"""Separate runs are compared only if their FLOPs per sample differ by less than this factor."""
SEPARATE_RUNS_ERROR = 0.25


@dataclass(frozen=True)
class Workload:
    """The quantities of a model and its data on which a rank's step time depends.

    Args:
        flops: The matmul FLOPs of a step, per sample in a rank's batch.
        operations: Parameter tensors times passes per step, on which the fixed cost of the passes depends.
        parameters: Trained parameters times optimizer steps per step, on which the cost of the update depends.
    """

    flops: float
    operations: int
    parameters: int


@dataclass(frozen=True)
class RunRecord:
    """One worker's speed in one run.

    Args:
        run: An identifier that all workers of that run share.
        flops: That run's `Workload.flops`.
        flop_s, operation_s, parameter_s: Seconds per unit of the `Workload`.
        error: The relative uncertainty.
    """

    run: str
    flops: float
    flop_s: float
    operation_s: float
    parameter_s: float
    error: float

    @classmethod
    def of_speed(cls, run: str, speed: Speed, workload: Workload) -> RunRecord:
        """Divide a speed by the size of its workload."""
        operation_s, parameter_s = speed.pass_s / workload.operations, max(0.0, speed.seconds(0)) / workload.parameters
        values = workload.flops, speed.sample_s / workload.flops, operation_s, parameter_s, speed.error
        return cls(run, *(float(f"{value:.4g}") for value in values))  # All ranks exchange their records.

    def speed(self, workload: Workload) -> Speed:
        """Predict the speed on a workload."""
        pass_s = self.operation_s * workload.operations
        return Speed(self.flop_s * workload.flops, pass_s + self.parameter_s * workload.parameters, self.error, pass_s)


class SpeedFile:
    """A JSON file in the cache of speeds. One that cannot be read or written is only logged.

    Attributes:
        path: The file for `key`, or None if the user has no home folder.
    """

    def __init__(self, key: str, prefix: str = "") -> None:
        self.path: Path | None = None
        try:
            self.path = cache_folder("speeds") / f"{prefix}{hashlib.sha256(key.encode()).hexdigest()[:32]}.json"
        except RuntimeError as error:  # The user has no home folder.
            LOG.warning("Machine speeds cannot be cached: %s", error)

    def _write(self, entry: Mapping[str, object]) -> None:
        if self.path is None:
            return
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            write_atomic(self.path, json.dumps(entry, indent=1) + "\n")
        except OSError as error:
            LOG.warning("Machine speeds could not be cached: %s", error)


class WorkerFile(SpeedFile):
    """The records of one worker, newest first.

    Args:
        worker: Names the host, the device and the worker's place on that host.
    """

    def __init__(self, worker: str) -> None:
        super().__init__(worker, prefix="worker-")
        self._worker = worker

    def load(self) -> list[RunRecord]:
        """Return the valid records."""
        if self.path is None:
            return []
        try:
            with self.path.open("rb") as file:
                rows = json.loads(file.read(MAX_FILE_BYTES))["runs"][:KEPT_RUNS]
            records = [RunRecord(str(row.pop("run")), **{key: float(row[key]) for key in row}) for row in rows]
        except FileNotFoundError:
            return []
        except (OSError, ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError) as error:
            LOG.warning("%s cannot be used: %s", self.path, error)
            return []
        finite = (each for each in records if all(0 <= value < 1e30 for value in astuple(each)[1:]))
        return [each for each in finite if each.flops >= 1 and each.flop_s > 1e-30]

    def store(self, record: RunRecord) -> None:
        """Add a record, or replace that of the same run."""
        records = [record, *(each for each in self.load() if each.run != record.run)][:KEPT_RUNS]
        self._write({"worker": self._worker, "runs": [asdict(each) for each in records]})


@dataclass(frozen=True)
class SpeedHistory:
    """The speeds of all ranks in earlier runs, and the file in which this rank records its current speed.

    Args:
        run: The identifier of this run and its current members.
        records: The records of each rank, newest first.
        devices: The kind of each rank's device.
    """

    run: str
    records: Sequence[Sequence[RunRecord]]
    devices: Sequence[str]
    file: WorkerFile

    def store(self, speed: Speed, workload: Workload) -> None:
        """Record this rank's speed."""
        self.file.store(RunRecord.of_speed(self.run, speed, workload))

    def predict(self, workload: Workload) -> tuple[Speed, ...] | None:
        """Return every rank's speed on a workload, or None if fewer than two ranks can be compared.

        A rank that cannot be compared gets the median speed of those with its kind of device, or else of all.
        """
        chosen = self._common_run()
        if len(chosen) < len(self.records) and len(set(self.devices)) > 1:
            chosen = max(chosen, self._similar_runs(workload), key=len)
        if len(chosen) < 2:
            return None
        speeds = {rank: record.speed(workload) for rank, record in chosen.items()}

        @functools.cache
        def usual(device: str) -> Speed:
            return median_speed([s for rank, s in speeds.items() if self.devices[rank] == device] or [*speeds.values()])

        return tuple(speeds.get(rank) or usual(device) for rank, device in enumerate(self.devices))

    def _common_run(self) -> dict[int, RunRecord]:
        """Return, by rank, the records of the run that included the most of these ranks. The newest run wins a tie."""
        runs: dict[str, dict[int, RunRecord]] = {}
        for rank, records in enumerate(self.records):
            for record in records:
                runs.setdefault(record.run, {})[rank] = record
        return max(runs.values(), key=len, default={})

    def _similar_runs(self, workload: Workload) -> dict[int, RunRecord]:
        """Return each rank's record closest to the workload in FLOPs, or nothing if those records differ too much."""

        def distance(record: RunRecord) -> float:
            return max(record.flops / workload.flops, workload.flops / record.flops)

        nearest = {rank: min(records, key=distance) for rank, records in enumerate(self.records) if records}
        sizes = [record.flops for record in nearest.values()]
        if not sizes or max(sizes) > SIMILAR_SIZE * min(sizes):
            return {}
        return {rank: replace(each, error=each.error + SEPARATE_RUNS_ERROR) for rank, each in nearest.items()}


def median_speed(speeds: Sequence[Speed]) -> Speed:
    """Return the median of these speeds by their time per sample."""
    return sorted(speeds, key=lambda each: each.sample_s)[len(speeds) // 2]
