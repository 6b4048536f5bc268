"""Time a codec on the model's GPU, so that "auto" can forecast compression while it still runs as plain DDP."""

from __future__ import annotations

import time

import torch

from trainingkit.codec import Codec
from trainingkit.device import synchronize
from trainingkit.exchange import messages
from trainingkit.exchange.parts import Layout, Part, Residuals, Values

SAMPLE_ELEMENTS = 1 << 22
"""About the size of a large model's bucket, so that launches and copies have their usual share."""
TRIALS = 3


def codec_seconds(codec: Codec, elements: int, device: torch.device) -> float:
    """Estimate the time to encode `elements` gradients, copy the message to the host and back, and decode it."""
    layout = Layout(min(elements, SAMPLE_ELEMENTS), 1, codec.granule)
    values = torch.linspace(-1.0, 1.0, layout.padded, dtype=torch.float32, device=device)
    parts = [Part(codec, layout, Values.from_tensor(values), Residuals.zeros(layout, device))]
    message = messages.new_messages(parts, 1)
    synchronize(device)
    seconds = []
    for _ in range(TRIALS):
        begin = time.perf_counter()
        messages.encode(parts, message, weight=1.0)
        messages.decode(parts, message)
        seconds.append(time.perf_counter() - begin)
    return min(seconds) * elements / layout.padded
