"""The default recipe trains every family, and plain transformers and peft reproduce the result from its exports."""

import peft
import pytest
import torch
from safetensors.torch import load_file

from support.families import FAMILIES, VISION_FAMILIES, auto_class, tiny_checkpoint
from support.lora_runs import logits, train_and_export

QUICK = ("mamba", "deepseek_v3", "qwen3_5")
LONG = ("gpt2", "gpt_oss", "falcon_h1", "nemotron_h", "qwen2_moe", "gemma3", "gemma4", "mistral3", "qwen3_vl")


def marks_for_family(family):
    return () if family in QUICK else pytest.mark.long if family in LONG else pytest.mark.slow


@pytest.mark.long_variants
@pytest.mark.parametrize(
    "family", [pytest.param(name, marks=marks_for_family(name)) for name in (*FAMILIES, *VISION_FAMILIES)]
)
def test_default_lora_trains_and_both_exports_reproduce_it(tmp_path, family):
    base, auto = tiny_checkpoint(tmp_path / "base", family, dtype=torch.bfloat16), auto_class(family)
    model, adapter, merged = train_and_export(tmp_path, base, "precision.compute=bf16")
    original = auto.from_pretrained(base, dtype=torch.float32)
    assert type(model) is type(original)
    expected = logits(model)
    assert (expected - logits(original)).abs().max() > 1e-2

    saved = load_file(adapter / "adapter_model.safetensors")
    assert sum(each.numel() for each in saved.values()) == sum(p.numel() for p in model.parameters() if p.requires_grad)
    assert [name for name, tensor in saved.items() if not tensor.any()] == []  # B stays zero without a gradient
    assert all("language_model" in name for name in saved) or family not in VISION_FAMILIES
    with_adapter = peft.PeftModel.from_pretrained(original, str(adapter))
    assert len(peft.get_peft_model_state_dict(with_adapter, save_embedding_layers=False)) == len(saved)
    for loaded in (with_adapter, auto.from_pretrained(merged, dtype=torch.float32)):
        torch.testing.assert_close(logits(loaded), expected, atol=1e-3, rtol=1e-3)
    assert load_file(merged / "model.safetensors").keys() == load_file(base / "model.safetensors").keys()
