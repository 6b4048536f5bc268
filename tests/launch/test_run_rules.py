"""The rules that the options of a run resolve to, as docs/reference/hosts.md states them."""

import json
from dataclasses import asdict

import pytest

from trainingkit.cluster.channel import parse_body
from trainingkit.cluster.network import Address
from trainingkit.config.recipe import load_recipe
from trainingkit.launch.hosts.host_record import HostOptions
from trainingkit.launch.hosts.invitations import InviteOptions
from trainingkit.launch.hosts.offer import Offer
from trainingkit.launch.hosts.rules import Quorum, RunRules, resolve_job_rules, resolve_rules

LISTEN = Address("127.0.0.1", 0)
OPEN = HostOptions(1, LISTEN, invite=InviteOptions())
INVITED = HostOptions(3, LISTEN, invite=InviteOptions())
TRUSTED = HostOptions(3, LISTEN)
RANGE = HostOptions(4, LISTEN, min_hosts=2)
RESTART = "membership.on_failure=restart"


def recipe_with(*settings):
    return load_recipe("quickstart", ["workers=1", *settings])


@pytest.mark.parametrize(
    ("options", "settings", "expected"),
    [
        (OPEN, [], RunRules(Quorum.ANY, 64, min_hosts=1)),
        (OPEN, ["data.per_host=true"], RunRules(Quorum.MAJORITY, 64, min_hosts=1)),
        (OPEN, [RESTART], RunRules(Quorum.ALL, 2)),
        (INVITED, [], RunRules(Quorum.MAJORITY, 3)),
        (INVITED, [RESTART], RunRules(Quorum.ALL, 3)),
        (INVITED, ["parallel.auto=true"], RunRules(Quorum.ALL, 3)),
        (TRUSTED, [], RunRules(Quorum.ALL, 3)),
        (RANGE, [], RunRules(Quorum.MAJORITY, 4, min_hosts=2)),
        (RANGE, ["parallel.auto=true"], RunRules(Quorum.MAJORITY, 4, min_hosts=2)),
        (RANGE, [RESTART], RunRules(Quorum.ALL, 4, min_hosts=2)),
    ],
)
def test_joining_host_receives_the_rules_of_the_options(options, settings, expected):
    offer = Offer({}, "job", "1", resuming=False, rules=resolve_rules(options, recipe_with(*settings)))
    assert parse_body(Offer, json.loads(json.dumps(asdict(offer)))).rules == expected


def test_an_invitation_waits_for_all_hosts_of_a_fixed_mesh(capsys):
    rules = resolve_rules(OPEN, recipe_with("parallel.replicate=4"))
    assert rules.max_hosts == 4 and rules.optional_hosts == 0
    assert "With parallel.replicate," in capsys.readouterr().out


@pytest.mark.parametrize(
    ("options", "host_of_rank", "expected"),
    [
        (INVITED, [0, 1], Quorum.ALL),
        (INVITED, [0, 0, 1, 1], Quorum.MAJORITY),
        (RANGE, [0, 1], Quorum.ALL),
        (RANGE, [0, 1, 2, 3], Quorum.MAJORITY),
        (TRUSTED, [0, 0, 1, 1], Quorum.ALL),
    ],
)
def test_hosts_that_share_the_only_replica_restart_together(options, host_of_rank, expected):
    recipe = recipe_with("parallel.shard=2")
    assert resolve_rules(options, recipe).for_ranks(recipe, host_of_rank).quorum == expected


def test_job_continues_without_a_host_only_with_a_range():
    assert resolve_job_rules(INVITED) == RunRules(Quorum.ALL, 3)
    assert resolve_job_rules(RANGE) == RunRules(Quorum.MAJORITY, 4, min_hosts=2)
