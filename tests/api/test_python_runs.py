"""`trainingkit.train`, `join`, `open_run` and `Trainer`, compared with the commands."""

import contextlib
import sys
import textwrap

import pytest

import trainingkit
from ranks import until
from ranks.cli import run_cli, start_cli
from support.elastic_runs import ENDLESS, prepare, settings
from support.latest_steps import latest_steps
from support.pretrained import chat, tiny_chat_model, write_rows
from trainingkit.core.errors import ConfigError, RunFolderError
from trainingkit.core.records import read_records

DEADLINE_S = 240


@pytest.fixture
def program(tmp_path):
    """Yield a function that runs Python code in a subprocess. All its processes are killed after the test."""

    def start(code):
        source = f"import pytest, trainingkit\n{textwrap.dedent(code)}"
        run = start_cli([source], cwd=tmp_path, command=(sys.executable, "-c"))
        stack.callback(run.kill)
        return run

    prepare(tmp_path)
    with contextlib.ExitStack() as stack:
        yield start


def wait_for_success(run):
    ended = run.wait(DEADLINE_S)
    assert ended.code == 0, ended.stdout + ended.stderr
    return ended.stdout


def losses_by_rank(folder):
    return [[each.loss for each in latest_steps(read_records(path)[0])] for path in sorted(folder.glob("metrics/*"))]


@pytest.mark.long
@pytest.mark.parametrize("workers", [1, 2])
def test_function_and_command_give_equal_losses(program, tmp_path, workers):
    tiny_chat_model(tmp_path / "base")
    rows = [{"messages": chat(number)} for number in range(40)]
    write_rows(tmp_path / "chats.jsonl", rows)
    # Choices that depend on timing would round differently.
    given = {"run.steps": 3, "run.threads": 1, "run.fused_kernels": "off", "precision.compute": "fp32"}
    given |= {"balance": "off", "sync.codec": "none", "eval.answers": 0}
    options = {"model": "./base", "data": rows, "settings": given, "workers": workers, "folder": "function"}
    assert "step 3/3" in wait_for_success(program(f"trainingkit.train('finetune', **{options})"))
    words = settings(*(f"{key}={value}" for key, value in given.items()), "run.folder=command", f"workers={workers}")
    ended = run_cli(["train", "finetune", "--model", "./base", "--data", "chats.jsonl", *words], cwd=tmp_path)
    assert ended.code == 0, ended.stderr
    losses = losses_by_rank(tmp_path / "function")
    assert losses == losses_by_rank(tmp_path / "command") and [len(each) for each in losses] == [3] * workers


@pytest.mark.long
def test_interrupt_saves_and_the_run_resumes_with_its_stored_rows(program, tmp_path):
    run = program(f"""
        rows = [dict(text=f"row {{number}} " * 20) for number in range(200)]
        with pytest.raises(KeyboardInterrupt):
            trainingkit.train("job.toml", data=rows, settings={ENDLESS}, workers=1)
        run = trainingkit.open_run("runs/job")
        step = run.status.step
        assert run.status.state == "stopped" and (run.folder / f"snapshots/step-{{step:08}}").is_dir()
        run.resume(settings=dict(run=dict(steps=step + 2)))
        assert run.status.state == "finished" and run.metrics[-1]["step"] == step + 2
    """)
    until(lambda: "step 2/" in run.stdout() or run.process.poll() is not None, deadline_s=DEADLINE_S, what="step 2")
    run.interrupt()
    assert "trainingkit.open_run('runs/job')" in wait_for_success(run)


@pytest.mark.slow
def test_join_trains_with_a_detached_run(program):
    code = """
        first = trainingkit.train("job.toml", hosts=2, invite=True, listen="127.0.0.1:0", detach=True)
        second = trainingkit.join(first.invitation, folder="second", allow_code=True)
        assert second.status.hosts == 2 and first.wait().status.state == "finished"
        assert first.metrics[-1]["validation_loss"] == second.metrics[-1]["validation_loss"]
    """
    wait_for_success(program(code))


@pytest.mark.long
def test_trainer_starts_the_requested_workers(program, tmp_path):
    code = """
        result = trainingkit.Trainer("job.toml", {"workers": 2, "run.steps": 3}, run="runs/a").fit()
        assert (result.steps, result.exit_code) == (3, 0) and "loss" in result.metrics and result.run.report.is_file()
    """
    wait_for_success(program(code))
    assert [len(each) for each in losses_by_rank(tmp_path / "runs/a")] == [3, 3]


def test_trainer_with_callbacks_reports_that_it_uses_one_worker_and_saves_on_sighup(program, tmp_path):
    code = """
        import signal

        class HangUp(trainingkit.Callback):
            def on_step_end(self, kit, metrics):
                signal.raise_signal(signal.SIGHUP)

        signal.signal(signal.SIGHUP, signal.SIG_DFL)
        result = trainingkit.Trainer("job.toml", {"workers": 2}, run='<b>"a', callbacks=[HangUp()]).fit()
        assert result.exit_code == 75 and result.run.report.is_file()
    """
    assert "one worker instead of 2" in wait_for_success(program(code))
    run = trainingkit.open_run(tmp_path / '<b>"a')
    assert run.status.state == "stopped" and run.report == run.folder / "report.html"
    assert [row["loss"] for row in run.metrics if "loss" in row] == pytest.approx(losses_by_rank(run.folder)[0])
    assert run._repr_html_().count("<") == 4, "a paragraph and a frame"


@pytest.mark.slow
def test_failure_during_training_is_raised(program, tmp_path):
    (tmp_path / "broken.py").write_text("def build(*args, **options):\n    raise ValueError('no model today')\n")
    code = """
        with pytest.raises(trainingkit.TrainingKitError, match="no model today"):
            trainingkit.train("job.toml", settings={"model.ref": "broken.py:build"})
        assert trainingkit.open_run("runs/job").status.state == "failed"
    """
    wait_for_success(program(code))


def test_bad_input_raises_cli_errors_as_python_exceptions(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigError, match="whole number") as caught:
        trainingkit.train(hosts="many")
    assert caught.value.field == "--hosts" and capsys.readouterr().out == ""
    with pytest.raises(ConfigError, match="epochs"):
        trainingkit.train(epochs=1)
    for value in (None, object()):
        with pytest.raises(ConfigError, match=r"run\.steps"):
            trainingkit.train(settings={"run.steps": value})
    with pytest.raises(ConfigError, match="save_pretrained"):
        trainingkit.train("finetune", model=object())
    with pytest.raises(RunFolderError):
        trainingkit.open_run("missing")
    assert not list(tmp_path.iterdir())
