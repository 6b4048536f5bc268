"""The frontier benchmark summarizes runs as a result, tables, plots, Markdown and SVG charts."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest
from frontier_runs import cached_run

from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.render import pictures, render_bench, render_markdown, result_plots, row_tables
from trainingkit_lab.bench.result import Result, read, write
from trainingkit_lab.bench.suite.frontier.coders import Exact
from trainingkit_lab.bench.suite.frontier.render import frontier_svg
from trainingkit_lab.bench.suite.frontier.schemes import REFERENCES, Scheme
from trainingkit_lab.bench.suite.frontier.summary import summarize_runs
from trainingkit_lab.bench.suite.frontier.sweep import CachedRun
from trainingkit_lab.cli.bench import bench_page

NASTY = "</text><script>alert(1)</script> & co"
SCHEMES = {scheme.name: scheme for scheme in REFERENCES.values()} | {
    "small": Scheme("small", NASTY, "update", Exact, preset=True),
    "large": Scheme("large", "large", "gradient", Exact, in_package=True, spec="all|int4"),
    "bad": Scheme("bad", "bad", "gradient", Exact),
    "mu": Scheme("mu", "mu", "update", Exact, optimizer="muon"),
}


def make_decoder_runs() -> list[CachedRun]:
    values = {
        "dense": (32.0, [2.0, 2.1, 2.2]),
        "dense-muon": (32.0, [1.8, 1.8, 1.8]),
        "large": (4.5, [2.001, 2.1, 2.201]),
        "small": (1.5, [2.004, 2.106, 2.203]),
        "mu": (1.4, [1.98, 1.98, 1.98]),
        "bad": (1.0, [None, 2.1, 2.2]),
    }
    return [
        cached_run("decoder", name, seed, value, bits)
        for name, (bits, found) in values.items()
        for seed, value in enumerate(found)
    ]


def make_resnet_runs() -> list[CachedRun]:
    values = {"dense": (32.0, [90.0, 91.0]), "large": (4.1, [89.9, 90.9]), "small": (1.5, [80.0, 81.0])}
    return [
        cached_run("resnet", name, seed, value, bits)
        for name, (bits, found) in values.items()
        for seed, value in enumerate(found)
    ]


def make_result(runs: list[CachedRun] | None = None) -> Result:
    runs = make_decoder_runs() + make_resnet_runs() if runs is None else runs
    return summarize_runs(runs, SCHEMES, {"seeds": 3, "workers": 4})


def find_row(found: Result, task: str, scheme: str) -> dict:
    return next(row for row in found.rows if (row["task"], row["scheme"]) == (task, scheme))


def test_gaps_are_paired_by_seed_against_dense_runs_of_the_same_optimizer():
    found = make_result()
    assert find_row(found, "decoder", "small")["gaps"] == pytest.approx([0.2, 0.6 / 2.1, 0.3 / 2.2], rel=1e-4)
    assert find_row(found, "decoder", "mu")["gap"] == pytest.approx(10.0)
    assert find_row(found, "resnet", "small")["gaps"] == [10.0, 10.0]
    assert find_row(found, "decoder", "large")["ratio"] == pytest.approx(32 / 4.5)


def test_diverged_scheme_is_listed_without_a_gap_and_off_the_frontier():
    bad = find_row(make_result(), "decoder", "bad")
    assert (bad["diverged"], bad["gap"], bad["on_frontier"]) == (1, None, False)
    assert bad["values"] == [None, 2.1, 2.2]


def test_pareto_frontier_is_computed_per_task():
    found = make_result()
    marked = {(row["task"], row["scheme"]) for row in found.rows if row["on_frontier"]}
    assert marked == {
        ("decoder", "dense"),
        ("decoder", "large"),
        ("decoder", "small"),
        ("decoder", "mu"),
        ("resnet", "dense"),
        ("resnet", "large"),
        ("resnet", "small"),
    }


def test_scheme_with_missing_seeds_is_excluded_from_the_frontier():
    """The scheme "large" has the best resnet result, but only one of the two seeds."""
    runs = [run for run in make_resnet_runs() if (run.scheme, run.seed) != ("large", 1)]
    lucky = [run.model_copy(update={"value": 99.0}) if run.scheme == "large" else run for run in runs]
    found = make_result(lucky)
    assert find_row(found, "resnet", "large")["gap"] == -9.0
    assert [line["scheme"] for line in found.rows if line["on_frontier"]] == ["dense", "small"]
    assert any("largest number of seeds" in note for note in found.notes)


def test_runs_on_different_data_are_not_compared():
    runs = [run.model_copy(update={"facts": {"sha256": "a" * 64}}) for run in make_resnet_runs()]
    assert make_result(runs).facts["resnet"]["torch"] == "unknown"
    runs[-1] = runs[-1].model_copy(update={"facts": {"sha256": "b" * 64}})
    with pytest.raises(ConfigError, match="resnet did not see the same data") as raised:
        make_result(runs)
    text = raised.value.text()
    assert "aaaaaaaaaaaa" in text
    assert "bbbbbbbbbbbb (small, seed 1)" in text
    assert "another folder to --cache" in text


def test_checks_use_the_best_scheme_within_the_bit_budget():
    found = make_result()
    checks = {check.name: check for check in found.checks}
    assert set(checks) == {"decoder_gap", "resnet_gap", "resnet_kept_at_87"}
    assert checks["decoder_gap"].value == pytest.approx(find_row(found, "decoder", "small")["gap"])
    assert checks["decoder_gap"].holds == (find_row(found, "decoder", "small")["gap_high"] <= 0.5)
    assert checks["resnet_gap"].value == 10.0
    assert not checks["resnet_gap"].holds
    assert checks["resnet_kept_at_87"].value == pytest.approx(100 * (89.9 / 90 + 90.9 / 91) / 2)
    assert checks["resnet_kept_at_87"].holds
    assert found.facts["best"]["decoder_gap"].startswith(NASTY)
    assert any(note.startswith("bert_gap is not judged") for note in found.notes)


def test_check_with_one_seed_fails():
    found = make_result([run for run in make_decoder_runs() if run.seed == 0])
    assert [check.low for check in found.checks] == [None]
    assert not found.holds


def test_checks_prefer_schemes_with_all_seeds():
    runs = [run for run in make_decoder_runs() if run.scheme != "mu"]
    runs.append(cached_run("decoder", "mu", 0, 1.0, 1.2))
    runs += [cached_run("decoder", "dense-muon", 0, 1.8, 32.0)]
    runs = [run for run in runs if run.scheme != "dense-muon" or run.seed == 0]
    assert make_result(runs).facts["best"]["decoder_gap"].startswith(NASTY)


def test_result_round_trips_through_json(tmp_path):
    write(make_result(), tmp_path / "r.json")
    assert read(tmp_path / "r.json") == make_result().model_copy(update={"date": read(tmp_path / "r.json").date})


def test_tables_are_grouped_by_task_and_sorted_by_descending_bits():
    tables = row_tables(make_result())
    assert [table.title for table in tables] == ["decoder: byte decoder on text", "resnet: ResNet on Fashion-MNIST"]
    cells = {line[0]: line for line in tables[0].rows}
    assert [line[0] for line in tables[1].rows] == ["dense fp32", "large", f"{NASTY} (preset)"]
    assert "diverged, 2.1000, 2.2000" in cells["bad"]
    assert cells["large"][-2:] == ("yes", "all|int4")


def test_report_plots_each_task_and_escapes_names():
    found = make_result()
    plots = result_plots(found)
    assert [plot.name for plot in plots] == ["frontier-decoder", "frontier-resnet"]
    marks = [trace for trace in plots[0].data if trace["mode"] == "markers"]
    assert sum(len(trace["x"]) for trace in marks) == 5
    line = plots[0].data[-1]
    assert line["x"] == sorted(line["x"])
    assert line["y"] == sorted(line["y"], reverse=True)
    page = render_bench(found)
    assert NASTY not in page
    assert "resnet_kept_at_87".replace("_", " ") in page


def test_markdown_links_the_svg_charts_written_beside_it(tmp_path):
    for name in ("a", "b"):
        write(make_result(), tmp_path / f"{name}.json")
    bench_page([tmp_path / "a.json", tmp_path / "b.json"], output=tmp_path / "frontier.md", title="Frontier")
    text = (tmp_path / "frontier.md").read_text()
    names = sorted(path.name for path in tmp_path.glob("*.svg"))
    assert names == sorted(pictures([make_result(), make_result()]))
    assert len(names) == 4
    for name in names:
        assert f"({name})" in text
        root = ElementTree.fromstring((tmp_path / name).read_text())
        assert root.tag.endswith("svg")
        assert not [node for node in root.iter() if "script" in node.tag]
    assert "### decoder: byte decoder on text" in text
    assert "name: some data" in text
    assert render_markdown("T", [make_result()]).count("| scheme |") == 2


def test_chart_points_stay_inside_the_frame():
    root = ElementTree.fromstring(pictures([make_result()])["frontier-decoder.svg"])
    dots = [node for node in root.iter() if node.tag.endswith("circle")]
    titled = [node for node in dots if len(node)]
    assert len(titled) == 5
    assert all(0 < float(node.get("cx")) < 820 and 0 < float(node.get("cy")) < 440 for node in dots)


@pytest.mark.parametrize("bits", [0.1, 1.0, 4.0, 8.0, 16.0, 32.0])
@pytest.mark.parametrize("label", ["int4", "PowerSGD rank 16, int4 factors, and as long as the longest name is"])
def test_chart_labels_stay_inside_the_frame(bits, label):
    """Each letter counts as 0.6 font sizes. Beyond 80% of the width, a label is left of its point."""
    more = {"side": "update", "gap": 0.5, "unit": "%", "on_frontier": True}
    rows = [{"label": label, "bits": bits, **more}, {"label": "x", "bits": 0.05, **more}]
    root = ElementTree.fromstring(frontier_svg("T", rows))
    name = next(node for node in root.iter() if node.tag.endswith("text") and node.text == label)
    dot = next(node for node in root.iter() if node.tag.endswith("circle") and label in "".join(node.itertext()))
    at, wide, is_left = float(name.get("x")), 6 * len(label), name.get("text-anchor") == "end"
    start, end = (at - wide, at) if is_left else (at, at + wide)
    assert 0 <= start < end <= 820
    assert is_left or float(dot.get("cx")) <= 0.8 * 820
    assert (end < float(dot.get("cx"))) == is_left
