"""Train tiny models with compiled blocks in this process, and count what is compiled and what runs."""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from parallel import combinations
from trainingkit.core.runfolder import RunFolder
from trainingkit.report.rundata import read_run
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.tuning import compiled_forward


@dataclasses.dataclass(eq=False)
class CountingBackend:
    """Stands in for Inductor, which is slow. It shares Inductor's tracing of backward and its recomputation."""

    fails: bool = False
    graphs: int = 0
    calls: int = 0

    def __call__(self, graph: Any, inputs: Any) -> Any:
        if self.fails:
            raise OSError("no space left on device")
        compiled = torch._dynamo.lookup_backend("aot_eager")(graph, inputs)
        self.graphs += 1

        def run(*values: Any) -> Any:
            self.calls += 1
            return compiled(*values)

        return run


@contextlib.contextmanager
def counting_backend(*, fails: bool = False) -> Iterator[CountingBackend]:
    """Compile blocks with a new `CountingBackend`."""
    torch.compiler.reset()
    backend = CountingBackend(fails)
    with mock.patch.object(compiled_forward, "BACKEND", backend), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The .grad attribute")  # Dynamo hides this warning unless it is an error.
        yield backend
    torch.compiler.reset()


def train(folder: Path, model: str, data: str, settings: dict[str, Any], workers: int = 1) -> dict[str, str]:
    """Run `combinations.recipe` on the current process group, and return what the run reports that it used."""
    with tempfile.TemporaryDirectory() as own:  # Ranks must not write one file.
        table = {"run.folder": str(folder / "run")} | settings
        Trainer(combinations.write_recipe(Path(own), model, data, table, workers=workers)).fit()
    return read_run(RunFolder(folder / "run")).uses
