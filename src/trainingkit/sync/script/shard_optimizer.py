"""Present the optimizer of a sharded model as if it held this rank's local shards instead of DTensors.

Local steps work on plain tensors. They read and change the script's optimizer through these views, which copy nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, MutableMapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from trainingkit.compat.tensors import local_tensor

FromShard = Callable[[Tensor, Tensor], Tensor]
"""Wraps a local shard in a tensor that is sharded like the second argument."""


class ShardOptimizerView:
    """The parameter groups, the state and the step hooks of an optimizer, in terms of local shards.

    Args:
        parameters: The parameter of the model for each local shard.
    """

    def __init__(
        self, optimizer: Optimizer, parameters: Mapping[nn.Parameter, nn.Parameter], from_shard: FromShard
    ) -> None:
        self.optimizer = optimizer
        self.state = _States(optimizer, parameters, from_shard)
        self._shards = {parameter: shard for shard, parameter in parameters.items()}

    @property
    def param_groups(self) -> list[MutableMapping[str, Any]]:
        """The parameter groups, with each parameter replaced by its local shard."""
        return [_Group(group, self._shards) for group in self.optimizer.param_groups]

    def register_step_pre_hook(self, hook: Callable[..., Any]) -> RemovableHandle:
        """Call `hook` with this view before each step."""
        return self.optimizer.register_step_pre_hook(lambda _optimizer, args, kwargs: hook(self, args, kwargs))

    def register_step_post_hook(self, hook: Callable[..., Any]) -> RemovableHandle:
        """Call `hook` with this view after each step."""
        return self.optimizer.register_step_post_hook(lambda _optimizer, args, kwargs: hook(self, args, kwargs))


def underlying_optimizer(optimizer: Optimizer | ShardOptimizerView) -> Optimizer:
    """Return the optimizer behind a view, or the argument itself. Its class tells how it behaves."""
    return optimizer.optimizer if isinstance(optimizer, ShardOptimizerView) else optimizer


class _DictView(MutableMapping[str, Any]):
    def __init__(self, entries: dict[str, Any]) -> None:
        self._entries = entries

    def __setitem__(self, name: str, value: Any) -> None:
        self._entries[name] = value

    def __delitem__(self, name: str) -> None:
        del self._entries[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._entries)

    def __len__(self) -> int:
        return len(self._entries)


class _Group(_DictView):
    def __init__(self, group: dict[str, Any], shards: Mapping[nn.Parameter, nn.Parameter]) -> None:
        super().__init__(group)
        self._shards = shards

    def __getitem__(self, name: str) -> Any:
        if name == "params":
            return [self._shards.get(parameter, parameter) for parameter in self._entries[name]]
        return self._entries[name]


class _ParameterState(_DictView):
    def __init__(self, state: dict[str, Any], parameter: nn.Parameter, from_shard: FromShard) -> None:
        super().__init__(state)
        self._parameter = parameter
        self._from_shard = from_shard

    def __getitem__(self, name: str) -> Any:
        return local_tensor(self._entries[name])

    def __setitem__(self, name: str, value: Any) -> None:
        if isinstance(value, Tensor) and value.shape == local_tensor(self._parameter).shape:
            value = self._from_shard(value, self._parameter)
        super().__setitem__(name, value)


class _States:
    """The state of each shard. As in an optimizer, indexing creates a missing entry and `get` does not."""

    def __init__(
        self, optimizer: Optimizer, parameters: Mapping[nn.Parameter, nn.Parameter], from_shard: FromShard
    ) -> None:
        self._optimizer = optimizer
        self._parameters = parameters
        self._from_shard = from_shard

    def __getitem__(self, shard: nn.Parameter) -> MutableMapping[str, Any]:
        parameter = self._parameters.get(shard, shard)
        return _ParameterState(self._optimizer.state[parameter], parameter, self._from_shard)

    def get(self, shard: nn.Parameter, default: Any = None) -> Any:
        return self[shard] if self._parameters.get(shard, shard) in self._optimizer.state else default
