"""Nothing of a lab remains: after its end, after an exception, after SIGKILL of its creator at random moments."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from netlab_outside import TOKEN, LabResources, find_lab, holders_of, machine_state, pinned

from ranks import until

pytestmark = pytest.mark.usefixtures("can_lab")
CREATOR = Path(__file__).with_name("netlab_creator.py")
START_S, GONE_S = 90.0, 20.0
HOSTS, PARENT, HOLDERS, PROGRAMS = 3, 1, 2, 3


@contextlib.contextmanager
def creator(how: str) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    """Start a process that creates a lab. Yield it and the environment token that its descendants inherit."""
    token = uuid.uuid4().hex
    pipe = subprocess.PIPE
    argv, env = [sys.executable, str(CREATOR), how], {**os.environ, TOKEN: token}
    with subprocess.Popen(argv, env=env, stdin=pipe, stdout=pipe, stderr=pipe) as process:
        try:
            yield process, token
        finally:
            process.kill()


def complete_lab(token: str) -> LabResources | None:
    """Return the lab's processes and namespaces if all of them exist, and otherwise None."""
    seen = find_lab(token)
    complete = len(seen.pids) >= 1 + HOLDERS + HOSTS * PROGRAMS and len(seen.namespaces) >= HOSTS + PARENT
    return seen if complete else None


def wait_until_up(process: subprocess.Popen[bytes]) -> None:
    assert process.stdout is not None
    assert process.stdout.readline() == b"up\n"


def wait_until_gone(token: str, namespaces: frozenset[str]) -> None:
    """Fail unless every process of the lab exits and its namespaces are released."""
    until(lambda: not find_lab(token).pids, deadline_s=GONE_S, what="the end of every process of the lab")
    # An exiting process loses its environment, and so its token, before it leaves its namespaces.
    until(lambda: not holders_of(namespaces), deadline_s=GONE_S, what="the release of the lab's namespaces")


def kill_at(moment: int) -> bool:
    """SIGKILL the creator once `moment` processes and namespaces exist. Return whether a namespace was among them."""

    def reached() -> LabResources | None:
        """Return the lab's processes and namespaces once there are `moment` of them, and None before."""
        seen = find_lab(token)
        return seen if len(seen.pids) + len(seen.namespaces) >= moment else None

    before = machine_state()
    with creator("wait") as (process, token):
        seen = until(reached, deadline_s=START_S, what=f"{moment} parts of the lab", every_s=0.001)
        with pinned(seen) as namespaces:
            process.kill()
            wait_until_gone(token, namespaces)
    assert machine_state() == before
    return bool(namespaces)


def draw_kill_points(n: int, seed: int) -> list[int]:
    """Draw `n` points spread over a lab's startup, each given as a count of existing processes and namespaces."""
    parts = 1 + HOLDERS + HOSTS * PROGRAMS + HOSTS + PARENT
    draw = random.Random(seed)
    return [1 + int((part + draw.random()) / n * parts) for part in range(n)]


@pytest.mark.long
def test_nothing_remains_after_sigkill_at_random_moments():
    found = [kill_at(moment) for moment in draw_kill_points(6, seed=1)]
    assert any(found)


@pytest.mark.slow
def test_nothing_remains_after_sigkill_at_twenty_random_moments():
    found = [kill_at(moment) for moment in draw_kill_points(20, seed=2)]
    assert any(found)


@pytest.mark.parametrize("how", ["wait", "fork"])
def test_nothing_remains_after_sigkill_of_a_lab_that_runs(how: str):
    """This also holds if a forked child survives and keeps the creator's files open."""
    before = machine_state()
    with creator(how) as (process, token), contextlib.ExitStack() as stack:
        wait_until_up(process)
        seen = until(lambda: complete_lab(token), deadline_s=GONE_S, what="the start of every program")
        namespaces = stack.enter_context(pinned(seen))
        process.kill()
        spared = 1 if how == "fork" else 0
        until(lambda: len(find_lab(token).pids) <= spared, deadline_s=GONE_S, what="the end of all but the fork")
        process.stdin.close()  # This ends the fork.
        wait_until_gone(token, namespaces)
        assert len(namespaces) == HOSTS + PARENT
    assert machine_state() == before


@pytest.mark.parametrize(("how", "code"), [("raise", 1), ("end", 0)])
def test_lab_is_removed_after_an_exception_and_after_a_normal_exit(how: str, code: int):
    before = machine_state()
    with creator(how) as (process, token):
        _out, errors = process.communicate(timeout=20)
    assert process.returncode == code
    assert (b"a bug in the bench" in errors) == (how == "raise")
    assert not find_lab(token).pids
    assert machine_state() == before


@pytest.mark.parametrize("place", ["outer", "inner"])
def test_lab_is_removed_when_its_namespace_process_is_killed(place: str):
    with creator("wait") as (process, token):
        wait_until_up(process)
        holders = sorted(pid for pid in find_lab(token).pids if is_namespace_holder(pid))
        os.kill(holders[0 if place == "outer" else 1], 9)
        until(lambda: find_lab(token).pids == {process.pid}, deadline_s=GONE_S, what="the end of all but the creator")


def is_namespace_holder(pid: int) -> bool:
    return b"trainingkit_lab.netlab.holder" in Path(f"/proc/{pid}/cmdline").read_bytes()
