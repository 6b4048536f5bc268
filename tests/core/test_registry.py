"""A registry finds its entries in a package or in a single module."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from trainingkit.core.registry import Registry

ENTRY = "from toy_registry import TOYS\nTOYS.register({name!r})({name!r})\n"


@pytest.fixture
def toys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Registry[str]]:
    """Yield a temporary registry that finds its entries in a package named `toys`."""
    (tmp_path / "toy_registry.py").write_text(
        f"from {Registry.__module__} import Registry\nTOYS = Registry('toy', 'toys')"
    )
    monkeypatch.syspath_prepend(tmp_path)
    yield __import__("toy_registry").TOYS
    for name in [name for name in sys.modules if name.partition(".")[0] in ("toy_registry", "toys")]:
        del sys.modules[name]


def test_each_module_of_a_package_is_scanned(toys: Registry[str], tmp_path: Path) -> None:
    (tmp_path / "toys").mkdir()
    (tmp_path / "toys" / "__init__.py").touch()
    for name in ("kite", "ball"):
        (tmp_path / "toys" / f"{name}.py").write_text(ENTRY.format(name=name))
    assert toys.names() == ["ball", "kite"]


def test_registry_finds_several_entries_in_one_module(toys: Registry[str], tmp_path: Path) -> None:
    (tmp_path / "toys.py").write_text(ENTRY.format(name="kite") + ENTRY.format(name="ball"))
    assert toys.names() == ["ball", "kite"]
