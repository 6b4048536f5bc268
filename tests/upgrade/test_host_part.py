"""A `hosts.json` without `part` still tells the first host of an open run from one that has joined."""

import json

import pytest

from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.hosts.host_record import HostRecord


@pytest.mark.parametrize(
    ("stored", "part"),
    [
        ({"is_open": True}, "joined"),
        ({"is_open": True, "listen": ":29400"}, "first"),
        ({"is_open": True, "origin": {"recipe": "digest"}}, "first"),
        ({"is_open": True, "listen": ":29400", "part": "joined"}, "joined"),
        ({"is_open": True, "part": "first"}, "first"),
        ({"is_open": False}, ""),
    ],
)
def test_a_joined_host_of_an_open_run_is_recognized_without_part(tmp_path, stored, part):
    run = RunFolder(tmp_path)
    run.hosts.write_text(json.dumps({"hosts": 64, "workers": [1, 2], **stored}))
    record = HostRecord.read(run)
    assert record.part == part
    assert record.workers == (1, 2)
