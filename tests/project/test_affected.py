"""`make check` finds the tests that a change touches, the nearest first."""

from __future__ import annotations

from affected import ROOT, affected


def test_affected_tests_are_ordered_by_import_distance() -> None:
    found = affected([ROOT / "src/trainingkit/planner/failures.py"])
    names = [path.name for path in found]
    assert names.index("test_plan_failures.py") < names.index("test_cli_help.py")
    assert "test_muon.py" not in names


def test_changed_test_file_selects_itself() -> None:
    assert affected([ROOT / "tests/optim/test_muon.py"]) == [ROOT / "tests/optim/test_muon.py"]
    assert affected([]) == []
