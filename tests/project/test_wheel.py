"""The wheel is complete and works without a checkout."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from ranks.cli import start_cli
from support.pretrained import tiny_chat_model

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]


def _run(command: list[str], cwd: Path, **environment: str) -> str:
    done = subprocess.run(command, cwd=cwd, env=os.environ | environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build from the real checkout, because the build backend applies its `.gitignore`."""
    folder = tmp_path_factory.mktemp("dist")
    _run([sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(folder)], ROOT)
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def site(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the wheel without its dependencies into a folder, and return the folder."""
    folder = tmp_path_factory.mktemp("site")
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index", "--no-compile"]
    _run([*pip, "--target", str(folder), str(wheel)], folder)
    return folder


def test_wheel_contains_exactly_the_package_files(wheel: Path) -> None:
    inside = {name for name in zipfile.ZipFile(wheel).namelist() if ".dist-info/" not in name}
    package = ROOT / "src" / "trainingkit"
    files = {path.relative_to(ROOT / "src").as_posix() for path in package.rglob("*") if path.is_file()}
    expected = {name for name in files if "__pycache__" not in name}
    expected |= {f"trainingkit/recipes/{path.name}" for path in (ROOT / "recipes").glob("*.toml")}
    assert inside == expected
    assert "trainingkit/report/templates/page.html" in inside and "trainingkit/py.typed" in inside


def test_wheel_contains_the_license(wheel: Path) -> None:
    archive = zipfile.ZipFile(wheel)
    (licence,) = [name for name in archive.namelist() if name.endswith(".dist-info/licenses/LICENSE")]
    assert archive.read(licence) == (ROOT / "LICENSE").read_bytes()
    (metadata,) = [name for name in archive.namelist() if name.endswith(".dist-info/METADATA")]
    assert "License-Expression: Apache-2.0" in archive.read(metadata).decode()


def _python(site: Path, cwd: Path, *arguments: str) -> str:
    """Run Python on the installed wheel. `-S` skips the `.pth` file that makes the source tree importable."""
    path = os.pathsep.join([str(site), str(Path(pytest.__file__).parents[1])])
    return _run([sys.executable, "-S", *arguments], cwd, PYTHONPATH=path)


def test_the_source_tree_cannot_be_imported_without_the_wheel(tmp_path: Path) -> None:
    program = "import importlib.util; print(getattr(importlib.util.find_spec('trainingkit'), 'origin', None))"
    assert _python(tmp_path, tmp_path, "-c", program) == "None\n"


def test_every_folder_of_modules_is_a_package() -> None:
    folders = {path.parent for path in (ROOT / "src").rglob("*.py")}
    assert not [folder for folder in folders if not (folder / "__init__.py").exists()]


def test_help_works_from_the_wheel(site: Path, tmp_path: Path) -> None:
    text = _python(site, tmp_path, "-m", "trainingkit", "--help")
    assert all(command in text for command in ("train", "resume", "export"))


def test_gpu_check_works_from_the_wheel_where_the_lab_cannot_be_imported(site: Path, tmp_path: Path) -> None:
    program = "import importlib.util, trainingkit.gpu_check.checks; print(importlib.util.find_spec('trainingkit_lab'))"
    assert _python(site, tmp_path, "-c", program) == "None\n"
    assert "--only" in _python(site, tmp_path, "-m", "trainingkit", "bench", "gpu", "--help")


INVITING_HOST = """
import trainingkit
chats = [{"messages": [{"role": "user", "content": f"{n}?"}, {"role": "assistant", "content": "Y"}]} for n in range(20)]
options = {"hosts": 2, "invite": True, "share_data": True, "listen": "127.0.0.1:0", "detach": True, "folder": "first"}
INVITE = trainingkit.train("finetune", model=MODEL, data=chats, settings={"run.steps": 2}, **options).invitation
"""


@pytest.mark.parametrize("joins", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_example_notebook_runs_in_a_kernel_from_the_wheel(site: Path, tmp_path: Path, joins: bool) -> None:
    notebook = json.loads((ROOT / "examples/finetune.ipynb").read_bytes())
    (parameters,) = [cell for cell in notebook["cells"] if cell["metadata"].get("tags") == ["parameters"]]
    parameters["source"].append(
        f"\nMODEL, STEPS = {str(tiny_chat_model(tmp_path / 'base'))!r}, 3" + INVITING_HOST * joins
    )
    notebook["cells"][-1]["source"].append(f"\nassert trainingkit.__file__.startswith({str(site)!r})")
    (path := tmp_path / "finetune.ipynb").write_text(json.dumps(notebook))
    folders = dict.fromkeys(("JUPYTER_DATA_DIR", "JUPYTER_CONFIG_DIR", "IPYTHONDIR"), str(tmp_path / "jupyter"))
    command = (sys.executable, "-c", "from nbclient.cli import main; main()")
    words = ["--inplace", str(path)]
    run = start_cli(words, cwd=tmp_path, env=folders | {"PYTHONPATH": str(site)}, command=command, fresh=True)
    try:
        ended = run.wait(280)
    finally:
        run.kill()
    assert ended.code == 0, ended.stderr
    outputs = [output for cell in json.loads(path.read_bytes())["cells"] for output in cell.get("outputs", ())]
    text = "".join(line for output in outputs for line in output.get("text", ()))
    assert "step 3/3" in text and ("finished in" in text) == joins
    assert joins or "network wait" not in text
    assert any("<iframe" in "".join(output.get("data", {}).get("text/html", ())) for output in outputs)
    assert "model.safetensors" in zipfile.ZipFile(tmp_path / "my-model.zip").namelist()


def test_recipes_are_found_from_the_wheel(site: Path, tmp_path: Path) -> None:
    assert "model" in _python(site, tmp_path, "-m", "trainingkit", "train", "--dry-run")
