"""`join` retries network failures with backoff for a stated time, and never retries bad input."""

import contextlib
import queue
from pathlib import Path

import pytest

from support.clocks import ManualTime
from support.mock_hub import NAME, mock_hub
from support.ports import reserve_port
from trainingkit.cluster.network import Address
from trainingkit.cluster.tunnel.tunnel import Tunnel
from trainingkit.core.errors import ClusterError, ConfigError, ModelError
from trainingkit.launch.hosts import retry
from trainingkit.launch.hosts.access import joining_host
from trainingkit.launch.hosts.lobby import LobbyClosed
from trainingkit.launch.hosts.retry import JoinRetry
from trainingkit.launch.sharing.shared_data import DownloadInterrupted
from trainingkit.models.model_folder import model_folder


@pytest.fixture
def clock(monkeypatch):
    """Replace the retry module's `time` with a manual clock."""
    monkeypatch.setattr(retry, "time", clock := ManualTime())
    return clock


def test_delays_double_up_to_a_cap_until_the_stated_limit(clock, capsys):
    backoff, times = JoinRetry.from_overrides(["membership.wait_s=100", "data.path=a"]), []
    closed = LobbyClosed("Closed.", next_step="Join again.")
    for _ in range(8):
        backoff.wait_or_raise(closed)
        times.append(clock.monotonic())
    assert times == [1, 3, 7, 15, 31, 61, 91, 100]
    assert capsys.readouterr().out.count("Closed. Retrying in") == 8
    with pytest.raises(ClusterError, match=r"--set membership\.wait_s"):
        backoff.wait_or_raise(closed)


@pytest.mark.parametrize(("overrides", "limit_s"), [([], 180), (["membership.wait_s=3600"], 3600)])
def test_host_without_any_contact_waits_three_minutes_unless_told_otherwise(clock, overrides, limit_s):
    countdown = retry.Countdown(JoinRetry.from_overrides(overrides).no_contact_s)
    clock.sleep(limit_s - 1)
    countdown.tick()
    clock.sleep(1)
    with pytest.raises(ClusterError, match="may have finished"):
        countdown.tick()


def test_a_download_that_makes_progress_is_retried_past_the_limit(clock):
    backoff = JoinRetry(5)
    for _ in range(20):
        backoff.wait_or_raise(DownloadInterrupted("Reset.", made_progress=True))
    assert clock.monotonic() == 20


def test_long_join_attempt_resets_the_retry_deadline(clock, capsys):
    backoff = JoinRetry(3600)
    for _ in range(3):
        backoff.wait_or_raise(LobbyClosed("Closed."))
        clock.sleep(4000)
    assert capsys.readouterr().out.count("Retrying in") == 3


def test_join_retries_hub_outages_but_not_unknown_models(clock, monkeypatch, tmp_path):
    with mock_hub(monkeypatch, tmp_path), pytest.raises(ModelError) as unknown:
        model_folder(Path("acme/unknown"))
    with pytest.raises(ModelError):
        JoinRetry(5).wait_or_raise(unknown.value)
    with pytest.raises(ModelError) as unreachable:  # the mock's port is closed now
        model_folder(Path(NAME))
    JoinRetry(5).wait_or_raise(unreachable.value)
    assert clock.monotonic() == 1


def test_connection_retries_stop_at_the_timeout():
    address = Address("127.0.0.1", reserve_port())
    with joining_host(address, timeout_s=0) as access, pytest.raises(ClusterError, match="Cannot connect"):
        access.connect()


@pytest.mark.long
def test_wrong_secret_is_reported_on_connect_and_on_reconnect():
    address, events = Address("127.0.0.1", reserve_port()), queue.SimpleQueue()
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(contextlib.closing(Tunnel.host(address)))
        stack.callback(Tunnel.join(first.invitation, on_event=events.put).close)
        first.close()
        stack.callback(Tunnel.host(address, secret=bytes(32)).close)
        while "secret is wrong" not in events.get(timeout=60).text:
            pass
        with pytest.raises(ConfigError, match="secret is wrong"):
            Tunnel.join(first.invitation)
