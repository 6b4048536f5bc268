"""Modules documented as torch-free do not import torch, which keeps recipe validation fast."""

import re
import subprocess
import sys
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "src"
SAYS_SO = re.compile(r"\b(no|without|never imports?|not import) torch\b", re.IGNORECASE)
DOCSTRING = re.compile(r'(?:#[^\n]*\n|\s)*r?"""(.*?)"""', re.DOTALL)
PROGRAM = """
import importlib, sys
for name in sys.argv[1:]:
    importlib.import_module(name)
    if "torch" in sys.modules:
        sys.exit(name)
"""


def torch_free_modules() -> list[str]:
    """Return the modules whose docstring says that they do not import torch."""
    matches = {path: DOCSTRING.match(path.read_text()) for path in sorted(SOURCE.rglob("*.py"))}
    texts = {path: match[1] for path, match in matches.items() if match}
    found = [path.relative_to(SOURCE) for path, text in texts.items() if SAYS_SO.search(" ".join(text.split()))]
    return [".".join(path.with_suffix("").parts).removesuffix(".__init__") for path in found]


def test_modules_declared_torch_free_do_not_import_torch() -> None:
    names = torch_free_modules()
    assert "trainingkit.core" in names
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, *names], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, f"loads torch: {done.stderr}"
