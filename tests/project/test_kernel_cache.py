"""Compiled kernels are kept between clones."""

import subprocess
import sys

import pytest

from kernel_cache import restore_kernels, save_kernels

KERNEL = """
from numba import njit

@njit(cache=True)
def scale(x):
    return {factor} * x

print(scale(3), sum(scale.stats.cache_hits.values()))
"""


def run_kernel(clone, factor, monkeypatch):
    """Return the kernel's result, and how often Numba found it in the cache."""
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    clone.mkdir(exist_ok=True)
    (clone / "kernel.py").write_text(KERNEL.format(factor=factor))
    output = subprocess.check_output([sys.executable, "-c", "import kernel"], cwd=clone, text=True)
    return tuple(map(int, output.split()))


@pytest.mark.long
def test_another_clone_reuses_a_kernel_only_if_its_source_is_equal(tmp_path, monkeypatch):
    archive = tmp_path / "cache" / "kernels.zip"
    assert run_kernel(tmp_path / "first", 2, monkeypatch) == (6, 0)
    save_kernels(tmp_path / "first", archive)
    restore_kernels(archive, tmp_path / "equal")
    assert run_kernel(tmp_path / "equal", 2, monkeypatch) == (6, 1)
    restore_kernels(archive, tmp_path / "changed")
    assert run_kernel(tmp_path / "changed", 5, monkeypatch) == (15, 0)


def test_kernels_of_two_clones_are_never_mixed(tmp_path):
    for clone, name in (("first", "kernel.1.nbc"), ("second", "kernel.nbi")):
        (tmp_path / clone).mkdir()
        (tmp_path / clone / name).write_text(clone)
    save_kernels(tmp_path / "first", tmp_path / "kernels.zip")
    restore_kernels(tmp_path / "kernels.zip", tmp_path / "second")
    assert [path.name for path in (tmp_path / "second").iterdir()] == ["kernel.nbi"]


def test_missing_or_damaged_archive_restores_nothing(tmp_path):
    archive = tmp_path / "kernels.zip"
    restore_kernels(archive, tmp_path / "clone")
    (tmp_path / "kernel.nbi").write_text("index")
    save_kernels(tmp_path, archive)
    archive.write_bytes(archive.read_bytes().replace(b"index", b"other"))
    restore_kernels(archive, tmp_path / "clone")
    assert not (tmp_path / "clone").exists()
