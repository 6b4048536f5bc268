"""Format plans as tables for the terminal and the HTML report."""

from __future__ import annotations

from trainingkit.core.units import format_bytes, format_count, format_seconds
from trainingkit.planner import Answer
from trainingkit.planner.cluster.spec import describe_hosts
from trainingkit.planner.failures import MODEL_NOTE
from trainingkit.planner.layout import stack_table
from trainingkit.planner.search import Plan
from trainingkit.report.tables import Table

PLANS_NOTE = (
    "tp, pp, dp, cp, ep: tensor, pipeline, data, context, expert parallelism; +sp: sequence parallel; shard: ZeRO "
    "stage. Ranges cover nine in ten published GPU runs of the same kind. Memory is tight if the estimate fits but its "
    "upper bound does not."
)


def plans_table(answer: Answer, target_tokens: float | None) -> Table:
    """List the plans, best first."""
    job, cluster = answer.job, answer.cluster
    columns = ["#", "tp", "pp", "dp", "micro", "schedule", "recompute", "shard", "step", "of peak", "memory per rank"]
    degrees = [name for name in ("cp", "ep") if any(getattr(plan.layout, name) > 1 for plan in answer.plans)]
    columns[4:4] = degrees
    sync = [
        name for name in ("codec", "every") if any(getattr(p.layout, name) not in ("none", 1) for p in answer.plans)
    ]
    columns += sync
    columns += ["days"] if target_tokens else []
    priced = target_tokens and cluster.price_per_gpu_hour is not None
    columns += ["cost"] if priced else []
    rows = tuple(_row(place, plan, degrees, sync, target_tokens) for place, plan in enumerate(answer.plans, start=1))
    unit = "images" if job.is_conv else f"samples of {job.seq:,} tokens"
    title = (
        f"{job.model.name} ({format_count(job.model.params())} parameters) on {describe_hosts(cluster)}, "
        f"{job.global_batch:,} {unit} per step, {job.precision}"
    )
    title += f", LoRA rank {job.lora_rank}" if job.lora_rank else ""
    title += f", {cluster.far_gbit * cluster.per_node:.4g} Gbit/s per host" if cluster.host_count > 1 else ""
    return Table(title, tuple(columns), rows, f"{PLANS_NOTE} {_assumed_software_note(answer.best)}".strip())


def failures_table(answer: Answer, mtbf_s: float) -> Table:
    """List the modeled recovery time and goodput of the best plan, by host count."""
    columns = ("hosts", "a failure every", "method", "failure", "recovery", "goodput", "rejoin", "snapshot every")
    rows = tuple(
        (
            f"{each.hosts:,}",
            _format_interval(each.between_failures_s),
            each.method,
            each.failure,
            format_seconds(each.recovery_s),
            f"{each.goodput:.1%}",
            *(
                "-" if seconds is None else format_seconds(seconds)
                for seconds in (each.rejoin_s, each.snapshot_every_s)
            ),
        )
        for each in answer.failures(mtbf_s)
    )
    title = f"Failure model for plan 1, if each host fails every {_format_interval(mtbf_s)}"
    return Table(title, columns, rows, MODEL_NOTE)


def _format_interval(seconds: float) -> str:
    """Format a time between failures, in days if it is long."""
    days = seconds / 86400
    return f"{round(days, 1):,g} days" if days >= 2 else format_seconds(seconds)


def _assumed_software_note(plan: Plan) -> str:
    """List the software features that the plan assumes as command-line options, or return "" for CPU workers."""
    if plan.cluster.workers is not None:
        return ""
    options = [
        f"--{name} {value}" if isinstance(value, str) else f"--{name}" if value else f"--no-{name}"
        for name, value in stack_table(plan.job.software, plan.job.precision).items()
    ]
    return f"Assumed software: {' '.join(options).replace('_', '-')}."


def _row(place: int, plan: Plan, degrees: list[str], sync: list[str], target_tokens: float | None) -> tuple[str, ...]:
    layout = plan.layout
    low, high = plan.bar_s
    schedule = "-" if layout.pp == 1 else layout.schedule + (f" x{layout.virtual}" if layout.virtual > 1 else "")
    cells = [str(place), f"{layout.tp}{'+sp' if layout.sequence_parallel else ''}", str(layout.pp), str(layout.dp)]
    cells += [str(getattr(layout, name)) for name in degrees]
    cells += [str(layout.micro_batch), schedule, layout.recompute, _format_sharding(plan)]
    cells.append(f"{format_seconds(plan.step_s)} ({format_seconds(low)} to {format_seconds(high)})")
    cells.append(f"{plan.mfu:.1%}")
    cells.append(f"{format_bytes(plan.memory.total)} (to {format_bytes(plan.memory.high)}): {plan.verdict}")
    cells += [str(getattr(layout, name)) for name in sync]
    if target_tokens:
        cells.append(f"{plan.days_to(target_tokens):.3g}")
        price = plan.price_to(target_tokens)
        cells += [f"{price:,.0f}"] if price is not None else []
    return tuple(cells)


def _format_sharding(plan: Plan) -> str:
    return f"{plan.layout.shard}" + (f" over {plan.layout.shard_group}" if plan.layout.shard_group else "")


def _format_mesh(plan: Plan) -> str:
    layout = plan.layout
    rare = [name for name in ("cp", "ep") if getattr(layout, name) > 1]
    degrees = ", ".join(f"{name} {getattr(layout, name)}" for name in ("tp", "pp", "dp", *rare))
    return f"{degrees}, shard {_format_sharding(plan)}"


def alternatives_table(answer: Answer) -> Table:
    """List the alternatives, with their throughput relative to the best plan's."""
    rows = []
    for each in answer.alternatives():
        cells = ("-",) * 4
        if plan := each.plan:
            cells = (
                _format_mesh(plan),
                format_seconds(plan.step_s),
                f"{plan.tokens_per_s / answer.best.tokens_per_s:,.2f}x",
                f"{format_bytes(plan.memory.total)}: {plan.verdict}",
            )
        rows.append((each.name, *cells, each.note))
    columns = ("alternative", "layout", "step", "throughput", "memory per rank", "note")
    return Table("Alternatives", columns, tuple(rows), "Throughput is relative to plan 1. The loss is not predicted.")


def neighbors_table(answer: Answer) -> Table:
    """List the effect of changing each of the plan's settings on its own."""
    rows = tuple((n.change, "excluded" if n.lost is None else f"{n.lost:+.1%}", n.why) for n in answer.neighbours())
    return Table("Layouts that differ from the best in one setting", ("change", "time", "why"), rows)
