"""The workers of a Trainer script: their messages to each other, and how work is dealt by their speeds."""

from __future__ import annotations

import contextlib
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, TypeVar

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.config.sections import AUTO_BALANCE
from trainingkit.core.records import HOSTS_EVENT
from trainingkit.device.streams import synchronize
from trainingkit.trainer.balance.batch_split import Speed
from trainingkit.trainer.balance.deal import deal
from trainingkit.trainer.batch import to_device
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.membership.regroup import send_value
from trainingkit.trainer.state.rng import preserved_random_state, seed_all

T = TypeVar("T")
DECAY = 0.7
"""The weight that earlier timings keep at each new one."""
IDLE_DECAY = 0.98
"""An idle worker is assumed to get faster by this factor per step, so that it is eventually measured again."""
SHARES_EVERY = 64
"""The longest interval, in steps, between two records of the workers' shares."""


class StateReplaced(BaseException):
    """Signals that the others have trained on without this worker, which has received their newer state."""


class Pace:
    """One worker's speed at one kind of work."""

    def __init__(self) -> None:
        self._seconds = self._work = 0.0

    @property
    def seconds_per_unit(self) -> float:
        """The recent average, or 0 before the first measurement."""
        return self._work and self._seconds / self._work

    def record(self, seconds: float, work: float) -> None:
        """Add the timing of one step."""
        if work:
            self._seconds, self._work = DECAY * self._seconds + seconds, DECAY * self._work + work
        else:
            self._seconds *= IDLE_DECAY


class WorkerGroup:
    """Collectives among the current workers. Call them inside `Kit.step` or `between_steps`, which survive failures.

    Attributes:
        waited_s: The time spent in `gather` so far.
    """

    def __init__(self, kit: Kit) -> None:
        self.kit, self._balance = kit, kit.config.balance
        self._batch_size = kit.config.batch.global_size or 0
        self.waited_s = 0.0
        self._notices: set[str] = set()

    @property
    def is_alone(self) -> bool:
        """Whether there is no other worker at the moment."""
        return self.kit.world_size == 1

    @property
    def own_seconds(self) -> tuple[float, float]:
        """This worker's `HostSummary.own_seconds`, or zeros in a run without invited hosts."""
        summary = self.kit.loop.runtime.host_summary
        return (0.0, 0.0) if summary is None else summary.own_seconds

    def notify_once(self, text: str) -> None:
        """Print and record a notice, unless it was given before."""
        if text not in self._notices:
            self._notices.add(text)
            self.kit.event("script", text)

    def between_steps(self, operation: Callable[[], T]) -> T:
        """Run collectives, and repeat them if a worker is lost. The result must be equal on all workers."""

        def abandon_step() -> T:
            raise StateReplaced

        with preserved_random_state():
            return self.kit.run_collective(operation, otherwise=abandon_step)

    @cpu_default_device()
    def gather(self, value: T) -> list[T]:
        """Return each worker's JSON value."""
        began = time.perf_counter()
        values = self.kit.loop.collectives.gather(value, doing="sharing a step")
        self.waited_s += time.perf_counter() - began
        return values

    @cpu_default_device()
    def send(self, value: Any, source: int, receivers: Sequence[int]) -> Any:
        """Return the source's tensors and JSON values on the receivers, and `value` elsewhere."""
        group = self.kit.session.control_group
        if group is None or not receivers:
            return value
        received = send_value(value, group, source=source, receivers=receivers, label="")
        return received if self.kit.rank in receivers else value

    def unify(self, value: Any, fingerprints: Sequence[Sequence[float]], source: int = 0) -> tuple[Any, bool]:
        """Return the source's `value`, and whether it had to be sent, given each worker's `fingerprint(value)`."""
        checksum, total = fingerprints[source]
        equal = [each[0] == checksum and math.isclose(each[1], total, rel_tol=1e-5) for each in fingerprints]
        receivers = [rank for rank, is_equal in enumerate(equal) if not is_equal]
        value = self.send(value, source, receivers)
        return to_device(value, self.kit.device) if self.kit.rank in receivers else value, bool(receivers)

    def deal(self, costs: Sequence[float], paces: Sequence[float]) -> list[list[int]]:
        """Return each worker's indices into `costs`, given each worker's `Pace.seconds_per_unit`."""
        if not isinstance(self._balance, str) and len(self._balance) == len(paces):
            paces = [1 / share for share in self._balance]
        elif self._balance != AUTO_BALANCE:
            self.notify_once(f"`balance` gives no shares for {len(paces)} workers, so they get equal ones.")
            paces = [1.0] * len(paces)
        usual = statistics.median([pace for pace in paces if pace] or [1.0])
        unmeasured = [rank for rank, pace in enumerate(paces) if not pace]
        return deal(costs, [Speed(pace or usual) for pace in paces], required=unmeasured)

    def record_shares(self, shares: Sequence[float], seconds: Sequence[Sequence[float]]) -> None:
        """Record each worker's fraction of the latest step and its `own_seconds`, for `status`."""
        loop = self.kit.loop
        if loop.runtime.host_summary is None:
            return
        work = [(share, *own) for share, own in zip(shares, seconds, strict=True)]
        loop.runtime.host_summary.add_work(self._batch_size, work)
        steps = loop.state.step - loop.state.start_step
        if steps.bit_count() == 1 or steps % SHARES_EVERY == 0:
            text = "The shares of the workers were recorded."
            detail = {"shares": shares, "is_balanced": self._balance == AUTO_BALANCE}
            loop.events.event(loop.state.step, HOSTS_EVENT, text, show=False, detail=detail)

    @contextlib.contextmanager
    def working(self, pace: Pace, work: float, seed: tuple[int, ...]) -> Iterator[None]:
        """Time this worker's own part, and keep its random draws out of the sequence that all workers share."""
        if self.is_alone:
            yield
            return
        began = time.perf_counter()
        with preserved_random_state():
            seed_all(hash((*seed, self.kit.step_number, self.kit.rank)) % 2**63)
            yield
        synchronize(self.kit.device)
        pace.record(time.perf_counter() - began, work)
