"""The workers of a Trainer script: their messages to each other, and how work is dealt by their speeds."""

from __future__ import annotations

import contextlib
import functools
import itertools
import statistics
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.messages import MAX_MESSAGE_BYTES, start_all_gather
from trainingkit.config.sections import AUTO_BALANCE
from trainingkit.core.errors import PeerLost
from trainingkit.core.records import HOSTS_EVENT
from trainingkit.integrations.unchanged.batches import is_same
from trainingkit.recovery import jsonstate
from trainingkit.sync.control import detect_lost_peers
from trainingkit.trainer.balance.batch_split import MIN_STEPS, Speed, SpeedEstimate, StepTiming, Work
from trainingkit.trainer.balance.deal import deal, deal_seconds
from trainingkit.trainer.batch import to_device
from trainingkit.trainer.kit import Kit
from trainingkit.trainer.membership.regroup import send_value
from trainingkit.trainer.state.rng import preserved_random_state, seed_all

IDLE_DECAY = 0.98
"""An idle worker is assumed to get faster by this factor per step, so that it is eventually measured again."""
SHARES_EVERY = 64
"""The longest interval, in steps, between two records of the workers' shares."""
FIRST_CAPACITY = 2048
CAPACITY_MARGIN = 2
"""A `PendingGather` has room for this multiple of the largest earlier message on its topic."""
HEADER_BYTES = 5


class StateReplaced(BaseException):
    """Signals that the others have trained on without this worker, which has received their newer state."""


class Overtaken(StateReplaced):
    """Signals that others had completed an operation and a further step when a failure interrupted this worker."""


class PendingGather:
    """An asynchronous all-gather of a flag and a JSON value per worker. All workers start it in the same order.

    Each sends a frame of fixed size: the flag, the size of the compressed value, and as much of that value as fits.

    Args:
        may_be_late: Whether the gather may omit a host that misses the run's deadline. Its value is then None.
    """

    @cpu_default_device()
    def __init__(self, group: WorkerGroup, value: Any, topic: str, *, flag: bool, may_be_late: bool = False) -> None:
        self._group = group
        self._generation = group.generation
        self._value = value
        self._topic = topic
        self._capacity = group.capacities.get(topic, FIRST_CAPACITY)
        self._work: Any = None
        process_group = group.kit.session.control_group
        if process_group is None or group.is_alone:
            return
        body = zlib.compress(jsonstate.dumps(value, where="message").encode())
        frame = bytes([flag]) + len(body).to_bytes(HEADER_BYTES - 1) + body[: self._capacity].ljust(self._capacity)
        row = torch.frombuffer(bytearray(frame), dtype=torch.uint8)
        self._rows = row.new_empty(process_group.size(), len(row))
        deadline = group.kit.loop.runtime.deadline if may_be_late else None
        with detect_lost_peers():
            self._work = start_all_gather(self._rows, row, process_group, deadline)

    @property
    def is_current(self) -> bool:
        """Whether the workers are still those that have started it."""
        return self._generation == self._group.generation

    def all_flags(self) -> bool:
        """Wait for the messages, and return whether all workers have set the flag. One worker may call this alone."""
        return self._work is None or all(frame[0] for frame in self._frames)

    def values(self) -> list[Any]:
        """Wait for the messages, and return them. All workers call it, because a large one takes another gather."""
        if self._work is None:
            return [self._value]
        capacities = self._group.capacities
        capacities[self._topic] = max(capacities.get(self._topic, 0), CAPACITY_MARGIN * self._largest_size())
        return self._decode() or self._group.gather(self._value)

    def salvage(self) -> list[Any]:
        """Return the messages if they had arrived before the workers changed, and otherwise an empty list."""
        try:
            return self._decode()
        except PeerLost, RuntimeError:
            return []

    @functools.cached_property
    def _frames(self) -> list[bytes]:
        began_s = time.perf_counter()
        with detect_lost_peers():
            self._work.wait()
        self._group.waited_s += time.perf_counter() - began_s
        return [row.numpy().tobytes() for row in self._rows]

    def _largest_size(self) -> int:
        return min(MAX_MESSAGE_BYTES, max(int.from_bytes(frame[1:HEADER_BYTES]) for frame in self._frames))

    def _decode(self) -> list[Any]:
        if self._largest_size() > self._capacity:
            return []
        return [_decode_frame(frame) for frame in self._frames]


def _decode_frame(frame: bytes) -> Any:
    """Return a worker's value, or None for the zeros that stand in for a late one."""
    if not any(frame[:HEADER_BYTES]):
        return None
    text = zlib.decompressobj().decompress(frame[HEADER_BYTES:], MAX_MESSAGE_BYTES)
    return jsonstate.loads(text, where="message")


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
        waited_s: The time spent waiting for gathers so far.
        generation: The number of times that the workers have changed.
        is_new: Whether the current workers have not yet planned a step together.
        capacities: The bytes that the next `PendingGather` on each topic has room for.
    """

    def __init__(self, kit: Kit) -> None:
        self.kit = kit
        self._balance = kit.config.balance
        self._batch_size = kit.config.batch.global_size or 0
        self.waited_s = 0.0
        self.generation = 0
        self.is_new = True
        self.capacities: dict[str, int] = {}
        self._notices: set[str] = set()

    @property
    def is_alone(self) -> bool:
        """Whether there is no other worker at the moment."""
        return self.kit.world_size == 1

    @property
    def is_synchronous(self) -> bool:
        """Whether all workers compute with the same weights, unlike in local and hidden steps."""
        return self.is_alone or not (self.kit.config.sync.hidden or self.kit.loop.runtime.sync.local_steps)

    @property
    def lag(self) -> int:
        """The steps by which the workers read the messages of a local or hidden step late (see `Runtime.lag`)."""
        return 1 if self.is_alone else self.kit.loop.runtime.lag

    @property
    def own_seconds(self) -> tuple[float, float]:
        """This worker's `HostSummary.own_seconds`, or zeros in a run without invited hosts."""
        summary = self.kit.loop.runtime.host_summary
        return (0.0, 0.0) if summary is None else summary.own_seconds

    def restart(self) -> None:
        """Forget what only the previous workers have agreed on."""
        self.generation += 1
        self.is_new = True
        self.capacities = {}

    def notify_once(self, text: str) -> None:
        """Print and record a notice, unless it was given before."""
        if text not in self._notices:
            self._notices.add(text)
            self.kit.event("script", text)

    def between_steps[T](self, operation: Callable[[], T]) -> T:
        """Run collectives, and repeat them if a worker is lost. The result must be equal on all workers."""
        step = self.kit.step_number

        def run_unless_overtaken() -> T:
            if self.kit.step_number != step:
                raise Overtaken
            return operation()

        def abandon_step() -> T:
            raise StateReplaced

        with preserved_random_state():
            return self.kit.run_collective(run_unless_overtaken, otherwise=abandon_step)

    def start_gather(self, value: Any, *, topic: str, flag: bool = False, may_be_late: bool = False) -> PendingGather:
        """Start sending a JSON value to all workers. The values on one `topic` have similar sizes."""
        return PendingGather(self, value, topic, flag=flag, may_be_late=may_be_late)

    @cpu_default_device()
    def gather[T](self, value: T) -> list[T]:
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
        receivers = [rank for rank, other in enumerate(fingerprints) if not is_same(other, fingerprints[source])]
        value = self.send(value, source, receivers)
        if self.kit.rank in receivers:
            value = to_device(value, self.kit.device)
        return value, bool(receivers)

    def deal(self, costs: Sequence[float], paces: Sequence[Sequence[float]]) -> list[list[int]]:
        """Return each worker's indices into `costs`, given each worker's `Pace.report`."""
        speeds = self._choose_speeds(paces)
        if self._balance != AUTO_BALANCE:
            return deal(costs, speeds)
        late_hosts = self.kit.loop.runtime.late_hosts
        late = () if late_hosts is None else late_hosts.idle_ranks
        unmeasured = [rank for rank, (unit_s, _) in enumerate(paces) if not unit_s and rank not in late]
        return deal(costs, speeds, required=unmeasured, excluded=list(itertools.product(late, range(len(costs)))))

    def predict_seconds(self, costs: Sequence[float], paces: Sequence[Sequence[float]]) -> float:
        """Return the time until the last worker has finished its share of `deal`. Without paces, it has no unit."""
        return deal_seconds(self.deal(costs, paces), costs, self._choose_speeds(paces))

    def _choose_speeds(self, paces: Sequence[Sequence[float]]) -> list[Speed]:
        if not isinstance(self._balance, str) and len(self._balance) == len(paces):
            return [Speed(1 / share) for share in self._balance]
        if self._balance != AUTO_BALANCE:
            self.notify_once(f"`balance` gives no shares for {len(paces)} workers, so they get equal ones.")
            return [Speed(1.0)] * len(paces)
        usual_s = statistics.median([unit_s for unit_s, _ in paces if unit_s] or [1.0])
        return [Speed(unit_s or usual_s, fixed_s=pass_s, pass_s=pass_s) for unit_s, pass_s in paces]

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
