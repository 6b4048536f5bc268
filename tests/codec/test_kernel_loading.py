"""A run compiles only the kernels that it uses, and loads cached ones in the background."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from trainingkit.codec.loading import THREAD_NAME
from trainingkit.kernels import low_rank

pytest.importorskip("numba")

INT4, BF16 = ["decode_all_linear4", "encode_all_linear4"], ["decode_all_bf16", "encode_all_bf16"]
FACTORS = ["add_and_sketch_low_rank", "quantize_rows_low_rank", "sum_products_low_rank"]


@pytest.mark.long
def test_a_run_loads_only_its_kernels_and_does_not_wait_for_cached_ones(tmp_path):
    cases = [("none", True), ("lowrank(16)|int4", True), ("lowrank(16)|int4", True), ("all|int4", False)]
    command = [sys.executable, str(Path(__file__).with_name("loaded_kernels.py")), json.dumps(cases)]
    environment = os.environ | {"XDG_CACHE_HOME": str(tmp_path)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr
    plain, first, second, dense = map(json.loads, done.stdout.splitlines())
    factors = FACTORS if low_rank.are_preferred("cpu") else []
    assert plain == {"kernels": [], "importer": []}
    assert first == {"kernels": sorted(INT4 + BF16 + factors), "importer": ["MainThread"]}
    assert second == {"kernels": first["kernels"], "importer": [THREAD_NAME]}
    assert dense["kernels"] == INT4, "a model without vectors needs no bf16"
