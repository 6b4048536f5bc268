"""A randomly initialized Llama decoder from transformers, with its sizes set in the recipe.

The model uses RMSNorm, rotary embeddings and SwiGLU, and has no biases (Touvron et al., "LLaMA", 2023). Each layer has
2 d^2 + 2 d d_kv parameters for attention, 3 d f for the feed-forward network and 2 d for norms. The embedding and the
head add V d each, and the final norm adds d.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from pydantic import Field, model_validator

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.models.registry import INIT_DESCRIPTION, MODELS, Initialization, ModelSection

if TYPE_CHECKING:
    from torch import nn


@MODELS.register("llama")
class LlamaSection(ModelSection):
    """Settings of the decoder."""

    layers: int = Field(default=6, ge=1, description="number of blocks")
    hidden: int = Field(default=256, ge=8, description="width d")
    feed_forward: int = Field(default=704, ge=8, description="width f of the feed-forward part")
    heads: int = Field(default=4, ge=1, description="attention heads")
    kv_heads: int = Field(default=4, ge=1, description="key / value heads (fewer: grouped-query attention)")
    tie_embeddings: bool = Field(default=False, description="use the embedding as head")
    init: Initialization = Field(default="auto", description=INIT_DESCRIPTION)

    @model_validator(mode="after")
    def _check_head_counts(self) -> LlamaSection:
        if self.hidden % self.heads or (self.hidden // self.heads) % 2:
            raise ValueError(f"hidden ({self.hidden}) must be an even multiple of heads ({self.heads})")
        if self.heads % self.kv_heads:
            raise ValueError(f"heads ({self.heads}) must be a multiple of kv_heads ({self.kv_heads})")
        return self

    def build(self, info: DataInfo) -> nn.Module:
        """Build the decoder for the data's vocabulary and sequence length."""
        from trainingkit.models.deferred import materialize

        model = self.build_deferred(info, weights=True)
        materialize(model)
        return model

    def build_deferred(self, info: DataInfo, *, weights: bool) -> nn.Module:
        """Build the model without drawing its matrices, unless they are needed and `init` is eager."""
        from trainingkit.models.deferred import build_with_placeholders
        from trainingkit.models.initialization import build_random

        construct = partial(self._construct, info)
        return build_random(construct, self.init) if weights else build_with_placeholders(construct)

    def defers_random_weights(self, info: DataInfo) -> bool:
        """Return whether a rank draws only its part of the weights."""
        from trainingkit.models.initialization import defers_random

        return defers_random(partial(self._construct, info), self.init)

    def without_weights(self) -> LlamaSection:
        """Return settings that only run the constructor, so that it can create meta or fake tensors."""
        return self.model_copy(update={"init": "eager"})

    def _construct(self, info: DataInfo) -> nn.Module:
        from transformers import LlamaConfig, LlamaForCausalLM

        vocab_size, seq_len = _require_token_data(info)
        config = LlamaConfig(
            vocab_size=vocab_size,
            hidden_size=self.hidden,
            intermediate_size=self.feed_forward,
            num_hidden_layers=self.layers,
            num_attention_heads=self.heads,
            num_key_value_heads=self.kv_heads,
            max_position_embeddings=max(2048, seq_len),
            tie_word_embeddings=self.tie_embeddings,
            use_cache=False,
            bos_token_id=None,
            eos_token_id=None,
        )
        return LlamaForCausalLM(config)

    def parameter_count(self, info: DataInfo) -> int | None:
        """Count the parameters with the formula in the module docstring."""
        vocab_size, _ = _require_token_data(info)
        kv = self.hidden // self.heads * self.kv_heads
        layer = 2 * self.hidden**2 + 2 * self.hidden * kv + 3 * self.hidden * self.feed_forward + 2 * self.hidden
        return self.layers * layer + vocab_size * self.hidden * (1 if self.tie_embeddings else 2) + self.hidden


def _require_token_data(info: DataInfo) -> tuple[int, int]:
    """Return the `(vocab_size, seq_len)` of tokenized data.

    Raises:
        ConfigError: If the data does not consist of token sequences.
    """
    if info.task != "language" or info.vocab_size is None or info.seq_len is None:
        raise ConfigError(
            "The model 'llama' is a language model, but the data are not token sequences.",
            field="model.kind",
            found=f"data {info.name!r} with task {info.task!r}",
            expected="data of task 'language'",
            next_step="Choose data.kind = 'text', 'tokens' or 'stdlib', or a model of kind 'hf' or 'python'.",
        )
    return info.vocab_size, info.seq_len
