"""Store frozen parameters once per disk, when the recipe cannot load them again.

They get no staging copy. Their files are named by a digest of their contents, and later snapshots hard-link them.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from torch import Tensor

from trainingkit.cluster.transfer import tensor_digest
from trainingkit.recovery import manifest, store
from trainingkit.recovery.diskspace import NotWritten
from trainingkit.recovery.dtensors import own_part
from trainingkit.recovery.manifest import BadManifest, FileRecord
from trainingkit.recovery.tensor_stream import TensorStream


@dataclass(frozen=True)
class FrozenTensors:
    """Live frozen tensors, and their digests at the time of the snapshot."""

    tensors: Mapping[str, Tensor] = field(default_factory=dict)
    digests: Mapping[str, str] = field(default_factory=dict)

    @staticmethod
    def from_tensors(tensors: Mapping[str, Tensor]) -> FrozenTensors:
        """Compute the digests of `tensors`."""
        return FrozenTensors(tensors, {name: tensor_digest(own_part(tensor)) for name, tensor in tensors.items()})

    def streams(self) -> dict[str, TensorStream]:
        """Return streams of the live tensors."""
        return {name: TensorStream.from_tensor(tensor) for name, tensor in self.tensors.items()}

    def write(self, path: Path, names: Iterable[str]) -> FileRecord:
        """Write the tensors with the given names to one file.

        Raises:
            NotWritten: If one of them has changed since its digest was computed.
        """
        tensors = {name: self.tensors[name] for name in names}
        record = store.write(path, FrozenTensors(tensors).streams())
        for name, digest in FrozenTensors.from_tensors(tensors).digests.items():
            if digest != self.digests[name]:
                raise NotWritten("A frozen parameter changed while the snapshot was being written.", found=name)
        return record


def find_intact(name: str, snapshots: Iterable[Path]) -> tuple[Path, FileRecord] | None:
    """Find a file in one of the `snapshots`. Its checksum is verified, so that a new snapshot inherits no damage."""
    for snapshot in snapshots:
        with contextlib.suppress(BadManifest):
            record = manifest.read(snapshot).files.get(name)
            if record is not None and manifest.is_intact(snapshot / name, record):
                return snapshot / name, record
    return None


def link_or_copy(source: Path, target: Path) -> None:
    """Hard-link a file, or copy and fsync it if the file system cannot link it."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copyfile(source, target)
        with open(target, "rb+") as handle:
            os.fsync(handle.fileno())
