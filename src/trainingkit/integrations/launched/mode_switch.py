"""Give a launched script hidden or local steps, once its first steps have shown that it permits them.

The model starts with synchronous steps, because its optimizers do not exist yet when DDP wraps it. It returns to them
if the loop later does something that the other mode cannot follow.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.cluster.groups import new_group
from trainingkit.cluster.messages import all_gather_json
from trainingkit.cluster.transfer import combined_digest, tensor_digest
from trainingkit.compat.checkpoint import is_initializing_optimizer
from trainingkit.compat.ddp import ddp_process_group, is_under_join
from trainingkit.core.errors import PeerLost
from trainingkit.device import is_gpu, peak_allocated_bytes, reserved_bytes, unreserved_bytes
from trainingkit.integrations.launched.lockstep import LockstepHooks
from trainingkit.integrations.launched.loop_watch import LoopWatch
from trainingkit.optim.trial_step import wraps_another_optimizer
from trainingkit.sync.alignment import align_model, same_on_all_ranks
from trainingkit.sync.auto.auto_policy import AutoPolicy
from trainingkit.sync.every import EverySpec, Hidden, parse_every
from trainingkit.sync.hooks import before_update_hook, call_uncompiled, keep_with_model, weak_hook
from trainingkit.sync.local_steps.merge_optimizers import merge_optimizer_states, optimizer_parameters
from trainingkit.sync.loop_traits import Steps, Trait, find_obstacle
from trainingkit.sync.parameters import trainable_parameters
from trainingkit.sync.script.steps import StepListener
from trainingkit.sync.synchronizer import NO_LOCAL_STEPS, Synchronizer
from trainingkit.sync.used_parameters import keeping_used_parameters_local

ATTRIBUTE = "launched_mode_switch"
WAITS_BECAUSE = "Note: Every step waits for its gradient exchange, because "
MAX_REVIEW_AGE = 100
"""If "auto" chooses local steps this many steps after the loop was watched, it is watched again first."""


class ModeSwitch(StepListener):
    """Watches one model's loop, and starts and ends the mode of `--codec` or "auto". All ranks must construct it.

    Args:
        spec: The settings of local steps, or None for hidden steps and for "auto".
        notify: Prints a line for the user.
    """

    def __init__(
        self, sync: Synchronizer, spec: EverySpec | None, timeout_s: float, notify: Callable[[str], None]
    ) -> None:
        self._sync = sync
        self._spec = spec
        self._notify = notify
        self._ddp = sync.gradients.ddp
        self._policy = sync.policy if isinstance(sync.policy, AutoPolicy) else None
        self._steps = Steps.HIDDEN if spec is None and self._policy is None else Steps.LOCAL
        self._is_permitted = False
        self._passes_per_step = 1
        self._reviewed_step = 0
        self._unaligned: Optimizer | None = None
        self._optimizers: list[Optimizer] = []  # The synchronizer and the correction share this list.
        ranks = dist.get_process_group_ranks(ddp_process_group(self._ddp))
        self._group = new_group(ranks, timeout_s)
        self._correction_group = new_group(ranks, timeout_s) if self._steps is Steps.LOCAL else None
        self._watch: LoopWatch | None = LoopWatch(sync.gradients)
        self._lockstep: LockstepHooks | None = None
        self._stepping: Optimizer | None = None
        self._trains_in_eval_mode = False
        self._while_active = contextlib.ExitStack()
        self._pre_hook = register_optimizer_step_pre_hook(before_update_hook(weak_hook(self._on_update)))
        sync.gradients.step_tracker.add(self, self._ddp, prepend=True)
        # If the script wraps the module again, `close` must run on all ranks, whenever each has freed the old wrapper.
        keep_with_model(self._ddp.module, ATTRIBUTE, self)

    @property
    def passes_per_step(self) -> int:
        """The number of backward passes in a step that plain DDP would synchronize."""
        return self._passes_per_step

    def before_forward(self, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        """Prepare a forward pass with gradients, unless it is an evaluation."""
        if self._is_training:
            call_uncompiled(self._before_training_forward)

    @contextlib.contextmanager
    def backward(self) -> Iterator[None]:
        """Wrap a backward pass, so that the shared weights return after it even under `no_sync`."""
        own_weights = self._lockstep if self._sync.hidden is None else self._sync.hidden.trial
        if own_weights is None or not self._is_training:
            yield
            return
        own_weights.load()  # Another backward pass may have run since this model's forward pass.
        yield
        own_weights.unload()

    def before_step(self, optimizer: Optimizer) -> None:
        """Note which of the model's optimizers is stepping. The steps of an optimizer inside it do not count."""
        call_uncompiled(partial(self._enter_step, optimizer))

    def after_step(self, optimizer: Optimizer) -> None:
        """Finish a step of one of the model's optimizers."""
        if optimizer is self._stepping:
            call_uncompiled(partial(self._after_update, optimizer))

    def wait(self) -> None:
        """Wait for the messages in flight before this process closes its connections, which others may still need."""
        with contextlib.suppress(PeerLost, RuntimeError):  # A rank that has finished first does not wait in turn.
            self._sync.rest()
        if self._sync.local is not None:
            every = self._sync.local.spec.every
            self._notify(
                f"Note: The final weights lack the progress of up to {every.steps + every.lag - 1} local steps, "
                'because `launch` cannot know which step is the last. To keep every step, use --codec "all|int4".'
            )

    def close(self) -> None:
        """Return to synchronous steps, and remove the hooks. All ranks must call this."""
        self._stop_watching()
        self._end_mode()
        self._pre_hook.remove()
        vars(self._ddp.module).pop(ATTRIBUTE, None)
        self._sync.gradients.step_tracker.remove(self)

    @cpu_default_device()
    def _before_training_forward(self) -> None:
        if self._watch is not None:
            self._watch.check_weights()
        if self._is_active:
            self._check_loop()
        if self._lockstep is not None:
            self._lockstep.load()

    @property
    def _is_active(self) -> bool:
        return self._lockstep is not None or self._sync.hidden is not None

    @property
    def _is_training(self) -> bool:
        return self._ddp.module.training or self._trains_in_eval_mode

    def _check_loop(self) -> None:
        """End the mode if the loop has changed in a way that it cannot follow."""
        if is_under_join(self._ddp):
            self._stay_synchronous({Trait.USES_JOIN})
        elif self._lockstep is not None and self._lockstep.have_ranks_disagreed:
            self._stay_synchronous({Trait.UNEQUAL_STEPS})
        elif self._sync.find_unfrozen():
            self._watch_again()
        elif self._policy is not None and not self._policy.level.local_steps:
            self._end_mode()

    def _enter_step(self, optimizer: Optimizer) -> None:
        is_own = not self._sync.gradients.names.keys().isdisjoint(optimizer_parameters(optimizer))
        if self._stepping is None and is_own and not is_initializing_optimizer():
            self._stepping = optimizer

    def _on_update(self, optimizer: Optimizer) -> None:
        if optimizer is self._stepping:
            call_uncompiled(partial(self._before_update, optimizer))

    @cpu_default_device()
    def _before_update(self, optimizer: Optimizer) -> None:
        self._trains_in_eval_mode = not self._ddp.module.training
        if self._watch is not None:
            self._watch.before_update()
            if self._steps is Steps.LOCAL and optimizer not in self._watch.optimizers:
                self._align_resumed_state(optimizer)
        elif self._lockstep is not None:
            self._lockstep.before_update(optimizer)
        elif self._is_permitted and optimizer not in self._optimizers:
            self._watch_again()

    @cpu_default_device()
    def _after_update(self, optimizer: Optimizer) -> None:
        self._stepping = None
        if self._watch is not None:
            self._watch.record_step(optimizer)
            if optimizer is self._unaligned:
                self._align_after_step(optimizer, self._watch)
            if is_under_join(self._ddp):  # The ranks may never reach the same step.
                self._stay_synchronous({Trait.USES_JOIN})
            elif self._watch.is_complete:
                self._decide(self._watch)
        elif self._lockstep is not None:
            if optimizer not in self._optimizers:
                self._adopt_optimizer(optimizer)
            self._lockstep.after_update(ends_step=optimizer is self._optimizers[-1])
        elif self._is_permitted and optimizer is self._optimizers[-1]:
            self._follow_policy()

    def _decide(self, watch: LoopWatch) -> None:
        """Start the mode, unless any rank has seen a trait that rules it out."""
        self._stop_watching()
        own = watch.traits()
        if self._policy is not None and not _has_room_for_copy(trainable_parameters(self._ddp.module)):
            own.add(Trait.LACKS_MEMORY)
        reports = all_gather_json([trait.name for trait in own], self._group)
        traits = {Trait[name] for report in reports for name in report}
        if find_obstacle(traits, self._steps):
            self._stay_synchronous(traits)
            return
        self._optimizers[:] = watch.optimizers
        self._is_permitted = True
        self._reviewed_step = self._sync.exchanges
        self._passes_per_step = min(watch.exchanges_per_step)
        self._sync.gradients.commit_open_step()
        if self._policy is None:
            self._start_mode(self._spec)
            return
        self._policy.review_loop(self._sync.exchanges, "")
        self._follow_policy()

    def _follow_policy(self) -> None:
        """Start local steps if "auto" has chosen them. The synchronizer follows later changes of their period."""
        if self._policy is None or not self._policy.level.local_steps:
            return
        if is_under_join(self._ddp):  # Some ranks may not get here, so nothing may change.
            self._notify(f"{WAITS_BECAUSE}{Trait.USES_JOIN.clause}.")
            return
        if self._sync.exchanges > self._reviewed_step + MAX_REVIEW_AGE:
            self._watch_again()
            return
        self._sync.gradients.commit_open_step()
        level = self._policy.at(self._sync.exchanges)
        if level.local_steps:
            self._start_mode(parse_every(str(level)))

    def _start_mode(self, spec: EverySpec | None) -> None:
        self._sync.bind_optimizers(self._optimizers, self._correction_group)
        self._while_active.enter_context(keeping_used_parameters_local(self._ddp))
        if spec is None:
            self._sync.allow_hiding(self._group, Hidden())
            self._sync.follow_script(None)
            self._notify("Gradients are now exchanged during the next step, so the model is one update behind.")
            return
        mode = self._sync.start_local_steps(spec)
        self._lockstep = LockstepHooks(self._sync, mode, self._group, self._passes_per_step)
        behind = f"{spec.every.steps + spec.every.lag - 1} steps" if self._policy is None else "one period"
        self._notify(
            f"The ranks now take local steps with {spec}. The script evaluates and saves their shared weights, "
            f'which are up to {behind} behind. To keep every step, use --codec "all|int4".'
        )

    def _adopt_optimizer(self, new: Optimizer) -> None:
        """Add an optimizer that the script has created during local steps, and forget those that it replaces."""
        parameters = set(optimizer_parameters(new))
        kept = [old for old in self._optimizers if not parameters.issuperset(optimizer_parameters(old))]
        self._optimizers[:] = [*kept, new]
        if self._sync.local is not None and self._sync.local.correction is not None:
            self._sync.local.correction.install()

    def _align_resumed_state(self, optimizer: Optimizer) -> None:
        """Merge optimizer states that each rank has saved during local steps. Synchronous steps need equal ones."""
        if is_under_join(self._ddp) or wraps_another_optimizer(optimizer):
            return
        parameters = optimizer_parameters(optimizer)
        states = [optimizer.state.get(parameter) or {} for parameter in parameters]
        tensors = [value for state in states for value in state.values() if isinstance(value, torch.Tensor)]
        if same_on_all_ranks(combined_digest(map(tensor_digest, tensors)), self._group):
            return
        names = [self._sync.gradients.names.get(parameter) for parameter in parameters]
        if any(theirs != names for theirs in all_gather_json(names, self._group)):
            return  # The script divides the parameters among the ranks.
        if type(optimizer).__module__.startswith("torch.optim."):
            merge_optimizer_states(optimizer, self._group, torch.device("cpu"))
        else:
            self._unaligned = optimizer

    def _align_after_step(self, optimizer: Optimizer, watch: LoopWatch) -> None:
        """Merge an unknown optimizer's states and its first update, unless that step has shown it to be sharded."""
        self._unaligned = None
        if not any(all_gather_json(Trait.OPTIMIZER_COMMUNICATES in watch.traits(), self._group)):
            merge_optimizer_states(optimizer, self._group, torch.device("cpu"))
            align_model(self._ddp.module, self._group, buffers=False)
            watch.record_weights()

    def _stay_synchronous(self, traits: Collection[Trait]) -> None:
        self._stop_watching()
        self._end_mode()
        self._is_permitted = False
        obstacle = find_obstacle(traits, self._steps)
        # Under `join`, some ranks may not get here, so the level must not change.
        if self._policy is None or Trait.USES_JOIN in traits:
            self._notify(f"{WAITS_BECAUSE}{obstacle}.")
        else:
            self._policy.review_loop(self._sync.exchanges, NO_LOCAL_STEPS + obstacle)

    def _watch_again(self) -> None:
        self._end_mode()
        self._is_permitted = False
        self._watch = LoopWatch(self._sync.gradients)

    def _stop_watching(self) -> None:
        if self._watch is not None:
            self._watch.close()
            self._watch = None

    def _end_mode(self) -> None:
        self._while_active.close()
        if self._sync.hidden is not None:
            self._sync.end_hiding()
        if self._lockstep is not None:
            self._lockstep.end()
            self._lockstep = None


def _has_room_for_copy(parameters: Sequence[nn.Parameter]) -> bool:
    """Return whether a GPU can hold these parameters once more beside the peak so far, with as much to spare."""
    device = parameters[0].device
    if not is_gpu(device):
        return True
    spare_bytes = reserved_bytes(device) + unreserved_bytes(device) - peak_allocated_bytes(device)
    return spare_bytes >= 2 * sum(parameter.nbytes for parameter in parameters)
