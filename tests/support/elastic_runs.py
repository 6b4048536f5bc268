"""Hosts of an elastic run as real processes in separate folders, and oracles for what they have trained."""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import psutil
import torch

from ranks import until
from ranks.cli import CliRun, explain_hang, orphans, start_cli
from support.elastic_models import SLOTS, Counting, slot_of
from support.promises import check_command, check_workers_computed, read_weights, saved_step
from trainingkit.config.recipe import load_run_recipe
from trainingkit.core.records import EventRecord, StartRecord, read_records
from trainingkit.core.runfolder import RunFolder
from trainingkit.data import SampleOrder
from trainingkit.recovery import newest_good

DEADLINE_S = 150.0
BATCH, LR = 2, 0.1
INT4 = "all|int4(block=64)"
RECIPE = f"""
name = "job"
run = {{ steps = 12, log_every = 1, threads = 1, tune = false, folder = "runs/job" }}
model = {{ kind = "python", ref = "elastic_models.py:counting" }}
data = {{ kind = "text", path = "text.txt", seq_len = 16 }}
optimizer = {{ kind = "sgd", lr = {LR}, momentum = 0.0, weight_decay = 0.0 }}
schedule = {{ kind = "constant" }}
step = {{ clip_norm = 0.0 }}
precision = {{ compute = "fp32" }}
batch = {{ size = {BATCH} }}
balance = "off"
eval = {{ every = 5, samples = 4 }}
snapshot = {{ every = 4 }}
sync = {{ codec = "none", bucket_mb = 0.02 }}
"""
ENDLESS = ("run.steps=100000", "model.args.pause_s=0.05", "snapshot.every=50", "eval.every=20")


def prepare(folder: Path) -> None:
    """Write the training text, the recipe and the model's module to a host's folder."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "text.txt").write_text("".join(f"{n:05d} {n * n % 9973:04d}\n" for n in range(9000)))
    (folder / "job.toml").write_text(RECIPE)
    shutil.copy(Path(__file__).with_name("elastic_models.py"), folder)


def settings(*overrides: str) -> list[str]:
    """Format overrides as `--set` arguments."""
    return [word for each in overrides for word in ("--set", each)]


def own_gpus(host: int, workers: int) -> dict[str, str]:
    """Return the variables that give each worker of a host a simulated GPU that no other host has."""
    return {"CUDA_VISIBLE_DEVICES": ",".join(str(host * workers + worker) for worker in range(workers))}


class Hosts:
    """Simulates hosts as launcher processes on loopback, each in its own working folder."""

    def __init__(self, root: Path, stack: contextlib.ExitStack) -> None:
        self.commands: dict[int, CliRun] = {}
        self._saved_before: dict[CliRun, int] = {}
        self._root = root
        self._stack = stack

    def run(self, host: int) -> RunFolder:
        """Return a host's run folder."""
        return RunFolder(self._root / f"h{host}/runs/job")

    def start(self, host: int, *words: str, strike: str = "", **options: Any) -> CliRun:
        """Start a CLI command on a host. `strike` schedules faults, in the format of `elastic_models`."""
        prepare(self._root / f"h{host}")
        environment = options.pop("env", {}) | ({"STRIKE": strike} if strike else {})
        saved = saved_step(self.run(host))
        command = self.commands[host] = start_cli(words, cwd=self._root / f"h{host}", env=environment, **options)
        self._stack.callback(command.kill)
        if words[:1] in (("train",), ("join",), ("resume",)) and {"--detach", "--new"}.isdisjoint(words):
            self._saved_before[command] = saved
        return command

    def train(self, span: str, *overrides: str, strikes: Mapping[int, str] = {}, words: Sequence[str] = ()) -> None:
        """Start a run with `--hosts span` on the maximum number of hosts, which join in numerical order."""
        first = (
            *(words or ("train", "job.toml")),
            "--hosts",
            span,
            "--trusted-network",
            "--listen",
            "127.0.0.1:0",
            *settings(*overrides),
        )
        self.start(0, *first, strike=strikes.get(0, ""))
        address = self.expect(0, r"trainingkit join (\S+)\n")[1]
        for host in range(1, int(span.rpartition(":")[2])):
            self.start(host, "join", address, "--allow-code", strike=strikes.get(host, ""))
            self.expect(0, rf"(?s)( is ready\..*){{{host}}}")

    def join(self, host: int, *words: str, via: int, strike: str = "") -> CliRun:
        """Start `trainingkit join` on a host, with the address that the host `via` printed."""
        address = self.expect(via, r"Hosts can join with: trainingkit join (\S+)\n")[1]
        return self.start(host, "join", address, "--allow-code", *words, strike=strike)

    def expect(self, host: int, pattern: str) -> re.Match[str]:
        """Wait until a host's stdout matches `pattern`, and return the match."""
        command = self.commands[host]
        with contextlib.suppress(TimeoutError, AssertionError):
            until(
                lambda: re.search(pattern, command.stdout()) or command.process.poll() is not None,
                deadline_s=DEADLINE_S,
                what=pattern,
            )
        match = re.search(pattern, command.stdout())
        assert match, f"no {pattern!r} on host {host}\n{self.output()}\n{explain_hang()}"
        return match

    def signal(self, host: int, number: signal.Signals) -> None:
        """Send a signal to all processes of a host."""
        for process in orphans(self.commands[host].marker):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def finish(self, code: int, *hosts: int, allows_idle: bool = False) -> None:
        """Wait for these hosts to exit, and check that each has this exit code and has kept its promises.

        Args:
            allows_idle: Whether the job is one that cannot give every worker samples.
        """
        for host in hosts:
            assert self.commands[host].wait(DEADLINE_S).code == code, self.output()
        for host in hosts:
            command = self.commands[host]
            if command in self._saved_before:
                check_command(command, self.run(host), self._saved_before[command])
            if not allows_idle:
                for root in self.run(host).root.parent.glob("*/"):  # A command may name its run folder itself.
                    check_workers_computed(RunFolder(root))

    def output(self) -> str:
        """Return the end of every host's output and logs, for assertion messages."""
        parts = [f"--- host {n}\n{c.stdout()[-1200:]}{c.stderr()[-2500:]}" for n, c in self.commands.items()]
        return "\n".join(
            parts + [f"--- {log}\n{log.read_text()[-2500:]}" for log in self._root.glob("*/runs/*/logs/*-[0-9]*.log")]
        )


def records_of(run: RunFolder, kind: type[Any]) -> list[Any]:
    """Read the metrics records of one type from all ranks, ordered by attempt and time."""
    found = (each for path in run.metrics_folder.glob("rank-*.jsonl") for each in read_records(path)[0])
    return sorted((each for each in found if isinstance(each, kind)), key=lambda each: (each.attempt, each.time_s))


def changes(run: RunFolder, *kinds: str) -> list[EventRecord]:
    """Return the run's events of these kinds, by default its membership changes."""
    return [each for each in records_of(run, EventRecord) if each.event in (kinds or ("leave", "join", "regroup"))]


def check_catch_up(hosts: Hosts, host: int) -> None:
    """Check that the last host to join caught up by replay alone, with no tensor copied while the others waited."""
    joined = max(changes(hosts.run(host), "join"), key=lambda each: (each.attempt, each.detail["received_bytes"]))
    assert joined.detail["copied_bytes"] == 0 and joined.detail["received_bytes"] > 0, hosts.output()


def final_weights(run: RunFolder) -> tuple[int, dict[str, torch.Tensor]]:
    snapshot, _ = newest_good(run.snapshots)
    assert snapshot is not None
    return snapshot.step, read_weights(snapshot.path)


def world_sizes(run: RunFolder, steps: int) -> list[int]:
    """Return the number of workers in each step."""
    starts = records_of(run, StartRecord)
    return [next(s.world_size for s in reversed(starts) if s.start_step <= step) for step in range(steps)]


def global_batches(run: RunFolder, sizes: Iterable[int]) -> list[torch.Tensor]:
    """Return consecutive slices of the sample order, of `BATCH` samples per worker."""
    recipe = load_run_recipe(run)
    source = recipe.data_section().open().train
    order, position, batches = SampleOrder(len(source), recipe.run.seed), 0, []
    for size in sizes:
        indices = order.indices(position, BATCH * size)
        batches.append(torch.stack([torch.as_tensor(source.sample(int(i))["input_ids"]).long() for i in indices]))
        position += BATCH * size
    return batches


def expected_seen(batches: Iterable[torch.Tensor]) -> torch.Tensor:
    """Compute the value of `Counting.seen` after one SGD step on each batch."""
    seen = torch.zeros(SLOTS)
    for batch in batches:
        for row in batch:
            seen[slot_of(row.numpy())] -= LR / len(batch)
    return seen


def plain_training(batches: Iterable[torch.Tensor]) -> dict[str, torch.Tensor]:
    """Train in one process with plain PyTorch."""
    torch.manual_seed(0)
    model = Counting()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    for batch in batches:
        optimizer.zero_grad()
        model(batch, batch)["loss"].backward()
        optimizer.step()
    return model.state_dict()


def check_replicas(runs: Sequence[RunFolder]) -> tuple[int, dict[str, torch.Tensor]]:
    """Check that all hosts saved the same model and agreed after each membership change. Return step and weights."""
    step, weights = final_weights(runs[0])
    for run in runs:
        other_step, other = final_weights(run)
        assert other_step == step and all(torch.equal(weights[name], other[name]) for name in weights)
    digests = {(each.attempt, each.detail["digest"]) for run in runs for each in changes(run)}
    assert len(digests) == len({attempt for attempt, _ in digests})
    return step, weights


def check_each_sample_once(runs: Sequence[RunFolder]) -> list[int]:
    """Check the replicas, and that the steps used the samples in order. Return the number of workers in each step."""
    step, weights = check_replicas(runs)
    sizes = world_sizes(runs[0], step)
    one_use = LR / (BATCH * max(sizes))
    torch.testing.assert_close(weights["seen"], expected_seen(global_batches(runs[0], sizes)), rtol=0, atol=one_use / 8)
    return sizes
