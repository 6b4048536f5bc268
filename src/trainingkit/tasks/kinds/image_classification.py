"""Image classification with the model's own image processor."""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

import numpy as np

from trainingkit.data.contract import Corpus, Sample
from trainingkit.data.images.folders import LABEL_ADVICE
from trainingkit.data.images.idx import ImageArray
from trainingkit.data.images.pixels import WHOLE, View, import_pillow
from trainingkit.data.images.settings import AugmentationSettings
from trainingkit.data.images.source import EncodedImages, Images
from trainingkit.tasks.overview import class_lines, name_list, overview_line
from trainingkit.tasks.pretrained import json_digest
from trainingkit.tasks.registry import TASKS, Task, TaskInput


@TASKS.register("image_classification")
class ImageClassification(Task):
    """Reads image files, WebDataset shards, IDX files, or a table with an image column."""

    model_class = "AutoModelForImageClassification"
    architectures = ("ForImageClassification",)
    families = ("vision",)
    settings = ("label_column",)

    def prepare(self, data: TaskInput) -> Corpus:
        """Resize, crop and normalize images as in pretraining, unless the recipe sets `mean`, `std` or `image_size`."""
        column = getattr(data.source, "image_column", None)
        if data.files.layout != "images" and column is None:
            raise data.unsuitable_error(
                "image classification",
                "one folder of images per class, or a dataset with an image column",
                "Point data.path at images, or choose a language model.",
            )
        import_pillow()
        plain = data.source.model_copy(update=dict.fromkeys(AugmentationSettings.model_fields)).open()
        channels = getattr(data.model.config, "num_channels", 3)
        processor = _image_processor(data, channels)
        classes = plain.info.label_names or tuple(map(str, range(plain.info.classes or 0)))
        if len(classes) < 2:
            raise data.unsuitable_error("image classification", "at least two classes", LABEL_ADVICE)
        names = data.model.label_names if sorted(data.model.label_names) == sorted(classes) else classes
        positions = {name: label for label, name in enumerate(names)}
        labels = range(len(classes)) if names is classes else [positions[name] for name in classes]
        train, validation = (
            ProcessedImages(cast(Images, split), processor, channels, labels)
            for split in (plain.train, plain.validation)
        )
        first = train.sample(0)
        shape = first["pixel_values"].shape
        normalization = [getattr(processor, f"image_{key}", None) for key in ("mean", "std")]
        corpus = Corpus(train, validation, plain.info, processor).with_info(
            label_names=tuple(names),
            classes=len(names),
            image_shape=shape,
            tokenizer_sha256=json_digest([shape, *normalization]),
            notes=_without_resizing(plain.info.notes),
            warnings=_without_resizing(plain.info.warnings),
        )
        corpus = cast(AugmentationSettings, data.source).augmented(corpus)
        layout = f"images in the column {column!r}" if column else "image files"
        return corpus.with_overview(
            overview_line("format", f"{layout}, prepared by the model's {type(processor).__name__}"),
            overview_line("images", f"{len(train)} for training, {len(validation)} for validation"),
            overview_line("classes", name_list(names)),
            *class_lines(f"image of {' x '.join(map(str, shape))}", names[int(first["labels"])]),
        )


@dataclass(frozen=True, eq=False)
class ProcessedImages(Images):
    """Applies an image processor to the `original` images of a source. `labels` maps its labels to the model's."""

    source: Images
    processor: Any
    model_channels: int
    labels: Sequence[int]

    def __len__(self) -> int:
        return len(self.source)

    @property
    def channels(self) -> int:
        """The number of channels that the model takes."""
        return self.model_channels

    @property
    def view(self) -> View:
        """An image's own proportions, and no fewer pixels than the processor resizes it to."""
        if not getattr(self.processor, "do_resize", False):
            return WHOLE
        return View(min_side=max(side for side in dict(self.processor.size).values() if side))

    @property
    def stored_side(self) -> int:
        """The longer side of the source's images."""
        return self.source.stored_side

    def original(self, index: int, channels: int, view: View = WHOLE) -> tuple[np.ndarray, int]:
        """Return the source's pixels and label."""
        if view.box is not None and view.min_side is None:  # The processor may not bring crops to one size.
            view = replace(view, size=self.source.view.size)
        return self.source.original(index, channels, view)

    def to_sample(self, pixels: np.ndarray, label: int) -> Sample:
        """Return `pixel_values` ([C, H, W] float32) and `labels`."""
        processed = self.processor(np.atleast_3d(pixels).copy(), input_data_format="channels_last")["pixel_values"][0]
        return {"pixel_values": np.asarray(processed, np.float32), "labels": np.array(self.labels[label], np.int64)}


def with_plain_processor(corpus: Corpus) -> Corpus:
    """Attach an image processor that prepares images as a plain source does, so that the export has the right one."""
    images = corpus.validation
    # IDX files can be trained on without pillow, but transformers has no processor without it.
    if not isinstance(images, EncodedImages | ImageArray) or importlib.util.find_spec("PIL") is None:
        return corpus
    import transformers

    assert corpus.info.image_shape is not None
    channels, height, width = corpus.info.image_shape
    # transformers 5 names the processors that need no torchvision differently.
    processor_class = getattr(transformers, "ViTImageProcessorPil", None) or transformers.ViTImageProcessor
    processor = processor_class(
        size={"height": height, "width": width},
        resample=import_pillow().Resampling.BICUBIC,
        image_mean=np.broadcast_to(images.normalizer.mean, channels).tolist(),
        image_std=np.broadcast_to(images.normalizer.std, channels).tolist(),
    )
    return replace(corpus, preprocessor=processor)


def _image_processor(data: TaskInput, channels: int) -> Any:
    changed = data.source.model_dump(exclude_defaults=True)
    overrides: dict[str, Any] = {
        f"image_{key}": changed[key] * channels if len(changed[key]) == 1 else changed[key]
        for key in ("mean", "std")
        if key in changed
    }
    if size := changed.get("image_size"):
        defaults = data.model.image_processor().to_dict()
        sizes = {key: dict(defaults[key]) for key in ("size", "crop_size") if defaults.get(key)}
        overrides |= {key: {side: size for side, value in sides.items() if value} for key, sides in sizes.items()}
    return data.model.image_processor(**overrides)


def _without_resizing(notes: Sequence[str]) -> tuple[str, ...]:
    """Drop the notes about resizing and converting images, because the model's image processor does that instead."""
    return tuple(note for note in notes if "data.image_size" not in note)
