"""Compressed all-reduce. Each rank encodes, shard owners sum in rank order, and all ranks decode the same bytes.

A `Round` needs only a codec and two Gloo groups, so it works without a model or the trainer. This example simulates
three ranks in one process (see `in_process`). Real ranks use one `communicator.Communicator` per group.

    >>> import torch
    >>> from trainingkit.cluster.islands import Islands
    >>> from trainingkit.codec import Codec
    >>> from trainingkit.exchange.timing import StageClock
    >>> from trainingkit.exchange.in_process import drive, memory_communicators
    >>> from trainingkit.exchange.parts import Layout, Part, Residuals, Values
    >>> kind, codec = EXCHANGES.get("sharded"), Codec("all|bf16")
    >>> layout = Layout(elements=6, owners=3, granule=codec.granule)
    >>> gradients = [torch.full([layout.padded], float(rank)) for rank in range(3)]
    >>> ranks = zip(gradients, memory_communicators("sharded", Islands.flat(3)), strict=True)
    >>> drive([
    ...     kind([Part(codec, layout, Values.from_tensor(own), Residuals.zeros(layout))],
    ...          groups, lambda: 1.0, StageClock())
    ...     for own, groups in ranks
    ... ])
    >>> gradients[0][:6]
    tensor([1., 1., 1., 1., 1., 1.])
"""

from trainingkit.exchange.registry import EXCHANGES as EXCHANGES
from trainingkit.exchange.registry import pick_exchange as pick_exchange
