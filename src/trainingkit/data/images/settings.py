"""The settings that all kinds of data with images share, and the augmentation that they select."""

from __future__ import annotations

import importlib
import json
from dataclasses import replace
from typing import Literal, cast, get_args

from pydantic import Field

from trainingkit.core.errors import ConfigError, DataError
from trainingkit.core.section import Section
from trainingkit.data.contract import Corpus
from trainingkit.data.images.augmentation import MAX_PADDED_SIDE, AugmentedImages
from trainingkit.data.images.source import Images

Method = Literal["crop", "flip", "trivial", "mixup", "cutmix"]
PHOTOS = "photos"
PHOTO_LABEL_SMOOTHING = 0.1


class AugmentationSettings(Section):
    """The keys of [data] that change training images and their labels."""

    augment: list[Method] | Literal["photos"] | None = Field(
        default=None,
        description="random changes to training images; 'photos': all of them, with label smoothing and averaged "
        "weights; 'trivial' and 'photos' need torchvision",
    )
    label_smoothing: float | None = Field(
        default=None,
        ge=0,
        lt=1,
        description="share of a training image's label that is spread over all classes; default: 0.1 for 'photos'",
    )

    @property
    def methods(self) -> tuple[str, ...]:
        """The random changes that `augment` stands for."""
        return get_args(Method) if self.augment == PHOTOS else tuple(self.augment or ())

    @property
    def smoothing(self) -> float:
        """The label smoothing in effect."""
        if self.label_smoothing is None:
            return PHOTO_LABEL_SMOOTHING if self.augment == PHOTOS else 0.0
        return self.label_smoothing

    def augmented(self, corpus: Corpus) -> Corpus:
        """Return the corpus with these changes to its training images.

        Raises:
            DataError: If they need torchvision, and it cannot be imported.
        """
        if not self.methods and not self.smoothing:
            return corpus
        info = corpus.info
        assert info.classes is not None
        if "trivial" in self.methods:
            self._require_torchvision()
        source = cast(Images, corpus.train)
        is_small = source.stored_side <= MAX_PADDED_SIDE
        train = AugmentedImages(source, self.methods, is_small, info.classes, self.smoothing)
        return replace(corpus, train=train).with_info(has_soft_labels=train.has_soft_labels or None)

    def refuse_image_settings(self) -> None:
        """Raise ConfigError if a key for images is set. Call this for other data."""
        for key in ImageSettings.model_fields:
            if value := getattr(self, key, None):
                problem = f"`data.{key}` applies only to images."
                raise ConfigError(problem, field=f"data.{key}", found=value, next_step="Remove it.")

    def _require_torchvision(self) -> None:
        try:
            importlib.import_module("trainingkit.data.images.torchvision_transforms")
        except (ImportError, RuntimeError) as error:  # A build for another PyTorch raises the latter.
            others = json.dumps([method for method in self.methods if method != "trivial"])
            rest = f" --set data.label_smoothing={self.smoothing:g} --set schedule.average_weights=true"
            raise DataError(
                "This augmentation needs torchvision, which cannot be imported.",
                field="data.augment",
                found=str(error),
                expected="the build of torchvision that matches the installed PyTorch",
                next_step="Run `pip install torchvision`. To train without TrivialAugment instead, use: "
                f"--set 'data.augment={others}'{rest if self.augment == PHOTOS else ''}",
            ) from error


class ImageSettings(AugmentationSettings):
    """The keys of the kinds that read image files."""

    labels: str | None = Field(
        default=None,
        min_length=1,
        description="table below `path` with the class of each image, or 'names' for file names such as cat.12.jpg; "
        "default: class folders, or else the tables that list the images",
    )
