"""Measure how the time to the first step and the memory of `pretrain` grow with ten times the remote corpus.

Serves generated, compressed JSONL shards from an S3 server on loopback, which needs moto. Each run starts with empty
caches, trains its own tokenizer, and takes one step. The defaults take about a minute.

Examples:
  trainingkit bench corpus --json corpus.json
  trainingkit bench corpus --shards 20 --repeats 3
"""

from __future__ import annotations

import contextlib
import gzip
import json
import logging
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pydantic import Field

from trainingkit.core.errors import DataError
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.core.status import Status
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings
from trainingkit_lab.bench.result import Result, make_check, make_result

FACTOR = 10
BUCKET = "corpus"
WORDS_PER_SHARD, WORDS_PER_DOCUMENT, VOCABULARY = 1_500_000, 300, 50_000
"""A shard then has about 11 MB of text in 4.5 MB of gzip."""
TRAIN = ("train", "pretrain", "--size", "1M", "--workers", "1", "--no-tune", "--set", "run.steps=1")


class CorpusSettings(Settings):
    """The options of `bench corpus`."""

    shards: int = Field(default=6, ge=2)
    """The shards of the smaller corpus."""
    repeats: int = Field(default=1, ge=1)
    """The runs on each corpus. They alternate, and the medians are compared."""


def measure(settings: CorpusSettings, context: Context) -> list[dict[str, Any]]:
    """Return a row for each run."""
    rows = []
    sizes = (settings.shards, FACTOR * settings.shards)
    with _s3_server() as (storage, environment):
        context.show(Status("writing the corpora"))
        # Copies cost a run as much as distinct shards would.
        shards = [_generate_shard(seed) for seed in range(2)]
        for count in sizes:
            storage.pipe({f"{BUCKET}/{count}/{n:05}.jsonl.gz": shards[n % len(shards)] for n in range(count)})
        for count in sizes * settings.repeats:
            context.show(Status(f"{count} shards"))
            row = {"shards": count, "corpus_mb": count * len(shards[0]) / 1e6}
            rows.append(row | _first_step(f"s3://{BUCKET}/{count}", environment))
    return rows


def _generate_shard(seed: int) -> bytes:
    """Return documents of random words with a skewed frequency."""
    import numpy as np

    letters = np.random.default_rng(0).integers(ord("a"), ord("z") + 1, (VOCABULARY, 9), dtype=np.uint8)
    words = np.array([row[: 3 + number % 7].tobytes().decode() for number, row in enumerate(letters)], dtype=object)
    ranks = (VOCABULARY ** np.random.default_rng(seed + 1).random(WORDS_PER_SHARD)).astype(int)
    rows = (json.dumps({"text": " ".join(row)}) for row in words[ranks].reshape(-1, WORDS_PER_DOCUMENT))
    return gzip.compress("\n".join(rows).encode(), compresslevel=1)


@contextlib.contextmanager
def _s3_server() -> Iterator[tuple[Any, dict[str, str]]]:
    """Yield the file system of a local server with an empty bucket, and an environment that leads only there."""
    import fsspec
    from moto.server import ThreadedMotoServer

    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    try:
        endpoint = f"http://127.0.0.1:{server.get_host_and_port()[1]}"
        storage = fsspec.filesystem("s3", key="bench", secret="bench", endpoint_url=endpoint)
        storage.mkdir(BUCKET)
        environment = {name: value for name, value in os.environ.items() if not name.startswith(("AWS_", "FSSPEC_"))}
        environment |= {"AWS_ACCESS_KEY_ID": "bench", "AWS_SECRET_ACCESS_KEY": "bench", "AWS_ENDPOINT_URL": endpoint}
        yield storage, environment | {"AWS_EC2_METADATA_DISABLED": "true"}
    finally:
        server.stop()


def _first_step(url: str, environment: dict[str, str]) -> dict[str, float]:
    """Run `pretrain` on an empty machine. Return the seconds until its first step has ended, and its peak memory."""
    with tempfile.TemporaryDirectory() as folder, open(Path(folder, "output"), "w+") as output:
        command = [sys.executable, "-m", "trainingkit", *TRAIN, "--data", url, "--set", "run.folder=run"]
        command += ["--set", "batch.global=16"]
        options: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": output, "stderr": output, "cwd": folder}
        began_s = time.time()
        process = subprocess.Popen(command, env=environment | {"XDG_CACHE_HOME": f"{folder}/cache"}, **options)
        peak_bytes = _wait_for_peak(process)
        if process.returncode:
            output.seek(0)
            raise DataError("The run has failed.", found=output.read()[-2000:], next_step="Correct the cause.")
        records, _ = read_records(RunFolder(Path(folder, "run")).metrics(0))
    first = next(record for record in records if isinstance(record, StepRecord))
    return {"first_step_s": first.time_s - began_s, "peak_mb": peak_bytes / 1e6}


def _wait_for_peak(process: subprocess.Popen[Any]) -> int:
    """Wait for a process, and return its peak memory. `ru_maxrss` would include that of this process at the fork."""
    peak_bytes = 0
    while process.poll() is None:
        if match := re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text(encoding="utf-8")):
            peak_bytes = max(peak_bytes, 1024 * int(match[1]))
        time.sleep(0.05)
    return peak_bytes


def summarize(settings: CorpusSettings, rows: list[dict[str, Any]]) -> Result:
    """Check that the time and the memory grow by at most 20%."""
    checks = []
    for name in ("first_step_s", "peak_mb"):
        small, large = (statistics.median(row[name] for row in rows[start::2]) for start in (0, 1))
        bounds = f"medians of {settings.repeats}"
        checks.append(make_check(f"growth[{name}]", 100 * (large / small - 1), "<= 20", unit="%", bounds=bounds))
    return make_result("corpus", checks=checks, rows=rows)


BENCHMARK = Benchmark(CorpusSettings, measure, summarize, smallest="--shards 2")
