"""Import the parts of the lab that options of the wheel's commands need."""

import importlib
from types import ModuleType

INSTALL = "Install the lab in a clone of the repository: pip install ./lab"


def import_lab_module(name: str) -> ModuleType | None:
    """Import a module of the package that provides the lab's entry point. Return None if no lab is installed."""
    from importlib.metadata import entry_points

    for entry in entry_points(group="trainingkit.lab", name="commands"):
        package, _, _ = entry.module.partition(".")
        return importlib.import_module(f"{package}.{name}")
    return None
