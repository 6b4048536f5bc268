"""Turn the labeled images of both splits into a corpus, whatever layout they were found in."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from trainingkit.core.datainfo import DataInfo, DataLoss
from trainingkit.core.errors import DataError
from trainingkit.core.units import format_names
from trainingkit.data.contract import Corpus
from trainingkit.data.files import DataFile, digest_files, files_cache_key, sampled_digest_notes
from trainingkit.data.images import pixels
from trainingkit.data.images.source import EncodedImages, ImageFile
from trainingkit.data.read_files import note_read


@dataclass(frozen=True, slots=True)
class LabeledImage:
    """An image and its enclosing folders, starting with the class folder. A label from elsewhere counts as a folder."""

    stored: ImageFile
    folders: tuple[str, ...]

    @property
    def name(self) -> str:
        """Its path within the dataset."""
        return self.stored.file.name

    @property
    def label(self) -> str:
        """The name of its class."""
        return self.folders[0]


@dataclass(frozen=True)
class Listing:
    """The images that a layout has, before any of them is opened.

    Args:
        name: That of the dataset.
        classes: The names of the classes, by label.
        containers: The tables or archives that are read besides the image files.
        unread: For each reason, the images that are lost to training.
        warnings, notes: See `DataInfo`.
    """

    name: str
    train: list[LabeledImage]
    validation: list[LabeledImage]
    classes: list[str]
    containers: Sequence[DataFile] = ()
    unread: dict[str, list[str]] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()


def open_listing(
    listing: Listing, mean: Sequence[float], std: Sequence[float], *, channels: int | None, image_size: int | None
) -> Corpus:
    """Check all images. Unusable ones are skipped, listed in a warning, and counted in `info.loss`.

    Raises:
        DataError: If a class or a split has no usable image.
    """
    images = listing.train + listing.validation
    headers = _scan(images, listing.containers)
    names = [image.name for image in images]
    count = len(listing.train)
    pixels.require_usable([image.label for image in listing.train], names[:count], headers[:count], "data.path")
    loss = pixels.unusable_images(names, headers)
    unusable = {image for image, header in zip(images, headers, strict=True) if header.problem}
    splits = [[image for image in split if image not in unusable] for split in (listing.train, listing.validation)]
    if not all(splits):
        raise DataError(
            "No image of the training or of the validation split can be used.",
            field="data.path",
            found=" ".join(loss.causes),
            expected="images that pillow can read",
            next_step="Fetch the images again.",
        )

    usable_headers = [header for header in headers if not header.problem]
    common = pixels.common_shape(usable_headers, channels=channels, image_size=image_size)
    normalizer = pixels.Normalizer(mean, std, common.shape[0])
    labels = {name: label for label, name in enumerate(listing.classes)}
    train, validation = (
        EncodedImages([each.stored for each in split], [labels[each.label] for each in split], common.shape, normalizer)
        for split in splits
    )
    files = [image.stored.file for split in splits for image in split if image.stored.start is None]
    used = sorted([*files, *listing.containers], key=lambda file: file.name)
    note_read(file.path for file in used)
    warnings = (*listing.warnings, *loss.causes, *common.notes)
    info = DataInfo(
        listing.name,
        "images",
        digest_files(used),
        "not stated",
        len(train),
        len(validation),
        classes=len(labels),
        label_names=tuple(labels),
        image_shape=common.shape,
        notes=(*warnings, *listing.notes, *sampled_digest_notes(used)),
        warnings=warnings,
        loss=_with_unread(loss, listing.unread),
    )
    return Corpus(train, validation, info)


def _scan(images: Sequence[LabeledImage], containers: Sequence[DataFile]) -> list[pixels.ImageHeader]:
    stored = [image.stored for image in images]
    key = files_cache_key([*(each.file for each in stored if each.start is None), *containers])
    key += "".join(f"\n{each.file.name}" for each in stored if each.start is not None)
    return pixels.scan_headers([each.open for each in stored], key, sum(each.file.n_bytes for each in stored))


def _with_unread(loss: DataLoss, unread: dict[str, list[str]]) -> DataLoss:
    count = sum(map(len, unread.values()))
    causes = [f"{len(names)} images {reason}: {format_names(names, 3)}." for reason, names in unread.items() if names]
    return replace(loss, total=loss.total + count, unusable=loss.unusable + count, causes=(*causes, *loss.causes))
