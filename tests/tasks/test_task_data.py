"""Text, token ids, labels and images from every kind of data source, prepared for a pretrained model."""

import datasets
import numpy as np
import pytest
import torch
from pyarrow import feather

from support.kind_examples import SOURCE_EXAMPLES
from support.pretrained import write_chats, write_rows
from support.task_oracles import picture, sentence, write_data
from trainingkit.core.errors import DataError, TrainingKitError
from trainingkit.data import SOURCES
from trainingkit.data.batch import eval_batches
from trainingkit.data.loader import Loader
from trainingkit.data.text.build import BuildOptions, build_tokens

TEXT = "".join(f"{sentence(number)}\n" for number in range(200))


@pytest.fixture
def book(tmp_path):
    """Write a plain text file, and return its path."""
    (tmp_path / "book.txt").write_text(TEXT)
    return tmp_path / "book.txt"


def samples(source) -> list[dict]:
    return [{key: value.tolist() for key, value in source.sample(index).items()} for index in range(len(source))]


def test_text_uses_the_model_tokenizer_unless_preprocessing_is_plain(prepare, book) -> None:
    corpus = prepare(book, kind="text", seq_len=32)
    windows = [each["input_ids"] for each in samples(corpus.train) + samples(corpus.validation)]
    assert "".join(corpus.preprocessor.decode(windows, skip_special_tokens=True)) == TEXT
    assert {window[0] for window in windows} == {corpus.preprocessor.bos_token_id}
    plain = prepare(book, kind="text", seq_len=32, preprocessing="plain")
    assert bytes(samples(plain.train)[0]["input_ids"]).decode() == TEXT[:32] and plain.preprocessor is None


def test_a_token_folder_must_come_from_the_models_tokenizer(prepare, models, book, tmp_path) -> None:
    for family in ("decoder", "encoder-decoder"):
        build_tokens(str(book), tmp_path / family, BuildOptions(tokenizer=models[family]), lambda *_: None)
    assert samples(prepare(tmp_path / "decoder", seq_len=32).train) == samples(prepare(book, seq_len=32).train)
    with pytest.raises(DataError, match="different tokenizer"):
        prepare(tmp_path / "encoder-decoder", kind="tokens", seq_len=32)


def test_mlm_masks_skip_special_tokens_and_depend_only_on_sample_and_epoch(prepare, book) -> None:
    source = prepare(book, "encoder", seq_len=32).train
    loader = Loader(source, len(source), seed=0, threads=0, shuffle=False)
    first, second = next(loader), next(loader)
    targets = first["labels"] != -100
    assert targets.any(1).all() and 0.11 < targets.float().mean() < 0.17
    assert first["labels"][targets].min() > 3 and (first["input_ids"][:, 0] == 1).all()
    assert 0.7 < (first["input_ids"][targets] == 3).float().mean() < 0.9
    assert not torch.equal(first["labels"], second["labels"])
    resumed = Loader(source, 2, seed=0, rank=1, world_size=2, threads=0, shuffle=False)
    resumed.load_state_dict(loader.state_dict() | {"samples": len(source)})
    assert torch.equal(next(resumed)["labels"], second["labels"][2:4])


@pytest.mark.parametrize("settings", [{}, {"kind": "hf", "input_ids_column": "input_ids"}])
def test_pretokenized_labels_and_masks_are_kept(settings, prepare, tmp_path) -> None:
    row = {"input_ids": [5, 6, 7, 2, 2], "labels": [-100, -100, 7, 2, -100], "attention_mask": [1, 1, 1, 1, 0]}
    datasets.Dataset.from_list([row] * 4 + [row | {"labels": [-100] * 5}]).save_to_disk(tmp_path / "saved")
    corpus = prepare(tmp_path / "saved", **settings)
    assert samples(corpus.train) == [row] * 3 and "Dropped 1 row with no label" in corpus.info.warnings[0]


@pytest.mark.parametrize("family", ["decoder", "encoder"])
def test_python_source_samples_of_unequal_length_are_padded(family, prepare, tmp_path) -> None:
    rows = [{"input_ids": ids, "labels": ids} for ids in ([1, 9, 2], [1, 8, 2, 2, 2])]
    (tmp_path / f"{family}.py").write_text(f"def data():\n    return {rows}, {rows}\n")
    batch = next(eval_batches(prepare(None, family, kind="python", ref=f"{tmp_path}/{family}.py:data").train, 2))
    assert batch["attention_mask"].tolist() == [[1, 1, 1, 0, 0], [1] * 5]
    assert batch["labels"][0].tolist() == ([1, 9, 2] if family == "decoder" else [-100, 9, -100]) + [-100, -100]


def test_labels_missing_only_from_the_first_row_raise_an_error(prepare, tmp_path) -> None:
    rows = [{"input_ids": [5, 6], "labels": None}, {"input_ids": [5, 6], "labels": [-100, 6]}]
    with pytest.raises(DataError, match="the row has 'labels', but the first training row does not"):
        prepare(write_rows(tmp_path / "rows.jsonl", rows))


def test_csv_labels_are_ordered_and_truncation_keeps_special_tokens(prepare, tmp_path) -> None:
    path = tmp_path / "reviews.csv"
    path.write_text("id,review,label\n1,a long and happy text,10\n2,so so,2.0\n3,not rated,\n4,too bad,-1\n")
    corpus = prepare(path, "encoder", kind="text", validation_path=path, seq_len=10)
    assert corpus.info.label_names == ("-1", "2", "10")
    assert [(each["labels"], each["input_ids"][-1]) for each in samples(corpus.train)] == [(2, 2), (1, 2), (0, 2)]
    assert corpus.info.seq_len == 10 and corpus.preprocessor.backend_tokenizer.truncation is None
    assert "'label' is ignored" in prepare(path).info.warnings[-1]


@pytest.mark.parametrize(("family", "column"), [("encoder", "text"), ("vision", "image")])
def test_parquet_shards_keep_class_names_and_splits(family, column, prepare, tmp_path) -> None:
    cells = [sentence(n) if column == "text" else picture(n) for n in range(4)]
    table = datasets.Dataset.from_dict({column: cells, "label": [0, 1, 1, 0]})
    table = table.cast_column("label", datasets.ClassLabel(names=["zebra", "ant"]))
    table.to_parquet(tmp_path / "set/data/train-00000-of-00001.parquet")
    table.select([1]).to_parquet(tmp_path / "set/data/validation-00000-of-00001.parquet")
    corpus = prepare(tmp_path / "set", family)
    assert corpus.info.label_names == ("zebra", "ant")
    assert [each["labels"] for each in samples(corpus.train) + samples(corpus.validation)] == [0, 1, 1, 0, 1]


def write_feather(path, **columns):
    table = datasets.Dataset.from_dict({**columns, "label": [0, 1, 1, 0]})
    table = table.cast_column("label", datasets.ClassLabel(names=["zebra", "ant"]))
    feather.write_feather(table.data.table, path)
    return path


@pytest.mark.parametrize("name", ["rows.feather", "rows.arrow"])
def test_arrow_files_keep_class_names(name, prepare, tmp_path) -> None:
    path = write_feather(tmp_path / name, text=[sentence(n) for n in range(4)])
    corpus = prepare(path, "encoder", validation_path=path)
    assert corpus.info.label_names == ("zebra", "ant")
    assert [each["labels"] for each in samples(corpus.train)] == [0, 1, 1, 0]


def test_a_feather_file_of_images_keeps_class_names(prepare, tmp_path) -> None:
    path = write_feather(tmp_path / "rows.feather", image=[picture(n) for n in range(4)])
    assert prepare(path, "vision").info.label_names == ("zebra", "ant")


@pytest.mark.parametrize("kind", ["text", "auto", "hf"])
def test_a_linked_validation_table_is_excluded(kind, tmp_path) -> None:
    (folder := tmp_path / "set/train").mkdir(parents=True)
    for letter in "ab":
        write_rows(folder / f"{letter}.jsonl", [{"text": letter * 40}] * 2)
    (link := tmp_path / "b.jsonl").symlink_to(folder / "b.jsonl")
    given = {"path": str(folder.parent), "validation_path": str(link), "text_column": "text", "seq_len": 8}
    train = SOURCES.get(kind)(**given).open().train
    assert {token for each in samples(train) for token in each["input_ids"]} - {0} == set(b"a")


@pytest.mark.parametrize("order", [1, -1])
def test_a_validation_file_among_the_training_paths_is_not_trained_on(order, prepare, tmp_path) -> None:
    paths = [write_chats(tmp_path / "a.jsonl", 5), write_chats(tmp_path / "b.jsonl", 3)]
    first, second = paths[::order]
    info = prepare(first, extra_paths=[str(second)], validation_path=paths[1]).info
    assert (info.train_samples, info.validation_samples) == (5, 3)


def test_a_validation_file_inside_the_training_folder_is_not_trained_on(prepare, tmp_path) -> None:
    write_chats(tmp_path / "a.jsonl", 5)
    info = prepare(tmp_path, validation_path=write_chats(tmp_path / "b.jsonl", 3)).info
    assert (info.train_samples, info.validation_samples) == (5, 3)


@pytest.mark.parametrize("kind", [kind for kind in SOURCES.names() if "path" in SOURCES.get(kind).model_fields])
def test_every_file_source_takes_a_validation_path(kind, tmp_path_factory) -> None:
    source = SOURCES.get(kind)
    own, other = (SOURCE_EXAMPLES[kind](tmp_path_factory.mktemp(kind)) for _ in range(2))
    whole = source(**own, validation_path=other["path"]).open()
    assert samples(whole.train) == samples(whole.validation) and len(whole.train) > len(source(**own).open().train)


def test_image_settings_override_the_processor(prepare, tmp_path) -> None:
    path = write_data("image_classification", tmp_path / "pets", range(2))
    corpus = prepare(path, "vision", kind="images", validation_path=path, mean=[0.0], std=[1.0], image_size=8)
    expected = np.asarray(picture(0).resize((8, 8), resample=2)).transpose(2, 0, 1) / 255
    np.testing.assert_allclose(corpus.train.sample(0)["pixel_values"], expected, atol=0.01)


@pytest.mark.parametrize(
    ("family", "row", "settings", "message"),
    [
        ("encoder-decoder", {"text": "a b"}, {}, "a source and a target column"),
        ("vision", {"text": "a b"}, {}, "cannot be used for image classification"),
        ("decoder", {"text": "a b"}, {"task": "masked_lm"}, "cannot be trained on the requested task"),
        ("decoder", {"text": "a b"}, {"text_column": "txt"}, "Did you mean 'text'"),
        ("decoder", {"prompt": "a", "chosen": "b", "rejected": "c"}, {}, "preference"),
        ("decoder", {"input_ids": [1, 9999]}, {}, "outside the model's vocabulary"),
        ("decoder", {"input_ids": [1, 2], "labels": [1]}, {}, "1 values for 2 tokens"),
        ("encoder", {"text": "a b", "label": 0.5}, {}, "regression"),
        ("encoder", {"text": "a b", "label": "x"}, {}, "at least two classes"),
        ("encoder", {"text": "a b"}, {"seq_len": 65}, "exceeds the model's context"),
    ],
)
def test_unsuitable_data_are_refused(family, row, settings, message, prepare, tmp_path) -> None:
    with pytest.raises(TrainingKitError, match=message) as caught:
        prepare(write_rows(tmp_path / "rows.jsonl", [row] * 3), family, **settings)
    assert caught.value.exit_code == 2
