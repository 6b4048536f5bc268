"""Two seeded users work around real runs, joins, retention, read errors, kills and `clean`.

No file of theirs is lost or reaches the other machine, and the best and the newest snapshot survive.
"""

import random
import subprocess
from pathlib import Path

import pytest

from ranks import until
from ranks.cli import start_cli
from support.elastic_runs import DEADLINE_S, records_of, settings
from support.open_runs import INVITATION, SETTINGS, TWO_STEPS, OpenRun
from support.user_files import User
from trainingkit.core.records import EvalRecord
from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord
from trainingkit.recovery import find

OWNER, LENDER = range(2)
FLAKY_MODEL = """
import errno, os, random, re, sys
from elastic_models import counting

failed, chance = set(), random.Random(0)

def fail_sometimes(event, arguments):
    is_read = event == "open" and arguments[1] == "r" and re.search(r"/step-[0-9]+/manifest.json", str(arguments[0]))
    if is_read and arguments[0] not in failed and chance.random() < 0.5:
        failed.add(arguments[0])
        raise OSError(errno.EIO, os.strerror(errno.EIO), arguments[0])

sys.addaudithook(fail_sometimes)
"""


def clean(open_run: OpenRun, *options: str) -> int:
    folder = open_run.folder(LENDER)
    words = ("clean", "runs/job", *options)
    return start_cli(words, cwd=folder, env={"XDG_CACHE_HOME": str(folder / "cache")}).wait(DEADLINE_S).code


def list_places(home: Path, run: RunFolder) -> list[Path]:
    return [home / "private", run.root, run.work, run.logs_folder, run.metrics_folder, run.snapshots]


def check_users(open_run: OpenRun, users: list[User]) -> None:
    for host, user in enumerate(users):
        assert not user.find_lost()
        assert not user.find_sent(open_run.folder(1 - host))


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_users_files_survive_a_shared_run_and_stay_on_their_machines(open_run, seed):
    hosts = open_run.hosts
    choose = random.Random(seed).choice
    users = [User(open_run.folder(host), seed + host) for host in (OWNER, LENDER)]

    def work(*, is_running: bool) -> None:
        for host, user in enumerate(users):
            run = hosts.run(host)
            # A running job may rename a snapshot at any moment, so its folder gets files only in between.
            snapshots = [] if is_running else sorted(run.snapshots.glob("step-*"))
            for _ in range(6):
                user.act([*list_places(open_run.folder(host), run), *snapshots * 3])

    users[OWNER].write(open_run.folder(OWNER) / "private/budget.xlsx")
    (open_run.folder(OWNER) / "private/own.txt").write_text("".join(f"{n:05d}\n" for n in range(20_000)))
    (open_run.folder(OWNER) / "flaky.py").write_text(FLAKY_MODEL)
    work(is_running=False)
    # This path names another file for each host, as on separate disks.
    data = "data.path=/proc/self/cwd/private/own.txt"
    saving = ("run.steps=100000", "snapshot.every=2", "snapshot.keep_best=true", "eval.every=3")
    overrides = settings(*SETTINGS, *saving, data, "model.ref=flaky.py:counting")
    open_run.start(OWNER, "train", "job.toml", *overrides, "--invite", "--share-data", *open_run.route, pace=0.1)
    invitation = hosts.expect(OWNER, INVITATION)[1]

    for _ in range(2):
        open_run.start(LENDER, "join", invitation, "--allow-code", "--folder", "runs/job", pace=0.1)
        open_run.expect(LENDER, f"has joined{TWO_STEPS}")
        work(is_running=True)
        open_run.expect(LENDER, TWO_STEPS * 3)
        if choose(["kill", "leave"]) == "kill":
            open_run.kill(LENDER)
        else:
            hosts.commands[LENDER].interrupt()
            hosts.finish(75, LENDER)
        for _ in range(6):
            run = hosts.run(LENDER)
            users[LENDER].act([run.work, *sorted(run.snapshots.glob("step-*"))])
        hosts.expect(OWNER, f"step +{open_run.step(OWNER) + 3}/")

    hosts.commands[OWNER].interrupt()
    hosts.finish(75, OWNER)
    work(is_running=False)
    check_users(open_run, users)
    if clean(open_run):  # A kill may precede the note that the owner has the newest step too.
        assert clean(open_run, "--force") == 0
    assert not hosts.run(LENDER).hosts.exists()
    check_users(open_run, users)

    owner = hosts.run(OWNER)
    best = min((each for each in records_of(owner, EvalRecord) if each.step), key=lambda each: each.metrics["loss"])
    intact = {each.step for each in find(owner.snapshots) if each.problem is None}
    assert best.step in intact and max(intact) >= open_run.step(OWNER)


@pytest.mark.long
def test_resume_of_a_lender_uses_the_gpus_of_its_join(open_run):
    hosts = open_run.hosts
    open_run.invite("run.steps=100000")
    open_run.pace(LENDER, 0.1)
    variables = {"XDG_CACHE_HOME": str(open_run.folder(LENDER) / "cache")}
    hosts.start(LENDER, "join", open_run.invitation, "--allow-code", env=variables | {"CUDA_VISIBLE_DEVICES": "3"})
    hosts.expect(LENDER, "has joined")
    hosts.commands[LENDER].interrupt()
    hosts.finish(75, LENDER)
    joined_at = hosts.run(LENDER).hosts.stat().st_mtime_ns
    open_run.start(LENDER, "resume")
    until(lambda: hosts.run(LENDER).hosts.stat().st_mtime_ns != joined_at, deadline_s=DEADLINE_S, what="the next join")
    assert HostRecord.read(hosts.run(LENDER)).gpu_variables["CUDA_VISIBLE_DEVICES"] == "3"


JOB = """
import os, subprocess, torch, torch.distributed as dist
dist.init_process_group("gloo")
os.makedirs("out", exist_ok=True)
step, is_done = 0, torch.zeros(1)
while not is_done:
    step += 1
    torch.save(torch.tensor(step), f"out/shard-{dist.get_rank()}.pt")
    subprocess.run(["sleep", "0.1"], check=True)
    print(f"\\nstep {step}/", flush=True)
    is_done += os.path.exists("finish")
    dist.all_reduce(is_done)
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize(("seed", "is_killed"), [(0, False), (1, True)])
def test_users_files_in_a_shared_folder_survive_a_job_and_stay_on_their_machines(open_run, seed, is_killed):
    hosts = open_run.hosts
    users = [User(open_run.folder(host), seed + host) for host in (OWNER, LENDER)]
    project = open_run.folder(OWNER)
    lent = hosts.run(LENDER)
    project.mkdir()
    (project / "job.py").write_text(JOB)
    (project / ".gitignore").write_text("cache\ndiary.txt\n")
    subprocess.run(["git", "init", "--quiet"], cwd=project, check=True)
    users[OWNER].write(project / "diary.txt")
    users[LENDER].write(lent.metrics_folder / "my metrics.csv")
    open_run.start(OWNER, "launch", "--hosts", "2", "--share", ".", *open_run.route, "job.py")
    open_run.start(LENDER, "join", hosts.expect(OWNER, INVITATION)[1], "--allow-code", "--folder", "runs/job")
    for _ in range(3):
        open_run.expect(LENDER, TWO_STEPS)
        for _ in range(4):
            users[OWNER].act([project, project / "out"])
            users[LENDER].act([*list_places(open_run.folder(LENDER), lent), *[lent.work / "out"] * 4])
    users[LENDER].write(lent.work / "job.py")
    if is_killed:
        open_run.kill(LENDER)
        open_run.kill(OWNER)
    else:
        (project / "finish").touch()
        hosts.finish(0, OWNER, LENDER, allows_idle=True)
    assert clean(open_run) == 0
    check_users(open_run, users)
    assert (project / "out/shard-0.pt").exists()
    if not is_killed:
        assert (project / "out/shard-1.pt").exists() and not list(lent.root.rglob("shard-*"))
