"""The private parts of Python's standard library."""

from __future__ import annotations

import glob
import inspect
import os


def scandir_owners() -> list[object]:
    """Return the objects that hold `os.scandir`. Python 3.13 keeps a reference of its own for `Path.glob`."""
    globber = getattr(glob, "_StringGlobber", None)
    return [os, globber] if inspect.isbuiltin(getattr(globber, "scandir", None)) else [os]
