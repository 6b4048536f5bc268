"""Readers report every file that they need, since `--share-data` sends no other."""

import pytest

from trainingkit.data.read_files import recording_reads
from trainingkit.data.sources.hf import HfData


def test_a_saved_dataset_is_read_with_its_metadata(tmp_path):
    datasets = pytest.importorskip("datasets")
    rows = datasets.Dataset.from_dict({"text": [f"row {number}" for number in range(400)]})
    datasets.DatasetDict(train=rows, validation=rows).save_to_disk(tmp_path)
    with recording_reads() as read:
        HfData(path=str(tmp_path), text_column="text", seq_len=32).open()
    assert read == {path.resolve() for path in tmp_path.rglob("*") if path.is_file()}
