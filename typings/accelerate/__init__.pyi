"""The type checker's view of accelerate: every name is of any type."""

from typing import Any

def __getattr__(name: str) -> Any: ...
