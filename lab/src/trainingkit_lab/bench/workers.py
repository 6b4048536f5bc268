"""Run a function of a benchmark in worker processes, on this host or in a netlab, and stop at a time limit.

A worker function is defined at module level, with annotated types:

    def time_steps(job: SomeSettings, worker: Worker) -> SomeMeasurements: ...

Every rank runs it as `python -m trainingkit_lab.bench.workers MODULE:FUNCTION FOLDER`, and the caller gets the value
that rank 0 returns. The job and the value pass through the folder (see `jobfolder`) as JSON, and are
rebuilt from the annotations. They can be pydantic models, dataclasses, or containers of these.

`TimeLimit` interrupts a benchmark as Ctrl-C would. Either way, the measurements that were saved so far are kept.
"""

from __future__ import annotations

import contextlib
import faulthandler
import json
import math
import pkgutil
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, get_type_hints

from pydantic import TypeAdapter
from pydantic_core import to_jsonable_python

from trainingkit.cluster.rank import find_place
from trainingkit.cluster.worker_exit import run_and_exit
from trainingkit.core.errors import ClusterError, ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.core.records import Record, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit_lab.bench.result import Result
from trainingkit_lab.jobfolder import REQUEST, JobFolder, OnReport, job_folder

if TYPE_CHECKING:
    from trainingkit.cluster.rendezvous import JoinedRanks
    from trainingkit_lab.netlab import Lab

GRACE_S = 5.0
STOPPED = "stopped"
"""The key in `Result.facts` that marks a benchmark interrupted by Ctrl-C."""


class Worker:
    """Passes one rank's progress and results to the benchmark's main process.

    Attributes:
        folder: A temporary folder that all ranks share.
        files: The same folder, through which any rank can report.
    """

    def __init__(self, folder: Path) -> None:
        self.folder, self.files = folder, JobFolder(folder)
        self._place = find_place()
        self.rank, self.world_size = self._place.rank, self._place.world_size

    def report(self, part: str, done: float | None = None, **figures: Any) -> None:
        """Send rank 0's progress to the caller's `on_report`. `done` is the completed fraction of `part`."""
        if self.rank == 0:
            self.files.report(part=part, done=done, **figures)

    def save(self, value: Any) -> None:
        """Save rank 0's partial result in case of an interruption. `value` has the worker function's return type."""
        if self.rank == 0:
            self.files.save_measurements(_to_json(value))

    def claim[JobT](self, units: Iterable[JobT]) -> Iterator[JobT]:
        """Yield the units of work that no other rank has taken. Call it once, with the same units on all ranks."""
        for number, unit in enumerate(units):
            try:
                (self.folder / f"claimed-{number}").mkdir()
            except FileExistsError:
                continue
            yield unit

    @contextlib.contextmanager
    def joined(self, timeout_s: float = 120.0) -> Iterator[JoinedRanks]:
        """Initialize the process group for the duration of the context. `timeout_s` limits each wait."""
        from trainingkit.cluster.rendezvous import join, leave

        joined = join(self._place, join_s=timeout_s, timeout_s=timeout_s)
        if joined is None:
            raise ClusterError(
                "The benchmark worker needs a launcher.", field="RANK", next_step="Start it with `trainingkit bench`."
            )
        yield joined
        leave()


class Interrupted(KeyboardInterrupt):
    """Ctrl-C or a time limit stopped the workers. `partial` is the value that they saved last, or None."""

    def __init__(self, partial: Any) -> None:
        super().__init__()
        self.partial = partial


class TimeLimit:
    """A context manager that exits its block without an error at the time limit or on Ctrl-C.

    Args:
        minutes: The limit in minutes, or None for no limit.

    Attributes:
        partial: What the workers had saved if the block ended while they were running (see `Interrupted`), or None.

    Example:
        with TimeLimit(2.0) as limit:
            measure_and_save()
        return limit.annotate(build_result(), "later trials")
    """

    def __init__(self, minutes: float | None) -> None:
        self._minutes = minutes
        self._end_s = math.inf if minutes is None else time.monotonic() + 60 * minutes
        self._timer: threading.Timer | None = None
        self._previous_handler: object = None
        self._expired = self._incomplete = False
        self.stopped = False
        self.partial: Any = None

    @property
    def left_s(self) -> float:
        """The remaining time in seconds."""
        return self._end_s - time.monotonic()

    def seconds_until(self, share: float) -> float:
        """Return the seconds until only the fraction `share` of the time limit remains."""
        return self.left_s - share * 60 * (self._minutes or 0.0)

    def has_left(self, share: float) -> bool:
        """Return whether the fraction `share` of the time limit remains. If not, mark the result as incomplete."""
        enough = self.seconds_until(share) > 0
        self._incomplete |= not enough
        return enough

    def annotate(self, result: Result, what: str) -> Result:
        """Return the result, adding a note that `what` may be missing if the benchmark ended early."""
        if not (self._incomplete or self.stopped):
            return result
        why = "The benchmark was stopped" if self.stopped else f"The limit of {self._minutes:g} minutes was reached"
        facts = result.facts | ({STOPPED: True} if self.stopped else {})
        notes = [f"{why} before everything was measured: {what} may be missing.", *result.notes]
        return result.model_copy(update={"facts": facts, "notes": notes})

    def __enter__(self) -> Self:
        main = threading.main_thread()
        if self._minutes is not None and threading.current_thread() is main:
            self._previous_handler = signal.signal(signal.SIGUSR2, self._interrupt)
            self._timer = threading.Timer(max(0.0, self.left_s), signal.pthread_kill, (main.ident, signal.SIGUSR2))
            self._timer.daemon = True
            self._timer.start()
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> bool:
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()
            signal.signal(signal.SIGUSR2, self._previous_handler or signal.SIG_DFL)  # pyright: ignore[reportArgumentType]
        self._incomplete |= self._expired
        if not isinstance(error, KeyboardInterrupt):
            return False
        self.stopped = not self._expired
        self.partial = error.partial if isinstance(error, Interrupted) else None
        return True

    def _interrupt(self, signal_number: int, frame: object) -> None:
        self._expired = True
        raise KeyboardInterrupt


def create_log_folder(folder: Path) -> Path:
    """Create the new folder that `--folder` names and return its absolute path, or raise `ConfigError`."""
    try:
        folder.mkdir(parents=True)
    except OSError as error:
        raise ConfigError(
            f"The folder cannot be created: {error.strerror}.",
            field="--folder",
            found=str(folder),
            next_step="Name a folder that does not exist yet.",
        ) from error
    return folder.resolve()


def _ignore_report(**_: object) -> None:
    """Discard a progress report."""


def train_arguments(recipe: str, overrides: Iterable[str]) -> list[str]:
    """Return the Python command-line arguments that run `trainingkit train`."""
    return ["-m", "trainingkit", "train", recipe, *(f"--set={override}" for override in overrides)]


def run_records[RecordT: Record](run: RunFolder, kind: type[RecordT], rank: int = 0) -> list[RecordT]:
    """Return the records of one kind that a rank of a training run has written so far."""
    return [record for record in read_records(run.metrics(rank))[0] if isinstance(record, kind)]


def run_here[JobT, ValueT](
    function: Callable[[JobT, Worker], ValueT], job: JobT, *, workers: int = 1, on_report: OnReport = _ignore_report
) -> ValueT:
    """Run `function` in `workers` single-threaded processes on this host, and return rank 0's value.

    Raises:
        ClusterError: If a worker failed.
        Interrupted: If a signal stopped the workers.
    """
    with prepare_call(function, job) as call:
        _launch_local_workers(call, workers, on_report)
        return call.value()


def gather_here[JobT, ValueT](
    function: Callable[[JobT, Worker], ValueT], job: JobT, *, workers: int, on_report: OnReport = _ignore_report
) -> list[ValueT]:
    """Run `function` like `run_here`, and return the values of all ranks."""
    with prepare_call(function, job) as call:
        _launch_local_workers(call, workers, on_report)
        return [call.value(rank) for rank in range(workers)]


def _launch_local_workers(call: Call[Any], workers: int, on_report: OnReport) -> None:
    from trainingkit.launch.workers.pool import launch

    with call.files.followed(on_report):
        ended = launch(call.arguments, workers=workers, threads=1, grace_s=GRACE_S)
    if ended.signal is not None:
        raise KeyboardInterrupt
    if ended.crashed:
        rank, how = next(iter(ended.crashed.items()))
        raise ClusterError(
            "A benchmark worker failed.",
            field=f"rank {rank}",
            found=how,
            expected="all workers to finish",
            next_step="See the worker's error above. A smaller --scale or --size needs less memory.",
        )


def run_in_lab[JobT, ValueT](
    lab: Lab,
    function: Callable[[JobT, Worker], ValueT],
    job: JobT,
    *,
    deadline_s: float,
    on_report: OnReport = _ignore_report,
    env: Mapping[str, str] | None = None,
) -> ValueT:
    """Run `function` on each emulated host of `lab`, and return rank 0's value. The ranks may change link rates.

    Raises:
        ClusterError: If a worker failed or the deadline passed.
        Interrupted: On Ctrl-C. The lab is then closed.
    """
    with prepare_call(function, job) as call, ThreadPoolExecutor(1) as pool:

        def handle_report(**line: str) -> None:
            if REQUEST not in line:
                on_report(**line)
                return
            for host in lab.hosts:
                lab.set_rate(host, line["rate"])
            call.files.fulfill(line[REQUEST])

        ranks = pool.submit(lab.launch, [sys.executable, *call.arguments], deadline_s=deadline_s, env=env)
        try:
            call.files.follow(handle_report, ranks.done)
        except BaseException:
            lab.close()  # Otherwise the executor's shutdown would wait for the ranks.
            raise
        ranks.result()
        return call.value()


@dataclass(frozen=True)
class Call[ValueT]:
    """A worker function and the folder that holds its input, for callers that start the processes themselves."""

    function: Callable[[Any, Worker], ValueT]
    files: JobFolder

    @property
    def arguments(self) -> tuple[str, ...]:
        """The Python command-line arguments that start one rank."""
        return ("-m", __name__, f"{self.function.__module__}:{self.function.__name__}", str(self.files.path))

    def value(self, rank: int = 0) -> ValueT:
        """Return the worker function's result on `rank`. While rank 0 is running, return its last partial result."""
        return _from_json(_value_file(self.files, rank), get_type_hints(self.function)["return"])

    def partial(self) -> ValueT | None:
        """Return rank 0's value, or None if it has not saved one yet."""
        return self.value() if self.files.measured.exists() else None


@contextlib.contextmanager
def prepare_call[JobT, ValueT](function: Callable[[JobT, Worker], ValueT], job: JobT) -> Iterator[Call[ValueT]]:
    """Write `job` to a temporary folder and yield its `Call`. Ctrl-C inside the context raises `Interrupted`."""
    with job_folder(_to_json(job)) as files:
        call = Call(function, files)
        try:
            yield call
        except KeyboardInterrupt:
            raise Interrupted(call.partial()) from None


def _value_file(files: JobFolder, rank: int) -> Path:
    return files.path / f"value-{rank}.json" if rank else files.measured


def _to_json(value: Any) -> str:
    return json.dumps(value, default=lambda item: to_jsonable_python(item, inf_nan_mode="constants"))


def _from_json(path: Path, annotation: Any) -> Any:
    return TypeAdapter(annotation).validate_python(json.loads(path.read_text(encoding="utf-8")))


def _run_rank(target: str, folder: str) -> None:
    faulthandler.enable()
    function, worker = pkgutil.resolve_name(target), Worker(Path(folder))
    job_type = next(iter(get_type_hints(function).values()))
    value = function(_from_json(worker.files.spec, job_type), worker)
    write_atomic(_value_file(worker.files, worker.rank), _to_json(value))


if __name__ == "__main__":
    run_and_exit(lambda: _run_rank(*sys.argv[1:]))
