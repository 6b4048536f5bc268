"""Compare what eight small tasks learn with streaming, DDP and PowerSGD, on two CPU ranks.

    apt-get install dataset-fashion-mnist wordnet-base
    python benchmarks/streaming.py --json streaming.json

The methods are `ddp`, `ddp-75%` (DDP with 75% of the steps), `powersgd` (PyTorch's hook with rank 8) and `stream(H)`.
By default, H takes the two longest periods that "auto" chooses in `make bench-pace`: 8 and 12 for `lora`, which
downloads MiniLM, and otherwise 16 and 24. "Kept" is the share of DDP's improvement with the same seed.

Each run is stored when it ends, so the same command resumes. Streaming runs are repeated if the source has changed.
Exits with 0 if all checks pass, and with 1 otherwise.
"""

from __future__ import annotations

import argparse
import itertools
import shlex
import sys
import tempfile
from collections import defaultdict
from pathlib import Path
from statistics import mean, median
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from streaming_tasks import DATA, TASKS, Task
from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook
from torch.multiprocessing.spawn import start_processes
from torch.nn.parallel import DistributedDataParallel

import trainingkit
from trainingkit.bench.render import checks_table, row_tables
from trainingkit.bench.result import Check, Result, make_check, make_result, read
from trainingkit.bench.stats import Interval
from trainingkit.bench.store import MeasurementStore
from trainingkit.cli.bench import without_options
from trainingkit.cli.output import print_table
from trainingkit.core.errors import ConfigError
from trainingkit.sync.auto.levels import LOCAL_STEP_LEVELS

BENCH = "streaming"
RANKS = 2
DDP, SHORT_DDP, POWERSGD = RIVALS = ("ddp", "ddp-75%", "powersgd")
LEVELS = {f"stream({level.every})": level for level in LOCAL_STEP_LEVELS}
LORA_STREAMS = ("stream(8)", "stream(12)")
OTHER_STREAMS = ("stream(16)", "stream(24)")
Row = dict[str, Any]


class Run(NamedTuple):
    """One training run. The runs of a case start from the same weights and see the same batches."""

    task: str
    seed: int
    method: str
    lr_scale: float


def train(run: Run) -> Row:
    """Return a run's metrics, and how many times fewer bytes than fp32 it sent. All ranks must call this."""
    torch.default_generator.manual_seed(run.seed)
    task = TASKS[run.task]()
    row: Row = {**run._asdict(), "initial": _evaluate(task)}
    # PowerSGD's hook needs a single bucket on Gloo.
    model = DistributedDataParallel(task.model, init_sync=False, bucket_cap_mb=100)
    if run.method in LEVELS:
        row |= _stream(task, model, run)
    elif run.method == POWERSGD:
        state: Any = PowerSGDState(None, 8, start_powerSGD_iter=2)
        state.orthogonalization_epsilon = 1e-12
        model.register_comm_hook(state, powerSGD_hook)
        _take_steps(task, model, run)
        row["times_fewer_bytes"] = state.compression_stats()[0]
    else:
        _take_steps(task, model, run)
    return row | {"final": _evaluate(task)}


def _stream(task: Task, model: DistributedDataParallel, run: Run) -> Row:
    level = LEVELS[run.method]
    sync = trainingkit.compress(model, str(level), optimizer=task.optimizer)
    _take_steps(task, model, run)
    sync.settle()
    sent_bytes = sync.stats()["sent_bytes"]
    sync.close()
    fp32_bytes = task.steps * sum(weight.nbytes for weight in model.parameters() if weight.requires_grad)
    return {"times_fewer_bytes": fp32_bytes / sent_bytes}


def _take_steps(task: Task, model: DistributedDataParallel, run: Run) -> None:
    steps = round(0.75 * task.steps) if run.method == SHORT_DDP else task.steps
    peak_lr = run.lr_scale * task.optimizer.defaults["lr"]
    for step in range(steps):
        torch.default_generator.manual_seed((run.seed + 1) * 10**6 + 100 * step + dist.get_rank())
        task.optimizer.zero_grad()
        task.loss(model).backward()
        if task.max_norm is not None:
            torch.nn.utils.clip_grad_norm_(model.parameters(), task.max_norm)
        task.optimizer.param_groups[0]["lr"] = peak_lr * task.schedule((step + 0.5) / steps)
        task.optimizer.step()
        task.after_step()


@torch.no_grad()
def _evaluate(task: Task) -> float:
    torch.default_generator.manual_seed(1)
    task.model.eval()
    metric = task.metric().item()
    task.model.train()
    return metric


def summarize(store: MeasurementStore) -> Result:
    """Compare each run with the DDP runs of its case."""
    rows = []
    for _, runs in sorted(store.cases.items()):
        for method, measured in runs.items():
            row = dict(measured)
            if DDP in runs:
                row["kept"] = (row["initial"] - row["final"]) / (row["initial"] - runs[DDP]["final"])
            if SHORT_DDP in runs and method in LEVELS:
                row["against_short_ddp"] = row["final"] / runs[SHORT_DDP]["final"]
            rows.append(row)
    checks = [check for method in LEVELS for check in _check_goals(method, rows)]
    return make_result(BENCH, checks=checks, rows=rows, command=store.commands())


def _check_goals(method: str, rows: list[Row]) -> list[Check]:
    """Check a streaming level. Each seed gives one figure, and the worst seed must meet the goal."""
    own = [row for row in rows if row["method"] == method]
    goals = (
        ("lora_kept", [row for row in own if row["task"] == "lora"], "kept", min, ">= 0.99"),
        ("median_kept", [row for row in own if row["task"] != "lora"], "kept", median, ">= 0.99"),
        ("worst_against_short_ddp", own, "against_short_ddp", max, "<= 1"),
    )
    checks = []
    for name, selected, column, combine, goal in goals:
        by_seed = defaultdict(list)
        for row in selected:
            if column in row:
                by_seed[row["seed"]].append(row[column])
        if by_seed:
            interval = Interval.spanning([combine(values) for values in by_seed.values()], mean)
            checks.append(make_check(f"{name}@{method}", interval, goal, bounds="range of the seeds"))
    return checks


def _case_name(task: str, seed: int) -> str:
    return f"{task}-{seed}"


def _unpack(result: Result) -> dict[str, tuple[Row, Row]]:
    cases: dict[str, tuple[Row, Row]] = {}
    for row in result.rows:
        _, runs = cases.setdefault(_case_name(row["task"], row["seed"]), ({"lr_scale": row["lr_scale"]}, {}))
        runs[row["method"]] = row
    return cases


def _list_missing_runs(options: argparse.Namespace, store: MeasurementStore) -> list[Run]:
    runs = []
    for seed, task in itertools.product(options.seeds, options.tasks):
        case = _case_name(task, seed)
        store.begin(case, {"lr_scale": options.lr_scale}, data="")
        streams = LORA_STREAMS if task == "lora" else OTHER_STREAMS
        for method in options.methods or (*RIVALS, *streams):
            is_stored = store.is_current(case, method) if method in LEVELS else method in store.cases[case]
            if not is_stored:
                runs.append(Run(task, seed, method, options.lr_scale))
    return runs


def _run_rank(rank: int, folder: str, runs: list[Run], store: MeasurementStore) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=RANKS)
    for number, run in enumerate(runs, start=1):
        row = train(run)
        if rank == 0:
            store.add(_case_name(run.task, run.seed), run.method, row)
            print(f"[{number}/{len(runs)}] {run.task}, seed {run.seed}, {run.method}: {row['final']:.4g}", flush=True)
    dist.barrier()
    dist.destroy_process_group()


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", type=Path, required=True, metavar="FILE", help="the result to write or resume")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), metavar="TASK", help="%(choices)s")
    parser.add_argument("--methods", nargs="+", choices=[*RIVALS, *LEVELS], metavar="METHOD", help="%(choices)s")
    parser.add_argument("--seeds", nargs="+", type=int, default=[0], metavar="SEED", help="default: 0")
    parser.add_argument("--lr-scale", type=float, default=1.0, help="multiplies the learning rates; use another FILE")
    options = parser.parse_args()
    if not options.lr_scale > 0:
        parser.error("--lr-scale must be positive.")
    for task in options.tasks:
        if task in DATA and not DATA[task].exists():
            parser.error(f"{task} needs {DATA[task]}. Run: apt-get install dataset-fashion-mnist wordnet-base")
    return options


def main() -> int:
    """Train the runs that the result lacks, print its tables, and return the exit code."""
    options = _parse_options()
    torch.set_num_threads(1)
    arguments = without_options(sys.argv[1:], ["--json"])
    store = MeasurementStore(shlex.join(["python", "benchmarks/streaming.py", "--json", options.json.name, *arguments]))
    store.resume(options.json, BENCH, _unpack, lambda: summarize(store))
    if runs := _list_missing_runs(options, store):
        for task in {run.task for run in runs}:
            TASKS[task]()  # The forked ranks inherit the loaded data.
        with tempfile.TemporaryDirectory() as folder:
            start_processes(_run_rank, (folder, runs, store), RANKS, start_method="fork")
    result = read(options.json)
    for table in (*row_tables(result), checks_table(result)):
        print_table(table)
    return 0 if result.holds else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except ConfigError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit("Stopped. The same command resumes.")
