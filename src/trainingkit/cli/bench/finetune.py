"""`trainingkit bench finetune`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trainingkit.cli.bench.finish import command_typed, conclude
from trainingkit.cli.output import check_json_path


def bench_finetune(
    *,
    model: str = "HuggingFaceTB/SmolLM2-135M-Instruct",
    data: str | None = None,
    cases: str = "lora,full",
    contenders: str | None = None,
    steps: int | None = None,
    rounds: int = 1,
    threads: int | None = None,
    json_: Annotated[Path | None, Parameter(name="--json")] = None,
    page: Path | None = None,
) -> int:
    """Time `trainingkit train finetune` against TRL's defaults and its fastest settings, on the same batches.

    Reports real tokens per second, start-up, peak memory and the share of the measured matmul peak. Runs on the first
    GPU if there is one. Takes about 10 minutes on two idle CPU cores. Needs TRL: pip install 'trainingkit[bench]'.

    Examples:
      trainingkit bench finetune --json finetune.json
      trainingkit bench finetune --data chats.jsonl --cases lora --rounds 3
      trainingkit bench finetune --json finetune.json --contenders trainingkit

    Exits with 0 if all checks pass, and with 1 otherwise.

    Parameters
    ----------
    model
        A causal language model with a chat template: a Hugging Face Hub name or a folder.
    data
        A file of chats. By default, chats of realistic lengths are built from Python's standard library.
    cases
        What is trained, separated by commas: lora, full (all weights).
    contenders
        Separated by commas: trainingkit, trl-default, trl-unpadded, trl-padding-free, trl-padded. Default: all of them,
        except trl-padded on a CPU.
    steps
        Steps per launch, of which the first is not timed. An interval needs five timed steps over all rounds.
        Default: 6 on a CPU and 30 on a GPU.
    rounds
        Launches of each contender in each case.
    threads
        CPU threads of every contender. Default: one per physical core.
    json_
        Write the result to this JSON file after each launch. If it holds a result with the same settings, the cases
        and contenders that do not run now are kept.
    page
        Write an HTML report to this file.
    """
    check_json_path(json_)
    from trainingkit.bench.suite.finetune.run import FinetuneSettings, run
    from trainingkit.cli.progress import progress
    from trainingkit.core.section import check

    lists = {"cases": cases, "contenders": contenders}
    values = {key: [name.strip() for name in text.split(",")] for key, text in lists.items() if text is not None}
    spec = check(
        FinetuneSettings, {"model": model, "data": data, "steps": steps, "rounds": rounds, "threads": threads} | values
    )
    with progress() as show:
        result = run(spec, command=command_typed(), show=show, path=json_)
    return conclude(result, json_, page)
