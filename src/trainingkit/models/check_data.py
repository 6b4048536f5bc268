"""Check that the data suits a model before the model is built."""

from __future__ import annotations

from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError


def require_token_data(info: DataInfo, kind: str) -> tuple[int, int]:
    """Return the `(vocab_size, seq_len)` of tokenized data.

    Raises:
        ConfigError: If the data does not consist of token sequences.
    """
    if info.task != "language" or info.vocab_size is None or info.seq_len is None:
        raise ConfigError(
            f"The model {kind!r} is a language model, but the data are not token sequences.",
            field="model.kind",
            found=f"data {info.name!r} with task {info.task!r}",
            expected="data of task 'language'",
            next_step="Choose data.kind = 'text', 'tokens' or 'stdlib', or a model of kind 'hf' or 'python'.",
        )
    return info.vocab_size, info.seq_len
