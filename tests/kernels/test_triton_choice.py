"""The Triton kernel's availability checks and error messages."""

import importlib.util
import subprocess
import sys

import pytest
import torch

from trainingkit.codec import Codec
from trainingkit.core.errors import ConfigError
from trainingkit.kernels import KERNELS, RowPlan, pick
from trainingkit.kernels.codec_kernels import TritonKernel

PLAN = RowPlan("all", 64, 64, "linear", 4, 64, 34, 34)
WITHOUT = """
import sys
sys.modules["triton"] = None
import torch
from trainingkit.codec import Codec
from trainingkit.kernels import KERNELS
codec, x = Codec("topk(0.05)|int4", kernel="torch"), torch.randn(5000)
message = torch.zeros(codec.message_bytes(5000), dtype=torch.uint8)
print(codec.encode(x, None, message, None), KERNELS.get("triton").missing())
"""


def test_everything_works_without_triton():
    done = subprocess.run([sys.executable, "-c", WITHOUT], capture_output=True, text=True, check=True, timeout=100)
    assert done.stdout.strip() == "True triton is not installed"


def test_requesting_missing_triton_gives_an_install_hint(monkeypatch):
    find = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name == "triton" else find(name))
    with pytest.raises(ConfigError) as caught:
        Codec("all|int4", kernel="triton")
    for words in ("triton is not installed", "field:     kernel", "pip install triton"):
        assert words in str(caught.value)


def test_triton_is_refused_without_a_gpu(monkeypatch):
    pytest.importorskip("triton")
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    assert TritonKernel.missing() == "there is no CUDA device"
    with pytest.raises(ConfigError, match="there is no CUDA device"):
        Codec("all|int4", kernel="triton")


@pytest.mark.parametrize("name", [name for name in KERNELS.names() if name != "triton"])
def test_kernels_for_the_cpu_refuse_other_devices(name):
    with pytest.raises(
        ConfigError, match=f"The {name} kernel cannot be used here: it takes tensors on cpu( and cuda)?, not"
    ):
        pick(name, PLAN, "xpu")


def test_unsupported_device_error_lists_the_devices_of_each_kernel(monkeypatch):
    monkeypatch.delenv("TRITON_INTERPRET", raising=False)
    with pytest.raises(ConfigError) as caught:
        pick("auto", PLAN, "meta")
    for words in ("No kernel can encode tensors on meta", "triton: it takes tensors on cuda", "torch: it takes"):
        assert words in str(caught.value)


def test_all_tensors_must_be_on_the_input_device():
    codec = Codec("all|int4")
    message = torch.zeros(codec.message_bytes(100), dtype=torch.uint8)
    with pytest.raises(ConfigError, match="No kernel can encode tensors on meta"):
        codec.encode(torch.zeros(100, device="meta"), None, message, None)
    with pytest.raises(ConfigError, match=r"\[100\] float32, contiguous, on cpu"):
        codec.encode(torch.zeros(100), torch.zeros(100, device="meta"), message, None)


def test_triton_uses_cpu_tensors_only_when_interpreted(monkeypatch):
    monkeypatch.setenv("TRITON_INTERPRET", "1")
    assert TritonKernel.devices() == ("cpu",)
    monkeypatch.setenv("TRITON_INTERPRET", "0")
    assert TritonKernel.devices() == ("cuda",)
