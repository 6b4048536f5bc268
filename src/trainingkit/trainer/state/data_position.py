"""Track and restore the position in the data: the epoch, the batch, and the random state that determines the order.

How a loader resumes depends on its kind:

    trainingkit's Loader       resumes at any sample, with any number of ranks
    a loader with state_dict   loads its own state (for example torchdata's StatefulDataLoader)
    any other iterable         is fast-forwarded from the start of the pass with the saved random state; a checksum
                               of the last batch verifies that the order is the same
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from trainingkit.compat.data_loader import has_unstarted_workers
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import DataError
from trainingkit.core.stateful import Stateful
from trainingkit.data.script_loaders import EpochSetter
from trainingkit.recovery.jsonstate import decode_arrays, encode_arrays
from trainingkit.trainer.balance.balancer import RewindableLoader
from trainingkit.trainer.balance.torch_loader import exact_length, is_plain_loader, is_rebalanced
from trainingkit.trainer.batch import batch_checksum
from trainingkit.trainer.state.phases import PhaseClock
from trainingkit.trainer.state.rng import (
    LoaderGenerators,
    find_generators,
    get_states,
    preserved_random_state,
    random_state,
    set_random_state,
    set_states,
)

_END = object()
DATA_SHA256 = "data_sha256"
"""The snapshot key for the hash of the data."""
SHOWN_DIGITS = 12
"""The number of hash digits shown in messages."""


class DataPosition:
    """Yields epochs and batches, and counts them for snapshots.

    Args:
        endless: Whether to repeat the loader indefinitely outside `epochs`.
        min_over_ranks: Returns the smallest of the counts that the ranks pass.
        clock: Times loading as `input`, and waiting for other ranks as `stall`.
        ranks: The number of data-parallel ranks.
        notify: Called with (event, text) to inform the user.

    Attributes:
        in_epochs: Whether iteration over `epochs` is in progress.
        ended: Whether the latest pass exhausted the data on any rank.
    """

    def __init__(
        self,
        *,
        endless: bool,
        min_over_ranks: Callable[[int], int],
        clock: PhaseClock,
        ranks: int,
        notify: Callable[[str, str], None],
    ) -> None:
        self._endless = endless
        self._ranks = ranks
        self._resumed = False
        self._epoch = 0
        self._loader_state: dict[str, Any] | None = None
        self._generators = LoaderGenerators({})
        self._epoch_setter = EpochSetter()
        self._min_over_ranks = min_over_ranks
        self._clock = clock
        self._notify = notify
        self._loader: ResumableLoader | None = None
        self.in_epochs = False
        self._next_pass = 0
        self._moved = False
        self.ended = False

    def state_dict(self) -> dict[str, Any]:
        """Return the epoch, the position in it (None before its first batch) and the loader's random state."""
        loader_state = self._loader.state_dict() if self._loader else self._loader_state
        return {"epoch": self._epoch, "feed": loader_state, "loader_random": self._generators.state_dict()}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Resume at a saved position. Call it before the first batch."""
        self._resumed = True
        self._epoch = state_dict.get("epoch", 0)
        self._loader_state = state_dict.get("feed")
        self._generators = LoaderGenerators(state_dict.get("loader_random") or {})

    @property
    def is_in_pass(self) -> bool:
        """Whether the position lies within a pass over the loader, as opposed to the start of an epoch."""
        return self._loader is not None or self._loader_state is not None

    @property
    def rewindable_loader(self) -> RewindableLoader | None:
        """The loader of the current pass, if it can deliver its latest batches again."""
        return None if self._loader is None else self._loader.rewindable

    def rewind(self, batches: int) -> None:
        """Move the data position back by `batches` batches, which the loader is about to repeat."""
        if self._loader is not None:
            self._loader.rewind(batches)

    def opening(self, loader: Iterable[Any]) -> dict[str, Any]:
        """Return the data position at which the next call of `batches` will start, in the format of `state_dict`."""
        return self.state_dict() | {"feed": self._loader_state or self._wrap(loader).state_dict()}

    def resize(self, ranks: int) -> None:
        """Continue with another number of ranks."""
        self._ranks = ranks

    def move_to(self, position: Mapping[str, Any]) -> None:
        """Make the next call of `batches` start at `position`, an earlier `state_dict` of this or another rank."""
        self._epoch, self._loader = position["epoch"], None
        self._loader_state = position["feed"] and {**position["feed"], "mark": None}  # this rank's batches change
        self._generators = LoaderGenerators(position["loader_random"] or {})
        self._moved = True

    def epochs(self, count: int, finished: Callable[[], bool]) -> Iterator[int]:
        """Yield the remaining epoch numbers until `finished()`. See `Kit.epochs`."""
        self.in_epochs = True
        if self._resumed and self._epoch >= count:
            self._notify("resume", f"Nothing left to do: all {count} epochs are done.")
        try:
            while self._epoch < count and not finished():
                self._moved = False
                yield self._epoch
                if not (finished() or self._moved):
                    self._epoch += 1
                    self._loader = self._loader_state = None
        finally:
            self.in_epochs = False

    def batches(self, loader: Iterable[Any], finished: Callable[[], bool]) -> Iterator[Any]:
        """Yield batches from the saved position until `finished()`. See `Kit.batches`."""
        opened = self._open(loader)
        batches = iter(opened)
        agreed = 0  # All ranks are known to have this many batches.
        self._clock.restart()
        yielded, self.ended = 0, False
        while not finished():
            with self._clock.phase("input"):
                batch = next(batches, _END)
            if yielded == agreed:
                following = opened.count_remaining() if yielded == 0 and self._ranks > 1 else 0
                agreed += self._agree_on_batches(0 if batch is _END else 1 + following)
            elif batch is _END:
                raise DataError(
                    "The loader ended before its length was reached, and the other ranks expect more batches.",
                    field="loader",
                    found=f"{yielded} batches",
                    expected=f"at least {agreed}",
                    next_step="If its length changes during a pass, use kit.batches(iter(loader)).",
                )
            if yielded == agreed:
                self.ended = True
                break
            yielded += 1
            yield batch
        if self._resumed and not (yielded or self.in_epochs or finished()):
            self._notify("resume", "Nothing left to do: the data had already ended when the run was saved.")

    @property
    def _single_pass(self) -> bool:
        """Whether iteration ends after one pass over the loader."""
        return self.in_epochs or not self._endless

    def _open(self, loader: Iterable[Any]) -> ResumableLoader:
        """Start the next pass over the loader, or resume the interrupted one."""
        self._loader, self._moved = self._wrap(loader), False
        if self._loader_state is not None:
            self._loader.load_state_dict(self._loader_state)
            self._loader_state = None
        self._next_pass = self._loader.first + 1
        return self._loader

    def _wrap(self, loader: Iterable[Any]) -> ResumableLoader:
        return ResumableLoader(
            loader,
            passes=1 if self._single_pass else None,
            first=self._epoch if self.in_epochs else self._next_pass,
            ranks=self._ranks,
            own=self._generators,
            epoch_setter=self._epoch_setter,
            notify=lambda text: self._notify("data", text),
        )

    def _agree_on_batches(self, available: int) -> int:
        """Return how many batches every rank can take before they must ask again, or 0 if the data have ended."""
        if not self._single_pass:
            return min(available, 1)
        with self._clock.phase("stall"):
            common = self._min_over_ranks(available)
        if available and not common:
            self._notify("leftover", "Another rank's data ended; a batch here was not used.")
        return common


class ResumableLoader:
    """Iterates over a loader, and can save and restore its position.

    Args:
        passes: The number of passes, or None to repeat indefinitely.
        first: The number of the first pass, for `set_epoch`.
        ranks: The number of data-parallel ranks.
        own: Tracks the loader's own random generators across instances.
        epoch_setter: Remembers across instances which epochs the script has set itself.
        notify: Called with a warning if the position cannot be restored exactly.
    """

    def __init__(
        self,
        loader: Iterable[Any],
        *,
        passes: int | None,
        first: int = 0,
        ranks: int = 1,
        own: LoaderGenerators | None = None,
        epoch_setter: EpochSetter | None = None,
        notify: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.first = first
        self.rewindable = loader if isinstance(loader, RewindableLoader) else None
        self._loader = loader
        self._passes = passes
        self._ranks = ranks
        self._generators = own or LoaderGenerators({})
        self._notify = notify
        self._epoch_setter = epoch_setter or EpochSetter()
        self._pass = first
        self._batches = 0
        # A loader with a state is never replayed, and its batches may refer to the whole dataset.
        self._needs_checksum = not isinstance(loader, Stateful)
        self._checksum: int | None = None
        self._pass_rng_state: dict[str, Any] | None = None
        self._resume: dict[str, Any] | None = None

    def __iter__(self) -> Iterator[Any]:
        while self._passes is None or self._pass < self.first + self._passes:
            before = self._batches
            yield from self._iterate_pass()
            if self._batches == 0 and before == 0:
                raise DataError(
                    "The loader gave no batch.",
                    field="loader",
                    found="an empty pass",
                    expected="at least one batch per rank",
                    next_step="Check the data, the batch size and drop_last.",
                )
            self._pass += 1
            self._batches = 0

    def count_remaining(self) -> int:
        """Return the number of batches that certainly follow in this pass, which is 0 if its length is unknown."""
        return max(0, (exact_length(self._loader) or 0) - self._batches)

    def state_dict(self) -> dict[str, Any]:
        """Return the position after the latest batch."""
        state: dict[str, Any] = {"first": self.first, "pass": self._pass, "batches": self._batches}
        state["ranks"] = self._ranks
        if isinstance(self._loader, Stateful):
            state["loader"] = encode_arrays(self._loader.state_dict())
        else:
            state["pass_random"] = self._pass_rng_state
            state["mark"] = self._checksum
            state["batch_size"] = _batch_size(self._loader)
        return state

    def rewind(self, batches: int) -> None:
        """Move the data position back by `batches` batches, at most to the start of this pass over the loader."""
        self._batches = max(0, self._batches - batches)

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Resume at a position, which may have been saved with a different number of ranks."""
        if state_dict.get("ranks", self._ranks) != self._ranks:
            state_dict = {**state_dict, "mark": None}  # Each rank now gets different batches.
        state_dict, text = _convert_to_world_size(state_dict, self._loader, self._ranks)
        if text is not None:
            self._notify(text)
        self.first = state_dict.get("first", 0)
        self._pass = state_dict["pass"]
        self._batches = state_dict["batches"]
        self._resume = state_dict

    def _iterate_pass(self) -> Iterator[Any]:
        try:
            for batch in self._open():
                self._batches += 1
                if self._needs_checksum:
                    self._checksum = self._repeatable_checksum(batch)
                yield batch
        finally:
            self._generators.end_pass()

    def _repeatable_checksum(self, batch: Any) -> int | None:
        """Return the batch's checksum, or None if a resumed run may split that batch differently among the ranks."""
        return None if is_rebalanced(self._loader) else batch_checksum(batch)

    def _open(self) -> Iterator[Any]:
        resume, self._resume = self._resume, None
        restarts_workers = self._epoch_setter.set_epoch(
            self._loader, self._pass, script_may_set=self._passes is not None
        )
        lacks_workers = is_plain_loader(self._loader) and has_unstarted_workers(self._loader)
        if self._pass and lacks_workers and not restarts_workers:
            self._start_workers()
        if isinstance(self._loader, Stateful):
            return self._open_stateful(self._loader, resume)
        if resume is None or resume["pass_random"] is None:
            self._generators.begin_pass(self._loader)
            self._pass_rng_state = random_state()
            return iter(self._loader)
        return self._fast_forward(resume)

    def _start_workers(self) -> None:
        """Start persistent loader workers without advancing the RNG, since the original run seeded them in pass 0."""
        generators = find_generators(self._loader)
        states = get_states(generators)
        with preserved_random_state():
            iter(self._loader)
        set_states(generators, states)

    def _open_stateful(self, loader: Any, resume: dict[str, Any] | None) -> Iterator[Any]:
        """Open a stateful loader, also restoring random generators that its state may omit."""
        if resume is None:
            self._generators.begin_pass(loader)
            return iter(loader)
        self._generators.repeat_pass(loader)
        loader.load_state_dict(decode_arrays(resume["loader"]))
        iterator = iter(loader)
        self._generators.resume_pass()
        return iterator

    def _fast_forward(self, resume: dict[str, Any]) -> Iterator[Any]:
        current_rng_state = random_state()
        self._pass_rng_state = resume["pass_random"]
        unknown = self._generators.repeat_pass(self._loader)
        set_random_state(resume["pass_random"])
        iterator = iter(self._loader)
        batch = None
        for skipped in range(resume["batches"]):
            batch = next(iterator, _END)
            if batch is _END:
                raise DataError(
                    "The loader is shorter than when the run was saved.",
                    field="loader",
                    found=f"{skipped} batches",
                    expected=f"at least {resume['batches']}",
                    next_step="Resume with the same data and batch size.",
                )
        set_random_state(current_rng_state)
        self._generators.resume_pass()
        if resume["batches"]:
            self._check_order(resume.get("mark"), self._repeatable_checksum(batch), unknown)
        return iterator

    def _check_order(self, saved_checksum: int | None, checksum: int | None, unsaved: list[str]) -> None:
        """Warn if the rest of the epoch may differ from that of an uninterrupted run."""
        self._checksum = checksum
        if unsaved:
            reason = (
                f"this snapshot does not hold the state of the loader's own random generator ({', '.join(unsaved)})"
            )
        elif saved_checksum is not None and saved_checksum != checksum and not is_rebalanced(self._loader):
            reason = (
                "the loader now yields a different batch at the saved position, so it is not reproducible or the "
                "data have changed"
            )
        else:
            return
        self._notify(
            f"Some samples of this epoch may be repeated or skipped: {reason}. A shuffle by "
            "`DataLoader(..., shuffle=True, generator=torch.Generator().manual_seed(...))` can be continued exactly."
        )


def _convert_to_world_size(state: dict[str, Any], loader: Any, ranks: int) -> tuple[dict[str, Any], str | None]:
    """Convert a saved position to a new number of ranks. Also return a warning if the result is inexact.

    A loader whose state does not depend on the number of ranks declares `any_world_size = True`.
    """
    saved_ranks, consumed = state.get("ranks", ranks), state["batches"]
    if saved_ranks == ranks or consumed == 0 or getattr(loader, "any_world_size", False):
        return state, None
    batches = getattr(loader, "batch_sampler", None)
    sampler = getattr(batches if type(batches) is BatchSampler else loader, "sampler", None)
    if isinstance(sampler, DistributedSampler) and "loader" not in state:
        old_size, size = state.get("batch_size"), _batch_size(loader)
        if old_size and size and old_size != size:
            samples, total = consumed * saved_ranks * old_size, len(sampler) * ranks
            per_rank, repeated = divmod(samples, ranks * size) if samples < total else (len(loader), 0)
            text = f"Samples of this epoch that are repeated: {repeated}; the global batch size has changed."
            return {**state, "batches": per_rank, "ranks": ranks}, text if repeated else None
        per_rank, repeated = divmod(consumed * saved_ranks, ranks)
        converted = {**state, "batches": per_rank, "ranks": ranks}
        reason = f"{consumed} on each of {saved_ranks} ranks do not divide by {ranks}"
        return converted, f"Batches of this epoch that are repeated: {repeated}; {reason}." if repeated else None
    return {**state, "ranks": ranks}, (
        f"The loader's position was saved by {saved_ranks} ranks, and {ranks} continue: some samples of this epoch may "
        "be repeated or skipped. trainingkit's Loader and a DistributedSampler can be continued exactly."
    )


def _batch_size(loader: object) -> int | None:
    if not isinstance(loader, DataLoader):
        return None
    return loader.batch_sampler.batch_size if type(loader.batch_sampler) is BatchSampler else loader.batch_size


def data_digest(data: DataInfo | None) -> dict[str, Any]:
    """Return the hash of the data for a snapshot, or nothing if the script loads its own data."""
    return {} if data is None else {DATA_SHA256: data.sha256}


def changed_data_warning(saved: Mapping[str, Any], data: DataInfo | None) -> str | None:
    """Return a warning if the snapshot state `saved` is known to come from different data."""
    before = saved.get(DATA_SHA256)
    if data is None or before in (None, data.sha256):
        return None
    return (
        f"The data have changed since the snapshot: found SHA-256 {data.sha256[:SHOWN_DIGITS]}..., expected "
        f"{before[:SHOWN_DIGITS]}.... Training continues at the same position, so samples may be repeated or skipped."
    )
