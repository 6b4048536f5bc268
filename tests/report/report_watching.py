"""Run `trainingkit watch` as a process."""

import contextlib
import re

from ranks import until
from ranks.cli import start_cli


@contextlib.contextmanager
def watching(folder, *options):
    """Yield the URL of a running `trainingkit watch`."""
    with watch_process(folder, *options) as (_, url):
        yield url


@contextlib.contextmanager
def watch_process(folder, *options):
    """Start `trainingkit watch`, yield it and the URL that it prints, and then stop it with Ctrl-C."""
    run = start_cli(["watch", str(folder), "--port", "0", *options], cwd=folder.parent)
    try:
        yield run, until(lambda: re.search(r"(http://\S+) ", run.stdout()), deadline_s=90, what="the URL")[1]
        run.interrupt()
        done = run.wait(60)
        assert (done.code, done.stderr) == (0, "")
    finally:
        run.kill()
