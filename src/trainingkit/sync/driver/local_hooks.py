"""Run local steps inside a user's training loop, without calls from that loop.

`sync.script` detects taken and skipped steps, `ReplacementDetector` detects loaded checkpoints, and `GlobalStateDict`
puts the global model into saved ones. In `settle`, a rank that has run out of batches keeps joining the others' rounds.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.compat.ddp import ignored_names
from trainingkit.compat.tensors import local_tensor
from trainingkit.core.logging import LOG
from trainingkit.sync.alignment import align_tensors, persistent_buffers
from trainingkit.sync.contract import SyncStats
from trainingkit.sync.control import detect_lost_peers
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.fragment import Fragment, named_parameters
from trainingkit.sync.local_steps.rounds import Rounds, StatusExchange
from trainingkit.sync.modes import Mode
from trainingkit.sync.modes.local import LocalMode
from trainingkit.sync.script.steps import ScriptModel, StepCounter
from trainingkit.sync.script.waits import counts_as_wait
from trainingkit.sync.script.writes import same_bits, sample_view

REPLACED_FACTOR = 10.0
"""A parameter counts as replaced if it moved this many times further than in its largest optimizer step."""

FIRST_STEP_NOTICE = (
    "Ranks now take local steps and synchronize every %d steps. After the last step, call sync.settle() "
    "on all ranks to merge their models. Until then, model.state_dict() returns the "
    "global model of the last sync round."
)


class LocalHooks(Mode):
    """Drives a `LocalMode` from the steps that it detects in a script, and serves the script's own calls.

    Args:
        group: A dedicated Gloo group with one rank per replica, or None for a single replica.
        weight: Returns this rank's weight in the current step.
    """

    def __init__(
        self, mode: LocalMode, model: ScriptModel, group: dist.ProcessGroup | None, weight: Callable[[], float]
    ) -> None:
        assert model.optimizer is not None
        (optimizer,) = mode.optimizers  # For a sharded model, its parameters are the local shards.
        rounds = mode.schedule
        self._model = model
        self._mode = mode
        self._rounds = rounds
        self._weight = weight
        self._status_exchange = rounds.status_exchange = StatusExchange(group) if group is not None else None
        self._detector = ReplacementDetector(named_parameters(rounds.fragments), optimizer)
        self._global_state = GlobalStateDict(model, rounds, self._detector)
        self._handles = [
            model.optimizer.register_step_pre_hook(self._before_step),
            model.optimizer.register_step_post_hook(self._after_step),
        ]
        self.steps = StepCounter(model, self._on_step_end)

    def end_step(self, *, taken: bool, weight: float = 0.0) -> SyncStats:
        """Return the cost of the latest step. The hooks end taken steps, but a script may report a skipped one."""
        if not taken:
            self.steps.skip()
        return self._mode.last_stats

    @cpu_default_device()
    def settle(self) -> bool:
        """Merge the ranks' models like `LocalMode.settle`, after waiting for those that have more batches.

        The ranks also get rank 0's buffers, unless DDP's buffer broadcast is off.
        """
        if self._mode.detached:
            return False
        self._pause()
        self._join_remaining_rounds()
        merged = self._mode.settle()
        module = self._mode.module
        if not isinstance(module, DistributedDataParallel) or module.broadcast_buffers:
            self._align_buffers()
        self.record_weights()
        return merged

    def rest(self) -> None:
        """Wait for the sync rounds in flight."""
        self._mode.rest()

    @contextlib.contextmanager
    def global_weights(self) -> Iterator[None]:
        """Temporarily replace this rank's weights with the global model's."""
        if not self._mode.detached:
            self._pause()
        with self._mode.global_weights():
            yield

    def stats(self) -> dict[str, Any]:
        """Return the mode's settings and totals, including the bytes of status messages and replaced weights."""
        stats = self._mode.stats()
        if self._status_exchange is not None:
            stats["sent_bytes"] += self._status_exchange.sent_bytes
        return stats

    def state_views(self) -> dict[str, Any]:
        """Return the mode's state, and the number of skipped steps that it has not counted yet."""
        state = self._mode.state_views()
        if self.steps.unreported:
            state["unreported"] = self.steps.unreported
        return state

    @cpu_default_device()
    def restore(self, state_dict: dict[str, Any]) -> None:
        """Restore the mode's state, including this rank's weights."""
        self._mode.restore(state_dict)
        self.steps.restart(unreported=state_dict.get("unreported", 0))
        self.record_weights()

    @cpu_default_device()
    def detach(self) -> None:
        """Merge the models and optimizer states, and switch permanently to plain DDP."""
        self._mode.check_detachable()
        self.settle()
        self._mode.detach()
        self.record_weights()

    def remove(self) -> None:
        """Remove the step hooks, and let `model.state_dict()` return the rank's own weights again."""
        self._global_state.active = False
        self._remove_step_hooks()

    def close(self) -> None:
        """Remove the step hooks, and stop the exchange threads."""
        self._remove_step_hooks()
        self._mode.close()

    def _remove_step_hooks(self) -> None:
        self.steps.close()
        for handle in self._handles:
            handle.remove()

    @cpu_default_device()
    def _pause(self) -> None:
        """Process skipped steps and overwritten weights before the script evaluates the model or exits."""
        self.steps.flush()
        self._before_step()

    @cpu_default_device()
    def _join_remaining_rounds(self) -> None:
        """Join the sync rounds of ranks that are still training, with weight zero, until all have called `settle`.

        Raises:
            PeerLost: If another rank has failed.
        """
        if self._status_exchange is None:
            return
        while True:
            replaced = any(fragment.replaced for fragment in self._rounds.fragments)
            pending = self._status_exchange.announce(
                self._rounds.started, training=False, steps=self._mode.steps, replaced=replaced
            )
            status = pending()
            if not status.training:
                break
            self._rounds.next_status = pending
            started = self._rounds.started
            while self._rounds.started == started:
                self._mode.end_step(taken=False)
        while self._mode.steps < status.steps:
            self._mode.end_step(taken=False)
        self._rounds.rest()  # the shards of a replica wait together, even if only some have replaced weights
        if status.replaced:
            self._rounds.align(self._status_exchange.group)

    def _align_buffers(self) -> None:
        """Give all replicas the buffers of the first one, as DDP does before a forward pass. All must call this."""
        ignored = ignored_names(self._model.module)
        buffers = {name: each for name, each in persistent_buffers(self._model.module).items() if name not in ignored}
        if buffers and self._status_exchange is not None:
            with detect_lost_peers():
                align_tensors(buffers, self._status_exchange.group)

    def record_weights(self) -> None:
        """Record weights that the synchronizer wrote, so that they are not mistaken for a loaded checkpoint."""
        self._model.after_write()
        self._detector.record_weights()
        self._global_state.active = not self._mode.detached

    @cpu_default_device()
    def _before_step(self, *_: object) -> None:
        if self._mode.detached:
            return
        self._model.before_read()
        names = self._model.union_over_shards(self._detector.detect_replaced())
        if names:
            self._rounds.adopt_replaced(names)

    @cpu_default_device()
    def _after_step(self, *_: object) -> None:
        if not self._mode.detached:
            self._detector.after_step()

    @counts_as_wait
    @cpu_default_device()
    def _on_step_end(self, taken: bool) -> None:
        if self._mode.detached:
            return
        if (
            not self._mode.steps
            and self._status_exchange is not None
            and dist.get_rank(self._status_exchange.group) == 0
        ):
            LOG.warning(FIRST_STEP_NOTICE, self._mode.spec.every.steps)
        if not taken:
            self._before_step()  # weights loaded just before a skipped step would otherwise pass for training
        self._mode.end_step(taken=taken, weight=self._model.replica_weight(self._weight()))
        self.record_weights()


class GlobalStateDict:
    """Makes `state_dict()` of a model and its submodules return the global model of the last sync round.

    This covers `save_pretrained` and the checkpoints of Trainer, Lightning and Accelerate. Weights that the script has
    changed since the last step are returned unchanged.

    Attributes:
        active: Whether local steps are in progress. If not, state dicts are left unchanged.
    """

    def __init__(self, model: ScriptModel, rounds: Rounds, detector: ReplacementDetector) -> None:
        self.active = True
        self._rounds = rounds
        self._detector = detector
        parameters = {name: parameter for parameter, name in model.names().items()}
        self._places: dict[int, list[tuple[Fragment, ModelBucket, str]]] = {}
        for fragment in rounds.fragments:
            for bucket in fragment.buckets:
                for key, piece in bucket.slices.items():
                    self._places.setdefault(id(parameters[piece.name]), []).append((fragment, bucket, key))
        self._cache: weakref.WeakValueDictionary[tuple[int, int], torch.Tensor] = weakref.WeakValueDictionary()
        for part in model.module.modules():
            if any(id(parameter) in self._places for parameter in part.parameters(recurse=False)):
                part.register_state_dict_post_hook(ModuleHook(self._insert_global_weights))

    def _insert_global_weights(self, module: nn.Module, state: dict[str, Any], prefix: str, _metadata: object) -> None:
        if not self.active:
            return
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            local = state.get(prefix + name)
            if isinstance(local, torch.Tensor) and local is not parameter and id(parameter) in self._places:
                state[prefix + name] = self._global_value(parameter, local)

    def _global_value(self, parameter: nn.Parameter, local: torch.Tensor) -> torch.Tensor:
        """Return a parameter's global value, or `local` if that is up to date. Tied parameters share one tensor."""
        places = self._places[id(parameter)]
        is_behind = any(fragment.since or fragment.in_flight for fragment, _, _ in places)
        _, bucket, key = places[0]
        if not is_behind or self._detector.is_modified(bucket.slices[key].parameter):
            return local
        cache_key = (id(parameter), self._rounds.started)
        value = self._cache.get(cache_key)
        if value is None:
            value = torch.empty_like(local, memory_format=torch.contiguous_format)
            for _, bucket, key in places:
                local_tensor(value).view(-1)[bucket.slices[key].span].copy_(bucket.global_weights[bucket.spans[key]])
            self._cache[cache_key] = value
        return value


class ReplacementDetector:
    """Detects weights that a script replaces between local steps, such as those of a loaded checkpoint.

    A sample of each parameter is compared with its value after the last step. Changes on the scale of an optimizer step
    (clamping, masking, manual weight decay) count as training, and sync rounds average them as usual. After the first
    step, parameters that `optimizer` does not hold are ignored, because another optimizer may update them.
    """

    def __init__(self, named: Mapping[str, nn.Parameter], optimizer: Optimizer) -> None:
        self._named = named
        self._optimizer = optimizer
        self._index = {id(parameter): index for index, parameter in enumerate(named.values())}
        counts = [sample_view(parameter).numel() for parameter in named.values()]
        self._reference = self._samples()
        device = self._reference.device
        self._counts = torch.tensor(counts, device=device)
        self._owner = torch.repeat_interleave(torch.arange(len(counts)), torch.tensor(counts)).to(device)
        self._largest_step = torch.zeros(len(counts), dtype=torch.float32, device=device)
        self._has_stepped = False

    def record_weights(self) -> None:
        """Record the current weights as the baseline for detecting later changes."""
        self._reference = self._samples()

    def after_step(self) -> None:
        """Record the size of the optimizer step taken since the last call of `detect_replaced`."""
        now = self._samples()
        self._largest_step = torch.maximum(self._largest_step, self._measure_changes(now).nan_to_num(0.0, 0.0, 0.0))
        self._reference = now
        self._has_stepped = True

    def detect_replaced(self) -> set[str]:
        """Return the names of replaced parameters, and take the current weights as the reference."""
        now = self._samples()
        if same_bits(now, self._reference):
            return set()
        far = self._measure_changes(now) > REPLACED_FACTOR * self._largest_step
        self._reference = now
        optimized = {id(parameter) for group in self._optimizer.param_groups for parameter in group["params"]}
        return {
            name
            for (name, parameter), moved in zip(self._named.items(), far.tolist(), strict=True)
            if moved and (id(parameter) in optimized or not self._has_stepped)
        }

    def is_modified(self, parameter: nn.Parameter) -> bool:
        """Return whether the script has changed a parameter at all since the last step."""
        index = self._index[id(parameter)]
        reference = self._reference[self._owner == index]
        return not same_bits(sample_view(parameter).float(), reference)

    def _samples(self) -> torch.Tensor:
        """Return the `sample_view` of each parameter, concatenated in fp32."""
        return torch.cat([sample_view(parameter).float() for parameter in self._named.values()])

    def _measure_changes(self, now: torch.Tensor) -> torch.Tensor:
        """Return each parameter's mean absolute change since its weights were last recorded."""
        total = torch.zeros_like(self._largest_step).index_add_(0, self._owner, (now - self._reference).abs())
        return total / self._counts
