"""Send a snapshot's JSON documents as their changes since the previous snapshot.

With separate disks, every disk stores the documents of all ranks. Each has about 20 kB of random states, most of which
stay the same. Training waits while the first host relays them, which would cost it the square of the number of hosts.
"""

from __future__ import annotations

import base64
from collections.abc import Iterable, Mapping
from compression import zstd

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery.all_ranks import MAX_RESULT_BYTES

PackedTexts = tuple[tuple[str, str], ...]
"""Pairs of a file name and the encoded change of its text."""

MIN_PREFIX_BYTES = 8
"""Zstandard refuses a shorter dictionary."""


class TextHistory:
    """Remembers the latest version of each document. A sender and its receivers must have seen the same versions."""

    def __init__(self) -> None:
        self._latest: dict[str, bytes] = {}

    def pack(self, texts: Mapping[str, str]) -> PackedTexts:
        """Encode documents against their latest versions, without remembering them."""
        # With the checksum, a receiver that has another version fails instead of storing a wrong text.
        options: dict[int, int] = {zstd.CompressionParameter.checksum_flag: 1}
        packed = []
        for name, text in texts.items():
            frame = zstd.compress(text.encode(), options=options, zstd_dict=self._prefix(name))
            packed.append((name, base64.b64encode(frame).decode()))
        return tuple(packed)

    def unpack(self, packed: Iterable[tuple[str, str]]) -> dict[str, str]:
        """Decode documents, and remember them as the latest versions."""
        decoded = {}
        for name, change in packed:
            decompressor = zstd.ZstdDecompressor(zstd_dict=self._prefix(name))
            decoded[name] = decompressor.decompress(base64.b64decode(change), MAX_RESULT_BYTES + 1)
            if not decompressor.eof:
                raise CheckpointError(
                    "A rank's state is too large to be sent to the other disks.",
                    field=name,
                    expected=f"at most {MAX_RESULT_BYTES:,} bytes of JSON",
                    next_step="Keep large state in tensors.",
                )
        self._latest |= decoded
        return {name: text.decode() for name, text in decoded.items()}

    def _prefix(self, name: str) -> tuple[zstd.ZstdDict, int] | None:
        latest = self._latest.get(name, b"")
        return zstd.ZstdDict(latest, is_raw=True).as_prefix if len(latest) >= MIN_PREFIX_BYTES else None
