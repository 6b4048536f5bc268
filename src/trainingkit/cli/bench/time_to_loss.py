"""`trainingkit bench time-to-loss`."""

from __future__ import annotations

from trainingkit.cli.bench.finish import command_typed, conclude
from trainingkit.cli.bench.time_to_loss_options import Job, Kept, Now

JOB, NOW, KEPT = Job(), Now(), Kept()
"""The default options."""


def bench_time_to_loss(*, job: Job = JOB, now: Now = NOW, kept: Kept = KEPT) -> int:
    """Compare the training time needed to reach a target loss on slow networks.

    Each method (contender) is trained once on unlimited links to get its loss curve. Step times are measured separately
    on rate-limited links. All measurements are cached, so parts can be run separately and interrupted.

    Parts: curves (loss curves; hours on two cores, and other work may run meanwhile), bits (check that a slow link
    gives bitwise equal parameters), times (step times; minutes per link and group, needs root and an idle machine),
    confirm (wall-clock time of two full runs at 100 Mbit/s), every30 (loss when synchronizing every 30 steps), compose
    (build the result from the cache; always runs).

    Examples, part by part:
      trainingkit bench time-to-loss --part curves --budget 60
      trainingkit bench time-to-loss --part times --links 25mbit --groups judged,today
      trainingkit bench time-to-loss --part compose --json time-to-loss.json --page time-to-loss.html
      trainingkit bench time-to-loss --hosts 2 --scale tiny --steps 40 --sweep-steps 8 --seeds 1 --only plain
      trainingkit bench time-to-loss --part curves --only "all|int4+muon(ns_steps=4),every(8)|all|int4+muon"

    Exits with 0 if all checks pass, and with 1 if one fails, the machine is too noisy or nothing was measured.
    """
    from trainingkit.bench.timetoloss.curve import default_cache
    from trainingkit.bench.timetoloss.run import run
    from trainingkit.cli.progress import progress

    spec, asked = job.spec(), now.asked()
    with progress() as show:
        result = run(spec, asked, kept.cache or default_cache(), command=command_typed(), show=show)
    return conclude(result, kept.json_, kept.page)
