"""Only the package `compat` uses private names of PyTorch, transformers and peft."""

import ast

import pytest
from private_names import defined_names, foreign_names, uses_outside_compat


@pytest.mark.long
def test_private_third_party_names_are_used_only_in_compat():
    assert uses_outside_compat() == []


def find_foreign_names(code):
    tree = ast.parse(code)
    return [name for _, name in foreign_names(tree, defined_names(tree))]


@pytest.mark.parametrize(
    "code",
    [
        "tensor._secret",
        "module._secret = 1",
        "import torch._secret",
        "from torch.utils._secret import name",
        "from transformers import _secret",
        "import torch\n_secret = 1\ntorch.ops.aten._secret",
        "getattr(model, '_secret', None)",
        "vars(model)['_secret']",
        "importlib.import_module('torch._secret')",
        "from torch import nn\nclass Layer(nn.Module):\n  def forward(self): return self._secret",
        "from torch import nn\nclass Layer(nn.Module):\n  def _secret(self): pass",
    ],
)
def test_checker_finds_each_form_of_private_name_use(code):
    assert find_foreign_names(code) == ["_secret"]


def test_checker_allows_project_private_names_and_documented_underscore_apis():
    code = "class A:\n  def __init__(self): self._own = os._exit\n  def same(self, other): return other._own.__name__"
    assert find_foreign_names(code) == []
