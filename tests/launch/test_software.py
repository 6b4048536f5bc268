"""Which packages hosts compare, and the command that a joining host prints."""

from __future__ import annotations

import shlex
from importlib.metadata import version

from trainingkit.launch.hosts.software import compare_software, digest_source, find_releases

TORCH = version("torch").partition("+")[0]


def test_imports_and_requirements_of_a_project_become_distributions(tmp_path) -> None:
    texts = {
        "train.py": "import os, yaml as y\nif True:\n    from PIL.Image import open\nimport absent, trainingkit\n",
        "tests/helper.py": "import pytest\n",
        "requirements.txt": "# rich\nJinja2>=3 --hash=sha256:0 # pinned\nrich; os_name == 'nt'\n-e .\n",
        "pyproject.toml": "[project]\ndependencies = ['tomli_w[extra]']",
    }
    (tmp_path / "tests").mkdir()
    for name, text in texts.items():
        (tmp_path / name).write_text(text)
    releases = find_releases(["numpy"], {name: tmp_path / name for name in texts})
    assert releases == {name: version(name) for name in ("jinja2", "numpy", "pillow", "pyyaml", "tomli-w")}
    assert compare_software(releases, digest_source()) == ([], [])


def test_declared_dependencies_of_a_tool_are_compared() -> None:
    releases = find_releases(["trl"], tool="trl")

    assert releases.keys() >= {"trl", "datasets", "accelerate", "peft", "tokenizers"}
    assert "pytest" not in releases  # It belongs to an extra.


def test_one_command_installs_the_runs_versions_and_keeps_this_pytorch() -> None:
    releases = {"absent": "1.2", "numpy": "0.1", "torch": "1.0+cu99", "--index-url=x": "1", "other": "1 @ file:///x"}
    findings, (advice,) = compare_software(releases, digest_source())
    assert findings == ["no absent 1.2", f"numpy {version('numpy')} instead of 0.1", f"torch {TORCH} instead of 1.0"]
    assert shlex.split(advice.splitlines()[-1])[-3:] == ["absent==1.2", "numpy==0.1", f"torch=={TORCH}"]


def test_another_build_of_pytorch_is_no_difference() -> None:
    assert compare_software({"torch": f"{TORCH}+rocm9"}, digest_source()) == ([], [])


def test_source_digest_depends_on_the_code_and_not_on_its_place(tmp_path) -> None:
    for name, text in {"a": "x = 1", "b": "x = 1", "c": "x = 2"}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "module.py").write_text(text)
    assert digest_source(tmp_path / "a") == digest_source(tmp_path / "b") != digest_source(tmp_path / "c")
    assert compare_software({}, digest_source(tmp_path / "a")).findings == ["another commit of TrainingKit"]
