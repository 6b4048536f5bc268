"""Every failpoint, with a kill, a signal and a freeze, on the hub and on a joiner. `make test-mishaps` runs them all.

A scenario leads the victim to its failpoint. The victim's command is repeated if the mishap ends it, and the run must
then keep all of `support.promises`.
"""

import itertools
import re
import signal
from dataclasses import replace
from pathlib import Path

import pytest

import trainingkit
from support.bucket_runs import UPLOAD_FAILPOINTS
from support.mishap_job import EVERY, STEPS
from support.mishap_runs import HUB, JOINER, Job, MishapRun
from trainer.membership.test_late_hosts import FAILPOINTS as LATE_MESSAGES

LATE_BEST = STEPS - EVERY
COPIED = "has copied the snapshot"


def start_hub(run):
    run.start(HUB)
    run.wait_for_first_best()


def start_both(run):
    start_hub(run)
    run.start(JOINER)
    run.wait_for_steps(JOINER, workers=2)


def remove(run, host):
    """Train on both hosts, and then without this one."""
    start_both(run)
    run.kill(host)
    run.wait_for_steps(1 - host, workers=1, count=2)


def reunite_and_finish(run):
    run.wait_for_steps(JOINER, workers=2)
    run.finish(HUB, JOINER)


def while_starting(run, victim, name, mishap):
    run.points[victim].arm(name)
    run.start(HUB)
    if victim == HUB:
        run.strike(HUB, name, mishap)
    run.wait_for_first_best()
    run.start(JOINER)
    if victim == JOINER:
        run.strike(JOINER, name, mishap)
    reunite_and_finish(run)


def while_host_joins(run, victim, name, mishap, newcomer=JOINER):
    if newcomer == HUB:
        remove(run, HUB)
    else:
        start_hub(run)
    run.points[victim].arm(name)
    run.start(newcomer)
    run.strike(victim, name, mishap)
    reunite_and_finish(run)


def while_victim_joins(run, victim, name, mishap):
    while_host_joins(run, victim, name, mishap, newcomer=victim)


def while_other_joins(run, victim, name, mishap):
    while_host_joins(run, victim, name, mishap, newcomer=1 - victim)


def while_training(run, victim, name, mishap):
    start_both(run)
    run.points[victim].arm(name)
    run.strike(victim, name, mishap)
    reunite_and_finish(run)


def while_other_leaves(run, victim, name, mishap):
    start_both(run)
    run.points[victim].arm(name)
    run.hosts.commands[1 - victim].signal(signal.SIGTERM)
    run.strike(victim, name, mishap)
    run.hosts.finish(75, 1 - victim)
    run.start(1 - victim)
    reunite_and_finish(run)


def at_the_end(run, victim, name, mishap, step=0):
    start_both(run)
    run.points[victim].arm(name, step)
    run.hurry()
    run.strike(victim, name, mishap)
    run.finish(HUB, JOINER)


def at_the_best_step(run, victim, name, mishap):
    at_the_end(run, victim, name, mishap, LATE_BEST)


def after_missing_the_end(run, victim, name, mishap):
    remove(run, victim)
    run.points[victim].arm("worker.start")
    run.points[victim].arm(name)
    run.start(victim)
    run.wait_at(victim, "worker.start")
    run.hurry()
    run.strike(victim, name, mishap)
    run.finish(HUB, JOINER)


def as_a_spare(run, victim, name, mishap):
    """The spare is then the only survivor, and must finish the run."""
    run.points[victim].arm(name)
    start_hub(run)
    run.start(JOINER)
    if victim == HUB:
        run.hosts.expect(JOINER, COPIED)
        run.kill(HUB)
        run.wait_for_steps(JOINER, workers=1, count=EVERY)
        run.start(HUB)
    run.strike(victim, name, mishap)
    run.hosts.expect(victim, COPIED)
    run.kill(1 - victim)
    run.finish(victim)
    assert not re.search(r"step +1/", run.hosts.commands[victim].stdout())


SCENARIOS = {
    "launcher.search": while_starting,
    "worker.spawn": while_starting,
    "worker.start": while_starting,
    "worker.loaded": while_starting,
    "join.connected": while_victim_joins,
    "join.serving": while_other_joins,
    "regroup.agreed": while_host_joins,
    "regroup.connected": while_host_joins,
    "regroup.copy": while_host_joins,
    "regroup.merged": while_host_joins,
    "regroup.installed": while_host_joins,
    "best.copy": while_host_joins,
    "step.begin": while_training,
    "step.exchanged": while_training,
    "step.applied": while_training,
    "leave.agreed": while_other_leaves,
    "spare.copy": as_a_spare,
    "evaluation.begin": at_the_best_step,
    "evaluation.end": at_the_best_step,
    "snapshot.written": at_the_best_step,
    "snapshot.published": at_the_best_step,
    "end.begin": at_the_end,
    "end.saved": at_the_end,
    "end.recorded": at_the_end,
    "script.trained": at_the_end,
    "result.share": at_the_end,
    "result.copy": after_missing_the_end,
    "script.returned": at_the_end,
}
MISHAPS = {"kill": ("kill", "crash"), "signal": ("SIGTERM", "SIGINT"), "freeze": ("freeze", "freeze")}
LONG_CASES = {
    ("worker.spawn", "hub", "signal"),
    ("worker.loaded", "hub", "signal"),
    ("best.copy", "joiner", "kill"),
    ("snapshot.written", "hub", "kill"),
    ("step.exchanged", "joiner", "kill"),
    ("spare.copy", "joiner", "signal"),
    ("script.trained", "hub", "signal"),
}
GPU_FAILPOINTS = {
    "launcher.search": (JOINER, "SIGTERM"),
    "worker.spawn": (HUB, "kill"),
    "best.copy": (JOINER, "kill"),
    "spare.copy": (JOINER, "kill"),
    "script.trained": (HUB, "kill"),
    "result.share": (HUB, "freeze"),
    "result.copy": (JOINER, "kill"),
    "script.returned": (JOINER, "freeze"),
}
"""The victim and the mishap on simulated GPUs. `test_split_failpoints.py` strikes the other failpoints under NCCL."""


def list_cases():
    """Cross failpoints, victims and mishaps. The workload, streaming and the form of each mishap take turns."""
    for (row, name), victim, (column, kind) in itertools.product(
        enumerate(SCENARIOS), (HUB, JOINER), enumerate(MISHAPS)
    ):
        role = "hub" if victim == HUB else "joiner"
        mishap = MISHAPS[kind][(row // 2 + victim) % 2]
        job = Job(
            is_script=name.startswith("script.") or (row + victim + column) % 2 == 0,
            best_step=LATE_BEST if SCENARIOS[name] is at_the_best_step else EVERY,
            batch=1 if SCENARIOS[name] is as_a_spare else 4,
            streams=(row // 4 + victim + column // 2) % 2 == 0,
        )
        options = {
            "compresses": (row + column) % 3 == 0,
            "has_relay": victim == JOINER and (row + column) % 3 != row % 2,
        }
        words = [name, role, mishap, "script" if job.is_script else "recipe", *filter(options.get, options)]
        if job.streams:
            words.append("streams")
        marks = pytest.mark.long if (name, role, kind) in LONG_CASES else pytest.mark.slow
        yield pytest.param(name, victim, mishap, job, options, id="-".join(words), marks=marks)
        # With a delay, the shared weights may make another step the best, and that would have no snapshot to strike.
        if job.streams and (row // 2 + column) % 2 and not name.startswith("snapshot."):
            delayed = replace(job, tau=3, best_step=EVERY)
            words.append("delayed")
            yield pytest.param(name, victim, mishap, delayed, options, id="-".join(words), marks=pytest.mark.slow)


def list_gpu_cases():
    """Strike each of `GPU_FAILPOINTS` once."""
    for name, (victim, mishap) in GPU_FAILPOINTS.items():
        is_spare = SCENARIOS[name] is as_a_spare
        job = Job(is_script=name.startswith("script."), batch=1 if is_spare else 4, device="cuda")
        # A spare's job has one sample and the script has two micro-batches, so further workers would be idle.
        # A failpoint holds only one process, so a second worker would not miss the end.
        has_one_worker = is_spare or job.is_script or SCENARIOS[name] is after_missing_the_end
        options = {"host_workers": 1 if has_one_worker else 2}
        words = name, "hub" if victim == HUB else "joiner", mishap, "script" if job.is_script else "recipe", "gpu"
        marks = pytest.mark.slow, pytest.mark.gpu(4, simulated=True)
        yield pytest.param(name, victim, mishap, job, options, id="-".join(words), marks=marks)


@pytest.mark.usefixtures("preloaded_trainer")
@pytest.mark.parametrize(("name", "victim", "mishap", "job", "options"), [*list_cases(), *list_gpu_cases()])
def test_run_survives_a_mishap(hosts, name, victim, mishap, job, options):
    SCENARIOS[name](MishapRun(hosts, job, **options), victim, name, mishap)


@pytest.mark.slow
@pytest.mark.usefixtures("preloaded_trainer")
@pytest.mark.parametrize(
    ("name", "victim", "mishap", "is_script"),
    [
        ("worker.loaded", HUB, "kill", False),
        ("worker.loaded", HUB, "crash", True),
        ("worker.loaded", HUB, "SIGINT", True),
        ("worker.loaded", HUB, "freeze", False),
        ("worker.loaded", JOINER, "kill", True),
        ("worker.loaded", JOINER, "SIGTERM", False),
        ("join.serving", HUB, "SIGTERM", False),
        ("join.connected", JOINER, "kill", False),
        ("regroup.agreed", HUB, "kill", True),
        ("regroup.agreed", JOINER, "freeze", True),
        ("regroup.installed", HUB, "kill", False),
        ("regroup.installed", JOINER, "SIGINT", True),
    ],
)
def test_run_survives_a_mishap_while_both_hosts_start(hosts, name, victim, mishap, is_script):
    # A recipe that streams from its start evaluates a lagging model, so another step might be its best.
    run = MishapRun(hosts, Job(is_script=is_script, streams=is_script))
    for host in (HUB, JOINER):
        run.points[host].arm("worker.loaded")
        run.start(host)
        run.wait_at(host, "worker.loaded")
    run.points[1 - victim].release("worker.loaded")
    if name != "worker.loaded":
        run.points[victim].arm(name)
        run.points[victim].release("worker.loaded")
    run.strike(victim, name, mishap)
    reunite_and_finish(run)


POSTPONES_BEST = """
import sys
import trainingkit.{} as patched
from trainingkit.sync.codec_setting import CodecSetting
is_auto = CodecSetting.is_auto.fget
CodecSetting.is_auto = property(lambda setting: sys._getframe(1).f_globals is vars(patched) or is_auto(setting))
patched.{}._has_evaluated = property(lambda _: False, lambda *_: None)
"""
"""Makes a job copy its best model as "auto" does on a slow link, if the next evaluation is far away."""


@pytest.mark.usefixtures("preloaded_trainer")
@pytest.mark.parametrize("ending", ["stop", "leave", "kill"])
@pytest.mark.parametrize(
    "kind", [pytest.param("recipe", marks=pytest.mark.long), pytest.param("script", marks=pytest.mark.slow)]
)
def test_a_streaming_joiner_that_is_left_alone_has_the_best_model_or_says_so(hosts, kind, ending):
    run = MishapRun(hosts, Job(is_script=kind == "script", streams=True, tau=3))
    copiers = {
        "recipe": ("trainer.checkpoint.checkpointer", "Checkpointer"),
        "script": ("integrations.unchanged.epochs", "TrainerLoop"),
    }
    for host in (HUB, JOINER):
        source = run.folder(host) / "mishap_job.py"
        source.write_text(POSTPONES_BEST.format(*copiers[kind]) + source.read_text())
    start_hub(run)
    run.wait_for_steps(HUB, workers=1, count=1)
    run.start(JOINER)
    run.wait_for_steps(JOINER, workers=2, count=6)
    if ending == "kill":
        run.kill(HUB)
        run.hurry()
        hosts.finish(0, JOINER)
        hosts.expect(JOINER, rf"[Nn]o (current )?host has the best \w+ \(step {EVERY}\)")
        return
    if ending == "stop":
        hosts.run(HUB).stop.touch()
        hosts.finish(75, HUB, JOINER)
        run.start(JOINER)
    else:
        hosts.commands[HUB].signal(signal.SIGTERM)
        hosts.finish(75, HUB)
    run.finish(JOINER)


def test_every_failpoint_has_a_scenario_and_only_tests_can_enable_one():
    text = "\n".join(path.read_text() for path in Path(trainingkit.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'failpoint\("(.+?)"', text)) == {*SCENARIOS, *LATE_MESSAGES, *UPLOAD_FAILPOINTS}
    assert set(re.findall(r"import .*failpoints|failpoints import .*", text)) == {"failpoints import failpoint"}
