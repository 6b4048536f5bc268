"""The ranks that together train one copy of the model, and the small messages between them.

    Replica         a single rank, and the base class
    HostReplica     the ranks of one host, which each hold the whole model (`sync.host_replica`)
    SplitReplica    ranks that each hold a part of the model (`parallel.mesh_replica`, `parallel.sharded_script`)

The ranks of a replica take, skip and merge the same steps. Everything in `sync` that depends on them asks this class.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.messages import all_gather_json
from trainingkit.compat.tensors import local_tensor
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.parameters import read_norms, start_reading_norms


class Replica:
    """The ranks of this replica, which must all call each method that returns a value of all of them.

    These methods raise PeerLost if a rank has failed.

    Args:
        axes: This rank's group along each axis of the replica, for tensors on the host. A single rank has none.

    Attributes:
        ranks: The number of ranks.
        is_split: Whether the ranks hold different parts of the model.
        noun: What a message to the user calls the replica.
    """

    is_split = False
    noun = "rank"

    def __init__(self, axes: Iterable[dist.ProcessGroup] = ()) -> None:
        self._axes = [group for group in axes if group.size() > 1]
        self.ranks = math.prod(group.size() for group in self._axes)

    # The replica's place in the exchange

    @property
    def is_first_rank(self) -> bool:
        """Whether this is the replica's first rank, which speaks for it."""
        return all(group.rank() == 0 for group in self._axes)

    @property
    def exchange_ranks(self) -> int:
        """The number of this replica's ranks in the group that exchanges one set of parameters."""
        return 1 if self.is_split else self.ranks

    @property
    def host_group(self) -> dist.ProcessGroup | None:
        """The group of those ranks, or None if there is only one."""
        return self._axes[0] if self.exchange_ranks > 1 else None

    def count_replicas(self, group: dist.ProcessGroup) -> int:
        """Return the number of replicas in the group of an exchange."""
        return group.size()

    def exchange_group(self, job: dist.ProcessGroup) -> dist.ProcessGroup:
        """Return the ranks of `job` that hold the same parameters as this one, as a group for tensors on the host."""
        return job

    # Agreement

    def all_reduce(self, values: Tensor, op: Any = dist.ReduceOp.SUM) -> None:
        """Reduce a tensor over the ranks, in place."""
        with detect_lost_peers():
            for group in self._axes:
                work = dist.all_reduce(values, op, group=group, async_op=True)
                assert work is not None
                if values.is_cpu:
                    GROUP_SOCKETS.track(work, group)
                GROUP_SOCKETS.wait(work)

    def sum(self, values: Sequence[float]) -> list[float]:
        """Return the sum of each value over the ranks."""
        return self._reduce_numbers(values, dist.ReduceOp.SUM)

    def max(self, values: Sequence[float]) -> list[float]:
        """Return the maximum of each value over the ranks."""
        return self._reduce_numbers(values, dist.ReduceOp.MAX)

    def gather(self, value: Any) -> list[Any]:
        """Return the JSON value of each rank, in an order that is the same in all replicas."""
        values = [value]
        with detect_lost_peers():
            for group in self._axes:
                values = [entry for part in all_gather_json(values, group) for entry in part]
        return values

    def on_any_rank(self, condition: bool) -> bool:
        """Return whether a condition holds on any of the ranks."""
        return bool(self.max([condition])[0]) if self._axes else condition

    def on_all_parts(self, condition: bool) -> bool:
        """Return whether a condition holds for the whole model. Only a split replica sends a message."""
        return not self.on_any_rank(not condition) if self.is_split else condition

    def wait_for_parts(self) -> None:
        """Wait for the other ranks of a split replica, so that a lost peer interrupts all of them or none."""
        self.on_all_parts(True)

    def gather_parts(self, value: Any) -> list[Any]:
        """Return a JSON value for each part of the model. Only a split replica sends a message."""
        return self.gather(value) if self.is_split else [value]

    # Gradients, weights and state

    def average_gradients(self, parameters: Sequence[nn.Parameter], weight: float, scale: float) -> float:
        """Average the gradients of a local or hidden step, unless backward has. Return this rank's weight in it."""
        return weight

    def start_weight_rms(self, weights: Sequence[Tensor]) -> Callable[[], float]:
        """Measure the root mean square of some weights, given this rank's part. Return a function that reads it."""
        elements = sum(map(Tensor.numel, weights))
        read = start_reading_norms(weights)
        return lambda: math.hypot(*read()) / math.sqrt(max(1, elements))

    def after_write(self) -> None:
        """Make weights that the synchronizer wrote visible to the next forward pass. A single rank may call this."""

    def _reduce_numbers(self, values: Sequence[float], op: Any) -> list[float]:
        totals = torch.tensor(values, dtype=torch.float64, device="cpu")
        self.all_reduce(totals, op)
        return totals.tolist()


class SplitReplica(Replica):
    """Ranks that each hold a part of the model, and exchange it with the ranks that hold it in the other replicas."""

    is_split = True
    noun = "replica"

    def start_weight_rms(self, weights: Sequence[Tensor]) -> Callable[[], float]:
        """Measure the root mean square of the full parameters. This waits, because the ranks add their parts now."""
        holders = list(map(self.count_holders, weights))
        weights = list(map(local_tensor, weights))  # A script's optimizer may also train another sharded module.
        squares = sum(norm * norm / count for norm, count in zip(read_norms(weights), holders, strict=True))
        elements = sum(weight.numel() / count for weight, count in zip(weights, holders, strict=True))
        squares, elements = self.sum([squares, elements])
        return lambda: math.sqrt(squares / max(1.0, elements))

    def count_holders(self, weight: Tensor) -> int:
        """Return the number of ranks that hold a copy of this rank's part of a parameter."""
        return 1

    def share_policy(self, state: dict[str, Any]) -> dict[str, Any]:
        """Give all ranks the first one's policy, because all parts of the model must use the same level."""
        policy = self.gather(state.get("pilot"))[0]
        return {**state, "pilot": policy} if policy else state


SINGLE_RANK = Replica()
