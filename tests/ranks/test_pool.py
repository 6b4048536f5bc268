"""The worker pool isolates runs, injects faults, reports the first failure and leaves no process behind."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from multiprocessing.connection import Connection, wait
from pathlib import Path

import psutil
import pytest

from ranks import Context, DeadlineExpired, Fault, InjectedFault, Pool, RankFailed, until
from ranks.pidfd import pidfd_open
from ranks.worker import RETIRE_THREADS
from support.process_state import wait_until_blocked

MARKER = "RANKS_POOL_TEST"


def total(context: Context, factor: float) -> float:
    """Trigger the faults of step 0, and return the sum of `factor * (rank + 1)` over all ranks."""
    import torch
    import torch.distributed as dist

    context.at_step(0)
    value = torch.tensor([factor * (context.rank + 1)])
    dist.all_reduce(value, group=context.group)
    return float(value)


def own_state(context: Context) -> tuple[int, str | None, bool, float, int]:
    """Leave state behind. Return the pid, $GIVEN, whether a stale file existed, a random value and thread count."""
    import torch

    os.chdir(context.tmp)
    os.environ["LEFT_BEHIND"] = "yes"
    left = (context.tmp / "seen").exists()
    (context.tmp / "seen").write_text("x")
    return os.getpid(), os.environ.get("GIVEN"), left, float(torch.rand(())), torch.get_num_threads()


def read_environment(context: Context) -> tuple[str | None, str | None]:
    return os.environ.get("LEFT_BEHIND"), os.environ.get("GIVEN")


def talk_over_store(context: Context) -> bytes:
    context.store.set(f"from-{context.rank}", str(context.rank))
    return context.store.get(f"from-{(context.rank + 1) % context.world_size}")


def fail_quietly(context: Context) -> None:
    """Print a line, and raise on rank 1 while the other ranks wait in an all-reduce."""
    print("a word before the end")
    if context.rank == 1:
        raise ValueError("the real cause")
    total(context, 1.0)


def outlive_a_peer(context: Context) -> str:
    """Trigger the faults of step 3, and report whether an all-reduce then finds a peer missing."""
    import torch
    import torch.distributed as dist

    context.at_step(3)
    try:
        dist.all_reduce(torch.zeros(1))
    except RuntimeError:
        return "peer lost"
    return "all there"


def hang_on_rank_0(context: Context) -> None:
    if context.rank == 0:
        for number in (signal.SIGUSR1, signal.SIGUSR2):  # as a Kit does
            signal.signal(number, lambda *_: None)
        signal.pause()


def exit_on_rank_1(context: Context) -> None:
    if context.rank == 1:
        os._exit(7)


def return_unpicklable(context: Context) -> object:
    return lambda: None


def catch_interrupt(context: Context) -> str:
    try:
        context.at_step(1)
    except KeyboardInterrupt:
        return "interrupted"
    return "ran"


@pytest.mark.parametrize("world_size", [1, 2, 3, 4, 8])
def test_all_reduce_sums_over_pool_ranks(pool: Pool, world_size: int) -> None:
    assert pool.run(total, world_size, 2.0) == [world_size * (world_size + 1.0)] * world_size


def fail_in_teardown(context: Context) -> None:
    import torch.distributed as dist

    dist.destroy_process_group = lambda: os._exit(1)


def test_a_failed_teardown_does_not_affect_the_next_run(pool: Pool) -> None:
    pool.run(fail_in_teardown, 2)
    assert pool.run(total, 2, 1.0) == [3.0, 3.0]


def _leak_threads(context: Context, count: int) -> int:
    for _ in range(count):
        threading.Thread(target=threading.Event().wait, daemon=True).start()
    return os.getpid()


def test_a_worker_with_leaked_threads_is_replaced(pool: Pool) -> None:
    assert pool.run(_leak_threads, 1, RETIRE_THREADS) != pool.run(_leak_threads, 1, 0)


def test_pool_reuses_its_processes(pool: Pool) -> None:
    pool.run(total, 4, 1.0)
    before = set(pool.pids())
    for _ in range(5):
        pool.run(total, 4, 1.0)
    assert set(pool.pids()) == before


@pytest.mark.slow
@pytest.mark.alone
def test_reused_pool_starts_quickly(pool: Pool) -> None:
    pool.run(total, 4, 1.0)
    times = []
    for _ in range(5):
        start = time.monotonic()
        pool.run(total, 4, 1.0)
        times.append(time.monotonic() - start)
    assert min(times) < 0.3


def test_pool_runs_are_isolated(pool: Pool) -> None:
    first = pool.run(own_state, 1, env={"GIVEN": "1"})[0]
    second = pool.run(own_state, 1, env={"GIVEN": "2"})[0]
    assert first[0] == second[0]
    assert (first[1], second[1]) == ("1", "2")
    assert not first[2] and not second[2]
    assert first[3] == second[3]
    assert first[4] == second[4] == 1
    assert pool.run(read_environment, 1) == [(None, None)]


def test_ranks_share_a_store(pool: Pool) -> None:
    assert pool.run(talk_over_store, 3) == [b"1", b"2", b"0"]


def test_pool_reports_the_root_cause_instead_of_peer_connection_errors(pool: Pool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(fail_quietly, 3)
    error = caught.value
    assert error.rank == 1
    assert "ValueError: the real cause" in error.traceback
    assert "in fail_quietly" in error.traceback
    lines = str(error).splitlines()
    assert lines[0] == f"rank 1 failed first in {__name__}.fail_quietly:"
    assert "a word before the end" in str(error)
    assert next(iter(error.failures)) == 1
    assert pool.run(total, 3, 1.0) == [6.0] * 3


def test_killed_rank_is_reported_with_its_signal(pool: Pool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(total, 3, 1.0, faults=[Fault(2, 0, "kill")])
    assert caught.value.rank == 2
    assert caught.value.died == {2: signal.SIGKILL}
    assert str(caught.value).startswith("rank 2 was ended by SIGKILL")


def test_results_of_surviving_ranks_are_kept(pool: Pool) -> None:
    with pytest.raises(RankFailed) as caught:
        pool.run(outlive_a_peer, 2, faults=[Fault(0, 3, "term")])
    assert caught.value.died == {0: signal.SIGTERM}
    assert caught.value.results == {1: "peer lost"}


def test_exit_code_is_reported(pool: Pool) -> None:
    with pytest.raises(RankFailed, match="rank 1 left with exit code 7") as caught:
        pool.run(exit_on_rank_1, 2, grace_s=0.2)
    assert caught.value.exited == {1: 7}


def test_injected_raise_names_rank_and_step(pool: Pool) -> None:
    with pytest.raises(RankFailed, match="injected fault on rank 1 at step 0") as caught:
        pool.run(total, 2, 1.0, faults=[Fault(1, 0, "raise")])
    assert InjectedFault.__name__ in caught.value.traceback


def test_injected_sigint_interrupts_the_rank_function(pool: Pool) -> None:
    assert pool.run(catch_interrupt, 2, faults=[Fault(1, 1, "int")]) == ["ran", "interrupted"]


def test_slow_fault_delays_the_rank(pool: Pool) -> None:
    start = time.monotonic()
    pool.run(total, 2, 1.0, faults=[Fault(1, 0, "slow", seconds=0.3)])
    assert time.monotonic() - start >= 0.3


@pytest.fixture
def settled(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Delay the next run's deadline until rank 1 has answered or stopped, and rank 0 is blocked."""
    pool.run(total, 2, 1.0)
    first, second = map(psutil.Process, pool.pids()[:2])

    def late_wait(connections: list[Connection], timeout: float) -> list[object]:
        monkeypatch.undo()
        until(lambda: connections[1].poll() or second.status() == psutil.STATUS_STOPPED, deadline_s=60, what="rank 1")
        wait_until_blocked(first.pid)
        return wait(connections, timeout)

    monkeypatch.setattr("ranks.pool.wait", late_wait)


def test_deadline_shows_the_stacks(pool: Pool, settled: None) -> None:
    with pytest.raises(DeadlineExpired) as caught:
        pool.run(hang_on_rank_0, 2, deadline_s=0.5)
    assert set(caught.value.stuck) == {0}
    assert "in hang_on_rank_0" in caught.value.stuck[0]
    assert "ranks [0] did not come back within 0.5 s" in str(caught.value)


def test_deadline_error_names_a_stopped_rank(pool: Pool, settled: None) -> None:
    with pytest.raises(DeadlineExpired, match=r"ranks \[1\] were stopped \(SIGSTOP\)") as caught:
        pool.run(total, 2, 1.0, faults=[Fault(1, 0, "stop")], deadline_s=0.7)
    assert "in all_reduce" in caught.value.stuck[0]
    assert pool.run(total, 2, 1.0) == [3.0, 3.0]


def test_a_worker_that_died_while_idle_is_replaced(pool: Pool) -> None:
    pool.run(total, 2, 1.0)
    victim = pool.pids()[0]
    watch = pidfd_open(victim)
    os.kill(victim, signal.SIGKILL)
    assert wait([watch], 5.0), "the worker did not end"
    os.close(watch)
    assert pool.run(total, 2, 1.0) == [3.0, 3.0]
    assert victim not in pool.pids()


def test_invalid_pool_calls_are_refused(pool: Pool) -> None:
    with pytest.raises(ValueError, match="define it at module level"):
        pool.run(lambda context: None, 2)
    with pytest.raises(ValueError, match="the pool has 1 to 8 ranks"):
        pool.run(total, 9, 1.0)
    with pytest.raises(RankFailed, match="pickle"):
        pool.run(return_unpicklable, 1)


INNER = """
    import os, signal
    from pathlib import Path
    import pytest
    from ranks import Fault, Pool

    @pytest.fixture(scope="session")
    def pool():
        pool = Pool(preload=["torch.distributed"])
        yield pool
        pool.close()

    def note(context):
        (Path(os.environ["NOTES"]) / str(os.getpid())).touch()

    def wait(context):
        note(context)
        signal.pause()

    def test_runs(pool):
        pool.run(note, 3)

    def test_waits(pool):
        pool.run(wait, 2)
"""


def _start_inner_pytest(folder: Path, test: str) -> subprocess.Popen[bytes]:
    (folder / "test_inner.py").write_text(textwrap.dedent(INNER))
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", f"--rootdir={folder}", "-k", test]
    path = os.pathsep.join([str(Path(__file__).parents[1]), *filter(None, [os.environ.get("PYTHONPATH")])])
    environment = os.environ | {"PYTHONPATH": path, "NOTES": str(folder), MARKER: str(folder), "TMPDIR": str(folder)}
    with open(folder / "output", "wb") as output:
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)


def _find_leftover_pids(folder: Path) -> list[int]:
    left = []
    for process in psutil.process_iter():
        try:
            if process.environ().get(MARKER) == str(folder):
                left.append(process.pid)
        except psutil.Error, OSError:
            continue
    return left


def _read_worker_pids(folder: Path) -> list[int]:
    return [int(path.name) for path in folder.iterdir() if path.name.isdigit()]


@pytest.mark.parametrize("end", [None, signal.SIGINT, signal.SIGKILL])
@pytest.mark.long
def test_no_pool_process_outlives_the_pytest_session(tmp_path: Path, end: signal.Signals | None) -> None:
    session = _start_inner_pytest(tmp_path, "test_runs" if end is None else "test_waits")
    try:
        if end is not None:
            until(lambda: len(_read_worker_pids(tmp_path)) == 2, deadline_s=40, what="the inner workers")
            session.send_signal(end)
        code = session.wait(40)
    finally:
        session.kill()
        session.wait()
    expected = {None: 0, signal.SIGINT: 2, signal.SIGKILL: -signal.SIGKILL}[end]
    assert code == expected, (tmp_path / "output").read_text()
    assert len(_read_worker_pids(tmp_path)) == (3 if end is None else 2)
    until(lambda: not _find_leftover_pids(tmp_path), deadline_s=5, what="the end of all children")
