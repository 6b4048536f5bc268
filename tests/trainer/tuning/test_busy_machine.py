"""Threads and tuning on a machine that is also doing something else. No test here depends on the real load."""

from __future__ import annotations

import itertools
import os
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from ranks.polling import until
from support.small_runs import losses
from trainingkit import tuning
from trainingkit.cluster import contention, machine
from trainingkit.cluster.contention import CALM_POLLS, NOTICE, NOTICE_POLLS, ContentionMonitor, sleeping_waits
from trainingkit.trainer.callbacks.base import Callback
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import first_batch
from trainingkit.tuning import Choice, ChoiceCache, Tuner, TuningBudget

TINY = str(Path(__file__).parents[1] / "tiny.toml")
SHORT_RUN = ("workers=1", "run.steps=2", "run.device=cpu", "precision.compute=fp32", "eval.samples=2")


@pytest.fixture(autouse=True)
def two_cores(monkeypatch):
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr(machine, "usable_cores", lambda: 2)
    monkeypatch.setattr(machine, "physical_cores", lambda: 2)


@pytest.fixture
def default_wait_policy(monkeypatch):
    """Unset the OpenMP wait policy variables, and skip the test unless PyTorch uses GNU OpenMP."""
    for name in contention.POLICY_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    if "/libgomp" not in Path("/proc/self/maps").read_text():
        pytest.skip("PyTorch does not use GNU OpenMP")


@pytest.mark.parametrize(("value", "threads"), [("1", 1), (" 1,4", 1), ("64", 2), ("0", 2), ("", 2), ("many", 2)])
def test_omp_num_threads_limits_the_default_but_not_the_recipe(monkeypatch, value, threads):
    monkeypatch.setenv("OMP_NUM_THREADS", value)
    assert machine.threads_per_worker(1) == threads and machine.threads_per_worker(1, wanted=3) == 3


@pytest.mark.parametrize(("launcher_environment", "limit"), [({}, None), ({"OMP_NUM_THREADS": "1"}, 1)])
def test_omp_num_threads_set_by_torchrun_is_not_a_thread_limit(monkeypatch, launcher_environment, limit):
    ranks = {"RANK": 0, "WORLD_SIZE": 2, "LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 2, "OMP_NUM_THREADS": 1}
    for name, value in (ranks | {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": 1}).items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr("psutil.Process.environ", lambda _: launcher_environment)
    assert machine.thread_limit() == limit


def test_run_honors_omp_num_threads_and_suggests_run_threads(monkeypatch, tmp_path, capsys):
    def train(variable, *settings):
        """Train with `OMP_NUM_THREADS` set to `variable`, and return the stdout."""
        monkeypatch.setenv("OMP_NUM_THREADS", variable)
        Trainer(TINY, [*SHORT_RUN, *settings], run=tmp_path / "run").fit()
        return capsys.readouterr().out

    assert "set run.threads=3" in train("3") and torch.get_num_threads() == 2
    assert "set run.threads=2" in train("1", "run.steps=3") and torch.get_num_threads() == 1
    assert "OMP_NUM_THREADS" not in train("1", "run.steps=4", "run.threads=2") and torch.get_num_threads() == 2


def test_monitor_backs_off_at_once_and_reports_only_lasting_contention():
    waits_s = {"main": 0.0, "worker": 0.0}
    monitor = ContentionMonitor(waits_s.copy)

    def poll(wait_s, times):
        """Poll repeatedly, adding `wait_s` of CPU wait each time. Return the backoff flag and the notices."""
        for _ in range(times):
            waits_s["worker"] += wait_s
            monitor.poll(1.0)
        return monitor.is_backing_off, monitor.notices

    assert poll(0.05, 20) == (False, [])
    assert poll(0.5, 1) == poll(0.0, CALM_POLLS - 1) == (True, [])
    for _ in range(2):
        assert poll(0.5, NOTICE_POLLS) == (True, [NOTICE])
        assert poll(0.0, CALM_POLLS) == (False, [NOTICE])


def test_sleeping_waits_context_manager_starts_and_stops_idle_threads(default_wait_policy, monkeypatch):
    def list_threads():
        return set(Path("/proc/self/task").iterdir())

    before = list_threads()
    with sleeping_waits():
        team = list_threads() - before
        assert len(team) > len(os.sched_getaffinity(0)) and torch.get_num_threads() == 1
    until(lambda: not team & list_threads(), deadline_s=60, what="the idle team to end")
    monkeypatch.setenv("OMP_WAIT_POLICY", "active")
    with sleeping_waits():
        assert "tk-idle-team" not in {thread.name for thread in threading.enumerate()}


def test_contention_is_reported_and_leaves_the_losses_bitwise_equal(default_wait_policy, monkeypatch, tmp_path, capsys):
    monkeypatch.setattr(contention, "POLL_S", 0.005)
    monkeypatch.setattr(contention, "run_queue_seconds", dict)
    Trainer(TINY, SHORT_RUN, run=tmp_path / "idle").fit()
    assert NOTICE not in capsys.readouterr().out

    class AwaitNotice(Callback):
        """Delays the start of training until the CPU contention monitor has a notice."""

        def on_train_start(self, kit):
            until(lambda: bool(kit.session.contention.notices), deadline_s=60, what="the notice")

    waits_s, threads = itertools.count(step=1000), set(threading.enumerate())
    monkeypatch.setattr(contention, "run_queue_seconds", lambda: {"main": next(waits_s)})
    Trainer(TINY, SHORT_RUN, run=tmp_path / "busy", callbacks=[AwaitNotice()]).fit()
    assert capsys.readouterr().out.count(NOTICE) == 1
    assert losses(tmp_path / "busy") == losses(tmp_path / "idle")
    assert not {"tk-contention", "tk-idle-team"} & {each.name for each in set(threading.enumerate()) - threads}


def test_cpu_contention_does_not_trigger_compilation_of_a_short_run(monkeypatch, tmp_path, capsys):
    clocks = SimpleNamespace(perf_counter=itertools.count(step=1000).__next__, thread_time=time.thread_time)
    monkeypatch.setattr(first_batch, "time", clocks)
    kit, _ = Trainer(TINY, [*SHORT_RUN, "run.steps=200", "model.layers=2"], run=tmp_path / "run").begin()
    kit.close()
    assert "Measuring" not in capsys.readouterr().out
    assert kit.session.tuning_budget.run_s < 1000


def test_autotuning_respects_the_time_budget_and_does_not_cache_untimed_choices(monkeypatch, tmp_path):
    calls = []
    monkeypatch.setattr(tuning, "time", SimpleNamespace(perf_counter=lambda: sum(calls)))
    candidates = {"slow": lambda: calls.append(3), "fast": lambda: calls.append(2)}
    first, second = (Choice(name, candidates, usual="slow") for name in ("first", "second"))
    tuner, budget = Tuner(ChoiceCache(tmp_path / "choices.json")), TuningBudget(run_s=460.0)
    assert tuner.choose(first, budget) == "fast" and sum(calls) <= 0.05 * 460
    calls.clear()
    assert tuner.choose(second, budget) == "slow" and tuner.choose(first, budget) == "fast" and 2 not in calls
    assert tuner.choose(second) == "fast"
