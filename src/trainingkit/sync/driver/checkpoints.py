"""Put the shared weights into the checkpoints of a loop whose model holds this rank's own weights between steps."""

from __future__ import annotations

import copy
import weakref
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.compat.tensors import local_tensor
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.local_steps.bucket import ModelBucket
from trainingkit.sync.local_steps.fragment import Fragment
from trainingkit.sync.local_steps.rounds import Rounds
from trainingkit.sync.loop.guard import LoopGuard

COPY_METHODS = ("__deepcopy__", "__reduce_ex__")
"""`copy.deepcopy` and `pickle` look these up on the instance, so a parameter can override them for a while."""


class SharedStateDict:
    """Makes `state_dict()` of a model and its submodules return the shared weights of the last sync round.

    This covers `save_pretrained` and the checkpoints of Trainer, Lightning and Accelerate. Weights that the script has
    changed since the last step are returned unchanged.

    Attributes:
        active: Whether local steps are in progress. If not, state dicts are left unchanged.
    """

    def __init__(self, guard: LoopGuard, rounds: Rounds) -> None:
        model = guard.model
        self.active = True
        self._rounds = rounds
        self._guard = guard
        parameters = {name: parameter for parameter, name in model.names().items()}
        self._places: dict[int, list[tuple[Fragment, ModelBucket, str]]] = {}
        for fragment in rounds.fragments:
            for bucket in fragment.buckets:
                for key, piece in bucket.slices.items():
                    self._places.setdefault(id(parameters[piece.name]), []).append((fragment, bucket, key))
        self._redirected: list[nn.Parameter] = []
        self._cache: weakref.WeakValueDictionary[tuple[int, int], torch.Tensor] = weakref.WeakValueDictionary()
        for part in model.module.modules():
            if any(id(parameter) in self._places for parameter in part.parameters(recurse=False)):
                part.register_state_dict_post_hook(ModuleHook(self._insert_shared_weights))

    def redirect_copies(self) -> None:
        """Give `copy.deepcopy(model)` and `torch.save(model)` the shared weights too, until `restore_copies`.

        Such a copy is promised this rank's own weights, but after an evaluation it must reproduce that evaluation.
        """
        if self._redirected:
            return
        for parameter in self._guard.parameters.values():
            if type(parameter) is nn.Parameter and id(parameter) in self._places:
                vars(parameter)["__deepcopy__"] = partial(self._copy_shared, parameter)
                vars(parameter)["__reduce_ex__"] = partial(self._pickle_shared, parameter)
                self._redirected.append(parameter)

    def restore_copies(self) -> None:
        """Let copies of the model get the weights that it holds."""
        while self._redirected:
            attributes = vars(self._redirected.pop())
            for name in COPY_METHODS:
                attributes.pop(name, None)

    def _copy_shared(self, parameter: nn.Parameter, _memo: object) -> nn.Parameter:
        return copy.deepcopy(self._shared_parameter(parameter))

    def _pickle_shared(self, parameter: nn.Parameter, protocol: int) -> Any:
        return self._shared_parameter(parameter).__reduce_ex__(protocol)

    def _shared_parameter(self, parameter: nn.Parameter) -> nn.Parameter:
        shared = nn.Parameter(self._shared_value(parameter, parameter.detach()), parameter.requires_grad)
        vars(shared).update({name: value for name, value in vars(parameter).items() if name not in COPY_METHODS})
        return shared

    def _insert_shared_weights(self, module: nn.Module, state: dict[str, Any], prefix: str, _metadata: object) -> None:
        if not self.active:
            return
        for name, parameter in module.named_parameters(recurse=False, remove_duplicate=False):
            local = state.get(prefix + name)
            if isinstance(local, torch.Tensor) and local is not parameter and id(parameter) in self._places:
                state[prefix + name] = self._shared_value(parameter, local)

    def _shared_value(self, parameter: nn.Parameter, local: torch.Tensor) -> torch.Tensor:
        """Return a parameter's shared value, or `local` if that is up to date. Tied parameters share one tensor."""
        places = self._places[id(parameter)]
        is_behind = any(fragment.since or fragment.in_flight for fragment, _, _ in places)
        _, bucket, key = places[0]
        if not is_behind or self._guard.is_written(bucket.slices[key].name):
            return local
        cache_key = (id(parameter), self._rounds.started)
        value = self._cache.get(cache_key)
        if value is None:
            value = torch.empty_like(local, memory_format=torch.contiguous_format)
            for _, bucket, key in places:
                local_tensor(value).view(-1)[bucket.slices[key].span].copy_(bucket.global_weights[bucket.spans[key]])
            self._cache[cache_key] = value
        return value
