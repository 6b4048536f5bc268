"""The parsers of invitations and of the agent's messages accept what was written, and refuse the rest cleanly."""

from __future__ import annotations

import contextlib
import ipaddress
import json
import shlex
import traceback
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel import protocol
from trainingkit.cluster.tunnel.invitation import CODE_CHARS, MAX_INVITATION_CHARS, Invitation, is_invitation
from trainingkit.cluster.tunnel.protocol import MAX_MESSAGE_BYTES, SCHEMAS, ProtocolError, decode, encode
from trainingkit.core.errors import ConfigError

HOSTS = st.ip_addresses().map(str) | st.sampled_from(["localhost", "gpu-1.example.org"])
PORTS = st.integers(1, 65535)
OTHER_IPS = st.lists(st.ip_addresses().map(str), max_size=5).map(tuple)
INVITATIONS = st.builds(
    Invitation, st.builds(Address, HOSTS, PORTS), st.binary(min_size=32, max_size=32), st.booleans(), OTHER_IPS
)
EXAMPLE = Invitation(Address("203.0.113.5", 29400), bytes(range(100, 132)))
IPS = st.ip_addresses(network="127.64.0.0/10").map(str)
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5) | IPS,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=2), inner, max_size=2),
    max_leaves=8,
)


def format_parse_error(text: str) -> str:
    """Parse an invalid invitation, and return the error's full traceback."""
    with pytest.raises(ConfigError) as caught:
        Invitation.parse(text)
    return "".join(traceback.format_exception(caught.value))


@given(INVITATIONS, st.integers(0, 100))
def test_an_invitation_survives_printing_and_a_line_break(invitation: Invitation, column: int) -> None:
    text = invitation.reveal()
    assert is_invitation(text)
    assert Invitation.parse(f" {text[:column]}\n{text[column:]}\n") == invitation


def test_further_addresses_need_no_quotes_and_are_validated() -> None:
    text = replace(EXAMPLE, other_ips=("2001:db8::1",)).reveal()
    assert shlex.quote(text) == text
    assert "an address that is not valid" in format_parse_error(text.replace("::1", ":1"))
    assert "more than 6 addresses" in format_parse_error(text.replace(",", ",::1" * 5 + ","))


@given(st.lists(st.builds(Address, st.ip_addresses().map(str), PORTS), max_size=5, unique=True))
def test_each_candidate_keeps_its_own_port(others: list[Address]) -> None:
    candidates = (Address("gpu.example.org", 443), *others)
    text = EXAMPLE.with_candidates(candidates).reveal()
    assert Invitation.parse(text).candidates == candidates
    assert shlex.quote(text) == text


def test_further_addresses_without_a_port_have_the_first_one() -> None:
    text = f"tk1://192.168.1.2:7,2001:db8::1:80,100.64.0.1/{EXAMPLE.reveal()[-CODE_CHARS:]}"
    assert Invitation.parse(text).candidates == (("192.168.1.2", 7), ("2001:db8::1:80", 7), ("100.64.0.1", 7))


def test_truncated_invitation_error_does_not_quote_the_secret() -> None:
    text = EXAMPLE.reveal()
    for length in range(1, len(text)):
        message = format_parse_error(text[:length])
        assert "The invitation is truncated." in message
        assert text[-CODE_CHARS:][:6] not in message


def test_invitation_checksum_detects_every_single_character_error() -> None:
    text = EXAMPLE.reveal()
    for position in range(len(text) - CODE_CHARS, len(text)):
        for char in set("abcdefghijklmnopqrstuvwxyz234567A/") - {text[position]}:
            with pytest.raises(ConfigError, match="is damaged"):
                Invitation.parse(text[:position] + char + text[position + 1 :])


def test_invitation_secret_is_absent_from_repr_str_and_errors() -> None:
    text = EXAMPLE.reveal()
    code = text[-CODE_CHARS:]
    damaged = [text[3:], code, f"'{text}'", f"tk1://{code}:99999/{code}", text + "x" * MAX_INVITATION_CHARS]
    shown = repr(EXAMPLE) + str(EXAMPLE) + "".join(map(format_parse_error, damaged))
    assert not any(form in shown for form in (code[:8], EXAMPLE.secret.hex(), EXAMPLE.secret[:8].decode()))
    assert all(map(is_invitation, damaged))
    assert not any(map(is_invitation, ["192.168.1.10:29400", "tk1:29400", "gpu-1", "invite.txt"]))


@given(st.text(), st.integers(0, 90), st.integers(0, 90))
def test_edited_invitations_are_refused_or_keep_their_secret(insert: str, start: int, end: int) -> None:
    text = EXAMPLE.reveal()
    with contextlib.suppress(ConfigError):
        assert Invitation.parse(text[:start] + insert + text[end:]).secret == EXAMPLE.secret


@given(st.ip_addresses(v=4) | st.ip_addresses(network="127.0.0.0/8"))
def test_tunnel_addresses_are_recognized_by_their_range(address: ipaddress.IPv4Address) -> None:
    assert protocol.is_tunnel_address(str(address)) == (address in ipaddress.ip_network("127.64.0.0/10"))
    assert protocol.is_tunnel_address(protocol.random_address())


@given(IPS, IPS, PORTS)
def test_messages_survive_encoding(source: str, target: str, port: int) -> None:
    for message in (
        ["open", source, target, port],
        ["hosts", [[source, "::1", port, "a.example", 0, "a1"]], "a1"],
        ["ping"],
    ):
        assert decode(encode(*message), *SCHEMAS) == message


@given(st.sampled_from(sorted(SCHEMAS)) | JSON, st.lists(JSON, max_size=3))
def test_any_json_is_refused_or_returned_unchanged(kind: object, fields: list[object]) -> None:
    with contextlib.suppress(ProtocolError):
        assert decode(json.dumps([kind, *fields]).encode() + b"\n", *SCHEMAS) == [kind, *fields]


@given(st.binary())
def test_random_bytes_raise_a_protocol_error(line: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode(line + b"\n", "open")


@pytest.mark.parametrize(
    "line",
    [
        b'["open","127.64.0.1","127.0.0.1",22]\n',
        b'["open","127.64.0.1","127.64.0.2.example.org",22]\n',
        b'["open","127.64.0.1","127.64.0.2",65536]\n',
        b'["open","127.64.0.1","127.64.0.2",true]\n',
        b'["open","127.64.0.1","127.64.0.2",22]',
        b'["close"]\n',
        pytest.param(b"[" * 50_000 + b"\n", id="nested"),
        pytest.param(b'["open","127.64.0.1","127.64.0.2",22]' + b" " * MAX_MESSAGE_BYTES + b"\n", id="long"),
    ],
)
def test_requests_outside_the_tunnel_or_the_limits_are_refused(line: bytes) -> None:
    with pytest.raises(ProtocolError):
        decode(line, "open")
