"""The headline's script cases: their ratios on made-up launches, and real launches with a tiny model."""

from __future__ import annotations

import pytest

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from support.system import require_program
from trainingkit.core.errors import ConfigError
from trainingkit_lab.bench.render import render_markdown
from trainingkit_lab.bench.result import read
from trainingkit_lab.bench.store import MeasurementStore
from trainingkit_lab.bench.suite.headline import HeadlineSettings, scripts
from trainingkit_lab.bench.suite.headline.render import rows_of
from trainingkit_lab.bench.suite.headline.script_launches import read_rows


def test_one_host_is_judged_from_launch_to_exit_and_two_hosts_by_their_steps():
    store = MeasurementStore()
    for case, times in {"script-sft": [(80, 30), (30, 9), (20, 5)], "script-dpo-hosts": [(50, 9), (40, 5)]}.items():
        store.begin(case, {}, "digest")
        for name, (total_s, step_s) in zip(scripts.SCRIPT_CASES[case].contenders, times, strict=True):
            launch = scripts.ScriptLaunch(contender=name, round=1, total_s=total_s, step_s={"2": step_s}, losses=[1])
            store.add(case, name, launch)
    result = scripts.summarize(store)
    assert [check.value for check in result.checks] == pytest.approx([4, 1.8])
    assert [row["value"] for row in rows_of(result, "script-ratio", against=scripts.TUNED)] == pytest.approx([1.5, 1.8])
    assert "script-sft has 3 of the 6 launches" in render_markdown("", [result])
    assert {case: launches for case, (_, launches) in scripts.unpack(result).items()} == store.cases


def test_script_cases_refuse_unused_options_and_unreadable_data(tmp_path):
    with pytest.raises(ConfigError, match="--links does not apply"):
        HeadlineSettings(cases=("script-sft",), links=("100mbit",))
    with pytest.raises(ConfigError, match="--cold does not apply"):
        HeadlineSettings(cases=("script-sft",), trl_dtype="fp32", cold=True)
    (path := tmp_path / "texts.jsonl").write_text('{"text": "no chat"}\n')
    with pytest.raises(ConfigError, match="cannot be read"):
        read_rows(str(path))


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_all_contenders_of_a_script_case_have_the_same_losses(tmp_path, can_lab):
    require_program("nft")
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl", 200)
    command = ["bench", "headline", "--cases", ",".join(scripts.SCRIPT_CASES), "--model", str(model)]
    command += ["--data", str(data), "--steps", "40", "--repeats", "1", "--json", "result.json"]
    done = run_cli(command, cwd=tmp_path, deadline_s=1000)
    assert "Result: result.json" in done.stdout, done.stderr
    result = read(tmp_path / "result.json")
    assert len(result.checks) == 4
    for case in ("script-sft", "script-dpo", "script-dpo-hosts"):
        losses = [row["losses"][1] for row in rows_of(result, "script-launch", case=case)]
        assert losses == pytest.approx([losses[0]] * len(losses), rel=0.03)
