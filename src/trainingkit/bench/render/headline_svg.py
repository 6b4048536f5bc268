"""A static bar chart of the headline benchmark: each method's seconds from launch to the target on the slowest link."""

from __future__ import annotations

import html

from trainingkit.bench.render.headline_tables import LINKS, Row, rows_of, seconds_text
from trainingkit.bench.result import Result

LINK = "10mbit"
METHODS = ("ours", "one-host", "local-sgd", "powersgd", "ddp", "plain")
WIDTH, LEFT, LONGEST_BAR, ROW_HEIGHT = 760, 150, 480, 21
FULL_SCALE = 4.0
"""The longest bar stands for this multiple of a case's shortest time. Longer times are cut off."""
OURS, RIVAL = "#0072b2", "#8c8c8c"
LEGEND = "Solid: by the clock. Pale, (c): composed. >: a lower bound. Pointed bars are cut off."


def headline_svg(result: Result) -> str:
    """Render one group of bars for each case, with the best trial of each method."""
    delay_ms = 1000 * result.facts["delay_s"]
    title = f"Seconds from launch to the target loss at {LINKS[LINK]} with {delay_ms:.0f} ms of delay (CPU hosts)"
    parts, y = [_text(12, 24, title, size=15, weight="bold")], 34
    for case, facts in result.facts["cases"].items():
        rows = _best_rows(result, case)
        if not rows:
            continue
        y += ROW_HEIGHT + 6
        parts.append(_text(12, y - 4, facts["title"], weight="bold"))
        for row in rows:
            parts += _bar(row, y + 3, FULL_SCALE * rows[0]["seconds"])
            y += ROW_HEIGHT
    height = y + 36
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" font-family="sans-serif">',
            f'<rect width="{WIDTH}" height="{height}" fill="#ffffff"/>',
            *parts,
            _text(12, height - 10, LEGEND, size=11),
            "</svg>\n",
        ]
    )


def _best_rows(result: Result, case: str) -> list[Row]:
    """Return each method's fastest row, preferring those that reached the target, sorted by time."""
    best = []
    for method in METHODS:
        rows = [row for row in rows_of(result, "time", case=case, link=LINK, method=method) if not row["auto"]]
        best += sorted(rows, key=lambda row: (not row["reached"], row["seconds"]))[:1]
    return sorted(best, key=lambda row: row["seconds"])


def _bar(row: Row, top: float, full_scale_s: float) -> list[str]:
    end = LEFT + LONGEST_BAR * min(1.0, row["seconds"] / full_scale_s)
    tip = end + (8 if row["seconds"] > full_scale_s else 0)
    points = f"{LEFT},{top} {end:.1f},{top} {tip:.1f},{top + 8} {end:.1f},{top + 16} {LEFT},{top + 16}"
    color, opacity = OURS if row["method"] == "ours" else RIVAL, 1 if row["source"] == "clock" else 0.4
    return [
        _text(LEFT - 8, top + 12, row["label"], anchor="end"),
        f'<polygon points="{points}" fill="{color}" fill-opacity="{opacity}"/>',
        _text(tip + 6, top + 12, seconds_text(row)),
    ]


def _text(x: float, y: float, words: str, *, size: int = 13, weight: str = "normal", anchor: str = "start") -> str:
    style = f'font-size="{size}" font-weight="{weight}" text-anchor="{anchor}" fill="#222222"'
    return f'<text x="{x:.1f}" y="{y:.1f}" {style}>{html.escape(words)}</text>'
