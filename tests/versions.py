"""Create an environment with the oldest or the newest dependencies that pyproject.toml admits.

`make test-versions` runs this script. It uses only the standard library, because it runs before anything is installed.
Packages are installed with uv, which ignores the constraints and local wheels that a machine may configure for pip.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
TEST_TOOLS = ["pytest", "pytest-timeout", "pytest-xdist", "hypothesis"]
_REQUIREMENT = re.compile(r"(?P<name>[\w.-]+)>=(?P<floor>[\d.]+)(,[^;]+)?(?P<marker>;.*)?")


def user_requirements() -> list[str]:
    """Return the project's dependencies and those of every extra except the tools in `dev`."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = [entries for name, entries in project["optional-dependencies"].items() if name != "dev"]
    return [entry for entries in [project["dependencies"], *extras] for entry in entries]


def pin_to_floor(requirement: str) -> str:
    """Turn `name>=1.2; marker` into `name==1.2; marker`."""
    match = _REQUIREMENT.fullmatch(requirement)
    if match is None:
        raise ValueError(f"{requirement!r} in pyproject.toml declares no floor. Write it as name>=version.")
    return f"{match['name']}=={match['floor']}{match['marker'] or ''}"


def main() -> int:
    """Install the project with its oldest or newest dependencies in a virtual environment."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("versions", choices=["oldest", "newest"])
    parser.add_argument("folder", type=Path, help="the environment; an existing one is updated")
    parser.add_argument("pip_args", nargs=argparse.REMAINDER, help="further arguments for uv pip install")
    args = parser.parse_args()

    requirements = user_requirements()
    pins = [pin_to_floor(requirement) for requirement in requirements]
    if not (args.folder / "bin/pip").exists():
        venv.create(args.folder, with_pip=True, symlinks=True)
    pip = [str(args.folder / "bin/python"), "-m", "pip", "--disable-pip-version-check", "--no-input"]
    uv = [str(args.folder / "bin/python"), "-m", "uv"]
    floors = args.folder / "floors.txt"  # The oldest TRL asks for a newer `datasets` than this project does.
    floors.write_text("\n".join(pins))
    wanted = ["--override", str(floors), *pins] if args.versions == "oldest" else ["--upgrade", *requirements]
    install = [*uv, "pip", "install", "--python", uv[0], *args.pip_args, *wanted, *TEST_TOOLS, "--editable", str(ROOT)]
    if code := subprocess.call([*pip, "install", "--quiet", "uv"]) or subprocess.call(install):
        return code

    names = {pin.partition("==")[0] for pin in pins}
    installed = subprocess.check_output([*pip, "list", "--format=freeze"], text=True).lower().replace("_", "-").split()
    print(f"== {args.versions} versions:", *(entry for entry in installed if entry.partition("==")[0] in names))
    return 0


if __name__ == "__main__":
    sys.exit(main())
