"""`bench titan` has an independent rival that computes transformers' Llama, and summarizes both comparisons."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from trainingkit_lab.bench.suite import titan
from trainingkit_lab.bench.suite.titan import Measured, TitanSettings, summarize
from trainingkit_lab.bench.suite.titan.fast_link import OURS, PLAIN, Timing
from trainingkit_lab.bench.suite.titan.slow_link import Race, RecipeRun, slow_rate
from trainingkit_lab.bench.suite.titan.workload import WORKLOADS


def test_the_rival_imports_only_pytorch_and_the_standard_library() -> None:
    nodes = list(ast.walk(ast.parse(Path(titan.__file__).with_name("plain_loop.py").read_text())))
    modules = [node.module or "" for node in nodes if isinstance(node, ast.ImportFrom)]
    modules += [name.name for node in nodes if isinstance(node, ast.Import) for name in node.names]
    assert {module.partition(".")[0] for module in modules} - sys.stdlib_module_names == {"torch"}


@pytest.mark.long
def test_the_rival_has_the_loss_and_gradients_of_transformers(monkeypatch: pytest.MonkeyPatch) -> None:
    from trainingkit_lab.bench.suite.titan import plain_loop

    monkeypatch.setattr(plain_loop, "CHUNK_ROWS", 40)
    workload = WORKLOADS["tiny"]
    reference = AutoModelForCausalLM.from_config(AutoConfig.for_model(**workload.config, initializer_range=0.1))
    model = plain_loop.Llama(workload.config, workload.seq_len)
    model.load_state_dict({name.removeprefix("model."): value for name, value in reference.state_dict().items()})
    tokens = torch.randint(workload.vocab_size, (3, workload.seq_len))
    expected = reference(input_ids=tokens, labels=tokens).loss
    expected.backward()
    with torch.compiler.set_stance("force_eager"):
        loss = model(tokens)
        loss.backward()
    assert loss.item() == pytest.approx(expected.item(), rel=1e-3)
    for name, parameter in reference.named_parameters():
        gradient = model.get_parameter(name.removeprefix("model.")).grad
        assert (gradient - parameter.grad).norm() < 0.02 * parameter.grad.norm(), name


def test_the_slow_link_of_a_1b_model_on_16_h100s_has_10_gbit() -> None:
    assert float(slow_rate(10**9, 0.47).removesuffix("mbit")) * 0.956 == pytest.approx(10_000, rel=0.01)


@pytest.mark.parametrize(("losses", "sooner"), [((4.0,), 5.0), ((4.1, 3.9), 2.5), ((4.2, 4.1), None)])
def test_only_a_run_that_reaches_the_loss_counts(losses: tuple[float, ...], sooner: float | None) -> None:
    runs = [
        RecipeRun(steps=100 * number, loss=loss, train_s=100.0 * number, step_s=1.0, sent_bytes=1.0, codec="none")
        for number, loss in enumerate(losses, 1)
    ]
    race = Race("100mbit", compute_s=1.0, step_s=5.0, steps=100, target=4.0, runs=runs)
    result = summarize(TitanSettings(), Measured(1, race=race))
    assert [check.value for check in result.checks] == ([] if sooner is None else [sooner])


def test_layouts_are_compared_by_turn_and_by_step() -> None:
    ours = Timing(step_s=[1.0, 2.0, 3.0, 4.0, 5.0], losses=[8.0, 5.5, 1.0], tensor_bytes=300, resident_bytes=1)
    plain = Timing(step_s=[2.0, 4.0, 6.0, 8.0, 10.0], losses=[8.0, 5.0], tensor_bytes=200, resident_bytes=1)
    result = summarize(TitanSettings(), Measured(1, layouts={"shard": {OURS: ours, PLAIN: plain}}))
    assert [check.value for check in result.checks] == pytest.approx([0.5, 1.5, 0.05])
    assert [check.holds for check in result.checks] == [True, False, False]
