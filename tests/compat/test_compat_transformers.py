"""Warnings that transformers causes by importing torchao stay off the screen."""

import enum
import logging

import pytest

from trainingkit.cli import main


@pytest.mark.parametrize(("module", "is_shown"), [("torchao.quantization", False), ("my_script", True)])
def test_commands_hide_enum_warnings_only_for_torchao(module, is_shown, monkeypatch):
    logger = logging.getLogger("torch.utils._pytree")
    monkeypatch.setattr(logger, "filters", [])
    with pytest.raises(SystemExit):
        main(["no-such-command"])
    record = {"msg": "%s is an Enum subclass", "args": (enum.Enum("Mode", "FAST", module=module),)}
    assert bool(logger.filter(logging.makeLogRecord(record))) == is_shown
