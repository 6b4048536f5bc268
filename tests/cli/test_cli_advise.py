"""`trainingkit advise` with numeric inputs, with a recipe, and with invalid options."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
from cli_inside import Command
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

from ranks.cli import run_cli
from support.pretrained import tiny_chat_model, write_chats
from trainingkit.advise.facts import StatedWorkload, estimate_inputs, stated_link
from trainingkit.cli.advise import advise
from trainingkit.config.recipe import load_recipe
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto import advice as forecasts
from trainingkit.trainer.setup.open_data import open_data

NUMBERS = ["--params", "1e8", "--step", "2s", "--ranks", "8"]
SMALL = ["--set", "model.layers=1", "--set", "model.hidden=64", "--set", "model.feed_forward=128"]
SMALL += ["--set", "data.seq_len=32", "--set", "batch.size=2"]


def test_numeric_inputs_produce_a_table_advice_and_json(tmp_path: Path):
    done = run_cli(["advise", *NUMBERS, "--link", "1gbit", "--json", "a.json"], cwd=tmp_path, deadline_s=60)
    assert done.code == 0, done.stderr
    found = json.loads((tmp_path / "a.json").read_text())
    assert found["rho"] == pytest.approx(700e6 / (125e6 * 1448 / 1514) / 2, rel=0.01)
    best = found["rungs"][found["best"]]
    assert best["vs_plain"] > 2 and best["hides"]
    assert re.search(rf"best\s+{re.escape(best['rung'])}", done.stdout)
    assert found["sentences"][0] in done.stdout.replace("\n", " ")
    assert "rho     2.9" in done.stdout and done.stderr == ""


def test_on_a_fast_link_plain_ddp_is_advised(capsys: pytest.CaptureFixture[str]):
    assert advise(params=1e8, step="2s", ranks=8, link="400gbit") == 0
    shown = capsys.readouterr().out
    assert "Your link is fast enough: plain DDP keeps" in shown
    assert re.search(r"best\s+plain DDP", shown)


def advise_at_home(command: Command, options: str) -> str:
    done = command("advise", *options.split(), "--link", "20mbit", "--ping", "60ms")
    assert done.code == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(("times", "measured"), [("1.7s", [1.8]), ("5.1s 1.7s", [1.2, 0.66])])
def test_first_line_gives_the_gain_that_the_pace_benchmark_measures(command: Command, times, measured):
    answer = advise_at_home(command, f"--params 21e6 --lora --step-alone {times}").splitlines()[0]
    assert answer.startswith("With the default compression, 2 workers reach the same loss about ")
    assert [float(gain) for gain in re.findall(r"\d\.\d", answer)] == pytest.approx(measured, rel=0.1)


@pytest.mark.parametrize(
    ("options", "verdict", "remedy"),
    [
        ("--params 108e6 --step-alone 0.125s", "would not help, so `train --invite` keeps it out", "a link of"),
        ("--params 500e6 --step-alone 2s", "helps only with ", "name that codec"),
        ("--params 21e6 --lora --step-alone 1.7s 170s", "2 workers would be no faster", "speeds differ too much"),
        ("--params 108e6 --step-alone 0.125s --ranks 4", "4 workers would be no faster", "gradient accumulation"),
    ],
)
def test_first_line_says_what_would_help_if_the_defaults_gain_nothing(command: Command, options, verdict, remedy):
    answer = advise_at_home(command, options).splitlines()[0]
    assert verdict in answer and remedy in answer


def test_many_homes_are_told_the_best_number_and_following_that_advice_gives_its_gain(command: Command):
    def answer(options: str) -> str:
        return advise_at_home(command, f"--params 21e6 --lora --step-alone 1.7s {options}").splitlines()[0]

    def gain(text: str) -> float:
        return float(re.search(r"about ([\d.]+) times", text)[1])

    eight = answer("--ranks 8")
    assert gain(eight) < 1.7 / (7 * 165e3 / 2.5e6), "the first host uploads seven replies of at least 165 kB per step"
    count, best = re.search(r"best number of hosts is (\d+), which would be ([\d.]+) times", eight).groups()
    assert gain(answer(f"--ranks {count}")) == pytest.approx(float(best), abs=0.11)
    count, relayed = re.search(r"With a relay.*, (\d+) hosts would be ([\d.]+) times", eight).groups()
    assert gain(answer(f"--ranks {count} --network relay")) == float(relayed) > float(best) > gain(eight)
    assert gain(answer("--ranks 8 --network direct")) > gain(eight)


def test_local_steps_come_with_a_forecast_for_the_synchronous_option(command: Command):
    job = [*NUMBERS, "--link"]
    named = re.search(r'"auto\+synchronous"\. It would choose (.+), with', command("advise", *job, "20mbit").stdout)
    workload = StatedWorkload(params=10**8, step_s=2.0, ranks=8, link=stated_link("20mbit", 0.0))
    level = forecasts.advise(estimate_inputs(workload).situation, can_hide=True, synchronous=True).chosen.level
    assert named[1] == str(level) and not (level.local_steps or level.hidden)
    assert "auto+synchronous" not in command("advise", *job, "400gbit").stdout


def test_a_distant_host_gets_a_forecast_for_scripts_that_log_in_every_step(command: Command):
    job = "--params 6.3e6 --lora --step-alone 0.67s --link 20mbit --steps 200 --ping"
    forecast = re.search(r"in every step is only ([\d.]+) times", command("advise", *job.split(), "200ms").stdout)
    assert float(forecast[1]) == pytest.approx(0.87, rel=0.15)  # as the pace benchmark measures it
    assert "in every step is only" not in command("advise", *job.split(), "10ms").stdout


def test_logging_less_is_not_advised_where_unequal_speeds_prevent_a_gain(command: Command):
    job = "--params 2e6 --lora --step-alone 0.67s 1.7s --link 20mbit --ping 200ms"
    advice = " ".join(command("advise", *job.split()).stdout.split())
    assert "which cannot balance the batch, expect 0." in advice
    assert "Log less often" not in advice


def test_step_alone_and_ping_equal_a_share_of_the_step_and_half_of_the_ping(command: Command):
    shares = command("advise", *NUMBERS, "--link", "20mbit", "--delay", "30ms")
    assert advise_at_home(command, "--params 1e8 --step-alone 16s --ranks 8") == shares.stdout


def test_low_rank_levels_are_shown_only_if_they_save_bytes(command: Command):
    assert "lowrank" in advise_at_home(command, "--params 21e6 --step-alone 1.7s")
    assert "lowrank" not in advise_at_home(command, "--params 21e6 --step-alone 1.7s --lora")


def test_a_described_job_is_told_about_the_download_of_the_base_model(command: Command):
    assert "downloads the base model" in advise_at_home(command, "--params 21e6 --lora --step-alone 1.7s")


def test_streaming_is_charged_for_all_parameters_even_on_an_endless_link():
    def overhead_s(params: int) -> float:
        workload = StatedWorkload(params=params, step_s=2.0, ranks=2, link=stated_link("400gbit", 0.0))
        rows = forecasts.advise(estimate_inputs(workload).situation).rows
        return max(row.step_s for row in rows if row.level.streams) - 2.0

    # Each step moves a quarter of the fp32 weights to the host and back, at 10 GB/s.
    bus_s = 2 * 4 * 500e6 / 4 / 10e9
    assert bus_s < overhead_s(500_000_000) - overhead_s(1_000_000) < 2 * bus_s


def test_numeric_inputs_compile_no_kernel(command: Command, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("trainingkit.codec.Codec.warm", lambda codec: pytest.fail(f"{codec} was compiled"))
    advise_at_home(command, "--params 21e6 --step-alone 1.7s")


def advise_on_recipe(command: Command, tmp_path: Path, *options: str) -> dict:
    done = command("advise", *SMALL, "--link", "1mbit", *options, "--json", str(tmp_path / "a.json"))
    assert done.code == 0, done.stderr
    return json.loads((tmp_path / "a.json").read_text())


def test_recipe_gives_the_parameters_and_its_own_codec(command: Command, tmp_path: Path):
    options = ["--step-alone", "2s", "--delay", "5ms", "--ranks", "4", "--set", "sync.codec=every(4)|all|int4"]
    found = advise_on_recipe(command, tmp_path, *options)
    recipe = load_recipe("default", SMALL[1::2])
    parameters = sum(each.numel() for each in recipe.build_model(open_data(recipe).info).parameters())
    assert (found["ranks"], found["notes"]["parameters"]) == (4, parameters)
    assert (found["link"]["latency_s"], found["none_s"]) == (0.005, 0.5)
    plain, *others = found["rungs"]
    assert plain["sent_bytes"] == pytest.approx(2 * 3 / 4 * 4 * parameters)
    assert all(row["sent_bytes"] < plain["sent_bytes"] for row in others)
    assert (others[-1]["own"], others[-1]["every"]) == ("every(4)|all|int4(block=64), embeddings in bf16", 4)


def test_lora_recipe_sends_only_its_adapters(command: Command, tmp_path: Path):
    found = advise_on_recipe(command, tmp_path, "--step-alone", "2s", "--set", "lora.rank=2")
    adapters = 2 * (4 * (64 + 64) + 3 * (64 + 128))  # Four attention matrices, and three of the MLP
    assert found["notes"]["parameters"] == adapters
    assert found["rungs"][0]["sent_bytes"] == 4 * adapters


def test_planner_predicts_the_step_of_a_model_that_is_too_large_for_this_machine(command: Command, tmp_path: Path):
    sizes = ["model.layers=16", "model.hidden=4096", "model.feed_forward=11008", "data.seq_len=1024", "batch.size=8"]
    options = [word for size in sizes for word in ("--set", size)]
    found = advise_on_recipe(command, tmp_path, *options, "--gpu", "h100", "a100-80g")
    planned_s = found["notes"]["planned_step_s"]
    flops = 6 * found["notes"]["parameters"] * 1024 * 8 * 2
    assert 0.2 < flops / 312e12 / planned_s["a100-80g"] < 0.8, "the utilization of the data sheet's bf16 rate"
    assert planned_s["h100"] < planned_s["a100-80g"]
    assert 1 / found["none_s"] == pytest.approx(sum(1 / seconds for seconds in planned_s.values()))


def test_recipe_with_a_pretrained_4_bit_base_is_forecast(command: Command, tmp_path: Path):
    model, data = tiny_chat_model(tmp_path / "model"), write_chats(tmp_path / "chats.jsonl", 40)
    options = ["--model", str(model), "--data", str(data), "--set", "model.quantization=nf4", "--gpu", "rtx4090"]
    done = command("advise", "finetune", *options, "--link", "20mbit", "--json", str(tmp_path / "a.json"))
    assert done.code == 0, done.stderr
    adapted = get_peft_model(AutoModelForCausalLM.from_pretrained(model), LoraConfig(r=8, target_modules="all-linear"))
    trainable, _ = adapted.get_nb_trainable_parameters()
    assert json.loads((tmp_path / "a.json").read_text())["notes"]["parameters"] == trainable


JOB = {"step_alone": ["1s"], "link": "1gbit"}


@pytest.mark.parametrize(
    ("options", "field", "found", "next_step"),
    [
        ({}, "--step-alone", "no step time", "--gpu rtx4090"),
        ({"params": 21e6, "lora": True, "link": "20mbit"}, "--step-alone", "no step time", "--step-alone 1.7s"),
        ({"params": 7e9, "recipe": "default"}, "--params", "a recipe", "Remove one"),
        ({"params": 7e9, "gpu": ["h100"]}, "--params", "--gpu", "Remove one"),
        ({"params": 0.0, "step": "1s", "link": "1gbit", "ranks": 2}, "--params", "0", "--params 7e9"),
        ({"params": 1e9, "step": "0s", "link": "1gbit", "ranks": 2}, "--step", "'0s'", "--step 2.5s"),
        ({"params": 1e9, "step": "1s", "link": "0mbit", "ranks": 2}, "--link", "'0mbit'", "Raise it"),
        ({"params": 1e9, "step": "1s", "link": "1gbit", "ranks": 1}, "--ranks", "1", "One rank sends nothing"),
        (
            {"params": 1e9, "step": "1s", "link": "1gbit", "ranks": 2, "backward_share": 1.0},
            "--backward-share",
            "1",
            "",
        ),
        ({"step": "1s"}, "--ranks", "--step without it", "--ranks 8"),
        ({"params": 1e9, "step_alone": ["1s"]}, "--link", "no --link", "--link 25mbit"),
        (JOB | {"gpu": ["h100"]}, "--step-alone", "--gpu, too", "Remove --gpu"),
        ({"gpu": ["rtx409"], "link": "1gbit"}, "--gpu", "rtx409", "--step-alone"),
        (JOB | {"lora": True}, "--params", "--lora without it", "lora.rank"),
        (JOB | {"set_": ["parallel.shard=2"]}, "parallel", "several ranks", "trainingkit plan"),
        ({"params": 1e9, "step_alone": ["1s"], "step": "1s"}, "--step-alone", "--step, too", "Remove --step"),
        ({"params": 1e9, "step_alone": ["1s", "2s"], "ranks": 3}, "--ranks", "3", "Remove --ranks"),
        ({"params": 1e9, "step_alone": ["1s", "0s"], "link": "1gbit"}, "--step-alone", "'0s'", "--step-alone 2.5s"),
        ({"ping": "60ms", "delay": "30ms"}, "--ping", "--delay, too", "half of the ping"),
        (JOB | {"link": "25mbps"}, "--link", "'25mbps'", "kbit, mbit or gbit"),
        (JOB | {"recipe": "defualt"}, "RECIPE", "'defualt'", "Did you mean 'default'?"),
    ],
)
def test_invalid_options_are_refused_before_launch(options, field, found, next_step):
    with pytest.raises(ConfigError) as caught:
        advise(**options)
    assert caught.value.field == field
    assert found in str(caught.value.found) and next_step in str(caught.value.next_step)


def test_the_gain_of_a_short_job_counts_its_join_and_its_final_merge(command: Command):
    job = "--params 84e6 --lora --step-alone 1.7s"
    answers = [advise_at_home(command, f"{job} {steps}").splitlines()[0] for steps in ("--steps 100", "")]
    short, long = (float(re.findall(r"\d\.\d", answer)[0]) for answer in answers)
    assert 1.2 < short < long - 0.1
    assert advise_at_home(command, f"{job} --steps 5").startswith("This job is too short")


def test_default_answer_has_a_few_lines_and_no_codec_string(command: Command, monkeypatch, tmp_path: Path):
    monkeypatch.delenv("TRAININGKIT_VERBOSE")
    job = "--params 21e6 --lora --step-alone 1.7s 1.7s --steps 200"
    answer, traffic, cost, settings = advise_at_home(command, job).splitlines()
    assert "|" not in answer + traffic + cost + settings
    assert "--verbose" in settings

    monkeypatch.setenv("TRAININGKIT_VERBOSE", "0")  # The fixture then undoes the option's effect on this process.
    details = advise_at_home(command, f"{job} --verbose --json {tmp_path / 'a.json'}")
    assert details.startswith(answer) and "To set the best level yourself" in details
    table = json.loads((tmp_path / "a.json").read_text())
    best = table["rungs"][table["best"]]
    gigabytes = float(re.search(r"([\d.]+) GB per hour", traffic)[1])
    assert gigabytes == pytest.approx(3600 * best["sent_bytes"] / best["step_s"] / 1e9, rel=0.01)
    assert f"{best['extra_steps']:.0%} more steps" in cost
