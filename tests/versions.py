"""Create an environment with the oldest or the newest dependencies that pyproject.toml admits.

`make test-versions` runs this script. It uses only the standard library, because it runs before anything is installed.
Packages are installed with uv, which ignores the constraints and local wheels that a machine may configure for pip.

`make test-oldest` asks for "oldest-stack" instead, which takes seconds. That environment has the oldest Hugging Face
libraries, and links to all other packages of the environment that runs this script, including PyTorch.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TEST_TOOLS = ["pytest", "pytest-timeout", "pytest-xdist", "hypothesis"]
STACK = ("peft", "huggingface-hub", "safetensors")
CONTEMPORARIES = ["transformers==4.57.1", "tokenizers==0.22.1", "trl==0.23.0", "accelerate==1.10.0", "datasets==4.4.0"]
"""What users had with the floors of `STACK`. transformers 4.57.0 was withdrawn."""
RECIPE_FLOORS = {"transformers": "4.57", "huggingface-hub": "0.34", "peft": "0.17"}
"""What recipes need. pyproject.toml leaves these open, so that a tool can keep older versions."""
_REQUIREMENT = re.compile(r"(?P<name>[\w.-]+)>=(?P<floor>[\d.]+)(,[^;]+)?(?P<marker>;.*)?")


def user_requirements(*, with_extras: bool = True) -> list[str]:
    """Return the project's dependencies, followed by those of every extra except the tools in `dev`."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [entries for name, entries in project["optional-dependencies"].items() if with_extras and name != "dev"]
    declared = [entry for entries in [project["dependencies"], *extras] for entry in entries]
    return [f"{entry}>={RECIPE_FLOORS[entry]}" if entry in RECIPE_FLOORS else entry for entry in declared]


def pin_to_floor(requirement: str) -> str:
    """Turn `name>=1.2; marker` into `name==1.2; marker`."""
    match = _REQUIREMENT.fullmatch(requirement)
    if match is None:
        raise ValueError(f"{requirement!r} in pyproject.toml declares no floor. Write it as name>=version.")
    return f"{match['name']}=={match['floor']}{match['marker'] or ''}"


def install_oldest_stack(folder: Path, pip_args: list[str]) -> int:
    """Create an environment like the running one, but with the oldest Hugging Face libraries."""
    venv.create(folder, clear=(folder / "pyvenv.cfg").exists(), symlinks=True)
    source = Path(sysconfig.get_path("purelib"))
    target = folder / source.relative_to(sys.prefix)
    requirements = user_requirements(with_extras=False)  # An extra may raise a floor.
    floors = [pin for pin in map(pin_to_floor, requirements) if pin.partition("==")[0] in STACK]
    options = ["--quiet", "--disable-pip-version-check", "--no-deps", "--no-compile", "--target", str(target)]
    if code := subprocess.call([sys.executable, "-m", "pip", "install", *options, *pip_args, *floors, *CONTEMPORARIES]):
        return code
    replaced = {"kernels", *(path.name for path in target.iterdir())}  # `kernels` needs a new huggingface-hub.
    for path in source.iterdir():
        if path.name.partition("-")[0] not in replaced:
            (target / path.name).symlink_to(path)
    return 0


def main() -> int:
    """Install the project with its oldest or newest dependencies in a virtual environment."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("versions", choices=["oldest", "newest", "oldest-stack"])
    parser.add_argument("folder", type=Path, help="the environment; an existing one is updated")
    parser.add_argument("pip_args", nargs=argparse.REMAINDER, help="further arguments for uv pip install")
    args = parser.parse_args()

    if args.versions == "oldest-stack":
        return install_oldest_stack(args.folder, args.pip_args)
    requirements = user_requirements()
    floors_by_name = {pin.partition("==")[0]: pin for pin in [*map(pin_to_floor, requirements), *CONTEMPORARIES]}
    pins = list(floors_by_name.values())
    if not (args.folder / "bin/pip").exists():
        venv.create(args.folder, with_pip=True, symlinks=True)
    pip = [str(args.folder / "bin/python"), "-m", "pip", "--disable-pip-version-check", "--no-input"]
    uv = [str(args.folder / "bin/python"), "-m", "uv"]
    wanted = pins if args.versions == "oldest" else ["--upgrade", *requirements]
    install = [*uv, "pip", "install", "--python", uv[0], *args.pip_args, *wanted, *TEST_TOOLS]
    install += ["--editable", str(ROOT), "--editable", str(ROOT / "lab")]
    if code := subprocess.call([*pip, "install", "--quiet", "uv"]) or subprocess.call(install):
        return code

    names = {pin.partition("==")[0] for pin in pins}
    installed = subprocess.check_output([*pip, "list", "--format=freeze"], text=True).lower().replace("_", "-").split()
    print(f"== {args.versions} versions:", *(entry for entry in installed if entry.partition("==")[0] in names))
    return 0


if __name__ == "__main__":
    sys.exit(main())
