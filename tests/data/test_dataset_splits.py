"""The splits of a folder of tables."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.data.dataset_files import find_dataset_files


@pytest.mark.parametrize(("name", "held_out"), [("validation.jsonl", True), ("dev_notes.jsonl", False)])
def test_validation_file_is_held_out_without_a_train_split(tmp_path: Path, name: str, held_out: bool) -> None:
    for each in ("data.jsonl", name):
        (tmp_path / each).write_text('{"text": "a"}\n')
    files = find_dataset_files(str(tmp_path))
    assert [file.name for file in files.train] == (["data.jsonl"] if held_out else ["data.jsonl", name])
    assert [file.name for file in files.validation] == ([name] if held_out else [])
