"""The `GradientSource` of a Trainer script, which runs `training_step` on this worker's share of a step.

It leaves the mean gradient of the share in `.grad`. The step (`trainer/loop/step.py`) then averages over the workers,
clips and updates. If only the libraries' code runs in the passes, the last backward pass of a synchronous step is
deferred to the exchange, which then overlaps with it.

Each worker's `_Report` on its passes shows whether all had the same plan, and whether dividing the step has affected
user code. If there is a problem, the workers remove its cause. They read the reports at one of three times:

| When                       | In which steps                                | A step with a problem        |
| -------------------------- | --------------------------------------------- | ---------------------------- |
| after the passes           | those whose user code is new or needs replays | starts its passes over       |
| after the exchange         | other synchronous steps                       | is discarded and repeated    |
| at the end of a later step | other local and hidden steps                  | is kept, with a warning      |
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn

from trainingkit.cluster.default_device import cpu_default_device, script_default_device
from trainingkit.compat import trainer as private
from trainingkit.compat.tensors import multiply
from trainingkit.core.errors import ConfigError, OutOfMemory, is_out_of_memory
from trainingkit.core.units import format_names
from trainingkit.device import reset_peak_allocated
from trainingkit.integrations.unchanged.batches import MicroBatch, is_same
from trainingkit.integrations.unchanged.early_checks import preview_first_batch
from trainingkit.integrations.unchanged.rollouts import Rollouts, is_online
from trainingkit.integrations.unchanged.samples import Part, Samples, read_samples
from trainingkit.integrations.unchanged.savings import Savings, install_savings
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.split_guard import OutputRecorder, RecordedPart, find_split_obstacle
from trainingkit.integrations.unchanged.splitting import Splitter
from trainingkit.integrations.unchanged.state import as_json, diverted_metrics, record_metrics
from trainingkit.integrations.unchanged.step_plan import BATCHES_DIFFER, StepPlan, StepPlanner
from trainingkit.integrations.unchanged.tool_counters import find_counters
from trainingkit.integrations.unchanged.user_state import short_name
from trainingkit.integrations.unchanged.worker_group import PendingGather, WorkerGroup
from trainingkit.trainer.balance.balancer import free_memory
from trainingkit.trainer.loop.accumulation import Accumulator, StartOver

HIDDEN_STATE = (
    "Warning: two equal passes gave different losses, so the script has a state that TrainingKit cannot restore. "
    "The checks on the first batch have advanced that state. `trainingkit launch` runs no such checks."
)
WAITS_FOR_REPLAY = (
    "Note: each step waits for two round trips, in which the workers verify that the script's own loss may be split."
)
OWN_COUNTERS = (
    "Note: each worker keeps its own {}, which the loss does not depend on. "
    "Counts in the tool's log may cover only that worker's samples."
)


class PartResult(NamedTuple):
    """What a part of micro-batch `number` adds to the Trainer's log.

    Attributes:
        fraction: Its fraction of the step's samples.
        loss: Its term of the step's loss.
        metrics: TRL's metrics, each with its weight.
        logs: The arguments of the calls of `Trainer.log` during its pass.
    """

    number: int
    fraction: float
    loss: float
    metrics: dict[str, Sequence[float]]
    logs: list[dict[str, Any]]


class _Report(NamedTuple):
    """What a worker tells the others about its passes, as JSON values.

    Attributes:
        results: Its `PartResult`s.
        splits: Each of its parts that is not a whole micro-batch, with the recorded calls of the model.
        obstacle: Why one of these micro-batches should not have been split, or "".
        changes: The paths of the script's variables that its passes have changed.
        variables: Their values, in a sequential step.
        is_sequential, digest, is_outdated: Those of its `StepPlan`.
    """

    results: list[Any]
    splits: list[Any]
    obstacle: str
    changes: list[str]
    variables: dict[str, str | None]
    is_sequential: bool
    digest: Any
    is_outdated: bool


class TrainerSource:
    """Computes the gradients of one Trainer.

    Args:
        savings: Those that a joining worker has checked before its admission, if any.
        on_own_gradient: Called in a local or hidden step when this worker's gradient is about to be used.

    Attributes:
        results: This worker's parts of the latest step.
        all_results: The parts of all workers, if this worker already knows them.
        late_report: What the other workers need for `review_late`, or None if the latest step is verified.
    """

    _accumulator: Accumulator
    _plan: StepPlan

    def __init__(
        self,
        trainer: Any,
        model: nn.Module,
        group: WorkerGroup,
        savings: Savings | None,
        on_own_gradient: Callable[[], None],
    ) -> None:
        self._on_own_gradient = on_own_gradient
        self._trainer = trainer
        self._group = group
        self._kit = group.kit
        self._pass = savings.script_pass if savings else ScriptPass(trainer, model, self._kit.local_model)
        self._splitter = Splitter(self._pass)
        self._planner = StepPlanner(self._pass, self._splitter, group)
        self._savings = savings
        self._batches: list[MicroBatch] = []
        self._pieces: list[Part] = []
        self._losses: list[tuple[float, Tensor]] = []
        self._recorders: list[tuple[Part, OutputRecorder]] = []
        self._pending_weight = 1.0
        self._deferred_loss: Tensor | None = None
        self._passes_s: float | None = None  # Their time so far, if the last backward pass is deferred.
        self._own_randomness = contextlib.ExitStack()
        self._remedy: Callable[[], object] | None = None
        self._has_backup = False
        self._has_checked_counters = False
        self._counter_notice = ""
        self._lost_variables: list[str] = []
        self._lost_places: list[str] = []
        self._step_began_s = time.perf_counter()
        self._passes_began_s = 0.0
        self.pace = self._planner.pace
        self.rollouts = Rollouts(trainer, group) if is_online(trainer) else None
        self.results: list[PartResult] = []
        self.all_results: list[PartResult] | None = None
        self.late_report: list[Any] | None = None
        self._reports: PendingGather | None = None

    def check_ahead(self, call: Mapping[str, Any]) -> None:
        """Run the checks of the first shared step now, so that a host that is still loading need not wait for them."""
        samples = preview_first_batch(self._pass, call)
        if samples is None:
            return
        with cpu_default_device():
            self._update_savings(samples)
            if self._kit.rank == 0:
                self._splitter.rule(samples)

    def submit(self, batches: list[MicroBatch]) -> None:
        """Set the micro-batches of the next step."""
        self._batches = batches
        self._has_backup = False
        self._step_began_s = time.perf_counter()
        self.results = []
        self.all_results = None
        self.late_report = None

    def plan(self, accumulator: Accumulator) -> None:
        """Generate any completions, update the savings, and divide the samples among the workers."""
        self._accumulator = accumulator
        accumulator.begin_external_passes()
        self._refuse_fp16_parameters()
        if not self._pass.model.training:  # TRL chooses its metrics by this mode, also on an idle worker.
            self._pass.model.train()
        with self._timed():
            batches = self._batches
            if self.rollouts is not None:
                prompts, _, differed = self._planner.agree(batches, None)
                if differed:
                    self._group.notify_once(BATCHES_DIFFER)
                with script_default_device():
                    batches = self.rollouts.prepare(prompts)
            micro_batches = read_samples(self._trainer, batches)
            self._pass.code.refresh()
            self._refuse_lost_state()
            self._pass.state.back_up()
            self._has_backup = True
            self._check_counters(micro_batches[0])
            self._update_savings(micro_batches[0])
            self._plan = self._planner.deal(micro_batches)
        if self._pass.is_repeatable is False:
            self._group.notify_once(HIDDEN_STATE)

    def micro_batches(self) -> list[Part]:
        """Begin this worker's passes, and return their parts."""
        self._pieces = self._planner.fit(self._plan)
        self.results = []
        self._losses = []
        self._recorders = []
        self._pending_weight = 1.0
        self._deferred_loss = None
        self._passes_s = None
        randomness = self._group.own_randomness((self._trainer.args.seed,), rotation=self._planner.rotation)
        self._own_randomness.enter_context(randomness)
        self._passes_began_s = time.perf_counter()
        return self._pieces

    def accumulate(self, part: Part) -> None:
        """Add a part's weighted gradient. The script calls backward itself, so the sum so far is rescaled instead."""
        self._kit.session.raise_if_interrupted()
        samples = self._plan.micro_batches[part.number]
        weight = samples.weight(part.rule, part.indices)
        try:
            if not part.indices:
                self._pass.update_batch_norm(samples.select(range(samples.size)))
                return
            batch = samples.select(part.indices)
            with self._observed(part, batch):
                if weight:
                    self._scale_gradients(self._pending_weight / weight)
                    self._pending_weight = weight
                    loss = self._pass.run(batch)
                else:  # A mean over no labels would be NaN.
                    loss = torch.zeros((), device=self._trainer.args.device)
        except Exception as error:
            if not is_out_of_memory(error):
                raise
            failure = str(error).partition("\n")[0] or type(error).__name__
            self._start_over(partial(self._reduce_memory, samples, part, failure))
        self._losses.append((weight, loss))
        self._end_substep(part)

    def finish(self) -> bool:
        """Verify the passes, and turn their summed gradient into the mean over this worker's share."""
        plan = self._plan
        scaler = self._trainer.accelerator.scaler
        loss_scale = 1.0 if scaler is None else scaler.get_scale()
        self._trainer.accelerator.sync_gradients = True
        self._end_other_substeps()
        self._read_losses()
        self._own_randomness.close()
        samples = sum(len(part.indices) for part in plan.parts)
        tokens = self._count_tokens()
        passes_s = time.perf_counter() - self._passes_began_s
        if self._deferred_loss is not None:
            self._passes_s = passes_s
        elif not self._group.is_alone:
            self.pace.record(passes_s, tokens)
        if scaler is not None:
            self._adapt_loss_scale(scaler, loss_scale)
        if plan.is_guarded or plan.digest is not None:
            with self._timed():
                self._report_passes()
        share = max(1, samples) / sum(each.size for each in plan.micro_batches)
        factor = self._pending_weight / share / loss_scale
        self._scale_gradients(factor)
        if self._deferred_loss is not None:
            self._accumulator.totals.deferred_loss = self._deferred_loss * factor
            self._deferred_loss = None
        if self._splitter.has_batch_norm and self._group.is_synchronous:
            self._accumulator.buffers.align()
        finite = [each.loss for each in self.results if math.isfinite(each.loss)]
        has_only_bad_losses = bool(self.results) and not finite
        loss = math.nan if has_only_bad_losses else sum(finite) / share
        self._accumulator.add_mean(loss, float(samples), tokens, in_fp16=self._trainer.args.fp16)
        self._accumulator.totals.flops = self._count_flops()
        if self._accumulator.kind.is_hidden:  # It sends the gradient as it is before clipping.
            self._on_own_gradient()
        return True

    def _count_tokens(self) -> int:
        return sum(self._plan.micro_batches[part.number].cost(part.indices) for part in self._plan.parts)

    def _count_flops(self) -> float:
        """Return the model FLOPs of this worker's samples, or NaN if they are unknown."""
        counter = self._kit.loop.state.flops
        if counter is None:
            return math.nan
        flops = 0.0
        for part in self._plan.parts:
            samples = self._plan.micro_batches[part.number]
            rows = counter.count_rows(samples.batch.inputs)
            if rows is None or len(rows) != samples.size:
                return math.nan
            flops += sum(rows[index] for index in part.indices)
        return flops

    def confirm(self, grad_norm: float) -> bool:
        """Return whether the step may be applied, given the reports that were sent beside its exchange."""
        if not (self._group.is_synchronous or self._accumulator.kind.is_hidden):
            self._on_own_gradient()
        if self._passes_s is not None and not self._accumulator.totals.memory_error:
            self.pace.record(self._passes_s + self._accumulator.backward_s, self._count_tokens())
        is_valid = self._reports is None or self._accept(self._reports.values())
        if math.isfinite(grad_norm) or not self._accumulator.can_exchange_in_backward:
            return is_valid
        lacked_memory = self._recover_deferred_pass()
        return is_valid and not lacked_memory

    def _recover_deferred_pass(self) -> bool:
        """Return whether any worker has sent NaN for lack of memory, and shrink its passes. All workers call it."""
        failure = self._accumulator.totals.memory_error
        if not any(self._group.gather(bool(failure))):
            return False
        self._planner.require_agreement()
        if failure:
            part = self._pieces[-1]
            self._reduce_memory(self._plan.micro_batches[part.number], part, failure)
        return True

    def review_late(self, rows: Sequence[Any], step: int) -> None:
        """Verify a step that is already applied, given each worker's `late_report`. All workers call it."""
        if problem := self._find_problem([_Report._make(row) for row in rows]):
            self._group.notify_once(
                f"Warning: step {step} was divided among the workers, although {problem}. A local or hidden step "
                "cannot be repeated, so it differs from the script's own. From now on, the workers prevent that."
            )

    def adopt_paces(self, paces: Sequence[Any]) -> None:
        """Deal the next steps by each worker's `Pace.report`. All workers call it with the same values."""
        self._planner.paces = paces

    def recover(self) -> None:
        """Undo the passes, and remove the reason for starting over."""
        self._own_randomness.close()
        self.roll_back()
        if self._remedy is not None:
            self._remedy()

    def release(self) -> None:
        """Return to the random sequence that all workers share."""
        self._own_randomness.close()
        self._remedy = None
        self._deferred_loss = None
        self._reports = None
        self._recorders = []

    def clear_gradients(self) -> None:
        """Set all gradients to None, including those of parameters that the optimizer does not hold."""
        self._pass.clear_gradients()

    def roll_back(self) -> None:
        """Undo what the passes of an uncommitted step have done to the gradients and to the script's variables."""
        self._pass.clear_gradients()
        if self._has_backup:
            self._pass.state.restore()

    def record(self, results: Sequence[PartResult], steps_since_log: int) -> None:
        """Give the Trainer each micro-batch's loss, metrics and log entries. A lost worker's loss is extrapolated."""
        trainer = self._trainer
        running = private.running_loss(trainer)
        if not results:
            running += running / max(1, steps_since_log)
        known_fraction = math.fsum(each.fraction for each in results)
        for number in sorted({each.number for each in results}):
            parts = [each for each in results if each.number == number]
            loss = sum(each.loss for each in parts) / known_fraction
            if math.isfinite(loss) or not trainer.args.logging_nan_inf_filter:
                running += loss
            else:  # This is the Trainer's own substitute.
                running += running / (1 + steps_since_log)
            record_metrics(trainer, [each.metrics for each in parts])
            for entry in (entry for each in parts for entry in each.logs):
                trainer.log(entry)
        if self.rollouts is not None:
            private.pending_metrics(trainer)["step_time"].append(time.perf_counter() - self._step_began_s)

    def state_dict(self) -> dict[str, Any]:
        """Return the script's variables that have changed during training, and the places that run its code."""
        self._pass.code.refresh()
        return {"variables": self._pass.state.state_dict(), "places": list(self._pass.code.places)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Continue from the variables of a snapshot or another worker, and forget the step in progress."""
        self.submit([])
        if self.rollouts is not None:
            self.rollouts.end_step(is_current=False)
        self._lost_variables = self._pass.state.load_state_dict(state_dict.get("variables", {}))
        self._lost_places = state_dict.get("places", [])

    def close(self) -> None:
        """Restore the model."""
        if self._savings is not None:
            self._savings.close()

    def _start_over(self, remedy: Callable[[], object] | None) -> NoReturn:
        self._remedy = remedy
        raise StartOver

    @contextlib.contextmanager
    def _timed(self) -> Iterator[None]:
        """Time a block as part of the forward pass, apart from its waits for other workers."""
        clock = self._accumulator.clock
        waited_s = self._group.waited_s
        with clock.phase("forward"):
            yield
        clock.move("forward", "stall", self._group.waited_s - waited_s)

    @contextlib.contextmanager
    def _observed(self, part: Part, batch: MicroBatch) -> Iterator[None]:
        """Time a pass, and add what it logs to `results`. Only a committed step may reach the Trainer's log."""
        trainer = self._trainer
        micro_batches = self._plan.micro_batches
        samples = micro_batches[part.number]
        logs: list[dict[str, Any]] = []
        trainer.accelerator.sync_gradients = part.number == len(micro_batches) - 1
        backward = self._accumulator.clock.nested("forward", "backward")(trainer.accelerator.backward)
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._timed())
            if self._defers_backward(part):
                backward = partial(self._defer_backward, backward)
            else:
                stack.enter_context(self._accumulator.external_backward())
            stack.enter_context(private.replaced(trainer.accelerator, "backward", backward))
            metrics = stack.enter_context(diverted_metrics(trainer))
            if self._plan.is_guarded:
                stack.enter_context(private.replaced(trainer, "log", partial(_defer_log, logs)))
            if self._plan.is_guarded and len(part.indices) < samples.size:
                has_user_loss = bool(self._pass.code.loss)
                recorder = OutputRecorder(trainer.model, batch.inputs, len(part.indices), has_user_loss=has_user_loss)
                stack.enter_context(recorder.watching())
                self._recorders.append((part, recorder))
            yield
        metrics.pop("step_time", None)
        weighted: Any = {name: (value, samples.metric_weight(name, part.indices)) for name, value in metrics.items()}
        fraction = len(part.indices) / sum(each.size for each in micro_batches)
        self.results.append(PartResult(part.number, fraction, math.nan, weighted, logs))

    def _defers_backward(self, part: Part) -> bool:
        """Return whether a part's backward pass is left to the exchange, after whose start nothing can start over."""
        if part is not self._pieces[-1] or self._group.is_alone or not self._group.is_synchronous:
            return False
        if self._splitter.has_batch_norm:  # `finish` overwrites the statistics, which the graph has saved.
            return False
        if self._plan.is_guarded:  # Its report must cover backward, and is sent before the exchange.
            return False
        return self._accumulator.can_exchange_in_backward and self._pass.may_defer_backward

    def _defer_backward(self, backward: Callable[[Tensor], None], loss: Tensor) -> None:
        if loss.requires_grad and loss.dtype == torch.float32:
            self._deferred_loss = loss
            return
        # A loss in 16 bits would round this worker's weight, and one without a graph gets the plain script's error.
        with self._accumulator.external_backward():
            backward(loss)

    def _end_substep(self, part: Part) -> None:
        """Call the callbacks after this worker's last part of a micro-batch, unless that ends the step."""
        parts_of_batch = [each for each in self._pieces if each.number == part.number]
        if part is parts_of_batch[-1] and part.number < len(self._plan.micro_batches) - 1:
            self._call_substep_callbacks()

    def _end_other_substeps(self) -> None:
        """Call callbacks that may control the Trainer for the micro-batches that only other workers have computed.

        The workers follow the first one's `control`, so it must not miss a request, whatever its share is.
        """
        may_control = any(name.startswith("should_") for name in self._pass.state.names)
        if self._plan.is_sequential or not (may_control and self._pass.code.substep_callbacks):
            return
        computed = {part.number for part in self._pieces if part.indices}
        for number in range(len(self._plan.micro_batches) - 1):
            if number not in computed:
                self._call_substep_callbacks()

    def _call_substep_callbacks(self) -> None:
        trainer = self._trainer
        with script_default_device():
            trainer.control = trainer.callback_handler.on_substep_end(trainer.args, trainer.state, trainer.control)

    def _read_losses(self) -> None:
        """Fill in the losses of `results`, with a single wait for the device."""
        if not self._losses:
            return
        weights, tensors = zip(*self._losses, strict=True)
        losses = torch.stack(tensors).flatten().tolist()
        self.results = [
            result._replace(loss=weight * loss)
            for result, weight, loss in zip(self.results, weights, losses, strict=True)
        ]

    def _report_passes(self) -> None:
        """Send this worker's report, or keep it for the end of the step. All workers call it."""
        plan = self._plan
        group = self._group
        changes = self._pass.state.find_changes()
        has_other_results = bool(changes) or any(result.logs for result in self.results)
        assert self._savings is not None
        if plan.is_guarded and not self._savings.verify_step(has_other_results=has_other_results):
            self._start_over(self._announce_savings)
        report = self._make_report(changes)
        is_derived = plan.digest is not None
        if is_derived and group.is_synchronous:
            self._reports = group.start_gather(list(report), topic="passes")
        elif is_derived and not plan.replays_loss:
            # Only a lack of memory can have split the script's own loss, so this worker has all the parts.
            obstacle = report.obstacle or self._replay_loss([report])
            splits = [[part, []] for part, _ in report.splits]
            self.late_report = list(report._replace(results=[], splits=splits, obstacle=obstacle, variables={}))
        else:
            if is_derived:
                group.notify_once(WAITS_FOR_REPLAY)
            if not self._accept(self._gather_reports(report)):
                self._start_over(self._deal_again)

    def _gather_reports(self, report: _Report) -> list[Any]:
        if self._plan.digest is None:  # Its variables may be large, and must not enlarge all later messages.
            return self._group.gather(list(report))
        return self._group.start_gather(list(report), topic="passes").values()

    def _make_report(self, changes: list[str]) -> _Report:
        plan = self._plan
        splits = [[[part.number, list(part.indices), part.rule], each.calls] for part, each in self._recorders]
        obstacle = max((each.obstacle for _, each in self._recorders), default="")
        if splits and any(each.logs for each in self.results):
            obstacle = "the script logs values for each of them"
        shares_variables = self._kit.rank == 0 and plan.is_sequential and not self._group.is_alone
        variables = self._pass.state.state_dict() if shares_variables else {}
        results = list(map(list, self.results))
        return _Report(results, splits, obstacle, changes, variables, plan.is_sequential, plan.digest, plan.is_outdated)

    def _accept(self, rows: Sequence[Any]) -> bool:
        """Adopt the workers' results and return True, unless their reports show a problem. All workers call it."""
        reports = [_Report._make(row) for row in rows]
        if self._find_problem(reports):
            return False
        if self._kit.rank > 0 and reports[0].variables:
            self._lost_variables = self._pass.state.load_state_dict(reports[0].variables)
        self.all_results = [PartResult(*result) for report in reports for result in report.results]
        return True

    def _find_problem(self, reports: Sequence[_Report]) -> str:
        """Return why a step does not have the script's result, or "", and make the next plans avoid that."""
        first = reports[0]
        is_derived = first.digest is not None
        is_split = any(report.splits for report in reports)
        if is_derived and not all(is_same(report.digest, first.digest) for report in reports):
            self._planner.require_agreement(always=True)
            return "their batches or hooks differed"
        changed = [path for report in reports for path in report.changes]
        if changed or any(report.is_outdated for report in reports):
            self._planner.require_agreement()
        if changed:
            self._splitter.record_change(changed[0])
            if is_split or not (first.is_sequential or self._group.is_alone):
                self._planner.require_agreement(always=is_derived)
                return f"its passes changed the script's `{short_name(changed[0])}`"
        if obstacle := self._find_split_obstacle(reports):
            self._splitter.keep_whole(obstacle)
            self._planner.require_agreement()
            return f"its micro-batches had to stay whole: {obstacle}"
        return ""

    def _find_split_obstacle(self, reports: Sequence[_Report]) -> str:
        obstacle = max(report.obstacle for report in reports)
        if obstacle or not any(calls for report in reports for _, calls in report.splits):
            return obstacle
        # Only the first worker judges, because other hardware could round a close case differently.
        return self._group.gather(self._replay_loss(reports) if self._kit.rank == 0 else "")[0]

    def _replay_loss(self, reports: Sequence[_Report]) -> str:
        """Return why the recorded parts do not give the result of their micro-batches, or ""."""
        recorded = [RecordedPart(Part(*part), calls) for report in reports for part, calls in report.splits if calls]
        for number in sorted({record.part.number for record in recorded}):
            parts = [record for record in recorded if record.part.number == number]
            if obstacle := find_split_obstacle(self._pass, self._plan.micro_batches[number], parts):
                return obstacle
        return ""

    def _deal_again(self) -> None:
        self._plan = self._planner.deal(self._plan.micro_batches)

    def _check_counters(self, samples: Samples) -> None:
        """Accept a tool's counters once. A worker that accepts none reports their changes, which is always safe."""
        if not self._has_checked_counters:
            self._has_checked_counters = True
            paths = find_counters(self._pass, samples)
            self._pass.state.accept_counters(paths)
            if paths:
                names = [f"`{short_name(path)}`" for path in paths]
                self._counter_notice = OWN_COUNTERS.format(format_names(names, 3))
        if self._counter_notice and not self._group.is_alone:
            self._group.notify_once(self._counter_notice)

    def _update_savings(self, samples: Samples) -> None:
        if self._savings is None:
            self._savings = install_savings(self._pass, samples, self._kit.config, self._kit.session)
        self._savings.follow_user_code()
        self._announce_savings()

    def _announce_savings(self) -> None:
        assert self._savings is not None
        for line in self._savings.describe():
            self._group.notify_once(line)

    def _reduce_memory(self, samples: Samples, part: Part, failure: str) -> None:
        free_memory(self._kit.device)
        reset_peak_allocated(self._kit.device)  # The peak of the failed pass would turn joining hosts away.
        if self._savings is not None and self._savings.reduce_memory():
            self._announce_savings()
            return
        try:
            self._planner.shrink(samples, part, failure)
        except OutOfMemory:
            if self._savings is None or not self._savings.give_up("a step ran out of memory"):
                raise
            self._announce_savings()  # The last attempt needs exactly the memory of the plain run.

    def _scale_gradients(self, factor: float) -> None:
        if factor != 1.0:
            gradients = self._pass.gradients
            multiply(gradients, [factor] * len(gradients))

    def _adapt_loss_scale(self, scaler: Any, loss_scale: float) -> None:
        """Adapt this worker's own fp16 loss scale, and start over if its gradient has overflowed."""
        gradients = self._pass.gradients
        if not gradients or not all(math.isfinite(each.loss) for each in self.results):
            return
        if loss_scale > 1 and not torch.nn.utils.get_total_norm(gradients).isfinite():
            scaler.update(loss_scale * scaler.get_backoff_factor())
            self._start_over(None)
        if (self._kit.step_number + 1) % scaler.get_growth_interval() == 0:
            scaler.update(loss_scale * scaler.get_growth_factor())

    def _refuse_lost_state(self) -> None:
        """Raise if a resume or a change of the first host has lost one of the script's variables or hooks."""
        self._lost_places = [each for each in self._lost_places if each not in self._pass.code.places]
        if self._kit.rank > 0:  # While something cannot be shared, only the first worker computes.
            return
        names = [f"`{short_name(path)}`" for path in self._lost_variables]
        names += [f"the hook or patch in {place}" for place in self._lost_places]
        for name in names:
            problem = f"a resume or a change of the first host does not restore {name}"
            if not self._kit.config.script.allow_lost_state:
                raise ConfigError(
                    f"The run cannot continue exactly, because {problem}.",
                    field="script.allow_lost_state",
                    next_step="To continue without it, resume with --set script.allow_lost_state=true.",
                )
            self._group.notify_once(f"Warning: {problem}.")

    def _refuse_fp16_parameters(self) -> None:
        """Raise where PyTorch's `GradScaler` would, whose unscaling this class replaces."""
        scaler = self._trainer.accelerator.scaler
        if scaler is None or not scaler.is_enabled():
            return
        optimized = [each for group in self._kit.optimizer.param_groups for each in group["params"]]
        if [each for each in optimized if each.requires_grad and each.dtype == torch.float16]:
            raise ConfigError(
                "Parameters in fp16 cannot be trained with fp16=True, because PyTorch cannot unscale FP16 gradients.",
                field="fp16",
                found="trainable parameters in fp16",
                expected="trainable parameters in fp32",
                next_step="Load the model with dtype=torch.float32. fp16=True already computes in half precision.",
            )


def _defer_log(entries: list[dict[str, Any]], logs: dict[str, Any], *_args: Any, **_kwargs: Any) -> None:
    entries.append(as_json(logs))
