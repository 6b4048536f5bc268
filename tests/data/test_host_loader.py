"""With per-host data, a host's ranks read exactly what they would read in a run of their own."""

import numpy as np
import pytest

from trainingkit.data.loader import HostLoader, Loader


class Numbers(list):
    """A source with one sample per number in the list."""

    def sample(self, index):
        return {"value": np.array(self[index])}


def take_batches(loader, batches):
    return [next(loader)["value"].tolist() for _ in range(batches)]


@pytest.mark.parametrize("local_rank", [0, 1])
def test_host_loader_reads_all_local_data_and_loads_the_state_of_another_host(local_rank):
    data, options = Numbers(range(23)), {"batch_size": 3, "seed": 5, "threads": 0}
    expected = take_batches(Loader(data, rank=local_rank, world_size=2, **options), 9)
    loader = HostLoader(data, local_rank=local_rank, local_world_size=2, rank=1 + local_rank, world_size=3, **options)
    assert take_batches(loader, 9) == expected
    other = HostLoader(Numbers(range(7)), local_rank=0, local_world_size=1, rank=0, world_size=3, **options)
    take_batches(other, 4)
    loader.load_state_dict(other.state_dict())
    assert take_batches(loader, 5) == expected[4:]


class Epochs(Numbers):
    """A source whose training samples hold the epoch in which they were read."""

    def sample_in_epoch(self, index, epoch):
        return {"value": np.array(epoch)}


def test_samples_change_with_the_epoch_also_after_a_resume():
    def create_loader():
        return HostLoader(Epochs(range(2)), local_rank=0, local_world_size=1, batch_size=2, seed=5, threads=0)

    assert take_batches(create_loader(), 2) == [[0, 0], [1, 1]]
    loader = create_loader()
    loader.load_state_dict({"samples": 2, "seed": 5, "length": 2, "shuffle": True, "world_size": 1, "batch_size": 2})
    assert take_batches(loader, 1) == [[1, 1]]
