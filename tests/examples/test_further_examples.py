"""Run the README's commands for rented GPUs and the guide's script for `attach`, on CPUs with tiny models."""

from __future__ import annotations

import pydoc
import re
from pathlib import Path

import pytest
from test_tutorials import (
    DEADLINE_S,
    cache_of,
    default_screen,  # noqa: F401
    fill_placeholders,
    listen_on_loopback,
    read_code_blocks,
    read_commands,
    run,
    start_command,
    wait_for_invitation,
    wait_for_output,
)

from ranks import until
from support.buckets import Bucket

pytestmark = pytest.mark.long

TINY = ("--steps", "100000", "--set", "snapshot.every=10", "--set", "run.compile=off")
"""The run must outlast the test, and upload soon."""


@pytest.mark.timeout(900)  # It starts four hosts.
def test_readme_pretraining_survives_the_loss_of_one_machine_and_of_all(bucket: Bucket, tmp_path: Path) -> None:
    _, train, join, export = (
        [word.replace("s3://my-bucket", bucket.url) for word in words]
        for words in read_commands("README.md", "A run on rented GPUs")
    )
    train = [*fill_placeholders(train, **{"1B": "200k"}), *TINY]
    bucket.put("web/manual.txt", pydoc.plain(pydoc.render_doc("builtins")))
    bucket.put("code/pydoc.txt", Path(pydoc.__file__).read_text())
    machines = [tmp_path / name for name in ("first", "second", "third", "fourth")]
    for machine in machines:
        machine.mkdir()
        cache_of(machine).mkdir()

    def uploaded_step() -> int:
        return max(map(int, re.findall(r"step-(\d+)", " ".join(bucket.sizes("run/manifests")))), default=0)

    def wait_for_upload(process, after: int) -> None:
        until(
            lambda: uploaded_step() > after or process.process.poll() is not None, deadline_s=DEADLINE_S, what="uploads"
        )
        assert uploaded_step() > after, process.stdout() + process.stderr()

    with start_command([*train, *listen_on_loopback()], machines[0]) as first:
        with start_command(fill_placeholders(join, INVITE=wait_for_invitation(first)), machines[1]) as second:
            wait_for_output(second, r"step (\d+)/")
            wait_for_upload(first, 0)
        wait_for_upload(first, uploaded_step() + 20)
    print(first.stdout())
    saved = uploaded_step()
    with (
        start_command([*train, *listen_on_loopback()], machines[2]) as first,
        start_command(fill_placeholders(join, INVITE=wait_for_invitation(first)), machines[3]) as second,
    ):
        assert int(wait_for_output(first, r"Continuing after step (\d+)\.")) >= saved
        assert int(wait_for_output(second, r"step (\d+)/")) > saved
    run(export, machines[3])
    assert (machines[3] / "my-model/model.safetensors").is_file()


def test_attach_guide_evaluates_and_averages_alike_on_all_ranks(tmp_path: Path) -> None:
    page, section = "docs/guides/own-loop.md", "Attach to your loop"
    script = read_code_blocks(page, "python", section)[0]
    # Unequal shares make the ranks run the loop's body unequally often.
    batch = '"batch": {"global": 64}'
    assert batch in script
    (tmp_path / "loop.py").write_text(script.replace(batch, f'{batch}, "balance": [3, 1]'))
    screen = run(read_commands(page, section)[0], tmp_path)
    print(screen)
    first, second = map(float, re.findall(r"The average has a validation loss of (\d\.\d+)", screen))
    assert first == second < 0.5
    assert {"20", "40", "60"} <= set(re.findall(r"step +(\d+) +validation loss", screen))
