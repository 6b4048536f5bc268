"""Check that each setting of a case took effect, or that the user was told why it did not."""

from __future__ import annotations

from collections import Counter

import pytest
import torch

from lifecycle.cases import PIPELINE_MICRO_BATCHES, SHARES, STEPS, Case
from lifecycle.probe import TRACED_STEP, Record
from trainingkit.config.rules import RULES
from trainingkit.config.rules import Feature as F

LARGE = 4096
"""Smaller tensors keep their optimizer states in fp32."""


def check_effects(case: Case, records: list[Record], trainable: int, device: str) -> None:
    """Check the records of an uninterrupted run of a model with this many trainable elements."""
    degraded = _check_notices(case, records[0].screen)
    _check_matmul_formats(case, records)
    _check_recomputation(case, records, degraded)
    _check_packing(case, records, device)
    _check_fused_kernels(case, records, degraded)
    _check_sent_bytes(case, records)
    _check_balance(case, records)
    check_storage(case, records, trainable)
    for record in records:
        assert (record.compiled_calls.total() > 0) == (case.compile == "compiled" and F.COMPILE not in degraded)


def check_storage(case: Case, records: list[Record], trainable: int) -> None:
    """Check how the parameters are divided among the ranks, their dtypes, and the size of the optimizer states."""
    large = LARGE // 2 if case.mesh == "shard_tensor" else LARGE
    for record in records:
        elements = sum(held.elements for held in record.held)
        if not case.axes:
            assert elements == trainable
        elif case.balance != "shares":  # an axis halves the blocks, but not always the embedding or the adapters
            assert elements < trainable * 0.7 ** len(case.axes.keys() - {"expert"})
        for held in record.held:
            assert held.dtype == (torch.bfloat16 if case.weights == "bf16_weights" and held.dims > 1 else torch.float32)
        sizes = {round(held.state_bytes / held.elements) for held in record.held if held.elements >= large}
        expected = {"sgd": {4}, "adamw": {8}, "adamw_8bit": {2}, "muon": {4, 8}}[case.optimizer]
        assert min(expected) in sizes and sizes <= expected, "bytes of optimizer state per parameter"


def _check_notices(case: Case, screen: str) -> set[F]:
    """Check that exactly the matching rules were announced, and return the features that they limit."""
    matching = [rule for rule in RULES if rule.matches(case.features())]
    for rule in RULES:
        if not rule.at_run_time:
            assert screen.count(f"{rule.effect} {rule.alternative}") == (rule in matching), rule.effect
    return {rule.feature for rule in matching}


def _check_matmul_formats(case: Case, records: list[Record]) -> None:
    for record in records:
        assert record.int8_matmuls.keys() == ({"forward", "backward"} if case.frozen == "int8" else set())
        assert record.matmuls.keys() == {case.precision}
        if case.entry != "compress" and case.precision != "fp8":  # fp8 applies to linear layers only
            assert record.expert_matmuls.keys() <= {case.precision}


def _check_recomputation(case: Case, records: list[Record], degraded: set[F]) -> None:
    """Check that backward recomputed activations and attention only as the checkpointing mode requires."""
    counts = sum((record.operators for record in records), Counter())
    passes = case.blocks * case.accumulate * case.data_ranks * case.axes.get("tensor", 1)
    passes *= case.axes.get("context", 1)
    passes *= PIPELINE_MICRO_BATCHES if "pipeline" in case.axes else 1
    # Stages estimate the activations of text, so under an ample budget they need no checkpointed steps to measure them.
    fits_budget = case.recompute == "budget" and "pipeline" in case.axes and case.family != "vision"
    keeps_activations = case.recompute == "no_recompute" or fits_budget
    # The router's loss or the experts' exchange splits a compiled block into pieces, which are checkpointed in full.
    has_router_loss = (case.entry, case.family) == ("recipe", "moe") and case.adapter != "lora"
    is_in_pieces = case.compile == "compiled" and (has_router_loss or "expert" in case.axes)
    is_selective = case.recompute == "selective" and F.SELECTIVE not in degraded and not is_in_pieces
    keeps_attention = keeps_activations or is_selective
    for name, kept in (("activation", keeps_activations), ("attention", keeps_attention)):
        assert counts[name] >= passes
        assert counts[f"recomputed {name}"] == 0 if kept else counts[f"recomputed {name}"] >= passes, counts


def _check_packing(case: Case, records: list[Record], device: str) -> None:
    """Check that a text recipe announces packing or sorting where its mesh allows it, and skips the padding."""
    if case.entry != "recipe" or case.family == "vision":
        return
    is_sorted = case.family == "moe" and "pipeline" in case.axes
    assert f"Samples are {'sorted' if is_sorted else 'packed'}" in records[0].screen
    for record in records if case.family != "moe" and case.compile == "eager" else ():  # experts see some tokens
        assert 0 < max(record.activation_rows) <= max(padded for _, padded in record.tokens)
        assert sum(record.activation_rows[: case.blocks]) <= case.blocks * record.tokens[0][0]
        uses_varlen = any("varlen" in name for name in record.fused_functions)
        assert uses_varlen == (device == "cuda" and case.precision != "fp32") or case.padding == "unpadded"


def _check_fused_kernels(case: Case, records: list[Record], degraded: set[F]) -> None:
    is_compiled = case.compile == "compiled" and F.COMPILE not in degraded
    for record in records:
        layers = {name for name in record.fused_functions if name.startswith("_Fused")}
        if case.entry != "recipe":
            assert not layers
        elif is_compiled:  # A block is fused only in the passes that miss its compiled code.
            assert layers or record.compiled_calls[TRACED_STEP]
        elif case.family in ("tied", "moe"):
            assert layers >= {"_FusedNormBackward", "_FusedRotaryBackward"}
            has_linear = case.family == "tied" or case.adapter == "lora"
            if case.precision != "fp8" and (case.precision, case.weights) != ("fp32", "bf16_weights"):
                assert ("_FusedLinearBackward" in layers) == has_linear
    assert "do not use run.fused_kernels" not in records[0].screen


def _check_sent_bytes(case: Case, records: list[Record]) -> None:
    parts = [held for record in records for held in record.held]
    sent = sum(step.sent_bytes for record in records for step in record.steps.values())
    if case.replicas == 1:
        assert sent == 0
    elif case.codec in ("no_codec", "auto_codec"):  # on one host, "auto" is plain DDP
        assert sent == pytest.approx(STEPS * sum(held.elements * held.dtype.itemsize for held in parts), rel=0.01)
    elif case.streams:  # Each step sends half of the elements. The last message may not have been counted yet.
        bits = 8 * sent / (STEPS / 2) / sum(held.elements for held in parts)
        assert 4 * (STEPS - 1) / STEPS < bits < 4.5, "all elements are sent in 4 bits"
    else:
        exchanges = STEPS // 2 if case.codec == "local_steps" else STEPS
        bits = 8 * sent / exchanges / sum(held.elements for held in parts)
        assert 4 < bits < 10, "more than half of the elements are sent in 4 bits, and the others in 16"


def _check_balance(case: Case, records: list[Record]) -> None:
    """Check that batch sizes, or a pipeline's blocks, are divided among the ranks as `case.balance` says."""
    sizes = [{len(batch) for step in record.batches.values() for batch in step} for record in records]
    if case.balance == "shares" and "pipeline" not in case.axes:
        assert sizes == [{share * 2 * case.batch_size // sum(SHARES)} for share in SHARES]
        return
    assert sizes == [{case.batch_size}] * case.ranks  # "auto" needs more steps than a case has to change them
    if case.balance == "shares":
        assert records[0].operators["attention"] > 1.5 * records[-1].operators["attention"]
