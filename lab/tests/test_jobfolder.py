"""A job folder delivers each complete report once, and blocks a request until it is handled."""

from __future__ import annotations

import json
import threading
from pathlib import Path

import pytest

from trainingkit.core.errors import ClusterError
from trainingkit_lab.jobfolder import JobFolder, job_folder


def test_complete_report_lines_are_read_once(tmp_path: Path) -> None:
    folder = JobFolder(tmp_path)
    assert folder.reports(0) == ([], 0)
    folder.report(part="timing", done=0.5)
    lines, place = folder.reports(0)
    assert lines == [{"part": "timing", "done": 0.5}]
    with open(folder.progress, "a") as handle:
        handle.write(json.dumps({"part": "los"})[:-3])
    assert folder.reports(place) == ([], place)


def test_final_reports_are_delivered() -> None:
    seen: list[int] = []
    with job_folder("{}") as folder:
        with folder.followed(lambda **line: seen.append(line["step"])):
            for step in range(3):
                folder.report(step=step)
        assert seen == [0, 1, 2]
    assert not folder.path.exists()


def test_request_blocks_until_it_is_handled(tmp_path: Path) -> None:
    folder, asked = JobFolder(tmp_path), list[str]()

    def fulfill_request(request: str, rate: str) -> None:
        asked.append(rate)
        folder.fulfill(request)

    over = threading.Event()
    thread = threading.Thread(target=folder.follow, args=(fulfill_request, over.is_set))
    thread.start()
    folder.request_rate("25mbit", timeout_s=10.0)
    over.set()
    thread.join()
    assert asked == ["25mbit"]
    with pytest.raises(ClusterError, match="not set to 10mbit"):
        folder.request_rate("10mbit", timeout_s=0.05)
