"""`run.deterministic` holds for the run and no longer."""

from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest
import torch

from trainingkit.config.recipe import load_kit_config
from trainingkit.trainer.session.session import open_session


def test_a_nondeterministic_operation_is_refused_during_the_run(tmp_path: Path) -> None:
    def nondeterministic_put() -> torch.Tensor:
        return torch.zeros(1).put_(torch.tensor([0, 0]), torch.ones(2))

    with mock.patch.dict(os.environ):
        session = open_session(load_kit_config({"run": {"folder": str(tmp_path), "deterministic": True}}))
        try:
            assert "CUBLAS_WORKSPACE_CONFIG" in os.environ
            with pytest.raises(RuntimeError, match="deterministic"):
                nondeterministic_put()
        finally:
            session.close()
    assert nondeterministic_put() == 1
