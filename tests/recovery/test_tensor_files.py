"""Tensor files have DCP's format, and are written and read without a second copy in memory."""

from __future__ import annotations

from pathlib import Path

import pytest
import safetensors
import torch
import torch.distributed.checkpoint as dcp

from support.saved_tensors import every_kind, same_bits
from support.tensor_meter import allocator_peak
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import reading, store
from trainingkit.recovery.store import TensorStream

FILE = "ours.safetensors"


def write(folder: Path, tensors: dict[str, torch.Tensor], dtype: torch.dtype | None = None) -> None:
    store.write(folder / FILE, {name: TensorStream.from_tensor(tensor, dtype) for name, tensor in tensors.items()})


def read_tensors_and_metadata_keys(path: Path) -> tuple[dict, set[str]]:
    with safetensors.safe_open(path, framework="pt") as file:
        return dict(safetensors.deserialize(path.read_bytes())), set(file.metadata())


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("chunk_bytes", [8, 40, 1 << 20])
def test_files_are_interchangeable_with_those_of_dcp(tmp_path: Path, monkeypatch, chunk_bytes: int) -> None:
    monkeypatch.setattr(store, "CHUNK_BYTES", chunk_bytes)
    tensors = every_kind() | {'größe "x"': torch.tensor([1 + 2j]).conj(), "expanded": torch.ones(()).expand(3, 5)}
    dense = {name: tensor.clone(memory_format=torch.contiguous_format) for name, tensor in tensors.items()}
    writer = dcp.HuggingFaceStorageWriter(str(tmp_path / "dcp"), save_distributed=True)
    dcp.save(dense, storage_writer=writer, no_dist=True)
    write(tmp_path, tensors)
    assert read_tensors_and_metadata_keys(tmp_path / FILE) == read_tensors_and_metadata_keys(
        next((tmp_path / "dcp").glob("*.safetensors"))
    )
    by_dcp, by_us = ({name: torch.zeros_like(tensor) for name, tensor in dense.items()} for _ in range(2))
    dcp.load(by_dcp, storage_reader=dcp.HuggingFaceStorageReader(str(tmp_path)), no_dist=True)
    store.Reader(tmp_path / "dcp").read(by_us)
    assert all(same_bits(loaded[name], dense[name]) for loaded in (by_dcp, by_us) for name in dense)
    assert tensors["f32"].untyped_storage().resizable()


def test_casting_and_transposing_allocate_two_chunks_and_reading_allocates_none(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(store, "CHUNK_BYTES", 4096)
    weight, target = torch.randn(300, 200).t(), torch.empty(200, 300, dtype=torch.bfloat16)
    assert allocator_peak(lambda: write(tmp_path, {"w": weight}, torch.bfloat16)) <= 2 * 4096
    mapped_bytes = (tmp_path / FILE).stat().st_size
    peak_bytes = allocator_peak(lambda: target.copy_(reading.open_tensors(lambda: tmp_path, files=[FILE])["w"]))
    assert peak_bytes <= mapped_bytes + 4096
    assert target.equal(weight.bfloat16())


@pytest.mark.parametrize("others", [0, 300])
def test_lazily_opened_tensors_match_loaded_tensors(tmp_path: Path, others: int) -> None:
    saved = every_kind() | {f"small-{number}": torch.tensor(number) for number in range(others)}
    write(tmp_path, saved | {"rank-1/own": torch.ones(1)})
    opened = reading.open_tensors(lambda: tmp_path, files=[FILE])
    assert isinstance(opened["tied"].detach(), reading.StoredTensor)
    assert (opened["tied"].view(-1)[2:] * 2).equal(saved["tied"].view(-1)[2:] * 2)
    loaded = reading.materialize(opened)
    (tmp_path / FILE).unlink()
    assert loaded.keys() == saved.keys() and all(same_bits(loaded[name], saved[name]) for name in saved)


def test_a_stored_tensor_refuses_writes_and_reports_a_lost_file(tmp_path: Path) -> None:
    write(tmp_path, {"w": torch.ones(3)})
    stored = reading.open_tensors(lambda: tmp_path, files=[FILE])["w"]
    with pytest.raises(AssertionError, match="would modify"):
        stored.add_(1)
    (tmp_path / FILE).unlink()
    with pytest.raises(CheckpointError, match="could not be read"):
        stored.clone()
