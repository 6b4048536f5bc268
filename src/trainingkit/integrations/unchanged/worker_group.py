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
from trainingkit.trainer.balance.batch_split import MIN_STEPS, Speed, SpeedEstimate, StepTiming, Work
from trainingkit.trainer.balance.deal import deal
from trainingkit.trainer.batch import to_device
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.membership.regroup import send_value
from trainingkit.trainer.state.rng import preserved_random_state, seed_all

T = TypeVar("T")
IDLE_DECAY = 0.98
"""An idle worker is assumed to get faster by this factor per step, so that it is eventually measured again."""
SHARES_EVERY = 64
"""The longest interval, in steps, between two records of the workers' shares."""


class StateReplaced(BaseException):
    """Signals that the others have trained on without this worker, which has received their newer state."""


class Pace:
    """One worker's `SpeedEstimate` for one kind of work, which it reports to the others."""

    def __init__(self) -> None:
        self._estimate = SpeedEstimate()
        self._idle_steps = 0

    @property
    def seconds_per_unit(self) -> float:
        """The time for one more unit of work, or 0 before the first measurement."""
        unit_s, _ = self.report()
        return unit_s

    def report(self) -> tuple[float, float]:
        """Return the seconds per unit of work and the fixed seconds of a pass, or zeros."""
        speed = self._estimate.early_speed(MIN_STEPS)
        if speed is None:
            return 0.0, 0.0
        optimism = IDLE_DECAY**self._idle_steps
        return optimism * speed.sample_s, optimism * speed.pass_s

    def record(self, seconds: float, work: float) -> None:
        """Add the timing of one step."""
        if not work:
            self._idle_steps += 1
            return
        if self._idle_steps > MIN_STEPS:  # The earlier timings are out of date.
            self._estimate = SpeedEstimate()
        self._idle_steps = 0
        self._estimate.add(StepTiming(step=0, samples=1, growing_s=(seconds,), fixed_s=0.0, dealt=Work(work)))


class WorkerGroup:
    """Collectives among the current workers. Call them inside `Kit.step` or `between_steps`, which survive failures.

    Attributes:
        waited_s: The time spent in `gather` so far.
    """

    def __init__(self, kit: Kit) -> None:
        self.kit = kit
        self._balance = kit.config.balance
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
        source_checksum, source_total = fingerprints[source]
        equal = [
            checksum == source_checksum and math.isclose(total, source_total, rel_tol=1e-5)
            for checksum, total in fingerprints
        ]
        receivers = [rank for rank, is_equal in enumerate(equal) if not is_equal]
        value = self.send(value, source, receivers)
        if self.kit.rank in receivers:
            value = to_device(value, self.kit.device)
        return value, bool(receivers)

    def deal(self, costs: Sequence[float], paces: Sequence[Sequence[float]]) -> list[list[int]]:
        """Return each worker's indices into `costs`, given each worker's `Pace.report`."""
        if not isinstance(self._balance, str) and len(self._balance) == len(paces):
            return deal(costs, [Speed(1 / share) for share in self._balance])
        if self._balance != AUTO_BALANCE:
            self.notify_once(f"`balance` gives no shares for {len(paces)} workers, so they get equal ones.")
            return deal(costs, [Speed(1.0)] * len(paces))
        usual_s = statistics.median([unit_s for unit_s, _ in paces if unit_s] or [1.0])
        speeds = [Speed(unit_s or usual_s, fixed_s=pass_s, pass_s=pass_s) for unit_s, pass_s in paces]
        unmeasured = [rank for rank, (unit_s, _) in enumerate(paces) if not unit_s]
        return deal(costs, speeds, required=unmeasured)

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
    def own_randomness(self, seed: tuple[int, ...], *, rotation: int = 0) -> Iterator[None]:
        """Keep the random draws for this worker's own samples out of the sequence that all workers share.

        Args:
            rotation: How far the shares have moved among the workers. A share keeps its draws.
        """
        if self.is_alone:
            yield
            return
        with preserved_random_state():
            share = (self.kit.rank + rotation) % self.kit.world_size
            seed_all(hash((*seed, self.kit.step_number, share)) % 2**63)
            yield
