"""Freed memory is used again: a loop that frees what it allocates stops causing page faults."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from trainingkit.cluster.allocator import keep_freed_memory

LOOP = """
import ctypes, resource, sys
ctypes.CDLL(None).prctl(41, 1, 0, 0, 0)  # PR_SET_THP_DISABLE: a huge page would be a single fault
import torch
from trainingkit.cluster.allocator import keep_freed_memory

if sys.argv[1] == "kept":
    assert keep_freed_memory()
def step():
    return [torch.ones(1 << 19) for _ in range(20)]
for _ in range(3):
    step()
before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
for _ in range(10):
    step()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


def count_page_faults(mode: str) -> int:
    """Count the page faults of a subprocess that allocates twenty 2 MB blocks, ten times over.

    Blocks come from the kernel at first: the threshold is given, so that what imports freed does not move it.
    """
    environment = os.environ | {"MALLOC_MMAP_THRESHOLD_": str(128 << 10)}
    argv = [sys.executable, "-c", LOOP, mode]
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=True)
    return int(done.stdout)


@pytest.mark.long
def test_retaining_freed_memory_reduces_page_faults() -> None:
    if not keep_freed_memory():
        pytest.skip("the C library is not glibc")
    kept, given_back = count_page_faults("kept"), count_page_faults("given back")
    assert given_back > 5_000 and given_back > 10 * kept
