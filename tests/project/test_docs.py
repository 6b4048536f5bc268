"""The documentation's links resolve, its commands exist, and docstring examples pass."""

from __future__ import annotations

import doctest
import importlib
import re
import shlex
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

import trainingkit
from ranks.cli import run_cli
from trainingkit.cluster.machine import describe_versions

ROOT = Path(__file__).parents[2]
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.md"), ROOT / "lab/README.md"])
SOURCES = sorted([*ROOT.glob("src/**/*.py"), *ROOT.glob("lab/src/**/*.py")])
MAX_USER_PAGES = 44

_FENCE = re.compile(r"^```(\w*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_HEADING = re.compile(r"^#+ +(.*)$", re.MULTILINE)
_WORD = re.compile(r"[a-z][a-z-]*")


def _relative_path(path: Path) -> str:
    return str(path.relative_to(ROOT))


def _shell_lines(page: Path) -> Iterator[list[str]]:
    """Yield the words of each command in a page's shell blocks. In `console` blocks, commands start with `$`."""
    for language, block in _FENCE.findall(page.read_text(encoding="utf-8")):
        for line in block.replace("\\\n", " ").splitlines():
            if language in ("bash", "sh") or (language == "console" and line.startswith("$ ")):
                yield shlex.split(line.removeprefix("$ "), comments=True)


def _invocations(tool: str) -> list[tuple[str, list[str]]]:
    """Return the page and the arguments of each documented invocation of `tool`."""
    found = []
    for page in PAGES:
        for words in _shell_lines(page):
            places = [place for place, word in enumerate(words) if word.rpartition("/")[2] == tool]
            found += [(_relative_path(page), words[place + 1 :]) for place in places]
    return found


def _slugs(page: Path) -> set[str]:
    """Return the anchors that a site such as GitHub generates for a page's headings."""
    headings = _HEADING.findall(_FENCE.sub("", page.read_text(encoding="utf-8")))
    return {re.sub(r"[^\w\- ]", "", heading.lower()).strip().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=_relative_path)
def test_relative_links_resolve(page: Path) -> None:
    text = _FENCE.sub("", page.read_text(encoding="utf-8"))
    broken = []
    for link in _LINK.findall(text):
        target, _, anchor = link.partition("#")
        if re.match(r"[a-z]+:", link):
            continue
        path = (page.parent / target).resolve() if target else page
        if not path.exists() or (anchor and anchor not in _slugs(path)):
            broken.append(link)
    assert broken == []


def test_the_manual_for_users_stays_within_its_cap_on_pages() -> None:
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.parent.name != "design"]
    assert len(pages) <= MAX_USER_PAGES, "Extend a page instead; see 'Writing the manual' in CONTRIBUTING.md."


def test_every_page_for_users_is_within_two_links_of_the_readme() -> None:
    reached = {ROOT / "README.md"}
    for _ in range(2):
        for page in [page for page in reached if page in PAGES]:
            targets = [link.partition("#")[0] for link in _LINK.findall(page.read_text(encoding="utf-8"))]
            reached |= {(page.parent / target).resolve() for target in targets}
    pages = [page for page in ROOT.glob("docs/**/*.md") if page.parent.name != "design"]
    assert [_relative_path(page) for page in pages if page not in reached] == []


def _subcommand(words: list[str]) -> tuple[str, ...]:
    """Return up to two leading plain words: the command, and its subcommand or first argument."""
    count = next((i for i, word in enumerate(words) if not _WORD.fullmatch(word)), len(words))
    return tuple(words[: min(count, 2)])


def test_commands_and_options_on_pages_exist(tmp_path: Path) -> None:
    commands = _invocations("trainingkit")
    assert "train" in {words[0] for _, words in commands if words}
    helps: dict[tuple[str, ...], str] = {}
    for page, words in commands:
        lead = _subcommand(words)
        if lead not in helps:
            done = run_cli([*lead, "--help"], cwd=tmp_path, deadline_s=30)
            assert done.code == 0, f"{page}: trainingkit {shlex.join(words)}\n{done.stdout}{done.stderr}"
            helps[lead] = " ".join(done.stdout.split())
        assert " ".join(["trainingkit", *lead[:1]]) in helps[lead], f"{page}: trainingkit {shlex.join(words)}"
        own = words[: words.index("--")] if "--" in words else words  # the rest belongs to a script
        options = {word.partition("=")[0] for word in own if word.startswith("--")} - {"--help", "--version"}
        unknown = {option for option in options if option not in helps[lead]}
        assert not unknown, f"{page}: trainingkit {shlex.join(words)}"


def test_make_targets_on_pages_exist() -> None:
    used = {words[0] for _, words in _invocations("make") if words}
    assert used
    command = ["make", "--dry-run", *sorted(used)]
    planned = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert planned.returncode == 0, planned.stderr


def test_source_and_test_files_named_on_pages_and_in_docstrings_exist() -> None:
    package, missing = ROOT / "src" / "trainingkit", []
    packages = {path.name for path in package.iterdir() if (path / "__init__.py").is_file()}
    for file in [*(page for page in PAGES if page.name != "CHANGELOG.md"), *SOURCES]:
        for path, top in re.findall(r"\b(?<![/.])((\w+)/[\w/]*\w\.py)\b", file.read_text(encoding="utf-8")):
            roots = (
                [ROOT] if top in ("src", "tests", "lab") else [package, *file.parents[:2]] if top in packages else []
            )
            if roots and not any((root / path).exists() for root in roots):
                missing.append(f"{_relative_path(file)}: {path}")
    assert missing == []


def test_pages_named_in_messages_and_docstrings_exist() -> None:
    texts = {file: file.read_text(encoding="utf-8") for file in [*SOURCES, *ROOT.glob("recipes/*.toml")]}
    named = {
        (_relative_path(file), path) for file, text in texts.items() for path in re.findall(r"docs/[\w/-]+\.md", text)
    }
    assert named and [(file, path) for file, path in named if not (ROOT / path).exists()] == []


def test_docs_and_messages_never_suggest_pip_install_trainingkit() -> None:
    by_name = re.compile(r"""pip install (?:-\S+ )*['"]?trainingkit(?![\w./-]| @)""")
    assert [
        _relative_path(file) for file in [*PAGES, *SOURCES] if by_name.search(file.read_text(encoding="utf-8"))
    ] == []


def test_the_package_and_the_changelog_have_the_same_version() -> None:
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    newest = re.findall(r"(?m)^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))[0]
    assert trainingkit.__version__ == declared == newest
    assert describe_versions()["trainingkit"] == declared


def test_the_diagram_of_packages_shows_the_enforced_order() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = next(contract["layers"] for contract in contracts if contract.get("containers") == ["trainingkit"])
    enforced = [layer.split(" | ") for layer in layers]
    diagram = _FENCE.findall((ROOT / "docs/design/architecture.md").read_text(encoding="utf-8"))[0][1]
    rows = re.findall(r"  (\w+(?:(?:, | > )\w+)+)$", diagram, re.MULTILINE)
    assert [layer.split(", ") for row in rows for layer in row.split(" > ")] == enforced


def test_docstring_examples_pass() -> None:
    finder, runner = doctest.DocTestFinder(), doctest.DocTestRunner(optionflags=doctest.NORMALIZE_WHITESPACE)
    for path in SOURCES:
        if ">>>" in path.read_text(encoding="utf-8"):
            source_root = next(folder for folder in path.parents if folder.name == "src")
            name = ".".join(path.relative_to(source_root).with_suffix("").parts).removesuffix(".__init__")
            for case in finder.find(importlib.import_module(name)):
                runner.run(case)
    assert runner.summarize(verbose=False).failed == 0


def test_generated_docs_are_up_to_date(tmp_path: Path) -> None:
    done = run_cli([str(ROOT / "docs" / "generate.py"), "--check"], cwd=tmp_path, command=(sys.executable,))
    assert done.code == 0, done.stderr
