"""The invitation to a run: where its hub listens, and the secret that authenticates every host.

    tk1://HOST:PORT[,OTHER...]/CODE

These are the candidates at which a joining host looks for the hub. OTHER is IPV4:PORT or IPV6.PORT, without brackets,
which a shell would need quoted. Its port is omitted if it equals the first one.

CODE is base32 of the secret, one byte that marks a relay, and a CRC-16. It comes last, so that any truncation damages
it. The checksum does not cover the address, which a user may have to change. No error quotes any part of the text.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import ipaddress
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from trainingkit.cluster.network import Address, parse_address
from trainingkit.core.errors import ConfigError

INVITATION_VARIABLE = "TRAININGKIT_INVITE"
"""The environment variable that can hold an invitation."""
MAX_INVITATION_CHARS = 1024
MAX_OTHER_IPS = 5
PREFIX = "tk1://"
SECRET_BYTES = 32
CODE_CHARS = 56
_CODE = re.compile(r"[a-z2-7]*")
_PART_OF_INVITATION = re.compile(r"^\W*tk[0-9]+:/|[a-z2-7]{40}")


@dataclass(frozen=True)
class Invitation:
    """Everything that a host needs to join a run. Only `reveal` includes the secret in its result.

    Args:
        address: Where other hosts reach the hub.
        is_relay: Whether the hub has no workers, so that the run's first host also joins it.
        other_ips: Its further candidates, each in the form OTHER.
    """

    address: Address
    secret: bytes = field(repr=False)
    is_relay: bool = False
    other_ips: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        assert len(self.secret) == SECRET_BYTES

    def __str__(self) -> str:
        return f"{PREFIX}{self.address}/..."

    @property
    def hosts(self) -> tuple[str, ...]:
        """All names and IP addresses of the hub, in the order in which they are tried."""
        return tuple(candidate.host for candidate in self.candidates)

    @property
    def candidates(self) -> tuple[Address, ...]:
        """All addresses of the hub with their ports, in the order in which they are tried."""
        return (self.address, *(_parse_other(text, self.address.port) for text in self.other_ips))

    def with_candidates(self, candidates: Sequence[Address]) -> Invitation:
        """Return the invitation with as many of these addresses as fit. Only the first may have a host name."""
        first, *others = dict.fromkeys(candidates)
        other_ips = tuple(_format_other(other, first.port) for other in others[:MAX_OTHER_IPS])
        return replace(self, address=first, other_ips=other_ips)

    def reveal(self) -> str:
        """Return the text that `parse` reads, including the secret."""
        payload = self.secret + bytes([self.is_relay])
        where = ",".join([str(self.address), *self.other_ips])
        return f"{PREFIX}{where}/{base64.b32encode(payload + _checksum(payload)).decode().lower()}"

    @staticmethod
    def parse(text: str, *, field: str = "INVITE") -> Invitation:
        """Read an invitation, ignoring whitespace such as the line breaks that a terminal inserts.

        Raises:
            ConfigError: If the text is too long, truncated, damaged or not an invitation.
        """
        if len(text) > MAX_INVITATION_CHARS:
            raise _invalid("is too long", f"more than {MAX_INVITATION_CHARS} characters", field)
        text = "".join(text.split())
        if not text.startswith(PREFIX):
            if PREFIX.startswith(text):
                raise _invalid("is truncated" if text else "is empty", "no address and no secret", field)
            raise _invalid("is not valid", f"text that does not start with {PREFIX}", field)
        where, _, code = text.removeprefix(PREFIX).partition("/")
        if len(code) < CODE_CHARS:
            raise _invalid("is truncated", f"{len(code)} of the secret's {CODE_CHARS} characters", field)
        if len(code) > CODE_CHARS or not _CODE.fullmatch(code):
            raise _invalid("is damaged", "characters that do not belong to the secret", field)
        data = base64.b32decode(code.upper())
        payload, is_relay = data[: SECRET_BYTES + 1], data[SECRET_BYTES]
        if data != payload + _checksum(payload) or is_relay > 1:
            raise _invalid("is damaged", "a secret that does not match its checksum", field)
        first, *others = where.split(",")
        if len(others) > MAX_OTHER_IPS:
            raise _invalid("is damaged", f"more than {MAX_OTHER_IPS + 1} addresses", field)
        try:
            address = parse_address(first, field=field)
            other_ips = tuple(_format_other(_parse_other(other, address.port), address.port) for other in others)
        except ConfigError, ValueError:
            raise _invalid("is damaged", "an address that is not valid", field) from None
        return Invitation(address, data[:SECRET_BYTES], bool(is_relay), other_ips)


def is_invitation(text: str) -> bool:
    """Return whether the text is an invitation or a damaged one, and must therefore not be printed or looked up."""
    return _PART_OF_INVITATION.search(text[:MAX_INVITATION_CHARS]) is not None


def is_secret(code: str) -> bool:
    """Return whether the text is the part of an invitation after its address, with a matching checksum."""
    if len(code) != CODE_CHARS or not _CODE.fullmatch(code):
        return False
    data = base64.b32decode(code.upper())
    return data[-2:] == _checksum(data[:-2])


def _parse_other(text: str, first_port: int) -> Address:
    with contextlib.suppress(ValueError):
        return Address(str(ipaddress.ip_address(text.partition("%")[0])), first_port)
    host, _, port = text.rpartition(":" if text.count(":") == 1 else ".")
    if not 0 < int(port) < 1 << 16:
        raise ValueError("the port is out of range")
    return Address(str(ipaddress.ip_address(host.partition("%")[0])), int(port))


def _format_other(address: Address, first_port: int) -> str:
    if address.port == first_port:
        return address.host
    separator = "." if ":" in address.host else ":"
    return f"{address.host}{separator}{address.port}"


def _checksum(payload: bytes) -> bytes:
    return binascii.crc_hqx(payload, 0xFFFF).to_bytes(2)


def _invalid(problem: str, found: str, field: str) -> ConfigError:
    return ConfigError(
        f"The invitation {problem}.",
        field=field,
        found=found,
        expected=f"{PREFIX}HOST:PORT/ followed by {CODE_CHARS} letters and digits",
        next_step="Copy the whole invitation again from the output of the first host or the relay.",
    )
