"""A result's HTML report and Markdown are complete, self-contained and escaped."""

from __future__ import annotations

from pathlib import Path

import pytest
from selenium.webdriver.support.ui import WebDriverWait

from support.browser import open_browser
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.render import render_bench, render_markdown, write_bench_page
from trainingkit_lab.bench.result import Result, make_check, make_result
from trainingkit_lab.bench.stats import Interval
from trainingkit_lab.bench.suite.network import NetworkSettings, summarize
from trainingkit_lab.bench.suite.network.trials import NetworkMeasurements

PLOTS = ["bytes", "kept", "loss-steps", "loss-time", "step"]
NASTY = "</script><img src=x onerror=\"document.title='taken'\">"


def make_network_result(**more) -> Result:
    names = ("none", "none again", "squeezed", "plain")
    costs = {"none": 1.0, "none again": 1.0, "squeezed": 1.02, "plain": 5.0}
    curve = [[0, 5.5], [5, 4.0], [10, 3.2]]
    found = NetworkMeasurements(
        labels={name: f"label of {name}" for name in names},
        seconds={name: {n: costs[name] * (1 + n / 100) for n in range(8)} for name in names},
        wire_bytes={"squeezed": [8.7e6] * 3, "plain": [65e6] * 3},
        said_bytes={"squeezed": [8.4e6] * 3, "plain": [64.9e6] * 3},
        losses={"squeezed": curve, "plain": curve},
        facts={"parameters": 10_818_432, "compute": "bf16"},
        rounds=8,
    )
    found.labels["plain"] = more.pop("label", "plain DDP, fp32 wire")
    result = summarize(NetworkSettings(delay="20ms"), found)
    return result.model_copy(update={"command": "trainingkit bench network --delay 20ms"})


def test_report_shows_results_without_external_resources():
    page = render_bench(make_network_result())
    for text in ("network bench: 4 hosts, 100mbit, 20 ms delay", "all checks hold", "8.7 MB", "7.5 times as much"):
        assert text in page
    assert "trainingkit bench network --delay 20ms" in page
    assert 'src="http' not in page
    assert "too noisy" not in page.split("</main>")[0]


def test_a_result_without_contenders_has_checks_and_rows_only():
    checks = [make_check("encode_vs_copy all|int4", Interval(0.5, 0.45, 0.55), ">= 0.4")]
    rows = [{"verb": "encode", "median_s": 0.02, "fp32_gb_per_s": 3.25}]
    result = make_result("codec", command="trainingkit bench codec", checks=checks, rows=rows)
    page = render_bench(result)
    assert "encode_vs_copy all|int4" in page
    assert "20 ms" in page
    assert '<div class="plot"' not in page
    text = render_markdown("Codecs", [result])
    assert "| encode_vs_copy all\\|int4 | 0.500 | 0.450 to 0.550 | ratio | >= 0.4 | yes |" in text


def test_markdown_has_date_command_machine_and_rho():
    result = make_network_result()
    text = render_markdown("Network", [result, result])
    assert text.count("## Network bench: 4 hosts, 100mbit, 20 ms delay") == 2
    for part in (result.date, f"`{result.command}`", result.machine["cpu"], "rho: 4.00", "| kept_share | 0.980 |"):
        assert part in text
    assert "8.7 MB | 8.4 MB | 3.2000" in text


def test_markdown_for_the_manual_omits_goals():
    result = make_network_result()
    assert "| unit | goal | holds |" in render_markdown("Network", [result])
    assert "| unit |\n" in render_markdown("Network", [result], shows_goals=False)


def test_unwritable_report_raises(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match="report cannot be written"):
        write_bench_page(make_network_result(), tmp_path / "file" / "page.html")


@pytest.mark.long
def test_plots_render_in_a_browser_and_text_is_escaped(tmp_path: Path):
    path = tmp_path / "page.html"
    write_bench_page(make_network_result(label=NASTY), path)
    with open_browser(tmp_path / "profile") as browser:
        size = {"width": 390, "height": 900, "deviceScaleFactor": 1, "mobile": True}
        browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        browser.get(path.as_uri())
        drawn = "return [...document.querySelectorAll('.plot')].map(p => [p.id, p.dataset.drawn])"
        WebDriverWait(browser, 30).until(lambda b: all(state for _, state in b.execute_script(drawn)))
        assert sorted(browser.execute_script(drawn)) == [[name, "true"] for name in PLOTS]
        assert browser.title == "network bench: 4 hosts, 100mbit, 20 ms delay - TrainingKit"
        assert browser.execute_script("return document.querySelectorAll('img, a[href]').length") == 0
        assert browser.execute_script("return performance.getEntriesByType('resource').length") == 0
        assert browser.get_log("browser") == []
        wider = "const d = document.documentElement; return d.scrollWidth - d.clientWidth;"
        assert browser.execute_script(wider) == 0
