"""What the first host of a script offers in addition to the `Offer` of any run."""

from __future__ import annotations

from dataclasses import dataclass, field

from trainingkit.integrations.scripts.jobs.job_reports import JobOptions
from trainingkit.integrations.scripts.sharing.opening import ExchangeOffer
from trainingkit.launch.hosts.offer import Offer


@dataclass(frozen=True)
class JobOffer(Offer):
    """The offer of `launch --hosts`. The defaults describe an open run, whose hosts exchange no files.

    Args:
        job, attempt: The options of `launch`, and the number of restarts so far.
        shared: The `--share` paths, and whether each is a folder.
        exchange: How the hosts exchange what the script writes there.
    """

    job: JobOptions = field(default_factory=JobOptions)
    attempt: int = 0
    shared: dict[str, bool] = field(default_factory=dict)
    exchange: ExchangeOffer | None = None
