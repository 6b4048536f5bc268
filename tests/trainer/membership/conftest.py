import contextlib

import pytest

from support.elastic_runs import Hosts


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)
