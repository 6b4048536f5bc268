"""Expand paths from recipes and options, and shorten paths for display."""

from __future__ import annotations

import os
from pathlib import Path


def user_path(path: str | Path) -> Path:
    """Expand a leading `~` or `~name`, as a shell does."""
    try:
        return Path(path).expanduser()
    except RuntimeError:  # unknown user, so "~name" is a literal file name
        return Path(path)


def short_path(path: str | os.PathLike[str]) -> str:
    """Make `path` relative to the current folder if it is inside it."""
    shown = os.path.relpath(path)
    return os.fspath(path) if shown.startswith("..") else shown
