"""Hugging Face datasets as sources of text, token ids and images."""

import builtins
from pathlib import Path

import pytest
from PIL import Image

from trainingkit.core.datainfo import UNUSED_TEST_SPLIT
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.section import choose
from trainingkit.data import SOURCES, Corpus, Source

datasets = pytest.importorskip("datasets")
TEXTS = [f"row {i} " + "ä" * (i % 7) for i in range(60)] + ["", None]


def open_data(path: Path, **table) -> Corpus:
    return choose(SOURCES, {"kind": "hf", "path": str(path)} | table, field="data").open()


def read_tokens(side: Source) -> list[int]:
    return [token for i in range(len(side)) for token in side.sample(i)["input_ids"].tolist()]


@pytest.fixture(scope="module")
def saved(tmp_path_factory) -> Path:
    """Return a folder with a saved `Dataset` in `one` and a saved `DatasetDict` in `both`."""
    root = tmp_path_factory.mktemp("hub")
    datasets.disable_progress_bars()
    ids = [[7 * i % 90 + j for j in range(i % 5)] for i in range(len(TEXTS))]
    table = datasets.Dataset.from_dict({"text": TEXTS, "ids": ids, "label": [i % 3 for i in range(len(TEXTS))]})
    table.save_to_disk(root / "one")
    both = datasets.DatasetDict({"train": table, "valid": table.select(range(10, 20)), "test": table.select([1])})
    both.save_to_disk(root / "both")
    return root


def test_text_rows_become_bytes(saved: Path) -> None:
    corpus = open_data(saved / "both", text_column="text", seq_len=8)
    expected = b"".join((text or "").encode() + b"\0" for text in TEXTS)
    assert bytes(read_tokens(corpus.train)) == expected[: len(expected) // 8 * 8]
    held = b"".join(text.encode() + b"\0" for text in TEXTS[10:20] if text)
    assert bytes(read_tokens(corpus.validation)) == held[: len(held) // 8 * 8]
    assert corpus.info.vocab_size == 256 and corpus.info.bytes_per_token == 1.0
    assert "2 rows are empty." in corpus.info.notes and UNUSED_TEST_SPLIT in " ".join(corpus.info.notes)


def test_without_a_validation_split_rows_are_held_out(saved: Path) -> None:
    corpus = open_data(saved / "one", text_column="text", seq_len=2, validation_share=0.3)
    sides = [bytes(read_tokens(side)).split(b"\0") for side in (corpus.train, corpus.validation)]
    rows = [{text.split(b" ")[1] for text in side[:-1] if text.startswith(b"row ")} for side in sides]
    assert not rows[0] & rows[1] and len(rows[0] | rows[1]) >= 58
    assert "random share" in corpus.info.notes[0]


def test_token_ids_are_packed(saved: Path) -> None:
    corpus = open_data(saved / "both", input_ids_column="ids", seq_len=4)
    expected = [7 * i % 90 + j for i in range(len(TEXTS)) for j in range(i % 5)]
    assert read_tokens(corpus.train) == expected[: len(expected) // 4 * 4]
    assert corpus.info.vocab_size == max(expected) + 1 and corpus.info.bytes_per_token is None


def test_image_and_label_columns_become_samples(tmp_path: Path) -> None:
    pictures = [Image.new("RGB", (5, 4), (i, 2 * i, 3)) for i in range(20)]
    features = datasets.Features({"image": datasets.Image(), "label": datasets.ClassLabel(names=["a", "b"])})
    table = datasets.Dataset.from_dict({"image": pictures, "label": [i % 2 for i in range(20)]}, features=features)
    table.save_to_disk(tmp_path / "images")
    corpus = open_data(tmp_path / "images", image_column="image", validation_share=0.2, mean=[0.0], std=[1.0])
    assert corpus.info.image_shape == (3, 4, 5) and corpus.info.classes == 2
    assert (len(corpus.train), len(corpus.validation)) == (16, 4)
    seen = [side.sample(i) for side in (corpus.train, corpus.validation) for i in range(len(side))]
    numbers = [round(float(sample["pixel_values"][0, 0, 0]) * 255) for sample in seen]
    assert sorted(numbers) == list(range(20))
    assert all(number % 2 == int(sample["labels"]) for number, sample in zip(numbers, seen, strict=True))
    with pytest.raises(DataError, match="holds no images"):
        open_data(tmp_path / "images", image_column="label")


@pytest.mark.parametrize(
    ("table", "problem", "field"),
    [
        ({}, "Exactly one data column", "data"),
        ({"text_column": "text", "input_ids_column": "ids"}, "Exactly one data column", "data"),
        ({"text_column": "txt"}, "Did you mean 'text'", "data.text_column"),
        ({"text_column": "ids"}, "has the wrong type", "data.text_column"),
        ({"input_ids_column": "text"}, "has the wrong type", "data.input_ids_column"),
        ({"image_column": "text", "label_column": "ids"}, "has the wrong type", "data.label_column"),
        ({"text_column": "text", "seq_len": 100_000}, "shorter than one window", "data.seq_len"),
    ],
)
def test_bad_columns_are_explained(saved: Path, table: dict, problem: str, field: str) -> None:
    with pytest.raises((ConfigError, DataError), match=problem) as caught:
        open_data(saved / "one", **table)
    assert caught.value.field == field
    assert None not in (caught.value.found, caught.value.expected, caught.value.next_step)


def test_non_dataset_folders_are_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="cannot be opened"):
        open_data(tmp_path, text_column="text")
    with pytest.raises(DataError, match="nothing at this path"):
        open_data(tmp_path / "none", text_column="text")


def test_missing_datasets_package_gives_an_install_hint(saved: Path, monkeypatch) -> None:
    real = builtins.__import__

    def import_without_datasets(name: str, *args, **kwargs):
        if name == "datasets":
            raise ImportError("No module named 'datasets'")
        return real(name, *args, **kwargs)

    monkeypatch.setattr(builtins, "__import__", import_without_datasets)
    with pytest.raises(DataError, match="pip install datasets"):
        open_data(saved / "one", text_column="text")


def test_dataset_digest_depends_only_on_content(saved: Path, tmp_path: Path) -> None:
    before = open_data(saved / "one", text_column="text", seq_len=8).info.sha256
    assert open_data(saved / "one", input_ids_column="ids", seq_len=2).info.sha256 == before
    datasets.Dataset.from_dict({"text": ["other text"] * 50}).save_to_disk(tmp_path / "other")
    assert open_data(tmp_path / "other", text_column="text", seq_len=8).info.sha256 != before


def test_hub_folder_layout_is_read(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    for number in range(4):
        (tmp_path / f"about-{number}.json").write_text("{}")
    for name, count in (("Train", 50), ("test", 5), ("dev", 9)):
        table = datasets.Dataset.from_dict({"text": [f"{name} {i}" for i in range(count)]})
        table.to_parquet(tmp_path / "data" / f"{name}-00000-of-00001.parquet")
    corpus = open_data(tmp_path, text_column="text", seq_len=2)
    assert bytes(read_tokens(corpus.train)).startswith(b"Train 0\0") and bytes(
        read_tokens(corpus.validation)
    ).startswith(b"dev 0")


def test_a_further_split_stops_the_run_and_a_test_split_is_not_validated_on(tmp_path: Path) -> None:
    for name in ("train", "test", "more"):
        datasets.Dataset.from_dict({"text": [name] * 40}).to_parquet(tmp_path / f"{name}.parquet")
    with pytest.raises(DataError, match="'more'"):
        open_data(tmp_path, text_column="text", seq_len=2)
    corpus = open_data(tmp_path, text_column="text", seq_len=2, skip_unusable=True)
    assert set(bytes(read_tokens(corpus.validation)).split(b"\0")) == {b"train", b""}


@pytest.mark.parametrize(("written", "named"), [("cp1254", "cp1254"), ("utf-16", "utf-8")])
def test_text_tables_are_read_in_their_encoding(tmp_path: Path, written: str, named: str) -> None:
    (tmp_path / "a.csv").write_bytes(("text\n" + "dağıtım\n" * 40).encode(written))
    if named != "utf-8":
        with pytest.raises(DataError) as caught:
            open_data(tmp_path, text_column="text", seq_len=2)
        assert caught.value.field == "data.encoding"
    corpus = open_data(tmp_path, text_column="text", seq_len=2, encoding=named)
    assert bytes(read_tokens(corpus.train)).startswith("dağıtım\0".encode())


def test_tables_in_a_second_format_stop_the_run(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text\n" + "a sentence\n" * 100)
    (tmp_path / "b.jsonl").write_text('{"text": "another sentence"}\n' * 10)
    with pytest.raises(DataError, match=r"b\.jsonl"):
        open_data(tmp_path, text_column="text", seq_len=2)
    assert open_data(tmp_path, text_column="text", seq_len=2, skip_unusable=True).info.train_samples


def test_unlabeled_rows_are_refused(tmp_path: Path) -> None:
    features = datasets.Features({"image": datasets.Image(), "label": datasets.Value("int64")})
    rows = {"image": [Image.new("RGB", (5, 4))] * 4, "label": [0, 1, -1, -1]}
    datasets.Dataset.from_dict(rows, features=features).save_to_disk(tmp_path / "images")
    with pytest.raises(DataError, match="have no label"):
        open_data(tmp_path / "images", image_column="image")


def test_images_are_validated_before_training(tmp_path: Path) -> None:
    """An image of another size is resized and a damaged one is skipped. Both are reported."""
    features = datasets.Features({"image": datasets.Image(), "label": datasets.Value("int64")})
    pictures: list = [Image.new("RGB", (5, 4))] * 20
    pictures[3], pictures[7] = Image.new("L", (9, 9)), {"bytes": b"\x89PNG cut off", "path": None}
    datasets.Dataset.from_dict({"image": pictures, "label": [0, 1] * 10}, features=features).save_to_disk(
        tmp_path / "a"
    )
    corpus = open_data(tmp_path / "a", image_column="image")
    sides = (corpus.train, corpus.validation)
    shapes = {side.sample(i)["pixel_values"].shape for side in sides for i in range(len(side))}
    assert shapes == {(3, 4, 5)} and sum(map(len, sides)) == 19
    said = " ".join(corpus.info.warnings)
    assert "row 7" in said and "1 of 19 are resized" in said
