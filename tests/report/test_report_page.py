"""The HTML report is complete, escaped and small, even for incomplete or very long runs."""

from __future__ import annotations

import base64
import json
import os
import re
from dataclasses import asdict

import pytest
import report_runs as runs

from support.work import count_calls
from trainingkit.cli.report import report
from trainingkit.cluster.speed import SpeedReport
from trainingkit.core import decisions
from trainingkit.core.answers import Answer, Answers
from trainingkit.core.errors import RunFolderError
from trainingkit.core.records import SPEED_EVENT, Record
from trainingkit.report import read_run, render, write
from trainingkit.report.page import script_json

NASTY = "</script><script>alert(1)</script><b>ü\u2028{{ 7*7 }}"


def parse_figures(page: str) -> dict[str, dict]:
    found = re.search(r'<script type="application/json" id="figures">(.*?)</script>', page, re.DOTALL)
    assert found is not None
    return {figure["name"]: figure for figure in json.loads(found[1])}


def strip_scripts_and_styles(page: str) -> str:
    return re.sub(r"<(script|style)[^>]*>.*?</\1>", "", page, flags=re.DOTALL)


def test_typical_report_has_all_plots_tables_and_summaries(tmp_path):
    page = write(runs.realistic(tmp_path / "a-run", hidden=True)).read_text(encoding="utf-8")
    assert list(parse_figures(page)) == ["loss-step", "loss-time", "throughput", "bytes", "phases", "ranks"]
    assert len(page) < 6_000_000
    text = strip_scripts_and_styles(page)
    for words in (
        "a-run", "Validation bits per byte fell from 7.98", "Rank 1 on host-b was slowest", "llama, 6.3 M parameters",
        "Finished 160 steps", "kind = &#34;adamw&#34;", "AMD EPYC 9B14", "25.8 GB", "PSF-2.0", "3f3f3f",
        "All ranks together sent 8.06 GB. Codec: all|int4(block=64).",
        "4 files that are not UTF-8 were left out.", "2 cores for 2 workers.", "snapshots/step-160 is whole",
        "1 of 160 steps aborted", "Glossary",
    ):  # fmt: skip
        assert words in text


def test_single_process_report_omits_network_and_rank_comparison(tmp_path):
    page = render(read_run(runs.realistic(tmp_path / "run", ranks=1)))
    assert list(parse_figures(page)) == ["loss-step", "loss-time", "throughput", "phases"]
    for words in ("Speed and network", "a rank sent", "Which rank", "Exchange between", "fastest host"):
        assert words not in strip_scripts_and_styles(page)


def test_loss_plot_marks_training_events_and_omits_setup_events(tmp_path):
    rows: list[Record] = [runs.event(0, "packing", "Samples are packed."), runs.step(1), runs.event(1, "rung")]
    page = render(read_run(runs.make_run(tmp_path / "run", {0: rows})))
    assert [trace["name"] for trace in parse_figures(page)["loss-step"]["data"]] == [
        "training",
        "compression level (1)",
    ]
    assert "Samples are packed." in strip_scripts_and_styles(page)


def test_answers_are_escaped_and_bounded(tmp_path):
    run = runs.make_run(tmp_path / "run", {0: [runs.start(), runs.step(1)]})
    Answers(7, (Answer(NASTY, "start " + "x" * 10**6 + " end", "\ud800" + NASTY, NASTY),) * 50, NASTY).write(
        run.answers
    )
    page = render(read_run(run))
    text = strip_scripts_and_styles(page)
    assert "alert(1)</script>" not in page and text.count("&lt;/script&gt;&lt;script&gt;alert(1)") == 31
    assert text.count("After step 7") == 10 and len(re.findall(r"start x{200,300} … x{200,300} end", text)) == 10


@pytest.mark.parametrize("content", [b"\xff", b'{"step": 1, "rows": [{"prompt": 3}]}', b"[" * 2_000_000], ids=len)
def test_corrupt_answers_file_gives_a_report_warning(tmp_path, content):
    run = runs.make_run(tmp_path / "run", {0: [runs.start(), runs.step(1)]})
    run.answers.write_bytes(content)
    assert "answers.json could not be read" in render(read_run(run))


@pytest.mark.parametrize(("solo_speeds", "figure"), [([0.25, 0.8], "1.25x"), ([1.0, 2.0], "0.50x"), (None, None)])
def test_the_page_shows_the_speedup_that_the_terminal_has_printed_last(tmp_path, solo_speeds, figure):
    records: list[Record] = [runs.start(0, 1), runs.step(1), runs.step(2)]
    for step, speeds in enumerate([[0.5, 0.5], solo_speeds] if solo_speeds else [], 1):
        records.append(runs.event(step, SPEED_EVENT, detail=asdict(SpeedReport(["a", "b"]).speedup(speeds))))
    text = strip_scripts_and_styles(render(read_run(runs.make_run(tmp_path, {0: records}))))
    assert ("Did more hosts help?" in text) == ("fastest host (b) would need" in text) == bool(figure)
    assert not figure or f"{figure} <small>the speed of the fastest host alone (estimate)" in text
    assert ("slowed it down" in text) == (figure == "0.50x")


def test_report_lists_number_formats_with_reasons(tmp_path):
    run = runs.realistic(tmp_path / "run")
    assert "Number formats" not in strip_scripts_and_styles(write(run).read_text(encoding="utf-8"))
    for at, value, reason in ((2, "fp8", "it was good enough"), (64, "bf16", "signal to noise of 3.0 dB")):
        decisions.record(run.decisions, step=at, choice=decisions.LAYER_FORMAT + "up_proj", value=value, reason=reason)
    text = strip_scripts_and_styles(write(run).read_text(encoding="utf-8"))
    assert "Number formats" in text and "signal to noise of 3.0 dB" in text and "everything else" in text
    assert "it was good enough" not in text and text.count("up_proj") == 1


def test_one_step_of_all_ranks_is_drawn_and_can_be_saved_as_a_trace(tmp_path):
    run = runs.realistic(tmp_path / "run")
    runs.add_timelines(run, 2)
    run.timeline(2).write_text('{"traceEvents": [')
    page = write(run).read_text(encoding="utf-8")
    bars = {trace["name"]: trace for trace in parse_figures(page)["timeline"]["data"]}
    assert bars["forward"]["y"] == ["rank 0", "rank 0", "rank 1", "rank 1"]
    assert bars["forward"]["base"] == pytest.approx([100, 200, 200, 300])
    assert bars["wire"]["x"] == pytest.approx([150, 150]) and "backward" not in bars
    assert "timeline/rank-2.json could not be read" in page and "<td>4 MB</td>" in strip_scripts_and_styles(page)
    link = re.search(r'href="data:application/json;base64,([^"]+)"', page)
    assert link is not None
    trace = json.loads(base64.b64decode(link[1]))
    assert {event["pid"] for event in trace["traceEvents"]} == {0, 1}


def test_report_references_no_external_resources(tmp_path):
    page = write(runs.realistic(tmp_path / "run")).read_text(encoding="utf-8")
    assert not re.findall(r'(?:src|href|srcset|action)="(?!data:|#)', strip_scripts_and_styles(page))
    assert "@import" not in page.split("<script", 1)[0] and "url(" not in page.split("<script", 1)[0]


def test_names_are_html_escaped(tmp_path):
    start = runs.start(host=NASTY, model={"name": NASTY, "parameters": 5}, data={"name": NASTY, NASTY: NASTY})
    rows: list[Record] = [start, runs.step(1), runs.step(2), runs.event(1, NASTY, NASTY), runs.evaluation(1, 2.0)]
    run = runs.make_run(tmp_path / "a & <i>b", {0: rows}, recipe=NASTY)
    page = render(read_run(run))
    assert "alert(1)</script>" not in page and "<b>ü" not in page and "<i>b" not in page
    assert "{{ 7*7 }}" in strip_scripts_and_styles(page)
    traces = parse_figures(page)["loss-step"]["data"]
    assert any("&lt;/script&gt;" in trace["name"] for trace in traces)


@pytest.mark.parametrize("text", ["</script>", "<!--<script>", "\u2028\u2029", "a&b", 'q"\\'])
def test_embedded_json_escapes_html_characters(text):
    packed = script_json({"a": text})
    assert json.loads(packed) == {"a": text}
    assert not set("<>&\u2028\u2029") & set(packed)


NOTHING_TO_DRAW = {"no files": 4, "empty file": 4, "start only": 4, "all NaN": 2, "no time": 2}
NOTHING_TO_DRAW |= {"evaluated before any step": 2}


def edge_case_runs() -> dict[str, dict[int, list[Record]]]:
    nothing: list[Record] = [runs.start(), *[runs.step(n, None) for n in range(1, 4)], runs.evaluation(3, None)]
    return {
        "no files": {},
        "empty file": {0: []},
        "start only": {0: [runs.start()]},
        "one step": {0: [runs.start(), runs.step(1)]},
        "no start": {0: [runs.step(1), runs.step(2)]},
        "all NaN": {0: nothing},
        "no time": {0: [runs.step(1, step_s=0.0, phases={})]},
        "no tokens": {0: [runs.step(1, tokens=0), runs.step(2, tokens=0)]},
        "unknown phase": {0: [runs.step(1, phases={"compress": 0.5})]},
        "64 ranks": {r: [runs.start(r, 64), runs.step(1), runs.step(2)] for r in range(64)},
        "evaluated before any step": {0: [runs.start(), runs.evaluation(0, 5.0)]},
        "early stop": {0: [runs.start(), runs.step(1), runs.event(1, "early_stop", "no gain")]},
    }


@pytest.mark.parametrize("name", edge_case_runs())
def test_incomplete_runs_get_a_report_that_names_what_is_missing(tmp_path, name):
    records = edge_case_runs()[name]
    page = render(read_run(runs.make_run(tmp_path / "run", records, recipe=None)))
    empty = page.count('class="nothing"')
    assert len(parse_figures(page)) + empty == (6 if name == "64 ranks" else 4)
    assert empty == NOTHING_TO_DRAW.get(name, 0)
    assert "There is no recipe.toml" in page and "recipe.toml is missing" in page
    assert "NaN" not in json.dumps(parse_figures(page)) and "None" not in strip_scripts_and_styles(page)


@pytest.mark.long
def test_a_hundred_thousand_steps_are_drawn_with_few_points(tmp_path):
    run = runs.make_run(tmp_path / "run", {0: [runs.start(), runs.step(1, 2.0)]})
    start, step = run.metrics(0).read_text(encoding="utf-8").splitlines()
    lines = [step.replace('"step": 1,', f'"step": {n},').replace("2.0", str(1 + 1 / n)) for n in range(1, 100_001)]
    run.metrics(0).write_text("\n".join([start, *lines]), encoding="utf-8")
    page, calls = count_calls(lambda: render(read_run(run)))
    assert calls < 20_000_000, "more work than the reference machine does in 10 s"
    assert len(page) < 12_000_000
    figures = parse_figures(page)
    assert max(len(trace["x"]) for figure in figures.values() for trace in figure["data"]) <= 2000
    assert len(figures["phases"]["data"][0]["x"]) <= 120
    assert "100 000 steps" in page


def test_report_command_writes_and_prints_the_output_path(tmp_path, capsys):
    run = runs.make_run(tmp_path / "run", {0: [runs.start(), runs.step(1)]})
    report(run.root)
    assert capsys.readouterr().out == f"The page is {run.report}\n" and run.report.is_file()
    report(run.root, output=tmp_path / "other.html")
    assert (tmp_path / "other.html").read_text(encoding="utf-8").startswith("<!doctype html>")


def test_report_of_a_folder_whose_name_is_not_utf8_is_written(tmp_path):
    run = runs.make_run(tmp_path / os.fsdecode(b"caf\xe9"), {0: [runs.start(), runs.step(1)]})
    assert "<h1>caf?</h1>" in write(run).read_text(encoding="utf-8")


def test_a_folder_without_a_run_and_an_unwritable_output_are_refused(tmp_path):
    with pytest.raises(RunFolderError, match="holds no recipe"):
        report(tmp_path)
    run = runs.make_run(tmp_path / "run", {0: [runs.step(1)]})
    with pytest.raises(RunFolderError, match="report cannot be written: No such file") as caught:
        write(run, tmp_path / "nowhere" / "page.html")
    assert caught.value.field == "output" and caught.value.next_step == "Choose another file with --output FILE.html."


def test_unwritable_report_suggests_a_complete_command(tmp_path):
    run = runs.make_run(tmp_path / "a run", {0: [runs.step(1)]})
    run.report.mkdir()
    with pytest.raises(
        RunFolderError, match="report cannot be written: the path exists and is not a regular file"
    ) as caught:
        write(run)
    assert caught.value.field == "run.folder"
    assert f"trainingkit report '{run.root}' --output FILE.html" in str(caught.value.next_step)
