"""How many lanes a sender chooses, and which addresses it also dials through a proxy. Nothing here sends a packet."""

from __future__ import annotations

import collections
import os

import pytest

from trainingkit.cluster.tunnel.forwarded import LATE_S, MIN_WINDOW_BYTES, LaneWindow, RoundTrip
from trainingkit.cluster.tunnel.lane_count import HUB_LANES, MAX_LANES, REVIEW_S, LaneCount, lane_limit
from trainingkit.cluster.tunnel.routes import find_routes


def settle(lanes_to_fill: int, *, shortest_s=0.06, reverse_queue_s=0.0, is_lossy=True, drift=0.0) -> list[int]:
    """Return the last counts of an hour on a link where each lane beyond `lanes_to_fill` adds 30 ms of queue."""
    count = LaneCount()
    values = []
    for review in range(18_000):
        now = review * REVIEW_S
        queue_s = 0.03 * max(0, count.value - lanes_to_fill)
        count.record_delay(now, queue_s - 12345 + drift * now)
        trip_s = shortest_s + queue_s + reverse_queue_s
        lost = review if is_lossy else 0
        count.update(now, retransmissions=lost, round_trip_s=trip_s, shortest_s=shortest_s, limit=MAX_LANES)
        values.append(count.value)
    return values[-100:]


@pytest.mark.parametrize("drift", [0.0, 5e-5, -5e-5])
@pytest.mark.parametrize("reverse_queue_s", [0.0, 0.2])
def test_lanes_fill_a_lossy_link_whatever_the_other_direction_and_the_clocks_do(reverse_queue_s, drift) -> None:
    values = settle(8, reverse_queue_s=reverse_queue_s, drift=drift)
    assert min(values) >= 6
    assert max(values) <= 14


@pytest.mark.parametrize("link", [{"is_lossy": False}, {"shortest_s": 0.0005}, {"reverse_queue_s": 2.0}])
def test_one_lane_serves_a_clean_a_local_or_a_bloated_link(link) -> None:
    assert set(settle(8, **link)) == {1}


def test_losses_from_one_lanes_own_queue_add_no_lanes() -> None:
    count = LaneCount()
    for review in range(100):
        overflows, phase = divmod(review, 11)
        now = review * REVIEW_S
        count.record_delay(now, 0.01 * phase)
        count.update(now, retransmissions=overflows, round_trip_s=0.06 + 0.01 * phase, shortest_s=0.06, limit=MAX_LANES)
        assert count.value == 1


@pytest.mark.parametrize(
    ("socket_s", "tunnel_s", "is_forwarded"),
    [(0.0001, 0.06, True), (0.0001, 0.002, False), (0.06, 0.065, False), (0.5, 0.6, False)],
)
def test_a_path_is_forwarded_if_the_socket_sees_little_of_it(socket_s, tunnel_s, is_forwarded) -> None:
    round_trip = RoundTrip()
    for start, delay_s in enumerate((tunnel_s + 0.3, tunnel_s, tunnel_s + 0.1)):
        round_trip.record_request(start)
        round_trip.record_answer(start + delay_s)
    assert round_trip.is_forwarded(socket_s) == is_forwarded


@pytest.mark.parametrize("bytes_per_s", [2e5, 2e6, 2e7])
def test_a_window_fills_its_lane_and_leaves_little_in_the_forwarder(bytes_per_s) -> None:
    trip_s = 0.06
    window = LaneWindow()
    confirmations = collections.deque()
    now = free_at = sent = 0.0
    while now < 20:
        while window.room_bytes > 0:
            size = max(window.room_bytes, 16 << 10)
            window.record_batch(now, size)
            free_at = max(free_at, now) + size / bytes_per_s
            confirmations.append(free_at + trip_s)
            sent += size
        now = confirmations.popleft()
        window.record_delivery(now, trip_s)
    assert sent > 0.9 * 20 * bytes_per_s
    assert window.size <= max(MIN_WINDOW_BYTES, 3 * (trip_s + LATE_S) * bytes_per_s)


def test_hosts_share_the_hubs_lanes() -> None:
    assert all(1 <= (hosts - 1) * lane_limit(hosts) <= HUB_LANES for hosts in range(2, 65))


@pytest.mark.parametrize(
    ("host", "no_proxy", "is_proxied"),
    [
        ("203.0.113.5", "", True),
        ("127.0.0.2", "", False),
        ("203.0.113.5", "*", False),
        ("10.1.2.3", "example.org, 10.0.0.0/8", False),
        ("110.1.2.3", "10.1.2.3", True),
        ("2001:db8::1", "[2001:db8::1]", False),
        ("GPU.example.org", ".example.org", False),
        ("gpu.example.org", "example.org:29400", False),
        ("gpu.example.org", "example.org:80,ample.org", True),
    ],
)
def test_no_proxy_exempts_domains_and_subnets(monkeypatch, host, no_proxy, is_proxied) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:3128")
    monkeypatch.setenv("no_proxy", no_proxy)
    assert [route.proxy for route in find_routes([(host, 29400)])] == (["", "https"] if is_proxied else [""])
