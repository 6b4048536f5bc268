"""The loader's sample order, prefetching, resuming and errors."""

import gc
import json
import threading
import time
import weakref
from collections.abc import Iterator

import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from support.clocks import ManualTime
from trainingkit.core.errors import ConfigError, DataError
from trainingkit.data import SampleOrder
from trainingkit.data.loader import Loader

torch.set_num_threads(1)


class Numbers:
    """A source whose sample i is {"x": i}. It counts reads, and raises an error at index `broken`."""

    def __init__(self, n: int, broken: int | None = None) -> None:
        self.n, self.broken = n, broken
        self.read = 0

    def __len__(self) -> int:
        return self.n

    def sample(self, index: int) -> dict[str, np.ndarray]:
        if index == self.broken:
            raise ValueError("a bad sector")
        self.read += 1
        return {"x": np.array(index)}


def take_batches(loader: Loader, count: int) -> list[list[int]]:
    return [next(loader)["x"].tolist() for _ in range(count)]


def wait_until(condition, seconds: float = 10) -> bool:
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        threading.Event().wait(0.002)
    return condition()


def reader_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith("data-")]


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    earlier = set(reader_threads())
    yield
    if not earlier.issuperset(reader_threads()):
        gc.collect()
    assert wait_until(lambda: earlier.issuperset(reader_threads()))


@settings(deadline=None, max_examples=40)
@given(
    n=st.integers(1, 60),
    batch_size=st.integers(1, 5),
    world_size=st.integers(1, 4),
    ahead=st.tuples(st.integers(0, 3), st.integers(1, 5)),
    seed=st.integers(-5, 2**64),
)
def test_ranks_together_follow_the_sample_order_with_any_thread_count(n, batch_size, world_size, ahead, seed) -> None:
    threads, depth = ahead
    ranks = [
        Loader(Numbers(n), batch_size, seed, rank, world_size, threads=threads, depth=depth)
        for rank in range(world_size)
    ]
    union = [
        index
        for batches in zip(*(take_batches(each, 6) for each in ranks), strict=True)
        for b in batches
        for index in b
    ]
    for each in ranks:
        each.close()
    assert union == SampleOrder(n, seed).indices(0, 6 * batch_size * world_size).tolist()


@settings(deadline=None, max_examples=30)
@given(before=st.integers(0, 9), threads=st.integers(0, 3), depth=st.integers(1, 6), n=st.integers(1, 50))
def test_resume_at_any_position_gives_the_same_batches(before: int, threads: int, depth: int, n: int) -> None:
    whole = Loader(Numbers(n), 3, seed=4, threads=0)
    expected = take_batches(whole, before + 8)
    first = Loader(Numbers(n), 3, seed=4, threads=threads, depth=depth)
    assert take_batches(first, before) == expected[:before]
    state = json.loads(json.dumps(first.state_dict()))
    first.close()
    second = Loader(Numbers(n), 3, seed=4, threads=threads, depth=depth)
    second.load_state_dict(state)
    assert take_batches(second, 8) == expected[before:]
    second.close()


def test_sample_order_is_preserved_across_world_size_and_batch_size_changes() -> None:
    loaders = [Loader(Numbers(50), 2, 9, rank, 4, threads=2) for rank in range(4)]
    for each in loaders:
        take_batches(each, 5)
    assert len({json.dumps(each.state_dict()) for each in loaders}) == 1
    narrower = [Loader(Numbers(50), 5, 9, rank, 2) for rank in range(2)]
    for each in narrower:
        each.load_state_dict(loaders[0].state_dict())
    got = [
        index for pair in zip(*(take_batches(each, 7) for each in narrower), strict=True) for b in pair for index in b
    ]
    assert got == SampleOrder(50, 9).indices(40, 70).tolist()
    for each in (*loaders, *narrower):
        each.close()


def test_loading_a_state_discards_prefetched_batches() -> None:
    loader = Loader(Numbers(40), 4, seed=1, depth=6)
    start = loader.state_dict()
    first = take_batches(loader, 3)
    loader.load_state_dict(start)
    assert take_batches(loader, 3) == first
    loader.close()


def test_closing_keeps_the_position() -> None:
    loader = Loader(Numbers(40), 4, seed=1)
    expected = take_batches(Loader(Numbers(40), 4, seed=1, threads=0), 4)
    assert take_batches(loader, 2) == expected[:2]
    loader.close()
    assert take_batches(loader, 2) == expected[2:]
    loader.close()


def test_unshuffled_loader_reads_sequentially() -> None:
    assert take_batches(Loader(Numbers(5), 3, seed=1, threads=0, shuffle=False), 4) == [
        [0, 1, 2],
        [3, 4, 0],
        [1, 2, 3],
        [4, 0, 1],
    ]


def test_no_more_than_depth_batches_are_read_ahead() -> None:
    source = Numbers(1000)
    loader = Loader(source, 2, seed=1, threads=3, depth=3)
    next(loader)
    assert wait_until(lambda: source.read == 8)
    assert not wait_until(lambda: source.read > 8, seconds=0.05)
    loader.close()


def test_prefetch_error_is_raised_at_the_failing_batch_without_advancing_the_loader() -> None:
    order = SampleOrder(40, 1).indices(0, 40).tolist()
    for threads in (0, 2):
        loader = Loader(Numbers(40, broken=order[9]), 2, seed=1, threads=threads, depth=8)
        assert take_batches(loader, 4) == [order[i : i + 2] for i in range(0, 8, 2)]
        for _ in range(2):
            with pytest.raises(DataError, match="bad sector") as caught:
                next(loader)
            assert isinstance(caught.value.__cause__, ValueError)
            assert f"Numbers.sample({order[9]})" in str(caught.value)
            assert None not in (caught.value.field, caught.value.expected, caught.value.next_step)
        assert loader.state_dict()["samples"] == 8
        loader.close()


def test_data_wait_time_is_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = ManualTime()

    class SlowFirstSample(Numbers):
        def sample(self, index: int) -> dict[str, np.ndarray]:
            clock.sleep(0.0 if self.read else 0.4)
            return super().sample(index)

    monkeypatch.setattr("trainingkit.data.loader.time", clock)
    loader = Loader(SlowFirstSample(40), 2, seed=1, threads=1)
    next(loader)
    assert loader.waited_s == 0.4
    assert wait_until(lambda: loader._prefetcher is not None and len(loader._prefetcher._shared.ready) == 4)
    next(loader)
    assert loader.waited_s == 0.0
    loader.close()


class Meeting(Numbers):
    """A source whose samples can be read only by `readers` threads at once."""

    reads_in_parallel = True

    def __init__(self, n: int, readers: int) -> None:
        super().__init__(n)
        self._barrier = threading.Barrier(readers, timeout=60)

    def sample(self, index: int) -> dict[str, np.ndarray]:
        self._barrier.wait()
        return super().sample(index)


@pytest.mark.parametrize("threads", [4, "auto"])
def test_readers_divide_a_single_batch(threads, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trainingkit.data.batch.usable_cores", lambda: 4)
    loader = Loader(Meeting(40, readers=4), 8, seed=1, threads=threads, depth=1)
    assert take_batches(loader, 3) == take_batches(Loader(Numbers(40), 8, seed=1, threads=0), 3)
    assert loader.readers == 4
    assert wait_until(lambda: loader.source.read == 32)
    loader.close()


def test_auto_gives_a_source_that_may_not_be_thread_safe_one_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trainingkit.data.batch.usable_cores", lambda: 4)
    monkeypatch.setattr("trainingkit.data.prefetch.WAIT_PER_READER_S", 0.0)
    monkeypatch.setattr("trainingkit.data.prefetch.MIN_DIVIDED_S", 0.0)
    loader = Loader(Numbers(40), 8, seed=1, threads="auto")
    take_batches(loader, 5)
    assert loader.readers == 1
    loader.close()


def test_unreferenced_loader_is_collected_and_stops_its_threads() -> None:
    loader = Loader(Numbers(40), 2, seed=1)
    next(loader)
    assert loader._prefetcher is not None
    threads, gone = loader._prefetcher.threads, weakref.ref(loader)
    assert all(thread.is_alive() and thread.daemon for thread in threads)
    del loader
    gc.collect()
    assert gone() is None
    assert wait_until(lambda: not any(thread.is_alive() for thread in threads))


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"length": 41}, "loader.length"),
        ({"seed": 2}, "loader.seed"),
        ({"shuffle": False}, "loader.shuffle"),
        ({"samples": -1}, "loader.samples"),
        ({"samples": "12"}, "loader.samples"),
    ],
)
def test_loader_refuses_state_saved_for_different_data(change: dict, field: str) -> None:
    loader = Loader(Numbers(40), 2, seed=1)
    with pytest.raises(DataError, match="other data or another sample order") as caught:
        loader.load_state_dict(loader.state_dict() | change)
    assert caught.value.field == field
    assert caught.value.found == next(iter(change.values()))
    assert caught.value.next_step


@pytest.mark.parametrize(
    "numbers", [{"batch_size": 0}, {"depth": 0}, {"threads": -1}, {"world_size": 0}, {"rank": 2, "world_size": 2}]
)
def test_invalid_loader_arguments_are_refused(numbers: dict) -> None:
    with pytest.raises(ConfigError) as caught:
        Loader(**{"source": Numbers(4), "batch_size": 1, "seed": 0} | numbers)
    assert caught.value.field == next(iter(numbers))


def test_samples_that_do_not_stack_are_explained() -> None:
    class RaggedSource(Numbers):
        def sample(self, index: int) -> dict[str, np.ndarray]:
            return {"x": np.zeros(index + 1, np.float32)}

    with pytest.raises(DataError, match="differ in layout") as caught:
        next(Loader(RaggedSource(3), 3, seed=1, threads=0))
    assert "x: float32[" in caught.value.found and "x: float32[" in str(caught.value.expected)


def test_text_values_are_explained() -> None:
    class StringSource(Numbers):
        def sample(self, index: int) -> dict[str, np.ndarray]:
            return {"x": np.array("no number")}

    with pytest.raises(DataError, match="'x' cannot be converted to a tensor"):
        next(Loader(StringSource(3), 3, seed=1, threads=0))


@settings(deadline=None, max_examples=30)
@given(counts=st.lists(st.integers(1, 7), min_size=2, max_size=4), threads=st.integers(0, 2), n=st.integers(1, 50))
def test_uneven_shares_give_the_same_global_batches(counts: list[int], threads: int, n: int) -> None:
    ranks = len(counts)
    counts[-1] += -sum(counts) % ranks
    size = sum(counts) // ranks
    loaders = [Loader(Numbers(n), size, 3, rank, ranks, threads=threads) for rank in range(ranks)]
    union = []
    for shares in ([size] * ranks, counts, counts[::-1]):
        for each in loaders:
            each.deal(shares)
        parts = [take_batches(each, 2) for each in loaders]
        assert [len(batches[0]) for batches in parts] == shares
        union += [index for batches in zip(*parts, strict=True) for batch in batches for index in batch]
    for each in loaders:
        each.close()
    assert union == SampleOrder(n, 3).indices(0, 6 * size * ranks).tolist()


def test_shares_must_sum_to_the_global_batch() -> None:
    loader = Loader(Numbers(9), 2, 3, 0, 2, threads=0)
    for wrong in ([1, 2], [4], [5, -1]):
        with pytest.raises(ConfigError, match="batch sizes are invalid"):
            loader.deal(wrong)
