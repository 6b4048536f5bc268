"""Compare training speed on a slow network: TrainingKit, plain DDP, bf16, PowerSGD, and no communication.

The hosts are network namespaces of this machine, and the kernel shapes their links. All methods (contenders)
alternate in the same processes, and ratios are computed within each round. Needs root or user namespaces. If time
is short, fewer trials run and optional contenders are skipped. Ctrl-C stops the benchmark and reports partial
results.

Examples:
  trainingkit bench network --hosts 4 --link 100mbit --json network.json --page network.html
  trainingkit bench network --link 100mbit --delay 20ms --minutes 6
  trainingkit bench network --codec auto --link 25mbit --contenders "plain,all|int4,all|int3+normalised"
  trainingkit bench network --link unshaped --loss-steps 0
  trainingkit bench network --hosts 2 --scale tiny --rounds 3 --minutes 0.2

Exits with 0 if all checks pass, and with 1 if one fails or the machine is too noisy.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Annotated

from pydantic import Field

from trainingkit.core.errors import ClusterError
from trainingkit.core.units import parse_seconds
from trainingkit_lab.bench.benchmark import Benchmark, Context, Settings, one_of
from trainingkit_lab.bench.result import Result, describe_aa, finite_or_none, make_check, make_result
from trainingkit_lab.bench.scales import SCALES
from trainingkit_lab.bench.workers import STOPPED

if TYPE_CHECKING:
    from trainingkit_lab.bench.suite.network.trials import NetworkJob, NetworkMeasurements

GRACE_S = 45.0
"""The time by which the benchmark may exceed its limit, including startup and warm-up."""
FIXED_CODEC_GOAL, AUTO_GOAL, VS_PLAIN_GOAL = ">= 0.95", ">= 0.90", ">= 0.98"
AUTO_GOALS = {"100mbit": ">= 0.97"}
"""The links on which automatic compression must keep more of the communication-free speed than `AUTO_GOAL`."""


class NetworkSettings(Settings):
    """The options of `bench network`."""

    hosts: int = Field(default=4, ge=2)
    """Number of emulated hosts, each with one process."""
    link: str = "100mbit"
    """Rate of each host's link, both ways, or "unshaped"."""
    delay: str = "0ms"
    """One-way delay between two hosts."""
    codec: str | None = None
    """TrainingKit's codec. With "auto", timing starts once its choice has settled. Default: all|int4(block=64)."""
    contenders: tuple[str, ...] | None = None
    """Methods to compare with, separated by commas: names, codecs such as "all|int8" or "all|int3+normalised", or
    "every(4)|all|int4", which is timed over whole sync rounds. Append "+muon" to use Muon. Default:
    plain,bf16,powersgd-2,powersgd-4."""
    rounds: int = Field(default=12, ge=1)
    """Minimum number of rounds. More are added until the A/A noise test is within 1.00 +- 0.02."""
    minutes: float = Field(default=4.0, gt=0)
    """Time limit. Startup and shutdown can add up to one minute."""
    loss_steps: int = Field(default=40, ge=0)
    """Steps after which losses are compared. With 0, only the timed steps run."""
    steps_per_turn: int = Field(default=1, ge=1)
    """Steps in each timed trial."""
    max_every: int | None = Field(default=None, ge=1)
    """With codec "auto": the maximum number of local steps between synchronizations."""
    scale: Annotated[str, one_of(SCALES)] = "full"
    """Model size. "full": a 10.8 M-parameter decoder, 8 x 256 bytes on each host. "tiny": for a quick test."""
    seed: int = Field(default=0, ge=0)
    """Random seed for the weights, the data order and the order of trials."""

    def job(self, until_s: float | None = None) -> NetworkJob:
        """Return the workers' settings, with defaults filled in for omitted options."""
        from trainingkit_lab.bench.suite.network.trials import NetworkJob

        given = self.model_dump(exclude={"delay", "contenders", *self.UNRECORDED}, exclude_none=True)
        delay_s = parse_seconds(self.delay, field="--delay")
        return NetworkJob(
            **given, contenders=self.contenders or NetworkJob.contenders, delay_s=delay_s, until_s=until_s
        )


def measure(settings: NetworkSettings, context: Context) -> NetworkMeasurements:
    """Time the contenders. After each has been timed once, Ctrl-C returns partial measurements."""
    from trainingkit_lab.bench.suite.network.trials import time_contenders

    return time_contenders(settings.job(until_s=time.monotonic() + 60 * settings.minutes + GRACE_S), context.show)


def summarize(settings: NetworkSettings, measured: NetworkMeasurements) -> Result:
    """Check the codec's speed relative to no communication, and that "auto" is no slower than plain DDP.

    The fact `rho` is plain DDP's communication time divided by its compute time, from median step times.

    Raises:
        ClusterError: If the contender under test failed.
    """
    from trainingkit_lab.bench.contenders import PLAIN, REFERENCE, TWIN, UNDER_TEST

    job, turns = settings.job(), measured.turns
    if not turns.ratios(UNDER_TEST, REFERENCE):
        raise ClusterError(
            "The contender under test completed no trial.",
            field="--codec",
            found=measured.failed.get(UNDER_TEST, "no reason"),
            expected="at least one trial paired with the reference",
            next_step="Fix that, choose another --codec, or give it more --minutes.",
        )
    kept_share = turns.kept_share(UNDER_TEST, REFERENCE)
    if job.is_auto:
        checks = [make_check(f"kept_share@{job.link}", kept_share, AUTO_GOALS.get(job.link, AUTO_GOAL))]
        if turns.ratios(PLAIN, UNDER_TEST):
            checks.append(make_check("vs_plain", turns.ratio(PLAIN, UNDER_TEST), VS_PLAIN_GOAL))
    else:
        checks = [make_check("kept_share", kept_share, FIXED_CODEC_GOAL)]
    compute_s = turns.median_s(REFERENCE)
    facts = {"hosts": job.hosts, "link": job.link, "delay_s": job.delay_s, "codec": job.codec, **measured.facts}
    facts |= {
        "rho": finite_or_none((turns.median_s(PLAIN) - compute_s) / compute_s),
        "rounds": measured.rounds,
        "steps_per_turn": job.steps_per_turn,
        "equal_steps": measured.equal_steps,
        "equal_time_s": measured.equal_time_s,
    }
    pairs = len(turns.ratios(TWIN, REFERENCE))
    aa = describe_aa(turns.ratio(TWIN, REFERENCE), pairs, "no communication against itself")
    rows = [measured.row(name) for name in measured.labels]
    return make_result("network", checks=checks, rows=rows, aa=aa, facts=facts, notes=_notes(job, measured))


def _notes(job: NetworkJob, measured: NetworkMeasurements) -> list[str]:
    notes = [f"{measured.labels.get(name, name)} stopped: {why}" for name, why in measured.failed.items()]
    if measured.rounds < job.rounds:
        limit = f"The limit of {job.minutes:g} minutes was reached"
        why = "The benchmark was stopped" if measured.facts.get(STOPPED) else limit
        notes.append(f"{why} after {measured.rounds} of {job.rounds} rounds, so bounds are wide or missing.")
    if not any(measured.wire_bytes.values()):
        notes.append("Only the loopback interface exists, so byte counts are those reported by the contenders.")
    return notes


BENCHMARK = Benchmark(
    NetworkSettings,
    measure,
    summarize,
    smallest="--hosts 2 --scale tiny --contenders plain --rounds 3 --minutes 0.05 --loss-steps 5",
)
