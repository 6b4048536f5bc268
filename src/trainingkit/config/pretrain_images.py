"""Derive the settings of `train pretrain` for a folder of labeled images.

Without `--model`, the model is a ResNet with two basic blocks per stage, as in ResNet-18. A given configuration is
adapted to the images' channels and size. The optimizer is Muon, with the rates of `sizing`.
"""

from __future__ import annotations

import json
import math
import re
import statistics
from collections.abc import Mapping
from typing import Any

from trainingkit.config import sizing
from trainingkit.config.schema import Recipe
from trainingkit.core import toml
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path
from trainingkit.core.section import check
from trainingkit.core.urls import is_url
from trainingkit.data.dataset_files import image_share, without_metadata
from trainingkit.data.images.augmentation import MAX_PADDED_SIDE
from trainingkit.data.images.folders import LABEL_ADVICE
from trainingkit.data.images.idx import find_idx_folder
from trainingkit.data.images.pixels import View
from trainingkit.data.images.webdataset import SHARD_SUFFIXES, holds_image_shards
from trainingkit.data.remote import list_files
from trainingkit.data.sources.images import ImagesData

MIN_IMAGE_SHARE = 0.95
"""A folder of documents may hold more pictures than text files, and is still a text corpus."""
_LABEL_TABLE = re.compile(r".*\.[ct]sv|metadata\.jsonl|.*(labels|annotations|boxes)\.txt", re.I)
MAX_DEFAULT_SIDE = 224
SIDE_MULTIPLE = 16
MEASURED_IMAGES = 32
EPOCHS = 30
PARAMETERS_PER_IMAGE = 20
DEFAULT_SIZES = (300_000, 11_000_000)
BATCH_SIZES = (32, 1024)
STEPS_PER_EPOCH = 400
"""The batch is chosen to give about this many steps, within `BATCH_SIZES`."""
MESH_MICRO_BATCH = 32
"""A split model does not size its micro-batches by memory, and the general default is too small for BatchNorm."""
MIN_PATCHES_PER_SIDE = 4
MAX_EVALUATIONS = 10
MAX_EVAL_SAMPLES = 2048
WARMUP_SHARE = 0.05
USUAL_WIDTH = 768
"""Stands in for the width of a model whose configuration names none."""


def holds_images(path: object) -> bool:
    """Return whether `data.path` is a local folder of IDX files, or holds hardly anything but images or shards."""
    if not isinstance(path, str):
        return False
    is_folder = not is_url(path) and user_path(path).is_dir()
    if is_folder and find_idx_folder(user_path(path)) is not None:
        return True
    if not (is_folder or is_url(path) or path.lower().endswith(SHARD_SUFFIXES)):
        return False
    files = list_files(path)
    if image_share(files) > 0.5:  # Tables beside so many images hold their labels.
        files = [file for file in files if not _LABEL_TABLE.fullmatch(file.path.name)]
    return image_share(without_metadata(files)) > MIN_IMAGE_SHARE or holds_image_shards(files)


def expand_for_images(
    own: toml.Table, given: Recipe, config: dict[str, Any] | None, size: int | None, *, uses_adamw: bool
) -> toml.Table:
    """Return the recipe's own settings, together with derived ones for everything that they leave open.

    Args:
        config: The configuration that `--model` names, or None for a ResNet.
        size: That ResNet's number of parameters, or None to derive it from the number of images.
        uses_adamw: Whether the recipe chooses AdamW instead of Muon.

    Raises:
        ConfigError, DataError: If a setting or the folder is invalid.
    """
    data, info = _prepare_data(given)
    if config is None:
        smallest, largest = DEFAULT_SIZES
        size = size or min(max(PARAMETERS_PER_IMAGE * info.train_samples, smallest), largest)
        config = resnet_config(size, info)
    fitted = _fit_to_images(config, info) | given.model.get("config", {})

    batch = given.batch.global_size or _batch_size(info)
    steps = given.run.steps or math.ceil((given.run.epochs or EPOCHS) * info.train_samples / batch)
    derived = {
        "model": {"kind": "hf", "from_scratch": True},
        "run": {} if given.run.steps else {"epochs": EPOCHS},
        "optimizer": _optimizer(fitted, batch, steps, uses_adamw=uses_adamw),
        "schedule": {
            "kind": "wsd",
            "warmup_steps": math.ceil(WARMUP_SHARE * steps),
            "decay_share": 0.5,
            "decay": "linear",
            "final": 0.0,
        },
        "eval": {"every": math.ceil(steps / MAX_EVALUATIONS), "samples": MAX_EVAL_SAMPLES},
    }
    model = {key: value for key, value in given.model.items() if key not in ("path", "revision")}
    model["config"] = json.dumps(fitted)
    expanded = toml.overlay(derived, own | {"model": model, "data": data})
    expanded.setdefault("batch", {})["global"] = batch  # `batch.size` only limits the micro-batches.
    if given.parallel.spreads:
        expanded["batch"].setdefault("size", MESH_MICRO_BATCH)
    return expanded


def _prepare_data(given: Recipe) -> tuple[dict[str, Any], DataInfo]:
    """Return the [data] table and the metadata of its images."""
    settings = dict(given.data)
    del settings["kind"]
    is_idx = find_idx_folder(user_path(str(settings["path"]))) is not None
    if not is_idx:
        settings.setdefault("channels", 3)  # transformers' pipelines convert every image to RGB.
    corpus = check(ImagesData, settings, field="data").fetched().open()
    info = corpus.info
    if (info.classes or 0) < 2:
        raise ConfigError(
            "Pretraining on images needs at least two classes.",
            field="data.path",
            found=str(settings["path"]),
            next_step=LABEL_ADVICE,
        )

    if not is_idx and "image_size" not in settings:
        settings["image_size"] = _choose_side(corpus.train)
        info = check(ImagesData, settings, field="data").fetched().open().info
    return {"kind": "images", **settings}, info


def _choose_side(images: Any) -> int:
    """Return the shorter side of a typical image, up to `MAX_DEFAULT_SIDE`."""
    indices = range(0, len(images), max(1, len(images) // MEASURED_IMAGES))
    sides = [min(images.original(index, 1, View(min_side=MAX_DEFAULT_SIDE))[0].shape[:2]) for index in indices]
    side = min(statistics.median_low(sides), MAX_DEFAULT_SIDE)
    if len(set(sides)) > 1 and side > SIDE_MULTIPLE:  # They are resized anyway, so let patches and strides divide them.
        side -= side % SIDE_MULTIPLE
    return side


def resnet_config(size: int, info: DataInfo) -> dict[str, Any]:
    """Return the config.json of a ResNet with about `size` parameters outside its classifier."""
    assert info.image_shape is not None
    # The stem already divides the resolution by four, so a fourth stage would see a single pixel of a small image.
    stages = 3 if max(info.image_shape[1:]) <= MAX_PADDED_SIDE else 4
    # A stage of width w has about 32 w^2 parameters, and the first one 36 w^2.
    per_square_width = 4 + 32 * sum(4**stage for stage in range(stages))
    width = max(8, 4 * round(math.sqrt(size / per_square_width) / 4))
    return {
        "model_type": "resnet",
        "architectures": ["ResNetForImageClassification"],
        "layer_type": "basic",
        "embedding_size": width,
        "hidden_sizes": [width * 2**stage for stage in range(stages)],
        "depths": [2] * stages,
    }


def _fit_to_images(config: Mapping[str, Any], info: DataInfo) -> dict[str, Any]:
    assert info.image_shape is not None
    channels, height, width = info.image_shape
    # The data's classes replace these. ImageNet's would also make the stored recipe very long.
    fitted = {key: value for key, value in config.items() if key not in ("id2label", "label2id")}
    fitted["num_channels"] = channels
    patch = config.get("patch_size")
    if not isinstance(patch, int):
        return fitted

    fitted["image_size"] = height if height == width else [height, width]
    side = min(height, width)
    if side // patch < MIN_PATCHES_PER_SIDE:
        fitted["patch_size"] = max(1, side // 7)
    return fitted


def _batch_size(info: DataInfo) -> int:
    smallest, largest = BATCH_SIZES
    wanted = min(max(info.train_samples / STEPS_PER_EPOCH, smallest), largest)
    return 2 ** round(math.log2(wanted))


def _optimizer(config: Mapping[str, Any], batch: int, steps: int, *, uses_adamw: bool) -> dict[str, Any]:
    if uses_adamw:
        return {"kind": "adamw", "lr": _adamw_rate(config, batch), "weight_decay": 0.05}
    settings = sizing.muon_settings(sizing.model_width(config, USUAL_WIDTH), steps, is_decoder=False)
    # Three iterations suffice for a narrow language model, but a ViT of that width learns more slowly with them.
    return settings | {"ns_steps": 5}


def _adamw_rate(config: Mapping[str, Any], batch: int) -> float:
    """Return the rate for a recipe that chooses AdamW, by the square-root rule for the batch size.

    It follows DeiT (Touvron et al., "Training data-efficient image transformers", 2021) and "ResNet strikes back"
    (Wightman et al., 2021).
    """
    rate = 2e-3
    width = config.get("hidden_size")
    if "num_attention_heads" in config and isinstance(width, int):
        rate = min(1e-3, 1e-3 * math.sqrt(96 / width))
    return float(f"{rate * math.sqrt(batch / 128):.2g}")
