"""Run the tutorial on buckets and phases against an S3 server on loopback, and compare the output that it shows."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import s3fs
from test_tutorials import DEADLINE_S, cache_of, check_screen, default_screen, follow, start_command  # noqa: F401

from ranks import until
from support.tutorials import read_steps

ENDLESS = ("--steps", "100000", "--set", "run.compile=off")
"""A short run could finish before it is killed. A long one would compile for minutes, which the page's run does not."""


@pytest.mark.long
@pytest.mark.timeout(900)  # It runs six commands.
@pytest.mark.usefixtures("bucket")  # It replaces the server that the page starts.
def test_phases_tutorial_shows_the_real_output(tmp_path: Path) -> None:
    _, _, _, *corpora, upload, start, again, decay, lengthen, evaluate, export, grep = read_steps(
        "docs/tutorials/phases.md"
    )
    lost, new = tmp_path / "lost", tmp_path / "new"
    for machine in (lost, new):
        machine.mkdir()
        cache_of(machine).mkdir()
    for step in corpora:
        *words, _, file = step.words
        (lost / file).write_bytes(subprocess.check_output([sys.executable, *words[1:]]))
    subprocess.check_call([sys.executable, *upload.words[1:]], cwd=lost)
    storage = s3fs.S3FileSystem(use_listings_cache=False, skip_instance_cache=True)

    def uploaded_step() -> int:
        return max(map(int, re.findall(r"step-(\d+)", " ".join(storage.find("my-bucket/main/manifests")))), default=0)

    with start_command([*start.words, *ENDLESS], lost) as training:
        until(
            lambda: uploaded_step() >= 40 or training.process.poll() is not None, deadline_s=DEADLINE_S, what="uploads"
        )
        check_screen(start, training)
    assert again.words == start.words
    saved = uploaded_step()
    assert f"Continuing after step {saved}." in follow(again, new, "--steps", str(saved + 20))
    for step in (decay, lengthen, evaluate, export):
        follow(step, new)
    assert subprocess.check_output(grep.words, cwd=new, text=True).splitlines() == grep.shown
