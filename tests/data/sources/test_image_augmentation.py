"""Augmented images are windows of the original, possibly mirrored, and depend only on the index and the epoch."""

import numpy as np
import pytest
from PIL import Image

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
