"""MkDocs hooks that generate the reference pages, and adapt pages that are written to be read in the repository."""

from __future__ import annotations

import io
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path

from cyclopts import App
from generators import results
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from rich.console import Console

import trainingkit
from trainingkit.cli import make_app
from trainingkit_lab.compatibility_page import render_compatibility_matrix

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
ROOT_PAGES = ("README.md", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md", "lab/README.md")
RETURNED_CLASSES = ("trainer.kit.Kit", "sync.contract.Sync")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the references, the full results, the examples and the pages from the repository's root."""
    examples = sorted([*ROOT.glob("examples/**/*.py"), *ROOT.glob("examples/*.yaml")])
    example_names = [path.relative_to(ROOT / "examples").as_posix() for path in examples]
    design = {path.name: _read(path).splitlines()[0].lstrip("# ") for path in sorted(DOCS.glob("design/*.md"))}
    tables = results.site_files()
    stored = {name.removeprefix("results/"): Path(name).parent.name for name in tables if name.endswith(".md")}
    public = (*trainingkit.__all__, *RETURNED_CLASSES)
    pages = {
        **{name: _read(ROOT / name) for name in ROOT_PAGES},
        **{_site_path(path): f"# {path.name}\n\n```\n{_read(path)}```\n" for path in (*examples, ROOT / "LICENSE")},
        "examples/README.md": _index("Examples", {f"{name}.md": name for name in example_names}),
        "design/README.md": _index("Design", design),
        **tables,
        "results/README.md": _index("Full results", stored),
        "pairs.md": render_compatibility_matrix(),
        "api.md": "# Python API\n\n" + "\n".join(f"::: trainingkit.{name}\n" for name in public),
        "cli.md": "# Command line\n\n" + "\n".join(_help_sections(make_app())),
    }
    for name, content in pages.items():
        files.append(File.generated(config, name, content=content))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Redirect relative links to their pages on the site, and convert GitHub's Markdown to Python-Markdown's."""
    here = Path(page.file.src_uri).parent
    source_folder = (ROOT if page.file.src_uri in ROOT_PAGES else DOCS) / here

    def redirect(link: re.Match[str]) -> str:
        target = (source_folder / link[0]).resolve()
        return os.path.relpath(_site_path(target), here) if target.exists() else link[0]

    def convert(text: str) -> str:
        text = re.sub(r"(?<=\]\()[\w./-]+(?=[#)])", redirect, text)
        text = re.sub(r"`[^`\n]+`", lambda code: code[0].replace(r"\|", "|"), text)
        return re.sub(r"(?m)^((?!- |\d+\. |[ |]).+\n)(?=- |1\. |\| )", r"\1\n", text)  # blank line before a block

    parts = re.split(r"(?ms)(^```.*?^```)", markdown)
    return "".join(part if part.startswith("```") else convert(part) for part in parts)


def _site_path(path: Path) -> str:
    """Return where a file or folder of the repository appears on the site."""
    if path.is_dir():
        path /= "README.md"
    if path.is_relative_to(DOCS):
        return str(path.relative_to(DOCS))
    return str(path.relative_to(ROOT)).removesuffix(".md") + ".md"


def _help_sections(root: App, words: tuple[str, ...] = ()) -> Iterator[str]:
    """Yield the help text of a command and of its subcommands."""
    output = io.StringIO()
    root.help_print(words, console=Console(file=output, width=90, color_system=None))
    yield f"## {' '.join(('trainingkit', *words))}\n\n```\n{output.getvalue()}```\n"
    command = root
    for word in words:
        command = command[word]
    for name in command:
        if not name.startswith("-"):
            yield from _help_sections(root, (*words, name))


def _index(title: str, labels: Mapping[str, str]) -> str:
    return f"# {title}\n\n" + "".join(f"- [{label}]({target})\n" for target, label in labels.items())


def _read(path: Path) -> str:
    return path.read_text(encoding="utf-8")
