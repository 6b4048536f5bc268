"""`trainingkit bench quality`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude
from trainingkit.core.errors import ConfigError

BESIDE = "topk(density=0.05, chunk=4096)|int4(block=64)"
"""Shown beside the default codec, without a goal."""
RUNS = Path("runs/bench-quality")


def bench_quality(
    *,
    recipe: str = "default",
    codec: Annotated[list[str] | None, Parameter(negative="", consume_multiple=False)] = None,
    seeds: int = 3,
    set_: Annotated[list[str] | None, Parameter(name="--set", negative="", consume_multiple=False)] = None,
    folder: Path = RUNS,
    task: Literal["full", "lora", "scratch"] | None = None,
    model: str | None = None,
    text: Path | None = None,
    steps: int | None = None,
    ranks: int | None = None,
    cache: Path | None = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Compare the final loss of training with and without gradient compression.

    Each measurement is a full run of `trainingkit train`; the default takes a quarter of an hour on two cores.

    With --task, a language model is trained in a plain DDP loop instead. That also counts the bytes, and compares with
    PyTorch's PowerSGD hook. Finished runs are cached, so you can interrupt it or add seeds and codecs later.

    Examples:
      trainingkit bench quality --json quality.json
      trainingkit bench quality --codec 'all|int8' --seeds 1 --set run.steps=50
      trainingkit bench quality --task full --seeds 1
      trainingkit bench quality --task lora --model gpt2 --text book.txt --codec 'all|int2+normalise' --codec powersgd-1

    Parameters
    ----------
    recipe
        A TOML file, or the name of a bundled recipe.
    codec
        A codec that must stay within 1 % of plain DDP's loss. May be repeated. Default: the default codec, plus the top
        5 % in int4 for comparison only. With --task: a codec or powersgd-RANK; default: the recommended codecs.
    seeds
        Number of seeds, starting at seed 0.
    set_
        Override a setting of the recipe in all runs, as section.key=value. May be repeated.
    folder
        Where the runs are kept; each needs a new folder in it.
    task
        Fine-tune all weights of --model (full) or adapters (lora), or train a small untied decoder (scratch).
    model
        With --task: a causal language model on the Hub or in a folder. Default: distilbert/distilgpt2.
    text
        With --task: a UTF-8 text file. Default: the Python reference manual.
    steps
        With --task: steps per run. Default: 100.
    ranks
        With --task: number of processes. Default: 2.
    cache
        With --task: where finished runs are kept. Default: ~/.cache/trainingkit/quality.
    json_
        Write the result to this JSON file.
    page
        Write an HTML report to this file.
    """
    from trainingkit.bench.quality import recipe as quality
    from trainingkit.cli.progress import progress
    from trainingkit.core.runfolder import new_run_path
    from trainingkit.sync.section import DEFAULT_CODEC

    if seeds < 1:
        raise ConfigError("There must be a seed.", field="--seeds", found=seeds, next_step="Pass 1 or more.")
    settings = {"model": model, "text": text and str(text.absolute()), "steps": steps, "ranks": ranks}
    if task is not None:
        from trainingkit.bench.quality import rivals
        from trainingkit.bench.quality.trial import Trial
        from trainingkit.core.files import cache_folder
        from trainingkit.core.section import check

        changed = {"recipe": recipe != "default", "set": bool(set_), "folder": folder != RUNS}
        _refuse([name for name, given in changed.items() if given], "has no effect with --task")
        base = check(Trial, {"task": task, **{name: value for name, value in settings.items() if value is not None}})
        with progress() as show:
            made = rivals.run(
                base,
                codec or rivals.DEFAULT_CONTENDERS[task],
                seeds=seeds,
                cache=cache or cache_folder("quality"),
                command=command_typed(),
                show=show,
            )
        return conclude(made, json_, page)
    _refuse([name for name, value in {**settings, "cache": cache}.items() if value is not None], "needs --task")
    with progress() as show:
        made = quality.run(
            new_run_path(folder.parent.absolute(), folder.name),
            recipe=recipe,
            codecs=codec or (DEFAULT_CODEC,),
            beside=() if codec else (BESIDE,),
            seeds=range(seeds),
            overrides=set_ or (),
            command=command_typed(),
            show=show,
        )
    return conclude(made, json_, page)


def _refuse(options: list[str], reason: str) -> None:
    if options:
        raise ConfigError(f"--{options[0]} {reason}.", field=f"--{options[0]}", next_step="Remove it.")
