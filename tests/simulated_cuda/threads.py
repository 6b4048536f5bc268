"""Follow signals between threads, so that a wait for the device counts only for the threads that learn of it.

Queues, events, semaphores, barriers and concurrent futures are all built on `threading.Condition`. Bare locks are not
followed: they mostly guard unrelated state, such as logging, and would hide races.
"""

from __future__ import annotations

import queue
import threading

import torch

from simulated_cuda.library import native
from simulated_cuda.patching import hook_method


def follow_signals() -> None:
    """Patch threads, conditions, events and futures, so that the race detector sees how threads synchronize."""
    hook_method(threading.Thread, "start", before=_send)
    hook_method(threading.Thread, "_bootstrap_inner", before=_begin_thread)
    hook_method(threading.Thread, "_delete", before=_send)
    hook_method(threading.Thread, "join", after=_receive)
    hook_method(threading.Thread, "is_alive", after=_receive)
    hook_method(threading.Condition, "__enter__", after=_receive)
    hook_method(threading.Condition, "__exit__", before=_send)
    hook_method(threading.Condition, "notify", before=_send)
    hook_method(threading.Condition, "wait", before=_send, after=_receive)
    hook_method(threading.Event, "set", before=_send)
    hook_method(threading.Event, "is_set", after=_receive)
    queue.SimpleQueue = queue._PySimpleQueue
    # DDP waits for these futures in C++, where the receiving thread is unknown.
    hook_method(torch.futures.Future, "set_result", before=lambda _: native().signal_all_threads())


def _begin_thread(thread: threading.Thread) -> None:
    """Register a new thread with the race detector, ordered after the call that started it."""
    native().begin_python_thread()
    _receive(thread)


def _send(carrier: object) -> None:
    """Publish, through a synchronization object, which device work this thread has waited for."""
    native().send_signal(_channel(carrier))


def _receive(carrier: object) -> None:
    """Let this thread inherit the waits that others have published through a synchronization object."""
    native().receive_signal(_channel(carrier))


def _channel(carrier: object) -> int:
    """Return the id of a synchronization object. Conditions that share a lock have the same id."""
    # The conditions of one queue share a lock.
    return id(carrier._lock if isinstance(carrier, threading.Condition) else carrier)
