"""A host that is lost between the lobby and the first step does not end the run, but a worker's own error does."""

import contextlib
import signal

import pytest

from ranks import failpoints, until
from support.elastic_runs import DEADLINE_S, Hosts, check_each_sample_once, settings

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)


def start_both(hosts, folder, span, failpoint, *overrides):
    """Start two invited hosts. Return the invitation and the second one's failpoints once it waits at `failpoint`."""
    hosts.start(0, "train", "job.toml", "--hosts", span, "--listen", "127.0.0.1:0", *settings(*overrides))
    invitation = hosts.expect(0, r"trainingkit join (\S+)\s")[1]
    points = failpoints.Failpoints(folder / "failpoints")
    points.arm(failpoint)
    hosts.start(1, "join", invitation, "--allow-code", env={failpoints.VARIABLE: str(points.folder)})
    until(lambda: points.waiting_pid(failpoint), deadline_s=DEADLINE_S, what=failpoint)
    return invitation, points


@pytest.mark.long
@pytest.mark.parametrize(
    ("span", "failpoint"), [("1:2", "worker.start"), ("1:2", "worker.loaded"), ("2:2", "worker.loaded")]
)
def test_run_starts_again_after_a_host_is_killed_before_the_first_step(hosts, tmp_path, span, failpoint):
    """The workers have not met at "worker.start". They have at "worker.loaded", but cannot regroup yet."""
    invitation, _ = start_both(hosts, tmp_path, span, failpoint, "membership.start_s=600")
    hosts.signal(1, signal.SIGKILL)
    remaining = [0]
    if span == "2:2":
        hosts.expect(0, "Waiting up to")
        hosts.start(2, "join", invitation, "--allow-code")
        remaining.append(2)
    hosts.finish(0, *remaining)
    assert check_each_sample_once([hosts.run(host) for host in remaining]) == [len(remaining)] * 12


@pytest.mark.long
def test_error_before_the_first_step_fails_the_start_on_all_hosts(hosts, tmp_path):
    _, points = start_both(hosts, tmp_path, "1:2", "worker.start", "membership.start_s=600")
    (tmp_path / "h1/elastic_models.py").write_text("raise MemoryError('no room on the second host')")
    points.release("worker.start")
    for command in hosts.commands.values():
        end = command.wait(DEADLINE_S)
        assert end.code != 0 and "no room on the second host" in end.stderr, hosts.output()
        assert "step 1/" not in end.stdout
