"""`attach` with `batch.global` trains like one plain process, and the ranks' datasets are compared."""

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import trainingkit as tk
from trainingkit.core.errors import ConfigError, DataError, StepError

ROWS, GLOBAL, EPOCHS = 22, 7, 2  # The last batch of each epoch has one sample.


def make_job(rows=ROWS, seed=0):
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.3, momentum=0.5)
    torch.manual_seed(seed)
    data = TensorDataset(torch.randn(rows, 4), torch.randint(3, (rows,)))
    return model, optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), data


def loss_fn(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def settings(folder, **more):
    fixed = {"sync": {"codec": "none"}, "precision": {"compute": "fp32"}, "step": {"clip_norm": 1e9}}
    return {"run": {"folder": str(folder)}, "batch": {"global": GLOBAL}, **fixed, **more}


def train_plain():
    model, optimizer, scheduler, data = make_job()
    sampler = DistributedSampler(data, 1, 0)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for batch in DataLoader(data, GLOBAL, sampler=sampler):
            optimizer.zero_grad()
            loss_fn(model, batch).backward()
            optimizer.step()
            scheduler.step()
    return model.weight.detach()


def train_attached(context, folder, balance="auto", stop_at=None):
    model, optimizer, scheduler, data = make_job()
    with tk.attach(model, optimizer, settings(folder, balance=balance), scheduler=scheduler) as kit:
        loader = DataLoader(data, 2, sampler=DistributedSampler(data, kit.world_size, kit.rank))
        for _ in kit.epochs(EPOCHS):
            for batch in kit.batches(loader):
                assert 1 <= len(batch[1]) <= 2
                kit.step(loss_fn, batch)
                if kit.step_number == stop_at:
                    kit.stopped = "a test"
    return model.weight.detach()


@pytest.mark.parametrize(("ranks", "balance"), [(1, "auto"), (2, "auto"), (3, "off"), (3, [1, 5, 1])])
def test_global_batch_matches_one_plain_process(pool, tmp_path, ranks, balance):
    for weight in pool.run(train_attached, ranks, tmp_path, balance):
        torch.testing.assert_close(weight, train_plain())


def test_global_batch_resumes_on_other_numbers_of_ranks(pool, tmp_path):
    pool.run(train_attached, 3, tmp_path, "auto", 2)
    pool.run(train_attached, 1, tmp_path, "auto", 5)
    torch.testing.assert_close(pool.run(train_attached, 2, tmp_path)[1], train_plain())


@pytest.mark.parametrize(
    ("is_distributed", "accumulate", "advice"),
    [(False, 1, "sampler=DistributedSampler"), (True, 2, "Remove step.accumulate"), (True, 1, "weight=0")],
)
def test_global_batch_refuses_loops_that_cannot_follow_it(tmp_path, is_distributed, accumulate, advice):
    model, optimizer, _, data = make_job()
    loader = DataLoader(data, 2, sampler=DistributedSampler(data, 1, 0) if is_distributed else None)
    config = settings(tmp_path, step={"accumulate": accumulate})
    with pytest.raises((ConfigError, StepError), match=advice), tk.attach(model, optimizer, config) as kit:
        for number, batch in enumerate(kit.batches(loader)):
            if number:
                kit.step(loss_fn, batch)


def train_one_pass(context, rows=ROWS, data_seed=0, order_seed=0):
    """Train with these arguments on rank 1 only. Return the number of steps, and what a `DataError` has found."""
    model, optimizer, _, data = make_job(rows, data_seed) if context.rank else make_job()
    kit = tk.attach(model, optimizer, settings(context.tmp / "run", batch={}))
    try:
        with kit:
            sampler = DistributedSampler(data, 2, kit.rank, seed=order_seed * kit.rank)
            for batch in kit.batches(DataLoader(data, 4, sampler=sampler)):
                kit.step(loss_fn, batch)
    except DataError as error:
        return kit.step_number, error.found
    return kit.step_number, None


@pytest.mark.parametrize(
    ("change", "expected"), [((16,), "16 samples"), ((ROWS, 1), "checksum"), ((ROWS, 0, 5), "seed 5")]
)
def test_different_datasets_are_refused_on_every_rank(pool, change, expected):
    for steps, found in pool.run(train_one_pass, 2, *change):
        assert steps == 0 and expected in found.partition("rank 1")[2]


def test_equal_datasets_are_accepted(pool):
    assert pool.run(train_one_pass, 2) == [(3, None)] * 2
