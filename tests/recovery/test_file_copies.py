"""Files that ranks copy to each other pass the gate, need little memory, and are never left incomplete."""

import filecmp
import os
import random
import signal

import pytest
import torch

from ranks import RankFailed
from support.shared_files import TOKEN, find_token, limited_file_size, read, write
from trainingkit.cluster import transfer
from trainingkit.core.errors import CheckpointError
from trainingkit.core.file_copier import read_file
from trainingkit.recovery import file_copies
from trainingkit.recovery.file_copies import send_files
from trainingkit_lab.process_memory import PeakRam


def copy(context, folder, names):
    offered = {name: folder / "0" / name for name in names}
    try:
        send_files(context.group, names, offered, folder / str(context.rank), source=0, receivers=[1], label="")
    except CheckpointError as error:
        return error.problem
    return ""


def test_checkpoint_arrives_without_its_token_and_other_credentials_fail_on_all_ranks(pool, tmp_path):
    write(tmp_path / "0", {"sub/empty": "", "token.txt": TOKEN, "first": "x" * 200_000})
    weights = torch.randn(50_000)
    torch.save({"token": TOKEN, "weights": weights}, tmp_path / "0/best.ckpt")

    assert pool.run(copy, 3, tmp_path, ["first", "sub/empty", "best.ckpt"]) == [""] * 3
    assert all("credential" in problem for problem in pool.run(copy, 3, tmp_path, ["token.txt"]))

    assert torch.equal(torch.load(tmp_path / "1/best.ckpt")["weights"], weights)
    assert (tmp_path / "1/sub/empty").is_file()
    assert find_token(tmp_path / "1") == []
    assert sorted(find_token(tmp_path / "0")) == ["best.ckpt", "token.txt"]


def copy_with_fault(context, folder, fault):
    def read_until_fault(*arguments):
        for number, block in enumerate(read_file(*arguments)):
            if number == 5 and fault == "truncated":
                os.truncate(folder / "0/large", 0)
            if number == 5 and fault == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            yield block

    with pytest.MonkeyPatch.context() as patch, limited_file_size(10**6 if fault == "too large" else 10**9):
        patch.setattr(file_copies, "read_file", read_until_fault)
        return copy(context, folder, ["small", "large"])


@pytest.fixture
def outdated(tmp_path):
    write(tmp_path, {"0/small": "new", "0/large": "x" * 4_000_000, "1/small": "old", "1/large": "old"})
    return tmp_path


@pytest.mark.parametrize("fault", ["truncated", "too large"])
def test_failure_of_either_disk_reaches_all_ranks_and_leaves_whole_files(pool, outdated, fault):
    assert all(fault in problem for problem in pool.run(copy_with_fault, 3, outdated, fault))
    assert read(outdated / "1") == {"small": "new", "large": "old"}


@pytest.mark.long
def test_killed_source_leaves_whole_files(pool, outdated):
    with pytest.raises(RankFailed, match="SIGKILL"):
        pool.run(copy_with_fault, 2, outdated, "killed")
    assert read(outdated / "1").items() >= {"small": "new", "large": "old"}.items()


def measure_copy(context, folder):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(transfer, "MAX_CHUNK_BYTES", 1 << 20)
        peak = PeakRam()
        assert copy(context, folder, ["large"]) == ""
        return peak.grown


@pytest.mark.long
def test_no_rank_holds_a_whole_file_in_memory(pool, tmp_path):
    (tmp_path / "0").mkdir()
    size = (tmp_path / "0/large").write_bytes(random.Random(0).randbytes(1_000_003) * 100)
    assert max(pool.run(measure_copy, 3, tmp_path)) < size / 3
    assert filecmp.cmp(tmp_path / "0/large", tmp_path / "1/large", shallow=False)
