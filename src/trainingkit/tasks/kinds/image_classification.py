"""Image classification with the model's own image processor."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np

from trainingkit.data.contract import Corpus, Sample
from trainingkit.data.images.augmentation import AugmentedImages
from trainingkit.data.images.pixels import import_pillow
from trainingkit.data.sources.images import ImagesData
from trainingkit.tasks.overview import class_lines, name_list, overview_line
from trainingkit.tasks.pretrained import json_digest
from trainingkit.tasks.registry import TASKS, Task, TaskInput


@TASKS.register("image_classification")
class ImageClassification(Task):
    """Reads one folder per class, IDX files, or a table with an image column."""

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
        plain = data.source.open()
        channels = getattr(data.model.config, "num_channels", 3)
        processor = _image_processor(data, channels)
        classes = plain.info.label_names or tuple(map(str, range(plain.info.classes or 0)))
        if len(classes) < 2:
            raise data.unsuitable_error("image classification", "at least two classes", "Add a folder for each class.")
        names = data.model.label_names if sorted(data.model.label_names) == sorted(classes) else classes
        positions = {name: label for label, name in enumerate(names)}
        labels = range(len(classes)) if names is classes else [positions[name] for name in classes]
        train, validation = (ProcessedImages(s, processor, channels, labels) for s in (plain.train, plain.validation))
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
        layout = f"images in the column {column!r}" if column else "image files"
        return corpus.with_overview(
            overview_line("format", f"{layout}, prepared by the model's {type(processor).__name__}"),
            overview_line("images", f"{len(train)} for training, {len(validation)} for validation"),
            overview_line("classes", name_list(names)),
            *class_lines(f"image of {' x '.join(map(str, shape))}", names[int(first["labels"])]),
        )


@dataclass(frozen=True, eq=False)
class ProcessedImages:
    """Applies an image processor to the `original` images of a source. `labels` maps its labels to the model's."""

    source: Any
    processor: Any
    channels: int
    labels: Sequence[int]

    def __len__(self) -> int:
        return len(self.source)

    def sample(self, index: int) -> Sample:
        """Return `pixel_values` ([C, H, W] float32) and `labels`."""
        return self._process(*self.source.original(index, self.channels))

    def sample_in_epoch(self, index: int, epoch: int) -> Sample:
        """Return a training sample, which `data.augment` changes in each epoch."""
        if not isinstance(self.source, AugmentedImages):
            return self.sample(index)
        return self._process(*self.source.augmented(index, self.channels, epoch))

    def _process(self, pixels: np.ndarray, label: int) -> Sample:
        processed = self.processor(np.atleast_3d(pixels).copy(), input_data_format="channels_last")["pixel_values"][0]
        return {"pixel_values": np.asarray(processed, np.float32), "labels": np.array(self.labels[label], np.int64)}


def with_plain_processor(corpus: Corpus, settings: ImagesData) -> Corpus:
    """Attach an image processor that prepares images as `settings` do, so that an export of a new model has one."""
    import transformers

    if settings.channels != 3 or settings.image_size is None:
        return corpus
    # transformers 5 names the processors that need no torchvision differently.
    processor_class = getattr(transformers, "ViTImageProcessorPil", None) or transformers.ViTImageProcessor
    processor = processor_class(
        size={"height": settings.image_size, "width": settings.image_size},
        resample=import_pillow().Resampling.BICUBIC,
        image_mean=np.broadcast_to(settings.mean, 3).tolist(),
        image_std=np.broadcast_to(settings.std, 3).tolist(),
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
