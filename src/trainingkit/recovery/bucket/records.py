"""Copy what a run has besides its snapshots, such as the recipe, the tokenizer and the metrics.

Each job uploads all of it under its own name, and starts from the records of the job before it.
"""

from __future__ import annotations

import contextlib
import re
import threading
import time
from pathlib import Path

from trainingkit.core.bucket_state import BucketState, run_url
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import LOG
from trainingkit.core.run_files import Stamp, has_own_name, list_files
from trainingkit.core.runfolder import RunFolder, list_ranks
from trainingkit.recovery.bucket.objects import DamagedInBucket, JobState, RemoteRun, unzip, zip_files
from trainingkit.recovery.journal.rollback import read_history

RECORDS, PREPROCESSING = "records.zip", "preprocessing.zip"
"""The tokenizer has its own archive, because it does not change and `status` does not need it."""
SETTINGS = "settings.zip"
"""A second copy of the small files, without which no snapshot can be resumed."""
PREPROCESSING_COPY = "preprocessing-copy.zip"
"""A trained tokenizer may exist nowhere else."""
REPORT_EVERY_S = 60.0
SILENT_S = 600.0
"""A job that has not reported for this long counts as ended."""
METRICS_BYTES = 64e6
"""The metrics of the lowest ranks are uploaded up to this size, and those of rank 0 in any case."""
_SMALL_FILES = (
    *("answers.json", "batch_sizes.json", "choices.json", "decisions.jsonl", "precision.json", "skips.json"),
    *("tracker-id", "recipe.toml"),
)
"""Logs, commands and addresses stay on their hosts."""
_RECORD_NAME = re.compile("|".join([*map(re.escape, _SMALL_FILES), r"(metrics|outcomes|preprocessing)/.+"]))


def _is_record(name: str) -> bool:
    return _RECORD_NAME.fullmatch(name) is not None and has_own_name(name) and "/." not in name


def _list_settings(run: RunFolder) -> dict[str, Stamp]:
    return {name: stamp for each in _SMALL_FILES for name, stamp in list_files(run, run.root / each).items()}


def _list_records(run: RunFolder) -> dict[str, Stamp]:
    tops = [run.outcomes_folder]
    size = 0
    for rank in list_ranks(run.metrics_folder, ".jsonl"):
        size += run.metrics(rank).stat().st_size
        if rank > 0 and size > METRICS_BYTES:
            break
        tops.append(run.metrics(rank))
    return {name: stamp for top in tops for name, stamp in list_files(run, top).items()}


class Reporter:
    """Uploads a job's records on request, and after `start` also periodically, which shows that the job is alive."""

    def __init__(self, run: RunFolder, remote: RemoteRun, job: str) -> None:
        self.job = job
        self.started_s = time.time()
        self._run = run
        self._remote = remote
        self._uploaded: dict[str, dict[str, Stamp]] = {}
        self._lock = threading.Lock()
        self._is_stopped = threading.Event()

    def start(self) -> None:
        """Report now and then periodically, in the background."""
        threading.Thread(target=self._report_periodically, name="bucket-records", daemon=True).start()

    def stop(self) -> None:
        """End the periodic reports."""
        self._is_stopped.set()

    def report(self, *, has_ended: bool = False) -> None:
        """Upload the archives whose files have changed, and then the job's state."""
        run = self._run
        with self._lock:
            if self._is_stopped.is_set() and not has_ended:
                return
            history = read_history(run)  # A rollback may follow `stop`, and belongs to the next job.
            settings = _list_settings(run)
            preprocessing = list_files(run, run.root / "preprocessing")
            archives = {
                PREPROCESSING: preprocessing,
                PREPROCESSING_COPY: preprocessing,
                SETTINGS: settings,
                RECORDS: settings | _list_records(run),
            }
            for archive, stamps in archives.items():
                if stamps != self._uploaded.get(archive):
                    content = zip_files({name: run.root / name for name in stamps if _is_record(name)})
                    self._remote.write(f"jobs/{self.job}/{archive}", content)
                    self._uploaded[archive] = stamps
            self._remote.write_job(self.job, JobState(history, self.started_s, time.time(), has_ended))

    def _report_periodically(self) -> None:
        while True:
            began_s = time.thread_time()
            try:
                self.report()
            except (TrainingKitError, OSError) as error:  # The next snapshot's upload tells the user.
                LOG.info("the records were not uploaded: %s", error)
            # Compressing the records of a long run must not take more than 1% of a CPU.
            pause_s = min(max(REPORT_EVERY_S, 100 * (time.thread_time() - began_s)), SILENT_S / 2)
            if self._is_stopped.wait(pause_s):
                return


def replace_records(run: RunFolder, *, earlier_job: str) -> None:
    """Upload the records of the folder's latest job again, after its end. Do nothing if that is still `earlier_job`."""
    state = BucketState.read(run)
    if state.job == earlier_job or not state.commits or (url := run_url(run)) is None:
        return
    try:
        Reporter(run, RemoteRun(url), state.job).report(has_ended=True)
    except (TrainingKitError, OSError) as error:
        LOG.warning("The recipe in the bucket may differ from the local one: %s", error)


def download_records(remote: RemoteRun, job: str, run: RunFolder, *, records_only: bool) -> None:
    """Replace the folder's records with those of a job. Raise DamagedInBucket before anything has changed."""

    def read(archive: str) -> dict[Path, bytes]:
        key = f"jobs/{job}/{archive}"
        entries = unzip(remote.read(key), key, owner=job)
        return {run.root / name: content for name, content in entries if _is_record(name)}

    def read_preprocessing() -> dict[Path, bytes]:
        for archive in (PREPROCESSING, PREPROCESSING_COPY):
            with contextlib.suppress(DamagedInBucket):
                return read(archive)
        LOG.warning("The tokenizer in the bucket is damaged, so it is built again from the recipe and its data.")
        return {}

    files = {} if records_only else read_preprocessing()
    try:
        files |= read(RECORDS)
    except DamagedInBucket as error:
        files |= read(SETTINGS)
        LOG.warning("The metrics in the bucket are not used: %s", error.problem)
    for path in (run.skips, *run.outcomes_folder.glob("rank-*.json")):
        if path not in files:
            path.unlink(missing_ok=True)
    for path, content in files.items():
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, content)
