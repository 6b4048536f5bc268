"""The type checker's view of lightning: every name is of any type."""

from typing import Any

def __getattr__(name: str) -> Any: ...
