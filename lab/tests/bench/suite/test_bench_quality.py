"""`bench quality --task`: its arithmetic, its refusals, and a real run with a tiny model."""

import json

import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.suite.quality import BENCHMARK, QualitySettings, trials
from trainingkit_lab.bench.suite.quality.one_host import ONE_HOST, with_extra_steps
from trainingkit_lab.bench.suite.quality.trials import Outcome


def test_checks_use_the_worst_seed(monkeypatch, tmp_path):
    losses = {"none": (3.0, 3.5), "all|int4": (3.0, 3.51), "every(8)": (3.01, 3.505), "powersgd-8": (3.1, 3.6)}
    sent = {"none": 1000, "all|int4": 40, "every(8)": 5, "powersgd-8": 20}

    def measure(runs, _cache, _show):
        return [
            Outcome(
                first_loss=4.0, loss=losses[t.contender][t.seed], start_bytes=0, later_bytes=sent[t.contender], cpu_s=1
            )
            for t in runs
        ]

    monkeypatch.setattr(trials, "measure", measure)
    result = BENCHMARK.run(QualitySettings(task="full", steps=5, codec=list(losses), seeds=2, cache=tmp_path))
    checks = {check.name: check for check in result.checks}
    assert (checks["kept[all|int4]"].low, checks["kept[all|int4]"].value) == pytest.approx((0.98, 0.99))
    assert {name: check.holds for name, check in checks.items()} == {
        "ratio[all|int4]": True,
        "kept[all|int4]": False,
        "bytes_vs_powersgd-8[all|int4]": False,
        "loss_vs_powersgd-8[all|int4]": True,
        "ratio[every(8)]": True,
        "kept[every(8)]": True,
    }


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"steps": 10}, "--steps needs --task"),
        ({"task": "full", "recipe": "x"}, "--recipe has no effect with --task"),
        ({"task": "full", "steps": 4}, "greater than 4"),
        ({"task": "full", "codec": ["powersgd"]}, "codec"),
        ({"data": "chats.jsonl"}, "--data needs --ranks"),
        ({"ranks": 2, "folder": "x"}, "--folder has no effect with --ranks"),
        ({"seeds": 0}, "--seeds"),
    ],
)
def test_wrong_options_are_refused_before_any_run(options, words):
    with pytest.raises(ConfigError) as caught:
        BENCHMARK.run(QualitySettings.from_options(options))
    assert words in str(caught.value)


@pytest.mark.slow
def test_quality_benchmark_counts_sent_bytes_and_caches_the_result(tmp_path):
    model = tiny_chat_model(tmp_path / "model", hidden_size=256, intermediate_size=512)
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 400)
    arguments = ["bench", "quality", "--task", "lora", "--model", str(model), "--text", "text.txt", "--steps", "8"]
    arguments += ["--seeds", "1", "--codec", "powersgd-1", "--cache", "cache", "--json", "result.json"]
    results = []
    for _ in range(2):
        done = run_cli(arguments, cwd=tmp_path, deadline_s=600)
        assert done.code == 0, done.stderr
        results.append(json.loads((tmp_path / "result.json").read_text())["rows"])
    plain, powersgd = results[0]
    adapters = 2 * 8 * (4 * (256 + 256) + 3 * (256 + 512))
    assert plain["bytes"] == pytest.approx(4 * adapters, rel=0.1)
    assert powersgd["ratio"] > 4 and powersgd["kept"] > 0
    assert results[0] == results[1]


@pytest.mark.slow
def test_uncompressed_ranks_match_the_cached_single_host_baseline(tmp_path):
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl", 200)
    arguments = ["bench", "quality", "--recipe", "finetune", "--model", str(model), "--data", str(data), "--steps", "6"]
    arguments += ["--seeds", "1", "--codec", "none", "--cache", "cache", "--json", "result.json"]
    for ranks in (1, 2):
        done = run_cli([*arguments, "--ranks", str(ranks)], cwd=tmp_path, deadline_s=600)
        assert done.code == 0, done.stderr
        assert len(list((tmp_path / "cache").iterdir())) == ranks
    alone, together = json.loads((tmp_path / "result.json").read_text())["rows"]
    assert (alone["steps"], alone["sent_bytes"]) == (6, 0) and together["sent_bytes"] > 0
    assert together["kept"] == pytest.approx(1, abs=0.01)


def test_extra_steps_follow_from_one_hosts_power_law():
    def row(codec, steps, useful_steps):
        loss = useful_steps**-0.2
        return {"codec": codec, "steps": steps, "loss": loss, "loss_vs_one_host": loss / steps**-0.2}

    rows = with_extra_steps([row(ONE_HOST, 100, 100), row("lossy", 100, 80)], [row(ONE_HOST, 50, 50)])
    assert [each["extra_steps"] for each in rows] == pytest.approx([0, 0.25])
