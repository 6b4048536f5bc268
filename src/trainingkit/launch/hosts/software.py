"""Compare the packages that a job uses, and TrainingKit's own source, between the first host and a joining one.

A difference is a warning on both hosts, and the joining one prints a command that removes it. Nothing is installed.
PyTorch's build has to suit each machine's GPU, so that command never changes it.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import importlib.metadata
import importlib.util
import re
import shlex
import sys
import tomllib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from packaging.requirements import Requirement

RECIPE_PACKAGES = ("torch", "transformers", "tokenizers", "peft")
UNPUBLISHED = "+source"
"""Ends the version of a package that was installed from a path or a URL. An index may have a namesake."""
_TORCH_FAMILY = re.compile(r"torch(vision|audio)?|(pytorch-)?triton(-\w+)?|nvidia-.*-cu\d+")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_VERSION = re.compile(r"[0-9][A-Za-z0-9.!+_-]{0,99}")
_IMPORT = re.compile(r"(?m)^[ \t]*(?:from[ \t]+(\w+)[\w.]*[ \t]+import|import[ \t]+(\w[\w., \t]*))")
_NOT_OF_THE_JOB = re.compile(r"(^|/)(tests?/|docs/|(test_\w*|conftest|setup)\.py$)")


class Differences(NamedTuple):
    """How this host's software differs from the run's: a phrase for each difference, and sentences of advice."""

    findings: list[str]
    advice: list[str]


@functools.cache
def digest_source(package: Path = Path(__file__).parents[2]) -> str:
    """Return a digest of TrainingKit's modules, which tells apart the commits of one version."""
    digest = hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        with contextlib.suppress(OSError):
            digest.update(path.read_bytes().replace(b"\r\n", b"\n"))
    return digest.hexdigest()[:12]


def find_releases(
    imports: Iterable[str] = RECIPE_PACKAGES, files: Mapping[str, Path] | None = None, tool: str | None = None
) -> dict[str, str]:
    """Return the versions of the installed distributions that a job uses, by name. Import nothing.

    Args:
        imports: Top-level names that the job imports.
        files: The files that are sent, by name. Their imports and requirements count too, but not their own packages.
        tool: The top-level name of the installed program that the job runs. Its declared dependencies count too.
    """
    modules = set(imports)
    names: set[str] = set()
    sent: set[Path] = set()
    for name, path in (files or {}).items():
        if _NOT_OF_THE_JOB.search(name):
            continue
        if name.endswith(".py"):
            sent.add(path.resolve())
            modules.update(_read_imports(path))
        else:
            names.update(_read_requirements(path))
    if tool is not None:
        modules.update(RECIPE_PACKAGES)  # A tool may declare peft only as an extra.
        for distribution in _find_distributions(tool, sent):
            names.update(_read_dependencies(distribution))
    for module in modules - sys.stdlib_module_names:
        names.update(_find_distributions(module, sent))
    names = {re.sub(r"[-_.]+", "-", name).lower() for name in names} - {"trainingkit"}
    return {name: version for name in sorted(names) if (version := _installed_version(name))}


def compare_software(releases: Mapping[str, str], source: str) -> Differences:
    """Compare this host with another one's `find_releases` and `digest_source`."""
    findings = []
    advice = []
    requirements = []
    for name, wanted in releases.items():
        if not (_NAME.fullmatch(name) and _VERSION.fullmatch(wanted)):
            continue  # The user will paste the command, so it must hold no option or URL of another host's choosing.
        own = _installed_version(name).partition("+")[0]
        release = wanted.partition("+")[0]
        if own == release:
            continue
        findings.append(f"{name} {own} instead of {release}" if own else f"no {name} {release}")
        if _TORCH_FAMILY.fullmatch(name):
            requirements += [] if own else [name]
        elif wanted.endswith(UNPUBLISHED):
            advice.append(f"The run's {name} is not from a package index. Install it from the same source.")
        else:
            requirements.append(f"{name}=={release}")
    if requirements:
        advice.append(f"To install the run's versions:\n  {_format_install_command(requirements)}")
    if source != digest_source():
        findings.append("another commit of TrainingKit")
        advice.append("Install the same commit of TrainingKit on all hosts.")
    return Differences(findings, advice)


def _format_install_command(requirements: list[str]) -> str:
    own_torch = _installed_version("torch").partition("+")[0]
    if own_torch:  # A dependency must not replace it.
        requirements = [*requirements, f"torch=={own_torch}"]
    if importlib.util.find_spec("pip") is None:
        return shlex.join(["uv", "pip", "install", "--python", sys.executable, *requirements])
    return shlex.join([sys.executable, "-m", "pip", "install", *requirements])


def _installed_version(name: str) -> str:
    with contextlib.suppress(ImportError, ValueError):
        distribution = importlib.metadata.distribution(name)
        is_from_conda = (distribution.read_text("INSTALLER") or "").strip() == "conda"
        is_unpublished = distribution.read_text("direct_url.json") is not None and not is_from_conda
        return (distribution.version or "") + (UNPUBLISHED if is_unpublished else "")
    return ""


def _find_distributions(module: str, sent: set[Path]) -> list[str]:
    """Return the distributions that provide a top-level name, such as PyYAML for yaml, unless its code is sent."""
    try:
        spec = importlib.util.find_spec(module)
    except ImportError, ValueError:
        return []
    if spec is None or (spec.origin and Path(spec.origin).resolve() in sent):
        return []
    if _installed_version(module):  # This spares most jobs the slow search.
        return [module]
    return list(filter(None, _index_distributions(tuple(sys.path)).get(module, [])))


@functools.cache
def _index_distributions(_search_path: tuple[str, ...]) -> Mapping[str, list[str]]:
    return importlib.metadata.packages_distributions()


def _read_imports(path: Path) -> list[str]:
    """Return the top-level names that a module may import. Parsing a whole project would take seconds."""
    with contextlib.suppress(OSError):
        statements = _IMPORT.findall(path.read_text(encoding="utf-8", errors="replace"))
        return [name for source, names in statements for name in re.findall(r"(?:^|,)\s*(\w+)", source or names)]
    return []


def _read_dependencies(distribution: str) -> list[str]:
    """Return the distributions that an installed one requires, without those of its extras."""
    with contextlib.suppress(ImportError, ValueError):
        return _parse_requirements(importlib.metadata.requires(distribution) or ())
    return []


def _read_requirements(path: Path) -> list[str]:
    """Return the distributions that a project declares. They include those that only its libraries import."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        lines = []
        if path.name == "requirements.txt":
            lines = path.read_text(encoding="utf-8").splitlines()
        elif path.name == "pyproject.toml":
            lines = tomllib.loads(path.read_text(encoding="utf-8"))["project"]["dependencies"]
        return _parse_requirements(lines)
    return []


def _parse_requirements(lines: Iterable[str]) -> list[str]:
    """Return the names of the requirements that apply to this machine without extras."""
    names = []
    for line in lines:
        with contextlib.suppress(ValueError):  # A line may be empty, or an option of pip.
            requirement = Requirement(re.sub(r"(^|\s)(#|--|\\).*", "", line))
            if requirement.marker is None or requirement.marker.evaluate({"extra": ""}):
                names.append(requirement.name)
    return names
