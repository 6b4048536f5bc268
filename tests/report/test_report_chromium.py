"""In a real browser, the HTML report draws every plot, fetches nothing and does not overflow."""

from __future__ import annotations

import contextlib
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import report_runs as runs
import torch
from report_watching import watch_process, watching
from selenium import webdriver
from selenium.webdriver.support.ui import WebDriverWait

import trainingkit as tk
from support.browser import open_browser
from trainingkit.cli.report import report
from trainingkit.core.outcome import Outcome
from trainingkit.core.records import Record, RecordWriter
from trainingkit.report import write

PLOTS = ["loss-step", "loss-time", "throughput", "bytes", "phases", "ranks"]
SETTLED = """
const plots = [...document.querySelectorAll('.plot')];
return plots.length > 0 && plots.every(plot => plot.dataset.drawn !== undefined);
"""
SHAPES = """
return Object.fromEntries([...document.querySelectorAll('.plot')].map(plot => {
  const drawn = plot.querySelectorAll('svg .plot path, svg .scatterlayer path, svg .barlayer path');
  const sized = [...drawn].filter(path => {const b = path.getBBox(); return b.width + b.height > 0;});
  return [plot.id, [plot.dataset.drawn, sized.length]];
}));
"""
BROKEN_CELLS = r"""
return [...document.querySelectorAll('td')].filter(cell => /^[\d.]+$/.test(cell.textContent)).filter(cell => {
  const range = document.createRange();
  range.selectNodeContents(cell);
  return range.getClientRects().length > 1;
}).map(cell => cell.textContent);
"""


@pytest.fixture(scope="module")
def browser(tmp_path_factory) -> Iterator[webdriver.Chrome]:
    with open_browser(tmp_path_factory.mktemp("profile")) as driver:
        yield driver


def open_page(browser: webdriver.Chrome, page: Path, width: int) -> None:
    size = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": width < 600}
    browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
    browser.get(page.as_uri())
    WebDriverWait(browser, 30).until(lambda driver: driver.execute_script(SETTLED))


def horizontal_overflow(browser: webdriver.Chrome) -> int:
    return browser.execute_script("const d = document.documentElement; return d.scrollWidth - d.clientWidth;")


@pytest.fixture(scope="module")
def page(tmp_path_factory) -> Path:
    """Write the HTML report of a typical run, and return its path."""
    return write(runs.realistic(tmp_path_factory.mktemp("runs") / "stdlib-20261130-120000", hidden=True))


@pytest.mark.parametrize("width", [390, 1280])
@pytest.mark.long_variants
def test_report_renders_all_plots_without_network_requests_or_overflow(browser, page, width):
    open_page(browser, page, width)
    shapes = browser.execute_script(SHAPES)
    assert sorted(shapes) == sorted(PLOTS)
    for name, (drawn, paths) in shapes.items():
        assert drawn == "true" and paths > 0, name
    assert browser.execute_script("return performance.getEntriesByType('resource').map(e => e.name)") == []
    assert browser.get_log("browser") == []
    assert horizontal_overflow(browser) == 0
    widths = browser.execute_script("return [...document.querySelectorAll('.plot svg')].map(s => s.clientWidth)")
    assert max(widths) <= width


@pytest.mark.long
def test_summary_fits_in_two_phone_screens(browser, page):
    open_page(browser, page, 390)
    bottom = browser.execute_script("return document.querySelector('.cards').getBoundingClientRect().bottom")
    assert bottom < 2 * 900


@pytest.mark.long
def test_user_supplied_names_are_escaped_in_the_browser(browser, tmp_path):
    nasty = "<img src=x onerror=\"document.title='taken'\"></script><a href='http://x'>x</a>" + "long" * 60
    rows: dict[int, list[Record]] = {}
    for rank in range(2):
        start = runs.start(rank, 2, host=nasty, model={"name": nasty}, data={"name": nasty})
        steps: list[Record] = [runs.step(n, phases={"forward": 0.2 + 0.2 * rank, nasty: 0.1}) for n in (1, 2)]
        rows[rank] = [start, *steps, runs.event(1, nasty, nasty)]
    open_page(browser, write(runs.make_run(tmp_path / "run", rows)), 390)
    assert browser.title == "run - TrainingKit run"
    assert browser.execute_script("return document.querySelectorAll('img, a[href]').length") == 0
    assert all(drawn == "true" for drawn, _ in browser.execute_script(SHAPES).values())
    assert browser.get_log("browser") == [] and horizontal_overflow(browser) == 0


@pytest.mark.long
def test_axis_ticks_omit_si_prefixes_for_small_values(browser, tmp_path):
    slow = [runs.step(n, 1e-5 * n, tokens=1, wire_bytes=0, step_s=1.2) for n in (1, 2, 3)]
    quick = [runs.step(n, step_s=2e-5, phases={"forward": 2e-5}) for n in (1, 2, 3)]
    for name, steps in (("slow", slow), ("quick", quick)):
        rows: dict[int, list[Record]] = {rank: [runs.start(rank, 2), *steps] for rank in range(2)}
        open_page(browser, write(runs.make_run(tmp_path / name, rows)), 1280)
        ticks = browser.execute_script(
            "return [...document.querySelectorAll('.xtick, .ytick')].map(t => t.textContent)"
        )
        assert len(ticks) > 30 and [tick for tick in ticks if re.search(r"\d[mµμn]", tick)] == []


@pytest.mark.long
def test_failed_plot_shows_an_inline_error(browser, page, tmp_path):
    broken = tmp_path / "broken.html"
    text = page.read_text(encoding="utf-8")
    broken.write_text(text.replace('"use strict";\n(function', "Plotly.newPlot = null;\n(function"), encoding="utf-8")
    open_page(browser, broken, 1280)
    boxes = browser.execute_script(
        "return [...document.querySelectorAll('.plot')].map(p => [p.dataset.drawn, p.textContent])"
    )
    assert len(boxes) == len(PLOTS)
    assert all(drawn == "false" and text.startswith("This plot could not be drawn: ") for drawn, text in boxes)


@pytest.mark.long
def test_dark_mode_redraws_readable_plots(browser, page):
    open_page(browser, page, 1280)
    colour = "return getComputedStyle(document.querySelector('#loss-step .xtick text')).fill"
    light = browser.execute_script(colour)
    browser.execute_cdp_cmd(
        "Emulation.setEmulatedMedia", {"features": [{"name": "prefers-color-scheme", "value": "dark"}]}
    )
    WebDriverWait(browser, 10).until(lambda driver: driver.execute_script(colour) != light)
    assert browser.execute_script(colour) == "rgb(230, 234, 239)"
    browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": []})


@pytest.mark.long
def test_comparison_draws_its_plots_and_keeps_numbers_whole_on_a_phone(browser, tmp_path):
    folders = [runs.realistic(tmp_path / name, steps=steps).root for name, steps in (("plain", 160), ("int4", 120))]
    report(*folders, output=tmp_path / "comparison.html")
    open_page(browser, tmp_path / "comparison.html", 390)
    shapes = browser.execute_script(SHAPES)
    assert sorted(shapes) == ["loss-bytes", "loss-seconds", "loss-steps"]
    assert all(drawn == "true" and paths >= 2 for drawn, paths in shapes.values())
    assert browser.get_log("browser") == [] and horizontal_overflow(browser) == 0
    assert browser.execute_script(BROKEN_CELLS) == []


@pytest.mark.long
def test_report_keeps_numbers_whole_on_a_phone(browser, page):
    open_page(browser, page, 390)
    browser.execute_script("for (const each of document.querySelectorAll('details')) each.open = true")
    assert browser.execute_script(BROKEN_CELLS) == []


@pytest.mark.long
def test_live_page_keeps_selection_and_scrolling_and_says_why_it_is_not_updating(browser, tmp_path):
    def wait_for(condition):
        WebDriverWait(browser, 90, 0.1).until(lambda _: browser.execute_script(f"return {condition}"))

    run = runs.realistic(tmp_path / "run", steps=40)
    with contextlib.closing(RecordWriter(run.metrics(0))) as writer, watch_process(run.root) as (server, url):
        for number in range(60):
            writer.write(runs.event(40, "note", f"Event {number}."))
        browser.get(url)
        browser.execute_script(
            """
            window.events = document.querySelector('[aria-label=Events]');
            events.closest('details').open = true;
            events.scrollTop = 200;
            getSelection().selectAllChildren(events.querySelector('tbody td:last-child'));
            """
        )
        selected = browser.execute_script("return getSelection().toString()")
        writer.write(runs.event(40, "note", "The newest event."))
        Outcome(0, "failed", 1, 40, "A new section appears.").write(run)
        wait_for("events.textContent.includes('The newest event.') && document.querySelector('.failure') !== null")
        assert browser.execute_script("return events.isConnected && events.scrollTop") == 200
        assert selected and browser.execute_script("return getSelection().toString()") == selected

        server.signal(signal.SIGSTOP)
        wait_for("document.getElementById('connection').textContent.endsWith('does not respond')")
        server.signal(signal.SIGCONT)
        wait_for("document.getElementById('connection').textContent === 'live'")
        run.root.rename(tmp_path / "moved")
        wait_for("document.getElementById('connection').textContent.endsWith('moved or deleted')")
    browser.get("about:blank")
    browser.get_log("browser")  # drops the failed polls


@pytest.mark.long
@pytest.mark.timeout(300)
def test_watch_follows_a_real_run_without_reloading(browser, tmp_path):
    def wait_for(condition):
        WebDriverWait(browser, 90, 0.1).until(lambda _: browser.execute_script(f"return {condition}"))

    name = "<img src=x onerror=window.injected=1>"
    model = torch.nn.Linear(4, 1)
    kit = tk.attach(model, torch.optim.SGD(model.parameters(), lr=0.01), {"run": {"folder": str(tmp_path / name)}})
    with watching(tmp_path / name) as url:
        with kit:
            browser.get(url)
            browser.execute_script("window.sameDocument = true; document.querySelector('details').open = true")
            for step, batch in enumerate(kit.batches([torch.ones(2, 4)] * 4), 1):
                kit.step(lambda model, batch: model(batch).square().mean(), batch)
                if step % 2 == 0:
                    wait_for(f"document.getElementById('loss-step')?.data?.[0].x.length === {step}")
        wait_for("document.querySelector('.status').textContent === 'finished'")
        assert browser.execute_script("return window.sameDocument && document.querySelector('details').open")
        assert browser.execute_script("return document.querySelector('h1').textContent") == name
        assert browser.execute_script("return !window.injected && document.images.length === 0")
        assert browser.execute_script(SHAPES)["loss-step"][1] > 0
        assert browser.get_log("browser") == []
    wait_for("document.getElementById('connection').textContent.startsWith('not updating')")
    browser.get("about:blank")
    browser.get_log("browser")  # drops the failed polls
