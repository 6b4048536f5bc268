"""Agree on a run's URL, and on the ranks that may use it with their own credentials.

A host whose user has given the URL has access. A host that has joined gets the URL from its peers, who could name any
bucket. It therefore sends a random token, and uses the bucket only if it finds that token there. That proves that the
peers can write to it themselves. A host without credentials trains as usual, and never touches the bucket.
"""

from __future__ import annotations

import contextlib
import json
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from trainingkit.core.background import in_background
from trainingkit.core.bucket_state import BucketState, check_run_url, own_url, run_url
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.logging import LOG
from trainingkit.core.runfolder import RunFolder
from trainingkit.recovery.all_ranks import any_rank, on_all_ranks, run_together
from trainingkit.recovery.bucket.objects import FIELD, RemoteRun, new_job_name, with_heartbeats
from trainingkit.recovery.writing import SnapshotTarget

PROOF_TIMEOUT_S = 30.0
_DOING = "opening the bucket"


@dataclass(frozen=True)
class Access:
    """Who uses the bucket. This is the same on all ranks.

    Args:
        ranks: The ranks on the disks that have access.
        committer: The disk leader that writes the manifests and the records, and deletes old snapshots.
        predecessors: The jobs that have used these disks before.
        is_final: False if some hosts could not prove their access because the bucket was unreachable.
    """

    url: str
    job: str
    ranks: frozenset[int]
    committer: int
    predecessors: frozenset[str]
    is_final: bool


class _Claim(NamedTuple):
    url: str | None
    is_own: bool
    token: str
    last_job: str
    next_job: str


def agree_on_access(run: RunFolder, target: SnapshotTarget, *, own_job: str | None) -> Access | None:
    """Return the access to the run's bucket, or None for a local run. All ranks must call this.

    Args:
        own_job: The job for which this rank already reports. It continues if this rank remains the committer.

    Raises:
        ConfigError: If the hosts were given different URLs.
    """
    disks, group = target.disks, target.group
    url = run_url(run) if disks.is_leader else None
    if not any_rank(group, url is not None, doing=_DOING):
        return None
    token = uuid.uuid4().hex if disks.is_leader and url is None and _has_joined(run) else ""
    own = _Claim(url, own_url(run) is not None, token, BucketState.read(run).job, own_job or new_job_name())
    gathered = on_all_ranks(group, lambda: own if disks.is_leader else None, doing=_DOING)
    claims = {rank: claim for rank, claim in enumerate(gathered) if claim is not None}
    urls = sorted({claim.url for claim in claims.values() if claim.url})
    if len(urls) > 1:
        raise ConfigError(
            "The hosts store the run at different URLs.",
            field=FIELD,
            found=", ".join(urls),
            next_step="Give all hosts the same URL.",
        )
    remote = RemoteRun(check_run_url(urls[0], field=FIELD))
    leaders = {rank for rank, claim in claims.items() if claim.url}
    committer = min(leaders, key=lambda rank: (not claims[rank].is_own, rank))
    job = claims[committer].next_job
    is_final = True
    if tokens := "\n".join(claim.token for claim in claims.values() if claim.token):
        key = f"jobs/{job}/tokens.txt"

        def publish() -> bool:
            remote.write(key, tokens.encode())
            return True

        def has_failed() -> bool:
            return target.rank == committer and not _succeeds(publish)

        def verify() -> bool:
            return bool(token) and _succeeds(lambda: token.encode() in (remote.read(key) or b""))

        is_final = not any_rank(group, run_together(group, has_failed, doing=_DOING), doing=_DOING)
        proofs = on_all_ranks(group, verify, doing=_DOING) if is_final else []
        leaders |= {rank for rank, has_proof in enumerate(proofs) if has_proof}
    if target.rank in leaders:
        BucketState.update(run, url=None if own.is_own else remote.url, job=job, commits=target.rank == committer)
    ranks = frozenset(rank for rank, leader in enumerate(disks.leader_of) if leader in leaders)
    predecessors = frozenset(claims[rank].last_job for rank in leaders) - {job, ""}
    return Access(remote.url, job, ranks, committer, predecessors, is_final)


def _has_joined(run: RunFolder) -> bool:
    """Return whether this is not the first host. A lender must not make the run's owner upload to a bucket."""
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        return json.loads(run.hosts.read_bytes())["part"] == "joined"
    return False


def _succeeds(request: Callable[[], bool]) -> bool:
    try:
        return with_heartbeats(lambda: in_background(request, name="bucket").result(PROOF_TIMEOUT_S))
    except (TrainingKitError, TimeoutError) as error:
        LOG.info("this host has no access to the bucket: %s", error)
        return False
