"""`trainingkit join`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter


def join(
    address: str,
    *,
    model: str | None = None,
    data: Annotated[list[str] | None, Parameter(negative="", consume_multiple=False, json_list=False)] = None,
    validation_data: str | None = None,
    folder: Path | None = None,
    workers: int | None = None,
    allow_code: Annotated[bool, Parameter(negative="")] = False,
    set_: Annotated[list[str] | None, Parameter(name="--set", negative="", consume_multiple=False)] = None,
) -> int:
    """Join a run that another machine started with `train --hosts N` or `resume --hosts N`.

    Receives the recipe, shows it, and trains. No shared disk is needed: this machine gets its own run folder. It needs
    its own copy of the data, which is looked for in the current folder and then at the first machine's path. A model
    from the Hugging Face Hub is downloaded. The exit codes are those of `train`.

    A run with `--hosts MIN:MAX` can be joined while it trains, through any of its machines, which keep training while
    this one starts and downloads the state.

    Examples:
      trainingkit join 192.168.1.10:29400
      trainingkit join 192.168.1.10 --data /datasets/chats.jsonl --folder /scratch/my-run

    Parameters
    ----------
    address
        The address that a machine of the run printed, as IP[:PORT]. The default port is 29400.
    model
        The model's folder on this machine.
    data
        The data's location on this machine. If the run has several paths, repeat it for each, in the same order.
    validation_data
        The validation data's location on this machine.
    folder
        The run folder on this machine. Default: runs/NAME, with the first machine's run name.
    workers
        Worker processes on this machine. Default: one per GPU, or one without a GPU.
    allow_code
        Allow the received recipe to import and run Python code (model.ref, data.ref).
    set_
        Override a setting that may differ between machines, such as run.threads=8. May be repeated.
    """
    from trainingkit.cli.train.recipe_options import path_overrides, prepare_multi_host
    from trainingkit.cluster.hosts.address import parse_address

    parsed = parse_address(address, field="ADDRESS")
    prepare_multi_host("join")
    from trainingkit.cli.train.hosts import join_run

    overrides = path_overrides({"model.path": model, "data.path": data, "data.validation_path": validation_data})
    overrides += [] if workers is None else [f"workers={workers}"]
    return join_run(parsed, [*overrides, *(set_ or [])], folder=folder, allow_code=allow_code)
