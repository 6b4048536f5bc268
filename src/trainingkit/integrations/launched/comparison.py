"""Check at a model's first optimizer step that all ranks train the same model on the same data.

Hosts have separate disks, so only some may find a checkpoint or a part of the data. DDP notices neither. The ranks
compare their descriptions through the store, which cannot disturb the order of the script's collectives.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer
from torch.utils.data import DataLoader, DistributedSampler

from trainingkit.compat.distributed import default_store
from trainingkit.integrations.launched.messages import notify, report_difference
from trainingkit.integrations.patching import after_import, wrapped
from trainingkit.sync.control import next_group_key
from trainingkit.sync.script.drift import exceeds_weight_tolerance, sample_elements

TIMEOUT = datetime.timedelta(seconds=60)
MAX_COMPARED_PARAMETERS = 64
AT_STEP = "an optimizer at step"
CHECKPOINT_ADVICE = "If the script resumes, every host needs its checkpoint: add --share with the checkpoint's folder."
DATA_ADVICE = "Give every host the same data, for example with --share."


@dataclass(frozen=True)
class _RankSetup:
    """What one rank starts to train.

    Args:
        weights: A few elements of some parameters.
        split_lengths: The lengths of the datasets that a sampler divides among all ranks.
        loaded_lengths: The lengths of all datasets in use. A script may have given each rank its own part.
        shards: The number of replicas and the rank of each `DistributedSampler` that divides its dataset.
    """

    weights: list[list[float]]
    optimizer: str
    split_lengths: list[int]
    loaded_lengths: list[int]
    shards: list[list[int]]


class StartComparison:
    """Records the lengths of the script's datasets until `undo` closes, and compares the ranks on request."""

    def __init__(self, host_of_rank: Sequence[str], undo: contextlib.ExitStack) -> None:
        self._host_of_rank = host_of_rank
        self._split_lengths: list[int] = []
        self._loaded_lengths: list[int] = []
        self._shards: list[list[int]] = []

        def patch_accelerate(module: Any) -> None:
            undo.enter_context(wrapped(module.BatchSamplerShard, "__init__", self._construct_shard))

        undo.enter_context(wrapped(DistributedSampler, "__init__", self._construct_sampler))
        undo.enter_context(wrapped(DataLoader, "__iter__", self._iterate))
        undo.enter_context(after_import("accelerate.data_loader", patch_accelerate))

    def compare(
        self,
        parameters: Sequence[torch.Tensor],
        optimizer: Optimizer,
        ranks: list[int],
        *,
        are_replicas: bool,
        align: Callable[[], None] | None = None,
    ) -> None:
        """Report how the ranks differ. All of them must call this.

        Args:
            are_replicas: Whether the parameters are certainly meant to be equal.
            align: Makes the weights equal, if each rank may have resumed from its own checkpoint of local steps.
        """
        dense = [each for each in parameters if type(each.data) is torch.Tensor and each.numel() and not each.is_sparse]
        chosen = dense[:: 1 + len(dense) // MAX_COMPARED_PARAMETERS]
        weights = [sample_elements(each).float().tolist() for each in chosen]
        own = _RankSetup(
            weights, _describe_state(optimizer), sorted(self._split_lengths), sorted(self._loaded_lengths), self._shards
        )
        if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0" and not optimizer.state:
            notify("Note: The optimizer is new after the restart. Check that the script resumes from its checkpoint.")
        store = default_store()
        prefix = next_group_key("start", ranks)
        keys = [f"{prefix}/{rank}" for rank in ranks]
        store.set(f"{prefix}/{dist.get_rank()}", json.dumps(asdict(own)))
        try:
            store.wait(keys, TIMEOUT)
        except dist.DistStoreError:
            notify("Warning: Not all ranks have reached their first step, so their models and data were not compared.")
            return
        first, *others = (_RankSetup(**json.loads(each)) for each in store.multi_get(keys))
        first_name, *other_names = [f"rank {rank} on {self._host_of_rank[rank]}" for rank in ranks]
        if (
            align is not None
            and first.optimizer.startswith(AT_STEP)
            and all(other.optimizer == first.optimizer for other in others)
        ):
            if any(_weights_differ(first.weights, other.weights) for other in others):
                notify("Note: The ranks have loaded different weights of the same step. All continue with rank 0's.")
                align()
            others = [replace(other, weights=first.weights) for other in others]
        for other, other_name in zip(others, other_names, strict=True):
            _compare_models(first, other, first_name, other_name, is_certain=are_replicas)
            _compare_data(first, other, first_name, other_name)
        _compare_samplers([first, *others], [first_name, *other_names], len(self._host_of_rank))

    def _construct_sampler(self, original: Callable[..., None], sampler: Any, *arguments: Any, **options: Any) -> None:
        original(sampler, *arguments, **options)
        if sampler.num_replicas > 1:
            self._shards.append([int(sampler.num_replicas), int(sampler.rank)])
        if sampler.num_replicas == len(self._host_of_rank):
            _add_length(self._split_lengths, sampler.dataset)

    def _construct_shard(self, original: Callable[..., None], shard: Any, *arguments: Any, **options: Any) -> None:
        original(shard, *arguments, **options)
        _add_length(self._split_lengths, getattr(shard.batch_sampler, "sampler", None))

    def _iterate(self, original: Callable[..., Any], loader: Any) -> Any:
        _add_length(self._loaded_lengths, loader.dataset)
        return original(loader)


def _add_length(lengths: list[int], dataset: Any) -> None:
    with contextlib.suppress(Exception):  # Datasets without a length raise all kinds of errors.
        lengths.append(len(dataset))


def _describe_state(optimizer: Optimizer) -> str:
    states = [each for each in optimizer.state.values() if isinstance(each, dict) and each]
    if steps := [int(each["step"]) for each in states if "step" in each]:
        return f"{AT_STEP} {max(steps)}"
    return "a resumed optimizer" if states else "a new optimizer"


def _compare_models(
    first: _RankSetup, other: _RankSetup, first_name: str, other_name: str, *, is_certain: bool
) -> None:
    if first.optimizer != other.optimizer:
        found = f"{first_name} has {first.optimizer}, and {other_name} has {other.optimizer}"
    elif _weights_differ(first.weights, other.weights):
        found = f"{first_name} and {other_name} have different weights at their first step"
    else:
        return
    report_difference("The ranks would train different models.", found, CHECKPOINT_ADVICE, is_certain=is_certain)


def _weights_differ(first: list[list[float]], other: list[list[float]]) -> bool:
    if list(map(len, first)) != list(map(len, other)):
        return True
    pairs = (torch.tensor(pair, device="cpu") for pair in zip(first, other, strict=True))
    return any(exceeds_weight_tolerance(one - two, one) for one, two in pairs)


def _compare_data(first: _RankSetup, other: _RankSetup, first_name: str, other_name: str) -> None:
    kinds = ((first.split_lengths, other.split_lengths, True), (first.loaded_lengths, other.loaded_lengths, False))
    for one, two, is_certain in kinds:
        only_first = Counter(one) - Counter(two)
        only_other = Counter(two) - Counter(one)
        if only_first and only_other:  # One rank alone may have a further dataset, for example to evaluate.
            found = f"{max(only_first):,} samples for {first_name}, and {max(only_other):,} for {other_name}"
            report_difference("The ranks' datasets differ in length.", found, DATA_ADVICE, is_certain=is_certain)
            return


def _compare_samplers(setups: Sequence[_RankSetup], names: Sequence[str], world_size: int) -> None:
    owners: dict[frozenset[tuple[int, ...]], str] = {}
    for setup, name in zip(setups, names, strict=True):
        owner = owners.setdefault(frozenset(map(tuple, setup.shards)), name)
        if setup.shards and owner != name:
            replicas, rank = max(setup.shards)
            found = f"{owner} and {name} both have DistributedSampler(num_replicas={replicas}, rank={rank})"
            advice = "Give the sampler the global RANK and WORLD_SIZE, or omit both arguments."
            report_difference(
                "Two ranks would train on the same samples.", found, advice, is_certain=replicas == world_size
            )
            return
