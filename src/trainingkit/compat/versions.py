"""What the installed versions of other libraries rule out. Importing this module imports none of them.

The floors in pyproject.toml are low, so that installing TrainingKit leaves a working environment as it is. A feature
that needs more has a `Requirement` here, which the feature checks and `trainingkit doctor` lists.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import metadata

from packaging.version import InvalidVersion, Version

from trainingkit.core.errors import ConfigError

NEWEST_TESTED = {
    "torch": "2.16",
    "transformers": "5.27",
    "peft": "0.22",
    "trl": "1.21",
    "accelerate": "1.16",
    "lightning": "2.6",
    "pytorch-lightning": "2.6",
}
"""The release of each patched library on which all tests run. Its patch releases count as tested."""

USE_LAUNCH = "run the script with `trainingkit launch`, which leaves the Trainer's loop as it is"


@functools.cache
def installed_version(package: str) -> str:
    """Return a package's version, or "" if it is not installed."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


def minor_release(version: str) -> tuple[int, ...]:
    """Return the first two numbers of a version, or none for a text such as "not installed"."""
    try:
        return Version(version).release[:2]
    except InvalidVersion:
        return ()


@functools.cache
def transposes_4bit_weights() -> bool:
    """Return whether bitsandbytes' `matmul_4bit` takes the transpose of a packed weight, as it does before 0.50."""
    return minor_release(installed_version("bitsandbytes")) < (0, 50)


@dataclass(frozen=True)
class Requirement:
    """The oldest release of a package with which a feature works, and what a user can do instead of upgrading."""

    feature: str
    package: str
    minimum: str
    alternative: str

    @property
    def problem(self) -> str:
        """A sentence that states the requirement."""
        return f"{self.feature} needs {self.package} {self.minimum} or newer."

    @property
    def next_step(self) -> str:
        """Advice that starts with the choice which leaves the environment unchanged."""
        return f"Either {self.alternative}, or upgrade: pip install '{self.package}>={self.minimum}'"

    def rules_out(self, version: str) -> bool:
        """Return whether this version of the package is too old. A missing package is not."""
        return () < minor_release(version) < minor_release(self.minimum)

    def check(self) -> None:
        """Raise ConfigError if the installed version is too old."""
        version = installed_version(self.package)
        if self.rules_out(version):
            raise ConfigError(self.problem, found=f"{self.package} {version}", next_step=self.next_step)


TRAINER_SCRIPTS = Requirement("`trainingkit train` for a Trainer script", "transformers", "5.3", USE_LAUNCH)
ONLINE_TRAINERS = Requirement("`trainingkit train` for a GRPO or RLOO script", "trl", "0.29", USE_LAUNCH)
PARALLEL_PLANS = Requirement(
    "Tensor or expert parallelism", "transformers", "5.23", "split the model with parallel.shard or parallel.pipeline"
)
RECIPES = (
    Requirement("A recipe", "transformers", "4.57", "run recipes in another environment"),
    Requirement("A recipe", "peft", "0.17", "run recipes in another environment"),
)
"""Installing does not enforce these, because `launch` runs with whatever versions a tool pins."""
REQUIREMENTS = (*RECIPES, TRAINER_SCRIPTS, ONLINE_TRAINERS, PARALLEL_PLANS)


class MissingPatchTarget(ConfigError, AttributeError):
    """Raised when a library lacks a name that TrainingKit replaces. An optional patch catches the `AttributeError`."""


def missing_target_error(module: str, found: str) -> MissingPatchTarget:
    """Return the error for a module that cannot be patched, with the release of its package that can."""
    package = module.partition(".")[0].replace("_", "-")
    advice = f"Install an earlier release of {package}, or a newer TrainingKit."
    if package in NEWEST_TESTED:
        advice = f"Install a newer TrainingKit, or run: pip install '{package}=={NEWEST_TESTED[package]}.*'"
    release = f"{package} {installed_version(package)}".strip()
    return MissingPatchTarget(
        f"TrainingKit does not support {release}, which lacks a name that it patches.", found=found, next_step=advice
    )


def untested_notice(versions: Mapping[str, str]) -> str:
    """Return one sentence about all packages in `versions` that are newer than the tested ones, or ""."""
    newer = [
        f"{package} {versions[package]} (tested up to {tested})"
        for package, tested in NEWEST_TESTED.items()
        if minor_release(versions.get(package, "")) > minor_release(tested)
    ]
    if not newer:
        return ""
    return f"This release of TrainingKit has not been tested with {', '.join(newer)}."
