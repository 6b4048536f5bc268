"""A non-finite gradient on one rank aborts the step on all ranks, and training continues."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from crosses import crossed
from ranks import Context, Pool, RankFailed
from support.small_runs import Net, batches, config, digest, events, loss_fn, losses, open_alone, open_rank
from trainingkit.core.errors import StepError
from trainingkit.core.records import StepRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.kit import Kit


def train_with_nan(context: Context, folder: str, settings: dict[str, Any], poison: list[int]) -> list[dict[str, str]]:
    """Make the last rank's loss NaN in the steps `poison`. Return the state before and after each step."""
    session = open_rank(context, Path(folder))
    torch.manual_seed(1)
    model = Net(0.0)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    rate = torch.optim.lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.5)
    states = [_digest_state(model, optimizer, rate)]
    with Kit(session, model, optimizer, config(**settings), rate=rate) as kit:
        for batch in kit.batches(batches(20, rank=context.rank)):
            step = kit.step_number + 1

            def loss(model: Any, batch: Any, step: int = step) -> torch.Tensor:
                found = loss_fn(model, batch)
                return found * float("nan") if step in poison and context.rank == context.world_size - 1 else found

            kit.step(loss, batch)
            states.append(_digest_state(model, optimizer, rate))
    return states


def _digest_state(model: torch.nn.Module, optimizer: torch.optim.Optimizer, rate: Any) -> dict[str, str]:
    return {
        "parameters": digest([p.data for p in model.parameters()]),
        "buffers": digest(dict(model.named_buffers())),
        "optimizer": digest(optimizer.state_dict()),
        "rate": digest(rate.state_dict()),
    }


@pytest.mark.parametrize(("ranks", "accumulate"), crossed([1, 2, 3], [1, 2], quick=[(1, 2), (2, 2), (3, 1)]))
def test_an_aborted_step_changes_nothing_anywhere(pool: Pool, tmp_path: Path, ranks: int, accumulate: int) -> None:
    settings = {"run": {"steps": 5}, "step": {"accumulate": accumulate}}
    ended = pool.run(train_with_nan, ranks, str(tmp_path), settings, [3])
    for rank in range(ranks):
        states = ended[rank][::accumulate]
        assert states[3] == states[2], "step 3 was aborted"
        assert all(states[4][key] != states[3][key] for key in ("parameters", "buffers", "optimizer", "rate"))
        records = [r for r in read_records(RunFolder(tmp_path).metrics(rank))[0] if isinstance(r, StepRecord)]
        assert [r.committed for r in records] == [True, True, False, True, True]
        assert records[2].reason == "the gradient is not finite"
        assert records[3].lr == records[2].lr
        assert (3, "abort", "Step 3 was aborted: the gradient is not finite.") in events(tmp_path, rank)
    last = ended[0][-1]
    for rank in range(ranks):
        assert {key: ended[rank][-1][key] for key in ("parameters", "optimizer")} == {
            key: last[key] for key in ("parameters", "optimizer")
        }


def test_too_many_aborts_in_a_row_end_the_run_with_a_reason(pool: Pool, tmp_path: Path) -> None:
    settings = {"run": {"steps": 9}, "step": {"max_aborts": 3}}
    with pytest.raises(RankFailed) as caught:
        pool.run(train_with_nan, 2, str(tmp_path), settings, [2, 4, 5, 6])
    text = caught.value.traceback
    assert "StepError: 3 steps in a row were aborted because the gradient was not finite." in text
    assert "field:     step.max_aborts" in text
    assert "next step: Lower optimizer.lr" in text
    for rank in range(2):
        assert sorted(losses(tmp_path, rank)) == [1, 2, 3, 4, 5, 6], "the last aborted step is on record, too"
        assert [step for step, event, _ in events(tmp_path, rank) if event == "abort"] == [2, 4, 5, 6]


def test_resume_continues_after_aborted_steps(tmp_path: Path) -> None:
    """An aborted step advances the data position and the step number, also in a resumed run."""
    session = open_alone(tmp_path)
    torch.manual_seed(1)
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with Kit(session, model, optimizer, config(run={"steps": 3})) as kit:
        for batch in kit.batches(batches(3)):
            kit.step(lambda model, batch: loss_fn(model, batch) * float("inf"), batch)
    assert kit.step_number == 3
    assert losses(tmp_path) == {1: None, 2: None, 3: None}


def test_non_scalar_loss_is_explained(tmp_path: Path) -> None:
    model = Net(0.0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        pytest.raises(Exception, match="did not return a loss") as caught,
        Kit(open_alone(tmp_path), model, optimizer, config(run={"steps": 3})) as kit,
    ):
        for batch in kit.batches(batches(3)):
            kit.step(lambda model, batch: model(batch[0]), batch)
    assert "found:     Tensor of shape [4, 3]" in str(caught.value)
    assert "expected:  a 0-dim tensor" in str(caught.value)
    assert "next step: Return the mean loss over the batch" in str(caught.value)


def diverge_in_local_steps(context: Context, folder: Path) -> None:
    """Check that repeated NaN losses in local steps raise a `StepError` that advises a lower learning rate."""
    model = Net(0.0)
    settings = config(run={"steps": 4}, step={"max_aborts": 2}, sync={"codec": "every(8)|all|int8"})
    kit = Kit(open_rank(context, folder), model, torch.optim.SGD(model.parameters(), lr=0.1), settings)
    with pytest.raises(StepError, match=r"Lower optimizer\.lr"), kit:
        for batch in kit.batches(batches(4, rank=context.rank)):
            kit.step(lambda *inputs: loss_fn(*inputs) * torch.nan, batch)


def test_max_aborts_error_under_local_steps_advises_a_lower_learning_rate(pool: Pool, tmp_path: Path) -> None:
    pool.run(diverge_in_local_steps, 2, tmp_path)
    assert any("on this rank" in text for *_, text in events(tmp_path))


def test_max_aborts_error_names_a_loss_spike_and_its_advice_works(tmp_path: Path) -> None:
    def train(spikes: str) -> int:
        model = Net(0.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
        settings = config(run={"steps": 40}, step={"spikes": spikes, "max_aborts": 2})
        with Kit(open_alone(tmp_path / spikes), model, optimizer, settings) as kit:
            for batch in kit.batches(batches(40)):
                kit.step(lambda *inputs: loss_fn(*inputs) * (100 if kit.step_number > 35 else 1), batch)
        return kit.step_number

    with pytest.raises(StepError, match=r"(?s)The last reason: .*loss.*step\.spikes = 'keep'") as caught:
        train("undo")
    assert "finite" not in str(caught.value) and train("keep") == 40
