"""Apply a function to batches of rows on all cores.

Chat templates run in Python, so threads would not help. The workers are forked, as those of PyTorch's DataLoader are:
they inherit the loaded tokenizer, whereas a spawned process would need seconds to import transformers.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from itertools import chain
from typing import Any, TypeVar

from trainingkit.cluster.machine import usable_cores
from trainingkit.core.errors import DataError

T = TypeVar("T")
R = TypeVar("R")

SERIAL_S = 1.0
"""Work that ends within this time never starts a worker."""
MAX_WORKERS = 16
"""One process reads the rows and writes the results, and cannot keep more workers busy."""
_inherited: list[Callable[[Any], Any]] = []
"""In a worker, the function that it applies."""


def map_in_order(function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Yield `function(item)` for each item. Items and results must be picklable; the function need not be."""
    remaining, due_s = iter(items), time.monotonic() + SERIAL_S
    workers = 1 if multiprocessing.current_process().daemon else min(usable_cores(), MAX_WORKERS)
    for item in remaining:
        if workers > 1 and time.monotonic() >= due_s:
            yield from _map_in_workers(function, chain([item], remaining), workers)
            return
        yield function(item)


def _map_in_workers(function: Callable[[T], R], items: Iterable[T], workers: int) -> Iterator[R]:
    pool = ProcessPoolExecutor(workers, multiprocessing.get_context("fork"), _start_worker, (function,))
    pending: deque[Future[R]] = deque()
    try:
        with warnings.catch_warnings():  # The workers use none of this process's threads.
            warnings.filterwarnings("ignore", ".*multi-threaded.*fork", DeprecationWarning)
            pool.submit(int).result()
        for item in items:
            pending.append(pool.submit(_apply, item))
            if len(pending) > 3 * workers:
                yield pending.popleft().result()
        yield from (future.result() for future in pending)
    except BrokenProcessPool as error:
        raise DataError(
            "A process that tokenizes the data was killed.",
            field="data.path",
            found=f"{workers} worker processes",
            next_step="Free some memory, or use fewer cores, for example with `taskset -c 0-3 trainingkit ...`.",
        ) from error
    finally:
        pool.shutdown(cancel_futures=True)


def _start_worker(function: Callable[[Any], Any]) -> None:
    _inherited.append(function)
    os.environ["TOKENIZERS_PARALLELISM"] = "false"
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C.
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    threading.Thread(target=_exit_with_parent, daemon=True).start()


def _exit_with_parent() -> None:
    """Exit when the parent dies, because an orphan would hold the lock of the cache entry forever."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    parent.join()
    os._exit(1)


def _apply(item: Any) -> Any:
    return _inherited[-1](item)
