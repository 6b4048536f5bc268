"""Render the files in benchmarks/results for the benchmark pages. Arguments are file names without `.json`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from generators.tables import table
from trainingkit.bench.render import pictures, render_markdown
from trainingkit.bench.result import Result, read
from trainingkit.bench.suite.headline.render import chats_svg, headline_svg
from trainingkit.core.units import format_bytes

RESULTS = Path(__file__).resolve().parents[2] / "benchmarks" / "results"


def load(name: str) -> Result:
    """Read a stored result."""
    return read(RESULTS / f"{name}.json")


def hardware(result: Result) -> str:
    """Describe the machine of a result."""
    return f"{result.machine['cpu']}, {result.machine['cores']} cores, torch {result.versions['torch']}"


def find_row(result: Result, **values: object) -> dict[str, Any]:
    """Return the first row that has these values."""
    return next(row for row in result.rows if values.items() <= row.items())


def full(*names: str) -> str:
    """Render results as `trainingkit bench page` does, without its title or repeated explanations."""
    kept: list[str] = []
    for paragraph in render_markdown("", [load(name) for name in names]).strip().split("\n\n")[2:]:
        if paragraph.startswith(("#", "|")) or paragraph not in kept:
            kept.append(paragraph)
    return "\n\n".join(kept)


def if_stored(*names: str) -> str:
    """Render those of the results that exist, and name the others."""
    stored = [name for name in names if (RESULTS / f"{name}.json").exists()]
    missing = [f"No result is stored in `{name}.json`." for name in names if name not in stored]
    return "\n\n".join([full(*stored), *missing] if stored else missing)


def plots() -> dict[str, str]:
    """Return the plots of the benchmark pages by file name."""
    files = pictures([load("frontier-3-seeds"), load("frontier")]) | {"headline.svg": headline_svg(load("headline"))}
    files["headline-chats.svg"] = chats_svg(load("headline-chats"), ("chat-lora", "chat-full"))
    return files | (pictures([load("efficiency")]) if (RESULTS / "efficiency.json").exists() else {})


def headline() -> str:
    """Render the headline result with its chart."""
    return f"![Seconds from launch to the target loss](headline.svg)\n\n{full('headline')}"


def optimizer_advice() -> str:
    """Recommend an optimizer for each model of `bench steps`, where an interval excludes a tie."""
    result = load("steps")
    checks = {check.name: check for check in result.checks}

    def winner(name: str) -> str:
        saved = checks[name].value
        if checks[name].holds:
            return f"Muon, by {saved:.0%}"
        return f"AdamW, by {1 - 1 / (1 - saved):.0%}" if (checks[name].high or 0) < 0 else "either"

    rows = [
        (task, winner(f"steps_saved[{task}]"), winner(f"time_saved[{task}]"), f"{row['lr']:.2g}, {row['muon_lr']:.2g}")
        for row in result.rows
        if row["optimizer"] == "Muon" and (task := row["task"])
    ]
    return table(("Model", "Fewest steps, as on a slow link", "Least time on one CPU", "Best `lr`, `muon_lr`"), rows)


def network_codecs(*names: str) -> str:
    """Render one row for each link and contender."""
    results = [load(name) for name in names]
    rows = [
        (
            _link(result),
            row["label"],
            f"{row['step_s']:.2f}",
            _speed_kept(row),
            format_bytes(row["wire_bytes"]),
            f"{row['loss_equal_steps']:.3f} ({result.facts['equal_steps']})" if row["loss_equal_steps"] else "-",
        )
        for result in results
        for row in result.rows
        if not row["label"].endswith("(again)")
    ]
    columns = ("Link", "Contender", "Step (s)", "Speed kept", "Sent per step", "Loss (steps)")
    return f"{table(columns, rows)}\n\n{_sources(results)}"


def recovery_losses(name: str) -> str:
    """Render the losses of killed and resumed runs."""
    result = load(name)
    rows = [
        (row["seed"], f"{row['loss']:.3f}", f"{row['loss_after_recovery']:.3f}", row["killed_after"], row["replayed"])
        for row in result.rows
        if "seed" in row
    ]
    columns = ("Seed", "Uninterrupted loss", "Loss after recovery", "Killed after step", "Resumed from")
    return f"{table(columns, rows)}\n\n{_sources([result])}"


def _link(result: Result) -> str:
    facts = result.facts
    delay = f", {1000 * facts['delay_s']:.0f} ms" if facts.get("delay_s") else ""
    return f"{facts['hosts']} hosts, {facts['link']}{delay}" + ("" if result.quiet else " (noisy)")


def _speed_kept(row: dict[str, Any]) -> str:
    low, high = row["kept_low"], row["kept_high"]
    return f"{row['kept_share']:.2f}" + ("" if low == high else f" ({low:.2f} to {high:.2f})")


def _sources(results: Sequence[Result]) -> str:
    machines = "; ".join(dict.fromkeys(hardware(result) for result in results))
    commands = "".join(f"{result.command}  # {result.date[:10]}\n" for result in results)
    return f"Measured on {machines}:\n\n```bash\n{commands}```"
