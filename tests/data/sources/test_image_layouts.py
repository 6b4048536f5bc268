"""The usual layouts of image datasets give each image its class and its split, or an error with the way out."""

import io
import json
import shlex
import tarfile
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from support.buckets import new_bucket
from trainingkit.config.pretrain_images import holds_images
from trainingkit.core.errors import DataError
from trainingkit.data.dataset_files import find_dataset_files
from trainingkit.data.sources.auto import AutoData
from trainingkit.data.sources.images import ImagesData

NAMES = ("cat", "dog", "emu")


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "data").mkdir()
    monkeypatch.chdir(tmp_path / "data")


def png(number: int) -> bytes:
    """Encode an image whose pixels all hold its number. Its class is NAMES[number % 3]."""
    content = io.BytesIO()
    Image.new("L", (4, 4), number).save(content, "PNG")
    return content.getvalue()


def write(path: str, content: bytes | str) -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_bytes(content.encode() if isinstance(content, str) else content)


def write_images(pattern: str, numbers: range) -> None:
    for number in numbers:
        write(pattern.format(n=number, place=number - numbers.start, name=NAMES[number % 3]), png(number))


def write_table(path: str, header: str, row: str, numbers: range) -> None:
    rows = [row.format(n=number, place=number - numbers.start, name=NAMES[number % 3]) for number in numbers]
    write(path, "\n".join([header, *rows]).lstrip() + "\n")


def read(corpus, class_of=lambda number: NAMES[number % 3]) -> tuple[set[int], set[int]]:
    """Check every label, and return the numbers of the images in both splits."""
    splits = []
    for split in (corpus.train, corpus.validation):
        pairs = [split.original(index, 1) for index in range(len(split))]
        numbers = [int(pixels[0, 0]) for pixels, _ in pairs]
        assert [corpus.info.label_names[label] for _, label in pairs] == list(map(class_of, numbers))
        assert max(Counter(numbers).values()) == 1
        splits.append(set(numbers))
    return splits[0], splits[1]


TRAIN, VALIDATION, TEST = range(60), range(60, 72), range(72, 81)


def tiny_imagenet():
    write_images("train/{name}/images/{name}_{n}.png", TRAIN)
    write_table("train/cat/cat_boxes.txt", "", "cat_{n}.png\t0\t0\t3\t3", TRAIN[::3])
    write_images("val/images/val_{n}.png", VALIDATION)
    write_table("val/val_annotations.txt", "", "val_{n}.png\t{name}\t0\t0\t3\t3", VALIDATION)
    write_images("test/images/test_{n}.png", TEST)
    write("wnids.txt", "\n".join(NAMES))


def imagenet():
    write_images("ILSVRC/Data/CLS-LOC/train/{name}/{name}_{n}.png", TRAIN)
    write_images("ILSVRC/Data/CLS-LOC/val/val_{n}.png", VALIDATION)
    write_images("ILSVRC/Data/CLS-LOC/test/test_{n}.png", TEST)
    for number in VALIDATION:
        write(f"ILSVRC/Annotations/CLS-LOC/val/val_{number}.xml", "<annotation/>")
    write_table("LOC_val_solution.csv", "ImageId,PredictionString", "val_{n},{name} 0 0 3 3 ", VALIDATION)
    write_table("LOC_sample_submission.csv", "ImageId,PredictionString", "test_{n},cat 0 0 3 3", TEST)


def metadata_in_each_split():
    for split, numbers in (("train", TRAIN), ("validation", VALIDATION)):
        write_images(split + "/{place}.png", numbers)
        write_table(f"{split}/metadata.jsonl", "", '{{"file_name": "{place}.png", "label": "{name}"}}', numbers)


def table_for_each_split():
    write_images("images/{n}.png", range(81))
    for split, numbers in (("train", TRAIN), ("val", VALIDATION), ("test", TEST)):
        write_table(f"{split}.csv", "width;image;Species", "4;images/{n}.png;{name}", numbers)


def split_column():
    write_images("{n}.png", range(81))
    rows = [f"{n},{NAMES[n % 3]},{'train' if n in TRAIN else 'test' if n in TEST else 'valid'}" for n in range(81)]
    write("labels.csv", "\n".join(["id,animal,split", *rows]))


@pytest.mark.parametrize(
    "layout", [tiny_imagenet, imagenet, metadata_in_each_split, table_for_each_split, split_column]
)
def test_layouts_with_a_validation_split(layout):
    layout()
    corpus = AutoData(path=".").open()
    assert read(corpus) == (set(TRAIN), set(VALIDATION))
    assert corpus.info.loss.unusable == 0 and holds_images(".")


def unlabeled_test_folder():
    write_images("train/{name}/{n}.png", TRAIN)
    write_images("test/{n}.png", TEST)


def competition():
    write_images("train/{place}.png", TRAIN)
    write_images("test/{place}.png", TEST)
    write_table("labels.csv", "id,breed", "{place},{name}", TRAIN)
    write_table("sample_submission.csv", "id,breed", "{place},cat", TEST)


def table_without_header():
    write_images("images/{n}.png", TRAIN)
    write_table("labels.csv", "", "{n}.png,{name}", TRAIN)


@pytest.mark.parametrize("layout", [unlabeled_test_folder, competition, table_without_header])
def test_layouts_without_a_validation_split(layout):
    layout()
    corpus = AutoData(path=".").open()
    train, validation = read(corpus)
    assert train | validation == set(TRAIN) and not train & validation
    assert corpus.info.loss.unusable == 0 and holds_images(".")


@pytest.mark.parametrize("source", [AutoData, ImagesData])
@pytest.mark.parametrize(("table", "separator"), [("labels.csv", ","), ("labels.txt", " ")])
def test_a_label_table_in_another_encoding_needs_its_name(source, table, separator):
    names = ("kış", "kuş", "kığ")
    write_images("images/{n}.png", TRAIN)
    write(table, "".join(f"{n}.png{separator}{names[n % 3]}\n" for n in TRAIN).encode("cp1254"))
    with pytest.raises(DataError) as caught:
        source(path=".").open()
    assert caught.value.field == "data.encoding"
    corpus = source(path=".", encoding="cp1254").open()
    assert set.union(*read(corpus, lambda number: names[number % 3])) == set(TRAIN)


@pytest.mark.parametrize(
    ("name", "text"), [("notes.txt", "Fotoğraflar kış için\n"), ("credits.csv", "file,source\n0.png,kış arşivi\n")]
)
def test_other_files_in_another_encoding_do_not_hide_the_label_table(name, text):
    table_without_header()
    write(name, text.encode("cp1254"))
    assert set.union(*read(ImagesData(path=".").open())) == set(TRAIN)


def follow_advice():
    """Open the data with the option that its error ends with."""
    with pytest.raises(DataError) as caught:
        ImagesData(path=".").open()
    option, value = shlex.split(caught.value.next_step.rpartition(": ")[2])
    key, _, value = ("path", "", value) if option == "--data" else value.removeprefix("data.").partition("=")
    return ImagesData(**{"path": ".", key: value}).open()


def test_a_label_table_beside_the_folder_gets_the_path_that_works():
    write_images("set/images/{n}.png", TRAIN)
    write("set/labels.csv", "file,label\n" + "".join(f"{n}.png,{NAMES[n % 3]}\n" for n in TRAIN))
    with pytest.raises(DataError, match="No training image has a class") as caught:
        ImagesData(path="set/images").open()
    _, path = shlex.split(caught.value.next_step.rpartition(": ")[2])
    assert set.union(*read(ImagesData(path=path).open())) == set(TRAIN)


def unlabeled_validation():
    write_images("my set/train/{name}/{n}.png", TRAIN)
    write_images("my set/val/images/{n}.png", VALIDATION)


def class_in_file_name():
    write_images("train/{name}.{n}.png", TRAIN)
    write_images("test/{n}.png", TEST)


def flat_with_class_in_file_name():
    write_images("{name}_{n}.png", TRAIN)


def unusual_columns():
    write_images("{n}.png", TRAIN)
    write_table("labels.csv", "file,age,animal", "{n}.png,3,{name}", TRAIN)


def contradicting_tables():
    write_images("{n}.png", TRAIN)
    write_table("first.csv", "file,label", "{n}.png,cat", TRAIN)
    write_table("second.csv", "file,label", "{n}.png,{name}", TRAIN)


@pytest.mark.parametrize(
    "layout",
    [unlabeled_validation, class_in_file_name, flat_with_class_in_file_name, unusual_columns, contradicting_tables],
)
def test_the_error_of_an_unclear_layout_gives_a_working_option(layout):
    layout()
    train, validation = read(follow_advice())
    assert train | validation == set(TRAIN)


def test_unlisted_and_missing_images_count_as_lost_and_labels_are_in_the_digest():
    write_images("{n}.png", TRAIN)
    write_table("labels.csv", "file,label", "{n}.png,{name}", range(5, 62))
    info = ImagesData(path=".").open().info
    assert (info.train_samples + info.validation_samples, info.loss.unusable) == (55, 7)
    write("labels.csv", Path("labels.csv").read_text().replace("5.png,emu", "5.png,cat"))
    assert ImagesData(path=".").open().info.sha256 != info.sha256


def write_shard(path: str, numbers: range, label=lambda number: ("cls", str(number % 12))) -> None:
    Path(path).parent.mkdir(exist_ok=True)
    with tarfile.open(path, "w:gz" if path.endswith("gz") else "w") as archive:
        for number in numbers:
            extension, text = label(number)
            for name, content in ((extension, text.encode()), ("png", png(number))):
                member = tarfile.TarInfo(f"part.1/{number - numbers.start:04}.{name}")
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))


def numbered(number: int) -> str:
    return str(number % 12)


@pytest.mark.parametrize("pattern", ["pets-{}-000{}.tar", "{}/{}.tar.gz"])
def test_shards_keep_their_splits_and_class_numbers(pattern):
    write_shard(pattern.format("train", 0), TRAIN[:25])
    write_shard(pattern.format("train", 1), TRAIN[25:])
    write_shard(pattern.format("val", 0), VALIDATION)
    write_shard(pattern.format("test", 0), TEST)
    for _ in ("indexing", "cached"):
        corpus = AutoData(path=".").open()
        assert read(corpus, numbered) == (set(TRAIN), set(VALIDATION))
    assert corpus.info.label_names == tuple(map(str, range(12))) and holds_images(".")

    named = ImagesData(path=pattern.format("train", "*"), validation_path=pattern.format("test", 0)).open()
    assert read(named, numbered) == (set(TRAIN), set(TEST))


def test_shards_are_read_from_a_bucket():
    write_shard("train-0.tar", TRAIN, lambda number: ("json", json.dumps({"label": NAMES[number % 3]})))
    write_shard("val-0.tar", VALIDATION, lambda number: ("json", json.dumps({"label": NAMES[number % 3]})))
    with new_bucket() as bucket:
        url = bucket.put_folder("pets", Path())
        assert holds_images(url)
        corpus = ImagesData(path=url).fetched().open()
    assert read(corpus) == (set(TRAIN), set(VALIDATION))
    assert corpus.info.sha256 == ImagesData(path=".").open().info.sha256


def test_shards_with_other_labels_need_their_name():
    write_shard("0.tar", TRAIN, lambda number: ("txt", NAMES[number % 3] if number else ""))
    with pytest.raises(DataError, match="no labeled images"):
        ImagesData(path="0.tar").open()
    corpus = ImagesData(path="0.tar", label_column="txt").open()
    assert set.union(*read(corpus)) == set(TRAIN[1:]) and corpus.info.loss.unusable == 1


@pytest.mark.parametrize("length", [20 * 2048, 20 * 2048 + 100, 20 * 2048 + 1540])
def test_a_truncated_shard_is_refused_also_between_samples(length):
    write_shard("0.tar", TRAIN)
    write("0.tar", Path("0.tar").read_bytes()[:length])
    with pytest.raises(DataError, match="damaged or incomplete"):
        ImagesData(path=".").open()


def test_a_range_of_shards_gets_the_glob_that_works():
    write_shard("a-00.tar", TRAIN)
    with pytest.raises(DataError) as caught:
        ImagesData(path="a-{00..00}.tar").open()
    (pattern,) = shlex.split(caught.value.next_step.rpartition(": ")[2])
    assert find_dataset_files(pattern).layout == "images"
    assert np.unique(ImagesData(path=pattern).open().train.labels).size == 12
