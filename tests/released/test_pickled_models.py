"""Models that a script saved whole, with a release's hooks and wrappers inside, load and compute as they did."""

import pickle
import pkgutil
from pathlib import Path

import pytest
import torch
from pickled_models import CODECS, example

from trainingkit.precision.override import FormatOverride

PICKLED = Path(__file__).with_name("pickled-2ec2c02")
PICKLED_BY_PATH = [
    "models.chunked_loss.head:ChunkedHead._begin",
    "models.chunked_loss.head:ChunkedHead._end",
    "models.expert_balance:_omit_in_generation",
    "models.expert_balance:_subtract_in_evaluation",
    "models.forward_wrappers:Slot",
    "models.forward_wrappers:_WrapperChain",
    "models.fused:_attention_forward",
    "models.fused:_lora_forward",
    "models.fused:_mlp_forward",
    "models.fused:_norm_forward",
    "models.fused:_projections_forward",
    "models.masking:MaskInputs",
    "models.quantization:QuantizedLinear",
    "parallel.recompute:CheckpointedBlock",
    "precision.formats:Format",
    "precision.matmuls:Autocast",
    "precision.matmuls:FakeQuantized",
    "precision.override:FormatOverride",
    "precision.override:_with_own_weights_in_fp32",
    "sync.hooks:_call_bucket_hook",
    "sync.local_steps.synchronizer:_clear_flag",
    "sync.modes.local:_clear_flag",
    "trainer.tuning.compiled_forward:CompiledForward",
    "trainer.tuning.compiling:CompiledForward",
]
"""What the releases leave in a model, besides the hooks of the stored files."""


def load_and_compare(context, name):
    saved = torch.load(PICKLED / f"{name}.pt", weights_only=False)
    torch.testing.assert_close(saved["model"](example()), saved["output"])
    return type(saved["model"]).__name__


@pytest.mark.parametrize("name", CODECS)
def test_a_compressed_ddp_model_loads_and_gives_its_output(pool, name):
    assert pool.run(load_and_compare, 2, name) == ["DistributedDataParallel"] * 2


@pytest.mark.parametrize("path", PICKLED_BY_PATH)
def test_the_trainers_wrappers_are_found_under_their_released_paths(path):
    assert callable(pkgutil.resolve_name(f"trainingkit.{path}"))


def test_a_precision_wrapper_without_newer_attributes_still_runs():
    layer = torch.nn.Linear(8, 8)
    expected = layer(example())
    override = FormatOverride(layer, torch.device("cpu"))
    override.high = True
    del vars(override)["always_fp16"]
    torch.testing.assert_close(pickle.loads(pickle.dumps(layer))(example()), expected)
