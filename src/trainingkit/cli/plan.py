"""`trainingkit plan`: rank a model's parallel layouts on a cluster, and explain the ranking."""

from __future__ import annotations

import json as json_module
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from cyclopts import Parameter

from trainingkit.cli.options import Flag
from trainingkit.cli.output import write_file
from trainingkit.cli.progress import display_progress
from trainingkit.cli.recipe_options import Settings
from trainingkit.core import toml
from trainingkit.core.errors import ConfigError
from trainingkit.core.output_paths import check_output_file, check_page_file
from trainingkit.core.status import Status
from trainingkit.core.units import parse_count, parse_seconds

if TYPE_CHECKING:
    from trainingkit.planner import Answer, Stack
    from trainingkit.planner.search import Space


class _Default(str):
    """An option's default, as opposed to the same value given by the user."""


_DEFAULT_PRECISION = _Default("bf16")


@Parameter(name="*", group="Software stack")
@dataclass(frozen=True)
class StackOptions:
    """The features of the training software."""

    sequence_parallel: bool | None = None
    """Whether the software supports sequence parallelism."""
    tp_overlap: bool | None = None
    """Whether tensor-parallel collectives overlap with matmuls (async TP)."""
    fp8_scaling: Literal["delayed", "tensorwise", "rowwise", "blockwise"] | None = None
    """How fp8 tensors are scaled."""
    fused_loss: bool | None = None
    """Whether the loss avoids fp32 copies of the logits, as compiled and chunked losses do."""
    compile: bool | None = None
    """Whether elementwise operations are fused, by torch.compile or by custom kernels."""

    def build(self) -> Stack:
        """Convert the options to the planner's `Stack`. Raises ConfigError."""
        from trainingkit.planner import Stack

        return Stack(**asdict(self))


def plan(
    *,
    model: str | None = None,
    cluster: str | None = None,
    seq: int | None = None,
    global_batch: int | None = None,
    precision: str = _DEFAULT_PRECISION,
    target_tokens: str | None = None,
    objective: Literal["time", "cost"] = "time",
    fix: str = "",
    codecs: str = "none",
    every: str = "1",
    top: int = 10,
    explain: bool = False,
    json: bool = False,
    page: Path | None = None,
    output: Annotated[Path | None, Parameter(name=("--output", "-o"))] = None,
    calibrate: Path | None = None,
    link: str | None = None,
    mtbf: str | None = None,
    lora: int | None = None,
    compress_embeddings: Flag = False,
    any_trainer: Flag = False,
    set_: Settings = None,
    stack: StackOptions | None = None,
) -> int:
    """Find the fastest way to split a model over a cluster so that `trainingkit train` runs it, without a GPU.

    Layouts of data, tensor, pipeline, context and expert parallelism are ranked by their predicted training time, with
    error bars. For several hosts, the alternatives show what fewer hosts would achieve and, on a slow link, what
    compression, local steps and LoRA would.

    Examples:
      trainingkit plan --model llama3-70b --cluster cluster.toml --target-tokens 1T --explain
      trainingkit plan --model gpt3-175b --cluster a100-80g:128x8 --global-batch 1536 -o plan.toml
      trainingkit plan --model path/to/config.json --cluster h100:1x8 --page plan.html
      trainingkit plan --model my.toml --cluster cluster.toml -o plan.toml
      trainingkit plan --model llama3-8b --cluster rtx4090:4x1 --link 100mbit --lora 8 --seq 1024 --global-batch 16
      trainingkit plan --model gpt2 --cluster rtx4090:8x1 --link 1gbit --mtbf 7d
      trainingkit plan --calibrate runs/short -o plan.toml

    Parameters
    ----------
    model
        A preset (an unknown name lists them), a Hub name (OWNER/NAME), a config.json or its folder, or a recipe. A
        recipe also sets the sequence length, batch size, precision, optimizer, codec and LoRA.
    cluster
        A TOML file (written by hand or by `trainingkit probe`), or GPU:HOSTSxDEVICES such as h100:16x8.
    seq
        Tokens per sample. Default: the model's own, at most 8,192.
    global_batch
        Samples per step. Default: about 4 million tokens, or 1 million for models below 10 billion parameters. For a
        recipe: its batch size with one replica per device.
    precision
        bf16, fp8, fp16, tf32 or fp32. CPU clusters use the precision that `trainingkit probe` measured.
    target_tokens
        Also predict the days (and the cost) of training on this many tokens, for example 300B or 1T.
    objective
        "time": the fastest layout. "cost": the cheapest, also on fewer hosts; the cluster file must have a price.
    fix
        Layout settings to hold fixed, for example tp=8,recompute=full.
    codecs
        Gradient compression to try, separated by semicolons, such as "none;all|int4(block=64)". Compression affects
        convergence, so it is tried only if you or the recipe ask for it.
    every
        Synchronization intervals to try, in steps, separated by commas, such as 1,8. Values above 1 affect convergence.
    top
        How many plans to show.
    explain
        Also print why the best plan wins, what similar plans would lose, and which layouts were ruled out.
    json
        Print JSON in place of the table.
    page
        Write an HTML page with the timeline, memory by stage, and cost.
    output
        Write the best plan as TOML, for `trainingkit train RECIPE --plan FILE`.
    calibrate
        The folder of a short run (about 30 steps), from any of its hosts. Device speeds, the link rate and overheads
        are fitted to it. --model and --cluster then default to the run's recipe and machines.
    link
        The network rate of each host, such as 100mbit. It overrides the cluster's rate and the calibrated one.
    mtbf
        The mean time between failures of one host, such as 30d. Adds a model of the recovery time and the goodput, for
        this cluster and for up to 10,000 hosts.
    lora
        Train LoRA adapters of this rank. 0 trains all weights. Default: the recipe's rank, or 0.
    compress_embeddings
        Apply the codec to embeddings and the output head too (sync.embeddings). Otherwise they are sent in bf16.
    any_trainer
        Also list layouts that `trainingkit train` does not run, and assume Megatron-Core's kernels and rank order.
    set_
        Override a setting of the recipe, as with `trainingkit train`. Can be repeated.
    """
    from trainingkit.cli.plan_answer import bind_inputs, print_answer
    from trainingkit.planner.output import answer_table

    check_output_file(output, "--output", [model, cluster])
    check_page_file(page, "--page", [model, cluster])
    tokens = _parse_target_tokens(target_tokens)
    mtbf_s = None if mtbf is None else parse_seconds(mtbf, field="--mtbf")
    with display_progress() as show:
        show(Status("reading the run" if calibrate else "reading the model"))
        make_plans = bind_inputs(
            model,
            cluster,
            calibrate,
            overrides=set_ or [],
            lora=lora,
            compress_embeddings=compress_embeddings,
            precision=None if isinstance(precision, _Default) else precision,
            stack=stack.build() if stack else None,
            any_trainer=any_trainer,
        )
        answer = make_plans(
            link=link,
            seq=seq,
            global_batch=global_batch,
            top=top,
            objective=objective,
            fix=fix,
            space=_search_space(codecs, every),
            show=lambda done: show(Status("searching", done)),
        )
        show(Status("comparing alternatives"))
        answer.alternatives()
        if mtbf_s is not None:
            answer.failures(mtbf_s)  # refuses bad input before anything is printed
    try:
        if json:
            sys.stdout.write(json_module.dumps(answer_table(answer, tokens, mtbf_s), indent=1) + "\n")
        else:
            print_answer(answer, tokens, explain=explain, mtbf_s=mtbf_s)
    finally:  # Write the files even if the output was piped into `head`
        html = "" if page is None else _render_page(answer, tokens, mtbf_s)
        _write_outputs(answer, html, page, output, quiet=json)
    return 0


def _render_page(answer: Answer, target_tokens: float | None, mtbf_s: float | None) -> str:
    from trainingkit.report.plan_page import render_plan

    return render_plan(answer, target_tokens, mtbf_s)


def _search_space(codecs: str, every: str) -> Space:
    """Build the search space from `--codecs` and `--every`."""
    from trainingkit.planner.search import Space

    if not all(part.strip().isdecimal() and int(part) > 0 for part in every.split(",")):
        raise ConfigError(
            "`--every` must be whole numbers, separated by commas.",
            field="--every",
            found=repr(every),
            expected="steps between synchronizations, such as 1,8",
            next_step="Write for example --every 1,8.",
        )
    specs = tuple(part.strip() for part in codecs.split(";"))
    return Space(codecs=specs, everys=tuple(int(part) for part in every.split(",")))


def _parse_target_tokens(text: str | None) -> float | None:
    """Parse a positive count such as '1T', '300 billion' or '5e9'."""
    value = None if text is None else parse_count(text, field="--target-tokens")
    if value == 0:
        raise ConfigError(
            "`--target-tokens` must be a number above 0.",
            field="--target-tokens",
            found=repr(text),
            expected="how many tokens to train on",
            next_step="Write it as 300B or 1T.",
        )
    return value


def _write_outputs(answer: Answer, html: str, page: Path | None, output: Path | None, *, quiet: bool) -> None:
    from trainingkit.planner.output import plan_table, train_sentence

    lines = []
    if output is not None:
        write_file(output, toml.dump(plan_table(answer.best)), "--output")
        lines += [f"Plan: {output}", train_sentence(answer.best)]
    if page is not None:
        write_file(page, html, "--page")
        lines.append(f"Page: {page}")
    if lines:
        (sys.stderr if quiet else sys.stdout).write("\n".join(lines) + "\n")
