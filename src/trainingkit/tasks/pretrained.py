"""The parts of a pretrained model that determine preprocessing: configuration, tokenizer and image processor."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import Any, Literal

from trainingkit.core import hub
from trainingkit.core.errors import ModelError
from trainingkit.models.context_length import accepted_positions
from trainingkit.models.model_folder import read_config

Family = Literal["decoder", "encoder", "encoder-decoder", "vision"]
MAX_SEQ_LEN = 1 << 24
"""The length of a sample that nothing else limits. No memory suffices for it."""
TOKENIZER_FILES = ("tokenizer*.json", "vocab.*", "*.model", "*.spm")


@dataclass(frozen=True)
class Pretrained:
    """A transformers model folder. Each part is loaded on first use, and no code from the folder is run.

    Args:
        folder: The folder with config.json.
        tokenizer_folder: The folder with the tokenizer, usually the same.
        architecture: The class that the recipe names, if any.
        added_token_ids: The tokens that `add_tokens` added to the vocabulary.
    """

    folder: Path
    tokenizer_folder: Path
    architecture: str | None = None
    added_token_ids: list[int] = field(default_factory=list, compare=False)

    @cached_property
    def config(self) -> Any:
        """The transformers configuration."""
        return read_config(self.folder)

    @cached_property
    def family(self) -> Family:
        """The kind of model, which limits the tasks that it can be trained on."""
        from transformers.models.auto import modeling_auto as auto

        config = self.config
        if config.model_type in auto.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES:
            return "vision"
        if getattr(config, "is_encoder_decoder", False):
            return "encoder-decoder"
        masked = str(auto.MODEL_FOR_MASKED_LM_MAPPING_NAMES.get(config.model_type)).endswith("ForMaskedLM")
        return "encoder" if masked and not getattr(config, "is_decoder", False) else "decoder"

    @property
    def has_tokenizer(self) -> bool:
        """Whether tokenizer files exist. Without them, AutoTokenizer may return an empty tokenizer and no error."""
        return bool(hub.matching_files(self.tokenizer_folder, TOKENIZER_FILES))

    @property
    def has_preprocessor(self) -> bool:
        """Whether the model comes with the tokenizer or image processor that its inputs need."""
        if self.family == "vision":
            return bool(hub.matching_files(self.folder, ["*processor_config.json"]))
        return self.has_tokenizer

    @cached_property
    def tokenizer(self) -> Any:
        """The transformers tokenizer."""
        from transformers import AutoTokenizer

        folder = self.tokenizer_folder
        if not self.has_tokenizer:
            raise _load_error("tokenizer", folder, "there are no tokenizer files")
        try:
            tokenizer: Any = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        except Exception as error:  # The tokenizers library raises plain Exception.
            raise _load_error("tokenizer", folder, error) from error
        if len(tokenizer) <= len(tokenizer.added_tokens_decoder):
            raise _load_error("tokenizer", folder, "its vocabulary is missing")
        return tokenizer

    def add_tokens(
        self, tokens: Sequence[Any], named: Mapping[Any, str] | None = None, *, special: bool = False
    ) -> None:
        """Make each of `tokens` a single token, and set the special tokens in `named`, such as `pad_token`."""
        tokenizer = self.tokenizer
        known = tokenizer.get_vocab()
        tokenizer.add_tokens(list(tokens), special_tokens=special)
        tokenizer.add_special_tokens(dict(sorted((named or {}).items())))
        added = tokenizer.get_added_vocab()
        self.added_token_ids.extend(sorted(id_ for token, id_ in added.items() if token not in known))

    def image_processor(self, **overrides: Any) -> Any:
        """Load the image processor, with some of its settings replaced."""
        from transformers import AutoImageProcessor

        try:
            return AutoImageProcessor.from_pretrained(
                self.folder, local_files_only=True, trust_remote_code=False, **overrides
            )
        except (OSError, ValueError, ImportError) as error:
            raise _load_error("image processor", self.folder, error) from error

    @property
    def vocab_size(self) -> int:
        """The number of rows in the model's embedding, once it has room for the added tokens."""
        rows = getattr(self.config.get_text_config(), "vocab_size", None) or len(self.tokenizer)
        return max([rows, *(id_ + 1 for id_ in self.added_token_ids)])

    @property
    def context_length(self) -> int | None:
        """The longest sequence that the model accepts, or None if it has no limit."""
        positions = accepted_positions(self.config.get_text_config())
        if positions is None:
            return None
        # RoBERTa reserves two positions, which only its tokenizer accounts for.
        if self.family == "encoder" and self.has_tokenizer:
            return min(positions, self.tokenizer.model_max_length)
        return positions

    @property
    def default_seq_len(self) -> int:
        """The context length, or for a model without one, such as T5, the length that its tokenizer states."""
        stated = self.tokenizer.model_max_length if self.has_tokenizer else MAX_SEQ_LEN
        return self.context_length or min(stated, MAX_SEQ_LEN)

    @property
    def pad_token_id(self) -> int:
        """The tokenizer's padding token, or else its end-of-sequence token."""
        return next(id_ for id_ in (self.tokenizer.pad_token_id, self.tokenizer.eos_token_id, 0) if id_ is not None)

    @cached_property
    def special_affixes(self) -> tuple[list[int], list[int]]:
        """The tokens that the tokenizer adds before and after a text, such as BOS, or [CLS] and [SEP]."""
        return special_affixes(self.tokenizer)

    @property
    def label_names(self) -> list[str]:
        """The class names of the model's existing head; empty if it has only placeholders."""
        names = [str(name) for _, name in sorted((self.config.id2label or {}).items())]
        return [] if "LABEL_0" in names else names

    def tokenizer_sha256(self) -> str:
        """Return a digest of the vocabulary, special tokens and chat template that does not depend on file layout."""
        tokenizer = self.tokenizer
        parts = [tokenizer.get_vocab(), self.special_affixes, tokenizer.eos_token_id, tokenizer.chat_template]
        return json_digest(parts)

    def cache_key(self) -> str:
        """Return a key that changes whenever the same text might be tokenized differently."""
        import transformers

        files = hub.matching_files(self.tokenizer_folder, hub.PREPROCESSING_FILES)
        contents = [hashlib.sha256(path.read_bytes()).hexdigest() for path in files]
        tokens = [self.tokenizer.get_added_vocab(), self.tokenizer.special_tokens_map]
        return json_digest([transformers.__version__, self.config.model_type, self.vocab_size, contents, tokens])


def special_affixes(tokenizer: Any) -> tuple[list[int], list[int]]:
    """Return the tokens that a tokenizer of transformers adds before and after a text."""
    encoded = tokenizer("a", return_special_tokens_mask=True)
    ids = encoded["input_ids"]
    text = [position for position, special in enumerate(encoded["special_tokens_mask"]) if not special]
    return (ids[: text[0]], ids[text[-1] + 1 :]) if text else ([], [])


def json_digest(value: Any) -> str:
    """Return the SHA-256 of a value's JSON form."""
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()


def _load_error(part: str, folder: Path, cause: object) -> ModelError:
    return ModelError(
        f"The model's {part} cannot be loaded: {' '.join(str(cause).split())[:300]}",
        field="model.path",
        found=str(folder),
        expected=f"the files that the {part}'s save_pretrained writes",
        next_step="Copy them into the folder" + (", or set data.tokenizer." if part == "tokenizer" else "."),
    )
