"""Find a model's parameters and their roles, and summarize them for the run's records and HTML report.

- Fast traversal for use in every step. `nn.Module`'s iterators are slower, because they build names.
- The embeddings and the output head, which codecs and optimizers treat differently from hidden layers.
- The parameter behind a proxy tensor that an optimizer updates, such as a local shard or an fp32 copy.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain
from operator import is_
from typing import Any

from torch import Tensor, nn

from trainingkit.compat.modules import buffer_table, child_table, parameter_table

EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)

TIED = "tied_across_stages"
REPLICATED = "replicated_along"
PROXY_OF = "stands_for"
"""The attribute of a proxy tensor that refers to the model parameter."""


def modules_of(model: nn.Module) -> list[nn.Module]:
    """Return the unique modules, in the order of `model.modules()`."""
    seen: set[int] = set()
    modules: list[nn.Module] = []
    stack: list[nn.Module | None] = [model]
    while stack:
        module = stack.pop()
        if module is None or id(module) in seen:
            continue
        seen.add(id(module))
        modules.append(module)
        if children := child_table(module):
            stack.extend(reversed(children.values()))
    return modules


def parameters_of(model: nn.Module) -> list[nn.Parameter]:
    """Return the unique parameters, in the order of `model.parameters()`."""
    parameters: dict[int, nn.Parameter] = {}
    for module in modules_of(model):
        for parameter in parameter_table(module).values():
            if parameter is not None:
                parameters.setdefault(id(parameter), parameter)
    return list(parameters.values())


class ModuleCache:
    """Caches a model's modules and parameters, and refreshes them only when the model's structure changes.

    Attributes:
        modules, parameters: The latest results of `modules_of` and `parameters_of`.
    """

    def __init__(self, model: nn.Module) -> None:
        self.model = model
        self.modules: list[nn.Module] = []
        self.parameters: list[nn.Parameter] = []
        self._views: list[Iterable[Any]] = []
        self._empty_tables: list[Any] = []
        self._members: list[Any] = []

    def changed(self) -> bool:
        """Refresh the cache, and return whether a module, parameter or buffer was added, replaced or removed."""
        members = [*chain.from_iterable(self._views)]
        has_same_count = len(members) == len(self._members) and not any(self._empty_tables)
        if members and has_same_count and all(map(is_, members, self._members, strict=False)):
            return False
        self.modules, self.parameters = modules_of(self.model), parameters_of(self.model)
        tables = [table(each) for each in self.modules for table in (child_table, parameter_table, buffer_table)]
        live = all(isinstance(table, dict) for table in tables)  # TorchScript returns copies, not live views.
        self._views = [table.values() for table in tables if table] if live else []
        # Most tables are empty, and testing them is faster than iterating over them.
        self._empty_tables = [table for table in tables if not table]
        self._members = [*chain.from_iterable(self._views)]
        return True

    def list_trainable(self) -> list[nn.Parameter]:
        """Refresh the cache, and return the parameters that require gradients now."""
        self.changed()
        return [parameter for parameter in self.parameters if parameter.requires_grad]

    def list_gradients(self) -> list[Tensor]:
        """Refresh the cache, and return the gradients that the parameters hold now."""
        self.changed()
        return [gradient for parameter in self.parameters if (gradient := parameter.grad) is not None]


class EmbeddingOrHeadShards(nn.Module):
    """Marks a container that holds only the local parameter shards of an embedding or output head."""


def embeddings(model: nn.Module) -> Sequence[nn.Module]:
    """Return all embedding modules."""
    return [module for module in model.modules() if isinstance(module, (*EMBEDDINGS, EmbeddingOrHeadShards))]


def is_plain_embedding(module: Any) -> bool:
    """Return whether a module only looks up rows, and at most scales them."""
    return type(module) is nn.Embedding or type(module).__name__.endswith("ScaledWordEmbedding")


def head(model: nn.Module) -> Sequence[nn.Module]:
    """Return the output head: `get_output_embeddings()` if available, or else the last linear layer, if any."""
    get: Any = getattr(model, "get_output_embeddings", None)
    named = get() if callable(get) else None
    if isinstance(named, nn.Module):
        return [named]
    return [module for module in model.modules() if isinstance(module, nn.Linear)][-1:]


def parameter_ids(modules: Sequence[nn.Module]) -> set[int]:
    """Return the `id` of every parameter in `modules`."""
    return {id(parameter) for module in modules for parameter in module.parameters()}


def mark_proxy[TensorT: Tensor](tensor: TensorT, parameter: Tensor) -> TensorT:
    """Mark `tensor` as a proxy for `parameter` and return it. A proxy of a proxy refers to the original parameter."""
    setattr(tensor, PROXY_OF, parameter_of(parameter))
    return tensor


def parameter_of(tensor: Tensor) -> Tensor:
    """Return the model parameter behind a proxy tensor, or the tensor itself if it is not a proxy."""
    return getattr(tensor, PROXY_OF, tensor)


def mark_tied(tensor: Tensor) -> None:
    """Record that another pipeline stage holds the same parameter, so that both must be updated identically."""
    setattr(tensor, TIED, True)


def is_tied(tensor: Tensor) -> bool:
    """Return whether `mark_tied` was called on the tensor."""
    return TIED in tensor.__dict__


def mark_replicated(tensor: Tensor, axes: tuple[str, ...]) -> None:
    """Record the mesh axes along which other ranks of this replica hold the same values."""
    setattr(tensor, REPLICATED, axes)


def replicated_axes(tensor: Tensor) -> tuple[str, ...]:
    """Return the axes that `mark_replicated` has recorded, if any."""
    return tensor.__dict__.get(REPLICATED, ())


def describe_model(model: nn.Module) -> dict[str, Any]:
    """Return the model's class name and its total and trainable parameter counts."""
    from trainingkit.models.quantization import QuantizedLinear  # `compress` uses this module, and must load little

    parameters = list(model.parameters())
    packed = [module.weight for module in model.modules() if isinstance(module, QuantizedLinear)]
    return {
        "name": type(model).__name__,
        "parameters": sum(p.numel() for p in (*parameters, *packed)),  # a packed byte holds two
        "trainable": sum(p.numel() for p in parameters if p.requires_grad),
    }


@contextlib.contextmanager
def eval_mode(model: nn.Module) -> Iterator[None]:
    """Switch the model to eval mode, and afterwards restore the previous mode of each submodule."""
    training = [module for module in model.modules() if module.training]
    model.eval()
    try:
        yield
    finally:
        for module in training:
            module.training = True
