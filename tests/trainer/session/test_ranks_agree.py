"""Ranks that an external launcher started refuse to train with different settings or data."""

import contextlib
import itertools
import socket
from pathlib import Path

import pytest
import torch

import trainingkit as tk
from trainingkit.cluster.rendezvous import leave
from trainingkit.core.errors import ConfigError
from trainingkit.trainer.session import session

TINY = Path(__file__).parents[1] / "tiny.toml"


def attach(context, settings, lr):
    """Attach with `settings` and `lr` on all ranks but 0. Return the run path and disk leadership, or the error."""
    home = context.tmp / f"host-{context.rank}"
    home.mkdir()
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=lr if context.rank else 0.1)
    try:
        with contextlib.chdir(home), tk.attach(model, optimizer, settings if context.rank else {}) as kit:
            return kit.session.run.root.relative_to(home), kit.session.disks.is_leader
    except ConfigError as error:
        return error


@pytest.mark.parametrize(
    ("settings", "lr", "key"),
    [({"sync": {"codec": "none"}}, 0.1, "sync.codec"), ({}, 0.2, "optimizer.param_groups[0].lr")],
)
def test_attach_names_the_host_and_key_on_all_ranks(pool, settings, lr, key):
    for error in pool.run(attach, 2, settings, lr):
        assert error.field == key and f"{socket.gethostname()} (rank 1)" in error.found


def test_host_settings_may_differ_and_each_rank_resolves_the_folder_name(pool):
    first, second = pool.run(
        attach,
        2,
        {"run": {"device": "cpu", "threads": 1, "log_every": 0, "seed": 1}, "precision": {"compute": "bf16"}},
        0.1,
    )
    assert first == second and first[1]


def attach_after_unequal_histories(context):
    """Attach as if each rank had already opened a different number of sessions."""
    session._OPENED = itertools.count(1000 * (1 + context.rank))
    return attach(context, {}, 0.1)


def test_ranks_that_opened_different_numbers_of_sessions_agree_on_a_folder(pool):
    first, second = pool.run(attach_after_unequal_histories, 2)
    assert first == second


def train_on_own_text(context):
    """Check that a different text file on each rank raises `ConfigError`, and return the field that it names."""
    path = context.tmp / f"{context.rank}.txt"
    path.write_text("".join(f"line {number} of host {context.rank}\n" for number in range(500)))
    with pytest.raises(ConfigError, match=r"data\.per_host") as caught:
        tk.Trainer(TINY, ["data.kind=text", f"data.path={path}", f"run.folder={context.tmp}/run"]).fit()
    leave()
    return caught.value.field


def test_different_data_of_the_same_size_is_refused(pool):
    assert pool.run(train_on_own_text, 2) == ["data", "data"]
