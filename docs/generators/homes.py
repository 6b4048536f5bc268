"""The table and the chart of whole jobs on many homes: the speedup against the number of hosts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from generators.results import load_scale
from generators.tables import table
from trainingkit_lab.bench.launcher import HUB, RELAY
from trainingkit_lab.bench.render import svg_document, svg_text
from trainingkit_lab.bench.suite.scale.pace_jobs import Row

ROUTES = {HUB: "Homes only", RELAY: "Homes and a relay"}
COLORS = {HUB: "#d55e00", RELAY: "#0072b2"}
WIDTH, HEIGHT = 640, 400
LEFT, RIGHT = 56, 610
TOP, BOTTOM = 44, 350
"""The edges of the plot area."""
TICKS = (1, 2, 4, 6, 8)


def measured() -> str:
    """Return one row for each whole job."""
    lines = []
    for row in _read_rows():
        figures = f"{row['speedup']:.1f}", f"{row['gain']:.1f}", f"{row['printed']:.1f}", f"{row['advised']:.1f}"
        lines.append((ROUTES[row["route"]], str(row["hosts"]), *figures, f"`{row['level']}`"))
    return table(("Network", "Hosts", "Speedup", "To the same loss", "Printed", "Advised", "Level"), lines)


def chart() -> str:
    """Return an SVG image with one line for each route, below the ideal speedup."""
    elements = [
        svg_text(LEFT, 24, "Speedup of a whole 8B QLoRA to the same loss, at 20 Mbit/s", size=15, weight="bold"),
        svg_text((LEFT + RIGHT) / 2, BOTTOM + 38, "Hosts", anchor="middle"),
    ]
    for tick in TICKS:
        elements.append(_draw_line([(1, tick), (TICKS[-1], tick)], 'stroke="#e4e4e4"'))
        elements.append(svg_text(LEFT - 10, _y(tick) + 4, str(tick), anchor="end"))
        elements.append(svg_text(_x(tick), BOTTOM + 20, str(tick), anchor="middle"))
    elements.append(_draw_line([(1, 1), (TICKS[-1], TICKS[-1])], 'stroke="#777777" stroke-dasharray="5 4"'))
    elements.append(svg_text(_x(7) - 12, _y(7), "Ideal", anchor="end"))
    rows = _read_rows()
    for route in ROUTES:
        elements += _draw_route(route, [row for row in rows if row["route"] == route])
    return svg_document(WIDTH, HEIGHT, elements)


def _read_rows() -> list[dict[str, Any]]:
    rows = []
    for stored in load_scale("pace").rows:
        row = Row(stored["run"])
        if row.is_on_many_homes:
            rows.append({**stored, "route": row.setup.route, "hosts": row.hosts})
    return sorted(rows, key=lambda row: row["hosts"])


def _draw_route(route: str, rows: Sequence[Mapping[str, Any]]) -> list[str]:
    points = [(row["hosts"], row["gain"]) for row in rows]
    color = COLORS[route]
    elements = [_draw_line([(1, 1), *points], f'stroke="{color}" stroke-width="2.5"')]
    for hosts, gain in points:
        elements.append(f'<circle cx="{_x(hosts):.1f}" cy="{_y(gain):.1f}" r="4" fill="{color}"/>')
    hosts, gain = points[-1]
    anchor = "end" if hosts == TICKS[-1] else "start"
    elements.append(svg_text(_x(hosts), _y(gain) - 10, f"{ROUTES[route]}: {gain:.1f}", anchor=anchor))
    return elements


def _draw_line(points: Sequence[tuple[float, float]], style: str) -> str:
    coordinates = " ".join(f"{_x(hosts):.1f},{_y(gain):.1f}" for hosts, gain in points)
    return f'<polyline points="{coordinates}" fill="none" {style}/>'


def _x(hosts: float) -> float:
    return LEFT + (hosts - 1) / (TICKS[-1] - 1) * (RIGHT - LEFT)


def _y(gain: float) -> float:
    return BOTTOM - (gain - 1) / (TICKS[-1] - 1) * (BOTTOM - TOP)
