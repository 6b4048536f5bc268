"""Present the headline result: tables of ratios, of times and of tuning trials."""

from __future__ import annotations

from trainingkit.core.units import format_bytes
from trainingkit.report.tables import Table
from trainingkit_lab.bench.render import Cell, Row, bounds_cell, cell, make_table
from trainingkit_lab.bench.result import Result
from trainingkit_lab.bench.suite.headline import long_job, whole_job

LINKS = {"10mbit": "10 Mbit/s", "100mbit": "100 Mbit/s", "unshaped": "unshaped"}
CHAT_LINKS = LINKS | {"2.5mbit": "2.5 Mbit/s", "unshaped": "-"}
CHAT_LABELS = {
    "trainingkit": "TrainingKit",
    "trainingkit-one-host": "TrainingKit, one host",
    "trl-one-host": "TRL, one host",
    "local-sgd": "TRL, local SGD",
    "powersgd": "TRL, PowerSGD",
    "ddp": "TRL, bf16 DDP",
}
CHAT_LEGEND = (
    ">: against the lower bound of a rival that did not run. Launch to exit compares with the first to exit among "
    "those that ran. We estimate that 2.5 Mbit/s loads these CPUs about as 100 Mbit/s loads an RTX 4090."
)
RATIOS = {
    "vs_best_stock": "Speedup over the best stock PyTorch",
    "vs_best_distributed": "Speedup over the best distributed stock PyTorch",
    "vs_one_host": "Speedup over one host",
    "vs_plain_ddp": "Speedup over plain DDP",
    "compression_alone": "Speedup of DDP in bf16 from `compress` alone",
    "of_free_network": "Share of the speed on an unshaped link",
    "auto_vs_recipe": 'Time of "auto" relative to the recipe',
}
LEGEND = (
    "(c): composed from a loss curve, step times and start-up, not run whole. >: the run did not reach the target, or "
    "its step time is a lower bound."
)
JOB_WORK = "{model} on {data}: {steps} steps of {samples_per_step} chats, {tokens:,} tokens in all."


def rows_of(result: Result, kind: str, **values: object) -> list[Row]:
    """Return the rows of one kind ("ratio", "time" or "trial") that have these values."""
    return [row for row in result.rows if row["kind"] == kind and values.items() <= row.items()]


def tables(result: Result) -> list[Table]:
    """Build the table of time ratios and a table of times per workload. `--part tune` adds the tuning trials."""
    if "launched" in result.facts:
        return launched_tables(result)
    if "scripts" in result.facts:
        return script_tables(result)
    if "chats" in result.facts:
        cases = result.facts["chats"]
        jobs = {whole_job.CASE.name: job_tables, long_job.CASE.name: long_job_tables}
        launches = [launch_table(result, case) for case in cases if case not in jobs]
        job = [table for case in cases if case in jobs for table in jobs[case](result)]
        return [*([chat_ratio_table(result), *launches] if launches or not job else []), *job]
    kinds = (time_table, trial_table) if "tune" in result.settings.get("part", ()) else (time_table,)
    return [ratio_table(result), *(table(result, case) for table in kinds for case in result.facts["cases"])]


def launched_tables(result: Result) -> list[Table]:
    """Build the tables of the case launch: the times to DDP's loss, and the steps on a fast link."""
    about = {"script": cell("case"), "contender": cell("contender")}
    times = about | {
        "start-up": cell("first_step_s", "{:.0f} s".format),
        "step": cell("step_s", "{:.3f} s".format),
        "best loss": cell("best_loss", "{:.3f}".format),
        "steps": cell("steps", "{:.0f}".format),
        "time": cell("seconds", "{:.0f} s".format),
        "speedup": cell("speedup", "{:.1f}".format),
        "without start-up": cell("training_speedup", "{:.1f}".format),
    }
    steps = about | {"ratio": cell("value", "{:.3f}".format), "90 % interval": bounds_cell("value", 3)}
    return [
        make_table(
            "Time to DDP's validation loss",
            times,
            rows_of(result, "launch-time"),
            "The times of torchrun and one host are composed.",
        ),
        make_table("Step time on a fast link, relative to torchrun", steps, rows_of(result, "launch-step"), ""),
    ]


def script_tables(result: Result) -> list[Table]:
    """Build the script cases' tables of speedups and of individual runs."""
    ratios = {"case": cell("case"), "against": cell("against"), "in": cell("of")}
    ratios |= {"speedup": cell("value", "{:.2f}".format), "90 % interval": bounds_cell("value", 2)}
    launches = {name: cell(name) for name in ("case", "contender", "round")}
    launches["launch to exit"] = cell("total_s", "{:.1f} s".format)
    launches["steps"] = cell("step_s", lambda step_s: ", ".join(map("{:.1f} s".format, step_s.values())))
    launches["last loss"] = cell("losses", lambda losses: f"{losses[-1]:.4f}")
    return [
        make_table("Speedups of unchanged scripts", ratios, rows_of(result, "script-ratio"), ""),
        make_table("Launches", launches, rows_of(result, "script-launch"), "No host's first step is timed."),
    ]


def job_tables(result: Result) -> list[Table]:
    """Build the end-to-end comparison's tables: speedups, individual runs, and TRL's tuning trials."""
    seconds, facts = "{:.1f} s".format, result.facts["chats"][whole_job.CASE.name]
    about = {"contender": cell("contender"), "link": cell("link", CHAT_LINKS.__getitem__), "int8": cell("int8")}
    ratios = about | {"against": cell("against"), "in": cell("of"), "speedup": cell("value", "{:.2f}".format)}
    ratios["90 % interval"] = bounds_cell("value", 2)
    launches = about | {"launch to exit": cell("samples_s", lambda samples_s: ", ".join(map(seconds, samples_s)))}
    launches |= {"start-up": cell("startup_s", seconds), "step": cell("step_s", seconds)}
    launches |= {"outside steps": cell("outside_s", seconds), "one host's matmuls": cell("bound_s", seconds)}
    launches["last loss"] = cell("last_loss", "{:.4f}".format)
    trials = {"contender": cell("contender"), "trial": cell("total_s", seconds)}
    trials["projected job"] = lambda row: row["failure"] or seconds(row["projected_s"])
    work = JOB_WORK.format(**facts)
    return [
        make_table("Speedups of the whole job", ratios, rows_of(result, "job-ratio"), "Launches are paired by round."),
        make_table("Launches", launches, rows_of(result, "job-launch"), work),
        make_table("Trials of TRL's settings", trials, rows_of(result, "job-trial"), ""),
    ]


def long_job_tables(result: Result) -> list[Table]:
    """Build the long job's tables: the speedups from launch to exit beside the control's, and the launches."""
    seconds = "{:.1f} s".format
    about = {"contender": cell("contender"), "link": cell("link", CHAT_LINKS.__getitem__)}
    ratios = about | {
        "against": cell("against"),
        "speedup": cell("value", "{:.2f}".format),
        "90 % interval": bounds_cell("value", 2),
    }
    launches = about | {
        "round": cell("round"),
        "launch to exit": cell("total_s", seconds),
        "start-up": cell("startup_s", seconds),
        "step": cell("step_s", seconds),
        "outside steps": cell("outside_s", seconds),
        "validation loss": cell("validation_loss", "{:.4f}".format),
    }
    control = "The control is two independent fine-tunes with half the batch each, side by side."
    work = JOB_WORK.format(**result.facts["chats"][long_job.CASE.name])
    return [
        make_table("Speedups of the long job", ratios, rows_of(result, "long-ratio"), control),
        make_table("Launches of the long job", launches, rows_of(result, "long-launch"), work),
    ]


def chat_ratio_table(result: Result) -> Table:
    """Build the table of the chat cases' speedups, in throughput and from launch to exit."""
    columns: dict[str, Cell] = {
        "case": cell("case"),
        "link": cell("link", CHAT_LINKS.__getitem__),
        "against": cell("against", CHAT_LABELS.__getitem__),
        "throughput": lambda row: f"{'> ' if row['at_least'] else ''}{row['value']:.2f}",
        "90 % interval": bounds_cell("value", 2),
        "launch to exit": lambda row: (
            f"{row['launch_to_exit']:.2f}"
            + ("" if (first := row["launch_to_exit_against"]) == row["against"] else f" ({CHAT_LABELS[first]})")
        ),
    }
    return make_table("Speedups", columns, rows_of(result, "chat-ratio"), CHAT_LEGEND)


def launch_table(result: Result, case: str) -> Table:
    """Build the table of a chat workload's runs, with best-case estimates for the baselines that were skipped."""
    seconds, facts, rows = "{:.1f} s".format, result.facts["chats"][case], rows_of(result, "chat-launch", case=case)
    columns: dict[str, Cell] = {
        "contender": cell("contender", CHAT_LABELS.__getitem__),
        "link": cell("link", CHAT_LINKS.__getitem__),
        "tokens per s": lambda row: "< " * row["is_bound"] + cell("tokens_per_s", "{:.1f}".format)(row),
        "step": lambda row: "> " * row["is_bound"] + cell("step_s", seconds)(row),
        "timed steps": lambda row: "not run" if row["is_bound"] else str(row["timed_steps"]),
        "start-up": cell("startup_s", seconds),
        "last exchange": cell("last_exchange_s", seconds),
        "launch to exit": cell("total_s", seconds),
        "sent per step": cell("sent_bytes", format_bytes),
        "first loss": cell("first_loss", "{:.3f}".format),
        "last loss": cell("last_loss", "{:.3f}".format),
    }
    note = (
        "{model} on {data}: {steps} steps of {samples_per_step} chats, {tokens:,} tokens in all, in {compute}. Each of "
    )
    note = (note + "the {hosts} hosts, and a single host, has {cores_per_host:.0%} of a core.").format(**facts)
    if alone := [row["side_by_side"] for row in rows if row["link"] == "unshaped"]:
        note += f" The one-host contenders ran {'side by side' if all(alone) else 'separately'}."
    for row in (row for row in rows if row.get("codec")):
        note += f' At {CHAT_LINKS[row["link"]]}, "auto" chose `{row["codec"]}`.'
    return make_table(case, columns, rows, note)


def ratio_table(result: Result) -> Table:
    """Build the table of time ratios between contenders, with a column for each workload."""
    cases = list(result.facts["cases"])
    rows = [
        (title, LINKS[link], *(_ratio(rows_of(result, "ratio", case=case, link=link, name=name)) for case in cases))
        for link in LINKS
        for name, title in RATIOS.items()
        if rows_of(result, "ratio", link=link, name=name)
    ]
    return Table("Ratios", ("ratio", "link", *cases), tuple(rows), LEGEND if rows else "No ratio was measured.")


def time_table(result: Result, case: str) -> Table:
    """Build the table of a case's seconds from launch to the target, with a column for each link."""
    contenders: dict[tuple[str, ...], dict[str, Row]] = {}
    for row in rows_of(result, "time", case=case):
        contenders.setdefault((row["label"], row["settings"], str(row["batch"])), {})[row["link"]] = row
    rows = []
    for names, by_link in contenders.items():
        first = next(iter(by_link.values()))
        steps = f"{first['steps_taken']}" if first["reached"] else f"> {first['steps_taken']}"
        times = (seconds_text(by_link[link]) if link in by_link else "-" for link in LINKS)
        rows.append((*names, steps, format_bytes(first["sent_bytes"]), f"{first['start_s']:.0f} s", *times))
    columns = ("contender", "settings", "batch", "steps", "sent per step", "start-up", *LINKS.values())
    facts = result.facts["cases"][case]
    title = f"{case}: {facts['title']}" + (f", to a loss of {facts['target']}" if facts["target"] else "")
    return Table(title, columns, tuple(rows), "" if rows else "Nothing was timed.")


def trial_table(result: Result, case: str) -> Table:
    """Build the table of a case's tuning trials."""
    columns: dict[str, Cell] = {
        "contender": lambda row: row["label"] + (" (timed)" if row["chosen"] else ""),
        **{key: cell(key) for key in ("settings", "batch", "steps")},
        "final loss": lambda row: "diverged" if row["final_loss"] is None else f"{row['final_loss']:.3f}",
        "steps to target": lambda row: str(row["steps_to_target"] or "-"),
    }
    rows = sorted(rows_of(result, "trial", case=case), key=lambda row: row["label"])
    note = "" if rows else "No trial was run."
    if rows and (ngram := result.facts["cases"][case]["ngram"]):
        best = min(ngram["loss_by_order"].values())
        note = f"Counting n-grams in {ngram['tokens']:,} bytes gives at best {best:.3f}."
    return make_table(f"Trials of {case}", columns, rows, note)


def seconds_text(row: Row) -> str:
    """Format a row's time, marking a lower bound with ">" and an estimate with "(c)"."""
    bound = "> " if not row["reached"] or row["source"] == "bound" else ""
    return f"{bound}{row['seconds']:,.0f} s" + ("" if row["source"] == "clock" else " (c)")


def _ratio(rows: list[Row]) -> str:
    if not rows:
        return "-"
    row = rows[0]
    text = ("> " if row["at_least"] else "") + f"{row['value']:.{2 if row['value'] < 10 else 0}f}"
    if row["low"] is not None and row["high"] is not None:
        text += f" ({row['low']:.2f} to {row['high']:.2f})"
    return text + (" (c)" if row["composed"] else "")
