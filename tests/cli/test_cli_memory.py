"""`trainingkit memory` as a process."""

from __future__ import annotations

import json
from pathlib import Path

from ranks.cli import run_cli

SMALL = ("model.layers=1", "model.hidden=32", "model.feed_forward=48", "data.seq_len=32", "data.kind=text")


def make_set_options(*more: str) -> list[str]:
    return [word for setting in (*SMALL, "data.path=words.txt", *more) for word in ("--set", setting)]


def test_memory_command_reports_the_fit_and_suggests_remedies(tmp_path: Path) -> None:
    (tmp_path / "words.txt").write_text("".join(f"{n} is {n * n} squared\n" for n in range(900)))
    fits = run_cli(
        ["memory", "--json", "memory.json", *make_set_options("memory.budget=900000GB")], cwd=tmp_path, deadline_s=60
    )
    assert fits.code == 0, fits.stderr
    assert "It fits into" in fits.stdout and "optimizer states" in fits.stdout
    assert "(free memory" in fits.stdout, "which is less than the budget"
    found = json.loads((tmp_path / "memory.json").read_text())
    assert found["fits"] and found["total"] == found["process"] + sum(found["parts"].values())
    tight = run_cli(["memory", *make_set_options("memory.budget=20MB")], cwd=tmp_path, deadline_s=60)
    assert tight.code == 1, tight.stderr
    assert "It does not fit into 20 MB (memory.budget)" in tight.stdout
    assert "Ways to reduce memory, cheapest first:\n  --set " in tight.stdout
