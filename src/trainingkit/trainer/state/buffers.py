"""Keep a model's buffers equal on all ranks, and restore them after a skipped step.

Those that are estimated from the step's whole batch (`statistics.py`) need no broadcast. The others are rank 0's.
DDP would broadcast them inside forward, where waiting for a straggler would be timed as computation. Only persistent
buffers are broadcast; the others, such as masks and rotary tables, are constants.
"""

from __future__ import annotations

from operator import attrgetter
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from trainingkit.compat.modules import buffer_table
from trainingkit.compat.tensors import copy_all
from trainingkit.models.parameters import ModuleCache
from trainingkit.sync.alignment import BufferBroadcast
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.modes.hidden import has_stateful_buffers
from trainingkit.trainer.state.statistics import StepStatistics

_SHAPE = attrgetter("shape")


class _Backup(NamedTuple):
    """A buffer and a copy of its values. Both are None for a buffer that was registered as None."""

    module: nn.Module
    name: str
    buffer: torch.Tensor | None
    before: torch.Tensor | None


class ModelBuffers:
    """Manages the buffers of one model.

    Args:
        group: The ranks that hold the same buffers, or None in a single process.
        statistics: Updates some of the buffers.
    """

    def __init__(
        self, model: nn.Module, group: dist.ProcessGroup | None, statistics: StepStatistics | None = None
    ) -> None:
        self._statistics = statistics
        self._model = model
        self._group = group
        self._broadcast = BufferBroadcast()
        parameters = {name for name, _ in model.named_parameters(remove_duplicate=False)}
        self._persistent = set(model.state_dict()) - parameters
        self._affect_training = group is not None and has_stateful_buffers(model)
        estimated = set() if statistics is None else set(map(id, statistics.buffers()))
        self._are_all_estimated = estimated.issuperset(id(each) for each in self._list_persistent().values())
        self._were_aligned = False
        self._module_cache = ModuleCache(model)
        self._backups: list[_Backup] = []
        self._live: list[torch.Tensor] = []
        self._copies: list[torch.Tensor] = []
        self._reuses_copies = False
        self._in_step = False

    def must_align(self, *, is_local: bool) -> bool:
        """Return whether the next step must `align` first. Evaluations and snapshots always do."""
        if self._group is None or not self._persistent:
            return False
        if not self._were_aligned:  # Frozen statistics must be equal too.
            return True
        if is_local:
            return self._affect_training
        return not self._are_all_estimated or (self._statistics is not None and self._statistics.has_unmerged)

    def persistent(self) -> dict[str, torch.Tensor]:
        """Return the persistent buffers by name, without copying them."""
        return {name: buffer.detach() for name, buffer in self._list_persistent().items()}

    def align(self) -> None:
        """Make the persistent buffers equal. All ranks call it. Raise PeerLost if a peer has failed."""
        if self._statistics is not None:
            self._statistics.merge()
        if self._group is None or not self._persistent:
            return
        with detect_lost_peers():
            self._broadcast(self.persistent(), self._group)
        self._were_aligned = True

    def back_up(self) -> None:
        """Save the values and the identities of all buffers, since a module may replace the tensors.

        The memory of the copies is reused from step to step.
        """
        self._in_step = True
        same = not self._module_cache.changed() and self._reuses_copies
        if same and list(map(_SHAPE, self._live)) == list(map(_SHAPE, self._copies)):
            copy_all(self._live, self._copies)
        else:
            self._allocate_copies()

    def restore(self) -> None:
        """Restore all buffers from the backup."""
        with torch.no_grad():
            for module, name, buffer, before in self._backups if self._in_step else ():
                if buffer is not None and before is not None:
                    buffer.detach().copy_(before)
                buffer_table(module)[name] = buffer

    def discard_backup(self) -> None:
        """Invalidate the backup at the end of a step."""
        self._in_step = False

    def _list_persistent(self) -> dict[str, torch.Tensor]:
        return {name: buffer for name, buffer in self._model.named_buffers() if name in self._persistent}

    def _allocate_copies(self) -> None:
        live: dict[int, torch.Tensor] = {}
        copies: dict[int, torch.Tensor] = {}
        self._backups = []
        for module in self._module_cache.modules:
            for name, buffer in buffer_table(module).items():
                if buffer is not None and id(buffer) not in copies:
                    live[id(buffer)], copies[id(buffer)] = buffer, buffer.detach().clone()
                self._backups.append(_Backup(module, name, buffer, copies.get(id(buffer))))
        self._live, self._copies = list(live.values()), list(copies.values())
        self._reuses_copies = not any(buffer.requires_grad for buffer in self._live)
