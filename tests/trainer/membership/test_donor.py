"""How donors divide a download among themselves, and when they delay training for a joiner."""

import random
import threading

import pytest
import torch

from trainingkit.trainer.checkpoint.backlog import Backlog
from trainingkit.trainer.membership import donor
from trainingkit.trainer.membership.donor import Donor, join_parts, select_part


@pytest.mark.parametrize("parts", [1, 2, 3, 4])
def test_state_transfer_is_split_into_disjoint_parts_of_similar_size(parts):
    rng = random.Random(parts)
    tensors = {f"t{number}": torch.zeros(rng.randrange(1, 100)) for number in range(40)}
    shuffled = dict(rng.sample(list(tensors.items()), len(tensors)))
    chosen = [select_part(shuffled if index % 2 else tensors, index, parts, first=["t0"]) for index in range(parts)]
    assert sorted(name for part in chosen for name in part) == sorted(tensors) and "t0" in chosen[0]
    sizes = [sum(len(tensors[name]) for name in part) for part in chosen]
    assert max(sizes) - min(sizes) < 100


def add_step(backlog, step):
    blobs = {f"row/0/{rank}": torch.full((100,), 2 * step + rank, dtype=torch.uint8) for rank in range(2)}
    backlog._append_entry((step - 1, None), {"step": step, "blobs": blobs}, latest=(step, None))


def serve(steps):
    """Return a backlog of `steps` steps, a `Donor` that serves it, and a function that requests entries."""
    backlog, joiner = Backlog(10**6), donor._Joiner()
    for step in range(1, steps + 1):
        add_step(backlog, step)
    member = Donor(backlog, timeout_s=60)
    member._joiners.append(joiner)

    def request(after, part=(0, 1)):
        """Request the backlog entries after step `after`, as a joining host does."""
        position = {"cursor": (max(0, after - 1), None), "skip": min(1, after)}
        return member._next_entries(position | {"part": part, "waits": False, "is_cheapest_only": False}, joiner)

    return backlog, member, request


def test_partial_catch_up_replies_from_two_peers_merge_into_complete_entries(monkeypatch):
    monkeypatch.setattr(donor, "REPLY_BYTES", 300)
    _, _, request = serve(10)
    replies = [request(4, (index, 2)) for index in range(2)]
    entries = [join_parts(parts) for parts in zip(*(reply["entries"] for reply in replies), strict=True)]
    assert [int(blob[0]) for entry in entries for blob in entry["blobs"].values()] == list(range(10, 16))
    assert [reply["later"] for reply in replies] == [3, 3]
    assert all(sum(blob is None for blob in each["blobs"].values()) == 1 for each in replies[0]["entries"])
    assert request(10)["entries"] == [] and request(20) is None


@pytest.mark.parametrize(("entries_per_step", "expected"), [(2, 0), (1, 26), (0, donor.MAX_DELAYS)])
def test_training_pauses_only_for_a_responsive_joining_host_that_lags(monkeypatch, entries_per_step, expected):
    monkeypatch.setattr(donor, "REPLY_BYTES", 400)
    backlog, member, request = serve(10)
    delays = []

    class Recording(threading.Condition):
        """Records whether each `wait_for` would block, and returns at once."""

        def wait_for(self, predicate, timeout=None):
            delays.append(not predicate())

    member._changed = Recording()
    request(0)
    for count, step in enumerate(range(11, 41), start=1):
        add_step(backlog, step)
        if entries_per_step:
            request(min(step - 1, count * entries_per_step))
        member.between_steps(step, pytest.fail)
    assert sum(delays) == expected
