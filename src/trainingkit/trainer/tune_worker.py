"""One worker of `trainingkit tune`: `python -m trainingkit.trainer.tune_worker RUN_FOLDER [again]`."""

from __future__ import annotations

import faulthandler
import sys
from pathlib import Path

from trainingkit.cluster.worker_exit import die_with_parent, run_and_exit
from trainingkit.config.recipe import load_run_recipe
from trainingkit.core.runfolder import RunFolder
from trainingkit.trainer.trainer import Trainer

AGAIN = "again"


def main(folder: str, *how: str) -> None:
    """Run tuning as one rank. The results go to the run folder's decision log."""
    faulthandler.enable()
    die_with_parent()
    run = RunFolder(Path(folder))
    Trainer(load_run_recipe(run), run=run).tune(anew=AGAIN in how)


if __name__ == "__main__":
    run_and_exit(lambda: main(*sys.argv[1:]))
