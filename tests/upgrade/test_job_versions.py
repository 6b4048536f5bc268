"""A job's list of outputs opens in both of its formats."""

import json
from pathlib import Path

from trainingkit.core.runfolder import RunFolder
from trainingkit.launch.sharing.versions import Manifest, Stamp, Stored


def test_numbered_and_plain_versions_are_read(tmp_path: Path) -> None:
    stamp = Stamp("file", 3, 10)
    lines = [["old", [stamp, ["ab", 2], True, None]], ["new", Stored(stamp, "cd", digest="ef")], ["gone", Stored()]]
    (tmp_path / "outputs.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    assert Manifest(RunFolder(tmp_path)) == {"old": Stored(stamp, "ab", True), "new": Stored(stamp, "cd", digest="ef")}
