"""Decide how long a job of `launch` waits for a host that has stopped answering.

The workers' state exists only in memory, so the job waits for as long as their collectives do. It gives up sooner only
if a replacement has arrived, or if the host is back but its connections have not survived.
"""

from __future__ import annotations

import math

from trainingkit.cluster.tunnel.local import AgentState

RETRANSMISSION_S = 180.0
"""A connection that has survived an outage resumes within this time, because TCP retries at least every 120 s."""
STANDBY_S = 60.0
"""The silence after which a host is replaced by one that was already waiting, and so is no sign that it is gone."""


class SilencePolicy:
    """Follows the hosts in the tunnel, if there is one, during one start of a job.

    Args:
        member_ips: This host, and those whose launchers are connected to it.
        is_first_host: Whether this host admits replacements. The others look for a new start of the job instead.
        may_restart: Whether a restart is left.
    """

    def __init__(self, member_ips: list[str], *, is_first_host: bool, may_restart: bool) -> None:
        self._member_ips = member_ips
        self._is_first_host = is_first_host
        self._may_restart = may_restart
        self._heard_since: dict[str, float] = {}
        self._arrived_at: dict[tuple[str, int], float] = {}
        self._now = 0.0

    def observe(self, state: AgentState, now: float) -> None:
        """Note which hosts the hub hears at the time `now`."""
        self._now = now
        hosts = state.hosts if state.steady_s else []
        self._heard_since = {host.ip: self._heard_since.get(host.ip, now) for host in hosts}
        for host in hosts:
            if self._is_first_host:
                is_candidate = self._may_restart and host.ip not in (*self._member_ips, state.hub_ip)
            else:
                is_candidate = host.lobby_port != 0
            if is_candidate:
                self._arrived_at.setdefault((host.ip, host.lobby_port), now)

    def reason_to_give_up(self, ip: str, silent_s: float, idle_s: float, timeout_s: float) -> str:
        """Return a sentence that says why the job no longer waits for the host at `ip`, or "".

        Args:
            idle_s: For how long this host's workers have done nothing.
            timeout_s: The timeout of their collectives.
        """
        waited_s = min(silent_s, idle_s)
        if waited_s > timeout_s:
            return "The timeout of the script's process group has expired."
        heard_s = self._now - self._heard_since.get(ip, math.inf)
        if min(waited_s, heard_s) > RETRANSMISSION_S:
            return "It is reachable again, but its connections have not survived."
        arrivals = [at for (other_ip, _), at in self._arrived_at.items() if other_ip in self._heard_since]
        has_newcomer = any(at > self._now - silent_s for at in arrivals)
        if not self._is_first_host:
            return "The job is starting again." if has_newcomer else ""
        has_standby = bool(arrivals) and silent_s > STANDBY_S
        if ip not in self._heard_since and (has_newcomer or has_standby):
            return "A replacement has arrived."
        return ""
