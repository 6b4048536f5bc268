"""Loss curves on real ranks are reproducible, and a local-step trial covers one complete round."""

from __future__ import annotations

import json
import os

import pytest
import torch
from formula_curves import cache_of, make_curve

from trainingkit.cluster.rendezvous import JoinedRanks
from trainingkit.sync.synchronizer import Synchronizer
from trainingkit_lab.bench.rank import Rank, RankSettings
from trainingkit_lab.bench.result import write_cached
from trainingkit_lab.bench.suite.network.trials import NetworkJob, Phases
from trainingkit_lab.bench.suite.time_to_loss.catalog import (
    BASELINE,
)
from trainingkit_lab.bench.suite.time_to_loss.measurements import Summary, train_on_rank
from trainingkit_lab.bench.suite.time_to_loss.search import CurveSpec
from trainingkit_lab.bench.workers import Worker

pytestmark = pytest.mark.long

NAMES = ["plain+muon(ns_steps=2)", "every(2)|all|int4+muon", "every(3, tau=1)|all|int4+fp32"]


def make_spec(name, **more):
    return CurveSpec(
        **{"name": name, "rate": 1e-2, "steps": 6, "hosts": 2, "scale": "tiny", "eval_every": 4, "compute": "fp32"}
        | more
    )


def make_rank(context, settings=None):
    settings = settings or RankSettings(hosts=2, scale="tiny", eval_every=4)
    return Rank(settings, JoinedRanks(context.group, context.store, context.rank), "fp32")


def make_worker(context, folder):
    worker = Worker(folder)
    worker.rank = context.rank
    return worker


def train_curves(context, folder):
    """Return four curves per contender: a full run, its repeat, a shorter run, and one at another learning rate."""
    torch.set_num_threads(1)
    found = {}
    for name in NAMES:
        rank, worker = make_rank(context), make_worker(context, folder)
        other = train_on_rank(rank, make_spec(name, rate=2e-2), 1, worker)
        short, again = (train_on_rank(rank, make_spec(name, proof_steps=4), steps, worker) for steps in (4, 6))
        whole = train_on_rank(rank, make_spec(name), 6, worker)
        found[name] = (whole, again, short, other)
    return found


def test_curves_are_reproducible_and_equal_on_all_ranks(pool, tmp_path):
    one, other = pool.run(train_curves, 2, tmp_path, deadline_s=90)
    for name in NAMES:
        whole, again, short, faster = one[name]
        assert [step for step, _ in whole.losses] == [0.0, 4.0, 6.0], name
        assert whole.losses == other[name][0].losses == again.losses, name
        assert whole.end == again.end == other[name][0].end, name
        assert short.proof == again.proof == short.end, "the first steps of a run are those of a shorter one"
        assert faster.losses[-1][1] != whole.losses[-1][1], name
        assert whole.losses[-1][1] < whole.losses[0][1], name
        assert whole.sent_bytes > 0, name
        assert whole.proof == whole.end, "a run shorter than the proof is compared at its end"
    saved = json.loads((tmp_path / "measured.json").read_text())
    assert (len(saved["clock_s"]), saved["losses"]) == (7, one[NAMES[-1]][0].losses), "rank 0 saves its progress"


def read_first_batches(context):
    rank = make_rank(context)
    found = {}
    for name in ("plain", "plain+batch(1)", "plain+batch(3)"):
        entrant = rank.build_replica(name)
        found[name] = [rank.batch(entrant, ahead)["input_ids"].tolist() for ahead in range(6)]
        entrant.contender.close()
    return found


def test_batch_suffix_sets_the_batch_size_and_keeps_the_sample_order(pool):
    ranks = pool.run(read_first_batches, 2, deadline_s=60)
    for name, size in (("plain", 2), ("plain+batch(1)", 1), ("plain+batch(3)", 3)):
        assert all(len(batch) == size for rank in ranks for batch in rank[name])

    def samples_in_order(name, steps):
        return [row for step in range(steps) for rank in ranks for row in rank[name][step]]

    assert (
        samples_in_order("plain", 3) == samples_in_order("plain+batch(1)", 6) == samples_in_order("plain+batch(3)", 2)
    )


def run_trials(context, folder):
    """Time one trial per local-steps contender, and return its step counts, round counts and weight digests."""
    torch.set_num_threads(1)
    spec = NetworkJob(
        hosts=2, scale="tiny", codec="all|int8", timeout_s=20.0, warm_steps=1, contenders=tuple(NAMES[1:])
    )
    phases = Phases(spec, make_rank(context, spec), make_worker(context, folder))
    phases.warm_up()
    found = {}
    for name in NAMES[1:]:
        entrant = phases.replicas[name]
        sync = entrant.contender.sync
        assert isinstance(sync, Synchronizer)
        begun = (entrant.steps, sync.stats()["rounds"])
        phases.time_trial(name)
        with entrant.contender.global_weights():
            agreed = entrant.digest()
        flying = any(fragment.in_flight for fragment in sync.fragments)
        found[name] = (begun, entrant.steps, sync.stats()["rounds"], flying, entrant.digest(), agreed)
    for entrant in phases.replicas.values():
        entrant.contender.close()
    return found


def test_local_step_trial_covers_one_complete_round(pool, tmp_path):
    one, other = pool.run(run_trials, 2, tmp_path, deadline_s=60)
    for name, began, period in ((NAMES[1], 2, 2), (NAMES[2], 4, 3)):
        (steps, rounds), taken, after, flying, own, agreed = one[name]
        assert steps == began, name
        assert taken - steps == period, name
        assert after - rounds == 1, name
        assert not flying
        assert agreed == other[name][5], "the global model is everybody's"
        assert (own == agreed) is (name == NAMES[1]), "with tau, a rank is a step ahead of what was agreed"


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="a lab of this test needs root")
@pytest.mark.usefixtures("can_lab")
def test_missing_curve_is_computed_once_and_is_bitwise_equal_on_a_shaped_link(tmp_path, monkeypatch):
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    options = {"hosts": 2, "scale": "tiny", "steps": 8, "sweep_steps": 4, "seeds": 1, "winner": BASELINE}
    cache, statuses = cache_of(tmp_path, **options), []
    wanted = cache.workload.curve_spec(BASELINE, 3e-3, 8)

    def missing_baseline_runs(search):
        return search.missing_runs([BASELINE])

    while (todo := missing_baseline_runs(cache.search()))[0].steps == 4:
        write_cached(cache.curve_path(todo[0]), make_curve(todo[0]))

    cache.train_missing(missing_baseline_runs, 0.0, statuses.append)
    assert missing_baseline_runs(cache.search()) == [wanted] and not statuses
    cache.train_missing(missing_baseline_runs, None, statuses.append)
    assert missing_baseline_runs(cache.search()) == []
    assert {status.part for status in statuses} == {"curves"}
    curve = cache.search().find(wanted)
    assert curve is not None
    assert [step for step, _ in curve.losses] == [0.0, 5.0, 8.0]
    statuses.clear()
    cache.train_missing(missing_baseline_runs, None, statuses.append)
    assert not statuses, "nothing is run twice"
    cache.run_shaped([BASELINE], statuses.append, whole=False)
    assert Summary(cache, cache.search(), {}).same_bits()[BASELINE] is True
