"""Image sources: IDX files and class folders."""

import builtins
import gzip
import struct
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.section import choose
from trainingkit.data import SOURCES, Corpus
from trainingkit.data.images import pixels


def open_data(**table) -> Corpus:
    return choose(SOURCES, {"kind": "images"} | table, field="data").open()


def idx(values: np.ndarray) -> bytes:
    """Encode a uint8 array in the IDX format of MNIST."""
    return bytes([0, 0, 8, values.ndim]) + struct.pack(f">{values.ndim}I", *values.shape) + values.tobytes()


def write_idx(folder: Path, part: str, n: int, seed: int, packed: bool = False) -> tuple[np.ndarray, np.ndarray]:
    rng = np.random.default_rng(seed)
    images = rng.integers(0, 256, (n, 7, 5), dtype=np.uint8)
    labels = (np.arange(n) % 4).astype(np.uint8)
    for stem, values in ((f"{part}-images-idx3-ubyte", images), (f"{part}-labels-idx1-ubyte", labels)):
        content = gzip.compress(idx(values)) if packed else idx(values)
        (folder / (stem + ".gz" * packed)).write_bytes(content)
    return images, labels


@pytest.mark.parametrize("packed", [False, True])
def test_idx_files_give_normalised_images(tmp_path: Path, packed: bool) -> None:
    images, labels = write_idx(tmp_path, "train", 20, 1, packed)
    held, _ = write_idx(tmp_path, "t10k", 6, 2, packed)
    corpus = open_data(path=str(tmp_path), validation_path=str(tmp_path), mean=[0.25], std=[0.125])
    assert corpus.info.image_shape == (1, 7, 5) and corpus.info.classes == 4 and corpus.info.task == "images"
    assert (corpus.info.train_samples, corpus.info.validation_samples) == (20, 6)
    sample = corpus.train.sample(3)
    assert sample["pixel_values"].dtype == np.float32 and sample["labels"].dtype == np.int64
    assert sample["labels"].shape == () and sample["labels"] == labels[3]
    np.testing.assert_allclose(sample["pixel_values"][0], (images[3] / 255 - 0.25) / 0.125, rtol=1e-5, atol=1e-6)
    plain = open_data(path=str(tmp_path), validation_path=str(tmp_path)).validation.sample(5)["pixel_values"]
    np.testing.assert_allclose(plain[0], held[5] / 127.5 - 1, rtol=1e-5, atol=1e-6)


def test_idx_dataset_without_test_files_holds_out_training_images(tmp_path: Path) -> None:
    images, _ = write_idx(tmp_path, "train", 40, 1)
    corpus = open_data(path=str(tmp_path), validation_share=0.25)
    assert (len(corpus.train), len(corpus.validation)) == (30, 10) and "random share" in corpus.info.notes[0]
    sides = [side.sample(i)["pixel_values"] for side in (corpus.train, corpus.validation) for i in range(len(side))]
    assert len({values.tobytes() for values in sides}) == len(images)


def write_class_folders(root: Path, sizes=((6, 4),), mode: str = "RGB") -> None:
    for number, name in enumerate(("cat", "dog", "emu")):
        (root / name).mkdir(parents=True)
        for i in range(12):
            size = sizes[i % len(sizes)]
            Image.new(mode, size, 80 * number + i if mode == "L" else (80 * number, i, 7)).save(
                root / name / f"{i}.png"
            )


def test_class_folders_give_images(tmp_path: Path) -> None:
    write_class_folders(tmp_path)
    (tmp_path / "README.txt").write_text("no image")
    corpus = open_data(path=str(tmp_path), validation_share=0.2, mean=[0.0], std=[1.0])
    assert corpus.info.image_shape == (3, 4, 6) and corpus.info.classes == 3
    assert len(corpus.train) + len(corpus.validation) == 36 and len(corpus.validation) > 0
    assert "1 files were skipped because they are not images in a class folder: 1 .txt." in corpus.info.notes
    for i in range(len(corpus.train)):
        sample = corpus.train.sample(i)
        assert sample["pixel_values"].shape == (3, 4, 6)
        assert round(float(sample["pixel_values"][0, 0, 0]) * 255) == 80 * int(sample["labels"])


def test_images_in_the_val_folder_become_the_validation_split(tmp_path: Path) -> None:
    write_class_folders(tmp_path / "train", mode="L")
    write_class_folders(tmp_path / "val", mode="L")
    corpus = open_data(path=str(tmp_path))
    assert (len(corpus.train), len(corpus.validation)) == (36, 36) and corpus.info.image_shape == (1, 4, 6)
    assert [int(corpus.validation.sample(i)["labels"]) for i in (0, 12, 24)] == [0, 1, 2]


def test_images_of_other_sizes_are_resized_with_a_note(tmp_path: Path) -> None:
    write_class_folders(tmp_path, sizes=((6, 4), (6, 4), (8, 8)))
    corpus = open_data(path=str(tmp_path))
    assert corpus.info.image_shape == (3, 4, 6) and "12 of 36 are resized" in " ".join(corpus.info.notes)
    assert {corpus.train.sample(i)["pixel_values"].shape for i in range(len(corpus.train))} == {(3, 4, 6)}
    resized = open_data(path=str(tmp_path), image_size=10, channels=1)
    assert resized.info.image_shape == (1, 10, 10)
    assert {resized.train.sample(i)["pixel_values"].shape for i in range(len(resized.train))} == {(1, 10, 10)}


def truncate_file(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-30])


def corrupt_png_data(path: Path) -> None:
    content = path.read_bytes()
    start = content.index(b"IDAT") + 4
    path.write_bytes(content[:start] + bytes(8) + content[start + 8 :])


def write_16bit_image(path: Path) -> None:
    Image.fromarray(np.arange(24, dtype=np.uint16).reshape(4, 6) * 2000).save(path)


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (truncate_file, "damaged"),
        (corrupt_png_data, "damaged"),
        (write_16bit_image, "scale it to 8 bits"),
        (lambda path: path.write_text("<html>"), "not an image"),
    ],
)
def test_images_that_cannot_be_used_are_found_at_the_start(tmp_path: Path, damage, said: str) -> None:
    write_class_folders(tmp_path)
    damage(tmp_path / "dog" / "3.png")
    corpus = open_data(path=str(tmp_path))
    assert corpus.info.train_samples + corpus.info.validation_samples == 35
    assert any(said in note and "dog/3.png" in note for note in corpus.info.notes)
    assert [corpus.train.sample(i) for i in range(len(corpus.train))]
    for path in (tmp_path / "dog").iterdir():
        damage(path)
    with pytest.raises(DataError, match=r"'dog' can be used[\s\S]*dog/"):
        open_data(path=str(tmp_path))


def test_truncated_image_is_detected_without_full_decoding(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(pixels, "FULL_DECODE_MAX_BYTES", 0)
    write_class_folders(tmp_path)
    truncate_file(tmp_path / "cat" / "0.png")
    assert any("damaged" in note and "cat/0.png" in note for note in open_data(path=str(tmp_path)).info.notes)


@pytest.mark.parametrize(
    ("train", "held"),
    [
        ("Train", "Test"),
        ("training_set", "test_set"),
        ("TRAINING", "Val"),
        ("pets/training_set/training_set", "pets/test_set/test_set"),
        ("train", "dev"),
    ],
)
def test_split_folders_are_recognized_under_common_names(tmp_path: Path, train: str, held: str) -> None:
    write_class_folders(tmp_path / train)
    write_class_folders(tmp_path / held)
    (tmp_path / held / "cat" / "0.png").unlink()
    if "test" in held.lower():
        info = open_data(path=str(tmp_path)).info
        assert (info.train_samples + info.validation_samples, info.classes) == (36, 3)
        info = open_data(path=str(tmp_path), validation_path=str(tmp_path / held)).info
    else:
        info = open_data(path=str(tmp_path)).info
    assert (info.train_samples, info.validation_samples, info.classes) == (36, 35, 3)


def test_top_level_folder_names_the_class(tmp_path: Path) -> None:
    write_class_folders(tmp_path)
    for name, below in (("cat", "more"), ("dog", "old/2019")):
        (tmp_path / name / below).mkdir(parents=True)
        Image.new("RGB", (6, 4)).save(tmp_path / name / below / "x.png")
    info = open_data(path=str(tmp_path)).info
    assert info.classes == 3 and "first folder names the class" in " ".join(info.notes)


def test_ambiguous_nested_class_folders_are_refused(tmp_path: Path) -> None:
    write_class_folders(tmp_path / "part1")
    write_class_folders(tmp_path / "part2")
    with pytest.raises(DataError, match="not clear which folders name the classes"):
        open_data(path=str(tmp_path))


@pytest.mark.parametrize("kind", ["exif", "xmp"])
def test_mixed_images_become_rgb_and_follow_their_orientation_tag(tmp_path: Path, kind: str) -> None:
    write_class_folders(tmp_path, mode="L")
    exif = Image.Exif()
    exif[0x0112] = 6
    sideways = Image.new("RGB", (4, 6), (255, 0, 0))
    sideways.paste((0, 0, 255), (0, 0, 4, 3))
    tag = exif if kind == "exif" else b'<x:xmpmeta><rdf:Description tiff:Orientation="6"/></x:xmpmeta>'
    sideways.save(tmp_path / "cat" / "a.jpg", quality=100, subsampling=0, **{kind: tag})
    corpus = open_data(path=str(tmp_path), mean=[0.0], std=[1.0])
    assert corpus.info.image_shape == (3, 4, 6) and not corpus.info.notes
    samples = [side.sample(i) for side in (corpus.train, corpus.validation) for i in range(len(side))]
    photo = next(each["pixel_values"] for each in samples if np.ptp(each["pixel_values"], axis=0).max() > 0.5)
    assert photo[2, :, 5].min() > 0.6 and photo[2, :, 0].max() < 0.4  # what was on top is on the right


def corrupt_magic_number(folder: Path) -> None:
    path = folder / "train-images-idx3-ubyte"
    path.write_bytes(b"\1" + path.read_bytes()[1:])


def truncate_images(folder: Path) -> None:
    path = folder / "train-images-idx3-ubyte"
    path.write_bytes(path.read_bytes()[:-1])


def write_too_few_labels(folder: Path) -> None:
    (folder / "train-labels-idx1-ubyte").write_bytes(idx(np.zeros(3, np.uint8)))


def delete_labels(folder: Path) -> None:
    (folder / "train-labels-idx1-ubyte").unlink()


def empty_image_file(folder: Path) -> None:
    (folder / "train-images-idx3-ubyte").write_bytes(b"")


@pytest.mark.parametrize(
    ("damage", "problem"),
    [
        (corrupt_magic_number, "IDX file is invalid or truncated"),
        (truncate_images, "IDX file is invalid or truncated"),
        (empty_image_file, "IDX file is invalid or truncated"),
        (write_too_few_labels, "do not match"),
        (delete_labels, "IDX file is missing"),
    ],
)
def test_damaged_idx_files_are_explained(tmp_path: Path, damage, problem: str) -> None:
    write_idx(tmp_path, "train", 20, 1)
    damage(tmp_path)
    with pytest.raises(DataError, match=problem) as caught:
        open_data(path=str(tmp_path))
    assert None not in (caught.value.field, caught.value.found, caught.value.expected, caught.value.next_step)


def test_a_damaged_gz_is_explained(tmp_path: Path) -> None:
    write_idx(tmp_path, "train", 20, 1, packed=True)
    path = tmp_path / "train-images-idx3-ubyte.gz"
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 255
    path.write_bytes(content)
    with pytest.raises(DataError, match="IDX file is invalid or truncated"):
        open_data(path=str(tmp_path))


def test_bad_settings_are_explained(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="nothing at this path"):
        open_data(path=str(tmp_path / "none"))
    write_class_folders(tmp_path)
    with pytest.raises(ConfigError, match="normalization values are invalid") as caught:
        open_data(path=str(tmp_path), mean=[0.1, 0.2])
    assert caught.value.field == "data.mean" and caught.value.expected == "1 or 3 numbers"
    with pytest.raises(ConfigError, match="normalization values are invalid"):
        open_data(path=str(tmp_path), std=[0.0])


def test_missing_pillow_gives_an_install_hint(tmp_path: Path, monkeypatch) -> None:
    write_class_folders(tmp_path)
    real = builtins.__import__

    def import_without_pillow(name: str, *args, **kwargs):
        if name == "PIL":
            raise ImportError("No module named 'PIL'")
        return real(name, *args, **kwargs)

    monkeypatch.setattr(builtins, "__import__", import_without_pillow)
    with pytest.raises(DataError, match="pip install pillow"):
        open_data(path=str(tmp_path))


@pytest.mark.parametrize(
    ("below", "rename"),
    [
        ("raw", lambda name: name),  # as torchvision lays it out
        ("gzip", lambda name: f"emnist-letters-{name}".replace("t10k", "test")),
        ("", lambda name: name.replace("-idx", ".idx") + ".gz"),  # unpacked by the browser, which kept the name
    ],
)
def test_idx_files_are_found_under_other_names_and_in_subfolders(tmp_path: Path, below: str, rename) -> None:
    place = tmp_path / below
    place.mkdir(exist_ok=True)
    for part, count in (("train", 20), ("t10k", 6)):
        write_idx(place, part, count, 1)
    for path in list(place.iterdir()):
        path.rename(place / rename(path.name))
    info = open_data(path=str(tmp_path)).info
    assert (info.train_samples, info.validation_samples) == (19, 1)
    info = open_data(path=str(tmp_path), validation_path=str(tmp_path)).info
    assert (info.train_samples, info.validation_samples) == (20, 6)
