"""Compile Triton kernels for GPUs that are not present. Call these functions in a `triton_worker` process.

The product's own launchers run on CPU tensors, so each kernel gets the options and the specialization (alignment,
divisibility, constants) of a real launch.
"""

from __future__ import annotations

import itertools
import os
import re
import subprocess
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import torch
import triton
from triton.backends.compiler import GPUTarget

from trainingkit.codec.precompile import compile_with_triton
from trainingkit.codec.size import granule, runs
from trainingkit.codec.spec import parse
from trainingkit.compat.triton import compile_without_running
from trainingkit.kernels import new_flag
from trainingkit.kernels.adamw import Coefficients, TritonAdamW, probe_adamw
from trainingkit.kernels.codec_kernels import TritonKernel
from trainingkit.kernels.moments import TritonMoments, probe_moments
from trainingkit.kernels.trial_adamw import probe_trial, with_triton

TARGETS = {f"sm_{number}": GPUTarget("cuda", number, 32) for number in (75, 80, 90, 120)}
TARGETS["gfx942"] = GPUTarget("hip", "gfx942", 64)


@dataclass(frozen=True)
class Compiled:
    """Holds a compiled Triton kernel's resource usage and generated code."""

    name: str
    threads: int
    shared_bytes: int
    spilled: int
    """Bytes of stack and local memory, plus on AMD the number of spilled registers."""
    assembly: str
    llvm_ir: str


@dataclass(frozen=True)
class _Driver:
    """Stands in for Triton's GPU driver, so that kernels compile for `target` without a GPU."""

    target: str

    def get_current_device(self) -> str:
        return self.target

    def get_current_stream(self, device: str) -> int:
        return 0

    def get_current_target(self) -> GPUTarget:
        return TARGETS[self.target]


def compile_for(target: str, workload: str) -> list[Compiled]:
    """Compile the kernels that a workload launches: "adamw", "moments", "rotation" or a codec."""
    binaries: dict[str, Any] = {}
    run = triton.JITFunction.run

    def compile_only(kernel: Any, *arguments: Any, warmup: bool, **named: Any) -> None:
        binary = run(kernel, *arguments, warmup=True, **named)
        binaries[binary.hash] = binary

    triton.runtime.driver.set_active(_Driver(target))
    with mock.patch.object(triton.JITFunction, "run", compile_only):
        _launch_workload(workload)
    return [_describe(binary) for binary in binaries.values()]


def count_late_compilations(target: str, workload: str) -> tuple[int, int]:
    """Return the binaries that are compiled ahead for a codec, and the further ones that real messages then need."""
    cache = Path(os.environ["TRITON_CACHE_DIR"])

    def count_binaries() -> int:
        return len([*cache.rglob("*.cubin"), *cache.rglob("*.hsaco")])

    at_start = count_binaries()
    compile_without_running(TARGETS[target])
    compile_with_triton(workload)
    ahead = count_binaries()
    spec = parse(workload)
    # Long and short pieces of a bucket, which begin at any element and at any byte of a message.
    for granules, offset, has_residual in itertools.product((1, 3, 100), (0, 1), (False, True)):
        (run,) = runs(spec, granules * granule(spec))
        x = torch.zeros(offset + run.stop)[offset:]
        message = torch.zeros(offset + run.end_byte, dtype=torch.uint8)[offset:]
        flag = torch.zeros(2, dtype=torch.int32)[offset : offset + 1]
        for new_residual in (None, x.clone()):
            TritonKernel.encode_async(run.plan, x, x if has_residual else None, message, new_residual, flag)
        TritonKernel.decode_async(run.plan, message, x, 1.0, has_residual, flag)
    return ahead - at_start, count_binaries() - ahead


def _launch_workload(workload: str) -> None:
    if workload == "adamw":
        probe_adamw(Coefficients.at(1, 0.01, (0.9, 0.95), 1e-8, 0.1), TritonAdamW, "cpu")
        probe_trial(with_triton, "cpu")
    elif workload == "rotation":
        from trainingkit.kernels.triton.rotation import quantize

        for x in (torch.ones(2, 64), torch.ones(2, 64).half()):
            quantize(x, torch.ones(64), 127, x.to(torch.int8), torch.ones(2, 1))
    elif workload == "moments":
        probe_moments(TritonMoments, "cpu")
    else:
        (run,) = runs(parse(workload), 65536)
        x, message = torch.zeros(run.stop), torch.zeros(run.end_byte, dtype=torch.uint8)
        TritonKernel.encode_async(run.plan, x, x, message, x.clone(), new_flag("cpu"))
        TritonKernel.decode_async(run.plan, message, x, 0.5, True, new_flag("cpu"))


def _describe(binary: Any) -> Compiled:
    """Extract the resource usage and generated code from a compiled kernel."""
    if "ptx" in binary.asm:
        assembly = binary.asm["ptx"]
        with tempfile.NamedTemporaryFile(suffix=".cubin") as file:
            file.write(binary.asm["cubin"])
            file.flush()
            usage = subprocess.check_output([triton.knobs.nvidia.cuobjdump.path, "-res-usage", file.name], text=True)
        spills = re.findall(r"(?:STACK|LOCAL):(\d+)", usage)
    else:
        assembly = binary.asm["amdgcn"]
        spills = re.findall(r"\.(?:[sv]gpr_spill_count|private_segment_fixed_size): +(\d+)", assembly)
    assert spills, "the resource usage was not found"
    meta = binary.metadata
    threads = meta.num_warps * meta.target.warp_size
    return Compiled(binary.name, threads, meta.shared, sum(map(int, spills)), assembly, binary.asm["llir"])
