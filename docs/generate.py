"""Update the generated parts of the manual: python docs/generate.py [--check].

A page marks such a part with `<!-- generated: NAME ARGUMENT... -->` and `<!-- end -->`.
"""

from __future__ import annotations

import argparse
import re
import sys
from collections.abc import Callable
from pathlib import Path

from generators import claims, homes, memory_table, recipe_keys, results, scaling, streaming

DOCS = Path(__file__).resolve().parent
GENERATORS: dict[str, Callable[..., str]] = {
    "claims": claims.render,
    "memory-estimates": memory_table.render,
    "recipe-keys": recipe_keys.render,
    "published-recipes": results.published_recipes,
    "mixtures-against-dense": results.mixtures_against_dense,
    "scaling-calculated": scaling.calculated,
    "scaling-homes": homes.measured,
    "scaling-pace": scaling.pace,
    "scaling-rehearsal": scaling.rehearsal,
    "streaming-charged": streaming.charged_steps,
    "streaming-measured": streaming.measured_steps,
    "streaming-tasks": streaming.task_worths,
}
IMAGES: dict[Path, Callable[[], str]] = {DOCS / "images" / "homes.svg": homes.chart}
_PART = re.compile(r"(?ms)^(<!-- generated: ([^\n]+) -->)$.*?^<!-- end -->$")


def _regenerate(part: re.Match[str]) -> str:
    name, *arguments = part[2].split()
    return f"{part[1]}\n\n{GENERATORS[name](*arguments).strip()}\n\n<!-- end -->"


def main() -> None:
    """Rewrite the outdated pages, or list them and fail."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a page is outdated")
    check = parser.parse_args().check
    old = {page: page.read_text(encoding="utf-8") for page in sorted(DOCS.rglob("*.md"))}
    changed = {page: new for page, text in old.items() if (new := _PART.sub(_regenerate, text)) != text}
    for path, draw in IMAGES.items():
        image = draw()
        if not path.exists() or path.read_text(encoding="utf-8") != image:
            changed[path] = image
    if not check:
        for path, text in changed.items():
            path.write_text(text, encoding="utf-8")
    elif changed:
        sys.exit(f"Outdated: {', '.join(page.name for page in changed)}. Run: python docs/generate.py")


if __name__ == "__main__":
    main()
