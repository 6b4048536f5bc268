"""Decode the recorded messages of any number of ranks, in a process that is not one of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from types import SimpleNamespace
from typing import Any, cast

import torch
from torch import nn

from trainingkit.codec import Codec
from trainingkit.exchange.communicator import Communicator
from trainingkit.exchange.queue import OrderedQueue
from trainingkit.exchange.timing import StageClock
from trainingkit.sync.every import parse_every
from trainingkit.sync.gradients.buckets import Buckets, Codecs, decode_mean_gradients
from trainingkit.sync.gradients.residuals import ResidualState
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.slices import (
    find_slice,
    select,
)
from trainingkit.sync.parameters import compressed_names, matrix_shapes, parameter_names
from trainingkit.sync.protocols import BucketMessages
from trainingkit.sync.transport import EXEMPT_CODEC, RoundTransport


class GradientDecoder:
    """Reconstructs the mean gradients of consecutive steps.

    Args:
        wire_format: The `wire_format` of the `SynchronousMode` that exchanged the messages.
        moment: The second moments before the first step.
    """

    def __init__(
        self, model: nn.Module, wire_format: Sequence[Any], ranks: int, moment: Mapping[str, torch.Tensor]
    ) -> None:
        exchange, _, names, *flags = wire_format
        owners = next((flag["owners"] for flag in flags if isinstance(flag, dict)), ranks)
        codecs = Codecs({name: Codec(name) for name in names}, Codec(EXEMPT_CODEC), exchange)
        compressed = compressed_names(model, with_embeddings="embeddings" in flags)
        self._sizes = {name: parameter.numel() for parameter, name in parameter_names(model).items()}
        self._buckets = Buckets(
            codecs,
            _make_stub_communicators(ranks, owners),
            compressed,
            clock=StageClock(),
            weight=float,
            normalise=True,
            shapes=matrix_shapes(model),
        )
        self._buckets.load(ResidualState(own={}, answer={}, moment=dict(moment)), self._sizes)

    def __call__(self, messages: Sequence[BucketMessages]) -> dict[str, torch.Tensor]:
        """Return one step's flat gradients by name."""
        return decode_mean_gradients(self._buckets, messages, self._sizes, rank=0)

    @property
    def moment(self) -> dict[str, torch.Tensor]:
        """The second moments after the latest step."""
        return self._buckets.state().get("moment", {})


def apply_round(
    model: nn.Module,
    agreed: Mapping[str, Mapping[str, torch.Tensor]],
    wire_format: Sequence[Any],
    fragment: int,
    rows: Sequence[torch.Tensor],
    *,
    embeddings: bool = False,
) -> None:
    """Apply a recorded sync round to the shared weights and outer momentum in `agreed`, in place.

    Args:
        agreed: The entry of that name in a saved state (see `sync.local_steps.state`).
        wire_format: The `wire_format` of the `LocalMode` that exchanged the messages.
        rows: The messages of each of the fragment's buckets, as [ranks, bytes] uint8.
        embeddings: Whether "auto" has compressed the embeddings, which its codec strings do not say.
    """
    exchange, matrices, exempt, spec, fragments = wire_format
    every, parameters = parse_every(spec).every, {name: each for each, name in parameter_names(model).items()}
    compressed = compressed_names(model, with_embeddings=every.embeddings or embeddings)
    for keys, messages in zip(fragments[fragment], rows, strict=True):
        wire = RoundTransport(
            Codec(matrices),
            Codec(exempt),
            exchange,
            _make_stub_communicators(len(messages), len(messages)),
            compressed,
            {},
            StageClock(),
            cast(OrderedQueue, None),
        )
        bucket = ModelBucket({key: find_slice(parameters, key) for key in keys}, every, wire, float)
        flats = {"parameters": bucket.global_weights, "momentum": bucket.outer.momentum}
        pairs = [
            (flat[span], select(agreed[kind], key))
            for kind, flat in flats.items()
            if flat is not None
            for key, span in bucket.spans.items()
        ]
        for view, stored in pairs:
            view.copy_(stored)
        bucket.replay_round(messages)
        for view, stored in pairs:
            stored.copy_(view)


def _make_stub_communicators(ranks: int, owners: int) -> list[Communicator]:
    """Return stand-ins for the communicators of an exchange. Decoding reads only their sizes."""
    stub = SimpleNamespace(rank=0, world_size=ranks, owners=tuple(range(owners)), uses_link=True)
    return [cast(Communicator, stub)] * 2
