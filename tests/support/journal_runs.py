"""Journaled runs on pool ranks that are killed, resumed and compared with an uninterrupted run."""

from __future__ import annotations

import json
import os
import signal
import threading
import time
from pathlib import Path
from typing import Any

import torch
from torch import nn

from ranks import Context, until
from support.small_runs import FEATURES, config, digest, loss_fn, open_rank
from trainingkit.config.recipe import KitConfig
from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import snapshots
from trainingkit.recovery.journal import slots
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.state.rng import seed_all

STEPS, SNAPSHOT_EVERY = 12, 4
INT4 = "all|int4(block=64)"
State = dict[str, Any]


class Wide(nn.Module):
    """Has compressed matrices, BatchNorm and dropout, to exercise messages, buffers and RNG state."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential(
            nn.Linear(FEATURES, 96),
            nn.BatchNorm1d(96),
            nn.Tanh(),
            nn.Linear(96, 96),
            nn.Dropout(0.2),
            nn.Tanh(),
            nn.Linear(96, 64),
            nn.Linear(64, 3),
        )
        self.register_buffer("nothing", torch.zeros(0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.body(x)


def uneven_batches(rank: int) -> list[tuple[torch.Tensor, torch.Tensor]]:
    """Return seven batches of different sizes, so that loss weights matter."""
    generator = torch.Generator().manual_seed(100 + rank)
    made = []
    for index in range(7):
        x = torch.randn(3 + (rank + index) % 3, FEATURES, generator=generator)
        made.append((x, (x.sum(dim=1) > 0).long()))
    return made


def settings_of(sync: State, **other: Any) -> KitConfig:
    """Return the config of a journaled int4 run, overridden by `sync` and the other sections."""
    table = {
        "run": {"steps": STEPS},
        "snapshot": {"every": SNAPSHOT_EVERY, "keep": 2},
        "journal": {"steps": "squeezed"},
        **other,
    }
    return config(sync={"codec": INT4, "bucket_mb": 0.02, **sync}, **table)


def state_of(kit: Kit, optimizer: torch.optim.Optimizer, rate: Any) -> State:
    """Return digests of everything that a replay must restore."""
    sync = kit._runtime.sync
    gradients = sync.gradient_messages
    if sync.round_messages is not None:
        agreed = sync.state_dict()["agreed"]
        return {
            "agreed": digest({**agreed["parameters"], **{f"momentum {n}": m for n, m in agreed["momentum"].items()}}),
            "rate": digest(rate.state_dict()),
            "random": digest(torch.get_rng_state()),
            "progress": {"steps": sync.round_messages.progress()["steps"]},
            "passes": digest(kit._state.position.state_dict()),
        }
    return {
        "model": digest(kit._state.model.state_dict()),
        "optimizer": digest(optimizer.state_dict()),
        "rate": digest(rate.state_dict()),
        "random": digest(torch.get_rng_state()),
        "progress": gradients.progress() if gradients is not None else None,
        "passes": digest(kit._state.position.state_dict()),
    }


def train(
    context: Context, folder: str, sync: State, kill: tuple[int, float] | None, options: State
) -> tuple[dict[int, State], State]:
    """Train, and return the state after each step and the initial state.

    Args:
        kill: a step, and how many seconds after it every rank dies.
        options: sections over the settings; `spoil` makes that step's gradient infinite on rank 1; `only` ends with
            the state that the run begins with; `own_rate` sets the learning rate in the loop, before each step, and
            `own_groups` weight decay and betas; `strange` takes that step with a setting that is a function without a
            name; `older` writes the journal as an earlier version did; `meddles` (step, part) changes parameters or
            the optimizer's state after that step; `held` lets no snapshot come to its end; `noted` appends a hash of
            each step's state to a file of the rank's; `waits` waits for snapshots; `unwritten` is a step that the
            journal leaves out.
    """
    spoil, only = options.pop("spoil", None), options.pop("only", False)
    own_rate, own_groups = options.pop("own_rate", False), options.pop("own_groups", False)
    noted, waits = options.pop("noted", False), options.pop("waits", False)
    strange, older = options.pop("strange", None), options.pop("older", False)
    meddles, unwritten = options.pop("meddles", None), options.pop("unwritten", None)
    if options.pop("held", False):
        snapshots.write_snapshot = lambda *_: threading.Event().wait()
    seed_all(1)
    model = Wide()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    rate = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.7)
    seed_all(2 + context.rank)
    states: dict[int, State] = {}
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings_of(sync, **options), rate=rate) as kit:
        if older and kit.journal is not None:
            collector: Any = kit.journal._collector
            collector._describe_buckets = _without_groups(collector._describe_buckets)
        begun = {"step": kit.step_number, **state_of(kit, optimizer, rate)}
        for batch in kit.batches(uneven_batches(context.rank)) if not only else ():
            if own_rate:
                optimizer.param_groups[0]["lr"] = 0.02 / (1 + kit.step_number)
            if own_groups:
                other = {"weight_decay": 0.05 * (1 + kit.step_number), "betas": (0.9 / (1 + kit.step_number), 0.99)}
                optimizer.param_groups[0].update(other)
            if strange == kit.step_number + 1:
                optimizer.param_groups[0]["other"] = lambda: None
            if unwritten is not None and kit.journal is not None:
                kit.journal.write(unwritten != kit.step_number + 1)
            spoiled = spoil == kit.step_number + 1 and context.rank == 1
            kit.step(loss_fn, (batch[0] * float("inf"), batch[1]) if spoiled else batch)
            optimizer.param_groups[0].pop("other", None)
            states[kit.step_number] = state_of(kit, optimizer, rate)
            if meddles is not None and meddles[0] == kit.step_number:
                MEDDLING[meddles[1]](model, optimizer)
            if noted:
                note(Path(folder), context.rank, kit.step_number, states[kit.step_number])
            if waits or (kill is not None and kit.step_number == 1):  # A replay needs the first snapshot.
                kit._runtime.checkpointer._snapshots.wait()
            if kill is not None and kit.step_number == kill[0]:
                _kill(context, kit, kill[1])
        if kill is not None:
            threading.Event().wait()  # A fast machine must not finish the run before the kill.
        written = kit.journal.written_bytes if kit.journal else 0
    kit._runtime.sync.close()
    return states, {**begun, "written": written}


def _clamp_parameters(model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.clamp_(-0.05, 0.05)


MEDDLING = {"parameters": _clamp_parameters, "the optimizer's state": lambda _, optimizer: optimizer.state.clear()}


def _without_groups(shared: Any) -> Any:
    """Wrap a function so that the dict it returns lacks "groups", as in older journals."""
    return lambda *args, **how: {name: value for name, value in shared(*args, **how).items() if name != "groups"}


def saved_twice(context: Context, folder: str) -> tuple[list[str], list[int]]:
    """Save the last snapshot's step again. Return the journal's notices and the first steps of its segments."""
    model = Wide()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    with Kit(open_rank(context, Path(folder)), model, optimizer, settings_of({}, run={"steps": SNAPSHOT_EVERY})) as kit:
        for batch in kit.batches(uneven_batches(context.rank)):
            kit.step(loss_fn, batch)
        assert kit.journal is not None
        kit._runtime.saving.save(kit.step_number, wait=True)
        said = kit.journal._writer.problems()
        found = [slot.first_step for slot in slots(kit.session.run.journal) if slot.rank == context.rank]
    return said, found


def note(folder: Path, rank: int, step: int, state: State) -> None:
    """Append the step and a digest of its state to this rank's log, which `last_digests` reads."""
    with open(folder / f"noted-{rank}.jsonl", "a", encoding="utf-8") as handle:
        handle.write(json.dumps([step, digest(state)]) + "\n")


def last_digests(folder: Path, rank: int) -> dict[int, str]:
    """Return the most recently logged state digest of each step."""
    lines = (folder / f"noted-{rank}.jsonl").read_text(encoding="utf-8").splitlines()
    return dict(json.loads(line) for line in lines)


def resume_error(context: Context, folder: str, codec: str) -> str:
    """Resume with an optimizer that fails only on rank 1, and return this rank's error."""
    model = Wide()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    rate = torch.optim.lr_scheduler.StepLR(optimizer, step_size=3, gamma=0.7)
    if context.rank == 1:
        optimizer.register_step_pre_hook(_raise_value_error)
    try:
        Kit(open_rank(context, Path(folder)), model, optimizer, settings_of({"codec": codec}), rate=rate)
    except CheckpointError as error:
        return str(error).splitlines()[0]
    return "resumed"


def _raise_value_error(*_: Any) -> None:
    raise ValueError("this rank's own trouble")


def _kill(context: Context, kit: Kit, after_s: float) -> None:
    """Wait until every rank's journal holds this step. Then die, immediately or while training continues."""
    until(lambda: kit.journal is None or not kit.journal._writer._queued_records, deadline_s=120, what="the journal")
    context.store.set(f"journal {context.rank}", "")
    context.store.wait([f"journal {rank}" for rank in range(context.world_size)])
    if not after_s:
        _die(0.0)
    threading.Thread(target=_die, args=(after_s,), daemon=True).start()


def _die(after_s: float) -> None:
    time.sleep(after_s)
    os.kill(os.getpid(), signal.SIGKILL)
