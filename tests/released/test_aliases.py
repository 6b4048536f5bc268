"""The paths of earlier releases lead to the moved modules and names, and the project itself uses none of them."""

import ast
import importlib
import pickle
import re
import subprocess
import sys
from pathlib import Path

import pytest

from trainingkit.core.aliases import AliasFinder, read_table

ROOT = Path(__file__).parents[2]
TABLE = read_table()
TOY = {
    "toy.old": "toy.shapes",
    "toy.old:Colour": "toy.shapes:Color",
    "toy.shapes.area": "toy.shapes",
    "toy.shapes.square": "toy.shapes",
    "toy.shapes:Gone": "toy.other:Kept",
    "toy.folder": "toy.shapes",
    "toy.folder.area": "toy.other",
}
SHAPES = """
__all__ = ["Color"]
class Color: pass
def area(): return 4
if __name__ == "__main__": print("ran")
"""
CHECK_ALL = """
import importlib
from trainingkit.core.aliases import read_table

for old, new in read_table().items():
    (old, _, old_name), (new, _, new_name) = old.partition(":"), new.partition(":")
    before = dict(vars(importlib.import_module(old.rpartition(".")[0])))
    alias, home = importlib.import_module(old), importlib.import_module(new)
    if old_name:
        assert getattr(alias, old_name) is getattr(home, new_name), (old, old_name)
    parent = vars(importlib.import_module(old.rpartition(".")[0]))
    assert all(parent[name] is value for name, value in before.items()), old
"""


@pytest.fixture
def toy(tmp_path, monkeypatch):
    (tmp_path / "toy").mkdir()
    for name, text in {"__init__": "", "shapes": SHAPES, "other": "class Kept: pass"}.items():
        (tmp_path / "toy" / f"{name}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [AliasFinder(TOY), *sys.meta_path])
    yield importlib.import_module("toy.shapes")
    for name in [name for name in sys.modules if name.partition(".")[0] == "toy"]:
        del sys.modules[name]


def imported(statement):
    names = {}
    exec(statement, names)
    return names


@pytest.mark.parametrize(
    "statement",
    [
        "from toy.old import Color as x",
        "from toy.old import Colour as x",
        "from toy.old import *; x = Colour",
        "from toy import old; x = old.Colour",
        "import toy.old; x = toy.old.Colour",
        "from toy.shapes.square import Color as x",
        "from toy.shapes import square; x = square.Color",
        "from toy.shapes.area import Color as x",
    ],
)
def test_each_form_of_import_gives_the_moved_object(toy, statement):
    assert imported(statement)["x"] is toy.Color


def test_moved_names_stay_importable_from_their_old_module(toy):
    assert toy.Gone is imported("from toy.shapes import *")["Gone"] is importlib.import_module("toy.other").Kept


@pytest.mark.parametrize("parent", ["toy.shapes", "toy.folder"])
def test_aliased_submodule_does_not_shadow_a_function_of_the_same_name(toy, parent):
    importlib.import_module(f"{parent}.area")
    assert importlib.import_module(parent).area() == 4


@pytest.mark.parametrize("statement", ["import toy.never", "import toy.shapes.never", "from toy.old import never"])
def test_unknown_module_paths_still_raise_import_error(toy, statement):
    with pytest.raises(ImportError, match="never"):
        imported(statement)


def test_a_pickle_finds_a_class_under_its_old_path(toy):
    assert pickle.loads(b"ctoy.old\nColour\n.") is toy.Color


def test_a_moved_module_runs_as_a_program_under_its_old_name():
    command = [sys.executable, "-m", "trainingkit.trainer.config.compatibility_page"]
    printed = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert printed == (ROOT / "docs/reference/compatibility.md").read_text()


def test_aliases_resolve_and_do_not_shadow_modules():
    def exists(module):
        path = ROOT / "src" / module.replace(".", "/")
        return path.with_suffix(".py").is_file() or (path / "__init__.py").is_file()

    assert [old for old in TABLE if ":" not in old and exists(old)] == []
    assert [new for new in TABLE.values() if not exists(new.partition(":")[0])] == []


@pytest.mark.long
def test_every_alias_can_be_imported():
    done = subprocess.run([sys.executable, "-c", CHECK_ALL], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def old_paths_in(path):
    text = path.read_text(encoding="utf-8")
    paths = set(re.findall(r"\btrainingkit(?:\.\w+)+", text))
    for node in ast.walk(ast.parse(text)) if path.suffix == ".py" else ():
        if isinstance(node, ast.ImportFrom):
            paths |= {f"{node.module}:{alias.name}" for alias in node.names}
    return paths & TABLE.keys()


@pytest.mark.long
def test_source_examples_and_docs_use_no_legacy_import_paths():
    files = [*ROOT.glob("src/**/*.py"), *ROOT.glob("examples/**/*.py"), *ROOT.glob("docs/**/*.md"), ROOT / "README.md"]
    assert {str(path): old for path in files if (old := old_paths_in(path))} == {}
