"""Measure how much the uploads to a bucket lengthen a run.

The same run alternates between a local folder and a URL. It trains on one thread, and leaves the other cores to the
uploads, as a GPU does. Without --url, an S3 server starts on this machine. The default takes under three minutes.

Examples:
  trainingkit bench uploads --json uploads.json
  trainingkit bench uploads --url s3://my-bucket/benchmark --steps 400
"""

from __future__ import annotations

import contextlib
import os
import socket
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from pydantic import Field

from trainingkit.core.bucket_state import check_run_url, working_folder
from trainingkit.core.errors import TrainingKitError
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.stats import total_ratio
from trainingkit_lab.ports import reserved_port

GOAL = 1.02
SERVER_START_S = 60.0
RECIPE = """
workers = 1
run = {{ steps = {steps}, threads = 1, tune = false, device = "cpu" }}
model = {{ kind = "llama", layers = 4, hidden = 256, feed_forward = 704, heads = 4, kv_heads = 4 }}
data = {{ kind = "stdlib", seq_len = 128 }}
precision = {{ compute = "fp32" }}
batch = {{ size = 4 }}
eval = {{ every = 0, samples = 4 }}
snapshot = {{ every = {every} }}
"""
NOTES = [
    "training_s is the time from the first step to the last, in which all snapshots but the last are uploaded. "
    "start_and_end_s is the rest of the command. It includes loading the storage client, and the last upload.",
]


class UploadsSettings(Settings):
    """The options of `bench uploads`."""

    url: str | None = None
    """A folder in your own bucket. The runs stay there, under new names."""
    steps: int = Field(default=80, ge=2)
    """The length of each run."""
    every: int = Field(default=25, ge=1)
    """Steps between snapshots."""
    rounds: int = Field(default=3, ge=1, le=100)
    """Pairs of runs."""


class Timing(NamedTuple):
    """The seconds of one run, and the size of its snapshot."""

    training_s: float
    start_and_end_s: float
    snapshot_bytes: int


@contextlib.contextmanager
def _local_bucket() -> Iterator[tuple[str, dict[str, str]]]:
    """Start moto on loopback. Yield a bucket's URL, and an environment whose only credentials are dummies."""
    import boto3

    keys = {"AWS_ACCESS_KEY_ID": "benchmark", "AWS_SECRET_ACCESS_KEY": "benchmark", "AWS_DEFAULT_REGION": "us-east-1"}
    environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    environment |= keys | {"AWS_EC2_METADATA_DISABLED": "true"}
    with reserved_port() as port:
        endpoint = environment["AWS_ENDPOINT_URL"] = f"http://127.0.0.1:{port}"
        command = [sys.executable, "-m", "moto.server", "--host", "127.0.0.1", "--port", str(port)]
        with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
            try:
                _wait_for_port(port)
                session = boto3.Session(*list(keys.values())[:2], region_name=keys["AWS_DEFAULT_REGION"])
                session.client("s3", endpoint_url=endpoint).create_bucket(Bucket="benchmark")
                yield "s3://benchmark", environment
            finally:
                server.kill()


def _wait_for_port(port: int) -> None:
    deadline_s = time.monotonic() + SERVER_START_S
    while time.monotonic() < deadline_s:
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)):
            return
        time.sleep(0.1)
    raise TrainingKitError("The S3 server has not started.", next_step="Install the extra `dev`, or pass --url.")


def _time_run(settings: UploadsSettings, url: str | None, environment: Mapping[str, str]) -> Timing:
    with tempfile.TemporaryDirectory(prefix="uploads-") as folder:
        Path(folder, "job.toml").write_text(RECIPE.format(steps=settings.steps, every=settings.every))
        command = [sys.executable, "-m", "trainingkit", "train", "job.toml", "--output_dir", url or "run"]
        began_s = time.monotonic()
        ended = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
        total_s = time.monotonic() - began_s
        if ended.returncode:
            raise TrainingKitError("A run has failed.", found=ended.stderr, next_step="Fix the cause, and try again.")
        run = RunFolder(Path(folder) / (working_folder(url) if url else "run"))
        times = [record.time_s for record in read_records(run.metrics(0))[0] if isinstance(record, StepRecord)]
        size = sum(path.stat().st_size for path in max(run.snapshots.glob("step-*")).iterdir())
    return Timing(times[-1] - times[0], total_s - (times[-1] - times[0]), size)


def measure(settings: UploadsSettings, context: Context) -> dict[str, list[Timing]]:
    """Time the runs in alternating order."""
    timings: dict[str, list[Timing]] = {"local": [], "bucket": []}
    given = settings.url and contextlib.nullcontext((check_run_url(settings.url, field="--url"), dict(os.environ)))
    with given or _local_bucket() as (url, environment):
        for number in range(settings.rounds):
            context.show(Status("training", number / settings.rounds))
            for name in sorted(timings, reverse=number % 2 == 1):
                target = f"{url}/run-{uuid.uuid4().hex[:8]}" if name == "bucket" else None
                timings[name].append(_time_run(settings, target, environment))
    return timings


def summarize(settings: UploadsSettings, timings: dict[str, list[Timing]]) -> Result:
    """Compare the training times, and report what the start and the end add."""
    training = {name: [run.training_s for run in runs] for name, runs in timings.items()}
    rest_s = {name: statistics.median(run.start_and_end_s for run in runs) for name, runs in timings.items()}
    facts = {
        "snapshot_mb": round(timings["bucket"][0].snapshot_bytes / 1e6),
        "seconds_between_snapshots": round(statistics.median(training["local"]) * settings.every / settings.steps, 1),
        "added_to_start_and_end_s": round(rest_s["bucket"] - rest_s["local"], 1),
    }
    return make_result(
        "uploads",
        checks=[make_check("training_time", total_ratio(training["bucket"], training["local"]), f"<= {GOAL}")],
        rows=[{"way": name, **run._asdict()} for name, runs in timings.items() for run in runs],
        facts=facts,
        notes=NOTES,
    )


BENCHMARK = Benchmark(UploadsSettings, measure, summarize, smallest="--steps 2 --every 1 --rounds 1")
