"""State round-trips bitwise through JSON, and unserializable values are refused."""

import math
import struct

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from trainingkit.core.errors import CheckpointError
from trainingkit.recovery import jsonstate

LEAVES = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=True, allow_infinity=True)
    | st.text()
    | st.binary(max_size=9)
)
KEYS = st.text(max_size=4) | st.sampled_from(["$tuple", "$", "$dict"]) | st.integers() | st.tuples(st.integers())
STATES = st.recursive(
    LEAVES,
    lambda inner: (
        st.lists(inner, max_size=4) | st.dictionaries(KEYS, inner, max_size=4) | st.lists(inner, max_size=3).map(tuple)
    ),
    max_leaves=12,
)


def bits(value):
    """Convert a value to a form whose equality compares types, float bits and order."""
    if isinstance(value, float):
        return ("float", struct.pack(">d", value))
    if isinstance(value, (list, tuple)):
        return (type(value).__name__, [bits(item) for item in value])
    if isinstance(value, dict):
        return ("dict", [(bits(key), bits(item)) for key, item in value.items()])
    return (type(value).__name__, value)


@settings(deadline=None, max_examples=200)
@given(STATES)
def test_state_round_trips_bitwise(value):
    assert bits(jsonstate.loads(jsonstate.dumps(value, where="state"), where="state")) == bits(value)


def test_json_state_preserves_nan_payload_bits():
    odd = struct.unpack(">d", bytes.fromhex("fff8000000001234"))[0]
    back = jsonstate.loads(jsonstate.dumps([odd, -0.0, math.inf], where="state"), where="state")
    assert bits(back) == bits([odd, -0.0, math.inf])


@pytest.mark.parametrize("alien", [torch.zeros(2), {1, 2}, object(), 1j])
def test_unserializable_value_error_gives_its_path(alien):
    with pytest.raises(CheckpointError, match="not JSON-serializable") as caught:
        jsonstate.dumps({"loader": {"order": [1, alien]}}, where="state")
    assert caught.value.field == "state.loader.order[1]"
    assert type(alien).__name__ in str(caught.value.found)


def test_a_state_that_contains_itself_is_refused():
    circle = {}
    circle["self"] = circle
    with pytest.raises(CheckpointError, match="contains itself"):
        jsonstate.dumps(circle, where="state")


@pytest.mark.parametrize("text", ["", "{", '{"$what": 1}', '{"$float": "00"}', '{"$tuple": [], "x": 1}', b"\xff"])
def test_malformed_state_text_is_refused(text):
    with pytest.raises(CheckpointError, match="saved state cannot be parsed"):
        jsonstate.loads(text, where="state")
