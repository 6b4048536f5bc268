"""Named moments in the life of a run, at which tests inject a mishap.

A failpoint does nothing unless code in the same process has called `add_handler`. TrainingKit never does, so no
setting, environment variable or message from a peer can enable one. See docs/design/testing.md.
"""

from __future__ import annotations

from collections.abc import Callable

Handler = Callable[[str, int | None], None]
_handlers: list[Handler] = []


def failpoint(name: str, step: int | None = None) -> None:
    """Mark a moment. `step` is the number of completed steps, if the caller knows it."""
    for handler in _handlers:
        handler(name, step)


def add_handler(handler: Handler) -> None:
    """Call `handler` at every failpoint of this process, on the thread that reaches it. It may block or raise."""
    _handlers.append(handler)
