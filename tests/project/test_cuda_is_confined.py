"""Only the packages `device` and `kernels` use `torch.cuda`."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[2] / "src" / "trainingkit"
ALLOWED = ("device", "kernels")


def _names(node: ast.AST) -> list[str]:
    """Return the dotted names that an import statement or a `.cuda` attribute refers to."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        return [f"{node.module}.{alias.name}" for alias in node.names]
    return [ast.unparse(node)] if isinstance(node, ast.Attribute) and node.attr == "cuda" else []


def _uses_cuda(code: str) -> bool:
    nodes = ast.walk(ast.parse(code)) if "cuda" in code else ()
    return any(name.split(".")[:2] == ["torch", "cuda"] for node in nodes for name in _names(node))


def test_torch_cuda_is_used_only_in_allowed_packages() -> None:
    users = [path.relative_to(SOURCE) for path in SOURCE.rglob("*.py") if _uses_cuda(path.read_text(encoding="utf-8"))]
    assert users
    assert [path for path in users if path.parts[0] not in ALLOWED] == []


@pytest.mark.parametrize(
    "code", ["torch.cuda.Event()", "import torch.cuda.nccl", "from torch import cuda", "from torch.cuda import Event"]
)
def test_checker_finds_each_form_of_cuda_use(code: str) -> None:
    assert _uses_cuda(code)
