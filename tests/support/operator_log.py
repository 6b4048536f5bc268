"""Lists the operators and collectives that a thread starts.

PyTorch's profiler cannot do this safely: with collectives in flight, it has crashed as it stopped.
"""

import threading

from torch.utils._python_dispatch import TorchDispatchMode


class OperatorLog(TorchDispatchMode):
    """Records names such as `aten::add` and `c10d::allreduce_` in `names`, inside the context."""

    def __init__(self):
        super().__init__()
        self.names = []
        self.thread = threading.current_thread()

    def __torch_dispatch__(self, operator, _types, args=(), kwargs=None):
        # Gloo's threads inherit the mode from the thread that started their collective.
        if threading.current_thread() is self.thread:
            self.names.append(operator._schema.name)
        return operator(*args, **(kwargs or {}))
