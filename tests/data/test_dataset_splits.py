"""The splits of a folder of tables."""

from __future__ import annotations

from pathlib import Path

import pytest

from trainingkit.data.dataset_files import corpus_files, find_dataset_files


@pytest.mark.parametrize(
    ("name", "infer_train", "held_out"),
    [("validation.jsonl", True, True), ("validation.jsonl", False, False), ("dev_notes.jsonl", True, False)],
)
def test_validation_file_is_held_out_without_a_train_split(
    tmp_path: Path, name: str, infer_train: bool, held_out: bool
) -> None:
    for each in ("data.jsonl", name):
        (tmp_path / each).write_text('{"text": "a"}\n')
    files = find_dataset_files(str(tmp_path), infer_train=infer_train)
    assert [file.name for file in files.train] == (["data.jsonl"] if held_out else ["data.jsonl", name])
    assert [file.name for file in files.validation] == ([name] if held_out else [])


@pytest.mark.parametrize(("suffix", "held_out"), [(".jsonl", ["test.jsonl"]), (".py", [])])
def test_corpus_holds_out_a_test_table_but_not_a_source_file(tmp_path: Path, suffix: str, held_out: list[str]) -> None:
    (tmp_path / f"data{suffix}").write_text('{"text": "a"}\n' * 9)
    (tmp_path / f"test{suffix}").write_text('{"text": "b"}\n')
    train, validation, _ = corpus_files(str(tmp_path), "data.path", infer_train=True)
    assert [file.name for file in validation] == held_out and len(train) == 2 - len(held_out)
