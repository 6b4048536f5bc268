"""A fine-tuned model's answers before and after training, stored in `answers.json` for the report."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter

from trainingkit.core.files import write_atomic

MAX_ANSWERS = 10
MAX_CHARACTERS = 600
MAX_FILE_BYTES = 1 << 20


@dataclass(frozen=True)
class Answer:
    """A prompt, the model's answers before and after training, and the dataset's reference answer, if any."""

    prompt: str
    before: str
    after: str
    reference: str = ""


@dataclass(frozen=True)
class Answers:
    """The model's sample answers at `step`. `note` holds a caveat, or the reason why there are no answers."""

    step: int
    rows: tuple[Answer, ...] = ()
    note: str = ""

    def write(self, path: Path) -> None:
        """Replace the file atomically, with long texts shortened."""
        write_atomic(path, json.dumps(asdict(self._shortened()), indent=1) + "\n")

    @staticmethod
    def read(path: Path) -> Answers:
        """Read the file, with long texts shortened.

        Raises:
            OSError: If it cannot be read.
            ValueError: If it is damaged or too large.
        """
        with path.open("rb") as file:
            return TypeAdapter(Answers).validate_json(file.read(MAX_FILE_BYTES))._shortened()

    def _shortened(self) -> Answers:
        rows = (Answer(*map(_shorten, asdict(row).values())) for row in self.rows[:MAX_ANSWERS])
        return Answers(self.step, tuple(rows), _shorten(self.note))


def _shorten(text: str) -> str:
    """Cut out the middle of a long text, since a prompt's question may be at either end."""
    text, half = text.encode(errors="replace").decode().strip(), MAX_CHARACTERS // 2 - 2
    return text if len(text) <= MAX_CHARACTERS else f"{text[:half]} … {text[-half:]}"
