"""`trainingkit watch` serves only the report, and its cards for cost and hosts follow the records."""

import contextlib
import http.client
from urllib.parse import urlsplit

import psutil
import pytest
import report_runs as runs
from report_watching import watching

from trainingkit.cli.report import watch
from trainingkit.core.errors import ConfigError
from trainingkit.report import read_run, steptable
from trainingkit.report.cards import cost_card, members_card
from trainingkit.report.page import collect_warnings


def http_get(port, path, **headers):
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def test_only_the_report_is_served_and_only_on_loopback_with_the_token(tmp_path):
    run = runs.realistic(tmp_path / "run")
    with watching(run.root, "--price-per-hour", "2") as url:
        port = urlsplit(url).port
        root = urlsplit(url).path
        status, html = http_get(port, root)
        assert status == 200 and "per million tokens" in html
        assert http_get(port, root, Host="localhost:9000") == (status, html)
        assert http_get(port, root, Host="localhost.example")[0] == 403
        assert http_get(port, f"{root}plotly.js")[0] == 200
        for path in ("recipe.toml", "metrics/", "../run/recipe.toml", str(run.recipe)):
            assert http_get(port, root + path)[0] == 404
        for path in ("/", "/plotly.js", f"{root[:-2]}/", f"/{'0' * (len(root) - 2)}/"):
            status, refusal = http_get(port, path)
            assert status == 403 and "per million tokens" not in refusal and root not in refusal
        listening = {each.laddr for each in psutil.net_connections("tcp") if each.status == "LISTEN"}
        assert {address.ip for address in listening if address.port == port} == {"127.0.0.1"}
        with pytest.raises(ConfigError, match="already in use"):
            watch(run.root, port=port)
        run.root.rename(tmp_path / "moved")
        assert http_get(port, root)[0] == 410


@pytest.mark.parametrize("option", [{"port": 70000}, {"price_per_hour": -1.0}, {"price_per_hour": float("nan")}])
def test_invalid_options_are_refused(tmp_path, option):
    with pytest.raises(ConfigError, match=next(iter(option)).replace("_", "-")):
        watch(runs.make_run(tmp_path / "run", {}).root, **option)


@pytest.mark.parametrize("remote_steps", [10, 4])
def test_cost_per_token_is_independent_of_delayed_remote_records(tmp_path, remote_steps):
    steps = [runs.step(number) for number in range(1, 11)]  # 1,000 tokens per rank in 0.6 s
    records = {0: [runs.start(0, 2), *steps], 1: [runs.start(1, 2), *steps[:remote_steps]]}
    run = read_run(runs.make_run(tmp_path / "run", records))
    table = steptable.build(run.ranks)
    assert cost_card(run, table, 36.0, "tokens").figure == "3.00"  # 12 million tokens per hour
    assert ("share this disk" in members_card(run, table).sentences[-1]) == (remote_steps < 10)


def test_report_without_rank_0_metrics_explains_the_missing_evaluations(tmp_path):
    run = read_run(runs.make_run(tmp_path / "run", {1: [runs.start(1, 2), runs.step(1)]}))
    warnings = " ".join(collect_warnings(run, steptable.build(run.ranks)))
    assert "rank 0 records them" in warnings and "Nothing was evaluated" not in warnings


def test_status_card_lists_host_changes_and_the_latest_compression_level(tmp_path):
    second = {"attempt": 2, "start_step": 5}
    levels = [runs.event(step, "rung", f"Level {step}.", attempt=2) for step in (6, 7)]
    records = {
        0: [runs.start(0, 2), runs.start(0, 2, **second), *levels],
        1: [runs.start(1, 2), runs.start(1, 2, host="host-c", **second)],
    }
    run = read_run(runs.make_run(tmp_path / "run", records))
    assert members_card(run, steptable.build(run.ranks)).sentences == (
        "Hosts: host-a, host-c.",
        "host-b left after step 5.",
        "host-c joined after step 5.",
        "Level 7.",
    )
