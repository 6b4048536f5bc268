"""Look inside a script's own loader: its samplers, its datasets, its length, and the padding of its samplers."""

from __future__ import annotations

import contextlib
import zlib
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sized
from numbers import Integral
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, TensorDataset

from trainingkit.compat.data_loader import restart_workers, with_indices

PAD_AT_THE_END = ("torch", "transformers", "lightning", "lightning_fabric", "pytorch_lightning")
"""The packages whose kinds of `DistributedSampler` deal samples in turn, and put their padding last."""
CHECKED_ITEMS = 16
"""The number of rows in a dataset's checksum, and of values in each row."""


def iter_samplers(loader: Any) -> Iterator[Any]:
    """Yield each sampler and batch sampler of a loader once, outermost first."""
    return _walk(loader, ("sampler", "batch_sampler"))


def _walk(root: Any, names: tuple[str, ...]) -> Iterator[Any]:
    """Yield each object reachable from `root` through the attributes `names`, expanding lists in `datasets`."""
    waiting, seen = [root], set[int]()
    while waiting:
        holder = waiting.pop(0)
        for name in names:
            value = getattr(holder, name, None)
            for inner in value if name == "datasets" and isinstance(value, (list, tuple)) else [value]:
                if inner is not None and id(inner) not in seen:
                    seen.add(id(inner))
                    waiting.append(inner)
                    yield inner


def count_batches(loader: Any) -> int:
    """Return `len(loader)`, or 0 if it has no length or reads an `IterableDataset`, whose length is unreliable."""
    with contextlib.suppress(TypeError, NotImplementedError):
        return 0 if isinstance(getattr(loader, "dataset", loader), IterableDataset) else len(loader)
    return 0


def describe_divided_data(loader: Any, ranks: int) -> str | None:
    """Describe the dataset that a `DistributedSampler` divides among all `ranks`. Return None for other loaders.

    The dataset's own code does not read a sample, because that could advance a random generator.
    """
    for sampler in iter_samplers(loader):
        dataset = getattr(sampler, "dataset", None)
        if isinstance(sampler, DistributedSampler) and isinstance(dataset, Sized) and sampler.num_replicas == ranks:
            order = f"shuffled with seed {sampler.seed}" if getattr(sampler, "shuffle", False) else "in order"
            checksum = _checksum_rows(dataset)
            return f"{len(dataset):,} samples {order}" + (f", checksum {checksum:08x}" if checksum else "")
    return None


def _checksum_rows(rows: Any, checksum: int = 0, depth: int = 4) -> int:
    """Checksum some integers and texts of a dataset in memory. Floats are skipped, because CPUs round differently."""
    if isinstance(rows, str) and rows.startswith("/"):  # Each host may keep its files in another folder.
        rows = rows.rpartition("/")[2]
    if isinstance(rows, (str, int)):
        return zlib.crc32(ascii(rows).encode(), checksum)
    if isinstance(rows, TensorDataset):
        rows = rows.tensors
    elif isinstance(rows, dict):
        rows = list(rows.values())
    if isinstance(rows, Tensor) and not rows.dim():
        return _checksum_rows(rows.item(), checksum)
    if depth and (type(rows) in (list, tuple) or (isinstance(rows, Tensor) and not rows.is_floating_point())):
        for index in range(0, len(rows), len(rows) // CHECKED_ITEMS + 1):
            checksum = _checksum_rows(rows[index], checksum, depth - 1)
    return checksum


class EpochSetter:
    """Calls `set_epoch` on a loader and its parts, so that each pass is shuffled differently."""

    def __init__(self) -> None:
        self._expected: dict[int, int] = {}
        self._set_by_script: dict[int, int] = {}

    def set_epoch(self, loader: Any, epoch: int, *, script_may_set: bool) -> bool:
        """Call `set_epoch` on the loader, its samplers and its datasets.

        Args:
            script_may_set: Whether the script runs between passes. If it has changed a dataset's `epoch`, that stays.

        Returns:
            Whether the loader or a dataset has an epoch. Persistent workers then restart, because they hold a copy.
        """
        samplers = {id(each): each for each in iter_samplers(loader)}
        others = {id(each): each for each in (loader, *_walk(loader, ("dataset", "datasets")))}
        restarts = False
        for key, part in (others | samplers).items():
            if not callable(getattr(part, "set_epoch", None)):
                continue
            if key not in samplers:
                restarts, current = True, getattr(part, "epoch", None)
                if script_may_set and isinstance(current, int) and current not in (0, self._expected.get(key)):
                    self._expected[key], self._set_by_script[key] = current, epoch
                if self._set_by_script.get(key) == epoch:
                    continue
                self._expected[key] = epoch
            part.set_epoch(epoch)
        if restarts and isinstance(loader, DataLoader):
            restart_workers(loader)
        return restarts


@contextlib.contextmanager
def without_padding(loader: Iterable[Any]) -> Generator[Iterable[Any]]:
    """Yield the loader without the duplicate samples that its sampler adds to give all ranks equal counts.

    This covers `DistributedSampler`, also inside batch samplers, and the `even_batches` of Accelerate.
    """
    samplers = list(iter_samplers(loader))
    evened = [each for each in samplers if getattr(each, "even_batches", None) is True]
    for each in evened:
        each.even_batches = False
    try:
        distributed = [each for each in samplers if _pads_at_the_end(each)]
        if isinstance(loader, DataLoader) and len(distributed) == 1 and (padding := _find_padding(distributed[0])):
            loader = _remove_indices(getattr(loader, "base_dataloader", loader), padding)
        yield loader
    finally:
        for each in evened:
            each.even_batches = True


def _pads_at_the_end(sampler: Any) -> bool:
    """Return whether `sampler` is known to append repeated indices, so that all ranks get equally many."""
    if not isinstance(sampler, DistributedSampler):
        return False
    return type(sampler).__iter__.__module__.partition(".")[0] in PAD_AT_THE_END


def _find_padding(sampler: Any) -> Counter[int]:
    """Return the duplicate indices with which a distributed sampler pads this rank's samples."""
    own = len(range(sampler.rank, len(sampler.dataset), sampler.num_replicas))
    return Counter(int(index) for index in list(sampler)[own:] if isinstance(index, Integral))


def _remove_indices(loader: DataLoader[Any], unwanted: Counter[int]) -> DataLoader[Any]:
    """Return a copy of the loader without the last occurrences of some indices, and without batches left empty."""

    def keeps(index: Any) -> bool:
        if not isinstance(index, Integral) or not unwanted[int(index)]:
            return True
        unwanted[int(index)] -= 1
        return False

    kept: list[Any] = []
    for item in reversed(list(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)):
        if not isinstance(item, (list, tuple)):
            kept += [item] if keeps(item) else []
        elif batch := [index for index in reversed(item) if keeps(index)]:
            kept.append(batch[::-1])
    return with_indices(loader, kept[::-1])
