"""What limits a run on invited hosts, the change that helps most, and how `status` and the report show the hosts.

The expected gains are calculated by hand. A hub that sums for N - 1 others receives and then sends N - 1 messages.
"""

from __future__ import annotations

import re
import time

import pytest
from report_runs import event, make_run, start, step

from trainingkit.cli.status import status
from trainingkit.core.exchange_plan import Traffic, plan_exchange
from trainingkit.core.records import writer_id
from trainingkit.core.topology import Host, Topology
from trainingkit.report import read_run, render
from trainingkit.report.diagnosis import RankWork, diagnose
from trainingkit.report.status import read_status

MB, FAST = 10**6, 125e6


def make_traffic(*links, message_bytes=MB, reachable=False, latency_s=0.0, **options):
    """Each link is an upload and a download rate. Host 0 is the hub. Many buckets let both directions overlap."""
    hosts = tuple(Host(f"h{n}", (n,), *link, reachable or n == 0) for n, link in enumerate(links))
    return Traffic(plan_exchange(Topology(hosts, 0, latency_s), **options), message_bytes, buckets=1000)


def test_a_slow_hub_uplink_is_named_and_a_faster_hub_is_advised():
    traffic = make_traffic(*[(MB, 5 * MB)] * 9)
    found = diagnose(traffic, [RankWork(8, 1.0)] * 9, 1.0 + 8.0)
    assert (found.limit, found.host) == ("upload", "h0") and "(8 Mbit/s)" in found.reason and "89%" in found.reason
    assert found.gain == pytest.approx(9.0 / (1.0 + 1.0), rel=0.01)  # Each member's own uplink remains.
    assert found.advice == "A hub with a link of 1 Gbit/s would train about 4.5 times as fast."


def test_a_members_downlink_is_named_and_the_advice_concerns_that_host():
    traffic = make_traffic((FAST, FAST), (FAST, FAST), (MB, MB / 9))
    found = diagnose(traffic, [RankWork(8, 1.0)] * 3, 1.0 + 9.0)
    assert (found.limit, found.host) == ("download", "h2") and found.advice.startswith("Connecting h2 with")
    assert found.gain == pytest.approx(10.0, rel=0.03)


def test_a_larger_batch_is_advised_if_all_members_have_slow_links():
    traffic = make_traffic((FAST, FAST), *[(MB, MB)] * 3, message_bytes=4 * MB)
    found = diagnose(traffic, [RankWork(4, 1.0)] * 4, 1.0 + 4.0)
    assert found.limit == "upload" and found.advice.startswith("A batch of 32 samples (batch.global)")
    assert found.gain == pytest.approx(2 * 5.0 / 6.0, rel=0.01)


def test_too_few_samples_are_the_limit_if_workers_idle():
    work = [RankWork(1, 1.0)] * 2 + [RankWork(0, 0.0)] * 2
    found = diagnose(make_traffic(*[(FAST, FAST)] * 4, message_bytes=10), work, 1.0)
    assert found.limit == "samples" and "2 samples for 4 workers" in found.reason
    assert found.advice.startswith("A batch of 4 samples") and found.gain == pytest.approx(2.0)


def test_one_more_host_is_advised_if_computation_is_the_limit():
    found = diagnose(make_traffic(*[(FAST, FAST)] * 3, message_bytes=10), [RankWork(8, 2.0)] * 3, 2.0)
    assert found.limit == "computation" and found.advice == "One more host like h2 would train about 33% faster."


def test_balancing_is_advised_for_equal_shares_on_unequal_hosts():
    work = [RankWork(10, 1.0), RankWork(10, 4.0)]
    found = diagnose(make_traffic(*[(FAST, FAST)] * 2, message_bytes=10), work, 4.0, is_balanced=False)
    assert 'balance = "auto"' in found.advice and found.gain == pytest.approx(4.0 / 1.6)


def test_an_unmeasured_link_is_judged_by_the_wait_and_compression_is_advised():
    found = diagnose(make_traffic(*[(None, None)] * 2, compressed=False), [RankWork(8, 1.0)] * 2, 1.0 + 15.0)
    assert (found.limit, found.host) == ("network", None) and "sync.codec" in found.advice
    assert found.gain == pytest.approx(16.0 / (1.0 + 15.0 / 7.5), rel=0.01)


def test_a_long_delay_is_not_blamed_on_a_link():
    traffic = make_traffic(*[(FAST, FAST)] * 3, latency_s=0.5)
    found = diagnose(traffic, [RankWork(8, 1.0)] * 3, 2.0)
    assert found.limit == "network" and "delay" in found.reason and "batch.global" in found.advice


def test_a_link_is_not_blamed_for_a_wait_that_the_run_does_not_have():
    assert diagnose(make_traffic(*[(MB, MB)] * 3), [RankWork(8, 1.0)] * 3, 1.05).limit == "computation"


def test_no_change_is_advised_for_a_small_gain():
    found = diagnose(make_traffic(*[(FAST, FAST)] * 32, message_bytes=10), [RankWork(64, 1.0)] * 32, 1.0)
    assert (found.gain, found.advice) == (1.0, "No single change would gain more than 5%.")


def hosts_event(work, **more):
    traffic = make_traffic(*[(MB, 5 * MB)] * 3).to_table()
    return event(5, "hosts", "Noted.", detail={"traffic": traffic, "work": work, "samples": 16, "step_s": 3.0} | more)


def outsider(number, kind, name, **more):
    return event(number, kind, f"{name} {number}", detail={"hosts": [name], "reason": "of <its> link"} | more)


def test_status_and_report_show_roles_shares_links_and_the_limit(tmp_path, capsys):
    resume = event(2, "resume", detail={"continues": True})
    changes = [outsider(1, "spare", "old"), resume, outsider(3, "spare", "h2"), outsider(4, "join", "h2")]
    changes += [outsider(4, "spare", "h3"), outsider(4, "excluded", "h4"), outsider(4, "spare", "h1", is_partial=True)]
    summary = hosts_event([[8, 1.0, 0.0], [4, 1.0, 0.0], [4, 1.0, 0.0]])
    run = make_run(tmp_path / "run", {0: [start(0, 3), step(5), *changes, summary]})
    status(run.root)
    table, sentences = capsys.readouterr().out.split("\n\n")[1:]
    assert [re.split("  +", line) for line in table.splitlines()] == [
        ["HOST", "ROLE", "SAMPLES", "UP", "DOWN"],
        ["h0", "hub, owner", "50%", "8 Mbit/s", "40 Mbit/s"],
        ["h1", "member", "25%", "8 Mbit/s", "40 Mbit/s"],
        ["h2", "member", "25%", "8 Mbit/s", "40 Mbit/s"],
        ["h3", "spare", "0%", "-", "-"],
        ["h4", "excluded", "0%", "-", "-"],
    ]
    page = render(read_run(run))
    assert "h3 is a spare, because of <its> link." in sentences and "h4 is excluded, because of &lt;its&gt;" in page
    assert all("The uplink of h0 (8 Mbit/s) limits the run." in text for text in (sentences, page))
    assert "<td>hub, owner</td><td>50%</td>" in page and "Noted." not in page


@pytest.mark.parametrize(("ranks", "shares"), [(3, [0.5, 0.25, 0.25]), (1, [None] * 3)])
def test_fixed_shares_come_from_the_step_records_once_all_have_arrived(tmp_path, ranks, shares):
    tokens = (200, 100, 100)
    records = {n: [start(n, 3), *(step(each, tokens=tokens[n]) for each in (3, 4, 5))] for n in range(ranks)}
    found = read_status(make_run(tmp_path / "run", records | {0: [*records[0], hosts_event([])]}))
    assert [host.share for host in found.host_shares] == shares and (found.diagnosis is None) == (ranks == 1)


def test_a_damaged_summary_is_left_out(tmp_path):
    run = make_run(tmp_path / "run", {0: [start(0, 3), step(5), hosts_event([[1]], traffic={})]})
    assert read_status(run).host_shares == ()


def test_a_scripts_latest_shares_are_shown_without_the_other_hosts_records(tmp_path):
    old, new = (event(n, "hosts", detail={"shares": each}) for n, each in ((4, [1, 0, 0]), (8, [0.5, 0.125, 0.375])))
    run = make_run(tmp_path / "run", {0: [start(0, 3), old, hosts_event([], samples=0), step(8), new]})
    assert [host.share for host in read_status(run).host_shares] == [0.5, 0.125, 0.375]


def test_a_trainer_script_is_advised_to_change_its_own_batch_argument(tmp_path):
    traffic = make_traffic(*[(FAST, FAST)] * 2, latency_s=1.0).to_table()
    records = [hosts_event([[0.5, 1.0, 0.0]] * 2, traffic=traffic), event(8, "hosts", detail={"shares": [0.5, 0.5]})]
    found = read_status(make_run(tmp_path / "run", {0: [start(0, 2), step(8), *records]}))
    assert found.diagnosis.limit == "network" and "batch.global" not in found.diagnosis.advice
    assert found.diagnosis.advice.startswith("A batch of 32 samples (a new run with twice the gradient_accumulation")


def test_an_unbalanced_trainer_script_is_advised_to_balance(tmp_path):
    traffic = make_traffic(*[(FAST, FAST)] * 2, message_bytes=10).to_table()
    summary = hosts_event([[0.5, 0.5, 0.0], [0.5, 3.0, 0.0]], traffic=traffic)
    shares = event(8, "hosts", detail={"shares": [0.5, 0.5], "is_balanced": False})
    found = read_status(make_run(tmp_path / "run", {0: [start(0, 2), step(8), summary, shares]}))
    assert 'balance = "auto"' in found.diagnosis.advice


def test_hosts_with_the_same_name_are_told_apart_by_rank(tmp_path):
    hosts = tuple(Host(name, (rank,), MB, MB, True) for rank, name in enumerate(["vm", "lab", "vm"]))
    summary = hosts_event([[4, 1.0, 0.0]] * 3, traffic=Traffic(plan_exchange(Topology(hosts, 0)), MB).to_table())
    found = read_status(make_run(tmp_path / "run", {0: [start(0, 3), step(5), summary]}))
    assert [host.name for host in found.host_shares] == ["vm (rank 0)", "lab", "vm (rank 2)"]


@pytest.mark.parametrize(
    ("has_left", "delay_s", "state"),
    [(True, 1, "waiting"), (False, 1, "training"), (True, -1, "training")],
    ids=["this host", "another host", "recalled"],
)
def test_a_host_is_waiting_as_soon_as_it_becomes_a_spare(tmp_path, monkeypatch, has_left, delay_s, state):
    monkeypatch.setattr("trainingkit.core.run_index.is_active", lambda _: True)
    last = step(5, time_s=time.time(), step_s=3600.0)
    spare = event(5, "spare", "h1 is a spare.", time_s=last.time_s + delay_s, detail={"has_left": has_left})
    assert read_status(make_run(tmp_path / "run", {0: [start(), last, spare]})).state == state


@pytest.mark.parametrize("rank_0_delay_s", [-0.5, 0.5], ids=["rank 0 first", "spare first"])
@pytest.mark.parametrize("later_steps", [0, 1])
@pytest.mark.parametrize(("own_rank", "state"), [(0, "training"), (1, "waiting")])
def test_only_the_spare_is_waiting_after_records_were_exchanged(
    tmp_path, monkeypatch, own_rank, state, later_steps, rank_0_delay_s
):
    monkeypatch.setattr("trainingkit.core.run_index.is_active", lambda _: True)
    now_s, records = time.time(), {}
    for rank, delay_s in enumerate([rank_0_delay_s, 0]):
        writer = writer_id(tmp_path / "run") if rank == own_rank else "other"
        spare = event(5, "spare", "h1 is a spare.", time_s=now_s + 1 + delay_s, detail={"has_left": rank == 1})
        records[rank] = [start(rank, 2, writer=writer), step(5, time_s=now_s, step_s=3600.0), spare]
    records[0] += [step(6, time_s=now_s + 2, step_s=3600.0)] * later_steps
    assert read_status(make_run(tmp_path / "run", records)).state == state


def test_a_new_spare_is_listed_once_and_the_others_share_its_samples(tmp_path):
    summary = hosts_event([[6, 1.0, 0.0], [2, 1.0, 0.0], [2, 1.0, 0.0]])
    records = {rank: [start(rank, 3), step(5), outsider(5, "spare", "h1", has_left=rank == 1)] for rank in range(3)}
    records[0].append(summary)
    shares = read_status(make_run(tmp_path / "run", records)).host_shares
    assert [(host.name, host.share) for host in shares] == [("h0", 0.75), ("h2", 0.25), ("h1", 0.0)]
