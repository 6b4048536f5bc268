"""Write the output of commands: tables, `--json` files and error messages.

A command exits quietly when the reader of its output goes away, as in `trainingkit plan ... | head`. Under torchrun or
srun, one rank per host prints the full message of an error, and the others one line.
"""

from __future__ import annotations

import contextlib
import os
import select
import socket
import sys
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cluster.rank import ALONE, Place, find_place
from trainingkit.core.errors import ClusterError, ConfigError, PeerLost, TrainingKitError
from trainingkit.core.exitcodes import CLOSED_PIPE
from trainingkit.core.files import write_atomic
from trainingkit.core.logging import print_line
from trainingkit.core.output_paths import check_output_file

if TYPE_CHECKING:
    from trainingkit.report.tables import Table

PLAIN_WIDTH = 160
PEERS_SHOWN = 16


def print_text(text: str) -> None:
    """Print text at once, with control characters escaped, because parts of it come from other hosts."""
    from trainingkit.cluster.channel import printable

    print_line(printable(text))


def announce_loading(what: str = "PyTorch") -> None:
    """Print "Loading ..." on a terminal to explain the pause of a slow import. Call it before importing torch."""
    if sys.stderr.isatty() and _find_place_or_alone().local_rank == 0:
        sys.stderr.write(f"Loading {what}.\n")


def print_table(table: Table) -> None:
    """Print a table with its title and note, at the terminal's width or at `PLAIN_WIDTH` in a pipe."""
    from rich import box
    from rich.console import Console
    from rich.table import Table as RichTable
    from rich.text import Text

    sys.stdout.write(f"{table.title}\n")
    rich_table = RichTable(box=box.SIMPLE_HEAD, pad_edge=False)
    for column in table.columns:
        rich_table.add_column(column, overflow="fold")
    for row in table.rows:
        rich_table.add_row(*(Text(cell) for cell in row))
    console = Console(file=sys.stdout, width=None if sys.stdout.isatty() else PLAIN_WIDTH)
    console.on_broken_pipe = _raise_broken_pipe  # by default, rich exits with 1, which means a failed check here
    console.print(rich_table)
    if table.note:
        sys.stdout.write(table.note + "\n")


def _raise_broken_pipe() -> None:
    raise BrokenPipeError


def write_json_file(path: Path, content: str | bytes) -> None:
    """Write serialized JSON atomically, or raise `ConfigError`."""
    write_file(path, content, "--json", subject="result")


def write_file(path: Path, content: str | bytes, option: str, *, subject: str = "file") -> None:
    """Write a file atomically, or raise a `ConfigError` that names the option which chose the path."""
    check_output_file(path, option)
    try:
        write_atomic(path, content)
    except OSError as error:
        raise ConfigError(
            f"The {subject} cannot be written: {error.strerror}.",
            field=option,
            found=str(path),
            expected="a file in a writable folder",
            next_step="Create the folder, or choose another file.",
        ) from error


@contextlib.contextmanager
def exit_on_closed_pipe() -> Iterator[None]:
    """Turn a broken stdout or stderr into a silent exit. A broken socket or any other pipe still raises."""
    try:
        yield
        sys.stdout.flush()
    except BrokenPipeError:
        poller = select.poll()
        for descriptor in (1, 2):
            poller.register(descriptor, select.POLLERR | select.POLLHUP)
        closed = [descriptor for descriptor, _ in poller.poll(0)]
        if not closed:
            raise
        for descriptor in closed:  # Python flushes both streams again at exit
            os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)
        sys.exit(CLOSED_PIPE)


def prints_full_message(error: BaseException) -> bool:
    """Return whether this rank should print `error` in full. Only the first rank to fail on each host does so.

    A rank that lost its peer can be the first, because the peer may have died silently. If the store is unreachable,
    every error is printed in full, except that `PeerLost` is printed only once per host of a multi-host job.
    """
    place = _find_place_or_alone()
    if place.world_size == 1:
        return True
    from trainingkit.cluster.rendezvous import is_first_on_host

    first = is_first_on_host(place, "failure")
    if first is not None:
        return first
    return not isinstance(error, PeerLost) or (place.local_rank == 0 and _spans_hosts(place))


def full_message(error: TrainingKitError) -> str:
    """Format an error. In a multi-host job, name this host. If a peer was lost, also name the other hosts."""
    place, lines = _find_place_or_alone(), [f"error: {error}"]
    if place.world_size > 1 and _spans_hosts(place):
        from trainingkit.cluster.rendezvous import host_names

        here = socket.gethostname()
        lines.append(f"  host:      {here} (rank {place.rank})")
        peers = [f"{name} (rank {rank})" for rank, name in enumerate(host_names()) if name != here]
        if peers and isinstance(error, PeerLost):
            lines.append(f"  peers:     {', '.join(peers[:PEERS_SHOWN])}{', ...' if peers[PEERS_SHOWN:] else ''}")
    return "\n".join(lines) + "\n"


def one_line(error: BaseException) -> str:
    """Summarize an error in one line, for a rank that was not the first to fail."""
    if isinstance(error, TrainingKitError):
        details = {"field": error.field, "found": error.found}
        parts = [error.problem, *(f"{name}: {value}" for name, value in details.items() if value is not None)]
    else:
        frames = traceback.extract_tb(error.__traceback__)
        where = f" in {frames[-1].filename}, line {frames[-1].lineno}" if frames else ""
        parts = [f"{type(error).__name__}: {error}{where}"]
    text = " ".join("; ".join(parts).split())
    return f"rank {_find_place_or_alone().rank} failed after another rank (see its message): {text}\n"


def show_reading(line: str) -> None:
    """Print a "Read as" notice on rank 0, which tells the user how a loosely written value was parsed."""
    if _find_place_or_alone().rank == 0:
        sys.stderr.write(f"Read as: {line}\n")


def _spans_hosts(place: Place) -> bool:
    from trainingkit.cluster.interface import LOCAL_ADDRESSES  # imports psutil, which --help does not need

    return place.master_addr not in LOCAL_ADDRESSES


def _find_place_or_alone() -> Place:
    try:
        return find_place()
    except ClusterError:
        return ALONE
