"""The commands that the Python functions start get the Hub token from Colab's secrets."""

import os
import sys
import types

import huggingface_hub
import pytest

from trainingkit.api.command import run_command


@pytest.mark.parametrize(
    ("on_colab", "secret", "variable", "expected"),
    [(True, "secret", "", "secret"), (True, "secret", "own", "own"), (True, None, "", ""), (False, "stored", "", "")],
)
def test_the_child_process_gets_the_colab_secret(tmp_path, monkeypatch, capsys, on_colab, secret, variable, expected):
    (python := tmp_path / "python").write_text('#!/bin/sh\necho "[$HF_TOKEN]"\n')
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    monkeypatch.setattr(huggingface_hub, "get_token", lambda: secret)
    monkeypatch.setenv("HF_TOKEN", variable)
    if on_colab:
        monkeypatch.setitem(sys.modules, "google.colab", types.ModuleType("google.colab"))
    run_command(["status"], {})
    assert capsys.readouterr().out == f"[{expected}]\n" and os.environ["HF_TOKEN"] == variable
