"""Decide whether and when `join` tries again after a failure.

Network failures are retried with exponential backoff for `membership.wait_s`. That time counts from the first failure
since anything succeeded, so a long download survives any number of resets. Bad input is never retried.
"""

from __future__ import annotations

import time
from collections.abc import Sequence

from trainingkit.config.recipe import KitConfig
from trainingkit.core import toml
from trainingkit.core.errors import ClusterError, TrainingKitError
from trainingkit.core.hub import HubUnreachable
from trainingkit.core.logging import print_line
from trainingkit.core.section import check
from trainingkit.core.units import format_seconds
from trainingkit.launch.hosts.lobby import LobbyClosed
from trainingkit.launch.sharing.shared_data import DownloadInterrupted

FIRST_DELAY_S = 1.0
MAX_DELAY_S = 30.0
MIN_ATTEMPT_S = 5.0
"""The time that even the last attempt gets to connect."""
LONG_ATTEMPT_S = 600.0
"""An attempt that lasts this long before it fails counts as progress, such as a download from the Hub."""
NO_CONTACT_S = 180.0
"""How long a host without any of the run's state waits while nobody answers, unless `membership.wait_s` is set."""
COUNTDOWN_S = 30.0


class Countdown:
    """Limits the wait of a host that has nothing to continue from, and cannot tell whether its run still exists.

    Args:
        hint: Another reason why nobody may answer.
    """

    def __init__(self, limit_s: float, hint: str = "") -> None:
        self._hint = hint
        self._limit_s = limit_s
        self.restart()

    def restart(self) -> None:
        """Begin again, because a host has answered."""
        self._began_s = time.monotonic()
        self._reminded_s = self._began_s

    def tick(self) -> None:
        """Show the remaining time now and then, and raise `ClusterError` once it is up."""
        now = time.monotonic()
        left_s = self._began_s + self._limit_s - now
        problem = "No host of the run answers."
        if left_s <= 0:
            raise ClusterError(
                f"{problem} It may have finished before this host could join it. {self._hint}".rstrip(),
                found=f"no answer within {format_seconds(self._limit_s)}",
                next_step="Run `trainingkit status` on the inviting host. If the run is unfinished, repeat its command "
                "there, check that its port is reachable, and join again. To wait for longer, add "
                "--set membership.wait_s=SECONDS.",
            )
        if now >= self._reminded_s + COUNTDOWN_S:
            self._reminded_s = now
            print_line(f"{problem} This host gives up in {format_seconds(round(left_s))}.")


class JoinRetry:
    """The backoff of one `join`, which gives up after `limit_s` without progress.

    Attributes:
        no_contact_s: The limit for a `Countdown`.
    """

    def __init__(self, limit_s: float, no_contact_s: float | None = None) -> None:
        self.limit_s = limit_s
        self.no_contact_s = no_contact_s or limit_s
        self._deadline: float | None = None
        self._delay_s = FIRST_DELAY_S
        self._attempt_began_s = time.monotonic()

    @staticmethod
    def from_overrides(overrides: Sequence[str]) -> JoinRetry:
        """Take the limit from `--set membership.wait_s`, because the recipe has not arrived yet."""
        section = toml.apply_overrides({}, overrides).get("membership", {})
        limit_s = check(KitConfig, {"membership": section}, options=True).membership.wait_s
        return JoinRetry(limit_s, None if "wait_s" in section else NO_CONTACT_S)

    @property
    def remaining_s(self) -> float:
        """How long the next attempt may wait for an answer."""
        left_s = self.limit_s if self._deadline is None else self._deadline - time.monotonic()
        return max(MIN_ATTEMPT_S, left_s)

    def wait_or_raise(self, error: TrainingKitError) -> None:
        """Report a network failure, and sleep until the next attempt is due.

        Raises:
            TrainingKitError: `error` itself if it is not a network failure, and a `ClusterError` if the time is up.
        """
        if not is_network_failure(error):
            raise error
        now = time.monotonic()
        was_long = now - self._attempt_began_s > LONG_ATTEMPT_S
        made_progress = error.made_progress if isinstance(error, DownloadInterrupted) else was_long
        if self._deadline is None or made_progress:
            self._deadline = now + self.limit_s
            self._delay_s = FIRST_DELAY_S
        if now >= self._deadline:
            raise ClusterError(
                f"{error.problem} Retrying for {format_seconds(self.limit_s)} did not help.",
                field=error.field,
                found=error.found,
                next_step=f"{error.next_step} To retry for longer, add --set membership.wait_s=SECONDS.",
            ) from error
        delay_s = min(self._delay_s, self._deadline - now)
        left = format_seconds(self._deadline - now)
        print_line(f"{error.problem} Retrying in {format_seconds(delay_s)}, and for up to {left}.")
        time.sleep(delay_s)
        self._attempt_began_s = time.monotonic()
        self._delay_s = min(2 * self._delay_s, MAX_DELAY_S)


def is_network_failure(error: BaseException | None) -> bool:
    """Return whether the error or one of its causes is a network failure. Model and data loaders wrap such errors."""
    while error is not None and not isinstance(error, (LobbyClosed, DownloadInterrupted, HubUnreachable)):
        error = error.__cause__
    return error is not None
