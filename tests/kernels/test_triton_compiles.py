"""Every Triton kernel compiles for NVIDIA and AMD GPUs without spilling registers, and rounds as the reference does:
no fused multiply-add, no approximate division or square root, and no subnormal flushed to zero.
"""

import ast
import functools
import re
from pathlib import Path

import pytest

pytest.importorskip("triton")

import triton_worker as worker
from triton_targets import TARGETS, compile_for, count_late_compilations

import trainingkit
from trainingkit.codec.kernel_checks import default_specs
from trainingkit.codec.size import runs
from trainingkit.codec.spec import parse

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

EVERY_KERNEL = ["all|int4", "topk|int4|elias_fano", "moments", "adamw", "rotation"]
VARIANTS = [spec for spec in default_specs() if spec not in EVERY_KERNEL]
VARIANTS += ["topk(0.05)|int2|elias_fano", "topk(0.25, chunk=1024)|int8|bitmap", "topk(1.0, chunk=1)|fp32|bits"]
CASES = [(target, workload) for workload in EVERY_KERNEL for target in TARGETS]
CASES += [
    pytest.param(target, spec, marks=[] if row % len(TARGETS) == column else [pytest.mark.slow])
    for row, spec in enumerate(VARIANTS)
    for column, target in enumerate(TARGETS)
]
"""Every kernel on every target, and every other format and packing on one. The remaining pairs are slow tests."""


@pytest.fixture(scope="module")
def compiled(tmp_path_factory):
    """Yield a cached function that compiles a workload's kernels for a GPU target in a worker process."""
    environment = {"TRITON_INTERPRET": "0", "TRITON_CACHE_DIR": str(tmp_path_factory.mktemp("triton"))}
    with worker.start(**environment) as pool:
        yield functools.cache(lambda target, workload: pool.submit(compile_for, target, workload).result())


def assert_launchable_and_exact(kernel, target):
    """Check that a kernel fits the thread and shared memory limits, and uses no FMA or approximate math."""
    assert kernel.threads <= 1024 and kernel.shared_bytes <= 64 * 1024, kernel.name
    if target.startswith("sm_"):
        assert "st.global" in kernel.assembly, kernel.name
        inexact = r"\bfma\.|\bmad\.[a-z.]*f32|\.ftz|\.approx|\bdiv\.full|\b(?:mul|add|sub)\.f32"
        assert not re.findall(inexact, kernel.assembly), kernel.name
    else:  # Exact division expands to FMA instructions, so the check is on LLVM's input.
        assert re.search(r"(?:global|buffer)_store", kernel.assembly), kernel.name
        assert ".amdhsa_float_denorm_mode_32 3" in kernel.assembly, kernel.name
        inexact = r"fmuladd|llvm\.fma|amdgcn\.(?:sqrt|rcp|rsq)| (?:contract|afn|arcp|fast) "
        assert not re.findall(inexact, kernel.llvm_ir), kernel.name


@pytest.mark.parametrize(("target", "workload"), CASES)
def test_kernels_compile_without_spills_and_round_each_operation(compiled, target, workload):
    kernels = compiled(target, workload)
    assert len(kernels) >= 2
    for kernel in kernels:
        assert kernel.spilled == 0, kernel.name
        assert_launchable_and_exact(kernel, target)
    if "|" in workload and target.startswith("sm_"):
        has_scales = runs(parse(workload), 1)[0].plan.block > 1
        assert any("div.rn.f32" in kernel.assembly for kernel in kernels) == has_scales


@pytest.mark.parametrize("target", ["gfx942", pytest.param("sm_90", marks=pytest.mark.slow)])
def test_topk_kernel_compiles_for_the_maximum_chunk_size(compiled, target):
    for kernel in compiled(target, "topk(0.1, chunk=16384)|int4|elias_fano"):
        assert kernel.threads == 1024
        assert_launchable_and_exact(kernel, target)


def test_real_messages_need_only_the_binaries_of_the_self_check(tmp_path):
    with worker.start(TRITON_INTERPRET="0", TRITON_CACHE_DIR=str(tmp_path)) as pool:
        for spec in ("all|bf16", "all|int4(block=64)", "topk(density=0.0625, chunk=4096)|int2(block=256)"):
            assert pool.submit(count_late_compilations, "sm_80", spec).result() == (2, 0), spec


def launched_kernels():
    """Find each `launch(kernel, ...)` and `kernel[grid](...)` in the modules that import Triton."""
    for path in Path(trainingkit.__file__).parent.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if path.name != "options.py" and re.search(r"(?:import|from) triton\b", source):
            for node in ast.walk(ast.parse(source)):
                match node:
                    case ast.Call(ast.Name("launch"), [kernel, *_]) | ast.Call(ast.Subscript(kernel)):
                        yield ast.unparse(kernel)


def test_every_kernel_in_the_source_is_compiled(compiled):
    covered = {kernel.name for workload in EVERY_KERNEL for kernel in compiled("sm_90", workload)}
    assert covered == set(launched_kernels())


def test_encoder_loads_each_value_from_global_memory_once(compiled):
    encoder, _ = compiled("sm_90", "all|int4")
    values_per_thread = 2048 // encoder.threads
    assert len(re.findall(r"ld\.global", encoder.assembly)) <= 2 * values_per_thread
