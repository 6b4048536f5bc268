"""Find out whether a micro-batch may be split, and how the gradients of its parts add up to that of the whole.

A loss is separable if it is a sum over samples, divided by a constant or by a count that the batch shows. A rule names
that count. The check compares the gradient of some samples with those of two parts, under every rule.

That check suffices for a library's loss. For the script's own it only proposes a rule, which `split_guard.py` verifies
in every step.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from trainingkit.compat import trainer as private
from trainingkit.core.errors import TrainingKitError, is_out_of_memory
from trainingkit.core.logging import LOG
from trainingkit.integrations.unchanged.probing import (
    FP32_TOLERANCE,
    can_compute_in_fp32,
    has_narrow_weights,
    rounding_tolerance,
    sample_gradient,
    trained_and_reference,
    without_noise,
)
from trainingkit.integrations.unchanged.samples import PAIRED_TRAINERS, SUM, WHOLE, Samples
from trainingkit.integrations.unchanged.script_pass import ScriptPass
from trainingkit.integrations.unchanged.split_guard import NOT_SEPARABLE
from trainingkit.integrations.unchanged.user_state import short_name

SPLIT_TRAINERS = {*PAIRED_TRAINERS, "SFTTrainer", "GRPOTrainer", "RLOOTrainer"}
STATELESS_STEPS = 4
"""After this many steps in which no pass has changed a variable of the script, the passes may be divided again."""


class Splitter:
    """Finds the rule for splitting a micro-batch, by running the script's own pass when it has to.

    Attributes:
        rules: The rules that have passed all checks so far, the most accurate first.
    """

    def __init__(self, script_pass: ScriptPass) -> None:
        self._pass = script_pass
        self._trainer = script_pass.trainer
        self._models = trained_and_reference(self._trainer)
        modules = self._trainer.model.modules()
        self.has_batch_norm = any("BatchNorm" in type(each).__name__ and hasattr(each, "momentum") for each in modules)
        self._obstacle = self._known_obstacle()
        self.rules: list[str] = []
        self._in_fp32 = can_compute_in_fp32(self._models)
        self._has_probed = False
        self._changed_variable = ""
        self._stateless_at = 0

    @property
    def obstacle(self) -> str:
        """Why micro-batches stay whole, or ""."""
        code = self._pass.code
        if self._obstacle:
            return self._obstacle
        if code.in_model:
            return f"the script's own code in `{next(iter(code.in_model))}` may couple their samples"
        if code.loss and self._pass.state.has_other_model:
            return "the script's own loss uses a second model"
        if code.loss and private.METRICS in self._pass.state.names:
            return "the script logs values for each of them"
        if (code.loss or code.input_hooks) and self._trainer.args.torch_compile:
            return "the script's own code cannot be checked around a compiled model"
        return ""

    @property
    def dependency(self) -> str:
        """Why a pass may depend on the one before it, so that one worker must run all of them, or ""."""
        if side_effect := self._pass.state.side_effect:
            return f"the script {side_effect} in its training passes"
        if self._trainer.state.global_step < self._stateless_at:
            return f"the script's `{short_name(self._changed_variable)}` depends on earlier passes"
        if self._pass.is_repeatable is False:
            return "the loss depends on earlier passes"
        if unshared := self._pass.state.unshared:
            return f"the script has changed `{short_name(unshared)}`, which cannot be sent"
        return ""

    def check_repeatable(self, samples: Samples) -> None:
        """Probe user code once before workers share its passes, even if they keep its micro-batches whole."""
        if self._has_probed or self.dependency or not self._pass.code.reads_outputs:
            return
        self._has_probed = True
        try:
            if self._pass.is_repeatable is None:
                self._pass.probe(samples.select(range(samples.size)))
        except Exception as error:
            if not is_out_of_memory(error):
                raise
        self._pass.clear_gradients()

    def keep_whole(self, obstacle: str) -> None:
        """Split no further micro-batch, for this reason."""
        self._obstacle = obstacle

    def record_change(self, path: str) -> None:
        """Note that a pass of the current step has changed a variable of the script."""
        self._changed_variable = path
        self._stateless_at = self._trainer.state.global_step + 1 + STATELESS_STEPS

    def _known_obstacle(self) -> str:
        """Name a coupling that may be too weak at the start for the check to see."""
        trainer = self._trainer
        routes = getattr(getattr(trainer.model, "config", None), "output_router_logits", False)
        if self.has_batch_norm:
            return "BatchNorm couples their samples"
        if routes or getattr(trainer, "aux_loss_enabled", False):
            return "the router's loss couples their samples"
        losses = getattr(trainer.args, "loss_type", "")
        if isinstance(losses, list) and len(losses) > 1 and "sft" in losses:
            return "the parts of a mean over pairs and a mean over tokens do not add up"
        uses_entropy = getattr(trainer.args, "entropy_coef", 0) or getattr(trainer.args, "top_entropy_quantile", 1) < 1
        if "aot" in str(losses) or uses_entropy:
            return "the loss couples their samples"
        unknown = private.trl_names(trainer) - SPLIT_TRAINERS
        return f"the loss of {min(unknown)} may couple their samples" if unknown else ""

    def rule(self, samples: Samples) -> str:
        """Return how the parts of this micro-batch are weighted, or `WHOLE`. This may clear the gradients."""
        if self.obstacle or self.dependency or samples.size == 1:
            return WHOLE
        if not _rules_agree(samples, self.rules):
            self._run_check(samples)
        return WHOLE if self._obstacle else self.choose_rule(samples, self.rules) or WHOLE

    def choose_rule(self, samples: Samples, rules: Sequence[str]) -> str | None:
        """Return the rule for a micro-batch among those that checks have left, or None if it needs another check."""
        if not _rules_agree(samples, rules):
            return None
        rule = rules[0]
        # A part without weight is not computed. The script's own loss may still have a term for its samples.
        has_weight = all if self._pass.code.loss else any
        return rule if rule == SUM or has_weight(samples.counts[rule]) else WHOLE

    def _run_check(self, samples: Samples) -> None:
        """Narrow down the rules, in fp32 if the model and the memory allow that."""
        while True:
            try:
                with without_noise(self._models, self._trainer.args.device, in_fp32=self._in_fp32):
                    self._check_rules(samples)
                return
            except TrainingKitError:
                raise
            except Exception as error:  # A loss that expects whole batches can raise anything.
                LOG.info("The check for a separable loss failed.", exc_info=True)
                if not (self._in_fp32 and has_narrow_weights(self._models)):
                    self._obstacle = "" if is_out_of_memory(error) else f"a part of one raised {type(error).__name__}"
                    return
                self._in_fp32 = False
            finally:
                self._pass.clear_gradients()

    def _check_rules(self, samples: Samples) -> None:
        rules = [rule for rule in (SUM, *samples.counts) if rule in self.rules or not self.rules]
        order = samples.by_length()
        if len(order) < 2:
            return
        tolerance = rounding_tolerance(self._trainer.model, self._trainer.args.device, in_fp32=self._in_fp32)
        digits = 6 if tolerance <= FP32_TOLERANCE else 1

        def count_distinct_weights(pair: list[int]) -> int:
            return len({round(samples.weight(rule, pair[:1], pair), digits) for rule in rules})

        # Use the shortest pair that tells most rules apart.
        pair = max(([order[0], other] for other in order[1:]), key=count_distinct_weights)
        expected, first, second = (self._gradient(samples, each) for each in (pair, pair[:1], pair[1:]))
        if not (0 < expected.norm() < math.inf):
            return
        errors = {}
        for rule in rules:
            combined = samples.weight(rule, pair[:1], pair) * first + samples.weight(rule, pair[1:], pair) * second
            errors[rule] = float((combined.dist(expected) / expected.norm()).nan_to_num(math.inf))
        limit = min(tolerance, 2 * min(errors.values(), default=0) + 1e-6)
        self.rules = sorted((rule for rule in rules if errors[rule] <= limit), key=errors.__getitem__)
        LOG.info("The errors of a split micro-batch, by rule: %s", errors)
        if not self.rules:
            self._obstacle = NOT_SEPARABLE

    def _gradient(self, samples: Samples, indices: Sequence[int]) -> Tensor:
        self._pass.clear_gradients()
        self._pass.probe(samples.select(indices))
        return torch.cat([sample_gradient(each) for each in self._pass.parameters if each.requires_grad])


def _rules_agree(samples: Samples, rules: Sequence[str]) -> bool:
    if not set(rules) <= {SUM, *samples.counts}:
        return False
    return len({tuple(samples.weight(rule, [index]) for index in range(samples.size)) for rule in rules}) == 1
