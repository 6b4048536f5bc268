import contextlib

import pytest

from support.elastic_runs import Hosts
from support.open_runs import OpenRun
from support.ports import reserve_port
from support.router import Router


@pytest.fixture
def hosts(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Hosts(tmp_path, stack)


@pytest.fixture
def open_run(hosts):
    with contextlib.closing(Router(port := reserve_port())) as router:
        yield OpenRun(hosts, router, port)
