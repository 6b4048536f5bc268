"""Which run folder a repeated `train` or `join` command continues."""

import itertools
import os
import shlex
import socket
import tomllib
from pathlib import Path

import pytest

from support.elastic_runs import prepare
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.config.changed_settings import resumed_recipe
from trainingkit.config.recipe import load_recipe, save_recipe
from trainingkit.core.errors import RunFolderError
from trainingkit.core.outcome import Outcome
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.checks import report_changes
from trainingkit.launch.hosts import continuation
from trainingkit.launch.hosts.continuation import describe_origin, joined_run, joining_folder, started_run
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.launch.hosts.invitations import InviteOptions, read_saved, save_invitation, saved_path
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.hosts.reconnect import reconnects_by_default
from trainingkit.report.next_step import resume_command, return_command

INVITATION = Invitation(Address("127.0.0.1", 1), bytes(32))
TIMES = itertools.count(1)


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """Change to a temporary project folder, and disable the wait for a run folder's release."""
    prepare(tmp_path)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(continuation, "RELEASE_WAIT_S", 0)


def origin(*overrides):
    """Return the description by which a repeated command recognizes its earlier run."""
    return describe_origin(load_recipe("job.toml", overrides))


def make_unfinished_run(name, **record):
    run = RunFolder(Path("runs", name).absolute())
    run.create()
    (run.snapshots / "step-00000004").mkdir()
    save_recipe(run, load_recipe("job.toml"))
    save_invitation(saved_path(run.root.resolve()), INVITATION)
    HostRecord(2, invited=True, is_open=True, run_name="job", machine=socket.gethostname(), **record).write(run)
    os.utime(run.hosts, (0, next(TIMES)))
    return run


def test_repeated_command_selects_the_newest_matching_run_unless_finished(capsys):
    make_unfinished_run("replaced", origin=origin())
    run = make_unfinished_run("newer", origin=origin())
    make_unfinished_run("other", origin=origin("run.seed=5"))
    Path("text.txt").touch()
    assert started_run(origin("workers=3"), None) == run
    assert "Continuing the unfinished run runs/newer." in capsys.readouterr().out
    Outcome(0, "done", 0, 12).write(run)
    assert started_run(origin(), None) is None


def test_repeated_command_continues_its_folder_although_the_run_has_stored_other_data_settings():
    command = ["model.path=.", "data.path=text.txt", "run.folder=runs/job"]
    stored = load_recipe("finetune", [*command, "data.seq_len=2000", "data.truncate=true"])
    run = make_unfinished_run("job", origin=describe_origin(load_recipe("finetune", command)))
    save_recipe(run, stored)
    assert started_run(describe_origin(load_recipe("finetune", command)), run.root) == run
    with pytest.raises(RunFolderError, match="seq_len"):
        started_run(describe_origin(load_recipe("finetune", [*command, "data.seq_len=64"])), run.root)


@pytest.mark.parametrize("name", ["finetune", "pretrain"])
def test_repeated_command_continues_a_run_whose_built_in_recipe_had_no_islands(name):
    run = make_unfinished_run("job", origin=origin("sync.islands=off"))
    built_in = tomllib.loads((Path(__file__).parents[2] / f"recipes/{name}.toml").read_text())
    assert started_run(origin(f"sync.islands={built_in['sync']['islands']}"), None) == run


@pytest.mark.parametrize("change", ["optimizer.lr=0.5", "run.steps=13", "run.seed=1", "data.path", "model.ref"])
def test_changed_settings_or_inputs_start_a_new_run_and_are_reported(change, capsys):
    run, (key, _, value) = make_unfinished_run("job", origin=origin()), change.partition("=")
    if not value:
        file = Path("text.txt" if key == "data.path" else "elastic_models.py")
        file.write_text(file.read_text().replace("64", "46"))
    changed = origin(*[change] * bool(value))
    assert started_run(changed, None) is None
    assert f"other settings or inputs ({key})" in capsys.readouterr().out
    with pytest.raises(RunFolderError, match=key):
        started_run(changed, run.root)


@pytest.mark.parametrize(("change", "continues"), [("run.log_every=7", True), ("optimizer.lr=0.5", False)])
def test_auto_resume_skips_a_run_resumed_with_changed_training_settings(change, continues):
    run = make_unfinished_run("job", origin=origin())
    report_changes(run, resumed_recipe(run, [change])[1], record=False)
    assert (started_run(origin(), None) == run) == continues


def test_auto_resume_refuses_an_active_run():
    with make_unfinished_run("first", origin=origin()).locked(shared=True):
        with pytest.raises(RunFolderError, match="already running"):
            started_run(origin(), None)
        assert joined_run(INVITATION, None) is None
    with make_unfinished_run("joined").locked(shared=True), pytest.raises(RunFolderError, match="already running"):
        joined_run(INVITATION, None)


def test_join_reuses_the_newest_run_folder_unless_the_new_flag_is_given():
    offer, run = Offer({}, "job", "1", resuming=True), make_unfinished_run("job")
    assert joining_folder(offer, InviteOptions(INVITATION), None) == run
    fresh = joining_folder(offer, InviteOptions(INVITATION, new=True), None)
    assert not fresh.root.exists()
    assert make_unfinished_run(fresh.root.name) == joining_folder(offer, InviteOptions(INVITATION), None)
    assert joined_run(Invitation(INVITATION.address, b"1" * 32), None) is None
    assert joined_run(INVITATION, None, name="next-run-of-the-relay") is None
    with pytest.raises(RunFolderError, match="--folder"):
        joining_folder(offer, InviteOptions(INVITATION, new=True), run.root)


def make_joined_run(*overrides):
    """Return the folder of a host that has joined a run whose hosts must not train apart."""
    run = make_unfinished_run("joined")
    save_recipe(run, load_recipe("job.toml", overrides))
    HostRecord(3, invited=True, part="joined", join_arguments=("team.invite",)).write(run)
    return run


def test_a_host_that_has_left_a_run_with_a_host_count_returns_with_join():
    run = make_joined_run()
    assert return_command(run) == "trainingkit join team.invite --folder runs/joined"
    assert not reconnects_by_default(run)


def test_resume_does_not_train_a_joined_host_on_its_own_data_alone():
    run = make_joined_run("data.per_host=true")
    assert reconnects_by_default(run)
    assert resume_command(run) == "trainingkit join team.invite --folder runs/joined"


def test_resume_command_of_a_joined_host_is_join():
    first, joined = make_unfinished_run("first", listen=":29400", origin=origin()), make_unfinished_run("joined")
    assert resume_command(first) == "trainingkit resume runs/first"
    _, command, invitation, _, folder = shlex.split(resume_command(joined))
    assert command == "join" and joined_run(read_saved(Path(invitation)), Path(folder)).root.resolve() == joined.root
