"""Install the simulated device when this process imports torch. Processes that never do so pay nothing."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType

from simulated_cuda.library import native
from simulated_cuda.tracing import start_listening


def activate_on_import() -> None:
    """Arrange for `activate` to run as part of `import torch`."""
    if _TorchFinder in sys.meta_path:
        return
    if "torch" in sys.modules:
        raise RuntimeError("The simulated CUDA device must be set up before torch is imported.")
    sys.meta_path.insert(0, _TorchFinder)


def activate() -> None:
    """Patch PyTorch to use the simulated device. The native library must have been loaded before torch."""
    from simulated_cuda import cuda_module, operators, process_groups, threads

    start_listening()
    cuda_module.patch_cuda_module()
    operators.register_operators()
    process_groups.patch_process_groups()
    threads.follow_signals()
    os.environ.setdefault("USE_HUB_KERNELS", "0")  # transformers would download kernels that need a real GPU.
    if os.environ.get("SIMULATED_CUDA_TRITON") == "numba":
        from simulated_cuda import triton_stand_in

        triton_stand_in.install()


class _TorchLoader(SourceFileLoader):
    """Loads the native library before torch, and activates the simulated device after it."""

    def exec_module(self, module: ModuleType) -> None:
        native()
        super().exec_module(module)
        activate()


class _BitsandbytesLoader(SourceFileLoader):
    """Imports bitsandbytes without CUDA, and registers its 4-bit kernels for the simulated device."""

    def exec_module(self, module: ModuleType) -> None:
        """Hide the device during the import, which would otherwise load the real CUDA runtime."""
        from unittest import mock

        import torch._dynamo  # noqa: F401 - Its tables must not record the replaced function.

        from simulated_cuda.operators import register_4bit_kernels

        with mock.patch("torch.cuda.is_available", lambda: False):
            super().exec_module(module)
        register_4bit_kernels()


class _InductorLoader(SourceFileLoader):
    """Imports Inductor's entry point, and replaces it for the simulated device."""

    def exec_module(self, module: ModuleType) -> None:
        from simulated_cuda.compiler import replace_inductor

        super().exec_module(module)
        replace_inductor(module)


class _OverridesLoader(SourceFileLoader):
    """Imports PyTorch's registry of kernels written in Python, and keeps them from taking the CUDA dispatch key."""

    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        vars(module)["_register_all_overrides"] = lambda: None


_LOADERS = {
    "torch": _TorchLoader,
    "torch._native.registry": _OverridesLoader,
    "torch._inductor.compile_fx": _InductorLoader,
    "bitsandbytes": _BitsandbytesLoader,
}


class _TorchFinder:
    """An import hook that installs the custom loaders of `_LOADERS`."""

    @staticmethod
    def find_spec(name: str, path: Sequence[str] | None = None, target: object = None) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name, path) if name in _LOADERS else None
        if spec is not None:
            spec.loader = _LOADERS[name](name, spec.origin)
        return spec
