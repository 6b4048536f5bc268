"""Parse the `HOST[:PORT]` addresses of `--listen` and `join`."""

from __future__ import annotations

import re
from typing import NamedTuple

from trainingkit.core.errors import ConfigError

DEFAULT_PORT = 29400
_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[0-9a-fA-F:.]+)\]|(?P<host>[\w.-]*))(?::(?P<port>[0-9]{1,5}))?")


class Address(NamedTuple):
    """A host name or IP address, and a TCP port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: str, *, field: str, listening: bool = False) -> Address:
    """Parse `HOST`, `HOST:PORT` or `[IPV6]:PORT`.

    Args:
        listening: Also accept an empty host and port 0, which leave the choice to the caller.
    """
    match = _ADDRESS.fullmatch(text.strip())
    if match is not None:
        address = Address(match["ipv6"] or match["host"], int(match["port"] or DEFAULT_PORT))
        if address.port < 2**16 and (listening or (address.host and address.port)):
            return address
    raise ConfigError(
        "The address is not valid.",
        field=field,
        found=repr(text),
        expected="HOST, HOST:PORT or [IPV6]:PORT, with a port up to 65535",
        next_step=f"Write it like 192.168.1.10:{DEFAULT_PORT}.",
    )
