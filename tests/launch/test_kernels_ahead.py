"""A host compiles its codecs in the background as soon as its command starts."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from ranks import until
from trainingkit.codec import Codec, parse, precompile
from trainingkit.codec.loading import MOMENTS
from trainingkit.codec.precompile import MODULE, NO_PRECOMPILE_VARIABLE, NUMBA, precompiling
from trainingkit.core.files import cache_folder
from trainingkit.core.folderlock import is_held
from trainingkit.launch.hosts.kernels import list_kernels
from trainingkit.sync.auto.levels import LEVELS, LOCAL_STEP_LEVELS, PLAIN
from trainingkit.sync.codec_setting import parse_setting

pytest.importorskip("numba")

BF16 = "all|bf16"


@pytest.fixture
def empty_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.delenv(NO_PRECOMPILE_VARIABLE)
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(tmp_path))
    return tmp_path


def find_compilers() -> list[psutil.Process]:
    compilers = []
    for child in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.Error):
            if MODULE in child.cmdline():
                compilers.append(child)
    return compilers


def test_auto_compiles_every_level_and_those_of_a_slow_link_first() -> None:
    first, later = list_kernels(parse_setting("auto"))
    assert first[:2] == ["all|int4(block=64)", BF16]
    assert {level.codec for level in LOCAL_STEP_LEVELS} <= set(first)
    assert {level.codec for level in LEVELS} - {PLAIN} | {MOMENTS} <= {*first, *later}


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ("none", []),
        ("hidden|all|int8", ["all|int8", BF16]),
        ("stream(4, tau=3, keep=0.5)|topk(0.125)|int2", ["topk(0.125)|int2", BF16, "all|int2(block=256)"]),
    ],
)
def test_a_named_codec_compiles_only_what_it_sends(setting: str, expected: list[str]) -> None:
    first, later = list_kernels(parse_setting(setting))
    assert list(map(parse, first)) == list(map(parse, expected))
    assert not later


def test_the_compiler_ends_with_the_run(empty_cache: Path) -> None:
    with precompiling(NUMBA, [BF16]):
        until(find_compilers, deadline_s=60, what="the compiler")
    assert not find_compilers()


def test_the_compiler_holds_no_lock_at_idle_priority(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    held_locks = []

    def count_locks(_codec: Codec) -> None:
        held_locks.append(sum(map(is_held, cache_folder("kernels").glob("*.lock"))))

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(Codec, "warm", count_locks)
    # Both would outlast the test in this process.
    monkeypatch.setattr(precompile, "die_with_parent", lambda _signal: None)
    monkeypatch.setattr(precompile, "_use_only_idle_time", lambda: None)
    precompile.main(NUMBA, [BF16], ["all|int8"], str(tmp_path / "done"))
    assert held_locks == [2, 0]  # At normal priority, it holds its own lock and the codec's.


@pytest.mark.long
def test_a_worker_finds_the_kernels_and_the_next_run_starts_no_compiler(empty_cache: Path) -> None:
    with precompiling(NUMBA, [BF16]):
        until(lambda: any(empty_cache.glob("*.done")), deadline_s=240, what="the compiled codec")
    compiled = {path: path.stat().st_mtime_ns for path in empty_cache.rglob("*.nbc")}
    assert len(compiled) == 2
    program = f"import torch; from trainingkit.codec import Codec; codec = Codec({BF16!r}); x = torch.ones(9)\n"
    program += "message = torch.empty(18, dtype=torch.uint8); codec.encode(x, None, message, None)\n"
    program += "codec.decode(message, x, weight=0.5, accumulate=True)"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert {path: path.stat().st_mtime_ns for path in empty_cache.rglob("*.nbc")} == compiled
    with precompiling(NUMBA, [BF16]):
        assert not find_compilers()


@pytest.mark.long
def test_a_killed_launcher_leaves_no_compiler(empty_cache: Path) -> None:
    program = "import signal; from trainingkit.codec.precompile import precompiling\n"
    program += "with precompiling('numba', ['topk|int4', 'all|int3']): signal.pause()"
    with subprocess.Popen([sys.executable, "-c", program]) as launcher:
        try:
            (compiler,) = until(find_compilers, deadline_s=120, what="the compiler")
        finally:
            os.kill(launcher.pid, signal.SIGKILL)

    def has_ended() -> bool:
        with contextlib.suppress(psutil.NoSuchProcess):
            return compiler.status() == psutil.STATUS_ZOMBIE
        return True

    until(has_ended, deadline_s=120, what="the end of the compiler")
    assert not any(empty_cache.glob("*.done"))
