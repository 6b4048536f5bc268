"""Launchers on loopback find out whether all of them have lost their replicas."""

import contextlib
import math
import queue
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from ranks import until
from trainingkit.cluster.channel import Channel
from trainingkit.launch.hosts import host_group
from trainingkit.launch.hosts.host_group import HostGroup
from trainingkit.launch.workers import stranded
from trainingkit.launch.workers.stranded import StrandedHosts

NAMES = ("first", "second", "third")
HOSTS = range(len(NAMES))
NEVER_S = 10**6


@pytest.fixture
def groups(monkeypatch):
    """Yield each host's group. No wait ends by a time limit, unless the test sets one."""
    monkeypatch.setattr(stranded, "GATHER_S", NEVER_S)
    monkeypatch.setattr(stranded, "SILENT_S", NEVER_S)
    monkeypatch.setattr(stranded, "POLL_S", 0.01)
    monkeypatch.setattr(host_group, "MAX_UNANSWERED_REPORTS", math.inf)  # These hosts report far more often.

    inboxes = [queue.Queue() for _ in HOSTS]
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as stack:

        def open_channel(connection, host):
            return stack.enter_context(contextlib.closing(Channel(connection, "127.0.0.1", inboxes[host])))

        channels = [[] for _ in HOSTS]
        for host in HOSTS[1:]:
            channels[host].append(open_channel(socket.create_connection(server.getsockname()), host))
            channels[0].append(open_channel(server.accept()[0], 0))
        yield [HostGroup(host, NAMES, channels[host], inboxes[host]) for host in HOSTS]


def hears_stranded(group, host):
    return group.publish("replacing")[host][0] == "stranded"


@pytest.mark.parametrize("slowest", [0, 2])
def test_all_hosts_agree_once_the_last_replacement_has_failed(groups, slowest):
    others = [host for host in HOSTS if host != slowest]
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(StrandedHosts(groups[host], HOSTS).wait_for_all) for host in others]
        until(lambda: all(hears_stranded(groups[slowest], host) for host in others), deadline_s=60, what="the reports")
        assert not any(wait.done() for wait in waits)
        assert StrandedHosts(groups[slowest], HOSTS).wait_for_all()
        assert all(wait.result() for wait in waits)


@pytest.mark.parametrize("training", [0, 2])
def test_no_host_waits_for_one_that_still_trains(groups, monkeypatch, training):
    monkeypatch.setattr(stranded, "SILENT_S", 0.2)
    others = [StrandedHosts(groups[host], HOSTS) for host in HOSTS if host != training]
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(StrandedHosts.wait_for_all, others)) == [False, False]


def test_no_host_waits_for_one_that_has_left(groups):
    groups[2].drop(0)
    assert not StrandedHosts(groups[0], HOSTS).wait_for_all()


def test_sigterm_ends_the_wait(groups):
    def stop_once_waiting():
        until(lambda: hears_stranded(groups[1], 0), deadline_s=60, what="the report")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    handler = signal.getsignal(signal.SIGTERM)
    host = StrandedHosts(groups[0], HOSTS)
    with ThreadPoolExecutor() as pool:
        pool.submit(stop_once_waiting)
        assert not host.wait_for_all()
    assert host.signal == "SIGTERM" and signal.getsignal(signal.SIGTERM) == handler
