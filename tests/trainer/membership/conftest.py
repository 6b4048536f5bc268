import contextlib

import pytest

from ranks import cli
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


@pytest.fixture
def preloaded_trainer(monkeypatch):
    """Fork the commands from a server that has imported the Trainer too."""
    monkeypatch.setattr(
        cli, "PRELOAD", (*cli.PRELOAD, "transformers.trainer", "transformers.models.bert.modeling_bert")
    )
