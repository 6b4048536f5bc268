"""All workers of `trainingkit train SCRIPT` run the same program, with the state and the files of its plain run."""

import contextlib
import json
import runpy
import shutil
import signal
import sys

import pytest
import torch
from test_unchanged_scripts import (
    BEST,
    SCRIPT,
    TRAIN,
    TWO,
    ScriptHosts,
    assert_same_result,
    finish,
    read_result,
    run_plain,
    train,
)

from ranks.cli import start_cli
from support.pretrained import tiny_chat_model, write_chats
from support.promises import check_workers_computed
from support.shared_files import PLANTED, TOKEN, find_token, write
from trainingkit.core.runfolder import RunFolder
from trainingkit.integrations.unchanged.repetition import will_train_again
from trainingkit.launch.sharing.best_files import select_best_files

pytestmark = pytest.mark.usefixtures("preloaded_trainer")
long, slow = pytest.mark.long, pytest.mark.slow
EARLY_BEST = BEST | {"eval_strategy": "steps", "eval_steps": 2, "save_steps": 2}
INVITE = ("--invite", "--listen", "127.0.0.1:0")


def with_script(folder):
    folder.mkdir(exist_ok=True)
    shutil.copy(SCRIPT.with_name("stateful_script.py"), folder / SCRIPT.name)
    return folder


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        hosts = ScriptHosts(tmp_path, stack)
        with_script(hosts.folder(0))
        yield hosts


def train_with_late_join(hosts, habits, settings, *options):
    hosts.launch(1, *hosts.invite(habits, settings, "--set", "balance=off", *options))
    hosts.expect(1, "The script is ready")
    (hosts.folder(0) / "hold").unlink()
    hosts.expect(1, "took step")
    hosts.folder(0, pace=0)
    hosts.finish(0, 0, 1)


@pytest.mark.parametrize(
    "habits", [pytest.param("head freezing evaluating", marks=long), pytest.param("head clearing", marks=slow)]
)
def test_two_workers_take_turns_train_the_weights_of_a_loss_and_keep_the_scripts_logging(tmp_path, habits):
    output = train(with_script(tmp_path), f"{habits} preparing", {"logging_steps": 1}, *TWO)

    assert_same_result(tmp_path, run_plain(with_script(tmp_path / "plain"), habits, {"logging_steps": 1}))
    assert check_workers_computed(RunFolder(tmp_path / "runs/job")) == 2
    assert "WARNING:library:visible warning" in output and "INFO:" not in output


@pytest.mark.parametrize("options", [pytest.param(TWO, marks=long), pytest.param(INVITE, marks=slow)])
def test_a_script_that_only_evaluates_succeeds_once(tmp_path, options):
    command = start_cli([*TRAIN, *options, "--", "evaluating", "{}"], cwd=with_script(tmp_path), env={"FOLDS": "0"})

    assert finish(command).count("EVALUATED") == 1


@pytest.mark.parametrize(
    "habits", [pytest.param("head freezing", marks=long), pytest.param("lora freezing", marks=slow)]
)
def test_a_late_host_gets_the_whole_state_and_does_not_upload(hosts, tmp_path, habits):
    settings = {"max_steps": 60, "eval_strategy": "steps", "eval_steps": 20}
    train_with_late_join(hosts, f"{habits} uploading", settings)

    plain = run_plain(with_script(tmp_path / "plain"), habits, settings)
    for host in (0, 1):
        assert_same_result(hosts.folder(host), plain)
        assert [path.read_text() for path in hosts.folder(host).rglob("evaluated")] == ["60"]
    assert [hosts.commands[host].stdout().count("UPLOADING") for host in (0, 1)] == [2, 0]


@slow
@pytest.mark.parametrize("habits", ["freezing", "head clearing freezing"])
def test_hosts_stay_equal_when_layers_are_frozen_under_compression(hosts, habits):
    train_with_late_join(hosts, habits, {"max_steps": 60}, "--set", "sync.codec=all|int4(block=64)")

    torch.testing.assert_close(read_result(hosts.folder(0))[0], read_result(hosts.folder(1))[0], rtol=0, atol=0)


@long
def test_a_late_host_gets_every_file_of_the_best_checkpoint_but_no_token_even_after_a_restart(hosts, monkeypatch):
    first = hosts.folder(0)
    write(first, PLANTED)
    script = first / SCRIPT.name
    with_token = '**settings, hub_token=os.environ["HF_TOKEN"])'
    script.write_text(script.read_text().replace("**settings)", with_token))
    launch = hosts.launch
    monkeypatch.setattr(hosts, "launch", lambda host, *words: launch(host, *words, HF_TOKEN="" if host else TOKEN))
    join = hosts.invite("plain", EARLY_BEST | {"max_steps": 60}, "--set", "balance=off", "--share", "tools")
    hosts.launch(1, *join)
    hosts.expect(1, "The script is ready")
    (first / "hold").unlink()
    hosts.expect(1, "took step")
    hosts.run(0).stop.touch()
    hosts.finish(75, 0, 1)
    write(first, {"out/checkpoint-2/notes.txt": "private"})
    hosts.folder(0, pace=0.2)
    hosts.launch(0, "resume", str(hosts.run(0).root), "--invite", join[1])
    hosts.launch(1, *join)
    hosts.expect(1, "took step")
    hosts.folder(0, pace=0)
    hosts.finish(0, 0, 1)

    def read_checkpoint(folder):
        files = (folder / "out/checkpoint-2").rglob("*")
        return {str(each.relative_to(folder)): each.read_bytes() for each in files if each.is_file()}

    saved = read_checkpoint(first)
    del saved["out/checkpoint-2/notes.txt"]
    assert TOKEN.encode() in saved.pop("out/checkpoint-2/training_args.bin")
    received = read_checkpoint(hosts.run(1).work)
    assert "out/checkpoint-2/module/weights" in received and received == saved
    for host in (0, 1):  # Either one may pass the checkpoint on.
        assert select_best_files(hosts.run(host), 2, ["notes.txt", "module/weights"]) == ["module/weights"]
    assert (hosts.run(1).work / "tools/harmless.py").exists()
    assert find_token(hosts.folder(1)) == []


@long
def test_hosts_with_other_labels_evaluation_data_or_dtypes_fail_alone(hosts):
    join = hosts.invite("plain", {"max_steps": 10_000})
    for host, habit in enumerate(["relabeling", "resplitting", "bf16"], 1):
        hosts.launch(host, *join, HOST_HABITS=habit)
    (hosts.folder(0) / "hold").unlink()
    hosts.finish(2, 1, 2, 3)
    hosts.run(0).stop.touch()
    hosts.finish(75, 0)

    assert "differ in id2label" in hosts.commands[1].stderr()
    assert "differ in eval_dataset" in hosts.commands[2].stderr()
    for dtype in (torch.bfloat16, torch.float32):
        assert f"word_embeddings.weight [12, 16] in {dtype}" in hosts.commands[3].stderr()
    assert "workers continue" not in hosts.commands[0].stdout()


@slow
def test_a_join_and_a_resume_are_refused_after_a_parameter_group_was_added(hosts):
    hosts.launch(1, *hosts.invite("growing", {"max_steps": 10_000}))
    (hosts.folder(0) / "hold").unlink()
    hosts.expect(0, "took step 3")
    hosts.finish(2, 1)
    hosts.run(0).stop.touch()
    hosts.finish(75, 0)

    assert "parameter groups" in hosts.commands[1].stderr()
    assert "parameter groups" in finish(start_cli(["resume", "runs/job"], cwd=hosts.folder(0)), 1)


def stop_and_resume(hosts, habits, settings, *options):
    folder = hosts.folder(0, hold=1)
    hosts.launch(0, *TRAIN, *options, "--", habits, json.dumps(settings))
    hosts.expect(0, "took step 2")
    hosts.commands[0].process.send_signal(signal.SIGTERM)
    (folder / "hold").unlink()
    hosts.finish(75, 0)
    assert "took step 1." not in finish(start_cli(["resume", "runs/job"], cwd=folder))
    return folder


@pytest.mark.parametrize(
    ("habits", "settings", "options"),
    [
        pytest.param("freezing timestamp", EARLY_BEST, (), marks=long),
        pytest.param("head freezing", {"max_steps": 40}, TWO, marks=slow),
        pytest.param("lora freezing", {}, (), marks=slow),
    ],
)
def test_a_resume_restores_frozen_layers_and_the_best_checkpoint(hosts, tmp_path, habits, settings, options):
    folder = stop_and_resume(hosts, habits, settings, *options)

    assert_same_result(folder, run_plain(with_script(tmp_path / "plain"), habits, settings))


@slow
def test_a_compressed_run_resumes_with_other_frozen_layers_than_at_its_start(hosts, tmp_path):
    settings = {"max_steps": 40}
    folder = stop_and_resume(hosts, "freezing", settings, *TWO, "--set", "sync.codec=all|int4(block=64)")

    plain = run_plain(with_script(tmp_path / "plain"), "freezing", settings)
    torch.testing.assert_close(read_result(folder)[0], read_result(plain)[0], rtol=0, atol=1e-3)


@slow
def test_invited_folds_are_refused_before_the_first_one_trains(tmp_path):
    command = start_cli([*TRAIN, *INVITE, "--", "plain", "{}"], cwd=with_script(tmp_path), env={"FOLDS": "3"})

    output = finish(command, 2)
    assert "A second call" in output and "took step" not in output and "trainingkit resume" not in output


@pytest.mark.parametrize(
    "loop",
    [
        "for _ in range(folds.n_splits): fit()",
        "for _ in enumerate(folds.split()): fit()",
        "for _ in KFold().split(): fit()",
        "for _ in (1, 2): fit()",
        "seeds = [1]\nfor _ in seeds: fit()",
        "for _ in range(3):\n fit()\n break",
        "for fold in range(3):\n if fold == 1: fit()",
        "for _ in range(3): pass\nfit()",
    ],
)
def test_a_second_training_is_predicted_at_the_first(tmp_path, loop):
    class KFold:
        def __init__(self):
            self.n_splits = 3

        def split(self):
            return range(self.n_splits)

    answers = []
    (tmp_path / "folds.py").write_text(f"def fit(): answers.append(predict())\nfolds = KFold()\n{loop}")
    runpy.run_path(str(tmp_path / "folds.py"), {"answers": answers, "predict": will_train_again, "KFold": KFold})

    assert answers[0] == (len(answers) > 1)


@slow
def test_trl_sft_with_a_config_matches_its_plain_run(tmp_path):
    from safetensors.torch import load_file

    tiny_chat_model(tmp_path / "model")
    (tmp_path / "chats").mkdir()
    write_chats(tmp_path / "chats/train.jsonl")
    config = {"model_name_or_path": "model", "dataset_name": "chats", "max_steps": 3, "use_cpu": True, "bf16": False}
    (tmp_path / "sft.yaml").write_text(json.dumps(config | {"optim": "sgd", "learning_rate": 0.1}))
    words = ["--config", "sft.yaml", "--output_dir"]

    output = finish(start_cli(["train", "trl", "sft", "--", *words, "ours"], cwd=tmp_path))

    finish(start_cli([*words, "plain"], cwd=tmp_path, command=(sys.executable, "-m", "trl.scripts.sft")))
    torch.testing.assert_close(*(load_file(tmp_path / each / "model.safetensors") for each in ("ours", "plain")))
    assert "script.unpad" in output
