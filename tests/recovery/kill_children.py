"""Run as a program by test_snapshot_kills: forks children that save, and kills them.

`every FOLDER MODE...` ends a child right before its k-th change to the filesystem, for every k until one survives.
`random FOLDER ROUNDS SEED` kills children at random moments of a save loop. After each death the newest snapshot must
be whole, right, and not older than the last one that a child said was durable. Prints how many children died.
"""

import os
import random
import select
import shutil
import signal
import sys
from pathlib import Path

import torch

from trainingkit.recovery import Snapshots, newest_good
from trainingkit_lab.whole_snapshots import load_new

CHANGES = {"os.mkdir", "os.rename", "os.remove", "os.rmdir", "open"}


def make_snapshot_tensors(step, version):
    return {"w": torch.full((5_000,), float(step)), "version": torch.tensor(version), "step": torch.tensor(step)}


def save(folder, step, version=0):
    with Snapshots(folder, keep=2) as snapshots:
        snapshots.save(step, make_snapshot_tensors(step, version), {"step": step, "version": version}, wait=True)


def check(folder, *, at_least):
    """Verify the newest intact snapshot, and return its (step, version)."""
    found, _ = newest_good(folder)
    assert found is not None and found.step >= at_least, (found, at_least)
    tensors, state = load_new(found.path)
    expected = make_snapshot_tensors(found.step, state["version"])
    assert state["step"] == found.step
    assert all(tensors[name].equal(tensor) for name, tensor in expected.items())
    return found.step, state["version"]


def in_child(task):
    """Run `task` in a forked child that exits without cleanup, and return the child's pid."""
    pid = os.fork()
    if pid == 0:
        try:
            task()
            os._exit(0)
        except BaseException:
            sys.excepthook(*sys.exc_info())
            os._exit(1)
    return pid


def ended_by_kill(pid):
    """Wait for a child, and return True if SIGKILL ended it or False if it succeeded."""
    status = os.waitpid(pid, 0)[1]
    if os.WIFSIGNALED(status):
        assert os.WTERMSIG(status) == signal.SIGKILL, status
        return True
    assert os.WEXITSTATUS(status) == 0, status
    return False


def die_before_change(folder, number):
    """Make this process kill itself just before its `number`-th file operation in `folder`."""
    seen = 0

    def hook(event, args):
        nonlocal seen
        if event in CHANGES and str(folder) in str(args[0]):
            seen += 1
            if seen == number:
                os.kill(os.getpid(), signal.SIGKILL)

    sys.addaudithook(hook)


def kill_at_each_change(folder, mode):
    """Kill a save before each file operation in turn, and return the number of kills. The mode "new" saves a third
    step, "again" repeats the newest, and "mended" replaces a damaged one.
    """
    pristine = folder.with_name("pristine")
    save(pristine, 1)
    save(pristine, 2)
    if mode == "mended":
        (pristine / "step-00000002" / "rank-0.json").unlink()
    step, floor = (3, 2) if mode == "new" else (2, 1 if mode == "mended" else 2)
    deaths = 0
    while True:
        shutil.rmtree(folder, ignore_errors=True)
        shutil.copytree(pristine, folder)

        def task(number=deaths + 1):
            """Save a snapshot, but die before its `number`-th file operation."""
            die_before_change(folder, number)
            save(folder, step, version=1)

        if not ended_by_kill(in_child(task)):
            break
        deaths += 1
        check(folder, at_least=floor)
        save(folder, step, version=2)
        assert check(folder, at_least=step) == (step, 2)
        assert all(not path.name.startswith(".") for path in folder.iterdir()), sorted(folder.iterdir())
    assert check(folder, at_least=step) == (step, 1)
    return deaths


def kill_at_random(folder, rounds, seed):
    """Kill a saving child at random times, and check that the last acknowledged step is never lost."""
    rng = random.Random(seed)
    durable = 0
    for _ in range(rounds):
        read_end, write_end = os.pipe()

        def task(start=durable, write_end=write_end):
            """Save consecutive steps, and acknowledge each through the pipe."""
            with Snapshots(folder, keep=2) as snapshots:
                for step in range(start + 1, start + 1000):
                    snapshots.save(step, make_snapshot_tensors(step, 0), {"step": step, "version": 0}, wait=True)
                    os.write(write_end, b".")

        pid = in_child(task)
        os.close(write_end)
        select.select([read_end], [], [], 20)
        select.select([], [], [], rng.uniform(0, 0.08))
        os.kill(pid, signal.SIGKILL)
        assert ended_by_kill(pid)
        with open(read_end, "rb") as acknowledged:
            durable += len(acknowledged.read())
        durable, _ = check(folder, at_least=durable)
    return rounds


if __name__ == "__main__":
    torch.set_num_threads(1)
    name, where, *rest = sys.argv[1:]
    if name == "every":
        print(*(kill_at_each_change(Path(where) / mode / "snapshots", mode) for mode in rest))
    else:
        print(kill_at_random(Path(where), int(rest[0]), int(rest[1])))
