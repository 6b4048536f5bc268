"""Time the steady steps of the README's QLoRA in an open run on many homes, and the cost of a late host.

The job, its stand-in and the links are those of `pace_jobs`. Two cores cannot run many hosts at the job's speed, so
large runs are slowed down: steps and transfers take `Row.setup.dilation` times as long. TrainingKit's own CPU time
is not stretched, and delays only up to `MAX_LINK_DILATION`. Both can therefore count for less than on real hosts.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

from trainingkit.core.records import EventRecord, StartRecord, StepRecord
from trainingkit_lab.bench.launcher import HUB, RELAY, Hang
from trainingkit_lab.bench.suite.chaos.overnight import is_spare
from trainingkit_lab.bench.suite.scale.pace_jobs import Row
from trainingkit_lab.bench.suite.scale.pace_runs import PaceRun, ask_for_advice
from trainingkit_lab.bench.suite.scale.runs import Machines, read_cpu_ticks
from trainingkit_lab.netlab import Lab

ENDLESS = 100_000
SETTLING_STEPS = 12
TIMED_STEPS = 24
SLOW_STEPS = 80
SILENT_STEPS = 40
"""The steps over which a late host's cost is summed. They include a second try of the slow host, and the drop."""
MISHAP_HOSTS = 4
THROTTLE = 10


def name_row(route: str, hosts: int) -> str:
    """Return the name of the `Row` with this many homes."""
    return f"qlora8b-recipe-{'relay' if route == RELAY else 'homes'}{hosts}"


@contextlib.contextmanager
def open_homes(name: str, machines: Machines) -> Iterator[SteadyRun]:
    """Yield an endless run on new emulated hosts, none of which has started."""
    row = Row(name, ENDLESS)
    folder = (machines.folder / row.name).absolute()
    folder.mkdir()
    with Lab(dataclasses.replace(row.lab_spec(), disks=folder / "disks")) as lab:
        yield SteadyRun(lab, folder, row, machines, recipe=())


class SteadyRun(PaceRun):
    """An open run without evaluations and snapshots, whose hosts all start at once."""

    def measure_steps(self) -> dict[str, Any]:
        """Return the measurements, or those so far and the reason for a failure."""
        row = self._row
        measured: dict[str, Any] = {"hosts": row.hosts, "route": row.setup.route, "dilation": row.setup.dilation}
        try:
            measured["advised"] = ask_for_advice(Row(row.name, ENDLESS, is_dilated=False))
            self._start_hosts()
            self._wait(lambda: all(map(self._has_joined, range(1, row.hosts))), "join of all hosts")
            measured |= self._time_steady_steps()
            if row.setup.route == HUB and row.hosts == MISHAP_HOSTS:
                measured |= self._time_slow_upload(measured["step_s"])
                measured |= self._time_silent_host(measured["step_s"])
        except Hang as error:
            measured["failure"] = str(error)
        return measured

    def _time_steady_steps(self) -> dict[str, Any]:
        """Time the steps that follow `SETTLING_STEPS` without a change of the members or the level."""

        def list_steady_steps() -> list[StepRecord]:
            if is_spare(self.output(0), self.lab.name(0)):
                raise Hang("the first host, whose steps are timed, has become a spare")
            levels = [event for event in self._of_kind(EventRecord) if event.event == "rung"]
            changed_s = max(change.time_s for change in (*self._of_kind(StartRecord), *levels))
            return [step for step in self._of_kind(StepRecord) if step.time_s > changed_s][SETTLING_STEPS:]

        self._wait(list_steady_steps, "steady steps")
        ticks = read_cpu_ticks()
        self._wait(lambda: len(list_steady_steps()) > TIMED_STEPS, "steady steps")
        busy, total = (after - before for before, after in zip(ticks, read_cpu_ticks(), strict=True))
        first, *_, last = list_steady_steps()
        step_s = (last.time_s - first.time_s) / (last.step - first.step)
        level, members = self._read_state()
        return {
            "members": members,
            "level": level,
            "step_s": step_s,
            "pace": self._time_one_host() / step_s,
            "cpu": busy / max(1, total),
        }

    def _time_one_host(self) -> float:
        """Return the first host's seconds per step before the others joined, or else the job's own."""
        attempt = self._of_kind(StartRecord)[0].attempt
        alone = [step.step_s for step in self._of_kind(StepRecord) if step.attempt == attempt]
        return min(alone[1:], default=self._row.job.step_s)

    def _time_slow_upload(self, step_s: float) -> dict[str, Any]:
        """Throttle one host's upload for a while, and then wait until it has its share again."""
        host = 1
        upload_bps = self.lab.spec.upload_bps[host]
        assert upload_bps is not None
        self._shape_upload(host, upload_bps // THROTTLE)
        lost_s = self._time_mishap(step_s, SLOW_STEPS)
        self._shape_upload(host, upload_bps)
        share = self._row.setup.batch / self._row.hosts

        def has_recovered() -> bool:
            return all(step.tokens <= share for step in self._of_kind(StepRecord)[-SETTLING_STEPS:])

        self._wait(has_recovered, "return of the slow host")
        return {"slow_lost_s": lost_s, "slow_members": self._count_members()}

    def _time_silent_host(self, step_s: float) -> dict[str, Any]:
        self.lab.set_connected(self._row.hosts - 1, False)
        return {"silent_lost_s": self._time_mishap(step_s, SILENT_STEPS), "silent_members": self._count_members()}

    def _time_mishap(self, step_s: float, steps: int) -> float:
        """Return how much longer the next steps take than they would without one host's share of the work."""
        first = self._of_kind(StepRecord)[-1]
        self._wait(lambda: self._of_kind(StepRecord)[-1].step >= first.step + steps, "steps after the mishap")
        last = self._of_kind(StepRecord)[-1]
        hosts = self._row.hosts
        return last.time_s - first.time_s - (last.step - first.step) * step_s * hosts / (hosts - 1)

    def _count_members(self) -> int:
        return self._of_kind(StartRecord)[-1].world_size

    def _wait(self, condition: Callable[[], object], description: str) -> None:
        self.until(condition, description, deadline_s=self._machines.limit_s * self._row.setup.dilation)
