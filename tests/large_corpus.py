"""Measure the time and peak memory of preparing a corpus for `pretrain`: python tests/large_corpus.py 100MB.

The corpus is one file of shuffled lines from Python's standard library, and the cache starts empty.
"""

import argparse
import json
import os
import random
import resource
import sysconfig
import tempfile
import time
from pathlib import Path

from trainingkit.core.units import format_bytes, parse_bytes
from trainingkit.data.sources.corpus import CorpusData


def write_corpus(path: Path, n_bytes: int) -> None:
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    lines = [line for source in sources for line in source.read_text(errors="replace").splitlines(keepends=True)]
    rng = random.Random(0)
    with open(path, "wb") as file:
        while file.tell() < n_bytes:
            text = "".join(rng.choices(lines, k=50))
            file.write((json.dumps({"text": text}) + "\n" if path.suffix == ".jsonl" else text).encode())


def main() -> None:
    """Generate a corpus, and print the time and peak memory of each phase of tokenizing it."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("size")
    parser.add_argument("--format", choices=("txt", "jsonl"), default="jsonl")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XDG_CACHE_HOME"] = folder
        path = Path(folder, f"corpus.{options.format}")
        write_corpus(path, parse_bytes(options.size, field="size"))
        source = CorpusData(path=str(path), vocab_size=16384, stream="off")
        phases = {"read": source.text_bytes, "train": source.tokenizer_path, "tokenize": source.open}
        for name, phase in (phases | {"reopen": source.open}).items():
            wall_s, cpu_s = time.perf_counter(), time.process_time()
            phase()
            peak = format_bytes(1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)
            print(f"{name}: {time.perf_counter() - wall_s:.1f} s, {time.process_time() - cpu_s:.1f} CPU s, peak {peak}")


if __name__ == "__main__":
    main()
