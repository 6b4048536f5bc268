"""Augmented images are windows of the original, possibly mirrored, and depend only on the index and the epoch."""

import shlex
import sys

import numpy as np
import pytest
import torch
from PIL import Image, ImageOps

from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import DataError
from trainingkit.data.images.pixels import View, to_array
from trainingkit.data.loader import HostLoader, Loader
from trainingkit.data.sources.images import ImagesData

EPOCHS = 12


def open_ramps(folder, side, augment):
    """Open images whose red and green values are a pixel's row and column, counted from 1."""
    rows, columns = np.indices((side, side)) + 1
    picture = Image.fromarray(np.dstack([rows, columns, 0 * rows]).astype(np.uint8))
    for number in range(12):
        (folder / "ab"[number % 2]).mkdir(exist_ok=True)
        picture.save(folder / "ab"[number % 2] / f"{number}.png")
    return ImagesData(path=str(folder), augment=augment, mean=[0.0], std=[1 / 255], validation_share=0.3).open()


def read_epochs(corpus):
    return [corpus.train.sample_in_epoch(0, epoch)["pixel_values"].round() for epoch in range(EPOCHS)]


def test_small_images_are_shifted_and_flipped_and_validation_is_unchanged(tmp_path):
    corpus = open_ramps(tmp_path, 16, ["crop", "flip"])
    original = corpus.validation.sample(0)["pixel_values"].round()
    padded = np.pad(original, [(0, 0), (2, 2), (2, 2)])
    windows = [padded[:, top : top + 16, left : left + 16] for top in range(5) for left in range(5)]
    allowed = [view.tobytes() for window in windows for view in (window, window[..., ::-1])]

    found = [allowed.index(pixels.tobytes()) for pixels in read_epochs(corpus)]
    assert len(set(found)) > EPOCHS / 2 and {position % 2 for position in found} == {0, 1}
    assert not hasattr(corpus.validation, "sample_in_epoch")


def test_large_images_are_cropped_and_rescaled(tmp_path):
    areas = []
    for rows, columns, _ in read_epochs(open_ramps(tmp_path, 200, ["crop"])):
        assert rows.shape == (200, 200) and columns[0, 0] < columns[0, -1]
        areas.append((np.ptp(rows) + 1) * (np.ptp(columns) + 1) / 200**2)
    assert 0.33 < min(areas) < 0.6 < max(areas) <= 1


@pytest.mark.parametrize("is_per_host", [False, True])
def test_loaders_augment_each_epoch_anew_and_resume_exactly(tmp_path, is_per_host):
    source = open_ramps(tmp_path, 16, ["crop", "flip"]).train

    def create_loader():
        options = {"batch_size": len(source), "seed": 0, "threads": 0}
        if is_per_host:
            return HostLoader(source, local_rank=0, local_world_size=1, **options)
        return Loader(source, **options)

    loader = create_loader()
    first = next(loader)["pixel_values"]
    resumed = create_loader()
    resumed.load_state_dict(loader.state_dict())
    second = next(loader)["pixel_values"]
    assert second.equal(next(resumed)["pixel_values"])
    assert {image.numpy().tobytes() for image in first} != {image.numpy().tobytes() for image in second}


def open_shades(folder, **settings):
    """Open ten classes of plain images, each with its own channel values."""
    for number in range(30):
        (folder / str(number % 10)).mkdir(exist_ok=True)
        Image.new("RGB", (80, 80), (25 * (number % 10), 0, 0)).save(folder / str(number % 10) / f"{number}.png")
    return ImagesData(path=str(folder), mean=[0.0], std=[25 / 255], **settings).open()


@pytest.mark.parametrize("method", ["mixup", "cutmix"])
def test_soft_labels_give_each_class_its_share_of_the_pixels(tmp_path, method):
    corpus = open_shades(tmp_path, augment=["crop", method], label_smoothing=0.2)
    mixed = 0
    for epoch in range(60):
        sample = corpus.train.sample_in_epoch(epoch % len(corpus.train), epoch)
        shares = (sample["labels"] - 0.02) / 0.8
        assert shares.sum() == pytest.approx(1, abs=1e-5) and shares.min() > -1e-6
        assert sample["pixel_values"][0].mean() == pytest.approx(shares @ np.arange(10), abs=1e-3)
        mixed += shares.max() < 0.9999
    assert 10 < mixed < 40
    assert corpus.info.has_soft_labels and corpus.validation.sample(0)["labels"].dtype == np.int64


def write_photo(path, orientation, size=(1603, 1205)):
    coarse = np.random.default_rng(0).integers(0, 256, (30, 40, 3), dtype=np.uint8)
    exif = Image.Exif()
    exif[0x0112] = orientation
    Image.fromarray(coarse).resize(size).save(path, quality=90, exif=exif)


@pytest.mark.parametrize("orientation", [1, 3, 6])
def test_a_large_jpeg_is_decoded_at_a_reduced_size_with_nearly_the_same_result(tmp_path, orientation):
    write_photo(tmp_path / "photo.jpg", orientation)
    with Image.open(tmp_path / "photo.jpg") as picture:
        upright = ImageOps.exif_transpose(picture)
    with Image.open(tmp_path / "photo.jpg") as picture:
        pixels = to_array(picture, 3, View(size=(72, 64)))
        assert picture.size == (201, 151)
    assert np.abs(pixels - np.asarray(upright.resize((64, 72)), float)).mean() < 1.5
    with Image.open(tmp_path / "photo.jpg") as picture:
        assert to_array(picture, 3, View(min_side=64)).shape[:2] == tuple(
            round(side / 8) for side in upright.size[::-1]
        )


def read_with_readers(source, threads, resume_at):
    loader = Loader(source, 8, seed=0, threads=threads)
    batches = [next(loader) for _ in range(resume_at)]
    loader.close()
    resumed = Loader(source, 8, seed=0, threads=5 - threads)
    resumed.load_state_dict(loader.state_dict())
    batches += [next(resumed) for _ in range(6 - resume_at)]
    resumed.close()
    return [{name: values.numpy().tobytes() for name, values in batch.items()} for batch in batches]


def test_mixed_batches_do_not_depend_on_the_readers_or_on_a_resume(tmp_path):
    source = open_ramps(tmp_path, 80, ["crop", "flip", "mixup", "cutmix"]).train
    assert read_with_readers(source, 0, 6) == read_with_readers(source, 4, 2)


def test_photos_with_torchvision_are_exact_and_leave_the_global_generator_alone(tmp_path):
    pytest.importorskip("torchvision")
    source = open_ramps(tmp_path, 80, "photos").train
    state = torch.get_rng_state()
    assert read_with_readers(source, 0, 6) == read_with_readers(source, 4, 2)
    assert torch.get_rng_state().equal(state)


@pytest.mark.parametrize("channels", [1, 3])
def test_trivial_augment_is_that_of_torchvision(channels):
    transforms = pytest.importorskip("torchvision.transforms")
    from trainingkit.data.images.torchvision_transforms import trivial_augment

    pixels = np.random.default_rng(0).integers(0, 256, (20, 30, channels), dtype=np.uint8)
    reference = transforms.TrivialAugmentWide(interpolation=transforms.InterpolationMode.BILINEAR)
    for seed in range(50):
        torch.manual_seed(seed)
        np.testing.assert_array_equal(trivial_augment(pixels, seed), reference(Image.fromarray(pixels.squeeze())))


def test_photos_without_torchvision_give_the_setting_that_works(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "torchvision", None)
    monkeypatch.delitem(sys.modules, "trainingkit.data.images.torchvision_transforms", raising=False)
    with pytest.raises(DataError, match="needs torchvision") as caught:
        open_shades(tmp_path, augment="photos")
    settings = shlex.split(caught.value.next_step.rpartition("use: ")[2])[1::2]
    recipe = load_recipe("pretrain", [f"data.path={tmp_path}", *settings])
    assert recipe.averages_weights and recipe.data_section().open().info.has_soft_labels
