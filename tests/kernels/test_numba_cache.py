"""Numba's disk cache spares a second process from compiling, and each driver has a unique name."""

import subprocess
import sys

import pytest

pytest.importorskip("numba")

from trainingkit.codec import Codec
from trainingkit.kernels.numba.options import driver, source_digest

CODE = """
from trainingkit.codec import Codec
from trainingkit.kernels.codec_kernels import _compile_codec
Codec("topk(0.05)|int4", kernel="numba").warm()
print([sum(function.stats.cache_misses.values()) for function in _compile_codec("topk", "linear4", "elias_fano")])
"""


@pytest.mark.long
def test_a_second_process_compiles_nothing():
    Codec("topk(0.05)|int4", kernel="numba").warm()
    done = subprocess.run([sys.executable, "-c", CODE], capture_output=True, text=True, check=True, timeout=100)
    assert done.stdout.strip() == "[0, 0]"


def test_kernel_specializations_have_distinct_cache_names():
    def template(x):
        return CONSTANT  # noqa: F821

    one, two = driver(template, "one", CONSTANT=1), driver(template, "two", CONSTANT=2)
    assert one.py_func.__qualname__ == f"template_one_{source_digest()}"
    assert one.py_func.__qualname__ != two.py_func.__qualname__
    assert (one.py_func(0), two.py_func(0)) == (1, 2)
