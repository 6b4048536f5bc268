"""Speed up the model of an unchanged Trainer script, as far as that leaves its loss and gradient the same.

The savings are wrappers and hooks, so parameters, checkpoints and saved models are those of the plain run. All are
checked together on the first batch, which takes two passes over two rows. If that fails, they are added one by one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.compat import trl_head
from trainingkit.compat.modules import is_compile_wrapper, is_compiled_in_place
from trainingkit.config.sections import ScriptSection
from trainingkit.core.errors import is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.integrations.unchanged.savings_check import GradientCheck, Probe
from trainingkit.integrations.unchanged.savings_memory import ActivationKeeper, checkpointed_layers
from trainingkit.integrations.unchanged.savings_padding import (
    PREFIXES,
    ScriptPaddingRemover,
    padding_obstacle,
    transformers_model,
)
from trainingkit.models.forward_wrappers import Slot, unwrap_forward, wrap_forward
from trainingkit.models.fused import FUSED, REFERENCE, find_fusions
from trainingkit.models.packing import Form, packing_obstacle
from trainingkit.models.streaming import WeightCache
from trainingkit.precision.int8 import BACKWARD, FORWARD, MIN_VOCABULARY, Int8Matmul, matmul_shape, unsupported_reason
from trainingkit.precision.int8_calibration import accurate_passes, calibrate

UNPAD, KEEP, FUSE, INT8 = "unpad", "skip_recomputation", "fuse", "int8"
"""The savings, by the names of their settings."""
INT8_TOLERANCE = 0.5

Installer = Callable[[ExitStack], str]
"""Applies a saving, registers how to undo it, and returns its description."""


class Savings:
    """The savings of a Trainer's model and reference model. Nothing changes before `verify`."""

    def __init__(self, trainer: Any, settings: ScriptSection) -> None:
        self._trainer, self._device = trainer, trainer.args.device
        self._wanted = [name for name in (UNPAD, KEEP, FUSE, INT8) if getattr(settings, name)]
        models = dict.fromkeys((trainer.model, getattr(trainer, "ref_model", None)))
        self._models: list[nn.Module] = [each for each in models if isinstance(each, nn.Module)]
        self._undo = {name: ExitStack() for name in self._wanted}
        self._used: dict[str, str] = {}
        self._unused: dict[str, str] = {}
        self._removers: list[ScriptPaddingRemover] = []
        self._error = 0.0
        self._samples = 1 if "Preference" in type(trainer.data_collator).__name__ else 2  # A pair has two rows.

    def verify(self, probe: Callable[[int], Any]) -> None:
        """Install the savings that reproduce the script's result. Checkpointing must already be set up.

        Args:
            probe: Runs forward and backward on at most that many samples of the first batch, and returns the loss.
        """
        self._unused = {name: reason for name in self._wanted if (reason := self._obstacle(name))}
        if not self._candidates() or (check := self._record_reference(partial(probe, self._samples))) is None:
            return
        if check.reads_padding and UNPAD in self._candidates():
            self._unused[UNPAD] = "the loss depends on the padding"
        exact = {name: self._installers(name) for name in self._candidates() if name != INT8}
        if exact and self._try({name: forms[0] for name, forms in exact.items()}, check, check.tolerance):
            for name, forms in exact.items():
                self._use_first(name, forms, check, check.tolerance)
        if UNPAD in self._used:
            self._finish_unpadding()
        if INT8 in self._candidates():
            self._use_first(INT8, [partial(self._use_int8, check)], check, INT8_TOLERANCE)

    def describe(self) -> list[str]:
        """Return lines that tell the user which savings are used, and why the others are not."""
        lines = [f"script.{name}: {description}." for name, description in self._used.items()]
        if lines:
            lines.append(
                f"On the first batch, these savings change the loss and gradient by {self._error:.0e} (relative). "
                f"To turn one off, add for example --set script.{next(iter(self._used))}=false."
            )
        return lines + [f"script.{name} is not used: {reason}." for name, reason in self._unused.items()]

    def reduce_memory(self) -> bool:
        """Give up one saving that costs memory, and return whether there was one."""
        name = next((name for name in (KEEP, INT8) if name in self._used), None)
        if name is not None:
            self._remove(name)
            self._unused[name] = "a step ran out of memory"
        return name is not None

    def close(self) -> None:
        """Restore the models."""
        for name in reversed(self._wanted):
            self._remove(name)

    def _candidates(self) -> list[str]:
        return [name for name in self._wanted if name not in self._unused]

    def _obstacle(self, name: str) -> str:
        """Return why a saving is not worth a check, or ""."""
        args, model = self._trainer.args, self._models[0]
        if args.torch_compile or any(is_compile_wrapper(m) or is_compiled_in_place(m) for m in model.modules()):
            return "the script compiles its model"
        if args.n_gpu > 1:
            return "the script uses DataParallel"
        if name == UNPAD:
            noise = "NEFTune's noise depends on the padded length" * bool(args.neftune_noise_alpha)
            return next(filter(None, map(padding_obstacle, self._models)), noise)
        if name == KEEP:
            offloading = "the script offloads its activations" * getattr(args, "activation_offloading", False)
            return offloading if checkpointed_layers(model) else "the script recomputes no layer of transformers"
        if name == FUSE:
            return "" if find_fusions(model) else "no layer of this model has a fused form"
        return (unsupported_reason(self._device) or "") if _frozen_layers(model) else "no linear layer is frozen"

    def _record_reference(self, probe: Probe) -> GradientCheck | None:
        """Run the unmodified model, in fp32 if that works. Training will report any error of the script itself."""
        is_fp32 = all(each.element_size() >= 4 for model in self._models for each in model.parameters())
        failure = ""
        for in_fp32 in (True, False) if is_fp32 else (False,):
            try:
                return GradientCheck(self._models, probe, self._device, in_fp32=in_fp32)
            except Exception as error:
                LOG.info("The script's own pass failed.", exc_info=True)
                failure = _describe_failure(error)
        self._unused |= dict.fromkeys(self._candidates(), failure)
        return None

    def _installers(self, name: str) -> list[Installer]:
        """Return the forms of an exact saving, the fastest first."""
        if name != UNPAD:
            return [self._keep_activations if name == KEEP else self._fuse]
        inner = [transformers_model(each) for each in self._models]
        forms = [] if any(map(packing_obstacle, inner)) else [Form.SHARED, Form.PACKED]
        forms = forms[1:] if inner[0].config.is_encoder_decoder else forms
        return [partial(self._unpad, form) for form in (*forms, Form.SORTED)]

    def _use_first(self, name: str, forms: Sequence[Installer], check: GradientCheck, tolerance: float) -> None:
        failure = ""
        for install in forms:
            if not (failure := self._try({name: install}, check, tolerance)):
                return
        self._unused[name] = failure

    def _try(self, installers: dict[str, Installer], check: GradientCheck, tolerance: float) -> str:
        """Add savings to those in use. If the check then fails, remove them again and return why."""
        try:
            for name, install in installers.items():
                self._used[name] = install(self._undo[name])
            if (difference := check.error()) <= tolerance:
                self._error = difference
                return ""
            failure = f"it changes the first batch's loss or gradient by {difference:.1%}"
        except Exception as error:  # A model or a loss that inspects a changed layer can raise anything.
            LOG.info("The check of %s failed.", ", ".join(installers), exc_info=True)
            failure = _describe_failure(error)
        for name in installers:
            self._remove(name)
        return failure

    def _remove(self, name: str) -> None:
        self._undo[name].close()
        self._used.pop(name, None)

    def _unpad(self, form: Form, undo: ExitStack) -> str:
        self._removers = []
        for model in self._models:
            has_metrics = model is self._models[0] and self._trainer.compute_metrics is not None
            self._removers.append(remover := ScriptPaddingRemover(model, has_metrics=has_metrics))
            undo.callback(remover.remove)
        for remover in self._removers:  # The models may share their configuration, which this changes.
            remover.set_form(form)
        trl_head.score_only_labels(undo)
        return "samples run in groups of similar length" if form is Form.SORTED else "padding is not computed"

    def _finish_unpadding(self) -> None:
        for remover in self._removers:
            remover.finish_check(self._device)
        if not self._removers[0].computed_tokens:
            self._remove(UNPAD)
            self._unused[UNPAD] = "the first batch has no padding that can be skipped"
        elif self._removers[0].skips == {PREFIXES}:
            self._used[UNPAD] = "only shared prompts are skipped, since the first batch has no padding to check"
        elif PREFIXES in self._removers[0].skips:
            self._used[UNPAD] += ", and a shared prompt is computed once"

    def _keep_activations(self, undo: ExitStack) -> str:
        undo.callback(ActivationKeeper(self._models[0], self._device).remove)
        return "layers are recomputed only if a batch's activations do not fit"

    def _fuse(self, undo: ExitStack) -> str:
        fusions = [each for model in self._models for each in find_fusions(model, in_fp16=self._trainer.args.fp16)]
        for fusion in fusions:
            undo.callback(fusion.install, REFERENCE)
            fusion.install(FUSED)
        if self._device.type == "cpu":
            trl_head.use_cpu_tiles(undo)
        return ", ".join(dict.fromkeys(fusion.name for fusion in fusions))

    def _use_int8(self, check: GradientCheck, undo: ExitStack) -> str:
        matmuls = {layer: Int8Matmul(layer, WeightCache()) for layer in _frozen_layers(self._models[0])}
        for layer, matmul in matmuls.items():
            undo.callback(unwrap_forward, layer, Slot.FROZEN_MATMUL)
            wrap_forward(layer, Slot.FROZEN_MATMUL, matmul)
        passes = {(layer, direction) for layer in matmuls for direction in (FORWARD, BACKWARD)}
        terms = (
            self._samples if hasattr(self._trainer, "ref_model") else check.labels
        )  # Such losses score whole samples.
        chosen = accurate_passes(calibrate(matmuls, passes, check.run, terms))
        for layer, direction in passes - chosen:
            matmuls[layer].disable(direction)

        def requantize(*_: object) -> None:
            with torch.autocast(self._device.type, enabled=False):
                for matmul in matmuls.values():
                    matmul.begin_step(self._trainer.state.global_step)

        undo.enter_context(self._models[0].register_forward_pre_hook(requantize))
        return f"{len(chosen)} of {len(passes)} frozen matmuls use int8 in training, which is not exact"


def _frozen_layers(model: nn.Module) -> list[Any]:
    """Return the frozen linear layers other than adapters and a vocabulary's head, whose weight TRL reads directly."""
    modules: list[Any] = [each for name, each in model.named_modules() if "lora_" not in name]
    layers: list[Any] = [each for each in modules if type(each) is nn.Linear or type(each).__name__ == "Conv1D"]
    return [each for each in layers if not each.weight.requires_grad and matmul_shape(each)[0] < MIN_VOCABULARY]


def _describe_failure(error: Exception) -> str:
    if is_out_of_memory(error):
        return "there is too little memory to check it"
    first_line = str(error).partition("\n")[0]
    return f"its check raised {type(error).__name__} ({first_line:.100})"
