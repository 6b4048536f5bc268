"""A group whose collective stays blocked does not delay the next set of workers."""

import threading

from trainingkit.cluster import groups


def test_discarding_does_not_wait_for_a_blocked_destructor(monkeypatch):
    unblocked = threading.Event()
    destroyed = threading.Event()

    class BlockedGroup:
        def __del__(self):
            unblocked.wait(60)
            destroyed.set()

    monkeypatch.setattr(groups, "_TRACKED", [BlockedGroup()])
    monkeypatch.setattr(groups, "_DESTRUCTOR_WAIT_S", 0.0)
    monkeypatch.setattr(groups, "reset_group_names", lambda: None)
    monkeypatch.setattr("torch.distributed.is_initialized", lambda: False)
    groups.discard_groups()
    assert not destroyed.is_set()
    unblocked.set()
    assert destroyed.wait(60)
