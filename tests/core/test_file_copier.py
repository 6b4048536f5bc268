"""The copier needs little memory, and never leaves part of a file under the file's name."""

import filecmp
import random
import subprocess
import sys
import tracemalloc

import pytest

from support.shared_files import read, write
from trainingkit.core.file_copier import BLOCK_BYTES, read_file, write_file

RECEIVER = """
import pathlib, sys
from trainingkit.core.file_copier import read_blocks, write_file
write_file(read_blocks(sys.stdin.buffer, 4_000_000), pathlib.Path(), "weights")
"""


def test_killed_receiver_leaves_the_old_file_and_the_next_copy_cleans_up(tmp_path):
    write(tmp_path, {"weights": "old"})
    command = [sys.executable, "-c", RECEIVER]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.PIPE) as receiver:
        receiver.stdin.write(b"a" * 3_000_000)  # A pipe holds far less, so the receiver has written most of it.
        receiver.stdin.flush()
        receiver.kill()
    assert (tmp_path / "weights").read_text() == "old"
    assert len(list(tmp_path.iterdir())) == 2

    subprocess.run(command, cwd=tmp_path, input=b"b" * 4_000_000, check=True)
    assert read(tmp_path) == {"weights": "b" * 4_000_000}


def test_copy_holds_only_a_few_blocks_in_memory(tmp_path):
    size = (tmp_path / "source").write_bytes(random.Random(0).randbytes(40 * BLOCK_BYTES + 1))
    tracemalloc.start()
    try:
        with open(tmp_path / "source", "rb") as file:
            write_file(read_file(file.fileno(), (0, size)), tmp_path, "copy")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < size / 5
    assert filecmp.cmp(tmp_path / "source", tmp_path / "copy", shallow=False)


def test_truncated_source_fails_the_copy_unless_it_is_padded(tmp_path):
    write(tmp_path, {"source": "abcdef", "copy": "old"})
    with open(tmp_path / "source", "rb") as file:
        assert b"".join(read_file(file.fileno(), (1, 8), [(2, 4)], pads=True)) == b"b**ef\0\0"
        with pytest.raises(OSError, match="truncated"):
            write_file(read_file(file.fileno(), (0, 8)), tmp_path, "copy")
    assert read(tmp_path) == {"source": "abcdef", "copy": "old"}
