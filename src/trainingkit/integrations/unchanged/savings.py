"""Speed up the model of an unchanged Trainer script, as far as that leaves its loss and gradient the same.

The savings are wrappers and hooks, so parameters, checkpoints and saved models are those of the plain run. All are
checked together on the first batch, which takes two passes over two rows. If that fails, they are added one by one.
One saving replaces emulated bf16 with fp32. The check runs in fp32 anyway, so the reference then is `bf16=False`.
Where user code takes part, `follow_user_code` and `verify_step` also guard every later step.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import nn

from trainingkit.cluster.machine import has_fast_bf16
from trainingkit.compat import trainer as private
from trainingkit.compat import trl_head
from trainingkit.compat.modules import is_compile_wrapper, is_compiled_in_place
from trainingkit.config.recipe import KitConfig
from trainingkit.config.sections import ScriptSection
from trainingkit.core.errors import TrainingKitError, is_out_of_memory
from trainingkit.core.logging import LOG, Detail
from trainingkit.device import disable_cudnn_attention
from trainingkit.integrations.unchanged.probing import (
    can_compute_in_fp32,
    disable_model_autocast,
    has_narrow_weights,
    trained_and_reference,
)
from trainingkit.integrations.unchanged.samples import Samples
from trainingkit.integrations.unchanged.savings_check import GradientCheck, Probe
from trainingkit.integrations.unchanged.savings_memory import ActivationKeeper, checkpointed_layers
from trainingkit.integrations.unchanged.savings_padding import (
    PREFIXES,
    ScriptPaddingRemover,
    padding_obstacle,
    transformers_model,
)
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.user_code import find_user_callables, is_library_code
from trainingkit.models.forward_wrappers import Slot, unwrap_forward, wrap_forward
from trainingkit.models.fused import FUSED, REFERENCE, find_fusions
from trainingkit.models.packing import Form, packing_obstacle
from trainingkit.models.packing.tiled import find_numba_attention
from trainingkit.models.streaming import WeightCache
from trainingkit.precision.int8 import BACKWARD, FORWARD, MIN_VOCABULARY, Int8Matmul, matmul_shape, unsupported_reason
from trainingkit.precision.int8_calibration import accurate_passes, calibrate
from trainingkit.trainer.session.session import Session
from trainingkit.trainer.setup.packing_and_fusion import KernelChooser

# The savings, by the names of their settings.
FP32 = "skip_slow_bf16"
UNPAD = "unpad"
KEEP = "skip_recomputation"
FUSE = "fuse"
INT8 = "int8"

INT8_TOLERANCE = 0.5
DETACHING_NAMES = frozenset(("detach", "data", "no_grad", "inference_mode", "argmax", private.METRICS))
"""With these, user code can read an output without leaving a gradient on it."""
EVALUATION_METHODS = ("evaluate", "evaluation_loop", "prediction_step")
READS_PADDING = "the loss depends on the padding"
MAY_READ_PADDING = "the script computes values without a gradient, which may depend on the padding"
NARROW_WEIGHTS = "some weights are not stored in fp32"
EMULATES_BF16 = "This CPU emulates bf16, which is slow. For faster steps, set bf16=False and load the model in fp32."

Installer = Callable[[ExitStack], str]
"""Applies a saving, registers how to undo it, and returns its description."""


class Savings:
    """The savings of a Trainer's model and reference model. Nothing changes before `verify`.

    Args:
        script_pass: Knows the user code in the Trainer's passes.
        chooser: Verifies and times each fused layer, as for a recipe. Without it, only `verify` decides.
    """

    def __init__(
        self,
        trainer: Any,
        settings: ScriptSection,
        script_pass: ScriptPass | None = None,
        chooser: KernelChooser | None = None,
    ) -> None:
        script_pass = script_pass or ScriptPass(trainer, trainer.model, trainer.model)
        self.script_pass = script_pass
        self._trainer = trainer
        self._device = trainer.args.device
        self._code = script_pass.code
        self._user_state = script_pass.state
        self._checked_code = self._code.places
        self._chooser = chooser
        self._checked_in_16_bits = False
        self._wanted = [name for name in (UNPAD, KEEP, FUSE, INT8) if getattr(settings, name)]
        if settings.skip_slow_bf16 and _emulates_bf16(trainer):
            self._wanted.insert(0, FP32)  # It comes first, because `_fuse` chooses its kernels by the precision.
        self._models = trained_and_reference(trainer)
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
        for name in self._wanted:
            if reason := self._obstacle(name) or self._user_code_obstacle(name):
                self._unused[name] = reason
        if not self._candidates():
            return
        check = self._record_reference(partial(probe, self._samples))
        if check is None:
            return
        self._checked_in_16_bits = not check.in_fp32
        if check.reads_padding and UNPAD in self._candidates():
            self._unused[UNPAD] = READS_PADDING
        exact = {name: self._installers(name) for name in self._candidates() if name != INT8}
        fastest = {name: forms[0] for name, forms in exact.items()}
        failure = self._try(fastest, check, check.tolerance) if fastest else ""
        if failure:
            for name, forms in exact.items():
                self._use_first(name, forms, check, check.tolerance)
        if UNPAD in self._used:
            self._finish_unpadding()
        if INT8 in self._candidates():
            self._use_first(INT8, [partial(self._use_int8, check)], check, INT8_TOLERANCE)

    def follow_user_code(self) -> None:
        """Give up all savings if the script has added code since they were checked."""
        if self._used and not self._code.places.items() <= self._checked_code.items():
            self.give_up("the script has added its own code to the model or the loss during training")

    def verify_step(self, *, has_other_results: bool) -> bool:
        """Return whether the latest passes were exact. If not, the padding is computed from now on.

        Args:
            has_other_results: Whether they have logged values or changed variables, which no gradient reveals.
        """
        if UNPAD not in self._used:
            return True
        if self._removers[0].take_padding_gradient():
            self._unused[UNPAD] = READS_PADDING
        elif has_other_results and self._exposes_padding:
            self._unused[UNPAD] = MAY_READ_PADDING
        else:
            return True
        self._remove(UNPAD)
        return False

    def give_up(self, reason: str) -> bool:
        """Restore the models for this reason, and return whether any saving was in use."""
        used = list(self._used)
        self.close()
        self._unused |= dict.fromkeys(used, reason)
        return bool(used)

    def describe(self) -> list[str]:
        """Return lines that tell the user which savings are used, and why the others are not."""
        lines: list[str] = [Detail(f"script.{name}: {description}.") for name, description in self._used.items()]
        if lines:
            effect = (
                f"change the loss and gradient by {self._error:.0e} (relative). "
                f"To turn one off, add for example --set script.{next(iter(self._used))}=false."
            )
            brief = f"On the first batch, the speed-ups {', '.join(self._used)} {effect}"
            lines.append(Detail(f"On the first batch, these savings {effect}", brief))
            if self._checked_in_16_bits:
                lines.append(
                    Detail("That figure includes rounding to 16 bits, because the check could not run in fp32.")
                )
            elif FP32 in self._used:
                lines.append("That figure is relative to the script with bf16=False.")
        lines += [Detail(f"script.{name} is not used: {reason}.") for name, reason in self._unused.items()]
        if FP32 in self._unused:
            lines.append(EMULATES_BF16)
        return lines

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

    @property
    def _exposes_padding(self) -> bool:
        """Whether user code receives outputs for each token, as opposed to one for each sample."""
        is_pooled = type(transformers_model(self._models[0])).__name__.endswith("ForSequenceClassification")
        return bool(self._code.in_model or (self._code.loss and not is_pooled))

    def _user_code_obstacle(self, name: str) -> str:
        """Return why no guard could protect the script's own code from a saving, or ""."""
        if self._user_state.side_effect:
            return f"the script {self._user_state.side_effect} in its training passes, so a check cannot repeat them"
        if self._code.changed_layer:
            return f"the script runs its own code or hook in {self._code.changed_layer}"
        if name == UNPAD and self._exposes_padding and self._user_state.names & DETACHING_NAMES:
            return MAY_READ_PADDING
        return ""

    def _candidates(self) -> list[str]:
        return [name for name in self._wanted if name not in self._unused]

    def _obstacle(self, name: str) -> str:
        """Return why a saving is not worth a check, or ""."""
        args = self._trainer.args
        model = self._models[0]
        if reason := _common_obstacle(model, args):
            return reason
        if name == FP32:
            return NARROW_WEIGHTS if has_narrow_weights(self._models) else ""
        if name == UNPAD:
            noise = "NEFTune's noise depends on the padded length" if args.neftune_noise_alpha else ""
            return next(filter(None, map(padding_obstacle, self._models)), noise)
        if name == KEEP:
            return _keep_obstacle(model, args)
        if name == FUSE:
            return "" if find_fusions(model) else "no layer of this model has a fused form"
        return _int8_obstacle(model, self._device)

    def _record_reference(self, probe: Probe) -> GradientCheck | None:
        """Run the unmodified model, in fp32 if that works. Training will report any error of the script itself."""
        fp32_choices = []
        if can_compute_in_fp32(self._models):
            fp32_choices.append(True)
        if not self._code.reads_outputs:
            fp32_choices.append(False)
        failure = "the script's own code cannot be checked in fp32 with this model's kernels"
        for in_fp32 in fp32_choices:
            try:
                return GradientCheck(self._models, probe, self._device, in_fp32=in_fp32)
            except TrainingKitError:
                raise
            except Exception as error:
                LOG.info("The script's own pass failed.", exc_info=True)
                failure = _describe_failure(error)
        self._unused |= dict.fromkeys(self._candidates(), failure)
        return None

    def _installers(self, name: str) -> list[Installer]:
        """Return the forms of an exact saving, the fastest first."""
        if name != UNPAD:
            single_forms = {FP32: self._compute_in_fp32, KEEP: self._keep_activations, FUSE: self._fuse}
            return [single_forms[name]]
        inner = [transformers_model(each) for each in self._models]
        can_pack = not any(map(packing_obstacle, inner))
        # User code in the model may alter equal tokens differently.
        can_share = not (inner[0].config.is_encoder_decoder or self._code.in_model)
        forms = []
        if can_pack and can_share:
            forms.append(Form.SHARED)
        if can_pack:
            forms.append(Form.PACKED)
        forms.append(Form.SORTED)
        return [partial(self._unpad, form) for form in forms]

    def _use_first(self, name: str, forms: Sequence[Installer], check: GradientCheck, tolerance: float) -> None:
        failure = ""
        for install in forms:
            failure = self._try({name: install}, check, tolerance)
            if not failure:
                return
        self._unused[name] = failure

    def _try(self, installers: dict[str, Installer], check: GradientCheck, tolerance: float) -> str:
        """Add savings to those in use. If the check then fails, remove them again and return why."""
        try:
            for name, install in installers.items():
                self._used[name] = install(self._undo[name])
            difference = check.error()
            if difference <= tolerance:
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

    def _compute_in_fp32(self, undo: ExitStack) -> str:
        undo.enter_context(disable_model_autocast(self._models, self._device))
        return "this CPU has no bf16 instructions, so the model computes in fp32, which is faster but needs more memory"

    def _unpad(self, form: Form, undo: ExitStack) -> str:
        self._removers = []
        evaluates_itself = find_user_callables(*(getattr(type(self._trainer), name) for name in EVALUATION_METHODS))
        reads_predictions = self._trainer.compute_metrics is not None or bool(evaluates_itself)
        for model in self._models:
            has_metrics = model is self._models[0] and reads_predictions
            remover = ScriptPaddingRemover(model, has_metrics=has_metrics, is_watched=self._exposes_padding)
            self._removers.append(remover)
            undo.callback(remover.remove)
        for remover in self._removers:  # The models may share their configuration, which this changes.
            remover.set_form(form)
        if self._device.type == "cpu":  # On a GPU, TRL does this itself where it is worth the synchronizations.
            trl_head.score_only_labels(undo)
        handler = self._trainer.callback_handler
        undo.enter_context(private.replaced(handler, "call_event", partial(self._call_padded, handler.call_event)))
        return "samples run in groups of similar length" if form is Form.SORTED else "padding is not computed"

    def _call_padded(self, call_event: Callable[..., Any], event: str, *args: Any, **kwargs: Any) -> Any:
        """Run the user's callbacks on the unmodified stack, because they may call, copy or hook the model."""
        if all(is_library_code(getattr(each, event, None)) for each in self._trainer.callback_handler.callbacks):
            return call_event(event, *args, **kwargs)
        form = self._removers[0].form
        for remover in self._removers:
            remover.set_form(Form.PADDED)
        try:
            return call_event(event, *args, **kwargs)
        finally:
            self._code.refresh()
            self.follow_user_code()
            if UNPAD in self._used:
                for remover in self._removers:
                    remover.set_form(form)

    def _finish_unpadding(self) -> None:
        for remover in self._removers:
            remover.finish_check(self._device)
        if not self._removers[0].computed_tokens:
            self._remove(UNPAD)
            self._unused[UNPAD] = "the first batch has no padding that can be skipped"
            return
        disable_cudnn_attention(self._device)
        if self._removers[0].skips == {PREFIXES}:
            self._used[UNPAD] = "only shared prompts are skipped, since the first batch has no padding to check"
        elif PREFIXES in self._removers[0].skips:
            self._used[UNPAD] += ", and a shared prompt is computed once"

    def _keep_activations(self, undo: ExitStack) -> str:
        undo.callback(ActivationKeeper(self._models[0], self._device).remove)
        return "layers are recomputed only if a batch's activations do not fit"

    def _fuse(self, undo: ExitStack) -> str:
        in_fp16 = self._trainer.args.fp16
        fusions = [each for model in self._models for each in find_fusions(model, in_fp16=in_fp16)]
        in_bf16 = self._trainer.args.bf16 and FP32 not in self._used
        if not (in_fp16 or in_bf16):
            fusions += [each for model in self._models for each in find_numba_attention(model)]
        names = []
        for fusion in fusions:
            implementation = FUSED if self._chooser is None else self._chooser.choose(fusion)
            undo.callback(fusion.install, REFERENCE)
            fusion.install(implementation)
            if implementation != REFERENCE:
                names.append(fusion.name)
        if self._device.type == "cpu":
            trl_head.use_cpu_tiles(undo)
        return ", ".join(dict.fromkeys(names)) or "no layer, because the fused forms are slower or inexact here"

    def _use_int8(self, check: GradientCheck, undo: ExitStack) -> str:
        matmuls = {layer: Int8Matmul(layer, WeightCache()) for layer in _frozen_layers(self._models[0])}
        for layer, matmul in matmuls.items():
            undo.callback(unwrap_forward, layer, Slot.FROZEN_MATMUL)
            wrap_forward(layer, Slot.FROZEN_MATMUL, matmul)
        passes = {(layer, direction) for layer in matmuls for direction in (FORWARD, BACKWARD)}
        # A loss with a reference model scores whole samples.
        terms = self._samples if hasattr(self._trainer, "ref_model") else check.labels
        chosen = accurate_passes(calibrate(matmuls, passes, check.run, terms))
        for layer, direction in passes - chosen:
            matmuls[layer].disable(direction)

        def requantize(*_: object) -> None:
            with torch.autocast(self._device.type, enabled=False):
                for matmul in matmuls.values():
                    matmul.begin_step(self._trainer.state.global_step)

        undo.enter_context(self._models[0].register_forward_pre_hook(requantize))
        return f"{len(chosen)} of {len(passes)} frozen matmuls use int8 in training, which is not exact"


def install_savings(script_pass: ScriptPass, samples: Samples, config: KitConfig, session: Session) -> Savings:
    """Check the savings on a few of a micro-batch's samples, and install those that pass."""
    trainer = script_pass.trainer
    chooser = _make_kernel_chooser(trainer, config, session)
    savings = Savings(trainer, config.script, script_pass, chooser)
    savings.verify(lambda count: script_pass.probe(samples.select_short(count)))
    script_pass.clear_gradients()
    return savings


def _make_kernel_chooser(trainer: Any, config: KitConfig, session: Session) -> KernelChooser:
    """Return the recipes' chooser of fused layers, for the precision in which the script computes."""
    dtypes = {each.dtype for each in trainer.model.parameters()}
    compute = "fp32"
    if trainer.args.fp16 or (torch.float16 in dtypes and not trainer.args.bf16):
        compute = "fp16"
    elif torch.bfloat16 in dtypes or _keeps_bf16_autocast(trainer, config.script):
        compute = "bf16"
    return KernelChooser(trainer.model, config, dataclasses.replace(session, compute=compute), None)


def _emulates_bf16(trainer: Any) -> bool:
    """Return whether the script asks for bf16 on a CPU that lacks the instructions. TRL does so by default."""
    return trainer.args.bf16 and trainer.args.device.type == "cpu" and not has_fast_bf16()


def _keeps_bf16_autocast(trainer: Any, settings: ScriptSection) -> bool:
    """Return whether the model is expected to train under the script's bf16 autocast."""
    if settings.skip_slow_bf16 and _emulates_bf16(trainer):
        return has_narrow_weights(trained_and_reference(trainer))
    return trainer.args.bf16


def _common_obstacle(model: nn.Module, args: Any) -> str:
    """Return why no saving can be used, or ""."""
    if args.torch_compile or any(is_compile_wrapper(m) or is_compiled_in_place(m) for m in model.modules()):
        return "the script compiles its model"
    if args.n_gpu > 1:
        return "the script uses DataParallel"
    return ""


def _keep_obstacle(model: nn.Module, args: Any) -> str:
    """Return why activations cannot be kept instead of recomputed, or ""."""
    if not checkpointed_layers(model):
        return "the script recomputes no layer of transformers"
    if getattr(args, "activation_offloading", False):
        return "the script offloads its activations"
    return ""


def _int8_obstacle(model: nn.Module, device: torch.device) -> str:
    """Return why no matmul can use int8, or ""."""
    if not _frozen_layers(model):
        return "no linear layer is frozen"
    return unsupported_reason(device) or ""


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
