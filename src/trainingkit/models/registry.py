"""The registry of model kinds and the interface that each kind implements."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from pydantic import BeforeValidator, Field

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.registry import Registry
from trainingkit.core.section import Section

if TYPE_CHECKING:
    from torch import nn


def _split_commas(value: Any) -> Any:
    if not isinstance(value, str):
        return value
    # A shell strips the quotes from ["a", "b"], which leaves text that is not valid TOML.
    inner = value[1:-1] if value.startswith("[") and value.endswith("]") else value
    return [part.strip() for part in inner.split(",")]


Patterns = Annotated[list[str], BeforeValidator(_split_commas)]
"""Name patterns, given as a list or as comma-separated text."""

Initialization = Literal["auto", "deferred", "eager"]
MIN_DEFERRED_PARAMETERS = 30_000_000
"""The size from which "auto" defers random weights. Smaller models get the values that transformers draws."""
INIT_DESCRIPTION = (
    "how random weights are drawn: 'deferred' by tile, so that a rank draws only its part; 'eager' as transformers "
    f"does, whole on every rank; 'auto' defers from {MIN_DEFERRED_PARAMETERS:,} parameters"
)


class ModelSection(Section):
    """Base class for model kinds: the settings of a `[model]` table and how to build the model.

    The module takes a batch as keyword arguments and returns an object whose `loss` is the mean loss, a scalar tensor.
    """

    freeze: Patterns | None = Field(
        default=None, description="modules or parameters not to train, such as ['embed_tokens', 'layers.[0-3]']"
    )

    def build(self, info: DataInfo) -> nn.Module:
        """Build the module with fp32 parameters. Random initialization uses torch's global generator."""
        raise NotImplementedError(type(self).__name__)

    def build_deferred(self, info: DataInfo, *, weights: bool) -> nn.Module:
        """Build the module, leaving its matrices unallocated if this kind can; see `models.deferred`.

        Args:
            weights: If True, the values are those of `build`. If False, they are arbitrary.
        """
        return (self if weights else self.without_weights()).build(info)

    def prepare_experts(self, model: nn.Module, steps: int | None) -> None:
        """Set up the balancing of experts for a run of `steps` steps, once it is known which parameters train."""

    def defers_random_weights(self, info: DataInfo) -> bool:
        """Return whether the weights are random, and a rank draws only its part; see `models.initialization`."""
        return False

    def eager_bytes(self, info: DataInfo, parameters: int) -> int:
        """Return the host memory in which every rank builds the whole model, or 0 if its weights load in parts."""
        # Finding out takes a build, which is not worth the little memory of a small model.
        is_deferred = parameters >= MIN_DEFERRED_PARAMETERS and self.defers_random_weights(info)
        return 0 if is_deferred or self.is_pretrained() else 4 * parameters

    def parameter_count(self, info: DataInfo) -> int | None:
        """Return the number of parameters without allocating them, or None if that is not possible."""
        raise NotImplementedError(type(self).__name__)

    def check_local_weights(self) -> None:
        """Raise ModelError if pretrained weights that should be on this disk are absent or incomplete."""

    def training_warnings(self, info: DataInfo) -> tuple[str, ...]:
        """Return warnings about the model that is built for this data."""
        return ()

    def without_weights(self) -> ModelSection:
        """Return settings that build the same architecture without loading pretrained weights."""
        return self

    def is_pretrained(self) -> bool:
        """Return whether training starts from pretrained weights."""
        return False

    def pretraining_lr(self) -> float:
        """Return the peak AdamW learning rate that `train pretrain` trained the weights with, or 0 for other models."""
        return 0.0

    def pretrained_folder(self) -> Path | None:
        """Return the local folder with the model's config.json and its tokenizer or image processor, if any."""
        return None

    def hub_commit(self) -> str | None:
        """Return the commit that the model's Hub name resolves to, or None for a model that is not from the Hub."""
        return None

    def stored_quantization(self) -> str | None:
        """Return the `model.quantization` value that matches a 4-bit checkpoint, or None if it is not 4-bit."""
        return None

    def download(self) -> None:
        """Download any weights that are not cached. Launchers call this so that the progress bar is visible."""

    def download_common(self) -> None:
        """Download the weights that every pipeline stage needs, regardless of how the model is partitioned."""
        self.download()


MODELS: Registry[Any] = Registry("model", "trainingkit.models.kinds")
