"""torchrun scripts under `launch`, on hosts with their own networks and disks, each behind NAT."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from dataclasses import replace

import launched_scripts as scripts
import pytest
import torch

from support.shared_files import PLANTED, TOKEN, find_token, read, write
from support.system import require_program
from trainingkit_lab.bench.launcher import HUB, RELAY, RUN_FOLDER, TRAININGKIT, LabLauncher, lab_spec
from trainingkit_lab.netlab import Lab

DEADLINE_S = 300.0
INT4 = "all|int4(block=64)+embeddings"


class Job(LabLauncher):
    def run(self, script, *options, command=("train.py",)):
        self.put("train.py", scripts.HEADER + script)
        self.launch_script([*options, *command])

    def run_through_relay(self, script, *arguments):
        """Train on hosts 0 and 1."""
        self.alive = {0, 1}
        self.put("train.py", scripts.HEADER + script)
        self._start_hub([*TRAININGKIT, "relay"])
        self.start(0, [*TRAININGKIT, "launch", "--hosts", "2", "--invite", *arguments], invited=True)
        self.start(1, [*TRAININGKIT, "join", "--allow-code"], invited=True)

    def put(self, name, text, host=0):
        path = self.lab.disk(host).work / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    def forget_output(self):
        for log in self._folder.glob("host-*.log"):
            log.unlink()

    def expect(self, host, pattern):
        return self.until(lambda: re.search(pattern, self.output(host)), pattern, deadline_s=DEADLINE_S, hosts=[host])

    def finish(self, code=0):
        """Check the exit codes, and return what the ranks have shown last."""
        for host in self.alive:
            self.processes[host].wait(DEADLINE_S)
        assert set(self.exit_codes()) == {code}
        return results("".join(map(self.output, self.alive)))

    def command(self, host, *words):
        process = self.lab.run(host, [*TRAININGKIT, *words], stdout=subprocess.PIPE)
        output = process.stdout.read().decode()
        assert process.wait(DEADLINE_S) == 0
        process.close()
        return output

    def status(self, host):
        return json.loads(self.command(host, "status", "--json"))[0]


def results(output):
    return [json.loads(text) for _, text in sorted(dict(re.findall(r"RESULT (\d) (.*)", output)).items())]


@pytest.fixture
def job(can_lab, tmp_path, request):
    require_program("nft")
    spec = replace(lab_spec(HUB, getattr(request, "param", ["unshaped"] * 2)), disks=tmp_path / "disks")
    with Lab(spec) as lab:
        job = Job(lab, tmp_path, "test", HUB, os.environ | {"OMP_NUM_THREADS": "1"})
        yield job
        for host in lab.hosts:
            with contextlib.suppress(OSError):
                sys.stdout.write(f"--- host {host}\n{job.output(host)[-5000:]}")


@pytest.mark.long
def test_module_with_nccl_groups_runs_on_unequal_hosts(job):
    job.put("data/text", "shared")
    options = ("--nproc_per_node=2", "--codec", "none", "--share", "data")
    job.run(scripts.COLLECTIVES, *options, command=("-m", "train", "--workers", "7"))
    layouts = [[0, 2, 0, 2, 0, 0], [1, 2, 0, 2, 1, 0], [0, 1, 1, 2, 2, 0]]
    assert job.finish() == [[*each, "shared", "--workers", "7"] for each in layouts]
    assert "Invited hosts use Gloo" in job.output(1)
    # The first host has two of the three workers, and only it reports the larger batch.
    assert [job.output(host).count("a step has 1.5 times the samples") for host in (0, 1)] == [1, 0]


@pytest.mark.parametrize(
    "loops",
    [
        pytest.param("plain scaled unused gan", marks=pytest.mark.long),
        pytest.param("compiled compiled_first", marks=pytest.mark.slow),
    ],
)
def test_ddp_is_compressed_unless_the_script_handles_its_gradients(job, loops):
    job.run(scripts.LOOPS, "--codec", INT4, command=("train.py", *loops.split()))
    errors, others = job.finish()
    assert errors == others
    assert errors.pop("own hook") == 0 and 0 < errors.pop("compress") < 0.003
    assert all(0.003 < each < 0.1 for each in errors.values()), errors
    for notice in ("own communication hook", "reduces itself", "calls TrainingKit itself", "times less"):
        assert notice in job.output(0)


@pytest.mark.parametrize(
    ("habit", "notice"),
    [
        pytest.param("average_copies", "all-reduces 4 gradients itself", marks=pytest.mark.long),
        pytest.param("clamp_first", "is sent unchanged, without compression", marks=pytest.mark.long),
        pytest.param("average_in_place", "times less", marks=pytest.mark.slow),
        pytest.param("overflow_once", "times less", marks=pytest.mark.slow),
        pytest.param("step_on_first_rank", "is sent unchanged", marks=pytest.mark.slow),
        pytest.param("skip_one", "times less", marks=pytest.mark.slow),
    ],
)
def test_gradients_reduced_by_hand_are_compressed_where_that_is_safe(job, habit, notice):
    job.run(scripts.MANUAL_REDUCTIONS, "--codec", INT4, command=("train.py", habit))
    (error, weights), other = job.finish()
    assert [error, weights] == other
    assert error == 0 if "unchanged" in notice else 0.003 < error < 0.1
    assert notice in job.output(0) + job.output(1)


@pytest.mark.long
def test_gradient_that_changes_after_the_joint_exchange_ends_the_job(job):
    job.run(scripts.MANUAL_REDUCTIONS, "--codec", INT4, command=("train.py", "change_late"))
    job.finish(2)
    assert all("--codec none" in job.output(host) for host in job.alive)


@pytest.mark.long
def test_gradients_reduced_by_hand_train_one_model_with_the_default_codec(job):
    job.run(scripts.MANUAL_REDUCTIONS, command=("train.py", "average_in_place"))
    first, second = job.finish()
    assert first == second and "all-reduces 4 gradients itself" in job.output(0)


@pytest.mark.slow
@pytest.mark.parametrize("job", [["2mbit"] * 2], indirect=True)
def test_line_that_makes_one_machine_faster_is_named_by_the_third_step(job):
    job.run(scripts.SLOW_COUNTERS, "--codec", "none")
    job.finish()
    line = (scripts.HEADER + scripts.SLOW_COUNTERS).partition("# the slow line")[0].count("\n") + 1
    assert re.search(rf"would be faster alone.* at \S*train.py:{line}, ", job.output(0))


@pytest.mark.long
def test_trainer_behind_a_shell_is_refused_on_all_hosts(job):
    job.put("inner.py", "import signal, torch\ntorch.distributed.init_process_group('gloo')\nsignal.pause()")
    job.run("os.system(f'true && {sys.executable} inner.py')")
    job.finish(2)
    assert all(re.search("(?s)A child process has created.*inner.py", job.output(host)) for host in job.alive)


@pytest.mark.long
def test_local_steps_use_the_mean_gradient_of_their_host(job):
    job.run(scripts.HOST_REPLICAS, "--workers", "2", "--codec", "stream(3)|all|int4(block=64)")
    first, neighbor, remote = job.finish()
    assert first == neighbor != remote
    assert len({re.search(r"\S+ kB of gradients instead of .*", job.output(host))[0] for host in (0, 1)}) == 1


def run_on_two_pairs(job, script, *arguments):
    job.put("train.py", scripts.HEADER + scripts.SHARDING + script)
    words = ["--workers", "2", "--codec", INT4, "train.py", *arguments]
    job.launch_script(words, [list, lambda argv: [*argv, "--workers", "2"]])


@pytest.mark.parametrize(
    "habits",
    [
        pytest.param(
            "plain hooks sums reentrant unfreezes accumulates two_passes replicate no_mesh", marks=pytest.mark.long
        ),
        pytest.param("plain hooks replicate", marks=[pytest.mark.slow, pytest.mark.gpu(2)]),
    ],
)
def test_hybrid_sharding_is_compressed_between_hosts(job, habits):
    run_on_two_pairs(job, scripts.HYBRID_HABITS, *habits.split())
    errors, *others = job.finish()
    assert others == [errors] * 3
    assert errors.pop("hooks") < 1e-4 and "hooks read them during backward" in job.output(0)
    assert all(0.003 < error < 0.1 for error in errors.values()), errors
    assert "times less" in job.output(0) and "reduces itself" not in job.output(0)


@pytest.mark.slow
def test_default_mesh_needs_equal_hosts(job):
    script = scripts.SHARDING + "show(error(fully_shard(model)))\ndist.destroy_process_group()"
    job.run(script, "--workers", "2")
    job.finish(2)
    workers = re.search(r"Pass --workers (\d) on every host", job.output(0))[1]
    job.forget_output()
    job.run(script, "--workers", workers, "--codec", INT4)
    first, second = job.finish()
    assert first == second and 0.003 < first < 0.1
    assert "each host shards its own replica" in job.output(0)


@pytest.mark.slow
@pytest.mark.parametrize(
    "refused",
    [
        "FullyShardedDataParallel(model, sharding_strategy=ShardingStrategy.HYBRID_SHARD)",
        scripts.REFUSED["DeepSpeed cannot run"],
    ],
    ids=["fsdp1", "deepspeed"],
)
def test_advice_in_the_refusal_of_sharding_trains_with_compression(job, refused):
    run_on_two_pairs(job, refused)
    job.finish(2)
    advice = re.search(r"fully_shard\(.*\)\)\)", job.output(0))[0]
    job.forget_output()
    run_on_two_pairs(job, f"show(error({advice}))\ndist.destroy_process_group()")
    first, *others = job.finish()
    assert others == [first] * 3 and 0.003 < first < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("name", scripts.FRAMEWORKS)
def test_framework_splits_the_data_among_unequal_hosts(job, name):
    job.run(scripts.FRAMEWORK_DATA + scripts.FRAMEWORKS[name], "--workers", "2", "--codec", "none")
    assert job.finish() == [[0, 0], [1, 1], [2, 0]]
    assert ("asks Lightning for one device" in job.output(0)) == (name == "lightning")


@pytest.mark.gpu(2)
@pytest.mark.timeout(DEADLINE_S)
def test_frameworks_train_and_evaluate_on_gpus(job):
    frameworks = "".join(scripts.FRAMEWORKS.values()).replace("accelerator.end_training()", "")
    job.put("train.py", scripts.HEADER + scripts.FRAMEWORK_DATA + frameworks + scripts.GROUPS_ON_GPUS)
    job.launch_script(["--workers", "2", "--codec", "none", "train.py"], [list, lambda argv: [*argv, "--workers", "1"]])
    assert job.finish() == [[0, 0], [1, 1], [2, 0]]
    assert "asks Lightning for one device, but `launch` runs it as DDP on 3 ranks" in job.output(0)


@pytest.mark.gpu(2)
@pytest.mark.timeout(DEADLINE_S)
def test_gpus_of_one_host_average_over_nccl_on_loopback(job):
    job.put("train.py", scripts.HEADER + scripts.STREAMS_ON_GPUS)
    words = ["--workers", "2", "--codec", "stream(2)", "train.py"]
    job.launch_script(words, [list, lambda argv: [*argv, "--workers", "1"]])
    first, neighbor, alone = job.finish()
    assert first == neighbor == ["nccl", "=lo", alone[2]]
    assert alone[0] is None


@pytest.mark.gpu(2)
@pytest.mark.timeout(DEADLINE_S)
def test_nccl_group_within_a_host_keeps_the_gpu_that_the_script_chose(job):
    job.put("train.py", scripts.HEADER + scripts.SWAPPED_GPUS)
    job.launch_script(["--workers", "2", "train.py"], [list, lambda argv: [*argv, "--workers", "1"]])
    assert job.finish() == [1, 0, None]


@pytest.mark.slow
@pytest.mark.gpu
def test_sync_batch_norm_and_compression_work_on_gpus(job):
    job.put("train.py", scripts.HEADER + scripts.ON_GPUS)
    job.launch_script(["--workers", "1", "--codec", INT4, "train.py"], [list, lambda argv: [*argv, "--workers", "1"]])
    first, second = job.finish()
    assert first == second < 0.1


@pytest.mark.slow
@pytest.mark.parametrize("reason", scripts.REFUSED)
def test_refusal_reaches_all_hosts_without_a_restart(job, reason):
    job.run(scripts.REFUSED[reason], "--max-restarts", "1")
    job.finish(2)
    assert all(reason in job.output(host) and "restart 1" not in job.output(host) for host in job.alive)


@pytest.mark.slow
def test_differences_can_be_allowed(job):
    job.run(scripts.REFUSED["have different weights"], "--allow-differences")
    job.finish()
    assert "Warning: The ranks would train different models" in job.output(0)


def run_with_torchrun(folder):
    (folder / "train.py").write_text(scripts.HEADER + scripts.RESUMING)
    command = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", "train.py"]
    return results(subprocess.run(command, cwd=folder, capture_output=True, text=True, check=True).stdout)


@pytest.mark.slow
def test_checkpoint_on_the_first_host_alone_is_refused(job):
    run_with_torchrun(job.lab.disk(0).work)
    job.run(scripts.RESUMING)
    job.finish(2)
    assert re.search("(?s)an optimizer at step 4, and rank 1 on .* a new optimizer.*--share", job.output(1))


@pytest.mark.parametrize("victim", [pytest.param(1, marks=pytest.mark.long), pytest.param(0, marks=pytest.mark.slow)])
def test_killed_host_returns_and_the_script_resumes_as_under_torchrun(job, victim):
    options = ("--max-restarts", "1", "--share", "out", "--codec", "none")
    job.run(scripts.RESUMING, *options, command=("train.py", "endless"))
    job.expect(1, "SAVED")
    job.lab.signal_host(victim, signal.SIGKILL)
    job.expect(1 - victim, rf"Lost the connection to \S*{victim}\. .*restart 1 of 1")
    job.repeat_command(victim)
    assert job.finish() == run_with_torchrun(job.lab.disk(0).work) != []


@pytest.mark.long
def test_project_runs_as_on_one_disk_and_continues_with_other_arguments(job):
    first = job.lab.disk(0).work
    write(first, {"trainer/train.py": scripts.HEADER + scripts.IN_PROJECT, "src/shoplib/__init__.py": "NAME = 'own'"})
    write(first, dict.fromkeys(["setup.py", "out/.keep", *(f"classes/{name}" for name in "dbeac")], ""))
    on_first = ["env", "--chdir=trainer", "GOAL=5", f"PYTHONPATH={first / 'src'}"]
    wraps = [lambda argv: [*on_first, *argv], lambda argv: [*TRAININGKIT, "join", "--allow-code"]]
    options = ["--share", ".", "--share", "../out", "--env", "GOAL", "train.py"]
    job.launch_script(options, wraps)
    job.finish()
    job.forget_output()
    job.launch_script([*options, "--resume"], wraps)

    classes = [path.name for path in (first / "classes").iterdir()]
    assert job.finish() == [["own", "5", rank, classes] for rank in "01"]
    assert "Downloaded 1 file " in job.output(1)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize("job", [["unshaped"] * 3], indirect=True)
def test_files_cross_barriers_and_the_first_host_has_every_output(job):
    import torch.distributed.checkpoint as dcp

    job.run(scripts.FILES, "--share", ".")
    assert job.finish() == [[list("abcde"), [0, 1, 2], 10**9]] * 3
    assert job.lab.counters(0).sent_bytes < 6 * 10**6  # Each of two hosts has opened two files of 1.2 MB.
    first = job.lab.disk(0).work
    state = {f"rank{rank}": torch.empty(300_000) for rank in range(3)}
    dcp.load(state, checkpoint_id=first / "out/sharded", no_dist=True)
    assert [tensor.mean().item() for tensor in state.values()] == [0, 1, 2]
    assert (first / "out/result").read_text() == "0"
    assert sorted(path.read_text() for path in first.rglob("result")) == list("012")
    assert all(f"outputs on this host are in {job.lab.disk(host).work}" in job.output(host) for host in job.alive)


@pytest.mark.long
def test_native_read_of_an_unfetched_file_fails_the_job_and_loses_no_output(job):
    job.run(scripts.NATIVE_READ, "--share", ".")
    job.finish(1)
    assert all(re.search(r"not fetched 'shard-0'.* open\(path\)", job.output(host)) for host in job.alive)
    assert (job.lab.disk(0).work / "shard-1").read_text() == "x" * 5 * 10**6


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_replacement_with_an_empty_disk_resumes_from_whole_shards(job, number):
    is_killed = number == signal.SIGKILL
    job.run(scripts.SHARDS, "--max-restarts", "1", "--share", ".", command=["train.py", "endless" if is_killed else ""])
    shard = job.lab.disk(0).work / "out/shard-1"
    job.until(shard.is_file, "the background copy", deadline_s=DEADLINE_S)
    if is_killed:
        job.lab.set_rate(1, "500kbit")
        job.put("save", "")
        job.until(shard.is_symlink, "the next checkpoint", deadline_s=DEADLINE_S)
        job.expect(0, "SAVED")
        job.lab.signal_host(1, number)
        job.lab.set_rate(1, "1gbit")
    else:
        job.processes[1].send_signal(number)
        assert job.processes[1].wait(DEADLINE_S) == 75
    job.expect(0, "restart 1 of 1")
    shutil.rmtree(job.lab.disk(1).work / RUN_FOLDER)
    job.repeat_command(1)
    assert job.finish() == [["1", "1"] if is_killed else ["2", "2"]] * 2


@pytest.mark.long
@pytest.mark.parametrize("sharing", [("--share", "."), ()], ids=["shared", "separate"])
def test_trainer_loads_its_best_model_on_all_hosts(job, sharing):
    job.run(scripts.BEST_MODEL, *sharing, "--codec", "none")
    after_two_steps = 0.8 + 0.0875 * 2 * (4 - 0.8)
    assert job.finish() == pytest.approx([(after_two_steps - 1) ** 2] * 2, abs=1e-5)


@pytest.mark.parametrize("job", [["2mbit"] * 2], indirect=True)
@pytest.mark.parametrize("victim", [pytest.param(0, marks=pytest.mark.long), pytest.param(1, marks=pytest.mark.slow)])
def test_kill_during_a_transfer_leaves_whole_files_and_loses_none(job, victim):
    first = job.lab.disk(0).work
    job.put("out/a-replaced", "old")
    job.run(scripts.TRANSFER, "--share", "out")
    job.until(
        lambda: any(path.stat().st_size for path in first.rglob("exchange/.*.partial")),
        "a transfer",
        deadline_s=DEADLINE_S,
    )
    job.lab.signal_host(victim, signal.SIGKILL)
    assert job.processes[1 - victim].wait(DEADLINE_S) == 1
    if victim == 0:  # The next command puts it back.
        assert read(first / "out") == {}
        assert [path.read_text() for path in first.glob("runs/*/previous/*")] == ["old"]
    else:
        assert read(first / "out") == {"a-replaced": "old"}

    written = {path.name: path.read_bytes() for path in (job.lab.disk(1).work / RUN_FOLDER).glob("work/out/*")}
    for host in job.alive:
        job.lab.set_rate(host, "1gbit")
    job.forget_output()
    job.run("", "--share", "out")
    job.finish()
    kept = [path.read_bytes() for path in job.lab.disk(1).work.rglob("[ab]-*")]
    assert len(written) == 2 and all(contents in kept for contents in written.values())
    assert not any(path.is_symlink() for path in (first / "out").iterdir())


@pytest.mark.long
def test_token_reaches_no_joining_host_at_a_start_or_a_restart(job):
    first = job.lab.disk(0)
    write(first.work, PLANTED | {"train.py": scripts.HEADER + scripts.SAVING_TOKEN})
    options = ["--max-restarts", "1", "--share", "out", "--share", "tools", "train.py"]
    job.launch_script(options, [lambda argv: ["env", f"HF_TOKEN={TOKEN}", *argv], list])

    assert job.finish() == [[3, TOKEN], [3, "*" * len(TOKEN)]]
    assert "training_args.bin" in find_token(first.work / "out")
    assert find_token(job.lab.disk(1).work) == find_token(job.lab.disk(1).home) == []
    assert "'tools/upload.py' is not sent" in job.output(0)


@pytest.mark.slow
@pytest.mark.parametrize("job", [["unshaped"] * 3], indirect=True)
def test_crashed_script_restarts_on_three_hosts(job):
    job.run(scripts.RESUMING, "--max-restarts", "1", "--share", "out", command=("train.py", "crash"))
    first, second, third = job.finish()
    assert first == second == third
    assert all(re.search("The script failed on .*restart 1 of 1", job.output(host)) for host in job.alive)


@pytest.mark.slow
def test_silent_host_is_named_and_a_lost_one_ends_the_job(job):
    job.run(scripts.RESUMING, command=("train.py", "endless"))
    job.expect(1, "SAVED")
    job.lab.set_connected(1, False)
    job.expect(0, r"1 does not answer")
    job.lab.set_connected(1, True)
    job.expect(0, r"1 answers again")
    job.lab.signal_host(1, signal.SIGKILL)
    job.alive.remove(1)
    job.finish(1)
    assert "--max-restarts" in job.output(0) and job.status(0)["state"] == "failed"


@pytest.mark.parametrize("victim", [pytest.param(1, marks=pytest.mark.long), pytest.param(0, marks=pytest.mark.slow)])
def test_silent_host_behind_a_relay_is_awaited_until_it_is_replaced(can_lab, tmp_path, victim):
    require_program("nft")
    with Lab(replace(lab_spec(RELAY, ["unshaped"] * 4), disks=tmp_path / "disks")) as lab:
        job = Job(lab, tmp_path, "test", RELAY)
        arguments = ("--max-restarts", "1", "train.py", "1200")
        job.run_through_relay(scripts.WAITING, *arguments)
        for host in job.alive:
            job.expect(host, "TRAINING")
        lab.set_connected(victim, False)
        for host in job.alive:
            job.expect(host, "does not answer.* up to 20 min")
        job.alive = {1 - victim, 2}
        if victim:
            job.start(2, [*TRAININGKIT, "join", "--allow-code"], invited=True)
        else:
            job.put("train.py", scripts.HEADER + "show(RANK)", host=2)
            job.start(2, [*TRAININGKIT, "launch", "--hosts", "2", "--invite", *arguments], invited=True)
        assert job.finish() == [0, 1]
        assert re.search("(?s)(has arrived|is starting again).*RESCUED.*restart 1 of 1", job.output(1 - victim))


@pytest.mark.slow
def test_silent_host_is_lost_at_the_timeout_of_the_script(job):
    job.run(scripts.WAITING, command=("train.py", "25"))
    for host in job.alive:
        job.expect(host, "TRAINING")
    job.lab.set_connected(1, False)
    job.finish(1)
    assert all(re.search("(?s)up to 25 s.*RESCUED.*Lost the connection", job.output(host)) for host in job.alive)


@pytest.mark.slow
@pytest.mark.parametrize("job", [["1mbit"] * 2], indirect=True)
def test_detached_job_shows_its_savings_and_stops_from_another_host(job):
    job.run(scripts.RESUMING, "--detach", "--max-restarts", "1", command=("train.py", "endless"))
    assert job.processes[0].wait(DEADLINE_S) == 0
    job.alive.remove(0)
    job.until(lambda: job.status(0)["step"] > 10 and "pace" in job.status(0)["uses"], "steps", deadline_s=DEADLINE_S)
    assert re.search("(?s)link: .*bit/s.*codec: auto.*times less.*waiting", job.command(1, "status", RUN_FOLDER))
    assert "The job was stopped" in job.command(1, "stop", RUN_FOLDER)
    job.finish(75)


@pytest.mark.slow
def test_joining_needs_consent_and_a_waiting_job_can_be_stopped(job):
    job.put("train.py", "")
    job.launch_script(["train.py"], [list, lambda argv: argv[:-1]])
    assert job.processes[1].wait(DEADLINE_S) == 2
    assert "--allow-code" in job.output(1) and not list(job.lab.disk(1).work.iterdir())
    job.command(0, "stop", job.status(0)["folder"])
    assert job.processes[0].wait(DEADLINE_S) == 75 and job.status(0)["state"] == "stopped"


@pytest.mark.slow
@pytest.mark.parametrize(("options", "codec"), [((), "none"), (("--codec", INT4), "all|int4")])
def test_hosts_without_an_invitation_compress_only_on_request(can_lab, tmp_path, options, codec):
    with Lab(replace(lab_spec("direct", ["unshaped"] * 2), disks=tmp_path / "disks")) as lab:
        job = Job(lab, tmp_path, "test")
        for host, role in enumerate([("--nnodes", "2", "--trusted-network", *options), ("--join", lab.address(0))]):
            job.put("train.py", scripts.HEADER + scripts.RESUMING, host)
            job.start(host, [*TRAININGKIT, "launch", *role, "train.py"])
        first, second = job.finish()
        assert first == second and f"codec:   {codec}" in job.output(1)
