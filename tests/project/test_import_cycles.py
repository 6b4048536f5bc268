"""No module imports itself through others, not even inside a function or for type checking only."""

import graphlib

import grimp
import pytest


def test_modules_have_no_import_cycles() -> None:
    graph = grimp.build_graph("trainingkit", cache_dir=None)
    imports = {module: graph.find_modules_directly_imported_by(module) - {module} for module in graph.modules}
    assert imports["trainingkit.cli"]
    try:
        graphlib.TopologicalSorter(imports).prepare()
    except graphlib.CycleError as error:
        pytest.fail(" imports ".join(reversed(error.args[1])))
