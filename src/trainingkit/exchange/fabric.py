"""Send compressed messages with NCCL, without ever calling it from an exchange thread.

NCCL deadlocks if ranks launch the collectives of their communicators in different orders, and backward launches some of
its own. An exchange thread therefore only *requests* a collective. The thread that runs backward launches the requests
at fixed points: when it hands over bucket t, it launches that of stage i of bucket t - 1 - i, for every stage, and
waits for any that has not been made yet. After the last bucket, it continues until none is left.

This cannot deadlock:

- One thread launches all NCCL collectives, in an order that depends only on the sequence of buckets.
- The request of stage i of bucket b waits only for the collectives of earlier stages of buckets up to b, and for
  kernels that were queued before bucket b. Every rank launches those at an earlier point.
- A stage that fails or is skipped requests nothing, which also ends the wait for it.

The messages still pass through host memory, so the ranks decode the same bytes as with Gloo.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future

import torch

from trainingkit.device import Event, SideStream, to_device, transfer

_CURRENT = threading.local()
"""Its attribute `requests` collects the requests of the stage that this thread runs."""


class Request:
    """A collective of host messages that waits to be launched on a GPU.

    Args:
        collective: Takes the output and the input on the GPU, and makes the current stream wait for the result.
        finished: It is resolved when `wait` has seen the result.
    """

    def __init__(
        self,
        collective: Callable[[torch.Tensor, torch.Tensor], None],
        received: torch.Tensor,
        sent: torch.Tensor,
        finished: Future[None],
    ) -> None:
        self._finished = finished
        self._collective = collective
        self._received = received
        self._sent = sent
        # A failure is kept as its message, because an exception's traceback would keep the buckets alive.
        self._launched: Future[tuple[torch.Tensor, Event] | str] = Future()

    def launch(self, device: torch.device) -> None:
        """Queue the collective and the copy of its input in the current stream."""
        received = torch.empty_like(self._received, device=device)
        self._collective(received, to_device(self._sent, device))
        self._launched.set_result((received, Event(device)))

    def fail(self, reason: str) -> None:
        """Make `wait` raise, instead of launching the collective."""
        self._launched.set_result(reason)

    def wait(self) -> None:
        """Block until the messages are on the host. Raise RuntimeError if the collective was not launched."""
        if self._finished.done():
            return
        if isinstance(result := self._launched.result(), str):
            raise RuntimeError(result)
        received, arrived = result
        arrived.synchronize()  # The exchange threads share a stream, which must not wait for the network.
        transfer(received, self._received)
        self._launched = Future()  # This frees the GPU's copy.
        self._finished.set_result(None)


def current_requests() -> list[Request] | None:
    """Return the list to which this thread's stage adds its requests, or None if it is to use Gloo."""
    return getattr(_CURRENT, "requests", None)


@contextlib.contextmanager
def collecting_requests(requests: list[Request] | None) -> Iterator[None]:
    """Set the result of `current_requests` on this thread."""
    previous = current_requests()
    _CURRENT.requests = requests
    try:
        yield
    finally:
        _CURRENT.requests = previous


class RoundRequests:
    """The requests of one round, by stage. Its last stage makes none."""

    def __init__(self, stages: int) -> None:
        self.by_stage: list[Future[list[Request]]] = [Future() for _ in range(stages - 1)]

    @contextlib.contextmanager
    def stage(self, number: int) -> Iterator[None]:
        """Collect the requests of a stage, and hand them over however it ends."""
        if number >= len(self.by_stage):
            yield
            return
        requests: list[Request] = []
        try:
            with collecting_requests(requests):
                yield
        finally:
            self.by_stage[number].set_result(requests)


class LaunchSchedule:
    """Launches the requests of consecutive rounds. Only the thread that runs the model may call its methods."""

    def __init__(self, device: torch.device) -> None:
        self._stream = SideStream(device, priority=-1)
        self._due: deque[list[Future[list[Request]]]] = deque()
        self._failure: str | None = None

    def advance(self, requests: RoundRequests, *, is_last: bool) -> None:
        """Add a round that has been queued, and launch what is due. After the last round, that is everything."""
        for delay, stage in enumerate(requests.by_stage, start=1):
            while len(self._due) <= delay:
                self._due.append([])
            self._due[delay].append(stage)
        self._launch_due()
        while is_last and self._due:
            self._launch_due()

    def cancel(self) -> None:
        """Fail the requests of an unfinished backward pass, so that no exchange thread waits for them."""

        def fail(stage: Future[list[Request]]) -> None:
            for request in stage.result():
                request.fail("The exchange was closed before its last bucket")

        while self._due:
            for stage in self._due.popleft():
                stage.add_done_callback(fail)

    def _launch_due(self) -> None:
        due = self._due[0]
        while due:  # An interrupted wait leaves its stage to `cancel`.
            requests = due[0].result()
            while requests:
                self._launch(requests[0])
                del requests[0]
            del due[0]
        self._due.popleft()

    def _launch(self, request: Request) -> None:
        if self._failure is None:
            try:
                with self._stream.use():
                    request.launch(self._stream.device)
                return
            except RuntimeError as error:  # Later collectives would no longer match those of the other ranks.
                self._failure = f"{type(error).__name__}: {error}"
        request.fail(self._failure)
