"""Continue a run whose samples an earlier release prepared by other rules.

Today's rules may give the same files another number of samples. The run then continues at the same fraction of its
epoch and keeps its number of steps, so that the learning-rate schedule does not jump. Its best validation loss is
reset, because the validation samples differ.

The earlier digest cannot be computed again, so the stored counts decide whether the rules or the user changed the
samples. The first resume replaces the files that hold these counts, while older snapshots remain. Unlike the other
migrations, this one therefore writes a file: `RUN/preprocessing/earlier_data.json` keeps the counts and the decision.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Self

from trainingkit.core import toml
from trainingkit.core.datainfo import UNUSED_TEST_SPLIT, DataInfo
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import write_atomic
from trainingkit.core.runfolder import RunFolder

UPGRADED_SAMPLES = (
    "This release prepares the run's data differently. Training continues at the same fraction of the epoch, so some "
    "samples may be repeated or skipped, and earlier validation losses are no longer comparable."
)
_RECORD = "preprocessing/earlier_data.json"
_DROPPED_ROWS = re.compile(r"Dropped (\d+) rows? with")
_SKIPPED_DATA = re.compile(r"^(Skipped \d+ file|Dropped)|were skipped: ")
_TEXT_KINDS = ("auto", "text", "corpus")
_WINDOW_SLACK = 2
"""Each split of running text loses the tokens that do not fill a window."""
_FRAMING_TOKENS = 2
_CORPUS_TOLERANCE = 0.05
"""How much the tokens between documents, and removed copies of the validation text, may change a corpus's size."""


@dataclass(frozen=True)
class EarlierData:
    """What an earlier release stored about a run's data.

    Args:
        settings: The [data] table of its recipe.
        info: The fields of its `DataInfo`.
        upgraded_sha256: The digest of the same data by today's rules, once a resume has accepted it.
    """

    settings: dict[str, Any]
    info: dict[str, Any]
    upgraded_sha256: str | None = None

    @classmethod
    def read(cls, run: RunFolder) -> Self | None:
        """Return the record of a run, or None if today's release has prepared its data from the start."""
        with contextlib.suppress(OSError, ValueError, TypeError):
            return cls(**json.loads((run.root / _RECORD).read_bytes()))
        try:
            info = json.loads((run.root / "preprocessing/data_info.json").read_bytes())
            if "format" in info or not any(run.snapshots.glob("step-*")):
                return None
            return cls(toml.load(run.recipe)["data"], info)
        except OSError, ValueError, TypeError, KeyError, ConfigError:  # The resume reports a damaged folder.
            return None

    def write(self, run: RunFolder) -> None:
        """Save this record in the run folder."""
        with run.written():
            write_atomic(run.root / _RECORD, json.dumps(asdict(self), indent=1) + "\n")

    def is_source_of(self, info: DataInfo) -> bool:
        """Return whether `info` describes other samples of the same data."""
        if info.sha256 == self.info["sha256"] or self.settings.get("per_host"):
            return False
        if self.upgraded_sha256 is not None:
            return info.sha256 == self.upgraded_sha256
        if any(note.startswith(UNUSED_TEST_SPLIT) for note in info.notes) and self._validated_on_test_split(info):
            return True
        if "bytes_per_token" in self.info:
            return self._matches_running_text(info)
        return self._matches_rows(info)

    @property
    def _preparation(self) -> int:
        return self.settings.get("preparation", 1)

    @property
    def _samples(self) -> int:
        return self.info["train_samples"] + self.info["validation_samples"]

    def _validated_on_test_split(self, info: DataInfo) -> bool:
        """Return whether today's two splits together hold what the run has trained on."""
        if self._preparation < 5:  # These rules may even have trained on the test split.
            return True
        samples = info.train_samples + info.validation_samples
        if "bytes_per_token" in self.info:
            most = samples * (1 + _CORPUS_TOLERANCE) + _WINDOW_SLACK
            return info.train_samples < self.info["train_samples"] <= most
        return self.info["train_samples"] == samples

    def _matches_running_text(self, info: DataInfo) -> bool:
        if self._preparation >= 5 or self.settings["kind"] not in _TEXT_KINDS or self.settings.get("raw"):
            return False
        path = Path(self.settings["path"])
        if (path / "tokenizer").is_dir():  # A token folder is read as it was built.
            return False
        is_one_text = path.suffix == ".txt" and "*" not in path.name and not self.settings.get("extra_paths")
        if not is_one_text:  # Other files, columns or parts of chats may be read now, so the counts prove nothing.
            return True
        difference = abs(info.train_samples + info.validation_samples - self._samples)
        return self.settings["kind"] == "corpus" and difference <= _CORPUS_TOLERANCE * self._samples + _WINDOW_SLACK

    def _matches_rows(self, info: DataInfo) -> bool:
        """Return whether the stored samples and dropped rows account for the rows that are read today."""
        if info.rows_read is None or self._preparation >= 6:
            return False
        dropped = sum(int(match[1]) for note in self.info.get("notes", ()) if (match := _DROPPED_ROWS.match(note)))
        before = self._samples + dropped
        now = info.train_samples + info.validation_samples + (info.rows_dropped or 0)
        if self._preparation == 1:  # Each row gave one sample.
            return before == info.rows_read
        return before in (info.rows_read, now)


def keep_earlier_data(run: RunFolder) -> None:
    """Record how an earlier release prepared a run's data. Call this before its recipe is replaced."""
    if not (run.root / _RECORD).exists() and (earlier := EarlierData.read(run)):
        earlier.write(run)


def accept_upgraded_data(run: RunFolder, info: DataInfo) -> None:
    """Record that a run continues on the samples of `info`, if they come from the data that it began with."""
    earlier = EarlierData.read(run)
    if earlier is None or earlier.upgraded_sha256 is not None:
        return
    if earlier.is_source_of(info):
        with run.written():
            _keep_epoch_length(run.root / "batch_sizes.json", earlier.info["train_samples"])
    elif info.sha256 != earlier.info["sha256"]:
        earlier.write(run)
        return
    replace(earlier, upgraded_sha256=info.sha256).write(run)


def _keep_epoch_length(path: Path, samples: int) -> None:
    """Make `run.epochs` count epochs of `samples`, by completing the first entry of a run's batch sizes."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        (step, size, *_), *later = json.loads(path.read_bytes())
        write_atomic(path, json.dumps([[step, size, samples], *later]) + "\n")


def has_upgraded_samples(run: RunFolder, state: Mapping[str, Any], info: DataInfo) -> bool:
    """Return whether a snapshot's loop `state` refers to the data of `info`, as an earlier release prepared it."""
    if _had_bare_windows(state, info):
        return True
    earlier = EarlierData.read(run)
    if earlier is None:
        return False
    return state.get("data_sha256") in (None, earlier.info["sha256"]) and earlier.is_source_of(info)


def _had_bare_windows(state: Mapping[str, Any], info: DataInfo) -> bool:
    """Return whether a corpus's tokens are the same, and make more windows now that special tokens frame each one."""
    before = ((state.get("feed") or {}).get("loader") or {}).get("length")
    if not (before and info.seq_len and state.get("data_sha256") == info.sha256):
        return False
    most = before * info.seq_len / max(1, info.seq_len - _FRAMING_TOKENS)
    # Each source, and each shard of a streamed one, rounds its own number of windows.
    return before < info.train_samples <= most * (1 + _CORPUS_TOLERANCE) + _WINDOW_SLACK


def upgrade_loop_state(state: Mapping[str, Any], info: DataInfo) -> dict[str, Any]:
    """Return a rank's loop state at the same fraction of the epochs of `info`, and without a best validation loss."""
    upgraded = dict(state) | {"data_sha256": info.sha256}
    if loader := (state.get("feed") or {}).get("loader"):
        samples = loader["samples"] * info.train_samples // loader["length"]
        upgraded["feed"] = state["feed"] | {"loader": loader | {"samples": samples, "length": info.train_samples}}
    if early_stopping := (state.get("kept") or {}).get("judge"):
        upgraded["kept"] = state["kept"] | {"judge": early_stopping | {"best": None}}
    return upgraded


def settings_for_stored_template(run: RunFolder, settings: Mapping[str, Any], info: DataInfo) -> dict[str, Any]:
    """Return the data settings that restore a run's chat template, if today's rules have derived another one."""
    earlier = EarlierData.read(run)
    if earlier is None or settings.get("kind") != "auto" or info.task != "language":
        return {}
    if earlier.info.get("tokenizer_sha256") in (None, info.tokenizer_sha256):
        return {}
    folder = run.root / "preprocessing"
    has_template = (folder / "chat_template.jinja").is_file()
    return {
        "task": earlier.info["objective"],
        "chat_template": str(folder.absolute()) if has_template else "none",
        "chat_template_revision": None,
        "chat_template_kwargs": None,  # The stored template has them as its defaults.
    }


def with_stored_labels(run: RunFolder, info: DataInfo) -> DataInfo:
    """Return `info` with the class names that a run began with. Earlier rules ignored those of Feather files."""
    earlier = EarlierData.read(run)
    names = tuple(earlier.info.get("label_names", ())) if earlier else ()
    is_numbered = names == tuple(map(str, range(len(info.label_names))))
    return replace(info, label_names=names) if is_numbered else info


def upgrade_skipping(stored: Mapping[str, Any], run: RunFolder) -> toml.Table:
    """Return a stored recipe that skips no files if the run has read all of its running text.

    Earlier releases guessed a file's encoding. Such a file must now stop the resume, instead of being left out.
    """
    data = stored.get("data", {})
    if data.get("kind") not in _TEXT_KINDS or "skip_unusable" in data or data.get("per_host"):
        return dict(stored)
    earlier = EarlierData.read(run)
    if earlier is None or "bytes_per_token" not in earlier.info:
        return dict(stored)
    has_skipped = any(_SKIPPED_DATA.search(note) for note in earlier.info.get("notes", ()))
    return dict(stored) | {"data": data | {"skip_unusable": has_skipped}}
