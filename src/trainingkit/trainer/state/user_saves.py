"""Give the latest steps to user code that evaluates or saves the model between the trainer's steps.

One rank may do so alone, so nothing here is a collective. Local steps use `sync.loop.latest`. The update of a hidden
step is on its way to every rank already, and applying it early does not change the run.
"""

from __future__ import annotations

import contextlib

import torch
from torch import Tensor

from trainingkit.cluster.default_device import cpu_default_device
from trainingkit.core.errors import PeerLost
from trainingkit.sync.driver.checkpoints import SavedWeights
from trainingkit.sync.hooks import ModuleHook
from trainingkit.sync.synchronizer import Synchronizer


class UserSaves:
    """Hooks a model's `state_dict()` and its copies until `close`, and its evaluations from `start` to `stop`."""

    def __init__(self, sync: Synchronizer) -> None:
        self._sync = sync
        self._guard = sync.guard
        self._saved = SavedWeights(sync.guard.model.module, sync.guard.model.names(), self._find_value)
        self._saved.redirect_copies()
        self._hooks = contextlib.ExitStack()
        self._passes: list[contextlib.ExitStack] = []
        self._is_started = False

    def start(self) -> None:
        """Note that user code is about to run."""
        if not self._is_started:
            self._is_started = True
            model = self._guard.model.module
            self._hooks.enter_context(model.register_forward_pre_hook(ModuleHook(self._before_pass)))
            self._hooks.enter_context(model.register_forward_hook(ModuleHook(self._after_pass), always_call=True))

    def stop(self) -> None:
        """Note that the trainer continues."""
        self._is_started = False
        self._hooks.close()

    def close(self) -> None:
        """Remove all hooks."""
        self.stop()
        self._saved.close()

    def _find_value(self, name: str, held: Tensor) -> Tensor:
        self._finish_update()  # It changes `held` in place.
        return self._guard.find_saved_value(name, held) if name in self._guard.parameters else held

    def _finish_update(self) -> None:
        if self._is_started:  # If a peer is lost, the next step reports it.
            with contextlib.suppress(PeerLost), cpu_default_device(), torch.inference_mode(False):
                self._sync.finish_update()

    def _before_pass(self, *_: object) -> None:
        if torch.compiler.is_compiling() or torch.is_grad_enabled():  # A graph needs its weights until backward.
            return
        guard = self._guard
        self._passes.append(contextlib.ExitStack())
        self._finish_update()
        if guard.is_lent and guard.find_progress():
            self._passes[-1].enter_context(guard.showing(guard.parameters.keys() - guard.find_written()))

    def _after_pass(self, *_: object) -> None:
        if not torch.compiler.is_compiling() and self._passes:
            self._passes.pop().close()
