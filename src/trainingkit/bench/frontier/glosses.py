"""Load WordNet's definitions (glosses) as a text classification dataset with 45 classes.

In WordNet 3.0 (Fellbaum, 1998; format: wndb(5WN)), each line of data.{noun,verb,adj,adv} is a synset. Its second field
is the class, the number of a lexicographer file such as "noun.animal", and its gloss follows the bar. Quoted examples
and duplicates are removed, as are definitions that appear in several classes.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from trainingkit.core.errors import DataError

PARTS = ("data.adj", "data.adv", "data.noun", "data.verb")
CLASSES = 45


@dataclass(frozen=True)
class Gloss:
    """A definition and the number of its lexicographer file."""

    text: str
    label: int


def read_glosses(folder: Path) -> list[Gloss]:
    """Return all glosses sorted by the SHA-256 of their text, so that any prefix is a stable held-out set.

    Raises:
        DataError: If a file is missing or not in WordNet's format.
    """
    labels: dict[str, set[int]] = {}
    for part in PARTS:
        for gloss in _lines(folder / part):
            labels.setdefault(gloss.text, set()).add(gloss.label)
    single = [Gloss(text, next(iter(classes))) for text, classes in labels.items() if len(classes) == 1]
    return sorted(single, key=lambda gloss: hashlib.sha256(gloss.text.encode()).digest())


def _lines(path: Path) -> Iterator[Gloss]:
    try:
        lines = path.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise _not_wordnet(path, str(error)) from error
    for number, line in enumerate(lines, start=1):
        if line.startswith("  "):
            continue
        head, bar, gloss = line.partition(" | ")
        fields = head.split()
        label = int(fields[1]) if bar and len(fields) > 2 and fields[1].isdecimal() else CLASSES
        if label >= CLASSES:
            raise _not_wordnet(path, f"line {number}: {line[:60]!r}")
        text = gloss.split('; "')[0].strip()
        if text:
            yield Gloss(text, label)


def _not_wordnet(path: Path, what: str) -> DataError:
    return DataError(
        "This is not a WordNet data file.",
        field="--tasks",
        found=f"{path}: {what}",
        expected="lines of the form 'offset file type words pointers | gloss'",
        next_step="Remove the folder, so that the package is unpacked again.",
    )
