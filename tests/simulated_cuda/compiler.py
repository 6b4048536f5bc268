"""Stand in for Inductor, whose GPU code needs Triton and a driver.

Dynamo, AOTAutograd and the recomputation of checkpoints are real. The traced graphs then run operator by operator.
"""

from __future__ import annotations

from typing import Any

import torch


def replace_inductor(module: Any) -> None:
    """Make `compile_fx` in Inductor's module run the graphs of device tensors without generating code."""
    compile_fx = module.compile_fx

    def compile_or_interpret(graph: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        if any(isinstance(each, torch.Tensor) and each.is_cuda for each in inputs):
            return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)
        return compile_fx(graph, inputs, *args, **kwargs)

    module.compile_fx = compile_or_interpret
