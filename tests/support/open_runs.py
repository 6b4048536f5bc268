"""Drive an open run whose hosts are real processes."""

import re
import signal

from ranks import until
from ranks.cli import orphans
from support.elastic_runs import (
    BATCH,
    DEADLINE_S,
    LR,
    expected_seen,
    global_batches,
    plain_training,
    records_of,
    settings,
)
from support.promises import Expected, check_result
from trainingkit.core.records import StepRecord
from trainingkit.recovery.branches import read_lineage

STEPS = 300
SETTINGS = (
    f"run.steps={STEPS}",
    f"batch.global={3 * BATCH}",
    f"batch.size={3 * BATCH}",
    "snapshot.every=50",
    "eval.every=100",
)
INVITATION = r"trainingkit join (tk\S+)\s"
TWO_STEPS = r"(.*?\nstep +\d+/){2}"


class OpenRun:
    """Drives a run that hosts join by invitation. It trains slowly until `finish`. Host 0 is behind `router`."""

    def __init__(self, hosts, router, port):
        self.hosts, self.router = hosts, router
        self.route = ("--listen", f"127.0.0.1:{port}", "--public", str(router.address))
        self.invitation, self._words, self._read_up_to = "", {}, {}

    def folder(self, host):
        return self.hosts.run(host).root.parents[1]

    def pace(self, host, seconds):
        """Set the delay that a host adds to each training forward pass."""
        self.folder(host).mkdir(exist_ok=True)
        (self.folder(host) / "pace.new").write_text(str(seconds))
        (self.folder(host) / "pace.new").replace(self.folder(host) / "pace")

    def start(self, host, *words, pace=0.5):
        """Run a command, by default the host's previous one."""
        self._words[host], self._read_up_to[host] = words or self._words[host], 0
        self.pace(host, pace)
        self.hosts.start(host, *self._words[host], env={"XDG_CACHE_HOME": str(self.folder(host) / "cache")})

    def invite(self, *overrides, grace_s=4):
        """Start training on host 0 with `--invite`, reusing the invitation if there is one."""
        route = (self.invitation,) if self.invitation else self.route
        overrides = settings(*SETTINGS, f"membership.open_grace_s={grace_s}", *overrides)
        self.start(0, "train", "job.toml", *overrides, "--invite", *route)
        self.invitation = self.invitation or self.hosts.expect(0, INVITATION)[1]

    def join(self, host, *words):
        """Join a host to the run, and wait until it has taken two steps."""
        self.start(host, "join", self.invitation, "--allow-code", *words)
        self.expect(host, f"has joined{TWO_STEPS}")

    def expect(self, host, pattern):
        """Wait for output that follows the previous match."""
        self._read_up_to[host] = self.hosts.expect(host, rf"(?s)\A.{{{self._read_up_to[host]}}}.*?{pattern}").end()

    def step(self, host):
        """Return the last step that a host printed."""
        return int(re.findall(r"\nstep +(\d+)/", self.hosts.commands[host].stdout())[-1])

    def kill(self, host):
        self.hosts.signal(host, signal.SIGKILL)
        until(lambda: not orphans(self.hosts.commands[host].marker), deadline_s=DEADLINE_S, what="the host's end")

    def finish(self, *numbers, is_lossless=True):
        """Let these hosts finish at full speed, and check their lineage, sample use and (if lossless) weights."""
        for host in numbers:
            self.pace(host, 0)
        self.hosts.finish(0, *numbers)
        batches = global_batches(self.hosts.run(numbers[0]), [3] * STEPS)
        weights = dict(plain_training(batches)) if is_lossless else {"seen": expected_seen(batches)}
        expected = Expected(STEPS, weights, dict.fromkeys(weights, 1e-3 if is_lossless else LR / BATCH / 24))
        for host in numbers:
            run = self.hosts.run(host)
            check_result(run, self.folder(host), expected)
            assert read_lineage(run) == read_lineage(self.hosts.run(numbers[0]))
            assert {each.branch for each in records_of(run, StepRecord)} <= {each.id for each in read_lineage(run)}
