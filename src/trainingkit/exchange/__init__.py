"""Compressed all-reduce. Each rank encodes, shard owners sum in rank order, and all ranks decode the same bytes.

A `Round` needs only a codec and two Gloo groups, so it works without a model or the trainer.
Each rank uses one `communicator.Communicator` per group.
"""

from trainingkit.exchange.registry import EXCHANGES as EXCHANGES
from trainingkit.exchange.registry import pick_exchange as pick_exchange
