"""What the first host of an open run shows about a friend, and about its own address."""

import contextlib

import pytest

from ranks.polling import until
from support.elastic_runs import (
    settings,
)
from support.open_runs import INVITATION, STEPS, TWO_STEPS
from trainingkit.cluster.tunnel.invitation import Invitation
from trainingkit.cluster.tunnel.tunnel import Tunnel
from trainingkit.report.status import read_status


@pytest.mark.long
def test_first_host_shows_a_loading_friend_and_keeps_its_public_address_when_extended(open_run):
    open_run.invite(grace_s=60)
    open_run.expect(0, TWO_STEPS)
    run = open_run.hosts.run(0)
    with contextlib.closing(Tunnel.join(Invitation.parse(open_run.invitation))):
        until(lambda: "still loading: 1 more host" in read_status(run).message, deadline_s=120, what="the status")
    open_run.join(1)
    open_run.expect(0, "has connected. It trains once")
    until(lambda: not run.arrivals.exists(), deadline_s=120, what="the end of the loading")
    open_run.finish(0, 1)
    open_run.start(0, "resume", str(run.root), "--invite", *settings(f"run.steps={2 * STEPS}"))
    extended = Invitation.parse(open_run.hosts.expect(0, INVITATION)[1])
    assert extended.address == open_run.router.address
    assert extended.secret != Invitation.parse(open_run.invitation).secret
