"""Rows in memory are stored faithfully, under a name that depends only on their contents."""

import json
from pathlib import Path

import datasets
import numpy as np
import pandas as pd
import pytest
from pyarrow import parquet

from trainingkit.api.rows import data_paths
from trainingkit.core.errors import DataError

CYCLE = {}
CYCLE["self"] = CYCLE


def test_list_and_dataframe_give_the_same_file(tmp_path):
    rows = [{"id": 7, "text": "é\u2028\n", "tags": ["a"], "n": 1}, {"id": 9, "text": None, "tags": [], "n": None}]
    frame = pd.DataFrame(rows).astype({"n": "Int64"}).set_index("id")
    frame["tags"] = frame["tags"].map(np.array)
    (path,) = data_paths(rows, tmp_path, field="data")
    assert [json.loads(line) for line in Path(path).read_bytes().splitlines()] == rows
    assert data_paths(frame, tmp_path, field="data") == [path] != data_paths(rows[:1], tmp_path, field="data")
    assert len(list(tmp_path.iterdir())) == 2
    assert data_paths([path, Path(path)], tmp_path, field="data") == [path, path]


def test_dataset_keeps_its_selection_and_class_names(tmp_path):
    features = datasets.Features(text=datasets.Value("string"), label=datasets.ClassLabel(names=["no", "yes"]))
    dataset = datasets.Dataset.from_dict({"text": list("abc"), "label": [0, 1, 1]}, features).select([2, 0])
    table = parquet.read_table(*data_paths(dataset, tmp_path, field="data"))
    assert table.to_pylist() == [{"text": "c", "label": 1}, {"text": "a", "label": 0}]
    assert datasets.Features.from_arrow_schema(table.schema) == features


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ([], "no rows"),
        ({"train": []}, "Pass one split"),
        (iter([{}]), "unsupported type"),
        (["some text"], "neither a row nor an existing path"),
        ([{"text": "a"}, {"text": object()}], r"data\[1\]"),
        ([CYCLE], "64 levels"),
        (pd.DataFrame([[1, 2]], columns=["a", "a"]), "same name"),
    ],
)
def test_invalid_data_is_refused_and_leaves_no_file(tmp_path, data, message):
    with pytest.raises(DataError, match=message):
        data_paths(data, tmp_path, field="data")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("text", ["First line.\nSecond line.\n", "größe " * 100_000], ids=["lines", "long"])
def test_text_itself_is_stored_as_a_text_file(tmp_path, text):
    (path,) = data_paths(text, tmp_path, field="data")
    assert path.endswith(".txt") and Path(path).read_bytes() == text.encode()
    assert data_paths("owner/missing.txt", tmp_path, field="data") == ["owner/missing.txt"]
