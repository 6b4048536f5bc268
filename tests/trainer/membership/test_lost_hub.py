"""A host whose hub is gone for good continues from the snapshot that it wrote alone."""

from __future__ import annotations

import signal

import pytest

from support.elastic_runs import ENDLESS, INT4, Hosts, check_each_sample_once, final_weights, settings


@pytest.mark.parametrize(
    "codec", [pytest.param(INT4, marks=pytest.mark.long), pytest.param(f"every(3)|{INT4}", marks=pytest.mark.slow)]
)
def test_surviving_host_saves_and_resumes_alone_after_losing_the_tunnel_hub(hosts: Hosts, codec: str) -> None:
    overrides = settings(*ENDLESS, "snapshot.every=100000", f"sync.codec={codec}")
    hosts.start(0, "train", "job.toml", *overrides, "--hosts", "2", "--invite", "--listen", "127.0.0.1:0")
    hosts.start(1, "join", hosts.expect(0, r"trainingkit join (tk\S+)\s")[1], "--allow-code")
    hosts.expect(1, r"step +7/")
    hosts.signal(0, signal.SIGSTOP)  # Otherwise the agent might outlive the worker, and report that it has ended.
    hosts.commands[0].kill()
    saved = int(hosts.expect(1, r"Step (\d+) is saved on this host")[1])
    hosts.commands[1].kill()
    assert final_weights(hosts.run(1))[0] == saved >= 7
    hosts.start(1, "resume", "runs/job", *settings(f"run.steps={saved + 3}"))
    hosts.finish(0, 1)
    assert int(hosts.expect(1, r"step +(\d+)/")[1]) == saved + 1
    if codec == INT4:  # Local steps lose what the hub has trained since the last round.
        assert check_each_sample_once([hosts.run(1)])[saved:] == [1, 1, 1]
