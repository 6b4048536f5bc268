"""Send a phase's inherited tokenizer with the recipe, since a joining host cannot train it again from the new data."""

from __future__ import annotations

import base64
import zlib

from trainingkit.config.recipe import Recipe
from trainingkit.core.errors import DataError
from trainingkit.data.text.token_cache import store_tokenizer, stored_tokenizer
from trainingkit.data.text.tokenizer import load_tokenizer

MAX_TOKENIZER_BYTES = 64 << 20


def pack_tokenizer(recipe: Recipe) -> str:
    """Return the tokenizer that an earlier run has trained as compressed text, or "" if the recipe has none."""
    digest = recipe.data.get("vocab_digest")
    if not (recipe.phase.run and digest) or recipe.data.get("tokenizer") or not stored_tokenizer(digest).is_dir():
        return ""
    return base64.b64encode(zlib.compress(load_tokenizer(stored_tokenizer(digest)).to_str().encode())).decode()


def unpack_tokenizer(packed: str) -> None:
    """Put a result of `pack_tokenizer` into the cache, under the digest of its own content."""
    from tokenizers import Tokenizer

    try:
        text = zlib.decompressobj().decompress(base64.b64decode(packed), MAX_TOKENIZER_BYTES)
        tokenizer = Tokenizer.from_str(text.decode())
    except Exception as error:  # `tokenizers` raises a bare Exception.
        raise DataError(
            "The tokenizer that the first host has sent cannot be read.",
            found=f"{error!r:.200}",
            next_step="Install the same version of tokenizers on all hosts.",
        ) from error
    store_tokenizer(tokenizer)
