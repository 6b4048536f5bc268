"""Print how a run has ended and what to do next, or with `--dry-run`, what a run would do.

A finished run also gets its summary (`report.status`), a text sample, and an answer from before and after training.
"""

from __future__ import annotations

import contextlib
import itertools
import shlex
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

from trainingkit.cluster.channel import printable
from trainingkit.cluster.machine import threads_per_worker
from trainingkit.cluster.rank import find_place
from trainingkit.config.outputs import check_output_paths
from trainingkit.config.pretrain import with_pretraining_plan
from trainingkit.config.recipe import Recipe
from trainingkit.core import command_state, exitcodes, toml
from trainingkit.core.answers import Answers
from trainingkit.core.bucket_state import BucketState, own_url
from trainingkit.core.datainfo import DataInfo
from trainingkit.core.errors import ConfigError, TrainingKitError
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_detail, print_line
from trainingkit.core.outcome import SAVED_ELSEWHERE, Verdict
from trainingkit.core.records import last_start
from trainingkit.core.runfolder import RunFolder, list_ranks, new_run_path
from trainingkit.core.units import format_bytes, format_count, format_plural
from trainingkit.launch.checks import has_snapshots, show_warnings
from trainingkit.launch.extension import extension_command
from trainingkit.launch.hosts.host_record import HostRecord, ScriptRecord
from trainingkit.launch.hosts.layout import check_with_layout
from trainingkit.launch.hosts.reconnect import reconnects_by_default
from trainingkit.launch.workers.ending import DEPARTED, FINISHED_ELSEWHERE, NOT_NEEDED
from trainingkit.launch.workers.supervisor import RunInterrupted, ignore_stop_signals
from trainingkit.launch.workers.worker_count import with_gpu_split
from trainingkit.report.next_step import (
    advice_without_all_shards,
    command_after_training,
    newest_step,
    next_step,
    resume_alone_lines,
    resume_command,
    return_command,
    stop_others_lines,
)
from trainingkit.trainer.memory.check import minimum_memory
from trainingkit.trainer.memory.sample_length import with_fitting_length
from trainingkit.trainer.setup.open_data import open_data, open_data_once, saved_data_info
from trainingkit.trainer.worker_memory import PROCESS_BYTES

if TYPE_CHECKING:
    from trainingkit.report import RunData, StepTable

AUTO_LAYOUT_LINE = "# layout:   chosen when the workers have measured their devices and links"
QUOTED_WORDS, QUOTED_CHARS = 12, 64
"""The most that the last screen quotes of a prompt or an answer. The report has the whole texts."""
MIN_FREE_BYTES = 100_000
"""A disk with less free space is reported as full."""
MAX_RANKS_FOR_PAGE = 1024
"""A larger job that is stopped or fails exits without its report, which could outlast the scheduler's grace period."""


@ignore_stop_signals()
def conclude(run: RunFolder, verdict: Verdict) -> int:
    """Print the result and the next command, write the HTML report, and return the exit code."""
    from trainingkit.report.page import write_and_print_path

    if verdict.exit_code == exitcodes.DONE:
        _conclude_finished(run, verdict)
        return exitcodes.FAILED if _report_missing_upload(run) else verdict.exit_code
    if verdict.exit_code != exitcodes.PREEMPTED:
        command_state.note("failed", verdict.message)
    if verdict.status == SAVED_ELSEWHERE:
        sys.stderr.write(f"error: {verdict.message}\n")
        return verdict.exit_code
    if verdict.status == DEPARTED:
        print_line(verdict.message + ("" if verdict.advised else f"\n  to return: {return_command(run)}"))
        for line in stop_others_lines(run):
            print_line(line)
    elif verdict.exit_code == exitcodes.PREEMPTED:
        print_line(f"{verdict.message}\n  next step: {next_step(run, 'train again')}")
        resumes_on_hosts = HostRecord.read(run).hosts > 1 and resume_command(run).startswith("trainingkit resume")
        if resumes_on_hosts and newest_step(run) is not None:
            advice = "Run it on one host only. It prints the join command for the others."
            if reconnects_by_default(run):
                advice = "The other machines return with `trainingkit resume`, or with the same invitation."
            print_line(f"             {advice}")
        for line in resume_alone_lines(run):
            print_line(line)
    else:
        lines = [
            f"error: {verdict.message}",
            *_disk_full_hint(run),
            *_next_steps(run, verdict),
            *(resume_alone_lines(run) if verdict.step > 0 or not verdict.advised else []),
            f"  logs:      {short_path(run.root)}/logs/",
        ]
        sys.stderr.write("\n".join(lines) + "\n")
    if find_place().world_size > MAX_RANKS_FOR_PAGE:
        print_line(f"To write the HTML report: trainingkit report {shlex.quote(short_path(run.root))}")
    elif ScriptRecord.read(run) is None:
        write_and_print_path(run)
    return verdict.exit_code


def _report_missing_upload(run: RunFolder) -> bool:
    """Print an error if the bucket lacks the result, as when hosts without credentials have taken the last steps."""
    url = own_url(run)
    if url is None or (BucketState.read(run).safe_step or 0) >= (newest_step(run) or 0):
        return False
    advice = f"To upload it: trainingkit resume {shlex.quote(short_path(run.root))} --alone"
    sys.stderr.write(f"error: The result is on this host, but not in {url}.\n  next step: {advice}\n")
    return True


def _conclude_finished(run: RunFolder, verdict: Verdict) -> None:
    from trainingkit.report.page import print_run_and_report
    from trainingkit.report.status import read_status

    if verdict in (FINISHED_ELSEWHERE, NOT_NEEDED):
        print_line(verdict.message)
        return
    with contextlib.suppress(OSError):
        run.unfinished.unlink()
    script = ScriptRecord.read(run)
    if script is None:
        for line in itertools.chain(sample_lines(run), answer_lines(run)):
            print_line(line)
    for line in traffic_lines(run):
        print_detail(line)
    status = read_status(run, has_ended=True)
    for line in itertools.chain(status.describe(), comparison_lines(run, status.step)):
        print_line(printable(line))
    if script is not None:  # its kit has printed the report's path
        if Path(script.folder) != Path.cwd():
            print_line(printable(f"The script's outputs are in {short_path(Path(script.folder))}"))
        return
    print_advice = print_detail if status.is_for_another_host else print_line
    print_advice(f"Next: {command_after_training(run)}")
    if command := extension_command(run):
        print_advice(printable(f"Train longer: {command}"))
    print_run_and_report(run)


def comparison_lines(run: RunFolder, step: int) -> list[str]:
    """Quote the first prompt of the report, with the answers before training and after `step`, each on one line."""
    try:
        answers = Answers.read(run.answers)
    except OSError, ValueError:
        return []
    if not answers.rows or answers.step != step:  # They may be those of an earlier, shorter run.
        return []
    row = answers.rows[0]
    texts = {"Question": row.prompt, "Before": row.before, "After": row.after}
    return [f"  {label + ':':<10}{_first_words(text)}" for label, text in texts.items()]


def _first_words(text: str) -> str:
    words = text.split()
    shown = " ".join(words[:QUOTED_WORDS])[:QUOTED_CHARS]
    return shown if shown == " ".join(words) else f"{shown}..."


def conclude_interrupted(interrupt: RunInterrupted) -> int:
    """Print how to continue after Ctrl-C has aborted a run without a final snapshot, and return the exit code."""
    step = newest_step(interrupt.run)
    newest = "" if step is None else f"    (the newest snapshot is of step {step})"
    advice = next_step(interrupt.run, interrupt.advice)
    sys.stderr.write(f"Stopped at once by {interrupt.cause}, without saving.\n  next step: {advice}{newest}\n")
    sys.stderr.writelines(f"{line}\n" for line in resume_alone_lines(interrupt.run))
    return exitcodes.INTERRUPTED


def sample_lines(run: RunFolder) -> Iterator[str]:
    """Yield a heading and then the model's continuation of `eval.prompt`, if the recipe has one."""
    prompt = toml.read(run.recipe).get("eval", {}).get("prompt") if run.recipe.is_file() else None
    if not prompt or advice_without_all_shards(run):  # Only a host with the whole model can generate.
        return
    yield "Sample from the trained model:"
    from trainingkit.config.recipe import load_run_recipe
    from trainingkit.trainer.trained.generate import check_memory, generate_sample
    from trainingkit.trainer.trained.load import check_base_is_cached, load_trained

    try:
        recipe = load_run_recipe(run)
        if recipe.freezes_weights:
            check_base_is_cached(recipe)
        check_memory(_parameter_count(run), recipe)
        text = generate_sample(load_trained(run.root), prompt)
    except Exception as error:  # Training has succeeded, so no failure here may change the exit code.
        yield printable(f"Note: eval.prompt was skipped. {_reason(error)}")
    else:
        yield textwrap.indent(printable(text.expandtabs(4).rstrip()), "  | ", lambda _: True)


def answer_lines(run: RunFolder) -> Iterator[str]:
    """Generate and save the sample answers for `eval.answers`, and yield a note if they are skipped."""
    recipe, info = toml.read(run.recipe) if run.recipe.is_file() else {}, saved_data_info(run)
    if not recipe.get("eval", {}).get("answers"):
        return
    if info is None or info.objective not in ("sft", "causal_lm"):
        if info is None or info.objective is None:  # The finetune recipe also serves tasks that have no answers.
            yield "Note: eval.answers was skipped. It needs a pretrained language model and its tokenizer."
        return
    from trainingkit.trainer.trained.answers import generate_answers

    def announce() -> None:
        text = "Generating answers before and after training for the report (eval.answers=0 skips this)."
        print_detail(text, brief="Generating sample answers.")

    _, table = _read_lowest_rank(run)
    training_s = table.total(table.step_s)
    try:
        answers = generate_answers(run, parameters=_parameter_count(run), training_s=training_s, announce=announce)
        answers.write(run.answers)
    except Exception as error:  # Training has succeeded, so no failure here may change the exit code.
        yield printable(f"Note: eval.answers was skipped. {_reason(error)}")
        with contextlib.suppress(OSError):
            Answers(0, note=f"No answers were generated. {_reason(error)}").write(run.answers)


def traffic_lines(run: RunFolder) -> Iterator[str]:
    """Yield a line on how much traffic compression saved compared with fp32, for the run folder's lowest rank."""
    data, table = _read_lowest_rank(run)
    if not data.ranks:
        return
    rank = data.ranks[0].rank
    per_step = {start.attempt: start.sync.get("fp32_bytes", 0) for start in data.starts if start.rank == rank}
    sent = table.total(table.wire_bytes)
    rows = zip(table.attempt.tolist(), table.weight.tolist(), strict=True)
    plain = sum(per_step.get(attempt, 0) * steps for attempt, steps in rows)
    estimate = "" if table.step_count == len(table) else ", estimated from a sample of the steps"
    if plain > 1.02 * sent > 0:
        yield (
            f"Compression saved {format_bytes(plain - sent)}: rank {rank} sent {format_bytes(sent)} "
            f"instead of {format_bytes(plain)} in fp32 ({plain / sent:.1f}x less{estimate})."
        )


def _read_lowest_rank(run: RunFolder) -> tuple[RunData, StepTable]:
    """Return the run's records, and the steps of the lowest rank in its folder."""
    from trainingkit.report import read_run, steptable
    from trainingkit.report.history import FOR_STATUS

    data = read_run(run, FOR_STATUS)
    return data, steptable.build(data.ranks[:1], is_sampled=data.sample is not None)


def print_dry_run(recipe: Recipe, *, hosts: int = 1, resuming: bool = False, is_range: bool = False) -> int:
    """Run the checks of `train`, print the resolved recipe and a summary of the run, and return the exit code."""
    from trainingkit.config.recipe import resolved_text
    from trainingkit.launch.dry_run import check_worker_setup
    from trainingkit.trainer.session.session import RUNS

    check_output_paths(recipe)
    run = RunFolder(recipe.run.folder or new_run_path(RUNS, recipe.name))
    if hosts > 1 or is_range:
        recipe = with_gpu_split(recipe, prefix="# ")
    world_size = recipe.workers * hosts  # assumes that the other hosts have as many workers as this one
    try:
        with open_data_once():
            if not has_snapshots(run):
                recipe = with_fitting_length(recipe, hosts=hosts, prefix="# ")
            layout, info = check_with_layout(
                recipe, run, hosts=hosts, resuming=resuming, is_range=is_range, prefix="# "
            )
    except ConfigError:
        if "vocab_digest" in recipe.data:  # A pretraining plan is useful even if this machine is too small for it.
            info = open_data(recipe).info
            show_warnings(with_pretraining_plan(recipe, info, recipe.model_section().parameter_count(info)))
        raise
    recipe = layout.apply(recipe)
    if layout.only_host is not None:
        world_size = recipe.workers
    check_worker_setup(recipe, world_size, is_new=not has_snapshots(run))
    parameters = recipe.model_section().parameter_count(info)
    degrees = recipe.degrees(world_size)
    samples = recipe.samples_per_step(degrees.data_ranks)
    steps = recipe.total_steps(info, degrees.data_ranks)
    lines = [
        resolved_text(recipe).rstrip(),
        "",
        f"# data:     {info.name}; {info.train_samples} training and {info.validation_samples} validation samples",
        *(f"# {line}" for line in info.overview if line),
        "# model:    " + (f"{format_count(parameters)} parameters" if parameters else "not counted before it is built"),
        f"# batch:    {samples} samples per step over {format_plural(world_size, 'worker')}"
        + (f", {'up to ' * info.variable_length}{samples * info.seq_len} tokens" if info.seq_len else ""),
        f"# length:   {steps} steps = {steps * samples / max(1, info.train_samples):.3g} epochs",
        *_memory_lines(recipe, info, parameters, world_size),
        *([AUTO_LAYOUT_LINE] if recipe.parallel.auto and world_size > 1 else []),
        f"# threads:  {threads_per_worker(recipe.workers, wanted=recipe.run.threads)} per worker",
        *(f"# note:     {warning}" for warning in info.warnings),
        "# Nothing was started. Without --dry-run this recipe trains.",
    ]
    sys.stdout.write("\n".join(lines) + "\n")
    return 0


def _memory_lines(recipe: Recipe, info: DataInfo, parameters: int | None, world_size: int) -> list[str]:
    """Describe the memory per worker, by pipeline stage for a model-parallel run."""
    hosts = world_size // recipe.workers
    if not recipe.parallel.spreads:
        minimum = minimum_memory(recipe, info, hosts=hosts)[0] if parameters else format_bytes(PROCESS_BYTES)
        return [f"# memory:   at least {minimum} per worker, activations not counted"]
    import torch

    from trainingkit.config.shares import read_shares
    from trainingkit.parallel.stage_planning import preview_stages

    degrees = recipe.degrees(world_size)
    with torch.device("meta"):
        model = recipe.build_model(info, weights=False)
    speeds = read_shares(recipe.balance, degrees).stages
    section = recipe.parallel
    shares = preview_stages(
        model, degrees, section.schedule, chunks=section.chunks, tokens=info.seq_len or 0, speeds=speeds
    )
    bounds = minimum_memory(recipe, info, hosts=hosts)
    stage_ranks = degrees.stage_ranks
    lines = [f"# mesh:     {degrees}"]
    for stage, share in enumerate(shares):
        starts = [(replica * len(shares) + stage) * stage_ranks for replica in range(degrees.replicate)]
        ranks = ", ".join(f"{rank}" if stage_ranks == 1 else f"{rank} to {rank + stage_ranks - 1}" for rank in starts)
        lines.append(f"#   ranks {ranks}: {share.holds}; at least {bounds[stage]} each")
    return lines


def _parameter_count(run: RunFolder) -> int:
    starts = (last_start(run.metrics(rank)) for rank in list_ranks(run.metrics_folder, ".jsonl"))
    return next((start.model.get("parameters", 0) for start in starts if start is not None), 0)


def _reason(error: Exception) -> str:
    return error.problem if isinstance(error, TrainingKitError) else repr(error)


def _disk_full_hint(run: RunFolder) -> list[str]:
    """Return a hint if the disk is full, which explains why a rank could not write its outcome file."""
    from trainingkit.recovery.diskspace import free_bytes

    try:
        free = free_bytes(run.root)
    except OSError:
        return []
    line = f"  found:     {format_bytes(free)} free in {short_path(run.root)}: the disk is full. Free space first."
    return [line] if free < MIN_FREE_BYTES else []


def _next_steps(run: RunFolder, verdict: Verdict) -> list[str]:
    """Return advice after a failure. If the message already has advice, add only the resume command."""
    if not verdict.advised:
        return [f"  next step: {next_step(run, 'fix the cause and train again')}"]
    return [f"  continue:  {resume_command(run)}"] if verdict.step > 0 and newest_step(run) is not None else []
