"""The commands keep the Hub's timeout within what `poll` accepts, which is 2^31 milliseconds."""

import os
import subprocess
import sys

import pytest

PROGRAM = """
import contextlib, select
from trainingkit.cli import main
with contextlib.suppress(SystemExit):
    main(["--version"])
from huggingface_hub.constants import HF_HUB_ETAG_TIMEOUT
poller = select.poll()
poller.register(1, select.POLLOUT)
poller.poll(1000 * HF_HUB_ETAG_TIMEOUT)
print(HF_HUB_ETAG_TIMEOUT)
"""


@pytest.mark.parametrize(("given", "expected"), [("1500000000", "86400"), ("30", "30")])
def test_only_a_timeout_that_would_overflow_is_lowered(given, expected):
    env = os.environ | {"HF_HUB_ETAG_TIMEOUT": given}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=env, capture_output=True, text=True, check=True)
    assert done.stdout.split()[-1] == expected
