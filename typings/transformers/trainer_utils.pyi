"""Every name has any type, so that pyright does not parse the hundreds of files behind this module."""

from typing import Any

def __getattr__(name: str) -> Any: ...
