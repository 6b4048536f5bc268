"""`--share-data` sends the files that training reads, and a host with only these opens the same data."""

import contextlib
import io
import json
import random
import zipfile

import pytest

from support.kind_examples import SOURCE_EXAMPLES
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core.section import choose
from trainingkit.core.status import ignore_status
from trainingkit.data import SOURCES
from trainingkit.data.read_files import recording_reads
from trainingkit.launch.hosts.offer import serve_inputs
from trainingkit.launch.sharing.shared_data import fetch_data
from trainingkit.models import MODELS
from trainingkit.tasks import open_corpus

PRIVATE = b"not for the friend"
KEY = "data.path"
FILE_SOURCES = [name for name in SOURCES.names() if "path" in SOURCES.get(name).model_fields]


@pytest.fixture(autouse=True)
def empty_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def add_private_files(folder, outside):
    """Add a workbook, and a link to a scanned letter."""
    workbook = io.BytesIO()
    with zipfile.ZipFile(workbook, "w") as archive:
        archive.writestr("sheet", PRIVATE)
    (folder / "salaries.xlsx").write_bytes(workbook.getvalue())
    (outside / "letter.pdf").write_bytes(b"%PDF " + PRIVATE)
    (folder / "letter.pdf").symlink_to(outside / "letter.pdf")


def send(table, folder, open_data):
    """Open the data, and send it. Check that the copy is the same data, and return its files' contents by name."""
    with recording_reads() as read:
        original = open_data(choose(SOURCES, table, field="data")).info
    with contextlib.ExitStack() as stack:
        shared = serve_inputs({KEY: folder}, "127.0.0.1", stack, read)
        copy = fetch_data(shared.address, [KEY], max_bytes=10**8, show=ignore_status)[KEY]
    received = open_data(choose(SOURCES, table | {"path": str(copy)}, field="data")).info
    assert (received.sha256, received.train_samples) == (original.sha256, original.train_samples)
    return {path.relative_to(copy).as_posix(): path.read_bytes() for path in copy.rglob("*") if path.is_file()}


@pytest.mark.parametrize("kind", FILE_SOURCES)
def test_no_source_sends_a_file_that_it_does_not_read(tmp_path, kind):
    (tmp_path / "data").mkdir()
    table = {"kind": kind, "skip_unusable": True, **SOURCE_EXAMPLES[kind](tmp_path / "data")}
    folder = tmp_path / table["path"]
    add_private_files(folder, tmp_path)
    files = send(table, folder, lambda section: section.open())
    assert files and not any(PRIVATE in contents for contents in files.values())


def test_chats_are_sent_without_other_splits_subsets_or_text(tmp_path):
    folder = tmp_path / "chats"
    for subset in ("en", "de"):
        (folder / subset).mkdir(parents=True)
        for split in ("train", "validation", "test"):
            write_chats(folder / subset / f"{split}.jsonl")
    add_private_files(folder / "en", tmp_path)
    (folder / "en/notes.txt").write_bytes(PRIVATE)
    tiny_chat_model(tmp_path / "base")
    model = choose(MODELS, {"kind": "hf", "path": str(tmp_path / "base")}, field="model")
    table = {"kind": "auto", "path": str(folder), "subset": "en", "skip_unusable": True}
    files = send(table, folder, lambda section: open_corpus(section, model))
    assert files.keys() == {"en/train.jsonl", "en/validation.jsonl"}


def test_image_folder_is_sent_without_loose_photos_or_labels(tmp_path):
    image = pytest.importorskip("PIL.Image")
    folder = tmp_path / "pets"
    names = {f"{split}/{pet}/{n}.png" for split in ("train", "validation") for pet in ("cat", "dog") for n in range(3)}
    for name in (*names, "passport.png"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        image.frombytes("L", (4, 4), random.Random(name).randbytes(16)).save(folder / name)
    (folder / "train/cat/owners.json").write_text(json.dumps({"owner": PRIVATE.decode()}))
    table = {"kind": "images", "path": str(folder), "skip_unusable": True}
    assert send(table, folder, lambda section: section.open()).keys() == names
