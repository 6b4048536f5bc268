"""Keep the Hub's timeout within the range of its HTTP client. Importing this module imports no other library."""

from __future__ import annotations

import os

VARIABLE = "HF_HUB_ETAG_TIMEOUT"
MAX_TIMEOUT_S = 86400


def limit_hub_timeout() -> None:
    """Lower a very long timeout to a day, here and in child processes. Call this before importing huggingface_hub.

    A machine may set one for a slow mirror. Above 24 days it overflows in the client, and every download fails.
    """
    seconds = os.environ.get(VARIABLE, "")
    if seconds.isdecimal() and int(seconds) > MAX_TIMEOUT_S:
        os.environ[VARIABLE] = str(MAX_TIMEOUT_S)
