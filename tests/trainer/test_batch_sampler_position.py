"""The position of a loader with a BatchSampler after the number of ranks changes."""

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from trainingkit.trainer.state.data_position import _convert_to_world_size


def test_batch_sampler_continues_at_the_first_unseen_sample() -> None:
    data = list(range(48))
    for size in (2, 4):
        loader = DataLoader(data, batch_sampler=BatchSampler(DistributedSampler(data, 1, 0, False), size, False))
        state, warning = _convert_to_world_size({"ranks": 2, "batches": 3, "batch_size": 2}, loader, 1)
        assert list(loader)[state["batches"]][0] == 12
        assert warning is None
