"""A snapshot's JSON documents travel as their changes, and arrive whole."""

import json
from compression import zstd

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import text_changes
from trainingkit.recovery.text_changes import TextHistory
from trainingkit.trainer.state.rng import random_state


@given(st.lists(st.dictionaries(st.sampled_from(["rank-0.json", "shared.json"]), st.text(max_size=40)), max_size=5))
def test_every_version_arrives_unchanged(versions):
    sender = TextHistory()
    receiver = TextHistory()
    for texts in versions:
        packed = sender.pack(texts)
        assert sender.unpack(packed) == receiver.unpack(packed) == texts


def test_unchanged_random_states_are_not_sent_again():
    history = TextHistory()
    sizes = []
    for step in (50, 100):
        packed = history.pack({"rank-0.json": json.dumps({"step": step, "random": random_state()})})
        history.unpack(packed)
        sizes.append(len(packed[0][1]))
    assert sizes[0] > 5000 and sizes[1] < 200


def test_a_receiver_with_another_version_fails():
    sender = TextHistory()
    receiver = TextHistory()
    state = json.dumps(random_state())
    sender.unpack(sender.pack({"rank-0.json": state}))
    receiver.unpack(receiver.pack({"rank-0.json": state.replace("1", "2")}))
    with pytest.raises(zstd.ZstdError):
        receiver.unpack(sender.pack({"rank-0.json": state}))


def test_a_document_beyond_the_limit_is_refused(monkeypatch):
    monkeypatch.setattr(text_changes, "MAX_RESULT_BYTES", 100)
    history = TextHistory()
    with pytest.raises(CheckpointError, match="too large"):
        history.unpack(history.pack({"rank-0.json": "0" * 1000}))
