"""An owner and a lender as real processes, who run the commands that their screens print."""

import re
import shlex
import socket
from pathlib import Path

import pytest

from ranks import until
from ranks.cli import start_cli
from support.elastic_runs import DEADLINE_S, Hosts, settings
from support.open_runs import INVITATION, SETTINGS, TWO_STEPS, OpenRun
from support.promises import saved_step
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.status import read_status

OWNER, LENDER, THIRD = range(3)
ENDLESS = "run.steps=100000"
FROM_HERE = f"The request came from {socket.gethostname()}."


def run_beside(open_run: OpenRun, host: int, *words: str, code: int = 0) -> str:
    """Run a command in another terminal of a host, and return its output."""
    folder = open_run.folder(host)
    folder.mkdir(exist_ok=True)
    env = {"XDG_CACHE_HOME": str(folder / "cache"), "TMPDIR": str(folder)}
    ended = start_cli(words, cwd=folder, env=env).wait(DEADLINE_S)
    assert ended.code == code, ended.stdout + ended.stderr + open_run.hosts.output()
    return ended.stdout + ended.stderr


def printed(text: str, label: str) -> list[str]:
    """Return the arguments of the command that follows a label, as a shell would split them."""
    match = re.search(rf"{label}: +trainingkit (.*)", text)
    assert match, text
    return shlex.split(match[1])


def screen(open_run: OpenRun, host: int) -> str:
    return open_run.hosts.commands[host].stdout()


def expect_new_steps(open_run: OpenRun, host: int) -> None:
    open_run.hosts.expect(host, f"step +{open_run.step(host) + 2}/")


@pytest.mark.long
def test_lender_leaves_returns_and_cleans_up_while_the_owner_trains(open_run):
    hosts: Hosts = open_run.hosts
    open_run.invite(ENDLESS, "membership.on_signal=stop", grace_s=60)
    folder = open_run.folder(LENDER) / "my own runs"
    (folder / "logs").mkdir(parents=True)
    own_files = [folder / "notes.txt", folder / "logs" / "diary.log"]
    for file in own_files:
        file.write_text("mine")
    open_run.join(LENDER, "--folder", "my own runs", "--max-upload", "50mbit", "--set", "memory.budget=2GB")
    assert "The run is still active" in run_beside(open_run, LENDER, "clean", "my own runs", code=2)

    output = run_beside(open_run, LENDER, "leave")
    hosts.finish(75, LENDER)
    open_run.expect(OWNER, f"because of `trainingkit leave`{TWO_STEPS}")
    assert "This machine is free" in output
    back = printed(output, "to return")
    assert back[back.index("--max-upload") + 1] == "50mbit" and "memory.budget=2GB" in back
    own_files.append(folder / "snapshots" / "added between two joins")
    own_files[-1].write_text("mine")
    open_run.start(LENDER, *back)
    open_run.expect(LENDER, f"has joined{TWO_STEPS}")
    run_beside(open_run, LENDER, "leave", "my own runs")
    hosts.finish(75, LENDER)

    run_beside(open_run, LENDER, *printed(screen(open_run, LENDER).splitlines()[-1], "copy"))
    assert sorted(path for path in folder.rglob("*") if path.is_file()) == sorted(own_files)
    assert not list((open_run.folder(LENDER) / "cache/trainingkit/invitations").iterdir())
    expect_new_steps(open_run, OWNER)
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER)
    assert "trainingkit clean" not in screen(open_run, OWNER)
    assert "nothing was deleted" in run_beside(open_run, OWNER, "clean", "runs/job", code=2)


@pytest.mark.long
def test_commands_printed_at_a_stop_and_at_ctrl_c_reunite_both_machines(open_run):
    hosts: Hosts = open_run.hosts
    open_run.invite(ENDLESS, grace_s=60)
    open_run.join(LENDER)

    hosts.run(LENDER).stop.write_text("gaming-pc")
    hosts.finish(75, OWNER, LENDER)
    for host in (OWNER, LENDER):
        assert "the state is saved. The request came from gaming-pc." in screen(open_run, host)
        open_run.start(host, *printed(screen(open_run, host), "next step"))
    for host in (OWNER, LENDER):
        open_run.expect(host, f"2 workers continue{TWO_STEPS}")
    assert f"--public {open_run.router.address}" in hosts.expect(OWNER, "Connecting as before: .*")[0]

    hosts.commands[OWNER].interrupt()
    hosts.finish(75, OWNER)
    expect_new_steps(open_run, LENDER)
    output = run_beside(open_run, OWNER, *printed(screen(open_run, OWNER), "to stop the others"))
    hosts.finish(75, LENDER)
    assert FROM_HERE in screen(open_run, LENDER) and "may have the only copy" in screen(open_run, LENDER)
    assert saved_step(hosts.run(LENDER)) > saved_step(hosts.run(OWNER))

    newest_step = saved_step(hosts.run(LENDER))
    assert "--force" in run_beside(open_run, LENDER, *printed(screen(open_run, LENDER), "copy"), code=2)
    assert "--alone" in run_beside(open_run, LENDER, "resume", code=1)
    assert "--alone" in run_beside(open_run, LENDER, "resume", "--set", "run.threads=1", code=2)
    assert saved_step(hosts.run(LENDER)) == newest_step

    open_run.start(OWNER, *printed(output, "next step"))
    open_run.start(LENDER, "resume")
    hosts.expect(LENDER, "Connecting as before: join")
    open_run.expect(OWNER, f"2 workers continue{TWO_STEPS}")
    open_run.pace(LENDER, "inf")
    hosts.commands[LENDER].interrupt()
    hosts.expect(LENDER, "This host leaves the run")
    run_beside(open_run, LENDER, "leave", "--wait", "0s")  # This must not count as the second signal.
    open_run.pace(LENDER, 0.5)
    hosts.finish(75, LENDER)
    open_run.start(LENDER, *printed(screen(open_run, LENDER), "to return"))
    open_run.expect(LENDER, f"has joined{TWO_STEPS}")
    run_beside(open_run, LENDER, "stop")
    hosts.finish(75, OWNER, LENDER)
    assert saved_step(hosts.run(LENDER)) == saved_step(hosts.run(OWNER))

    run_beside(open_run, LENDER, *printed(screen(open_run, LENDER).splitlines()[-1], "copy"))
    assert not hosts.run(LENDER).root.exists()


@pytest.mark.long
def test_new_invitation_locks_out_the_earlier_one_and_alone_opens_no_port(open_run):
    hosts: Hosts = open_run.hosts
    file = open_run.folder(OWNER) / "team.invite"
    options = ("--invite-file", file.name, "--share-data", *open_run.route)
    open_run.start(OWNER, "train", "job.toml", *settings(*SETTINGS, ENDLESS), *options)
    open_run.expect(OWNER, TWO_STEPS)
    earlier = file.read_text().strip()
    refusal = run_beside(open_run, OWNER, "resume", "job", "--new-invitation", code=2)
    run_beside(open_run, OWNER, *shlex.split(re.search(r"`trainingkit (stop .*)`", refusal)[1]))
    hosts.finish(75, OWNER)
    run_beside(open_run, OWNER, "resume", "--new-invitation", "--set", "run.stepz=1", code=2)
    assert file.read_text().strip() == earlier

    open_run.start(OWNER, "resume", "--new-invitation")
    open_run.expect(OWNER, f"Invited hosts can download{TWO_STEPS}")
    open_run.invitation = file.read_text().strip()
    assert Invitation.parse(open_run.invitation).address == Invitation.parse(earlier).address
    assert not re.search(INVITATION, screen(open_run, OWNER))
    assert "its secret is wrong" in run_beside(open_run, THIRD, "join", earlier, code=2)
    open_run.join(LENDER)
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER, LENDER)
    assert FROM_HERE in screen(open_run, LENDER)

    open_run.start(OWNER, "resume")
    open_run.join(LENDER)
    hosts.commands[OWNER].interrupt()
    hosts.finish(75, OWNER)
    open_run.start(OWNER, "resume", "--new-invitation")
    hosts.finish(75, LENDER)
    open_run.expect(OWNER, f"no longer works{TWO_STEPS}")
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER)

    with socket.create_server(("127.0.0.1", int(open_run.route[1].rpartition(":")[2]))):
        open_run.start(OWNER, "resume", "--alone")
        open_run.expect(OWNER, f"Continuing on this host alone{TWO_STEPS}")
        run_beside(open_run, OWNER, "stop")
        hosts.finish(75, OWNER)


@pytest.mark.long
def test_preview_of_a_recipe_runs_nothing_and_its_download_is_cleaned_up_after_a_join(open_run):
    hosts: Hosts = open_run.hosts
    (private := open_run.folder(OWNER) / "private").mkdir(parents=True)
    (private / "own.txt").write_text("".join(f"{n:05d}\n" for n in range(20_000)))
    # This path names another file for each host, as on separate disks.
    overrides = settings(*SETTINGS, ENDLESS, "data.path=/proc/self/cwd/private/own.txt")
    open_run.start(OWNER, "train", "job.toml", *overrides, "--invite", "--share-data", *open_run.route)
    open_run.invitation = hosts.expect(OWNER, INVITATION)[1]
    open_run.expect(OWNER, TWO_STEPS)

    output = run_beside(open_run, LENDER, "join", open_run.invitation, "--dry-run", "--max-upload", "8mbit")
    assert re.search(r"Time: +about .* left without this machine \(step \d+ of 100000\)", output), output
    assert re.search(r"Traffic: +up to about .* per hour .* at most 3.6 GB per hour", output), output
    assert "Download: the data own.txt (120 kB)" in output
    assert re.search(r"Code: +model.ref = .*elastic_models.py:counting", output), output
    cache = open_run.folder(LENDER) / "cache/trainingkit"
    assert not (open_run.folder(LENDER) / "runs").exists() and not list(cache.glob("shared-*"))
    expect_new_steps(open_run, OWNER)
    assert not re.search("has connected|preparing to join", screen(open_run, OWNER))

    open_run.join(LENDER)
    assert list(cache.rglob("own.txt"))
    run_beside(open_run, LENDER, *printed(run_beside(open_run, LENDER, "leave"), "copy"))
    assert not list(cache.rglob("own.txt")) and not hosts.run(LENDER).root.exists()


SCRIPT = """
import pathlib, time, torch, trainingkit, helper
pathlib.Path("has run").touch()
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with trainingkit.attach(model, optimizer, {"run": {"steps": 100000, "tune": False}}) as kit:
    for batch in kit.batches([torch.ones(2, 4)] * 200000):
        kit.step(lambda model, batch: model(batch).mean() / 100, batch)
        print(f"{kit.world_size} ranks", flush=True)
        time.sleep(0.05)
"""


@pytest.mark.long
def test_preview_of_a_script_provides_its_code_and_leave_frees_its_lender(open_run):
    hosts: Hosts = open_run.hosts
    project = open_run.folder(OWNER)
    (project / "inputs").mkdir(parents=True)
    sources = {"job.py": SCRIPT, "helper.py": "VALUE = 1\n", "inputs/same.py": "VALUE = 1\n"}
    for name, text in sources.items():
        (project / name).write_text(text)
    (project / "inputs/rows.bin").write_bytes(bytes(300_000))
    words = ("train", "job.py", "--set", "run.folder=runs/job", "--share", "inputs", "--invite", *open_run.route)
    open_run.start(OWNER, *words)
    invitation = hosts.expect(OWNER, INVITATION)[1]
    hosts.expect(OWNER, "1 ranks")

    output = run_beside(open_run, LENDER, "join", invitation, "--allow-code", "--dry-run")
    assert "python job.py" in output and "Download: 4 files (30" in output, output
    code = Path(re.search("3 files to read in (.*)", output)[1])
    assert {str(path.relative_to(code)): path.read_text() for path in code.rglob("*.*")} == sources
    assert not list(open_run.folder(LENDER).rglob("has run"))

    open_run.start(LENDER, "join", invitation, "--allow-code")
    hosts.expect(LENDER, "2 ranks")
    run_beside(open_run, LENDER, *printed(run_beside(open_run, LENDER, "leave"), "copy"))
    hosts.expect(OWNER, r"(?s)2 ranks.*1 ranks")
    assert not hosts.run(LENDER).root.exists()
    assert not list((open_run.folder(LENDER) / "cache/trainingkit/shared-files/sha256").iterdir())


@pytest.mark.long
def test_leave_refuses_a_run_that_needs_every_machine(hosts: Hosts, open_run):
    open_run.start(
        OWNER,
        "train",
        "job.toml",
        *settings(*SETTINGS, ENDLESS),
        "--hosts",
        "2",
        "--trusted-network",
        "--listen",
        "127.0.0.1:0",
    )
    open_run.start(LENDER, "join", hosts.expect(OWNER, r"trainingkit join (\S+)\n")[1], "--allow-code")
    open_run.expect(LENDER, TWO_STEPS)
    refusal = run_beside(open_run, LENDER, "leave", code=2)
    expect_new_steps(open_run, OWNER)
    run_beside(open_run, LENDER, *printed(refusal, "To stop all machines"))
    hosts.finish(75, OWNER, LENDER)
    assert FROM_HERE in screen(open_run, OWNER)


@pytest.mark.long
def test_owner_stops_a_run_with_a_host_count_through_a_relay_after_ctrl_c(hosts: Hosts, open_run):
    open_run.start(THIRD, "relay", *open_run.route)
    invitation = hosts.expect(THIRD, INVITATION)[1]
    open_run.start(OWNER, "train", "job.toml", *settings(*SETTINGS, ENDLESS), "--hosts", "2", "--invite", invitation)
    open_run.start(LENDER, "join", invitation, "--allow-code")
    open_run.expect(OWNER, TWO_STEPS)
    hosts.commands[OWNER].interrupt()
    hosts.finish(75, OWNER)
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, LENDER)
    assert FROM_HERE in screen(open_run, LENDER)

    refusal = run_beside(open_run, OWNER, "resume", "--new-invitation", code=2)
    assert "Restart `trainingkit relay` with --new-invitation" in refusal
    hosts.commands[THIRD].interrupt()
    hosts.finish(0, THIRD)
    open_run.start(THIRD, "relay", *open_run.route, "--new-invitation")
    assert Invitation.parse(hosts.expect(THIRD, INVITATION)[1]).secret != Invitation.parse(invitation).secret


JOB = """
import pathlib, torch
torch.distributed.init_process_group("gloo")
pathlib.Path("has run").touch()
torch.distributed.barrier()
torch.distributed.destroy_process_group()
"""


@pytest.mark.long
def test_job_of_launch_is_previewed_while_it_waits_and_cleaned_up_after_it_ends(hosts: Hosts, open_run):
    open_run.folder(OWNER).mkdir()
    (open_run.folder(OWNER) / "job.py").write_text(JOB)
    open_run.start(OWNER, "launch", "--hosts", "2", "--invite", *open_run.route, "job.py")
    invitation = hosts.expect(OWNER, INVITATION)[1]
    hosts.expect(OWNER, "Waiting for 1 more host")
    waiting = screen(open_run, OWNER)
    output = run_beside(open_run, LENDER, "join", invitation, "--dry-run")
    assert (Path(re.search("1 file to read in (.*)", output)[1]) / "job.py").read_text() == JOB
    assert set(screen(open_run, OWNER).splitlines()) == set(waiting.splitlines())

    output = run_beside(open_run, LENDER, "join", invitation, "--allow-code")
    hosts.finish(0, OWNER)
    assert list(open_run.folder(LENDER).rglob("has run"))
    run_beside(open_run, LENDER, *printed(output.splitlines()[-1], "copy"))
    assert not list((open_run.folder(LENDER) / "runs").iterdir())


TRAINER_JOB = """
import dataclasses, sys, torch, transformers

class Constant(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.value = torch.nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.value - labels).square().mean()}

arguments = transformers.TrainingArguments(
    "out", num_train_epochs=250_000, per_device_train_batch_size=2, gradient_accumulation_steps=2, use_cpu=True,
    save_strategy="no", logging_strategy="no", report_to=[], disable_tqdm=True)
rows = [{"labels": 4.0}] * 32
if "twice" in sys.argv:
    for steps in (5, 3):
        transformers.Trainer(Constant(), dataclasses.replace(arguments, max_steps=steps), train_dataset=rows).train()
else:
    transformers.Trainer(Constant(), arguments, train_dataset=rows).train()
"""


@pytest.mark.long
def test_job_of_launch_shows_the_time_left_and_names_who_stops_it(hosts: Hosts, open_run):
    open_run.folder(OWNER).mkdir()
    (open_run.folder(OWNER) / "job.py").write_text(TRAINER_JOB)
    open_run.start(OWNER, "launch", "--hosts", "2", "--invite", "--codec", "none", *open_run.route, "job.py")
    open_run.start(LENDER, "join", hosts.expect(OWNER, INVITATION)[1], "--allow-code", "--folder", "lent")
    hosts.expect(LENDER, "trainingkit watch")
    lent = RunFolder(open_run.folder(LENDER) / "lent")
    until(lambda: read_status(lent).left_s, deadline_s=DEADLINE_S, what="the time left")
    steps_per_epoch = 32 // (2 * 2 * 2)
    shown = run_beside(open_run, LENDER, "status", "lent")
    assert re.search(rf"at step \d+ of {250_000 * steps_per_epoch}, with about .* left", shown)

    output = run_beside(open_run, LENDER, "stop")
    hosts.finish(75, OWNER, LENDER)
    for text in (output, screen(open_run, OWNER), screen(open_run, LENDER)):
        assert f"The request came from {socket.gethostname()} (host 2)." in text


@pytest.mark.long
@pytest.mark.parametrize("option", [("--invite",), ("--invite-file", "team.invite")])
def test_new_invitation_of_launch_locks_out_the_earlier_one(hosts: Hosts, open_run, option):
    open_run.folder(OWNER).mkdir()
    (open_run.folder(OWNER) / "job.py").write_text(JOB)
    command = ("launch", "--hosts", "2", *option, *open_run.route)

    def invite(*words: str) -> str:
        open_run.start(OWNER, *command, *words)
        hosts.expect(OWNER, "Waiting for 1 more host")
        if option == ("--invite",):
            return hosts.expect(OWNER, INVITATION)[1]
        return (open_run.folder(OWNER) / option[1]).read_text().strip()

    earlier = invite("job.py")
    refusal = run_beside(open_run, OWNER, *command, "--new-invitation", "job.py", code=2)
    run_beside(open_run, OWNER, *shlex.split(re.search(r"`trainingkit (stop .*)`", refusal)[1]))
    hosts.finish(75, OWNER)
    assert invite("job.py") == earlier
    assert ("repeat it with --new-invitation" in screen(open_run, OWNER)) == (option == ("--invite",))
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER)

    # Other arguments make another job, which keeps only an invitation that the user has named.
    assert (invite("job.py", "--new-invitation") == earlier) == (option != ("--invite",))
    assert "put it before the script" in screen(open_run, OWNER)
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER)

    renewed = invite("--new-invitation", "job.py")
    assert "no longer works" in screen(open_run, OWNER) and "last launch" not in screen(open_run, OWNER)
    assert "its secret is wrong" in run_beside(open_run, THIRD, "join", earlier, code=2)
    run_beside(open_run, LENDER, "join", renewed, "--allow-code")
    hosts.finish(0, OWNER)


@pytest.mark.long
def test_new_invitation_of_launch_rewrites_an_earlier_file_and_spares_a_relay(hosts: Hosts, open_run):
    open_run.folder(OWNER).mkdir()
    (open_run.folder(OWNER) / "job.py").write_text(JOB)
    file = open_run.folder(OWNER) / "team.invite"
    command = ("launch", "--hosts", "2", *open_run.route)
    open_run.start(OWNER, *command, "--invite-file", file.name, "job.py")
    hosts.expect(OWNER, "Waiting for 1 more host")
    earlier = Invitation.parse(file.read_text().strip())
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER)
    open_run.start(OWNER, *command, "--invite", "--new-invitation", "job.py")
    renewed = Invitation.parse(hosts.expect(OWNER, INVITATION)[1])
    assert Invitation.parse(file.read_text().strip()).secret == renewed.secret != earlier.secret
    run_beside(open_run, OWNER, "stop")
    hosts.finish(75, OWNER)

    open_run.start(THIRD, "relay", *open_run.route)
    relay = hosts.expect(THIRD, INVITATION)[1]
    file.write_text(relay)
    for option in (("--invite", relay), ("--invite-file", file.name)):
        words = ("launch", "--hosts", "2", "--new-invitation", *option, "job.py")
        assert "only the relay can replace it" in run_beside(open_run, OWNER, *words, code=2)
    assert file.read_text() == relay


@pytest.mark.long
def test_job_with_a_second_trainer_states_no_wrong_length(open_run):
    open_run.folder(OWNER).mkdir()
    (open_run.folder(OWNER) / "job.py").write_text(TRAINER_JOB)
    run_beside(open_run, OWNER, "launch", "--standalone", "job.py", "twice")
    (folder,) = open_run.folder(OWNER).glob("runs/launch-*")
    assert read_status(RunFolder(folder)).total_steps is None
