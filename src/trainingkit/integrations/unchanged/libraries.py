"""Refuse, before training, the libraries and versions whose Trainer `trainingkit train SCRIPT` cannot drive."""

from __future__ import annotations

import sys
from typing import Any

from trainingkit.compat import trainer as private
from trainingkit.compat.versions import NEWEST_TESTED, ONLINE_TRAINERS, TRAINER_SCRIPTS, USE_LAUNCH, installed_version
from trainingkit.core.errors import ConfigError


def check_libraries() -> None:
    """Raise ConfigError if transformers is too old, or if the script has imported Unsloth."""
    if "unsloth" in sys.modules:
        raise ConfigError(
            "Unsloth does not work with `trainingkit train SCRIPT`, because both replace the Trainer's loop.",
            next_step=f"To keep Unsloth, {USE_LAUNCH}.",
        )
    TRAINER_SCRIPTS.check()


def check_private_names(trainer: Any) -> None:
    """Raise ConfigError if the trainer lacks a private name that training would use later."""
    _refuse_missing("transformers", private.missing_names(type(trainer)))
    if private.trl_names(trainer) & {"GRPOTrainer", "RLOOTrainer"}:
        ONLINE_TRAINERS.check()
        _refuse_missing("trl", private.missing_online_names(trainer))


def _refuse_missing(package: str, names: list[str]) -> None:
    if names:
        raise ConfigError(
            f"`trainingkit train SCRIPT` does not support the trainer of {package} {installed_version(package)}.",
            found=f"no {', '.join(names)}",
            next_step=f"Either {USE_LAUNCH}, or run: pip install '{package}=={NEWEST_TESTED[package]}.*'",
        )
