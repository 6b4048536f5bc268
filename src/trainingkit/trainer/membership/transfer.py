"""Send a nested value that contains tensors from one rank to others, as JSON followed by raw bytes."""

from __future__ import annotations

import zlib
from collections.abc import Collection
from typing import Any

import torch
from torch.distributed import ProcessGroup

from trainingkit.cluster.transfer import send_bytes, send_tensors
from trainingkit.recovery import attach_tensors, detach_tensors, jsonstate
from trainingkit.recovery.all_ranks import MAX_RESULT_BYTES


def send_value(
    value: Any,
    group: ProcessGroup,
    *,
    source: int,
    receivers: Collection[int] | None = None,
    label: str = "Sending",
    allow_tensors: bool = True,
) -> Any:
    """Return the source's `value` on the source and the receivers, and None elsewhere. All ranks must call this.

    Received tensors are new and on the host, so an interrupted transfer changes nothing.

    Raises:
        PeerLost: If a rank fails or the link stalls.
        ValueError: If the JSON part is too large, or the value has tensors despite `allow_tensors`.
    """
    sends, header = group.rank() == source, None
    tensors: dict[str, torch.Tensor] = {}
    if sends:
        tensors, plain = detach_tensors(value, "")
        specs = {name: [str(each.dtype).removeprefix("torch."), list(each.shape)] for name, each in tensors.items()}
        header = zlib.compress(jsonstate.dumps([specs, plain], where="message").encode())
    header = send_bytes(header, group, source=source, receivers=receivers, label=label, max_bytes=MAX_RESULT_BYTES)
    if sends or not header:
        send_tensors(list(tensors.values()), group, source=source, receivers=receivers, label=label)
        return value if sends else None
    specs, plain = jsonstate.loads(zlib.decompressobj().decompress(header, MAX_RESULT_BYTES), where="message")
    if specs and not allow_tensors:
        raise ValueError("a request must not contain tensors")
    tensors = {name: torch.empty(shape, dtype=getattr(torch, dtype)) for name, (dtype, shape) in specs.items()}
    send_tensors(list(tensors.values()), group, source=source, receivers=receivers, label=label)
    return attach_tensors(plain, tensors)
