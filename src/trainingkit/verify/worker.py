"""The training worker with a `TraceRecorder`: `python -m trainingkit.verify.worker RUN_FOLDER exact|configured`."""

from __future__ import annotations

import os
import sys

from torch import nn

from trainingkit.config.recipe import Recipe, load_run_recipe
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trainer import Trainer
from trainingkit.trainer.worker import run_worker
from trainingkit.verify.reference import make_comparable, without_functional_dropout
from trainingkit.verify.trace import TraceRecorder


class ComparableRecipe(Recipe):
    """A recipe whose model has no dropout."""

    def build_model(self, info: DataInfo, *, weights: bool = True, deferred: bool = False) -> nn.Module:
        """Build the model with dropout disabled and fp32 weights, like the reference model."""
        model = super().build_model(info, weights=weights, deferred=deferred)
        make_comparable(model)
        return model


def main(run_path: str, mode: str) -> None:
    """Train as one rank and record a trace."""

    def make_trainer(run: RunFolder) -> Trainer:
        loaded = load_run_recipe(run)
        recipe = ComparableRecipe.model_construct(loaded.model_fields_set, **dict(loaded))
        return Trainer(recipe, run=run, callbacks=[TraceRecorder(tensors=mode == "exact")])

    if mode == "exact":
        os.environ["NVIDIA_TF32_OVERRIDE"] = "0"  # cuDNN uses TF32 for fp32 convolutions by default
    with without_functional_dropout():
        run_worker(run_path, make_trainer)


if __name__ == "__main__":
    main(*sys.argv[1:])
