"""Without settings, `attach` balances unequal ranks, and uses mixed precision for a model that suits it."""

import os
import warnings

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset, default_collate

import trainingkit as tk
from support.clocks import ManualTime, shifted_step_clock
from support.families import tiny_model
from support.small_runs import events

BATCH_SIZE = 8
STEPS = 16
SECONDS_PER_SAMPLE = (1.0, 3.0)


def make_job():
    torch.manual_seed(0)
    model = nn.Linear(4, 3)
    rows = 2 * BATCH_SIZE * STEPS
    data = TensorDataset(torch.randn(rows, 4), torch.randint(3, (rows,)))
    return model, torch.optim.SGD(model.parameters(), lr=0.3), data


def mean_loss(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def gathering_loss(model, batch):
    """Gather the ranks' inputs as a contrastive loss does, which needs equal shapes."""
    dist.all_gather([torch.empty_like(batch[0]) for _ in range(2)], batch[0])
    return mean_loss(model, batch)


def reducing_loss(model, batch):
    dist.all_reduce(torch.ones(1))
    return mean_loss(model, batch)


def out_of_memory_loss(model, batch):
    raise torch.OutOfMemoryError("out of memory")


def fixed_size_loss(model, batch):
    return mean_loss(model, (batch[0].view(BATCH_SIZE, 4), batch[1]))


def train_plain():
    model, optimizer, data = make_job()
    for batch in DataLoader(data, 2 * BATCH_SIZE, sampler=DistributedSampler(data, 1, 0)):
        optimizer.zero_grad()
        mean_loss(model, batch).backward()
        optimizer.step()
    return model.weight.detach()


def train_on_unequal_ranks(context, folder, loss_fn, stop_at=None, settings=()):
    """Return the trained weight, the batch sizes, and the notes of the error that has ended the loop, if any."""
    model, optimizer, data = make_job()
    clock = ManualTime()
    sizes = []
    notes = []

    def timed_loss(model, batch):
        clock.sleep(len(batch[1]) * SECONDS_PER_SAMPLE[context.rank])
        return loss_fn(model, batch)

    settings = {"run": {"folder": str(folder)}, "sync": {"codec": "none"}, **dict(settings)}
    try:
        with shifted_step_clock(clock.monotonic), tk.attach(model, optimizer, settings) as kit:
            for batch in kit.batches(DataLoader(data, BATCH_SIZE, sampler=DistributedSampler(data, 2, kit.rank))):
                sizes.append(len(batch[1]))
                kit.step(timed_loss, batch)
                if kit.step_number == stop_at:
                    kit.stopped = "a test"
    except RuntimeError as error:
        notes = getattr(error, "__notes__", [str(error)])
    return model.weight.detach(), sizes, notes


def test_a_faster_rank_takes_more_samples_with_the_same_result(pool, tmp_path):
    (weight, fast, _), (_, slow, _) = pool.run(train_on_unequal_ranks, 2, tmp_path, mean_loss)
    assert len(fast) == len(slow) == STEPS
    assert (fast[-1], slow[-1]) == (12, 4)
    torch.testing.assert_close(weight, train_plain())
    assert sum('"balance": "off"' in text for _, _, text in events(tmp_path)) == 1


def test_a_balanced_run_resumes_without_a_warning_about_its_data(pool, tmp_path):
    (_, sizes, _), _ = pool.run(train_on_unequal_ranks, 2, tmp_path, mean_loss, STEPS - 2)
    assert sizes[-1] != BATCH_SIZE
    (weight, _, _), _ = pool.run(train_on_unequal_ranks, 2, tmp_path, mean_loss)
    torch.testing.assert_close(weight, train_plain())
    assert not any("repeated or skipped" in text for _, _, text in events(tmp_path))


def test_a_loss_with_a_collective_is_balanced_on_request(pool, tmp_path):
    (_, sizes, _), _ = pool.run(train_on_unequal_ranks, 2, tmp_path, reducing_loss, None, {"balance": "auto"})
    assert sizes[-1] == 12


def test_running_out_of_memory_raises_until_the_loss_is_known_not_to_communicate(pool, tmp_path):
    for _, sizes, notes in pool.run(train_on_unequal_ranks, 2, tmp_path, out_of_memory_loss):
        assert sizes == [BATCH_SIZE]
        assert "out of memory" in " ".join(notes)


def collate_with_process(samples):
    return *default_collate(samples), os.getpid()


def train_with_persistent_workers(context, folder):
    """Return the number of batches, and the processes that have loaded them."""
    model, optimizer, data = make_job()
    options = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}
    sampler = DistributedSampler(data, 2, context.rank)
    loader = DataLoader(data, 8 * BATCH_SIZE, sampler=sampler, collate_fn=collate_with_process, **options)
    processes = []
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # of a fork with threads
        next(iter(loader))
        with tk.attach(model, optimizer, {"run": {"folder": str(folder)}, "sync": {"codec": "none"}}) as kit:
            for _ in kit.epochs(2):
                for batch in kit.batches(loader):
                    processes.append(batch[2])
                    kit.step(mean_loss, batch[:2])
    return len(processes), len(set(processes))


def test_a_started_loader_keeps_its_persistent_workers_across_epochs(pool, tmp_path):
    assert pool.run(train_with_persistent_workers, 2, tmp_path) == [(4, 1), (4, 1)]


def test_a_loss_with_a_collective_keeps_equal_batches_after_a_balanced_run(pool, tmp_path):
    pool.run(train_on_unequal_ranks, 2, tmp_path / "balanced", mean_loss)
    for weight, sizes, _ in pool.run(train_on_unequal_ranks, 2, tmp_path / "run", gathering_loss):
        assert sizes == [BATCH_SIZE] * STEPS
        torch.testing.assert_close(weight, train_plain())
    assert any("runs a collective" in text for _, _, text in events(tmp_path / "run"))


def test_a_loss_for_a_fixed_batch_size_fails_with_the_setting_that_helps(pool, tmp_path):
    for _, sizes, notes in pool.run(train_on_unequal_ranks, 2, tmp_path, fixed_size_loss):
        assert sizes[-1] != BATCH_SIZE
        assert any('"balance": "off"' in note for note in notes)


@pytest.mark.parametrize(
    ("kind", "dtype", "settings", "is_mixed"),
    [
        ("library", torch.float32, {}, True),
        ("library", torch.float32, {"precision": {"compute": "fp32"}}, False),
        ("library", torch.float64, {}, False),
        ("own", torch.float32, {}, False),
        ("own with a frozen helper", torch.float32, {}, False),
        ("own", torch.float32, {"precision": {"compute": "auto"}}, True),
    ],
)
def test_mixed_precision_is_the_default_only_for_library_models_in_fp32(
    tmp_path, monkeypatch, kind, dtype, settings, is_mixed
):
    monkeypatch.setattr("trainingkit.trainer.session.session.has_fast_bf16", lambda: True)
    width = 512  # A narrower model is faster in fp32 on a CPU.
    if kind == "library":
        model = tiny_model("llama", hidden_size=width, intermediate_size=width, num_hidden_layers=1)
    else:
        model = nn.Sequential(nn.Embedding(8, width), nn.Linear(width, width))
    if kind == "own with a frozen helper":
        model[1].helper = tiny_model("llama").requires_grad_(False)
    model.to(dtype)
    in_autocast = []

    def loss_fn(model, tokens):
        in_autocast.append(torch.is_autocast_enabled("cpu"))
        with torch.no_grad():  # Autocast must not reuse the detached weights of this pass.
            model(tokens)
        output = model(tokens)
        return getattr(output, "logits", output).float().square().mean()

    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    before = {parameter: parameter.clone() for parameter in model.parameters() if parameter.requires_grad}
    with tk.attach(model, optimizer, {"run": {"folder": str(tmp_path)}, **settings}) as kit:
        for batch in kit.batches([torch.tensor([[1, 2, 3]])]):
            kit.step(loss_fn, batch)
    assert in_autocast == [is_mixed]
    assert not any(torch.equal(parameter, old) for parameter, old in before.items())
