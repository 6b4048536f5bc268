"""The all-reduce of a few values in a large Gloo group, along a binomial tree.

Gloo's ring passes the values through 2 (N - 1) ranks in sequence, and every rank handles up to 4 N messages. Here the
values are combined on their way to rank 0, and the result returns the same way. That takes 2 log2(N) transfers in
sequence, and all ranks get the same bits. A rank's parent and children are at distances of 2^k, so they are among the
peers to which a lazy group has already connected (`network.connects_lazily`).

As in `star`, each all-reduce runs on a thread of its own, and its tag is its position in the group's sequence.
"""

from __future__ import annotations

import datetime
import itertools
import threading
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import Future

import torch
import torch.distributed as dist

from trainingkit.cluster import network
from trainingkit.cluster.groups import GROUP_SOCKETS
from trainingkit.cluster.star import MAX_ROW_BYTES
from trainingkit.compat.distributed import gloo_backend, group_timeout_s

_TAGS = range(1 << 29, 1 << 30)
"""These lie between the tags of `star` and those of other point-to-point messages."""
_SEQUENCES: weakref.WeakKeyDictionary[dist.ProcessGroup, itertools.count[int]] = weakref.WeakKeyDictionary()


def uses_tree(row: torch.Tensor, group: dist.ProcessGroup) -> bool:
    """Return whether an all-reduce of such rows should be a `TreeWork`. The answer is the same on all ranks."""
    is_small = row.is_cpu and 0 < row.nbytes <= MAX_ROW_BYTES
    return is_small and group.size() > network.MAX_SMALL_GROUP and gloo_backend(group) is not None


class TreeWork(dist.Work):
    """Starts an all-reduce in place. All ranks must start a group's collectives in the same order.

    Args:
        values: They are copied at once, and overwritten in `wait`.
        combine: Returns a new tensor that combines a sequence of them.
    """

    def __init__(
        self, values: torch.Tensor, combine: Callable[[Sequence[torch.Tensor]], torch.Tensor], group: dist.ProcessGroup
    ) -> None:
        super().__init__()
        self._values = values
        self._own = values.detach().clone(memory_format=torch.contiguous_format)
        self._combine = combine
        self._group = group
        self._tag = _TAGS[next(_SEQUENCES.setdefault(group, itertools.count())) % len(_TAGS)]
        self._timeout = datetime.timedelta(seconds=group_timeout_s(group))
        # A failure is kept as its message, because an exception's traceback would keep the group's sockets open.
        self._result: Future[torch.Tensor | str] = Future()
        threading.Thread(target=self._run, name="tree-collective", daemon=True).start()

    def wait(self, timeout: object = None) -> bool:
        """Wait for the result, with the group's timeout for each transfer. Raise RuntimeError if a peer is lost."""
        GROUP_SOCKETS.wait_for_future(self._result)
        if isinstance(result := self._result.result(), str):
            raise RuntimeError(result)
        self._values.copy_(result)
        return True

    def _run(self) -> None:
        try:
            self._result.set_result(self._reduce())
        except Exception as error:
            self._result.set_result(str(error))

    def _reduce(self) -> torch.Tensor:
        """Run one transfer at a time, so that none is left with a freed buffer after a failure."""
        rank, ranks = self._group.rank(), self._group.size()
        to_parent = rank & -rank  # the lowest bit that is set
        distances = [1 << bit for bit in range(ranks.bit_length())]
        children = [rank + each for each in distances if each < (to_parent or ranks) and rank + each < ranks]
        total = self._combine([self._own, *map(self._receive, children)])
        if rank:
            self._send(total, rank - to_parent)
            total = self._receive(rank - to_parent)
        for child in reversed(children):  # The largest subtree comes first.
            self._send(total, child)
        return total

    def _send(self, values: torch.Tensor, peer: int) -> None:
        self._group.send([values], peer, self._tag).wait(self._timeout)

    def _receive(self, peer: int) -> torch.Tensor:
        values = torch.empty_like(self._own)
        self._group.recv([values], peer, self._tag).wait(self._timeout)
        return values
