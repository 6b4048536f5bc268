"""The state that `compress` gives a script to store, and its conversion for other ranks.

`RankStates` has the entries of the synchronizer's state, and one more, such as "rank-1-of-2".
That entry holds everything that the rank saves, and only it is loaded. `torch.distributed.checkpoint` (DCP) keeps one
copy of entries with the same name, and loads only the entries that a new object already has. The name is therefore
unique to the rank, and the value is a tuple, which DCP stores as a whole.

    sync           the synchronizer's state
    optimizer      under local steps, the optimizer's class, parameter shapes and state by position
    scaler         under local steps, the state of the GradScaler
    buffers        the module buffers that have changed, and whether they differ between ranks (`own_buffers`)
    fingerprints   digests that recognize the weights in the same checkpoint

A state is converted without communication, and each conversion leaves the shared parts equal on all ranks.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from trainingkit.compat.checkpoint import find_stored_entries, register_dict_subclass
from trainingkit.sync.contract import AHEAD, is_local_steps
from trainingkit.sync.gradients.residuals import without_residuals
from trainingkit.sync.local_steps.state import final_model, redistribute
from trainingkit.sync.state import GRADIENTS_KEY, Scope, SyncState
from trainingkit.upgrade.sync_states import FLAT_CHECKPOINT, upgrade_flat_state

State = dict[str, Any]

NAME = re.compile(r"rank-(\d+)-of-(\d+)(?:-shard-(\d+)-of-(\d+))?")
SAVE_ON_EVERY_RANK = "Save sync.state_dict() on every rank, in a file per rank or with torch.distributed.checkpoint."


class Place(NamedTuple):
    """Which replica a process belongs to (`rank`), and which part of the model it holds (`shard`)."""

    rank: int = 0
    ranks: int = 1
    shard: int = 0
    shards: int = 1

    @staticmethod
    def in_group(group: dist.ProcessGroup | None) -> Place:
        """Return this process's place, given the ranks that hold the same part of the model."""
        if group is None:
            return Place()
        members = dist.get_process_group_ranks(group)
        first, size = min(members), len(members)
        shard = first // size if max(members) - first == size - 1 else first
        return Place(group.rank(), size, shard, dist.get_world_size() // size)

    @staticmethod
    def parse(name: object) -> Place | None:
        """Parse a state dict key such as "rank-1-of-2". Return None for any other key."""
        match = NAME.fullmatch(str(name))
        return Place(*(int(number) for number in match.groups() if number is not None)) if match else None

    def __str__(self) -> str:
        shard = f"-shard-{self.shard}-of-{self.shards}" if (self.shard, self.shards) != (0, 1) else ""
        return f"rank-{self.rank}-of-{self.ranks}{shard}"

    def has_same_shard(self, other: Place) -> bool:
        """Return whether both processes hold the same part of the model."""
        return (self.shard, self.shards) == (other.shard, other.shards)

    def select(self, stored: Collection[Place]) -> list[Place]:
        """Return the stored states to load: this process's own, else all with the same shard, else the first one."""
        if self in stored:
            return [self]
        return sorted(filter(self.has_same_shard, stored)) or sorted(stored)[:1]


class RankStates(dict[str, Any]):
    """A dict that adapts its keys during a distributed checkpoint (DCP) load to the stored entries this rank needs."""

    _is_adapted = False

    def items(self):  # pyright: ignore[reportIncompatibleMethodOverride]
        """Return the entries. DCP calls this to plan a load."""
        if not self._is_adapted and (stored := find_stored_entries(self)) is not None:
            self._is_adapted = True
            self._adapt(*stored)
        return super().items()

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle as a standard dict, which `torch.load(weights_only=True)` accepts."""
        return OrderedDict, (), None, None, iter(super().items())

    def _adapt(self, name: str, entries: State) -> None:
        own, stored = next(iter(rank_entries(self)), Place()), rank_entries(entries)
        self.clear()
        if stored:
            self.update(dict.fromkeys(map(str, own.select(stored))))
        else:
            # Only empty dicts can be added, because DCP would look for any other value in the checkpoint.
            has_own_name = str(dist.get_rank() if dist.is_initialized() else 0) in re.findall(r"\d+", name)
            self.update(entries | {FLAT_CHECKPOINT: {"own_name": {}} if has_own_name else {}})


register_dict_subclass(RankStates)


def rank_entries(state_dict: Mapping[str, Any]) -> dict[Place, Any]:
    """Return the per-rank entries of a state dict, such as "rank-1-of-2"."""
    return {place: state_dict[name] for name in state_dict if (place := Place.parse(name)) is not None}


class Converted(NamedTuple):
    """A stored state, converted for the rank that loads it.

    Attributes:
        sync: The state for the synchronizer.
        saved: The entry from which the optimizer state, the scaler and the buffers come. It may be empty.
        is_borrowed: Whether that entry is another rank's, and so must not replace what the script has loaded.
        warning: What differs from an uninterrupted run, or "".
    """

    sync: State
    saved: State
    is_borrowed: bool = False
    warning: str = ""


def convert(state_dict: Mapping[str, Any], own: Place, weights: Mapping[str, torch.Tensor]) -> Converted:
    """Convert a stored state for the rank and shard `own`, which may differ from those that saved it.

    Args:
        weights: This rank's current trainable weights, flat and by name.
    """
    entries = {place: value[0] for place, value in rank_entries(state_dict).items()}
    if not entries:
        return _convert_flat_state(state_dict, own, weights)
    places = own.select(entries)
    source = places[0]
    saved, lost = entries[source], _list_own_parts(entries[source])
    if source == own:
        return Converted(saved["sync"], saved)
    if not source.has_same_shard(own):
        warning = (
            f"The resume is not exact: {own} loaded the state of {source}, which has another part of the model. It "
            "continues from the model's loaded weights, without residuals or outer momentum. "
            f"{SAVE_ON_EVERY_RANK}"
        )
        return Converted(_keep_counters(saved["sync"], weights), {}, warning=warning if saved["sync"] else "")
    if len(places) == source.ranks != own.ranks:
        state = _resize([entries[place]["sync"] for place in places], own.ranks)
        warning = f"The checkpoint was saved by {source.ranks} ranks, and {own.ranks} continue. All start from its "
        warning += "shared weights, and divide the updates that had not reached them."
        if saved.get("optimizer"):
            warning += f" Rank r gets the optimizer state of rank (r mod {source.ranks})."
        return Converted(state, entries[places[own.rank % len(places)]], warning=warning * bool(lost and not own.rank))
    warning = (
        f"The resume is not exact: {own} loaded the state of {source}, and lacks its own {', '.join(lost)}. It "
        f"continues without residuals, and takes the rest from that state. {SAVE_ON_EVERY_RANK}"
    )
    return Converted(without_residuals(saved["sync"]), saved, True, warning if lost else "")


def _resize(states: list[State], ranks: int) -> State:
    """Return the state that every new rank loads, given the states of all old ranks."""
    if not is_local_steps(states[0]):
        return SyncState.resize(states)
    state = redistribute(states, alone=ranks == 1)
    return state | {"merged": final_model(states)} if ranks == 1 else state


def _keep_counters(state: State, weights: Mapping[str, torch.Tensor]) -> State:
    """Return a state with the same step counts, in which the current weights are the shared weights."""
    counters = SyncState(state).without(Scope.PARAMETERS)
    if not is_local_steps(state):
        return counters
    current = {name: values.to("cpu", copy=True) for name, values in weights.items()}
    return counters | {
        "update": {"own": {}, "answer": {}},
        "local": current,
        "replaced": list(current),
        "launched": current if any(each["flying"] for each in state["fragments"]) else {},
        "agreed": {"parameters": {name: each.float() for name, each in current.items()}, "momentum": {}, "mean": {}},
    }


def _convert_flat_state(stored: Mapping[str, Any], own: Place, weights: Mapping[str, torch.Tensor]) -> Converted:
    """Convert a synchronizer's state that has no entries per rank."""
    state, is_borrowed = upgrade_flat_state(stored, is_alone=own == Place())
    if not is_borrowed:
        return Converted(state, {})
    warning = (
        "The resume is not exact: this distributed checkpoint has the synchronizer's state of only one rank. "
        "Training continues from the shared weights, without residuals."
    )
    state = _keep_counters(state, weights) if own.shards > 1 else without_residuals(state)
    return Converted(state, {}, warning=warning)


def _list_own_parts(saved: State) -> list[str]:
    """Name the rank-specific contents of a saved state, such as "residuals", for use in a warning."""
    state = saved["sync"]
    holders = (state, state.get("update", {}), state.get(GRADIENTS_KEY, {}))
    parts = {
        "residuals": any(bool(values.any()) for each in holders for values in each.get("own", {}).values()),
        "local steps": any(each["since"] or each["flying"] for each in state.get("fragments", ())),
        "trial weights": AHEAD in state,
        "optimizer state": saved.get("optimizer"),
        "loss scale": saved.get("scaler"),
        "buffers": saved["buffers"] and saved["own_buffers"],
    }
    return [name for name, differs in parts.items() if differs]
