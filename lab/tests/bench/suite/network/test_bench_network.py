"""`bench network` in a real lab: results, byte counts and a contender that crashes."""

from __future__ import annotations

import json
import os

import pytest

from ranks.cli import orphans, run_cli
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.suite.network import BENCHMARK, NetworkSettings
from trainingkit_lab.cli.bench import without_options

SITE = """
import sys
if "trainingkit_lab.bench.workers" in sys.orig_argv or "bench" in sys.argv or "bench" in sys.orig_argv:
    from trainingkit_lab.bench.contenders import CONTENDERS, Contender, data_parallel
    from trainingkit_lab.bench import paired

    paired.needs_another_round = lambda plan, turns: turns.rounds < plan.rounds  # however noisy the machine is

    @CONTENDERS.register("crash")
    def build(model, setting):
        import os, signal, torch.distributed as dist
        steps = []
        def finish():
            steps.append(1)
            if len(steps) == 4 and dist.get_rank() == 1:
                os.kill(os.getpid(), signal.SIGABRT)
            return 1
        return Contender("crash", data_parallel(model, setting.group), finish=finish)
"""
SMALL = ["--hosts", "2", "--scale", "tiny", "--rounds", "5", "--minutes", "0.6", "--loss-steps", "10"]


@pytest.mark.skipif(os.geteuid() != 0, reason="a lab of this test needs root")
@pytest.mark.usefixtures("can_lab")
@pytest.mark.timeout(300)
@pytest.mark.long
def test_crashed_contender_gets_an_error_row_and_byte_counts_are_accurate(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SITE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    options = ["--link", "50mbit", "--codec", "all|int8", "--contenders", "plain,crash"]
    small = ["10" if word == "0.6" else word for word in SMALL]  # The rounds end the run, not the clock.
    argv = ["bench", "network", *small, *options]
    done = run_cli([*argv, "--json", "net.json", "--page", "net.html"], cwd=tmp_path, deadline_s=280, fresh=True)
    assert done.code in (0, 1), done.stderr
    assert not orphans(done.marker)
    result = read(tmp_path / "net.json")
    rows = {row["contender"]: row for row in result.rows}
    assert rows["crash"]["turns"] == 0
    assert rows["crash"]["error"].startswith("it crashed the process. Rank 1 on h1 failed first")
    assert rows["squeezed"]["turns"] >= 3
    for name in ("plain", "squeezed"):
        assert 1.0 < rows[name]["wire_bytes"] / rows[name]["said_bytes"] < 1.25, name
        assert rows[name]["loss_equal_steps"] < 5.5
    assert rows["squeezed"]["wire_bytes"] < 0.4 * rows["plain"]["wire_bytes"]
    assert rows["none"]["wire_bytes"] < 3000
    assert result.facts["rho"] == pytest.approx(rows["plain"]["step_s"] / rows["none"]["step_s"] - 1)
    assert result.command == "trainingkit " + " ".join(argv).replace("all|int8", "'all|int8'")
    assert "kept_share" in done.stdout
    assert "warm-up: " in done.stderr
    assert json.loads((tmp_path / "net.json").read_text())["checks"][0]["name"] == "kept_share"
    assert (tmp_path / "net.html").stat().st_size > 1_000_000


@pytest.mark.parametrize(
    ("options", "text", "field"),
    [
        ({"scale": "tini"}, "no choice called 'tini'", "--scale"),
        ({"contenders": "plain,powersgd-3"}, "no contender called 'powersgd-3'", "--contenders"),
        ({"delay": "soon"}, "not a valid quantity", "--delay"),
        ({"link": "100mbps"}, "not a valid link rate", "--link"),
        ({"codec": "all|int5"}, "int5", "--codec"),
        ({"hosts": 1}, "greater than or equal to 2", "--hosts"),
        ({"rounds": 0}, "invalid value", "--rounds"),
    ],
)
def test_bad_options_are_refused_before_a_lab_is_made(options, text, field):
    with pytest.raises(ConfigError, match=text) as caught:
        BENCHMARK.run(NetworkSettings.from_options(options))
    assert caught.value.field == field


def test_recorded_command_omits_output_options():
    words = ["bench", "network", "--json", "--page", "--link=1gbit", "--page=x.html", "--seed", "3"]
    assert without_options(words, ("--json", "--page")) == ["bench", "network", "--link=1gbit", "--seed", "3"]
