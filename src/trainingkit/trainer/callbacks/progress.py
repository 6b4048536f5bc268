"""The callback that shows progress: a bar on a terminal, and otherwise a plain line every few steps.

By default, the bar answers the questions of `report.status`, and the plain lines go to output.log. With `--verbose`,
it shows the throughput and the traffic instead.
"""

from __future__ import annotations

import collections
import contextlib
import os
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from trainingkit.cluster.channel import printable
from trainingkit.core.exchange_plan import Traffic
from trainingkit.core.logging import Detail, divert_detail, print_detail, print_line, shows_details
from trainingkit.core.records import EXPERTS_EVENT, HOSTS_EVENT, SPEED_EVENT, EvalRecord, EventRecord
from trainingkit.core.summary import Speedup, find_missing, format_loss, format_rough_time
from trainingkit.core.units import format_bytes, format_count, format_seconds
from trainingkit.sync.contract import Sync
from trainingkit.trainer.callbacks.base import Callback, EndStatus, RunContext, StepMetrics

if TYPE_CHECKING:
    from rich.progress import ProgressColumn

LOSS_METRICS = {"loss", "bits_per_byte", "token_accuracy"}
"""The validation metrics of a language model, for which the loss can stand."""
NAMED_HOSTS = 3
"""The bar names at most this many machines."""
BAR_STEPS = 50
"""The number of steps that the bar averages over, because with `every(H)` only every H-th step sends data."""
ESTIMATE_S = 600.0
"""The period from which the bar estimates the remaining time. It must span two steps, or there is no estimate."""
LINE_EVERY_S = 30.0
"""A step that ends this long after the previous line gets a line, regardless of `run.log_every`."""


@dataclass(frozen=True)
class StepSummary:
    """The displayed figures of one or more consecutive steps.

    Attributes:
        step: The number of the last step.
        loss: The loss of the last step, averaged over ranks.
        tokens: The total over all ranks and steps.
        seconds, stall_s, wire_bytes: This rank's totals over the steps.
        plain_bytes: The bytes that plain DDP would have sent in fp32.
        steps: The number of steps.
        is_stage: Whether this rank is a pipeline stage, which also waits for the other stages' computation.
        is_alone: Whether this is the only rank, which has no traffic to show.
        unit: What `tokens` counts.
    """

    step: int
    loss: float
    tokens: int
    seconds: float
    stall_s: float
    wire_bytes: int
    plain_bytes: int = 0
    steps: int = 1
    is_stage: bool = False
    is_alone: bool = False
    unit: str = "tokens"

    def text(self) -> str:
        """Format the last loss and the means of the other figures as one line."""
        figures = f"loss {self.loss:.4f}  {format_count(self.tokens / self.seconds)} {self.unit}/s"
        if self.is_alone:
            return figures
        sent = format_bytes(self.wire_bytes / self.steps) if self.wire_bytes else "0 B"
        ratio, wait = "", "idle" if self.is_stage else "network wait"
        if self.plain_bytes > 1.02 * self.wire_bytes > 0:
            ratio = f" ({self.plain_bytes / self.wire_bytes:.1f}x less than fp32)"
        return f"{figures}  {wait} {self.stall_s / self.seconds:.0%}  sent {sent}/step{ratio}"


def merge_summaries(summaries: Sequence[StepSummary]) -> StepSummary:
    """Merge a non-empty sequence of consecutive summaries."""
    last = summaries[-1]
    return StepSummary(
        step=last.step,
        loss=last.loss,
        tokens=sum(g.tokens for g in summaries),
        seconds=sum(g.seconds for g in summaries),
        stall_s=sum(g.stall_s for g in summaries),
        wire_bytes=sum(g.wire_bytes for g in summaries),
        plain_bytes=sum(g.plain_bytes for g in summaries),
        steps=sum(g.steps for g in summaries),
        is_stage=last.is_stage,
        is_alone=last.is_alone,
        unit=last.unit,
    )


class LiveSummary:
    """What the default bar says about the loss and the machines. It outlasts the bars of a run whose members change."""

    def __init__(self) -> None:
        self._losses: list[float] = []
        self._validation_losses: list[float] = []
        self._member_changes: list[EventRecord] = []
        self._expert_load = ""
        self._speedup: Speedup | None = None
        self._hosts: list[tuple[str, Sequence[int]]] = []
        self._shares: Sequence[float] = ()

    def add_loss(self, loss: float, *, is_validation: bool = False) -> None:
        """Keep the first loss and the latest one."""
        losses = self._validation_losses if is_validation else self._losses
        losses[1:] = [loss]

    def add_event(self, event: EventRecord) -> None:
        """Take the speed, the shares, the experts' load or a change of members from an event."""
        if event.event == SPEED_EVENT:
            self._speedup = Speedup.from_event(event) or self._speedup
        elif event.event == HOSTS_EVENT:
            self._add_shares(event.detail)
        elif event.event == EXPERTS_EVENT:
            self._expert_load = f"experts' load {event.detail['least']:.2f} to {event.detail['most']:.2f} (even is 1)"
        elif event.event in ("leave", "join"):
            self._member_changes.append(event)

    def forget_measurements(self) -> None:
        """Drop the speed and the shares, which were those of other members."""
        self._speedup = None
        self._hosts = []
        self._shares = ()

    def describe_loss(self) -> str:
        """Return a text such as "loss 4.01 -> 1.37", or "" before the first step."""
        return f"loss {' -> '.join(map(format_loss, self._losses))}" if self._losses else ""

    def lines(self) -> list[str]:
        """Return the indented lines below the bar."""
        lines = []
        if self._validation_losses:
            lines.append(f"validation loss {' -> '.join(map(format_loss, self._validation_losses))}")
        if self._expert_load:
            lines.append(self._expert_load)
        machines = [self._describe_shares(), self._speedup.describe() if self._speedup else ""]
        parts = [host.describe().removesuffix(".") for host in find_missing(self._member_changes)[-NAMED_HOSTS:]]
        if any(machines):
            parts.append(": ".join(filter(None, machines)))
        if parts:
            lines.append("; ".join(parts))
        return [printable(f"  {line}") for line in lines]

    def _add_shares(self, detail: dict[str, Any]) -> None:
        if "traffic" in detail:
            topology = Traffic.from_table(detail["traffic"]).plan.topology
            self._hosts = [(host.name, host.ranks) for host in topology.hosts if host.ranks]
        self._shares = detail.get("shares") or [samples for samples, *_ in detail.get("work", ())]

    def _describe_shares(self) -> str:
        if len(self._hosts) < 2:
            return ""
        if len(self._hosts) > NAMED_HOSTS:
            return f"{len(self._hosts)} machines"
        total = sum(self._shares)
        if not total or len(self._shares) != sum(len(ranks) for _, ranks in self._hosts):
            return ", ".join(name for name, _ in self._hosts)
        shares = {ranks[0]: sum(self._shares[rank] for rank in ranks) / total for _, ranks in self._hosts}
        return ", ".join(f"{name} {shares[ranks[0]]:.0%}" for name, ranks in self._hosts)


class Progress(Callback):
    """Shows progress on the first rank of each host, unless `run.log_every` is 0.

    Args:
        local_rank: Returns this rank's index on its host.
        sync: Returns the synchronizer, for the compression ratio.
        is_quiet: Whether the script shows the steps. They then get lines only if `run.log_every` is given.
        has_images: Whether the throughput counts images.
    """

    def __init__(
        self,
        local_rank: Callable[[], int],
        *,
        sync: Callable[[], Sync],
        is_quiet: bool = False,
        has_images: bool = False,
    ) -> None:
        self._is_quiet = is_quiet
        self._unit = "images" if has_images else "tokens"
        self._local_rank = local_rank
        self._sync = sync
        self._display: LineProgress | BarProgress | None = None
        self._summary = LiveSummary()
        self._plain_bytes = 0
        self._is_stage = False
        self._started_s: float | None = None

    def on_train_start(self, kit: RunContext) -> None:
        """Open a progress bar on a terminal, and plain lines elsewhere."""
        run, self._started_s = kit.config.run, self._started_s or time.monotonic()
        if self._local_rank() != 0 or run.log_every == 0:
            return
        described = self._sync().describe()
        self._plain_bytes, self._is_stage = int(described.get("fp32_bytes", 0)), "boundary" in described
        step = kit.step_number
        if not sys.stdout.isatty() or os.environ.get("TERM") in ("dumb", "unknown") or self._is_quiet:
            self._display = LineProgress(run.steps, every=run.log_every, start_step=step, started_s=self._started_s)
        elif shows_details():
            self._display = BarProgress(run.steps, start_step=step, started_s=self._started_s)
        else:
            log = LoggedLines(run.steps, every=run.log_every, start_step=step, started_s=self._started_s)
            self._display = SummaryBar(run.steps, self._summary, log, start_step=step)

    def on_world_change(self, kit: RunContext) -> None:
        """Open the display again, because the host's first rank and the length of the run may have changed."""
        self.on_train_end(kit, "restarting")
        self._display = None
        self._summary.forget_measurements()
        self.on_train_start(kit)

    def on_step_end(self, kit: RunContext, metrics: StepMetrics) -> None:
        """Show the step."""
        if self._is_quiet and "log_every" not in kit.config.run.model_fields_set:
            return
        if self._display is not None:
            self._display.set_total(kit.config.run.steps)  # The epochs of streamed text change it.
            stall_s, sent = metrics.phases.get("stall", 0.0), metrics.wire_bytes
            figures = (metrics.step, metrics.loss, metrics.tokens, metrics.seconds, stall_s, sent, self._plain_bytes)
            self._display.step(
                StepSummary(*figures, is_stage=self._is_stage, is_alone=kit.world_size == 1, unit=self._unit)
            )

    def on_eval(self, kit: RunContext, result: EvalRecord) -> None:
        """Print the validation metrics."""
        text = format_evaluation(result)
        if isinstance(self._display, SummaryBar) and "loss" in result.metrics:
            self._summary.add_loss(result.metrics["loss"], is_validation=True)
            self._display.redraw()
            if result.metrics.keys() <= LOSS_METRICS:  # The bar does not show others, such as a classifier's accuracy.
                text = Detail(text)
        self.message(text)

    def on_event(self, kit: RunContext, event: EventRecord) -> None:
        """Update what the bar says about the machines."""
        if isinstance(self._display, SummaryBar):
            self._summary.add_event(event)
            self._display.redraw()

    def on_train_end(self, kit: RunContext, status: EndStatus) -> None:
        """Stop the progress bar."""
        if isinstance(self._display, BarProgress):
            self._display.close()

    def message(self, text: str) -> None:
        """Print one line."""
        if self._display is not None and (shown := divert_detail(text)) is not None:
            self._display.message(shown)


class LineProgress:
    """Prints a summary line every `every` steps, for log files and pipes."""

    def __init__(self, total: int | None, *, every: int, start_step: int, started_s: float | None = None) -> None:
        self._total = total
        self._every = every
        self._started_s = started_s or time.monotonic()
        self._start_step = start_step
        self._first_step_done_s = self._printed_s = self._started_s
        self._pending: StepSummary | None = None

    def set_total(self, total: int | None) -> None:
        """Change the number of steps in the run."""
        self._total = total

    def step(self, summary: StepSummary) -> None:
        """Add a step. Print a line for the first one, every `every`-th one, the last one, and after a silence."""
        merged = merge_summaries([self._pending, summary]) if self._pending else summary
        first = summary.step == self._start_step + 1
        if first:
            self._first_step_done_s = time.monotonic()
        is_overdue = time.monotonic() - self._printed_s >= LINE_EVERY_S
        if not (first or is_overdue or summary.step % self._every == 0 or summary.step == self._total):
            self._pending = merged
            return
        self._pending, self._printed_s = None, time.monotonic()
        out_of = f"/{self._total}" if self._total else ""
        self.message(f"step {summary.step}{out_of}  {merged.text()}  {self._time_estimate(summary.step)}")

    def message(self, text: str) -> None:
        """Print one line. It is dropped if the output is closed, or is a file on a full disk."""
        tqdm = getattr(sys.modules.get("tqdm"), "tqdm", None)  # A script's progress bar must make room for the line.
        above_bars = tqdm.external_write_mode(nolock=True) if tqdm else contextlib.nullcontext()
        with contextlib.suppress(OSError), above_bars:
            print_line(text)

    def _time_estimate(self, step: int) -> str:
        """Format the remaining or elapsed time. The estimate excludes the initial evaluation and the first step."""
        now_s, timed_steps = time.monotonic(), step - self._start_step - 1
        if self._total and step >= self._total:
            return f"took {format_seconds(now_s - self._started_s)}"
        if not self._total or timed_steps < 1:
            return f"{format_seconds(now_s - self._started_s)} so far"
        step_s = (now_s - self._first_step_done_s) / timed_steps
        return f"about {format_seconds(step_s * (self._total - step))} left"


class LoggedLines(LineProgress):
    """Sends the lines to output.log while a bar has the screen."""

    def message(self, text: str) -> None:
        """Log one line."""
        print_detail(text)


class BarProgress:
    """A progress bar, with a summary of the last `BAR_STEPS` steps below it, where a narrow terminal can wrap it."""

    WRAPS = True

    def __init__(self, total: int | None, *, start_step: int, started_s: float | None = None) -> None:
        from rich.console import ConsoleRenderable, RenderableType, RenderHook
        from rich.progress import Progress as RichProgress
        from rich.segment import ControlType, Segment, Segments
        from rich.text import Text

        wraps = self.WRAPS

        class BarAboveSummary(RichProgress):
            def get_renderables(self) -> Iterator[RenderableType]:
                yield from super().get_renderables()
                for figures in filter(None, (task.fields["figures"] for task in self.tasks if task.visible)):
                    yield Text(figures) if wraps else Text(figures, no_wrap=True, overflow="ellipsis")

        class SynchronizedFrames(RenderHook):
            """Marks each frame as one update, which prevents flicker and lets the run's log tell it from messages."""

            def process_renderables(self, renderables: list[ConsoleRenderable]) -> list[ConsoleRenderable]:
                if not console.is_interactive:
                    return renderables
                start, end = (Segments([Segment(f"\x1b[?2026{code}", None, [(ControlType.HOME,)])]) for code in "hl")
                return [*renderables[:-1], start, *renderables[-1:], end]

        self._bar = BarAboveSummary(*self._make_columns(), speed_estimate_period=ESTIMATE_S)
        self._task = self._bar.add_task("train", total=total, completed=start_step, figures="starting", outlook="")
        if started_s is not None:
            self._bar.tasks[0].start_time = started_s
        self._last: collections.deque[StepSummary] = collections.deque(maxlen=BAR_STEPS)
        self.redraw()
        self._bar.live.start()
        console = self._bar.console
        console.push_render_hook(SynchronizedFrames())

    def set_total(self, total: int | None) -> None:
        """Change the number of steps in the run."""
        self._bar.tasks[0].total = total

    def step(self, summary: StepSummary) -> None:
        """Advance to the step."""
        self._last.append(summary)
        self._bar.update(self._task, completed=summary.step)
        self.redraw()

    def redraw(self) -> None:
        """Update the texts for the next frame."""
        if self._last:
            self._bar.update(self._task, figures=merge_summaries(self._last).text())

    def message(self, text: str) -> None:
        """Print a line above the bar."""
        with contextlib.suppress(OSError):
            self._bar.console.print(text, highlight=False, markup=False, soft_wrap=True)

    def close(self) -> None:
        """Leave the finished bar on the screen."""
        if self._bar.live.is_started:
            self._bar.console.pop_render_hook()
            with contextlib.suppress(OSError):
                self._bar.stop()

    def _make_columns(self) -> list[ProgressColumn]:
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeElapsedColumn, TimeRemainingColumn

        times = [TimeElapsedColumn(), TextColumn("<"), TimeRemainingColumn()]
        return [TextColumn("[bold]{task.description}"), BarColumn(bar_width=24), MofNCompleteColumn(), *times]


class SummaryBar(BarProgress):
    """The default bar, of at most three lines. It is erased at the end, where the last screen takes its place."""

    WRAPS = False

    def __init__(self, total: int | None, summary: LiveSummary, log: LoggedLines, *, start_step: int) -> None:
        self._summary = summary
        self._log = log
        super().__init__(total, start_step=start_step)

    def set_total(self, total: int | None) -> None:
        """Change the number of steps in the run."""
        super().set_total(total)
        self._log.set_total(total)

    def step(self, summary: StepSummary) -> None:
        """Advance to the step."""
        self._log.step(summary)
        self._summary.add_loss(summary.loss)
        super().step(summary)

    def redraw(self) -> None:
        """Update the texts for the next frame."""
        task = self._bar.tasks[0]
        out_of = f" of {task.total:.0f}" if task.total else ""
        left = f"{format_rough_time(task.time_remaining)} left" if task.time_remaining else ""
        self._bar.update(
            self._task,
            description=f"Step {task.completed:.0f}{out_of}",
            outlook="  ".join(filter(None, [left, self._summary.describe_loss()])),
            figures="\n".join(self._summary.lines()),
        )

    def close(self) -> None:
        """Erase the bar."""
        self._bar.update(self._task, visible=False)
        self._bar.live.transient = True
        super().close()

    def _make_columns(self) -> list[ProgressColumn]:
        from rich.progress import BarColumn, TextColumn

        return [TextColumn("[bold]{task.description}"), BarColumn(bar_width=20), TextColumn("{task.fields[outlook]}")]


def format_evaluation(record: EvalRecord) -> str:
    """Format an evaluation, for example 'step 40  validation loss 2.4012  (256 samples, 1.2 s)'."""
    names = {"loss": "validation loss", "bits_per_byte": "bits per byte", "token_accuracy": "token accuracy"}
    names["top5_accuracy"] = "top-5 accuracy"
    figures = "  ".join(f"{names.get(name, name)} {value:.4f}" for name, value in record.metrics.items())
    return f"step {record.step}  {figures}  ({record.samples} samples, {format_seconds(record.seconds)})"
